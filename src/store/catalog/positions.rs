//! Where a consumer group stands on a partition, whether or not its cursor has been written yet.
//!
//! Meeting a million partitions when a group registers would take minutes, so a cursor is written with the first claim. Until
//! then the registration says where it will begin, and everything that asks what a group owes asks here: claims, retention,
//! listings, depths.

/// Where the registered group `g` starts on partition `p`: the offset before the first message that it gets. A partition that was
/// last written well before the group's start, or only since, needs no search.
macro_rules! start_of {
    () => {
        "CASE WHEN g.mode = 'all' THEN p.log_start - 1 \
           WHEN p.last_write_at < g.subscribed_at - interval '1 minute' THEN p.last_offset \
           WHEN (SELECT s.created_at FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset >= p.log_start \
             ORDER BY s.base_offset LIMIT 1) >= g.subscribed_at THEN p.log_start - 1 \
           ELSE queen.last_skipped(p.id, p.log_start, p.last_offset, g.subscribed_at, \
             CASE g.mode WHEN 'new' THEN g.snapshot END) END"
    };
}

/// The positions of all groups on partition `p`, as rows like those of `queen.log_consumers`: cursors, and where each registered
/// group begins that has none yet. Cursors of a deleted group may be there for a while, and are left out.
///
/// Cursors are looked up group by group, which skips their old versions. Only groups that are not registered need a scan, because a
/// queue may have one such group for each partition.
macro_rules! positions {
    () => {
        concat!(
            "(SELECT p.id AS partition_id, g.id AS group_id, coalesce(c.committed, ",
            $crate::store::catalog::positions::start_of!(),
            ") AS committed, CASE WHEN c.committed IS NULL THEN 0 ELSE c.total_consumed END AS total_consumed, \
               c.batch_end, c.worker_id, c.lease_expires_at, c.lease_acquired_at, c.not_before, \
               CASE WHEN c.attempt_start > c.committed THEN c.attempts - c.batch_retry_count END AS uncharged_attempts \
             FROM queen.consumer_groups g LEFT JOIN LATERAL (SELECT * FROM queen.log_consumers WHERE partition_id = p.id AND",
            $crate::store::newest!("group_id", "g.id"),
            ") c ON true WHERE g.queue_id + 0 = p.queue_id AND g.mode IS NOT NULL \
             UNION ALL \
             SELECT partition_id, group_id, committed, total_consumed, batch_end, worker_id, lease_expires_at, lease_acquired_at, not_before, \
               CASE WHEN attempt_start > committed THEN attempts - batch_retry_count END \
             FROM queen.log_consumers WHERE partition_id = p.id \
               AND (SELECT 1 FROM queen.consumer_groups g WHERE g.queue_id BETWEEN p.queue_id AND p.queue_id AND g.mode IS NULL \
                 ORDER BY g.queue_id LIMIT 1) IS NOT NULL \
               AND (SELECT g.mode IS NULL FROM queen.consumer_groups g WHERE g.id = group_id))"
        )
    };
}

pub(in crate::store) use {positions, start_of};
