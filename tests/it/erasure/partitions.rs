//! Erasing a partition and emptying a queue.

use serde_json::json;

use super::{SECRET, assert_erased, delete, harmless, receive, secret, spread, tables_with_secret};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erased_text_is_in_no_table_and_the_queue_keeps_working() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    for (is_ordered, path) in
        [(true, "q/partitions/p"), (false, "q/partitions/p"), (true, "q/messages"), (false, "q/messages")]
    {
        broker.configure("q", json!({"ordered": is_ordered, "retryLimit": 7})).await;
        broker.push(json!([secret("a"), secret("b")])).await;
        broker.push_ids("q", "kept", ["k"]).await;
        spread(&broker, "a").await;
        let leased = receive(&broker, "g", 1).await;
        assert_eq!(
            tables_with_secret(&broker.db).await,
            ["dead_letters", "log_segments", "timers", "trace_names", "trace_totals", "traces"]
        );
        if is_ordered {
            let query = json!({"name": "s", "source_queue": "q", "config_hash": "h"});
            let query = broker.post_json("/streams/v1/queries", &query).await.json();
            let cycle = json!({"query_id": query["query_id"], "partition_id": leased.partition_id,
                "state_ops": [{"type": "upsert", "key": "k", "value": SECRET}]});
            assert_eq!(broker.post_json("/streams/v1/cycle", &cycle).await.json()["success"], true);
        }

        let partitions = if path == "q/messages" { 2 } else { 1 };
        for is_dry in [true, false] {
            let expected = json!({"dryRun": is_dry, "complete": true, "truncated": false, "partitions": partitions,
                "messages": partitions + 1, "deadLetters": 1, "timers": 1});
            assert_eq!(delete(&other, &format!("{path}?dryRun={is_dry}")).await.expect(200).json(), expected);
        }
        assert!(!broker.ack("g", leased.items("dlq")).await[0].success);
        assert_erased(&broker.db).await;
        assert_eq!(broker.pop(&Pop::partition("q", "kept").group("g")).await.is_empty(), partitions == 2);
        assert_eq!(
            broker.push_ids("q", "p", ["a"]).await[0].offset,
            Some(2),
            "the id is forgotten, and offsets continue"
        );
        assert_eq!(broker.pop(&Pop::queue("q").group("g").batch(9).wait_ms(10_000)).await.ids(), ["a"]);
        assert_eq!(broker.get("/api/v1/resources/queues/q").await.json()["options"]["retryLimit"], 7);
        broker.delete_queue("q").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_pushes_are_dropped_from_another_spool_and_from_staged_rows() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    let maintenance = "/api/v1/system/maintenance";
    for path in ["q/partitions/p", "q/messages"] {
        other.post_json(maintenance, &json!({"enabled": true})).await.expect(200);
        eventually(PATIENCE, async || delete(&broker, "none/messages?dryRun=true").await.status == 200).await;
        assert_eq!(other.push(json!([secret("spooled")])).await[0].status, "buffered");
        let staged = r#"SELECT queen.push('q', 'p', to_jsonb($1::text)), queen.push('q', 'p', to_jsonb($1::text), NULL, '{"delayMs": 3600000}')"#;
        sqlx::query(staged).bind(SECRET).execute(&broker.db.pool).await.unwrap();
        delete(&broker, path).await.expect(200);
        assert_eq!(other.push(json!([harmless("later")])).await[0].status, "buffered");
        other.post_json(maintenance, &json!({"enabled": false})).await.expect(200);
        assert_eq!(receive(&broker, "g", 9).await.ids(), ["later"]);
        assert_erased(&broker.db).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_of_several_steps_reaches_every_partition_and_timer() {
    let broker = TestBroker::start().await;
    broker.push((0..450).map(|n| json!({"queue": "q", "partition": n.to_string(), "payload": SECRET})).collect()).await;
    let timers = r#"SELECT queen.push_many('q', NULL, array_fill(to_json($1::text)::text, '{2100}'), NULL, '{"delayMs": 3600000}')"#;
    sqlx::query(timers).bind(SECRET).execute(&broker.db.pool).await.unwrap();
    assert_eq!(delete(&broker, "q/messages").await.expect(200).json()["messages"], 450);
    assert_erased(&broker.db).await;
}
