//! Leases that span messages which are hidden from their group, with every way to end such a lease.

use serde_json::{Value, json};

use super::one_group::replay_for_group;
use super::{give_up, listed};
use crate::harness::{PATIENCE, Pop, Popped, TestBroker, eventually, eventually_some};

/// Stores `a`, `b` and `c` in `q`/`p`, each followed by a message for the group `mail` only.
async fn interleaved(options: Value) -> TestBroker {
    let broker = TestBroker::start().await;
    broker.configure("q", options).await;
    give_up(&broker, "q", "source", "mail", &["a", "b", "c"]).await;
    for id in ["a", "b", "c"] {
        broker.push_ids("q", "p", [id]).await;
        replay_for_group(&broker, id, json!({"partition": "p"})).await;
    }
    broker
}

fn request(group: &str) -> Pop {
    Pop::partition("q", "p").group(group).all().batch(10)
}

async fn pop(broker: &TestBroker, group: &str) -> Popped {
    eventually_some(PATIENCE, async || Some(broker.pop(&request(group)).await).filter(|popped| !popped.is_empty()))
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_pop_delivers_the_messages_around_hidden_ones() {
    let broker = interleaved(json!({})).await;
    assert_eq!(broker.pop(&request("auto").auto_ack()).await.ids(), ["a", "b", "c"]);
    let popped = pop(&broker, "g").await;
    assert_eq!(popped.ids(), ["a", "b", "c"]);
    assert!(broker.ack("g", popped.items("completed")).await.iter().all(|result| result.lease_released));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_by_position_count_only_delivered_messages() {
    let broker = interleaved(json!({})).await;
    let completed = sqlx::query_scalar::<_, i64>("SELECT queen.ack($1)").bind(pop(&broker, "sql").await.lease_id);
    assert_eq!(completed.fetch_one(&broker.db.pool).await.unwrap(), 3);

    let query = json!({"name": "s", "source_queue": "q", "config_hash": "h"});
    let query = broker.post_json("/streams/v1/queries", &query).await.expect(200).json();
    let popped = pop(&broker, "stream").await;
    for (count, last, committed) in [(2, "b", 2), (1, "c", 4)] {
        let cycle = json!({"query_id": query["query_id"], "partition_id": popped.partition_id, "consumer_group": "stream",
            "release_lease": false, "ack": {"leaseId": popped.lease_id, "transactionId": last, "count": count}});
        assert_eq!(broker.post_json("/streams/v1/cycle", &cycle).await.json()["ack_result"]["count"], count);
        assert_eq!(broker.db.cursor("q", "p", "stream").await.committed, committed);
    }
}

/// A gap before a failed message would make `queen.ack(lease_id)` refuse the lease's other partitions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hidden_message_is_no_gap_for_an_ack_from_sql() {
    let broker = interleaved(json!({})).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().batch(100).partitions(2)).await;
    let partition = pop(&broker, "mail").await.partition_id;
    let mut tx = broker.db.pool.begin().await.unwrap();
    for (id, status) in [("a", "completed"), ("b", "failed")] {
        let ack = sqlx::query("SELECT queen.ack($1, $2, $3, partition_id => $4)").bind(&popped.lease_id);
        ack.bind(id).bind(status).bind(&partition).execute(&mut *tx).await.unwrap();
    }
    sqlx::query("SELECT queen.ack($1)").bind(&popped.lease_id).execute(&mut *tx).await.unwrap();
    tx.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failures_delays_and_expiries_after_a_hidden_message_survive_its_skip() {
    let broker = interleaved(json!({"retryDelay": 3_600_000, "maxDeliveries": 2})).await;
    let failing = pop(&broker, "failing").await.messages;
    broker.ack("failing", vec![failing[0].item("completed"), failing[1].item("failed")]).await;
    broker.ack_one("crashing", pop(&broker, "crashing").await.messages[0].item("completed")).await;
    broker.db.expire_leases().await;
    broker.db.execute("UPDATE queen.group_replays SET check_at = now()").await;
    let _checker = broker.another().await;
    for group in ["failing", "crashing"] {
        eventually(6 * PATIENCE, async || broker.db.cursor("q", "p", group).await.committed == 1).await;
    }
    let cursor = broker.db.cursor("q", "p", "failing").await;
    assert!(cursor.batch_retry_count == 1 && cursor.held_for.is_some_and(|seconds| seconds > 0.0));
    assert_eq!(pop(&broker, "crashing").await.ids(), ["b"]);
    broker.db.expire_leases().await;
    assert_eq!(pop(&broker, "crashing").await.ids(), ["c"]);
    assert_eq!(listed(&broker, "").await, ["b"]);
}
