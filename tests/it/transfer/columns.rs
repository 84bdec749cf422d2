//! A table or column that exports do not know would be lost silently in a move.

use crate::harness::Database;

/// The tables that exports carry, each with its number of columns. They omit `excused_attempts`, which a message's
/// next delay restores, `is_waiting` and `filtered`, which the next pop restores, and the slots and tokens of the limits per partition.
const CARRIED: &str = "consumer_groups:16 dead_letters:17 group_replays:11 kv:9 kv_quota:6 label_subscriptions:10 log_consumers:30 \
    log_partitions:11 log_segments:7 log_txns:6 queue_subscriptions:9 queues:49 deliveries:14 send_keys:6 staged_messages:9 \
    staged_timers:13 stream_queries:9 stream_shards:9 stream_state:9 tenant_limits:6 timers:23";
/// The tables that exports leave out, because they are derived, hold history, or belong to the database.
const LEFT_OUT: &str = "group_uses problems unread_expiries queue_intake queue_usage scan_marks censuses group_stats \
    audit_trail broker_minutes broker_words brokers clock clock_corrections clock_marks consumer_reports deleted_names deleted_queues empty_partitions \
    group_allowances group_minutes import_parts import_staged imports key_locks lag_minutes lease_acks leases letter_jobs lifetime log_age_lists \
    loop_leases message_events meta migrations move_tasks queue_minutes removals retention_history \
    retention_queues retention_rechecks settled_partitions spool_hashes spool_marks spool_positions spools staged_acks \
    staged_letters stats stream_removals suspect_leases system_state tenant_arrivals tenant_roles tenant_states timer_counts trace_names \
    timer_requests erasures former_partitions trace_totals traces turns undrained_spools";

#[tokio::test]
async fn every_table_and_column_has_been_considered() {
    let db = Database::migrated().await;
    let sql = "SELECT relname::text, (SELECT count(*) FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) \
         FROM pg_class c WHERE relnamespace = 'queen'::regnamespace AND relkind = 'r'";
    let mut unknown: Vec<(String, i64)> = sqlx::query_as(sql).fetch_all(&db.pool).await.unwrap();
    unknown.retain(|(table, columns)| {
        !LEFT_OUT.split_whitespace().any(|known| known == table)
            && !CARRIED.split_whitespace().any(|known| known == format!("{table}:{columns}"))
    });
    assert_eq!(
        unknown,
        [],
        "add these to src/store/transfer/kinds.rs (and their limits to src/broker/transfer/validate.rs) or to docs/operate/export.md, \
         and then to this test"
    );
}
