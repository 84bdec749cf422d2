//! The fast path of pops, which takes a lease with a compare-and-set on the cursor.
//!
//! The statement leases a partition only if its cursor is plain (`functions/plain_cursors.sql`), and the next message
//! exists. It then has the same effect as the general claim in `general.rs`. Otherwise it reports no reason.

use std::sync::LazyLock;

use crate::ids::{LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::cursors::claims::general::{Claim, ClaimOutcome, ClaimOutcomes, Claimed};
use crate::store::cursors::claims::prefetch::{BindPrefetch, ClaimSql, Prefetch, Prefetched};
use crate::store::error::{During, StoreResult, Timed};
use crate::store::row_addresses::{HotRow, RowAddress};
use crate::store::statement::{Parameters, compact, positional_row, variant};

/// An upper estimate of the bytes that one cursor adds to the parameters.
const ROW_BYTES: usize = 128;

/// The variants for pops of one partition, and for wide pops. PostgreSQL initializes even unused branches of a plan on
/// each execution.
static NARROW: LazyLock<ClaimSql> = LazyLock::new(|| guarded_sql(false));
static WIDE: LazyLock<ClaimSql> = LazyLock::new(|| guarded_sql(true));

fn guarded_sql(is_wide: bool) -> ClaimSql {
    let sql = compact(&variant(include_str!("sql/claim_guarded.sql"), &[("wide", is_wide)]));
    ClaimSql::new(&sql, if is_wide { " FROM results" } else { "" }, "($1::bigint[])[ord], committed + 1, batch_end")
}

positional_row! {
    struct LeasedRow {
        ord: i32,
        ctid: RowAddress,
        name: String,
        committed: i64,
        /// `None` if the partition is empty.
        batch_end: Option<i64>,
        attempts: i32,
        has_more: bool,
    }
}

impl Claim {
    /// Whether the pop uses none of `delayedProcessing`, `windowBuffer` and conflation, which need the general claim.
    pub fn has_plain_options(&self) -> bool {
        self.delay_seconds <= 0 && self.window_seconds <= 0 && !self.conflating
    }

    /// The candidates that the guarded claim tries. It counts only messages, so it gets no spare partitions.
    fn guarded_candidates(&self) -> impl Iterator<Item = (PartitionId, LeaseId)> {
        self.candidates.iter().copied().take(usize::try_from(self.partitions_max).unwrap_or(0))
    }
}

impl Store {
    /// Tries to lease partitions for each request, in one statement that commits asynchronously. Every request must
    /// have plain options, and no cursor may occur twice. The candidates without an outcome need [`Store::claim`].
    pub async fn claim_guarded(&self, requests: &[&Claim], prefetch: Prefetch<'_>) -> StoreResult<Vec<ClaimOutcomes>> {
        let each = || {
            requests
                .iter()
                .flat_map(|r| r.guarded_candidates().map(move |(partition, lease_id)| (r, partition, lease_id)))
        };
        let count = each().count();
        let is_wide = count > requests.len() || each().any(|(.., lease_id)| lease_id.is_listed());
        let mut parameters = Parameters::with_capacity(ROW_BYTES * count);
        parameters
            .array(each().map(|(_, partition, _)| partition.0))
            .array(each().map(|(r, ..)| r.group.0))
            .array(each().map(|(_, partition, _)| self.addresses.get(HotRow::Partition(partition))))
            .array(each().map(|(r, partition, _)| self.addresses.get(HotRow::Cursor(partition, r.group))))
            .array(each().map(|(.., lease_id)| lease_id.0))
            .array(each().map(|(r, ..)| r.messages_max))
            .array(each().map(|(r, ..)| r.lease_seconds as f64))
            .bind_prefetch(prefetch);
        let mut connection = self.claims.checkout().await.during("claiming")?;
        let sql = if is_wide { WIDE.text(prefetch) } else { NARROW.text(prefetch) };
        let mut rows: Vec<(LeasedRow, Prefetched)> = parameters.fetch(sql, &mut connection).timed("claiming").await?;
        rows.sort_unstable_by_key(|(row, _)| row.ord);
        let (mut rows, mut ord) = (rows.into_iter().peekable(), 0);
        let outcomes = |request: &&Claim| {
            let outcome = |(partition, lease_id)| {
                ord += 1;
                let (row, segments) = rows.next_if(|(row, _)| row.ord == ord)?;
                self.addresses.set(HotRow::Cursor(partition, request.group), row.ctid);
                Some((partition, row.outcome(partition, lease_id, segments)))
            };
            request.guarded_candidates().filter_map(outcome).collect()
        };
        Ok(requests.iter().map(outcomes).collect())
    }
}

impl LeasedRow {
    fn outcome(self, partition: PartitionId, lease_id: LeaseId, segments: Prefetched) -> ClaimOutcome {
        let Some(last) = self.batch_end.map(Offset) else { return ClaimOutcome::Empty };
        let committed = Offset(self.committed);
        let claimed = Claimed {
            partition,
            name: self.name,
            committed,
            first: committed.next(),
            last,
            lease_id,
            attempt: self.attempts,
            excused_attempts: 0,
            is_suspect: false,
            segments,
        };
        ClaimOutcome::Claimed(claimed, self.has_more)
    }
}
