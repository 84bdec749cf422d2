//! SQL for the readers of `queen.group_stats`, which has the result of each group's last census.

/// A group's partitions that have a backlog or are paused, by what they wait for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct PartitionStates {
    pub ready: i64,
    pub leased: i64,
    /// For a retry or a delay.
    pub waiting: i64,
    pub limited: i64,
    pub paused: i64,
}

impl PartitionStates {
    pub fn by_name(self) -> [(&'static str, i64); 5] {
        let PartitionStates { ready, leased, waiting, limited, paused } = self;
        [("ready", ready), ("leased", leased), ("waiting", waiting), ("limited", limited), ("paused", paused)]
    }
}

/// SQL for the latest time at which the row `s`, of a group of the queue with the id `$queue`, is known to have held. A result
/// holds until its queue becomes due.
macro_rules! valid_at {
    ($queue:literal) => {
        concat!(
            "greatest(s.counted_at, (SELECT least(m.due_at, statement_timestamp()) FROM queen.censuses m WHERE m.queue_id = ",
            $queue,
            " AND m.counted_at = s.counted_at AND NOT m.is_deferred))"
        )
    };
}

/// An SQL join that adds `states`: the [`PartitionStates`] and the `deliverable` messages of the row `s`, with the current pause
/// and limits of its whole group `g` on the queue `q`. The stored number of slots was exact at the last delivery, so the leases
/// are read only if that was a while ago.
macro_rules! group_states {
    () => {
        " CROSS JOIN LATERAL (SELECT coalesce(CASE WHEN NOT is_paused AND NOT is_limited THEN s.ready END, 0) AS ready, \
            coalesce(CASE WHEN NOT is_paused AND NOT is_limited THEN s.deliverable END, 0) AS deliverable, coalesce(s.leased, 0) AS leased, \
            coalesce(CASE WHEN NOT is_paused THEN s.waiting END, 0) AS waiting, \
            coalesce(CASE WHEN NOT is_paused THEN s.limited + s.ready * is_limited::int END, 0) AS limited, \
            coalesce(s.paused + (s.ready + s.waiting + s.limited) * is_paused::int, 0) AS paused \
          FROM (SELECT q.paused_at IS NOT NULL OR g.name = ANY (q.paused_groups) AS is_paused, ( \
            SELECT q.max_messages_per_second > 0 AND tokens < 1 AND refilled_at > statement_timestamp() - interval '2 s' \
              OR CASE WHEN q.max_concurrency NOT BETWEEN 1 AND coalesce(held + recent_held, 0) THEN false \
                WHEN refilled_at > statement_timestamp() - interval '10 s' THEN true \
                ELSE (queen.live_leases(g.id, statement_timestamp(), partition_ids || recent_partition_ids, \
                  lease_ids || recent_lease_ids)).slots >= q.max_concurrency END \
            FROM queen.group_allowances WHERE s.ready > 0 AND (q.max_concurrency > 0 OR q.max_messages_per_second > 0) \
              AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) IS TRUE AS is_limited OFFSET 0) held) states "
    };
}

/// A subquery for the rows of the partitions in which the group with the id `$group` was slowest: up to 100 in each state.
macro_rules! slowest_partitions {
    ($group:literal) => {
        concat!(
            "(SELECT slow.* FROM unnest((SELECT slowest_partitions FROM queen.group_stats WHERE group_id = ",
            $group,
            ")) AS listed (id), LATERAL (SELECT * FROM queen.log_partitions WHERE",
            $crate::store::newest!("id", "listed.id"),
            ") slow)"
        )
    };
}

pub(in crate::store) use {group_states, slowest_partitions, valid_at};
