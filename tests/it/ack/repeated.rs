//! An ack without a lease that is sent twice, on a partition that stores its id twice (I11).

use serde_json::{Value, json};

use super::{GROUP, PASSED, cursor, done, pop, refused};
use crate::harness::{Message, Pop, TestBroker};

/// Stores `sync, a, b, sync`, then delivers and completes the first message, which it returns.
async fn first_completed(broker: &TestBroker) -> Message {
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    for id in ["sync", "a", "b", "sync"] {
        broker.push_ids("q", "p", [id]).await;
    }
    let first = broker.pop(&Pop::partition("q", "p").group(GROUP).all().batch(1)).await.messages.remove(0);
    assert!(done(&broker.ack_one(GROUP, first.leaseless("completed")).await, true));
    first
}

async fn transact(broker: &TestBroker, mut ack: Value, mut others: Vec<Value>) {
    (ack["type"], ack["consumerGroup"]) = (json!("ack"), json!(GROUP));
    others.push(ack);
    let response = broker.post_json("/api/v1/transaction", &json!({ "operations": others })).await.json();
    assert_eq!(response["success"], true, "{response}");
}

/// Repeats the ack with every status, on every route, and checks that the cursor stays on the first message.
async fn assert_repeats_do_nothing(broker: &TestBroker, first: &Message) {
    let single = broker.ack_one(GROUP, first.leaseless("completed")).await;
    assert!(single.success && single.noop, "{single:?}");
    let batch = broker.ack(GROUP, vec![first.leaseless("completed"); 2]).await;
    assert!(batch.iter().all(|result| result.success && result.noop), "{batch:?}");
    for status in ["failed", "retry", "dlq"] {
        let result = broker.ack_one(GROUP, first.leaseless(status)).await;
        assert!(refused(&result, PASSED), "{status}: {result:?}");
    }
    for status in ["completed", "failed", "dlq"] {
        transact(broker, first.leaseless(status), Vec::new()).await;
    }
    let now = cursor(broker).await;
    assert_eq!((now.committed, now.batch_retry_count), (0, 0));
    assert_eq!(broker.db.dead_letters().await, []);
}

async fn purge_hashes_below(broker: &TestBroker, offset: i64) {
    for sql in ["UPDATE queen.log_partitions SET txns_start = $1", "DELETE FROM queen.log_txns WHERE base_offset < $1"]
    {
        sqlx::query(sql).bind(offset).execute(&broker.db.pool).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_ack_does_not_reach_a_copy_that_was_never_delivered() {
    let broker = TestBroker::start().await;
    let first = first_completed(&broker).await;
    assert_repeats_do_nothing(&broker, &first).await;

    // A later delivery that ends before the second copy changes nothing, whether it expires or is released.
    let short = Pop::partition("q", "p").group(GROUP).batch(2);
    assert_eq!(broker.pop(&short).await.ids(), ["a", "b"]);
    broker.db.expire_leases().await;
    assert_repeats_do_nothing(&broker, &first).await;
    broker.ack(GROUP, broker.pop(&short).await.items("retry")).await;
    assert_repeats_do_nothing(&broker, &first).await;
    assert_eq!(pop(&broker).await.ids(), ["a", "b", "sync"]);
}

/// With deduplication on, an id is only stored again after its window, when the first hash has usually been purged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_copy_counts_after_its_hash_was_purged() {
    let broker = TestBroker::start().await;
    let first = first_completed(&broker).await;
    for below in [1, 4] {
        purge_hashes_below(&broker, below).await;
        assert_repeats_do_nothing(&broker, &first).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_was_delivered_can_be_completed_without_a_lease() {
    for is_released in [false, true] {
        let broker = TestBroker::start().await;
        let first = first_completed(&broker).await;
        let rest = pop(&broker).await;
        if is_released {
            broker.ack(GROUP, rest.items("retry")).await;
        } else {
            broker.db.expire_leases().await;
        }
        assert!(done(&broker.ack_one(GROUP, first.leaseless("completed")).await, false));
        assert_eq!(cursor(&broker).await.committed, 3);
    }
}

/// A transaction that acknowledges a message and pushes it again under the same id is sent twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_transaction_does_not_complete_its_own_push() {
    for is_purged in [false, true] {
        let broker = TestBroker::start().await;
        broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
        for id in ["sync", "a"] {
            broker.push_ids("q", "p", [id]).await;
        }
        let first = broker.pop(&Pop::partition("q", "p").group(GROUP).all().batch(1)).await.messages.remove(0);
        broker.ack_one(GROUP, first.item("completed")).await;
        purge_hashes_below(&broker, i64::from(is_purged)).await;
        let item = json!({ "queue": "q", "partition": "p", "transactionId": "sync", "payload": 1 });
        transact(&broker, first.leaseless("completed"), vec![json!({ "type": "push", "items": [item] })]).await;
        assert_eq!(pop(&broker).await.ids(), ["a", "sync"]);
    }
}
