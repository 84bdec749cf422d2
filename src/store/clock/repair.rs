//! The stored times that a single `UPDATE` can repair. A new table with a due time belongs in [`STORED_TIMES`].
//!
//! A due time in the future proves nothing, so each entry names a time that cannot be in the future, usually that at
//! which the row was written. A repair moves that time too, and is therefore safe to repeat. It skips locked rows, and
//! those of tenants that are being moved.

use sqlx::AssertSqlSafe;

use super::pages::{IN_PAGES, Pages};
use super::{REPAIRING, Repair, UNOBSERVED, is_future};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// How to repair one table. The SQL may use the row `t`, and `r.stepped_to`, `r.is_trusted` and `r.shift` of [`Repair`].
/// Without `r.is_trusted`, an entry may move only the waits that had ended by `r.old_time`, the time before the step.
#[derive(Debug)]
pub struct StoredTime {
    pub table: &'static str,
    /// The name under which `regent doctor` reports the rows.
    pub(super) reported_as: Option<&'static str>,
    /// A row is repaired only if this time is in the future.
    pub(super) written_at: &'static str,
    /// Further restricts the rows, and may end with an `ORDER BY`.
    condition: &'static str,
    assignments: &'static str,
}

impl StoredTime {
    /// An entry for the brokers' own bookkeeping, in which an early time does no harm.
    const fn internal(table: &'static str, written_at: &'static str, assignments: &'static str) -> StoredTime {
        StoredTime { table, reported_as: None, written_at, condition: "true", assignments }
    }

    const fn reported(self, name: &'static str) -> StoredTime {
        StoredTime { reported_as: Some(name), ..self }
    }

    const fn only_if(self, condition: &'static str) -> StoredTime {
        StoredTime { condition, ..self }
    }
}

