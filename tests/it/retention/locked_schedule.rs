//! Retention skips locked rows of `queen.retention_queues`. If it waited for one while it held others, it could deadlock.

use std::time::Duration;

use chrono::Utc;
use regent::ids::PartitionId;
use regent::store::retention::age_lists::Aged;
use sqlx::{Postgres, Transaction};

use crate::harness::{Database, TestBroker};

const QUEUES: usize = 12;

/// A database without a running broker, whose queues have one partition with a message that is an hour old.
async fn queues_with_old_messages() -> Database {
    let broker = TestBroker::start().await;
    for number in 0..QUEUES {
        broker.push_ids(&format!("q{number}"), "p", ["a"]).await;
    }
    let db = broker.stop_keeping_the_database().await;
    db.age(3_600).await;
    db
}

/// Locks one queue's row for segments until the transaction ends.
async fn lock_one_row(db: &Database) -> Transaction<'static, Postgres> {
    let mut holder = db.pool.begin().await.unwrap();
    let lock = "SELECT FROM queen.retention_queues WHERE kind = 0 LIMIT 1 FOR UPDATE";
    sqlx::query(lock).execute(&mut *holder).await.unwrap();
    holder
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_queue_stays_due_and_the_others_are_rescheduled() {
    let db = queues_with_old_messages().await;
    let store = db.store().await;
    let due = store.queues_to_sweep(Aged::Segments, 100).await.unwrap();
    assert_eq!(due.len(), QUEUES);
    let holder = lock_one_row(&db).await;
    store.reschedule_queues(Aged::Segments, &due, Duration::from_secs(60), (&[], Duration::ZERO)).await.unwrap();
    assert_eq!(store.queues_to_sweep(Aged::Segments, 100).await.unwrap().len(), 1);
    holder.rollback().await.unwrap();
    store.reschedule_queues(Aged::Segments, &due, Duration::from_secs(60), (&[], Duration::ZERO)).await.unwrap();
    assert_eq!(store.queues_to_sweep(Aged::Segments, 100).await.unwrap(), []);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_partitions_are_listed_without_waiting_for_a_locked_queue() {
    let db = queues_with_old_messages().await;
    db.execute("UPDATE queen.retention_queues SET check_at = 'infinity'").await;
    let ids: Vec<i64> = sqlx::query_scalar("SELECT id FROM queen.log_partitions").fetch_all(&db.pool).await.unwrap();
    let kinds = [Aged::Segments, Aged::Hashes];
    let missing: Vec<_> = ids.iter().flat_map(|id| kinds.map(|kind| (kind, PartitionId(*id)))).collect();
    let store = db.store().await;
    let holder = lock_one_row(&db).await;
    assert_eq!(store.list_missing(&missing, Utc::now()).await.unwrap(), 2 * QUEUES as u64);
    assert_eq!(store.queues_to_sweep(Aged::Segments, 100).await.unwrap().len(), QUEUES - 1);
    assert_eq!(store.queues_to_sweep(Aged::Hashes, 100).await.unwrap().len(), QUEUES);
    holder.rollback().await.unwrap();
    store.close().await;
}
