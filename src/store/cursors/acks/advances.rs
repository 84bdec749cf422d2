//! The fast path of acks: one statement moves many cursors to the end of their leased batches.
//!
//! The statement checks the lease and the cursor's previous position, so it takes effect at most once, even if it is
//! sent again.

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::database::pool::Purpose;
use crate::store::error::{During, StoreError, StoreResult, Timed};
use crate::store::row_addresses::{HotRow, RowAddress, are_scattered};
use crate::store::statement::{Parameters, positional_row, sql_file};

/// An upper estimate of the bytes that one cursor adds to the parameters.
const ROW_BYTES: usize = 128;

/// An ack that completes a whole leased batch. It moves the cursor to `batch_end`, provided that the lease is
/// unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PositionalAdvance {
    pub partition: PartitionId,
    pub group: GroupId,
    pub lease_id: LeaseId,
    /// The cursor's position when the lease was taken.
    pub committed: Offset,
    /// The last offset of the leased batch.
    pub batch_end: Offset,
}

positional_row! {
    struct AdvancedRow {
        ord: i32,
        ctid: RowAddress,
    }
}

/// What the statement that acknowledges whole batches does with a cursor that another transaction has locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnLocked {
    /// Waits for the lock, up to the server's lock and statement timeouts.
    Wait,
    /// Skips the cursor, and reports it as not advanced.
    Skip,
    /// Like `Skip`, but cheaper. It can keep skipping a cursor even after the lock has been released. The caller must
    /// therefore retry a skipped cursor with `Skip` or `Wait`.
    Avoid,
}

impl Store {
    /// Acknowledges whole batches in one durable statement, by moving each cursor to the end of its leased batch.
    /// Returns for each of `rows` whether its cursor moved. A cursor whose lease has changed does not move.
    pub async fn advance(&self, rows: &[PositionalAdvance], on_locked: OnLocked) -> StoreResult<Vec<bool>> {
        let mut advanced = vec![false; rows.len()];
        let sql = sql_file!("advance");
        let mut sorted: Vec<(usize, &PositionalAdvance)> = rows.iter().enumerate().collect();
        sorted.sort_unstable_by_key(|(_, r)| (r.partition, r.group));
        let each = || sorted.iter().map(|(_, row)| *row);
        let cursors: Vec<_> = each().map(|r| self.addresses.get(HotRow::Cursor(r.partition, r.group))).collect();
        let mut connection = self.pool.checkout_for(Purpose::Acks).await.during("ack flush")?;
        let mut parameters = Parameters::with_capacity(ROW_BYTES * rows.len());
        parameters
            .array(each().map(|r| r.partition.0))
            .array(each().map(|r| r.group.0))
            .array(each().map(|r| r.lease_id.0))
            .array(each().map(|r| r.committed.0))
            .array(each().map(|r| r.batch_end.0))
            .array(each().map(|r| self.addresses.get(HotRow::Partition(r.partition))))
            .array(cursors.iter().copied())
            .value((on_locked != OnLocked::Avoid).then_some(on_locked == OnLocked::Wait))
            .value(are_scattered(&cursors));
        let result: Result<Vec<AdvancedRow>, _> = parameters.fetch(sql, &mut connection).timed("ack flush").await;
        if matches!(result, Err(StoreError::Refused { .. })) {
            // PostgreSQL sends the error before it rolls back and releases its locks. A ping waits for that rollback,
            // so a retry will find the rows unlocked. The ping also detects a broken connection.
            let _ = connection.ping().await;
        }
        if on_locked == OnLocked::Avoid && result.as_ref().is_err_and(StoreError::is_lock_timeout) {
            return Ok(advanced);
        }
        for AdvancedRow { ord, ctid } in result? {
            if let Some((nth, row)) = usize::try_from(ord - 1).ok().and_then(|at| sorted.get(at)) {
                self.addresses.set(HotRow::Cursor(row.partition, row.group), ctid);
                advanced[*nth] = true;
            }
        }
        Ok(advanced)
    }
}