pub const STORED_TIMES: &[StoredTime] = &[
    StoredTime {
        table: "consumer_groups",
        reported_as: Some("consumer groups"),
        written_at: "registered_at",
        // A group in mode `new` would skip later messages. A start time that a consumer chose must survive a clock that is behind.
        condition: "NOT fenced AND (mode = 'new' OR r.is_trusted)",
        assignments: "registered_at = r.stepped_to, subscribed_at = CASE WHEN subscribed_at <= registered_at \
            AND (mode = 'new' OR subscribed_at > r.stepped_to) \
            THEN least(subscribed_at, r.stepped_to - interval '1 minute') ELSE subscribed_at END",
    },
    // The spool quarantines the pushes from before this time. The margin covers those before the step was noticed.
    StoredTime {
        table: "deleted_queues",
        reported_as: Some("queue deletions"),
        written_at: "deleted_at",
        condition: "r.is_trusted",
        assignments: "deleted_at = r.stepped_to - interval '5 seconds'",
    },
    // The spool drops the pushes from before this time.
    StoredTime::internal("erasures", "erased_at", "erased_at = r.stepped_to - interval '5 seconds'")
        .only_if("r.is_trusted")
        .reported("erasures"),
    StoredTime {
        table: "log_consumers",
        reported_as: Some("leases and retry delays"),
        written_at: "CASE WHEN coalesce(lease_expires_at, not_before) IS NOT NULL THEN lease_acquired_at END",
        condition: "(r.is_trusted OR greatest(lease_expires_at, not_before) <= r.old_time) \
            AND (SELECT NOT fenced FROM queen.consumer_groups WHERE id = group_id)",
        assignments: "lease_acquired_at = lease_acquired_at - r.shift, lease_expires_at = lease_expires_at - r.shift, \
            not_before = not_before - r.shift",
    },
    StoredTime {
        table: "log_consumers",
        reported_as: Some("pauses of partitions"),
        written_at: "CASE WHEN isfinite(paused_until) THEN pause_set_at END",
        condition: "(r.is_trusted OR paused_until <= r.old_time) \
            AND (SELECT NOT fenced FROM queen.consumer_groups WHERE id = group_id)",
        assignments: "pause_set_at = pause_set_at - r.shift, paused_until = paused_until - r.shift",
    },
    StoredTime {
        table: "deliveries",
        reported_as: Some("leases and retry delays of unordered queues"),
        written_at: "started_at",
        // `queen.note_due` waits for cursors, so it must lock them in the same order as acks do.
        condition: "(r.is_trusted OR due_at <= greatest(r.old_time, started_at)) \
            AND (SELECT NOT fenced FROM queen.consumer_groups WHERE id = group_id) ORDER BY partition_id, group_id",
        assignments: "started_at = started_at - r.shift, due_at = queen.note_due(partition_id, group_id, due_at - r.shift)",
    },
    StoredTime {
        table: "staged_timers",
        reported_as: Some("delayed messages from SQL"),
        written_at: "CASE WHEN NOT is_absolute THEN staged_at END",
        condition: "r.is_trusted AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants()))",
        assignments: "staged_at = staged_at - r.shift, deliver_at = deliver_at - r.shift",
    },
    StoredTime::internal(
        "tenant_states",
        "changed_at",
        "changed_at = changed_at - r.shift, expires_at = expires_at - r.shift",
    )
    .only_if("r.is_trusted")
    .reported("tenant moves"),
    StoredTime::internal("brokers", "last_seen", "last_seen = now()"),
    StoredTime::internal("send_keys", "sent_at", "sent_at = now()")
        .only_if("r.is_trusted AND (SELECT NOT fenced FROM queen.queues WHERE id = queue_id)"),
    StoredTime::internal("timer_requests", "accepted_at", "accepted_at = now()"),
    StoredTime::internal("broker_words", "said_at", "said_at = now()"),
    // A broker holds a job for 15 seconds, and pauses the deletion of hashes for 10 minutes.
    StoredTime::internal("letter_jobs", "due_at - interval '15 seconds'", "due_at = now() + interval '15 seconds'")
        .only_if("tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants()))")
        .reported("dead-letter jobs"),
    StoredTime::internal("move_tasks", "due_at - interval '15 seconds'", "due_at = now() + interval '15 seconds'")
        .only_if("tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants()))"),
    StoredTime::internal(
        "loop_leases",
        "held_until - interval '10 minutes'",
        "held_until = now() + interval '10 minutes'",
    ),
    StoredTime::internal("group_replays", "check_at", "check_at = now(), noted_at = least(noted_at, now())"),
    StoredTime::internal("label_subscriptions", "seen_at", "seen_at = now()")
        .only_if("r.is_trusted AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants()))"),
    StoredTime::internal("log_age_lists", "oldest_at", "oldest_at = now()"),
    StoredTime::internal("retention_rechecks", "queued_at", "queued_at = now()"),
    StoredTime::internal("retention_queues", "check_at", "check_at = now()"),
];

impl Store {
    /// Repairs the rows in these pages.
    pub async fn repair_times(&self, times: &StoredTime, pages: Pages, repair: &Repair) -> StoreResult<()> {
        let StoredTime { table, written_at, condition, assignments, .. } = times;
        let (is_future, unobserved) = (is_future(written_at), UNOBSERVED.num_seconds());
        // The shift is built from seconds, because the length of an interval's days depends on the time zone.
        let sql = format!(
            "WITH wrong AS MATERIALIZED ( \
               SELECT t.ctid AS place, r.* FROM queen.{table} t CROSS JOIN LATERAL ( \
                 SELECT $3::timestamptz AS stepped_to, $4::boolean AS is_trusted, now() + make_interval(secs => $5) AS old_time, \
                   make_interval(secs => greatest($5, date_part('epoch', {written_at} - now()) - {unobserved})) AS shift) r \
               WHERE now() >= $6 AND {IN_PAGES} AND {is_future} AND {condition} FOR NO KEY UPDATE OF t SKIP LOCKED) \
             UPDATE queen.{table} t SET {assignments} FROM wrong r WHERE t.ctid = r.place"
        );
        let query = sqlx::query(AssertSqlSafe(sql)).bind(pages.start()).bind(pages.end());
        let query = query.bind(repair.stepped_to).bind(repair.is_trusted).bind(repair.step.as_seconds_f64());
        query.bind(repair.started_at).execute(&self.claims).timed(REPAIRING).await.map(drop)
    }
}
