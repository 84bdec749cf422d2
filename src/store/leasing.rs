//! The SQL that guarded claims and guarded appends share, so that both take a lease under the same conditions.
//!
//! `c` is the cursor. `u` is the request, with the columns `group_id`, `worker_id`, `lease_seconds` and `cursor_row`.

/// A condition that the request's group, one of those in the array `$groups`, allows a guarded lease. It also sets the lock timeout.
macro_rules! group_allows_lease {
    ($groups:literal) => {
        concat!(
            " u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups WHERE id = ANY (",
            $groups,
            ") AND NOT conflation AND NOT fenced AND",
            $crate::store::places::waits_briefly!(),
            ")) "
        )
    };
}
pub(super) use group_allows_lease;

/// A condition that `c` is the request's cursor, and has no lock, lease or retry delay.
macro_rules! is_free_cursor {
    () => {
        concat!(
            " c.ctid = u.cursor_row AND",
            $crate::store::places::is_unlocked!(),
            "AND c.worker_id IS NULL AND c.not_before IS NULL "
        )
    };
}
pub(super) use is_free_cursor;

/// The start of an `UPDATE` that leases the messages from the cursor up to the offset `$last`.
macro_rules! take_lease {
    ($last:literal) => {
        concat!(
            "UPDATE queen.log_consumers c SET worker_id = u.worker_id, batch_end = ",
            $last,
            ", lease_acquired_at = statement_timestamp(), \
             lease_expires_at = clock_timestamp() + make_interval(secs => u.lease_seconds), \
             attempts = CASE WHEN c.attempt_start = c.committed + 1 THEN c.attempts + 1 ELSE 1 END, \
             attempt_start = c.committed + 1, attempt_end = ",
            $last,
            " "
        )
    };
}
pub(super) use take_lease;
