//! Lets a push lease its new messages to waiting pops in the statement that stores them (`ready/waiters/reservation.rs`). This
//! file chooses the leases, and passes them to the pops after the commit.
//!
//! A flush fills the pop that has waited longest, up to its batch and its number of partitions, and then the next one.
//! A pop belongs to one flush at a time, so concurrent flushes never wait for each other.
//!
//! A lease that no pop receives is released. While a move pauses the tenant or the cursor is locked, the broker retries
//! the release. It stops when the lease expires, or about a second into its own shutdown.

use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::broker::ack::undelivered::{LeaseReturns, Undelivered};
use crate::broker::messages::append::GuardedAppend;
use crate::broker::messages::meter::meter;
use crate::broker::ready::LeaseTerms;
use crate::broker::ready::ReadyIndex;
use crate::broker::ready::Reservation;
use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::cursors::claims::general::Claimed;
use crate::store::messages::append_statements::{GuardedSegment, NewLease};
use crate::store::messages::shared::{Placement, placement_of};

/// A lease that a push takes for a waiting pop starts to run before the push commits. If the commit takes longer than
/// this, or longer than a tenth of the lease duration, the push releases the lease and the pop does not get it.
const LEASE_LOSS_MAX: Duration = Duration::from_secs(1);

/// The leases that one push statement takes on behalf of waiting pops.
#[derive(Debug)]
pub(super) struct HandOvers<'a> {
    planned: Vec<Planned<'a>>,
    returns: &'a LeaseReturns,
    started: Instant,
}

/// The lease for one pop.
#[derive(Debug)]
struct Planned<'a> {
    pop: Reservation<'a>,
    lease_id: LeaseId,
    ranges: SmallVec<Range, 1>,
    /// The unused part of the pop's batch. It is negative if the last range ends before its segment does.
    messages_left: i64,
}

/// The messages to lease in one partition, at the offsets that the push expects.
#[derive(Debug)]
struct Range {
    partition: PartitionId,
    name: String,
    first: Offset,
    last: Offset,
}

/// What the waiting pops have received from one statement.
#[derive(Debug, Default)]
pub(super) struct HandedOver {
    /// The leased partitions, each with its pop's group, sorted.
    pub(super) cursors: Vec<(PartitionId, GroupId)>,
    pub(super) pops: usize,
}

impl<'a> Planned<'a> {
    fn new(store: &Store, pop: Reservation<'a>, row: &GuardedSegment<'_>) -> Planned<'a> {
        let (lease_id, messages_left) = (store.ids().lease_on(row.segment.partition), pop.terms().messages_max);
        let mut planned = Planned { pop, lease_id, ranges: SmallVec::new(), messages_left };
        planned.add(store, row);
        planned
    }

    fn accepts(&self, row: &GuardedSegment<'_>) -> bool {
        self.messages_left > 0
            && (self.ranges.len() as i64) < self.pop.terms().partitions_max
            && self.pop.may_add(row.expected.key.queue, row.segment.partition)
    }

    fn add(&mut self, store: &Store, row: &GuardedSegment<'_>) {
        // The id of a lease on one partition encodes that partition, which saves the row in `queen.leases`.
        if self.ranges.len() == 1 {
            self.lease_id = store.ids().lease_on_many();
        }
        let (first, count) = (row.segment.base_offset, row.segment.hashes.len() as i64);
        let last = Offset(first.0 + count.min(self.messages_left) - 1);
        self.ranges.push(Range { partition: row.segment.partition, name: row.expected.key.name.clone(), first, last });
        self.messages_left -= count;
    }

    fn lease_id(&self) -> LeaseId {
        let terms = self.pop.terms();
        self.lease_id.paced_if(terms.is_paced).detailed_if(terms.is_detailed)
    }

    fn leases(&self) -> impl Iterator<Item = NewLease> {
        let (&LeaseTerms { group, seconds, .. }, lease_id) = (self.pop.terms(), self.lease_id());
        self.ranges.iter().map(move |&Range { partition, last, .. }| NewLease {
            partition,
            group,
            lease_id,
            last,
            seconds,
        })
    }
}

