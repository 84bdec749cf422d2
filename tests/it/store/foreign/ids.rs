//! Queues and consumer groups have 32-bit ids, so only a new row may use one.

use serde_json::json;

use super::texts;
use crate::harness::{Pop, TestBroker};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeating_a_request_uses_up_no_id() {
    let broker = TestBroker::start().await;
    let short =
        "SELECT sequencename::text FROM pg_sequences WHERE schemaname = 'queen' AND data_type <> 'bigint'::regtype";
    let mut sequences = texts(&broker.db, short).await;
    sequences.sort();
    assert_eq!(
        sequences,
        ["consumer_groups_id_seq", "queues_id_seq"],
        "add the requests that draw from a new sequence"
    );
    let positions = "SELECT sequencename || ' ' || last_value FROM pg_sequences
        WHERE schemaname = 'queen' AND data_type <> 'bigint'::regtype ORDER BY 1";

    let label = async |namespace: &str| {
        broker.configure_reply(&json!({"queue": "q", "namespace": namespace, "options": {}})).await.expect(200);
    };
    let seek = async || broker.post_json("/api/v1/consumer-groups/sought/queues/q/seek", &json!({"toEnd": true})).await;
    let by_label = Pop::discover().set("namespace", "one").group("labelled");
    label("one").await;
    broker.push_ids("q", "p", ["a"]).await;
    broker.pop(&by_label).await;
    seek().await.expect(200);
    let before = texts(&broker.db, positions).await;

    label("two").await;
    label("one").await;
    seek().await.expect(200);
    // Registers the group that the seek has created, and then decides its conflation.
    broker.pop(&Pop::queue("q").group("sought")).await;
    broker.pop(&Pop::queue("q").group("sought").set("conflation", false)).await;
    // A group that returns after a long time is registered on the queues that were created meanwhile.
    broker.db.execute("UPDATE queen.label_subscriptions SET seen_at = seen_at - interval '1 hour'").await;
    broker.another().await.pop(&by_label).await;
    assert_eq!(texts(&broker.db, positions).await, before);
}
