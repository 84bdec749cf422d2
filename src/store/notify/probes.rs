//! Checks, without locks, whether the partitions that a broker has left to others still have unfinished messages.

use std::time::Duration;

/// A lease or delay that ends this soon counts as ended, so that a claim can learn its exact end before the next probe.
pub const LOOK_AHEAD: Duration = Duration::from_millis(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probed {
    /// The group has finished all messages, or the partition is gone.
    Finished,
    /// The remaining messages are leased, or wait for a delay, a limit or earlier messages.
    Held,
    /// A claim may get messages.
    Due,
}

impl From<Option<bool>> for Probed {
    fn from(is_due: Option<bool>) -> Probed {
        is_due.map_or(Probed::Finished, |is_due| if is_due { Probed::Due } else { Probed::Held })
    }
}

/// SQL for an array with one nullable boolean, which converts to [`Probed`], for each of the groups `$5` and partitions
/// `$6`. `$7` is [`LOOK_AHEAD`] in seconds, and `$8` is the backlog that ends a `windowBuffer` early.
macro_rules! probes {
    () => {
        concat!(
            "ARRAY (SELECT CASE WHEN x.is_due AND (c.running IS NOT NULL OR c.rate_at IS NOT NULL) THEN queen.limited_until( \
                   u.id, u.group_id, c.running, c.rate_at, q.max_concurrency_per_partition, q.max_rate_per_partition, u.soon) IS NULL \
                 ELSE x.is_due END \
               FROM (SELECT *, statement_timestamp() + make_interval(secs => $7) AS soon \
                 FROM unnest($5::int[], $6::bigint[]) WITH ORDINALITY AS u (group_id, id, nth)) u \
               LEFT JOIN LATERAL (SELECT queue_id, last_offset, log_start FROM queen.log_partitions WHERE",
            $crate::store::newest!("id", "u.id"),
            ") p ON true LEFT JOIN LATERAL (SELECT * FROM queen.log_consumers WHERE partition_id = u.id AND",
            $crate::store::newest!("group_id", "u.group_id"),
            ") c ON true LEFT JOIN LATERAL (SELECT max_concurrency_per_partition, max_rate_per_partition, \
                   greatest(delayed_processing, CASE WHEN (c.attempt_end > c.committed) IS NOT TRUE \
                     AND p.last_offset - greatest(c.committed, p.log_start - 1) < $8 THEN window_buffer END) AS delay \
                 FROM queen.queues WHERE id = p.queue_id LIMIT 1) q ON true \
               CROSS JOIN LATERAL (SELECT greatest(c.committed, c.handed_out, p.log_start - 1) AS delivered) d \
               CROSS JOIN LATERAL (SELECT CASE WHEN q.delay > 0 AND p.last_offset > d.delivered THEN \
                 queen.last_undelayed(u.id, d.delivered, d.delivered + 1, u.soon, q.delay) = d.delivered ELSE false END AS is_delayed OFFSET 0) n \
               CROSS JOIN LATERAL (SELECT coalesce(CASE WHEN p.last_offset IS NULL THEN NULL WHEN c.committed IS NULL THEN NOT n.is_delayed \
                 WHEN p.last_offset > greatest(c.committed, c.handed_out) AND NOT n.is_delayed THEN c.handed_out IS NOT NULL OR \
                   (greatest(c.not_before, CASE WHEN c.worker_id IS NOT NULL THEN c.lease_expires_at END) > u.soon) IS NOT TRUE \
                 WHEN c.handed_out IS NOT NULL THEN (SELECT is_waiting IS TRUE OR ( \
                     SELECT due_at FROM queen.deliveries WHERE group_id = u.group_id AND partition_id = u.id \
                       AND due_at BETWEEN c.next_due AND u.soon ORDER BY due_at LIMIT 1) IS NOT NULL \
                   FROM queen.deliveries WHERE partition_id = u.id AND group_id = u.group_id AND log_offset > c.committed \
                   ORDER BY log_offset LIMIT 1) END, CASE WHEN n.is_delayed THEN false END) AS is_due OFFSET 0) x \
               ORDER BY u.nth)"
        )
    };
}
pub(super) use probes;
