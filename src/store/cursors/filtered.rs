//! Completes the leased messages that a group's filter leaves out.
//!
//! Both statements check the key of the filter, so a broker with an outdated cache skips no message.

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::row_addresses::{HotRow, RowAddress};
use crate::store::statement::{Parameters, positional_row, sql_file};

const DURING: &str = "claiming";
/// An upper estimate of the bytes that one row adds to the parameters, without its record of filtered offsets.
const ROW_BYTES: usize = 128;

/// A lease on one partition, and the filter that the broker has applied to it.
#[derive(Clone, Copy, Debug)]
pub struct FilteredLease {
    pub partition: PartitionId,
    pub group: GroupId,
    pub lease: LeaseId,
    pub filter_key: i64,
}

impl FilteredLease {
    /// Encodes ascending offsets as `functions/filtered.sql` describes. Returns `None` if there are none.
    pub fn record_of(&self, offsets: &[Offset]) -> Option<Vec<u8>> {
        let (base, last) = (offsets.first()?.0, offsets.last()?.0);
        let mut bits = vec![0_u8; (last - base) as usize / 8 + 1];
        for nth in offsets.iter().map(|offset| (offset.0 - base) as usize) {
            *bits.get_mut(nth / 8)? |= 1 << (nth % 8);
        }
        let mut record = self.lease.0.as_bytes().to_vec();
        record.extend(self.filter_key.to_be_bytes().into_iter().chain(base.to_be_bytes()).chain(bits));
        Some(record)
    }
}

/// What a filter leaves of a lease on an ordered queue.
#[derive(Clone, Debug)]
pub struct Trim {
    pub of: FilteredLease,
    /// The cursor's new position.
    pub committed: Offset,
    /// The last message to deliver. `None` returns the lease.
    pub batch_end: Option<Offset>,
    /// The result of [`FilteredLease::record_of`] for the filtered messages within the lease.
    pub record: Option<Vec<u8>>,
}

/// Consecutive filtered messages of a lease on an unordered queue.
#[derive(Clone, Copy, Debug)]
pub struct FilteredRange {
    pub of: FilteredLease,
    pub first: Offset,
    pub last: Offset,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterOutcome {
    Written,
    /// The lease has ended, or another transaction has locked its row.
    Refused,
    /// The group has another filter by now, or was deleted.
    Outdated,
}

positional_row! {
    struct TrimmedRow {
        ord: i32,
        ctid: Option<RowAddress>,
    }
}

positional_row! {
    struct FinishedRow {
        ord: i32,
        is_finished: bool,
    }
}

fn parameters_of(leases: &[FilteredLease]) -> Parameters {
    let mut parameters = Parameters::with_capacity(ROW_BYTES * leases.len());
    parameters
        .array(leases.iter().map(|of| of.partition.0))
        .array(leases.iter().map(|of| of.group.0))
        .array(leases.iter().map(|of| of.lease.0))
        .array(leases.iter().map(|of| of.filter_key));
    parameters
}

/// `written` has the number, counted from 1, of each row whose filter is current, and whether it was written.
fn outcomes(count: usize, written: impl Iterator<Item = (i32, bool)>) -> Vec<FilterOutcome> {
    let mut outcomes = vec![FilterOutcome::Outdated; count];
    for (ord, is_written) in written {
        if let Some(outcome) = outcomes.get_mut(ord as usize - 1) {
            *outcome = if is_written { FilterOutcome::Written } else { FilterOutcome::Refused };
        }
    }
    outcomes
}

impl Store {
    /// Returns an outcome for each trim. The commit is durable, unlike the claim's: if a crash kept the claim and lost the
    /// trim, an ack of the whole lease would complete messages that were never delivered.
    pub async fn trim_leases(&self, trims: &[Trim]) -> StoreResult<Vec<FilterOutcome>> {
        let leases: Vec<FilteredLease> = trims.iter().map(|trim| trim.of).collect();
        let cursor = |of: &FilteredLease| HotRow::Cursor(of.partition, of.group);
        let mut parameters = parameters_of(&leases);
        parameters
            .array(trims.iter().map(|trim| trim.committed.0))
            .array(trims.iter().map(|trim| trim.batch_end.map(|end| end.0)))
            .value(trims.iter().map(|trim| trim.record.clone()).collect::<Vec<_>>())
            .array(leases.iter().map(|of| self.addresses.get(cursor(of))));
        let mut connection = self.pool.checkout().await.during(DURING)?;
        let result: StoreResult<Vec<TrimmedRow>> =
            parameters.fetch(sql_file!("trim_leases"), &mut connection).timed(DURING).await;
        let rows = match result {
            Err(error) if error.is_lock_timeout() => return Ok(vec![FilterOutcome::Refused; trims.len()]),
            rows => rows?,
        };
        for row in &rows {
            if let (Some(of), Some(address)) = (leases.get(row.ord as usize - 1), row.ctid) {
                self.addresses.set(cursor(of), address);
            }
        }
        Ok(outcomes(trims.len(), rows.iter().map(|row| (row.ord, row.ctid.is_some()))))
    }

    /// Returns an outcome for each range. The commit is asynchronous, because messages that a crash brings back are
    /// filtered again.
    pub async fn finish_filtered(&self, ranges: &[FilteredRange]) -> StoreResult<Vec<FilterOutcome>> {
        let mut parameters = parameters_of(&ranges.iter().map(|range| range.of).collect::<Vec<_>>());
        parameters.array(ranges.iter().map(|range| range.first.0)).array(ranges.iter().map(|range| range.last.0));
        let mut connection = self.claims.checkout().await.during(DURING)?;
        let result: StoreResult<Vec<FinishedRow>> =
            parameters.fetch(sql_file!("finish_filtered"), &mut connection).timed(DURING).await;
        match result {
            Err(error) if error.is_lock_timeout() => Ok(vec![FilterOutcome::Refused; ranges.len()]),
            rows => Ok(outcomes(ranges.len(), rows?.iter().map(|row| (row.ord, row.is_finished)))),
        }
    }
}
