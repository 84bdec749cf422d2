//! Guarded claims: a compare-and-set on the cursor, for the usual pop.
//!
//! The statement leases a partition only if its cursor has no lease, no delay and messages directly behind it. In that case it writes
//! what the general statement in `claims.rs` would write. In every other case it changes nothing and gives no reason.

use uuid::Uuid;

use crate::ids::{Offset, PartitionId};
use crate::store::error::{StoreResult, Timed};
use crate::store::leasing::{group_allows_lease, is_free_cursor, take_lease};
use crate::store::places::{HotRow, Place, cursor_place};
use crate::store::pop::claims::{ClaimOutcome, ClaimRequest, Claimed};
use crate::store::{Store, newest};

// `OFFSET 0` makes PostgreSQL compute each address once.
const CLAIM: &str = concat!(
    take_lease!("least(p.last_offset, c.committed + u.messages_max)"),
    "FROM (SELECT u.*, ",
    cursor_place!(),
    " AS cursor_row FROM (SELECT unnest($1::bigint[]), unnest($2::int[]), unnest($3::text[])::tid, unnest($4::text[])::tid, \
           unnest($5::uuid[]), unnest($6::bigint[]), unnest($7::float8[]), generate_series(1, cardinality($1))) \
         AS u (partition_id, group_id, partition_place, cursor_place, worker_id, messages_max, lease_seconds, ord) \
         WHERE",
    group_allows_lease!("$2"),
    "OFFSET 0) u, \
       LATERAL ((SELECT name, last_offset, log_start FROM queen.log_partitions WHERE ctid = u.partition_place AND id + 0 = u.partition_id) \
         UNION ALL (SELECT name, last_offset, log_start FROM queen.log_partitions WHERE",
    newest!("id", "u.partition_id"),
    ") LIMIT 1) p \
     WHERE",
    is_free_cursor!(),
    "AND c.committed < p.last_offset AND c.committed + 1 >= p.log_start \
     RETURNING u.ord, c.ctid::text, p.name, c.committed, c.batch_end, c.attempts, p.last_offset > c.batch_end"
);

impl ClaimRequest<'_> {
    /// Whether a guarded claim can serve it: it names one partition, and has plain options.
    pub fn is_plain(&self) -> bool {
        self.candidates.len() == 1 && self.has_plain_options()
    }

    /// Whether the request has no delay, window, conflation or delivery limit.
    pub fn has_plain_options(&self) -> bool {
        self.is_leasing() && self.deliveries_max <= 0
    }
}

impl Store {
    /// Tries to lease the partition of each plain request, in one statement that commits asynchronously and skips locked rows. No
    /// cursor may occur twice. Returns one result per request, which is `None` where a guard failed.
    pub async fn claim_guarded(
        &self,
        requests: &[ClaimRequest<'_>],
    ) -> StoreResult<Vec<Option<(PartitionId, ClaimOutcome)>>> {
        let each = || {
            requests.iter().flat_map(|r| r.candidates.iter().map(move |(partition, worker)| (r, *partition, *worker)))
        };
        let rows: Vec<(i32, Place, String, i64, i64, i32, bool)> = sqlx::query_as(CLAIM)
            .bind(each().map(|(_, partition, _)| partition.0).collect::<Vec<i64>>())
            .bind(each().map(|(r, ..)| r.group.0).collect::<Vec<i32>>())
            .bind(each().map(|(_, partition, _)| self.places.get(HotRow::Partition(partition))).collect::<Vec<_>>())
            .bind(
                each().map(|(r, partition, _)| self.places.get(HotRow::Cursor(partition, r.group))).collect::<Vec<_>>(),
            )
            .bind(each().map(|(.., worker)| worker.0).collect::<Vec<Uuid>>())
            .bind(each().map(|(r, ..)| r.messages_max).collect::<Vec<i64>>())
            .bind(each().map(|(r, ..)| r.lease_seconds as f64).collect::<Vec<f64>>())
            .fetch_all(&self.claims)
            .timed("claiming")
            .await?;
        let mut outcomes = vec![None; requests.len()];
        for (ordinal, place, name, committed, last, attempt, more) in rows {
            let nth = usize::try_from(ordinal - 1).unwrap_or(usize::MAX);
            let (Some(request), Some(outcome)) = (requests.get(nth), outcomes.get_mut(nth)) else { continue };
            let Some(&(partition, worker)) = request.candidates.first() else { continue };
            self.places.set(HotRow::Cursor(partition, request.group), place);
            let (committed, last) = (Offset(committed), Offset(last));
            let first = committed.next();
            let claimed = Claimed {
                partition,
                name,
                committed,
                first,
                last,
                worker,
                attempt,
                is_leased: true,
                is_suspect: false,
            };
            *outcome = Some((partition, ClaimOutcome::Claimed(claimed, more)));
        }
        Ok(outcomes)
    }
}
