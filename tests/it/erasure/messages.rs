//! Removing one message.

use serde_json::json;

use super::{SECRET, assert_erased, delete, harmless, receive, secret, spread};
use crate::harness::{PATIENCE, TestBroker, eventually};
use crate::transfer::export;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_message_and_its_copies_reach_no_group_and_no_reader() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    for is_ordered in [true, false] {
        broker.configure("q", json!({"ordered": is_ordered})).await;
        broker.push(json!([harmless("a"), secret("b"), harmless("c")])).await;
        spread(&broker, "b").await;
        let address = format!("/api/v1/messages/{}/b", receive(&broker, "behind", 1).await.partition_id);
        let working = receive(&broker, "working", 3).await;
        broker.post(&format!("{address}/retry"), "{}").await.expect(200);

        for query in ["?dryRun=true", ""] {
            let result = delete(&other, &format!("q/partitions/p/messages/b{query}")).await.expect(200).json();
            assert_eq!(
                json!([result["messages"], result["timers"], result["receivedBy"]]),
                json!([2, 1, ["failing", "working"]])
            );
        }
        delete(&other, "q/partitions/p/messages/b").await.expect(404);
        assert_eq!(receive(&broker, "new", 9).await.ids(), ["a", "c"], "from the broker that had cached the segment");
        let acks = vec![working.messages[0].item("completed"), working.messages[1].item("dlq")];
        assert!(broker.ack("working", acks).await.iter().all(|result| result.success));
        assert_erased(&broker.db).await;

        broker.get(&address).await.expect(404);
        for listing in ["messages?queue=q", "messages/search?queue=q"] {
            let page = broker.get(&format!("/api/v1/{listing}")).await.expect(200).json();
            assert_eq!(page["messages"].as_array().unwrap().len(), 2, "{listing}");
        }
        assert!(!export(&broker, &["q"]).await.contains(SECRET));
        let again = broker.push(json!([harmless("b"), harmless("c")])).await;
        assert_eq!((again[0].status.as_str(), again[0].offset, again[1].offset), ("duplicate", Some(1), Some(2)));
        broker.delete_queue("q").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_message_does_not_inherit_failures() {
    let broker = TestBroker::start().await;
    let id = broker.push(json!([{"queue": "q", "partition": "p", "payload": 1}])).await.remove(0).transaction_id;
    broker.push_ids("q", "p", ["next"]).await;
    let mut failure = receive(&broker, "before", 1).await.messages[0].item("failed");
    failure["delayMs"] = 3_600_000.into();
    assert!(broker.ack_one("before", failure).await.success);
    let leased = receive(&broker, "after", 1).await;
    delete(&broker, &format!("q/partitions/p/messages/{id}")).await.expect(200);
    assert!(broker.ack("after", leased.items("failed")).await[0].success);
    for group in ["before", "after"] {
        assert_eq!(receive(&broker, group, 1).await.ids(), ["next"]);
        assert_eq!(broker.db.cursor("q", "p", group).await.batch_retry_count, 0, "{group}");
    }
}

/// Otherwise a stream worker that acknowledges the first two messages would also complete the third.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_by_position_counts_a_message_that_was_removed_under_its_lease() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a", "b", "c"]).await;
    let earlier = receive(&broker, "earlier", 3).await;
    delete(&broker, "q/partitions/p/messages/b").await.expect(200);
    for (popped, count) in [(earlier, 3), (receive(&broker, "later", 3).await, 2)] {
        let ack = sqlx::query_scalar::<_, i64>("SELECT queen.ack($1)").bind(popped.lease_id);
        assert_eq!(ack.fetch_one(&broker.db.pool).await.unwrap(), count);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_is_removed_from_the_spool_of_another_broker() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    let maintenance = "/api/v1/system/maintenance";
    for is_ordered in [true, false] {
        broker.configure("q", json!({"ordered": is_ordered})).await;
        other.post_json(maintenance, &json!({"enabled": true})).await.expect(200);
        eventually(PATIENCE, async || delete(&broker, "q/partitions/p/messages/later").await.status == 200).await;
        assert_eq!(other.push(json!([harmless("a"), secret("b"), harmless("later")])).await[1].status, "buffered");
        delete(&broker, "q/partitions/p/messages/b").await.expect(200);
        other.post_json(maintenance, &json!({"enabled": false})).await.expect(200);
        assert_eq!(receive(&other, "g", 9).await.ids(), ["a", "later"]);
        assert_erased(&broker.db).await;
        assert_eq!(other.push(json!([harmless("b")])).await[0].status, "duplicate");
        broker.delete_queue("q").await;
    }
}

/// A search fails if it reads the damaged segment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_reads_only_segments_that_can_hold_the_message_or_a_copy() {
    let broker = TestBroker::start().await;
    for id in ["old", "b"] {
        broker.push(json!([{"queue": "q", "partition": "p", "transactionId": id, "payload": id.repeat(9_000)}])).await;
    }
    let failed = receive(&broker, "g", 2).await;
    assert!(broker.ack_one("g", failed.messages[1].item("dlq")).await.dlq);
    broker.post(&format!("/api/v1/messages/{}/b/retry", failed.partition_id), "{}").await.expect(200);
    let damage = "UPDATE queen.log_segments SET frames = substring(frames FOR 21) WHERE base_offset = 0";
    let first = sqlx::query_scalar("SELECT frames FROM queen.log_segments WHERE base_offset = 0");
    let whole: Vec<u8> = first.fetch_one(&broker.db.pool).await.unwrap();
    broker.db.execute(damage).await;
    assert_eq!(delete(&broker, "q/partitions/p/messages/b").await.expect(200).json()["messages"], 2);

    let repair = sqlx::query("UPDATE queen.log_segments SET frames = $1 WHERE base_offset = 0").bind(whole);
    repair.execute(&broker.db.pool).await.unwrap();
    broker.db.execute("DELETE FROM queen.log_txns").await;
    assert_eq!(delete(&broker, "q/partitions/p/messages/old").await.expect(200).json()["messages"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_counts_as_a_receiver_after_a_smaller_redelivery() {
    let broker = TestBroker::start().await;
    broker.push(json!(["a", "b", "c", "d"].map(harmless))).await;
    let groups = ["expiry", "nack", "sql", "transaction"];
    for group in groups {
        let popped = receive(&broker, group, 3).await;
        let mut nack = popped.messages[0].item("retry");
        match group {
            "expiry" => broker.db.expire_leases().await,
            "nack" => assert!(broker.ack_one(group, nack).await.success),
            "sql" => {
                sqlx::query("SELECT queen.ack($1, 'a', 'retry')")
                    .bind(&popped.lease_id)
                    .execute(&broker.db.pool)
                    .await
                    .unwrap();
            }
            _ => {
                (nack["type"], nack["consumerGroup"]) = (json!("ack"), json!(group));
                broker.post_json("/api/v1/transaction", &json!({"operations": [nack]})).await.expect(200);
            }
        }
        let again = receive(&broker, group, 1).await;
        assert!(broker.ack(group, again.items("completed")).await[0].success);
    }
    for (id, receivers) in [("c", json!(groups)), ("d", json!([]))] {
        assert_eq!(delete(&broker, &format!("q/partitions/p/messages/{id}")).await.json()["receivedBy"], receivers);
    }
}
