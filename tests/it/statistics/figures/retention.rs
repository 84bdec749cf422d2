//! What retention deletes.

use serde_json::json;

use super::{SOME, Stand, is, shows};
use crate::harness::{Pop, numbered};

/// The windows of this test, which are 50 seconds, plus `OVERDUE_SECONDS`.
const AGED: &str = "450 s";
const OVERDUE_SECONDS: f64 = 400.0;

/// By every rule, whole segments with all that is in them; then their hashes and their partitions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_deleted_is_counted_by_rule() {
    let stand = Stand::with(&[("RETENTION_INTERVAL", "100")]).await;
    let (client, db) = (&stand.client, &stand.db);
    db.walked().await;
    client.configure("old", json!({ "retentionEnabled": true, "retentionSeconds": 50 })).await;
    client.configure("read", json!({ "retentionEnabled": true, "completedRetentionSeconds": 50 })).await;
    client.configure("late", json!({ "maxWaitTimeSeconds": 50 })).await;
    client.push_ids("old", "p", numbered("a", 0..3)).await;
    client.push_ids("old", "p", numbered("b", 0..2)).await;
    client.push_ids("read", "p", numbered("c", 0..4)).await;
    client.push_ids("late", "p", ["d"]).await;
    client.pop(&Pop::partition("read", "p").group("g").all().auto_ack()).await;
    db.execute("UPDATE queen.loop_leases SET walked_at = NULL WHERE name = 'age_lists'").await;
    db.walked().await;
    shows(client, &[("regent_retention_partitions_walked_total", is(3))]).await;

    // Somebody holds the partitions, and all of it has been due for minutes.
    let mut lock = db.pool.begin().await.unwrap();
    sqlx::query("SELECT 1 FROM queen.log_partitions FOR UPDATE").execute(&mut *lock).await.unwrap();
    let mut aging = db.pool.begin().await.unwrap();
    for sql in [
        "UPDATE queen.log_segments SET created_at = created_at - $1::interval",
        "UPDATE queen.log_age_lists SET oldest_at = oldest_at - $1::interval WHERE kind = 0",
        "UPDATE queen.retention_queues SET check_at = clock_timestamp() - $1::interval + interval '50 s' WHERE kind = 0",
    ] {
        sqlx::query(sql).bind(AGED).execute(&mut *aging).await.unwrap();
    }
    aging.commit().await.unwrap();
    let lag = OVERDUE_SECONDS..=OVERDUE_SECONDS + stand.seconds().end() + super::SHOWN_WITHIN.as_secs_f64();
    shows(client, &[("regent_retention_lag_seconds", lag)]).await;
    lock.rollback().await.unwrap();
    let deleted = [
        ("regent_retention_segments_total{rule=retention}", is(2)),
        ("regent_retention_messages_total{rule=retention}", is(5)),
        ("regent_retention_segments_total{rule=completed_retention}", is(1)),
        ("regent_retention_messages_total{rule=completed_retention}", is(4)),
        ("regent_retention_segments_total{rule=max_wait_time_eviction}", is(1)),
        ("regent_retention_messages_total{rule=max_wait_time_eviction}", is(1)),
        ("regent_retention_step_seconds_count", SOME),
        ("regent_retention_step_seconds_sum", stand.seconds()),
        ("regent_retention_lag_seconds", 0.0..=10.0),
        ("regent_loop_passes_total{loop=retention,result=done}", SOME),
        ("regent_retention_hash_rows_total", is(0)),
        ("regent_retention_partitions_removed_total", is(0)),
    ];
    shows(client, &deleted).await;
    db.age(4_000).await;
    shows(client, &[("regent_retention_hash_rows_total", is(4))]).await;
    db.grow_old(None).await;
    shows(client, &[("regent_retention_partitions_removed_total", is(3))]).await;
}
