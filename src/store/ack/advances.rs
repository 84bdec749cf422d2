//! Positional advances: the one write of the fast path, for one fully covered batch or many.
//!
//! An advance names everything that must be unchanged, so it lands at most once however often it is sent.

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::ack::cursors::attempt_behind;
use crate::store::database::pool::Purpose;
use crate::store::error::{During, StoreError, StoreResult, Timed};
use crate::store::places::{HotRow, Place, cursor_place, is_unlocked, of_partition, waits_briefly};

/// One fully covered batch: the cursor goes to the end of the leased span, if the lease is what it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PositionalAdvance {
    /// Partition.
    pub partition: PartitionId,
    /// Group.
    pub group: GroupId,
    /// Lease holder.
    pub worker: LeaseId,
    /// Cursor at the claim; must be unchanged.
    pub committed: Offset,
    /// End of the leased span; must be unchanged.
    pub batch_end: Offset,
}

/// Of every message of the span either the hash or the message must be there: resolution would answer *unresolvable* else (I6). And
/// the group must not have been deleted: its cursors outlive it for a while.
///
/// A row that changed while its lock was waited for (an extended lease) has a place that this statement cannot see yet: it counts as
/// refused, and resolution takes it.
macro_rules! advance {
    ($of_groups:expr, $rows:expr) => {
        concat!(
            "UPDATE queen.log_consumers c SET committed = c.batch_end, total_consumed = c.total_consumed + (c.batch_end - c.committed), \
               batch_retry_count = 0, batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, \
               not_before = NULL, ", attempt_behind!("c.batch_end"), " \
             FROM (SELECT u.*, ", cursor_place!(), " AS cursor_row \
                 FROM (SELECT unnest($1::bigint[]), unnest($2::int[]), unnest($3::uuid[]), unnest($4::bigint[]), unnest($5::bigint[]), \
                     unnest($6::text[])::tid, unnest($7::text[])::tid, generate_series(1, cardinality($1))) \
                   AS u (partition_id, group_id, worker_id, committed, batch_end, partition_place, cursor_place, ord) \
                 WHERE u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups \
                   WHERE id = ANY ($2) AND NOT fenced AND ", $of_groups, ")) OFFSET 0) u", $rows, " \
               AND c.worker_id = u.worker_id AND c.committed = u.committed AND c.batch_end = u.batch_end \
               AND c.lease_expires_at > clock_timestamp() \
               AND ", of_partition!("least(txns_start, log_start)"), " <= u.committed + 1 \
             RETURNING u.ord, c.ctid::text"
        )
    };
}

/// An advance that locks each row first, and finds the locked row again by its place.
macro_rules! locking {
    ($locked:literal) => {
        advance!(
            "true",
            concat!(
                ", LATERAL (SELECT ctid AS place FROM queen.log_consumers \
                   WHERE ctid = u.cursor_row AND worker_id = u.worker_id AND committed = u.committed AND batch_end = u.batch_end \
                   FOR NO KEY UPDATE ",
                $locked,
                ") l WHERE c.ctid = l.place"
            )
        )
    };
}

/// What an advance does about a row that somebody else has locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnLocked {
    /// Waits, up to the server's lock and statement timeouts.
    Wait,
    /// Leaves it out, as if refused.
    Skip,
    /// Like `Skip` and cheaper, but also leaves out a row that an earlier transaction has locked or rolled back. A retry cannot use it.
    Avoid,
}

impl Store {
    /// Advances every row whose lease is still what it was, durably, in one statement that locks in (partition, group)
    /// order. One flag per row, in order: advanced, or refused and untouched.
    pub async fn advance(&self, rows: &[PositionalAdvance], on_locked: OnLocked) -> StoreResult<Vec<bool>> {
        let mut advanced = vec![false; rows.len()];
        let sql = match on_locked {
            OnLocked::Wait => locking!(""),
            OnLocked::Skip => locking!("SKIP LOCKED"),
            OnLocked::Avoid => advance!(waits_briefly!(), concat!(" WHERE c.ctid = u.cursor_row AND", is_unlocked!())),
        };
        let mut sorted: Vec<(usize, &PositionalAdvance)> = rows.iter().enumerate().collect();
        sorted.sort_unstable_by_key(|(_, r)| (r.partition, r.group));
        let each = || sorted.iter().map(|(_, row)| *row);
        let mut connection = self.pool.checkout_for(Purpose::Acks).await.during("ack flush")?;
        let ordinals: Result<Vec<(i32, Place)>, _> = sqlx::query_as(sql)
            .bind(each().map(|r| r.partition.0).collect::<Vec<_>>())
            .bind(each().map(|r| r.group.0).collect::<Vec<_>>())
            .bind(each().map(|r| r.worker.0).collect::<Vec<_>>())
            .bind(each().map(|r| r.committed.0).collect::<Vec<_>>())
            .bind(each().map(|r| r.batch_end.0).collect::<Vec<_>>())
            .bind(each().map(|r| self.places.get(HotRow::Partition(r.partition))).collect::<Vec<_>>())
            .bind(each().map(|r| self.places.get(HotRow::Cursor(r.partition, r.group))).collect::<Vec<_>>())
            .fetch_all(&mut connection)
            .timed("ack flush")
            .await;
        if matches!(ordinals, Err(StoreError::Refused { .. })) {
            // The server reports an error before it rolls back. Once it answers again the locks are gone: a caller that tries
            // parts of these rows finds them free. A broken connection is met there, too.
            let _ = connection.ping().await;
        }
        if on_locked == OnLocked::Avoid && ordinals.as_ref().is_err_and(StoreError::is_lock_timeout) {
            return Ok(advanced);
        }
        for (ordinal, place) in ordinals? {
            if let Some((nth, row)) = usize::try_from(ordinal - 1).ok().and_then(|at| sorted.get(at)) {
                self.places.set(HotRow::Cursor(row.partition, row.group), place);
                advanced[*nth] = true;
            }
        }
        Ok(advanced)
    }
}
