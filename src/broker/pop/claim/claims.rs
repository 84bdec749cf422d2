//! What one pop has leased so far, and how long it may go on leasing.
//!
//! A lease starts before the response is sent. Without a deadline, it could expire while the pop searches a huge queue.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::broker::ack::undelivered::{Spent, Undelivered};
use crate::broker::catalog::filter::GroupFilter;
use crate::broker::pop::delivery::ClaimedSpan;
use crate::broker::pop::limits::Budget;
use crate::broker::ready::ScanWait;
use crate::ids::GroupId;

/// After taking its first lease, a pop may spend `1 / LEASE_DIVISOR` of the lease's duration on leasing more.
const LEASE_DIVISOR: u32 = 4;
/// How long a pop that already has messages waits in total for the scan that finds its group's partitions with a backlog.
const SCAN_WAIT_MAX: Duration = Duration::from_secs(2);

/// The messages that one pop has taken so far, and their leases.
#[derive(Debug, Default)]
pub struct Claims {
    /// The offset range taken from each partition, in the order in which they were taken.
    pub spans: Vec<ClaimedSpan>,
    /// Set to a consumer group that must be reloaded, because it was deleted or another broker has changed its
    /// conflation setting (delivery of only the newest message).
    pub gone: Option<GroupId>,
    /// Releases the leases if the pop is dropped before its response is sent.
    pub leases: Undelivered,
    /// The time after which the pop stops leasing more partitions.
    pub deadline: Deadline,
    /// Whether the pop has taken nothing from its last queue, because a suspect is next there.
    pub is_before_suspect: bool,
    /// The tokens of `maxMessagesPerSecond` that the pop has spent.
    pub spent: Vec<Spent>,
    /// Whether a lease was dropped after its claim had listed the partition in `queen.leases`.
    pub is_list_outdated: bool,
    /// Whether the last leased partition of an ordered queue has further messages.
    pub has_more: bool,
    /// Set if the last ranges belong to a group with a filter, and may exceed these limits until it is applied.
    pub wanted: Option<Budget>,
}

impl Claims {
    /// Starts with no leases. `timeout` is when the pop times out, if it is a long poll.
    pub fn new(timeout: Option<Instant>) -> Claims {
        Claims { deadline: Deadline { timeout, ..Deadline::default() }, ..Claims::default() }
    }

    /// Records that the ranges after the first `earlier` need this filter, and what the pop wants of them.
    pub fn expect_filter(&mut self, earlier: usize, filter: &Arc<GroupFilter>, wanted: Budget) {
        for span in self.spans.iter_mut().skip(earlier) {
            (span.filter, self.wanted) = (Some(filter.clone()), Some(wanted));
        }
    }

    /// Keeps only the latest lease on each partition. A pop can lease a partition twice if the first lease expires, or
    /// is lost in a database crash, while the pop is still leasing others.
    pub fn drop_superseded(&mut self) {
        let count = self.spans.len();
        if count > 1 {
            let mut later = HashSet::with_capacity(count);
            self.spans.reverse();
            self.spans.retain(|span| later.insert(span.claimed.partition));
            self.is_list_outdated |= later.len() < count;
            self.spans.reverse();
        }
    }
}

/// When a pop must stop looking for more messages. Until its first lease, only a long poll has a limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Deadline {
    claims_until: Option<Instant>,
    scan_until: Option<Instant>,
    timeout: Option<Instant>,
}

impl Deadline {
    /// Tightens the deadlines for a newly taken lease, which began at `started` and lasts for `lease`.
    pub fn note_claim(&mut self, started: Instant, lease: Duration) {
        let share = lease / LEASE_DIVISOR;
        for (limit, time) in [(&mut self.claims_until, share), (&mut self.scan_until, share.min(SCAN_WAIT_MAX))] {
            *limit = Some(limit.map_or(started + time, |earlier| earlier.min(started + time)));
        }
    }

    /// Returns whether the pop must stop leasing partitions and respond with the messages that it has.
    pub fn has_passed(&self) -> bool {
        self.claims_until.is_some_and(|until| Instant::now() >= until)
    }

    /// Returns how long the pop may wait for the scan that finds its group's partitions with a backlog.
    pub fn scan_wait(&self) -> ScanWait {
        match (self.scan_until, self.timeout) {
            (Some(until), timeout) => ScanWait::Filling(timeout.map_or(until, |timeout| timeout.min(until))),
            (None, Some(timeout)) => ScanWait::LongPoll(timeout),
            (None, None) => ScanWait::ToEnd,
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::broker::catalog::queues::QueueDirectory;
    use crate::ids::{LeaseId, Offset, PartitionId, QueueId};
    use crate::store::Store;
    use crate::store::cursors::claims::general::Claimed;

    #[test]
    fn the_lease_that_is_a_quarter_over_first_sets_the_deadline() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let mut deadline = Deadline::default();
        assert_eq!((deadline.has_passed(), deadline.scan_wait()), (false, ScanWait::ToEnd));
        for (after, lease, claims, scan) in [(0, 300, 75, 2), (1, 300, 75, 2), (2, 8, 4, 2), (3, 300, 4, 2)] {
            deadline.note_claim(start + seconds(after), seconds(lease));
            assert_eq!(deadline.claims_until, Some(start + seconds(claims)));
            assert_eq!(deadline.scan_wait(), ScanWait::Filling(start + seconds(scan)));
        }
    }

    #[tokio::test]
    async fn a_partition_that_one_pop_leased_twice_is_delivered_once_with_the_later_lease() {
        let queue = QueueDirectory::new(Store::unreachable(1, Duration::from_secs(1))).keep_for_test(QueueId(1));
        let span = |(partition, attempt)| ClaimedSpan {
            times: Default::default(),
            is_cut: false,
            hidden: None,
            queue: queue.clone(),
            group: GroupId(1),
            conflating: false,
            filter: None,
            claimed: Claimed {
                partition: PartitionId(partition),
                name: String::new(),
                committed: Offset(-1),
                first: Offset(0),
                last: Offset(0),
                lease_id: LeaseId(Uuid::nil()),
                attempt,
                excused_attempts: 0,
                is_suspect: false,
                segments: Default::default(),
            },
        };
        let mut claims = Claims { spans: [(7, 1), (8, 1), (7, 2)].map(span).into(), ..Claims::default() };
        claims.drop_superseded();
        let kept: Vec<_> = claims.spans.iter().map(|span| (span.claimed.partition.0, span.claimed.attempt)).collect();
        assert_eq!(kept, [(8, 1), (7, 2)]);
    }
}
