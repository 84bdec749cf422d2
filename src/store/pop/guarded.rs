//! The fast path of pops, which takes a lease with a compare-and-set on the cursor.
//!
//! The statement succeeds only if the cursor has no lease or retry delay, and the next message exists. It then has the
//! same effect as the slower statement in `claims.rs`. If it fails, it changes nothing and reports no reason.

use std::sync::LazyLock;

use crate::ids::{Offset, PartitionId};
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::pop::claims::{Claim, ClaimOutcome, Claimed};
use crate::store::pop::prefetch::{BindPrefetch, ClaimSql, Prefetch, Prefetched};
use crate::store::row_addresses::{HotRow, RowAddress};
use crate::store::statement::{Parameters, positional_row, sql_file};

/// An upper estimate of the bytes that one cursor adds to the parameters.
const ROW_BYTES: usize = 128;

static SQL: LazyLock<ClaimSql> =
    LazyLock::new(|| ClaimSql::new(sql_file!("claim_guarded"), "", "c.partition_id, c.committed + 1, c.batch_end"));

positional_row! {
    struct LeasedRow {
        ord: i32,
        ctid: RowAddress,
        name: String,
        committed: i64,
        batch_end: i64,
        attempts: i32,
        has_more: bool,
    }
}

impl Claim {
    /// Whether the fast lease statement can serve this pop: one partition, and no delay, conflation or delivery limit.
    pub fn is_plain(&self) -> bool {
        self.candidates.len() == 1 && self.has_plain_options()
    }

    /// Whether the pop uses none of `delayedProcessing`, `windowBuffer`, conflation, or a limit on deliveries per
    /// message.
    pub fn has_plain_options(&self) -> bool {
        self.is_leasing() && self.deliveries_max <= 0
    }
}

impl Store {
    /// Tries to lease one partition for each request, in one statement that commits asynchronously. Every request must
    /// satisfy `is_plain`, and no cursor may occur twice. A result is `None` if no lease was taken, for any reason.
    pub async fn claim_guarded(
        &self,
        requests: &[&Claim],
        prefetch: Prefetch<'_>,
    ) -> StoreResult<Vec<Option<(PartitionId, ClaimOutcome)>>> {
        let each = || {
            requests
                .iter()
                .flat_map(|r| r.candidates.iter().map(move |(partition, lease_id)| (r, *partition, *lease_id)))
        };
        let mut parameters = Parameters::with_capacity(ROW_BYTES * requests.len());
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
        let rows: Vec<(LeasedRow, Prefetched)> =
            parameters.fetch(SQL.text(prefetch), &mut connection).timed("claiming").await?;
        let mut outcomes = vec![None; requests.len()];
        for (row, segments) in rows {
            let nth = usize::try_from(row.ord - 1).unwrap_or(usize::MAX);
            let (Some(request), Some(outcome)) = (requests.get(nth), outcomes.get_mut(nth)) else { continue };
            let Some(&(partition, lease_id)) = request.candidates.first() else { continue };
            self.addresses.set(HotRow::Cursor(partition, request.group), row.ctid);
            let (committed, last) = (Offset(row.committed), Offset(row.batch_end));
            let first = committed.next();
            let claimed = Claimed {
                partition,
                name: row.name,
                committed,
                first,
                last,
                lease_id,
                attempt: row.attempts,
                excused_attempts: 0,
                is_suspect: false,
                segments,
            };
            *outcome = Some((partition, ClaimOutcome::Claimed(claimed, row.has_more)));
        }
        Ok(outcomes)
    }
}
