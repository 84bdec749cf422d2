//! A producer or worker that outlives its encrypted queue does not create it again in clear.

use serde_json::json;

use crate::harness::{Broker, Database, Pop};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_queue_returns_encrypted_unless_that_is_turned_off() {
    let (db, key) = (Database::migrated().await, "0123456789abcdef".repeat(4));
    let variables = [("DATABASE_URL", db.url.as_str()), ("QUEEN_ENCRYPTION_KEY", &key)];
    let broker = Broker::from_environment(variables).await.unwrap();
    let holds = async |sql: &'static str| sqlx::query_scalar::<_, bool>(sql).fetch_one(&db.pool).await.unwrap();
    let is_encrypted = async || holds("SELECT encryption_enabled FROM queen.queues").await;
    broker.configure("q", json!({ "encryptionEnabled": true })).await;

    broker.delete_queue("q").await;
    for call in [
        "SELECT queen.push('q', 'p', '4111'::text)",
        "SELECT queen.push_many('q', '{p}', '{4111}'::text[])",
        r#"SELECT queen.push('q', 'p', '4111'::text, options => '{"delayMs": 1}')"#,
    ] {
        let error = sqlx::query(call).execute(&db.pool).await.unwrap_err();
        assert!(error.to_string().contains("encrypts its messages"), "{call}: {error}");
    }
    broker.push(json!([{ "queue": "q", "payload": "4111", "delayMs": 600_000 }])).await;
    assert!(holds("SELECT position('4111'::bytea IN payload) = 0 FROM queen.timers").await);
    broker.push(json!([{ "queue": "q", "payload": "4111" }])).await;
    assert!(is_encrypted().await);
    assert_eq!(broker.pop(&Pop::queue("q").group("g").all()).await.messages[0].data, "4111");

    broker.delete_queue("q").await;
    broker.pop(&Pop::queue("q").group("g")).await;
    assert!(is_encrypted().await);

    let (off, other) = (json!({ "encryptionEnabled": false }), json!({ "leaseTime": 9 }));
    for (mode, options, expected) in [("replace", &off, true), ("merge", &other, true), ("merge", &off, false)] {
        broker.delete_queue("q").await;
        broker.configure_reply(&json!({ "queue": "q", "mode": mode, "options": options })).await.expect(200);
        assert_eq!(is_encrypted().await, expected, "{mode} with {options}");
    }
    broker.delete_queue("q").await;
    broker.push_ids("q", "p", ["m"]).await;
    assert!(!is_encrypted().await);
    broker.stop().await;
}
