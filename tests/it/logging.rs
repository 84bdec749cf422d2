//! What the broker writes to its log.

use serde_json::json;

use crate::harness::{BrokerProcess, Database, PATIENCE, Pop, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_cannot_begin_a_line_or_control_a_terminal() {
    let (db, name) = (Database::migrated().await, "x\u{1b}[31m\u{9b}\u{2028}\r\nFORGED");
    for is_json in ["false", "true"] {
        let broker = BrokerProcess::on_with(&db.url, &[("QUEEN_LOG_JSON", is_json)]).await;
        broker.client().configure(name, json!({ "maxConcurrency": 7 })).await;
        broker.client().configure(name, json!({})).await;
        eventually(PATIENCE, async || broker.log().contains("FORGED")).await;
        let log = broker.log();
        assert_eq!(log.contains(r#""level":"#).to_string(), is_json);
        assert!(!log.contains("\nFORGED") && !log.contains(['\u{1b}', '\u{9b}', '\u{2028}', '\r']), "{log:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_group_is_logged_once_with_its_start() {
    let db = Database::migrated().await;
    let broker = BrokerProcess::on_with(&db.url, &[("RUST_LOG", "info")]).await;
    broker.client().push_ids("orders", "p", ["a"]).await;
    for (queue, group) in [("orders", "biling"), ("orders", "biling"), ("not-yet", "early")] {
        broker.client().pop(&Pop::queue(queue).group(group).all().wait_ms(50)).await;
    }
    eventually(PATIENCE, async || broker.log().contains(r#"queue="not-yet" group="early""#)).await;
    let log = broker.log();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains(r#"queue="orders" group="biling""#)).collect();
    assert!(matches!(lines[..], [line] if line.contains("starts at the oldest stored message")), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_a_seek_has_created_is_not_logged_as_starting_at_the_end() {
    let db = Database::migrated().await;
    let broker = BrokerProcess::on_with(&db.url, &[("RUST_LOG", "info")]).await;
    let client = broker.client();
    client.push_ids("orders", "p", ["a"]).await;
    let seek = json!({ "timestamp": "2000-01-01T00:00:00Z" });
    client.post_json("/api/v1/consumer-groups/biling/queues/orders/seek", &seek).await.expect(200);
    assert_eq!(client.pop(&Pop::queue("orders").group("biling").wait_ms(20_000)).await.messages.len(), 1);
    eventually(PATIENCE, async || broker.log().contains("created a consumer group")).await;
    assert!(broker.log().contains("starts at the position that an earlier seek has set"), "{}", broker.log());
}
