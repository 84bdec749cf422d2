//! On an encrypted queue, the reason of a dead letter is stored encrypted, and is shown and searched like any other.

use serde_json::{Value, json};

use super::encryption::{key, keyed, merge};
use crate::harness::{Client, Database, Message, PATIENCE, Pop, Road, TestBroker, eventually};
use crate::transfer::{export, import};

const CARD: &str = "4111-0000";

async fn lease(client: &Client, queue: &str, partition: &str) -> Message {
    client.push_ids(queue, partition, ["m"]).await;
    client.pop(&Pop::partition(queue, partition).group("g").all().wait_ms(20_000)).await.messages.remove(0)
}

fn nack(message: &Message, status: &str, error: &str) -> Value {
    let mut item = message.item(status);
    (item["error"], item["type"], item["consumerGroup"]) = (json!(error), json!("ack"), json!("g"));
    item
}

async fn bury(client: &Client, queue: &str, partition: &str, error: &str) -> Message {
    let message = lease(client, queue, partition).await;
    assert!(client.ack_one("g", nack(&message, "dlq", error)).await.dlq);
    message
}

async fn listed(client: &Client) -> Vec<String> {
    let page = client.get("/api/v1/dlq").await.expect(200).json();
    page["messages"].as_array().unwrap().iter().map(|letter| letter["errorMessage"].as_str().unwrap().into()).collect()
}

async fn stored(db: &Database) -> Vec<String> {
    let sql =
        "SELECT reason FROM queen.dead_letters UNION ALL SELECT reason FROM queen.message_events WHERE reason <> ''";
    sqlx::query_scalar(sql).fetch_all(&db.pool).await.unwrap()
}

async fn is_readable(db: &Database) -> bool {
    stored(db).await.iter().any(|reason| reason.contains(CARD))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_way_to_a_dead_letter_encrypts_its_reason() {
    let broker = keyed("1").await;
    let error = format!("invalid card {CARD}");
    for (queue, ordered) in [("ordered", true), ("unordered", false)] {
        broker.configure(queue, json!({ "ordered": ordered, "encryptionEnabled": true, "retryDelay": "1h" })).await;
        bury(&broker, queue, "ack", &error).await;
        let operations = [nack(&lease(&broker, queue, "transaction").await, "dlq", &error)];
        broker.post_json("/api/v1/transaction", &json!({ "operations": operations })).await.expect(200);
        let ack = sqlx::query("SELECT queen.ack($1, 'm', 'dlq', $2)").bind(lease(&broker, queue, "sql").await.lease_id);
        ack.bind(&error).execute(&broker.db.pool).await.unwrap();
        broker.ack_one("g", nack(&lease(&broker, queue, "operator").await, "failed", &error)).await;
        let path = format!("/api/v1/consumer-groups/g/queues/{queue}/jobs/dead-letter");
        broker.post_json(&path, &json!({ "partition": "operator", "all": true })).await.expect(200);
    }
    assert_eq!(listed(&broker).await, vec![error; 8]);
    assert!(!is_readable(&broker.db).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_reasons_are_shown_grouped_and_searched() {
    let broker = keyed("1").await;
    broker.configure("q", json!({})).await;
    bury(&broker, "q", "old", "invalid card 1-2").await;
    merge(&broker, "q", json!({ "encryptionEnabled": true })).await;
    broker.post_json("/api/v1/resources/queues/q/history", &json!({ "seconds": 600 })).await.expect(200);
    let error = format!("invalid card {CARD}");
    bury(&broker, "q", "a", &error).await;
    let message = bury(&broker, "q", "b", &error).await;
    bury(&broker, "q", "long", &format!("timeout {} in Zürich", "é".repeat(3000))).await;

    let address = format!("/api/v1/messages/{}/m", message.partition_id);
    eventually(PATIENCE, async || broker.get(&format!("{address}/history")).await.text.contains(&error)).await;
    assert!(!is_readable(&broker.db).await);
    for path in [
        &address,
        "/api/v1/dlq/causes?letters=9",
        "/console/jobs?state=dead",
        "/api/v1/status",
        "/console/dead-letters",
    ] {
        eventually(PATIENCE, async || broker.get(path).await.expect(200).text.contains("invalid card")).await;
        assert!(!broker.get(path).await.text.contains("authTag"), "{path}");
    }
    assert!(broker.get("/api/v1/analytics/dlq-signatures?queue=q").await.text.contains("timeout é"));

    let causes =
        async |query: &str| broker.get(&format!("/api/v1/dlq/causes?letters=9&{query}")).await.expect(200).json();
    let counts = |report: &Value| -> Vec<i64> {
        report["causes"].as_array().unwrap().iter().map(|cause| cause["messages"].as_i64().unwrap()).collect()
    };
    let all = causes("").await;
    assert_eq!(counts(&all), [3, 1]);
    for (text, expected) in [("Z%C3%9CRICH", vec![1]), (CARD, vec![2]), ("authTag", vec![])] {
        assert_eq!(counts(&causes(&format!("text={text}")).await), expected, "{text}");
    }
    for (choice, left) in [
        (json!({ "queue": "q", "text": "zürich" }), 3),
        (json!({ "queue": "q", "causes": [all["causes"][0]["key"]] }), 0),
    ] {
        broker.post_json("/api/v1/dlq/delete", &choice).await.expect(202);
        eventually(PATIENCE, async || listed(&broker).await.len() == left).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reason_opens_only_with_its_key_and_only_if_the_broker_encrypted_it() {
    let broker = keyed("1").await;
    broker.configure("q", json!({ "encryptionEnabled": true })).await;
    bury(&broker, "q", "p", CARD).await;
    let keyless = broker.another_tuned(|config| config.security.encryption_key = None).await;
    assert!(listed(&keyless).await[0].contains("a key that this broker does not have"));
    keyless.stop().await;
    bury(&broker, "plain", "p", &stored(&broker.db).await[0]).await;
    assert!(listed(&broker).await[0].contains("authTag"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_encrypts_reasons_for_their_destination() {
    let tenant = "00000000-0000-0000-0000-0000000000aa";
    let source = TestBroker::tuned(Road::Fused, |config| {
        (config.security.encryption_key, config.authentication.tenancy_header) = (key("1"), true);
    })
    .await;
    let customer = source.with(&[("x-queen-tenant", tenant)]);
    customer.configure("q", json!({ "encryptionEnabled": true })).await;
    bury(&customer, "q", "p", CARD).await;
    let sealed = export(&source, &["--tenant", tenant]).await;
    let decrypted = export(&source, &["--tenant", tenant, "--decrypt"]).await;
    assert!(!sealed.contains(CARD) && decrypted.contains(CARD));
    for (digit, file) in [("1", sealed), ("2", decrypted)] {
        let target = keyed(digit).await;
        import(&target, &[], &file).await;
        assert_eq!(listed(&target).await, [CARD]);
        assert!(!is_readable(&target.db).await);
    }
}