impl Range {
    /// Returns the range as it was stored, or `None` if the statement did not lease it.
    fn into_claimed(
        self,
        lease_id: LeaseId,
        attempts: &[(PartitionId, i32)],
        placements: &[Placement],
    ) -> Option<Claimed> {
        let Range { partition, name, first, last } = self;
        let nth = attempts.binary_search_by_key(&partition, |(partition, _)| *partition).ok()?;
        let shift = placement_of(placements, partition).map_or(0, |placement| placement.shift);
        let (first, last) = (Offset(first.0 + shift), Offset(last.0 + shift));
        Some(Claimed {
            partition,
            name,
            committed: Offset(first.0 - 1),
            first,
            last,
            lease_id,
            attempt: attempts[nth].1,
            excused_attempts: 0,
            is_suspect: false,
            segments: Default::default(),
        })
    }
}

impl<'a> HandOvers<'a> {
    /// For each segment that `append` will store, picks a waiting pop (if any) to lease the new messages to.
    pub(super) fn plan(
        store: &Store,
        ready: &'a ReadyIndex,
        returns: &'a LeaseReturns,
        append: &GuardedAppend<'_>,
    ) -> HandOvers<'a> {
        let mut planned: Vec<Planned<'a>> = Vec::new();
        // A new partition has no cursor that could be leased. The segments of a queue follow each other.
        for row in append.sealed().filter(|row| !row.expected.is_new) {
            if let Some(open) = planned.last_mut().filter(|open| open.accepts(&row)) {
                open.add(store, &row);
            } else if let Some(pop) = ready.reserve(row.expected.key.queue, row.segment.partition) {
                planned.push(Planned::new(store, pop, &row));
            }
        }
        HandOvers { planned, returns, started: Instant::now() }
    }

    /// Returns the leases that the push statement should take for waiting pops, sorted by partition.
    pub(super) fn leases(&self) -> Vec<NewLease> {
        let mut leases: Vec<NewLease> = self.planned.iter().flat_map(Planned::leases).collect();
        leases.sort_unstable_by_key(|lease| lease.partition);
        leases
    }

    /// Passes the new leases to their waiting pops after the commit. `attempts` lists each leased partition with its
    /// delivery attempt number.
    pub(super) fn finish(self, attempts: &[(PartitionId, i32)], placements: &[Placement]) -> HandedOver {
        let tried = self.planned.iter().map(|planned| planned.ranges.len()).sum();
        let (mut handed, mut unwanted, took) = (HandedOver::default(), Vec::new(), self.started.elapsed());
        for planned in self.planned {
            let (&LeaseTerms { group, seconds, .. }, lease_id) = (planned.pop.terms(), planned.lease_id());
            let Planned { pop, ranges, messages_left, .. } = planned;
            let cut = ranges.last().filter(|_| messages_left < 0).map(|range| range.partition);
            let mut lease = Vec::with_capacity(ranges.len());
            lease.extend(ranges.into_iter().filter_map(|range| range.into_claimed(lease_id, attempts, placements)));
            let before = handed.cursors.len();
            handed.cursors.extend(lease.iter().map(|claimed| (claimed.partition, group)));
            let is_fresh = took <= LEASE_LOSS_MAX.min(Duration::from_secs(seconds.unsigned_abs()) / 10);
            if is_fresh && pop.hand_over(lease, cut) {
                handed.pops += 1;
            } else {
                unwanted.extend(handed.cursors.drain(before..).map(|(partition, group)| (partition, group, lease_id)));
            }
        }
        drop(Undelivered::new(unwanted, self.returns));
        meter().hand_overs.count(handed.cursors.len(), tried);
        handed.cursors.sort_unstable();
        handed
    }

    /// Call this if PostgreSQL's response was lost. It releases every lease that the push may have taken for a pop.
    pub(super) fn release_in_doubt(self, store: &Store) {
        let leases: Vec<_> = self.leases().iter().map(NewLease::holder).collect();
        if leases.is_empty() {
            return;
        }
        self.returns.release_in_doubt(leases.clone());
        // Unlike a claim, this commit can wait for a standby for longer than the statement timeout.
        let lost = store.generation().lost_commits();
        let (mut settled, number, returns) = (lost.settled(), lost.report(), self.returns.clone());
        tokio::spawn(async move {
            let mut has_ended = false;
            while !has_ended && settled.changed().await.is_ok() {
                has_ended = *settled.borrow() >= number;
                drop(Undelivered::new(leases.clone(), &returns));
            }
        });
    }
}
