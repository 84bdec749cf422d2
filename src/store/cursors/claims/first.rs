//! A consumer group's first pop from a partition, which creates the cursor and the lease in one statement.

use std::collections::HashMap;
use std::sync::LazyLock;

use sqlx::postgres::PgRow;
use uuid::Uuid;

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::cursors::claims::general::{Claim, ClaimOutcome, ClaimOutcomes, Claimed};
use crate::store::cursors::claims::prefetch::{BindPrefetch, ClaimSql, Prefetch, Prefetched};
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::{PositionalRow, positional_row, sql_file};

static SQL: LazyLock<ClaimSql> =
    LazyLock::new(|| ClaimSql::new(sql_file!("first_claim"), " FROM results", "id, first, last"));

positional_row! {
    /// A row of `first_claim.sql`, which returns two rows per lease. The first has all columns, and describes the
    /// planned lease. The second has only `id` and `group_id`, and confirms that the cursor was inserted.
    struct FirstClaimRow {
        id: i64,
        group_id: i32,
        request: Option<i32>,
        name: Option<String>,
        committed: Option<i64>,
        first: Option<i64>,
        last: Option<i64>,
        last_offset: Option<i64>,
        worker_id: Option<Uuid>,
    }
}

impl FirstClaimRow {
    /// Returns the index of the pop and the lease that this row describes. Returns `None` for the other kind of row,
    /// which only confirms that a cursor was inserted.
    fn into_lease(self, segments: Prefetched) -> Option<(usize, ClaimOutcome)> {
        let claimed = Claimed {
            partition: PartitionId(self.id),
            name: self.name?,
            committed: Offset(self.committed?),
            first: Offset(self.first?),
            last: Offset(self.last?),
            lease_id: LeaseId(self.worker_id?),
            attempt: 1,
            excused_attempts: 0,
            is_suspect: false,
            segments,
        };
        Some((usize::try_from(self.request?).ok()?, ClaimOutcome::Claimed(claimed, self.last_offset > self.last)))
    }
}

impl Store {
    /// Whether the claim is probably its group's first in all of its partitions, and therefore needs
    /// [`Store::claim_first`]. Call this once per claim, because it records the attempt.
    pub fn expects_no_cursors(&self, claim: &Claim) -> bool {
        let untried = claim.candidates.iter().filter(|(partition, _)| self.created.note_try(*partition, claim.group));
        untried.count() == claim.candidates.len()
    }

    /// Creates the cursors for groups that pop from these partitions for the first time. Where the options allow, it
    /// leases messages in the same statement. No cursor may occur twice.
    ///
    /// Returns the leased partitions of each request. The caller must try the other partitions with [`Store::claim`].
    pub async fn claim_first(&self, firsts: &[&Claim], prefetch: Prefetch<'_>) -> StoreResult<Vec<ClaimOutcomes>> {
        let mut each: Vec<_> = firsts
            .iter()
            .zip(0_i32..)
            .flat_map(|(first, request)| {
                first.candidates.iter().zip(0_i32..).map(move |(candidate, nth)| (first, request, nth, candidate))
            })
            .collect();
        each.sort_unstable_by_key(|(first, _, _, (partition, _))| (*partition, first.group));
        let rows = sqlx::query(SQL.text(prefetch))
            .bind(each.iter().map(|(first, ..)| first.group.0).collect::<Vec<i32>>())
            .bind(each.iter().map(|(_, _, _, (partition, _))| partition.0).collect::<Vec<i64>>())
            .bind(each.iter().map(|(_, _, _, (_, lease_id))| lease_id.0).collect::<Vec<Uuid>>())
            .bind(each.iter().map(|(_, request, ..)| *request).collect::<Vec<i32>>())
            .bind(each.iter().map(|(_, _, nth, _)| *nth).collect::<Vec<i32>>())
            .bind(each.iter().map(|(first, ..)| first.messages_max).collect::<Vec<i64>>())
            .bind(each.iter().map(|(first, ..)| first.partitions_max).collect::<Vec<i64>>())
            .bind(each.iter().map(|(first, ..)| first.lease_seconds as f64).collect::<Vec<f64>>())
            .bind(each.iter().map(|(first, ..)| first.has_plain_options()).collect::<Vec<bool>>())
            .bind_prefetch(prefetch)
            .try_map(|row: PgRow| <(FirstClaimRow, Prefetched)>::decode_at(&row, 0))
            .fetch_all(&self.claims)
            .timed("seeding cursors")
            .await?;
        let mut intended: HashMap<(PartitionId, GroupId), (usize, ClaimOutcome)> = HashMap::new();
        let mut leased: Vec<ClaimOutcomes> = firsts.iter().map(|_| Vec::new()).collect();
        // The statement first returns the leases that it plans to grant, and then the cursors that it inserted. A lease
        // is valid only if its cursor was inserted.
        for (row, segments) in rows {
            let (partition, group) = (PartitionId(row.id), GroupId(row.group_id));
            if let Some(lease) = row.into_lease(segments) {
                intended.insert((partition, group), lease);
            } else if let Some((request, outcome)) = intended.remove(&(partition, group))
                && let Some(leased) = leased.get_mut(request)
            {
                leased.push((partition, outcome));
            }
        }
        Ok(leased)
    }
}
