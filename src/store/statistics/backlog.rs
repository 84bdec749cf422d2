//! The SQL that computes a partition's backlog, shared by all statements that report it.

/// An SQL condition: the cursor row `c` has an unexpired lease.
macro_rules! live {
    () => {
        "c.worker_id IS NOT NULL AND c.lease_expires_at > statement_timestamp()"
    };
}

/// SQL joins that compute the backlog of the partition row `p`. They provide these columns:
///
/// - `c.worst`: the slowest group's position.
/// - `c.leased`: the number of leased messages.
/// - `w.done`: the last offset that all groups have finished.
/// - `w.pending`: the backlog.
///
/// `$columns` adds aggregates to `c`, and the optional subquery `$positions` restricts the groups.
macro_rules! partition_backlog {
    ($columns:expr) => {
        $crate::store::statistics::backlog::partition_backlog!($columns, $crate::store::catalog::positions::positions!())
    };
    ($columns:expr, $positions:expr) => {
        concat!(
            "LEFT JOIN LATERAL ( \
               SELECT min(c.committed) AS worst, min(greatest(c.committed, c.net_position)) AS worst_net, \
                 coalesce(sum(greatest(c.batch_end - c.committed, 0)) FILTER (WHERE ",
            $crate::store::statistics::backlog::live!(),
            "), 0) + coalesce(sum(c.leased_messages), 0) AS leased",
            $columns,
            " FROM ",
            $positions,
            " c) c ON true \
             LEFT JOIN LATERAL ( \
               SELECT greatest(coalesce(c.worst, -1), p.log_start - 1) AS done, \
                 greatest(p.last_offset - greatest(coalesce(c.worst_net, -1), p.log_start - 1), 0) AS pending) w ON true "
        )
    };
}

/// SQL joins that compute the lag of the cursor row `c` in the partition row `p`. `w.lag` counts the uncompleted
/// messages, `w.first` is the offset of the first one, and `s.created_at` is its commit time. On an unordered queue,
/// `s.created_at` is the earliest time since which a message has been deliverable, or NULL if none is. It is the earlier of
/// `s.new_at` and `s.redelivery_at`. An import stores a message that was leased as due since the epoch, and it waits
/// from the time of that import.
macro_rules! position_lag {
    () => {
        " CROSS JOIN LATERAL (SELECT greatest(c.committed, p.log_start - 1) + 1 AS first, \
            greatest(p.last_offset - greatest(c.committed, c.net_position, p.log_start - 1), 0) AS lag) w \
          LEFT JOIN LATERAL (SELECT least(new_at, redelivery_at) AS created_at, new_at, redelivery_at FROM (SELECT \
            (SELECT s.created_at FROM queen.log_segments s WHERE (c.handed_out >= p.last_offset) IS NOT TRUE AND s.partition_id = c.partition_id \
               AND s.base_offset <= greatest(w.first, c.handed_out + 1) ORDER BY s.base_offset DESC LIMIT 1) AS new_at, \
            CASE WHEN c.next_due <= statement_timestamp() THEN (SELECT coalesce(nullif(due_at, 'epoch'), started_at) FROM queen.deliveries \
              WHERE queen.index_key(group_id) = c.group_id AND queen.index_key(partition_id) = c.partition_id \
                AND queen.index_key(due_at) BETWEEN c.next_due AND statement_timestamp() AND log_offset + 0 >= w.first \
                ORDER BY queen.index_key(due_at) LIMIT 1) END AS redelivery_at WHERE w.lag > 0 OFFSET 0) due) s ON true "
    };
}

pub(in crate::store) use {live, partition_backlog, position_lag};
