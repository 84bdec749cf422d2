//! SQL macros that insert partitions and cursors. Those tables have no unique indexes, so the macros prevent duplicates
//! by locking each key and skipping existing rows (`functions/new_rows.sql`).
//!
//! A group's cursors in 64 consecutive partitions share one lock, because they are usually created together.

/// Inserts a cursor for each row of `$rows`, a materialized CTE with the columns `id` (of the partition) and
/// `group_id`.
macro_rules! insert_cursors {
    ($rows:literal, $columns:literal, $values:expr) => {
        concat!(
            "INSERT INTO queen.log_consumers (partition_id, group_id, ",
            $columns,
            ") SELECT DISTINCT ON (id, group_id) id, group_id, ",
            $values,
            " FROM ",
            $rows,
            " WHERE (id, group_id) NOT IN (SELECT k.* FROM (SELECT array_agg(id) AS ids, array_agg(group_id) AS groups FROM ",
            $rows,
            ") a, queen.lock_cursor_keys(a.ids, a.groups) k) ORDER BY id, group_id "
        )
    };
}

/// Inserts a partition for each row of `$rows`, a materialized CTE with the columns `id`, `queue_id` and `name`.
macro_rules! insert_partitions {
    ($rows:literal, $columns:literal, $values:literal) => {
        concat!(
            "INSERT INTO queen.log_partitions (id, queue_id, name, ",
            $columns,
            ") OVERRIDING SYSTEM VALUE SELECT DISTINCT ON (queue_id, name COLLATE \"C\") id, queue_id, name, ",
            $values,
            " FROM ",
            $rows,
            " WHERE (queue_id, name) NOT IN (SELECT k.* FROM ( \
               SELECT array_agg(queue_id) AS queues, array_agg(name) AS names, array_agg(id) AS ids, min(id), max(id) FROM ",
            $rows,
            ") a, queen.lock_partition_keys(a.queues, a.names, a.ids, a.min, a.max) k) \
             ORDER BY queue_id, name COLLATE \"C\" "
        )
    };
}

pub(in crate::store) use {insert_cursors, insert_partitions};
