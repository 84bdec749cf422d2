//! The SQL that says what a partition owes, and how the partitions of a queue are paged: once, for
//! every statement that asks.

/// Live leases among cursors `c`.
macro_rules! live {
    () => {
        "c.worker_id IS NOT NULL AND c.lease_expires_at > statement_timestamp()"
    };
}

/// One page of a queue's partitions in name order, as `p`: queue $1, after the name $2 (`NULL`: from the start), at most $3.
macro_rules! page_of_partitions {
    () => {
        "(SELECT * FROM queen.log_partitions WHERE queue_id = $1 AND name >= coalesce($2, '') AND name IS DISTINCT FROM $2 \
           ORDER BY name LIMIT $3) p "
    };
}

/// One page of a queue's partitions in descending name order, as `p`: those before the name `$before` (`NULL`: from the end). If
/// `$skips` is true, each partition takes an index lookup of its own, which skips its old versions.
macro_rules! descending_page {
    ($queue:literal, $before:literal, $limit:literal, $skips:literal) => {
        concat!(
            "(WITH RECURSIVE descent AS ( \
               (SELECT * FROM ((SELECT * FROM queen.log_partitions WHERE queue_id = ",
            $queue,
            " AND ",
            $before,
            " IS NULL ORDER BY name DESC) \
                  UNION ALL (SELECT * FROM queen.log_partitions WHERE queue_id = ",
            $queue,
            " AND name < ",
            $before,
            " ORDER BY name DESC)) f \
                LIMIT CASE WHEN ",
            $skips,
            " THEN 1 END) \
               UNION ALL \
               SELECT n.* FROM descent d CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions \
                 WHERE queue_id = d.queue_id AND name < d.name ORDER BY name DESC LIMIT 1) n WHERE ",
            $skips,
            ") \
             SELECT * FROM descent LIMIT ",
            $limit,
            ") p "
        )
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

pub(in crate::store) use {descending_page, live, owed, owed_by_partition, page_of_partitions};
