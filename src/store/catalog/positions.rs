//! SQL for a consumer group's position in a partition, whether or not the group has a cursor there.
//!
//! A cursor is created only when the group first pops from the partition, because creating a million cursors up front
//! would take minutes. Until then, the position is computed from the group's start setting. Pops, retention and lag
//! reports all use the SQL in this file, so they agree on that position.

/// SQL for the offset just before the first message that group `g` should receive from partition `p`. It searches the
/// segments only if the group's start time may fall between the partition's oldest and newest message.
macro_rules! start_of {
    () => {
        "CASE WHEN g.mode = 'all' THEN p.log_start - 1 \
           WHEN p.last_write_at < queen.start_time(g.subscribed_at, g.registered_at) - interval '1 minute' THEN p.last_offset \
           WHEN (SELECT s.created_at >= g.subscribed_at AND pg_visible_in_snapshot(s.writer, g.snapshot) IS NOT TRUE \
             FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset >= p.log_start \
             ORDER BY s.base_offset LIMIT 1) THEN p.log_start - 1 \
           ELSE queen.last_skipped(p.id, p.log_start, p.last_offset, queen.start_time(g.subscribed_at, g.registered_at), \
             CASE g.mode WHEN 'new' THEN g.snapshot END, g.snapshot_origin) END"
    };
}

/// SQL fragments shared by `positions!` and `positions_of_queues!`, which list the groups' positions in partitions.
///
/// For a group that has popped, the cursor is read by an index lookup, which avoids dead row versions. A group that has
/// never popped can have cursors too. These are found by scanning the partition's cursors, because a queue may have too
/// many such groups for one lookup each.
macro_rules! position_part {
    (registered_columns) => {
        concat!(
            "p.id AS partition_id, g.id AS group_id, coalesce(queen.finished_to(p.id, g.id, c.committed, c.handed_out), c.committed, ",
            $crate::store::catalog::positions::start_of!(),
            ") AS committed, CASE WHEN c.committed IS NULL THEN 0 WHEN c.handed_out IS NULL THEN c.total_consumed \
               ELSE coalesce(c.total_consumed, c.committed + 1) + c.handed_out - c.committed - (c.deliveries).unfinished END AS total_consumed, \
             c.handed_out, c.next_due, c.handed_out - (c.deliveries).unfinished AS net_position, \
             (c.deliveries).leased AS leased_messages, (c.deliveries).leases AS message_leases, \
               c.batch_end, c.worker_id, c.lease_expires_at, coalesce(c.handed_at, c.lease_acquired_at) AS lease_acquired_at, \
             coalesce(c.not_before, (c.deliveries).retry_at) AS not_before, \
               CASE WHEN c.attempt_start > c.committed AND c.not_before IS NULL \
                 THEN c.attempts - c.batch_retry_count - coalesce(c.excused_attempts, 0) ELSE (c.deliveries).uncharged END AS uncharged_attempts, \
             c.not_before > statement_timestamp() AND coalesce(c.attempts, 1) > c.batch_retry_count + coalesce(c.excused_attempts, 0) AS is_postponed, \
             c.paused_until, greatest(c.paused_until, c.not_before, c.lease_expires_at) AS held_until, c.running, c.rate_at "
        )
    };
    (join_cursor) => {
        $crate::store::catalog::positions::position_part!(join_cursor, "true")
    };
    // `count_deliveries` is strict, so it reads nothing unless the condition `$counts` holds.
    (join_cursor, $counts:literal) => {
        concat!(
            "LEFT JOIN LATERAL (SELECT *, queen.count_deliveries(partition_id, group_id, greatest(committed, p.log_start - 1), \
               handed_out, CASE WHEN ",
            $counts,
            " THEN next_due END) AS deliveries FROM queen.log_consumers WHERE partition_id = p.id AND",
            $crate::store::newest!("group_id", "g.id"),
            ") c ON true "
        )
    };
    (unregistered_cursors) => {
        "SELECT partition_id, group_id, committed, total_consumed, NULL::bigint AS handed_out, NULL::timestamptz AS next_due, NULL::bigint AS net_position, \
           NULL::bigint AS leased_messages, NULL::bigint AS message_leases, batch_end, worker_id, lease_expires_at, lease_acquired_at, not_before, \
           CASE WHEN attempt_start > committed THEN attempts - batch_retry_count END, false, \
           paused_until, greatest(paused_until, not_before, lease_expires_at), NULL::bigint[], NULL::timestamptz \
         FROM queen.log_consumers WHERE partition_id = p.id AND (SELECT g.mode IS NULL FROM queen.consumer_groups g WHERE g.id = group_id) "
    };
    (has_unregistered, $queue:literal) => {
        concat!(
            "(SELECT 1 FROM queen.consumer_groups g WHERE g.queue_id BETWEEN ",
            $queue,
            " AND ",
            $queue,
            " AND g.mode IS NULL ORDER BY g.queue_id LIMIT 1) IS NOT NULL"
        )
    };
}

/// A subquery for the positions of all groups in partition `p`, with columns like those of `queen.log_consumers`. A
/// group that has no cursor there yet gets its start position. Leftover cursors of deleted groups are excluded.
///
/// This is how other features learn what a group has finished, on both kinds of queue. Everything up to `committed` is
/// finished. On an unordered queue, later messages up to `handed_out` may be finished too, and these columns are set:
///
/// - `net_position`: the position that an ordered group with the same lag would have.
/// - `leased_messages` and `message_leases`: the numbers of messages in flight, and of their leases.
///
/// `held_until` is the end of a pause, or of an ordered queue's lease or retry delay.
///
/// The columns of unordered queues cost a read of every unfinished message. They are NULL where the optional condition
/// `$counts` is false.
macro_rules! positions {
    () => {
        $crate::store::catalog::positions::positions!("true")
    };
    ($counts:literal) => {
        concat!(
            "(SELECT ",
            $crate::store::catalog::positions::position_part!(registered_columns),
            "FROM queen.consumer_groups g ",
            $crate::store::catalog::positions::position_part!(join_cursor, $counts),
            "WHERE g.queue_id + 0 = p.queue_id AND g.mode IS NOT NULL UNION ALL ",
            $crate::store::catalog::positions::position_part!(unregistered_cursors),
            "AND ",
            $crate::store::catalog::positions::position_part!(has_unregistered, "p.queue_id"),
            ")"
        )
    };
}

/// Like `positions!`, but reads only the group with the id `$group`, which must belong to the queue of `p`.
macro_rules! position_of {
    ($group:literal) => {
        concat!(
            "(SELECT ",
            $crate::store::catalog::positions::position_part!(registered_columns),
            "FROM (SELECT * FROM queen.consumer_groups WHERE id = ",
            $group,
            " OFFSET 0) g ",
            $crate::store::catalog::positions::position_part!(join_cursor),
            "WHERE g.mode IS NOT NULL OR c.committed IS NOT NULL OFFSET 0)"
        )
    };
}

/// A subquery for the unfinished messages up to `handed_out` of the position `c` in partition `p`. `leased_until` is NULL
/// unless the message has a live lease. It is empty on an ordered queue.
macro_rules! unfinished {
    () => {
        "(SELECT log_offset, failures, CASE WHEN lease_id IS NOT NULL AND due_at > statement_timestamp() THEN due_at END AS leased_until \
          FROM queen.deliveries WHERE c.handed_out IS NOT NULL AND partition_id = c.partition_id AND group_id = c.group_id \
            AND log_offset > greatest(c.committed, p.log_start - 1))"
    };
}

pub(in crate::store) use {position_of, position_part, positions, start_of, unfinished};
