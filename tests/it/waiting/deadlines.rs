//! Waits whose end is easy to get wrong.

use std::time::Duration;

use regent::ids::{GroupId, PartitionId};
use regent::store::unordered::checks::{Checked, CheckedCursor, Purpose};
use serde_json::json;

use super::{pop, postpone};
use crate::harness::{PATIENCE, TestBroker, eventually};
use crate::sqs::client::{Protocol, Sqs, bodies, text};
use crate::transfer::{export, import};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fifo_group_continues_after_a_delete_before_a_delayed_message() {
    let broker = TestBroker::start().await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    sqs.create("q.fifo", json!({ "VisibilityTimeout": "3600", "DelaySeconds": "900" })).await.unwrap();
    assert!(sqs.receive("q.fifo", json!({})).await.unwrap().is_empty());
    sqs.send("q.fifo", "first").await.unwrap();
    sqs.send("q.fifo", "following").await.unwrap();
    // The delay of the first message is over, and that of the second ends in a few seconds.
    let age = "UPDATE queen.log_segments SET created_at = now() - make_interval(secs => 900 - 4 * base_offset)";
    broker.db.execute(age).await;
    broker.recheck_deadlines();
    // A receive searches such a small queue itself, which would hide what the broker knows.
    let is_listed = async || {
        broker.internals().peers().ready().groups.all_with_named().iter().any(|group| group.supply_and_demand().0 > 0)
    };
    eventually(PATIENCE, is_listed).await;
    let first = sqs.receive("q.fifo", json!({ "WaitTimeSeconds": 10, "MaxNumberOfMessages": 1 })).await.unwrap();
    assert_eq!(bodies(&first), ["first"]);
    sqs.delete("q.fifo", text(&first[0]["ReceiptHandle"])).await.unwrap();
    eventually(PATIENCE, is_listed).await;
    assert_eq!(bodies(&sqs.receive("q.fifo", json!({ "WaitTimeSeconds": 10 })).await.unwrap()), ["following"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_imported_retry_before_many_finished_jobs_has_an_exact_deadline() {
    let (source, target) = tokio::join!(TestBroker::start(), TestBroker::start());
    source.configure("q", json!({ "ordered": false })).await;
    source.push((0..120).map(|nth| json!({ "queue": "q", "partition": "p", "payload": nth })).collect()).await;
    postpone(&source, &source.pop(&pop("q")).await.messages).await;
    source.ack("g", source.pop(&pop("q").batch(200)).await.items("completed")).await;
    import(&target, &[], &export(&source, &[]).await).await;

    let store = target.db.store().await;
    let ids = "SELECT group_id, partition_id FROM queen.log_consumers";
    let (group, partition) = sqlx::query_as(ids).fetch_one(&target.db.pool).await.unwrap();
    let cursor = CheckedCursor { group: GroupId(group), partition: PartitionId(partition), ignores_order: true };
    // The second time is left by a clock that was ahead.
    for sql in ["SELECT", "UPDATE queen.log_consumers SET handed_at = now() + interval '1 day'"] {
        target.db.execute(sql).await;
        let checked = store.check_cursors(&[cursor], Purpose::Scan).await.unwrap()[0];
        assert!(matches!(checked, Checked::Waits(wait) if wait.duration > Duration::from_mins(50)), "{checked:?}");
    }
    store.close().await;
}
