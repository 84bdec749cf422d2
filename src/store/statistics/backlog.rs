//! The SQL that computes a partition's backlog, shared by all statements that report it.

/// Live leases among cursors `c`.
macro_rules! live {
    () => {
        "c.worker_id IS NOT NULL AND c.lease_expires_at > statement_timestamp()"
    };
}

/// Of partition `p`: the slowest of its groups (`c.worst`), positions under live leases (`c.leased`), what is done for all
/// (`w.done`), messages above that (`w.pending`). More columns of `c`, and which groups count, if not all.
macro_rules! owed_by_partition {
    ($columns:expr, $cursors:literal) => {
        concat!(
            "LEFT JOIN LATERAL ( \
               SELECT min(c.committed) AS worst, \
                 coalesce(sum(greatest(c.batch_end - c.committed, 0)) FILTER (WHERE ",
            $crate::store::statistics::backlog::live!(),
            "), 0) AS leased",
            $columns,
            " FROM ",
            $crate::store::catalog::positions::positions!(),
            " c",
            $cursors,
            ") c ON true \
             LEFT JOIN LATERAL ( \
               SELECT greatest(coalesce(c.worst, -1), p.log_start - 1) AS done, \
                 greatest(p.last_offset - greatest(coalesce(c.worst, -1), p.log_start - 1), 0) AS pending) w ON true "
        )
    };
}

/// Position `c` on partition `p`: what it owes (`w.lag`, from `w.first` on) and since when (`s.created_at`).
macro_rules! owed {
    () => {
        " CROSS JOIN LATERAL (SELECT greatest(c.committed, p.log_start - 1) + 1 AS first, \
            greatest(p.last_offset - greatest(c.committed, p.log_start - 1), 0) AS lag) w \
          LEFT JOIN LATERAL (SELECT s.created_at FROM queen.log_segments s WHERE w.lag > 0 \
            AND s.partition_id = c.partition_id AND s.base_offset <= w.first ORDER BY s.base_offset DESC LIMIT 1) s ON true "
    };
}

pub(in crate::store) use {live, owed, owed_by_partition};
