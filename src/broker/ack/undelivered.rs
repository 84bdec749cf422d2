//! Releases the leases of a pop whose response was not sent completely.
//!
//! If a client disconnects before the whole response is written, no consumer will ack its messages. The broker
//! therefore ends the leases immediately. The delivery counts as an attempt only if part of the response was sent,
//! because the message may then be what killed the consumer.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::broker::ack::AckPipeline;
use crate::broker::ack::resolve::outcome::Change;
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds};
use crate::broker::ready::Release;
use crate::ids::{GroupId, LeaseId, PartitionId};
use crate::store::unordered::leases::Unacked;
use crate::store::{Store, StoreResult};

/// The approximate number of leases that one statement releases. The statement also retries up to this many leases
/// whose cursors were locked on an earlier attempt.
const LEASES_MAX: usize = 256;
/// The delay before retrying a release that failed because the database was unavailable or the cursor was locked.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of retries during shutdown for leases that could not be released because their cursors were
/// locked.
const RETRIES_AFTER_STOP: u32 = 5;

/// A guard for the leases of one pop. Dropping it releases them, unless [`Undelivered::sent`] was called.
#[derive(Debug, Default)]
#[must_use = "dropped, its leases are given back"]
pub struct Undelivered {
    leases: Vec<Lease>,
    returns: Option<LeaseReturns>,
    ending: Ending,
    spent: Vec<Spent>,
}

/// A guard for the tokens of `maxMessagesPerSecond` that a pop has spent on one queue. Dropping it refunds `messages`.
#[derive(Debug)]
pub struct Spent {
    pub group: GroupId,
    /// One of the leased partitions.
    pub partition: PartitionId,
    pub messages: i64,
    returns: Option<LeaseReturns>,
}

impl Drop for Spent {
    fn drop(&mut self) {
        if self.messages > 0
            && let Some(returns) = &self.returns
            && let Err(error) = returns.submit(Unused { leases: Vec::new(), tokens: Some((self.group, self.messages)) })
        {
            tracing::debug!(%error, "could not return the tokens of a disconnected client");
        }
    }
}

/// What a dropped guard returns.
#[derive(Debug, Default)]
pub struct Unused {
    leases: Vec<(Lease, Ending)>,
    tokens: Option<(GroupId, i64)>,
}

/// How a lease is ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ending {
    /// The lease is undone, and its delivery does not count.
    #[default]
    Return,
    /// The lease expires now, which counts towards `maxDeliveries`.
    Expire,
}

/// Identifies a lease by its partition, consumer group and lease id.
pub type Lease = (PartitionId, GroupId, LeaseId);

/// The queue of leases to release. Clones share the same queue.
pub type LeaseReturns = Batcher<Returning>;

impl Undelivered {
    /// Guards leases that were just granted.
    pub fn new(leases: Vec<Lease>, returns: &LeaseReturns) -> Undelivered {
        let returns = (!leases.is_empty()).then(|| returns.clone());
        Undelivered { leases, returns, ending: Ending::Return, spent: Vec::new() }
    }

    /// Creates a guard for the tokens that were spent on these leases.
    pub fn guard_tokens(&self, group: GroupId, partition: PartitionId, messages: i64) -> Spent {
        Spent { group, partition, messages, returns: self.returns.clone() }
    }

    /// Refunds the tokens if the leases are released without counting a delivery.
    pub fn attach_tokens(&mut self, spent: Vec<Spent>) {
        self.spent = spent;
    }

    fn consume_tokens(&mut self) {
        self.spent.iter_mut().for_each(|spent| spent.messages = 0);
    }

    /// Moves the leases of `other` into this guard. Both guards must belong to the same pop.
    pub fn add(&mut self, mut other: Undelivered) {
        if self.returns.is_none() {
            std::mem::swap(self, &mut other);
        }
        self.leases.append(&mut other.leases);
    }

    /// Stops guarding all other leases, because they have ended.
    pub fn keep_only(&mut self, leases: impl Iterator<Item = Lease>) {
        let kept: HashSet<Lease> = leases.collect();
        self.leases.retain(|lease| kept.contains(lease));
    }

    /// Disarms the guard, because the client has received the messages or may have.
    pub fn sent(mut self) {
        self.leases.clear();
        self.consume_tokens();
    }

    /// Lets the leases expire now, because the client has received only part of the response.
    pub fn interrupted(mut self) {
        self.ending = Ending::Expire;
        self.consume_tokens();
        drop(self);
    }
}

impl Drop for Undelivered {
    fn drop(&mut self) {
        if self.leases.is_empty() {
            return;
        }
        // The refund goes first, because the release wakes pops that need the tokens.
        self.spent.clear();
        let leases = self.leases.iter().map(|lease| (*lease, self.ending)).collect();
        if let Some(returns) = &self.returns
            && let Err(error) = returns.submit(Unused { leases, tokens: None })
        {
            tracing::debug!(%error, "could not release the leases of a disconnected client; they will expire");
        }
    }
}

impl LeaseReturns {
    /// Creates a queue for the leases of up to `waiting_max` disconnected pops. Cancelling `stop` ends the retries
    /// while the database is unavailable.
    pub fn over(store: &Store, ack: &AckPipeline, waiting_max: usize, stop: &CancellationToken) -> LeaseReturns {
        let bounds = Bounds { workers: 1, waiting_max, jobs_max: usize::MAX, weight_max: LEASES_MAX };
        Batcher::new(Returning { store: store.clone(), ack: ack.clone(), stop: stop.clone() }, bounds)
    }

    /// Releases the leases now. Those whose cursors are locked are queued and released later.
    pub async fn release(&self, leases: &[Lease]) -> StoreResult<()> {
        let locked = self.batch().release(leases, Ending::Return).await?;
        drop(Undelivered::new(locked, self));
        Ok(())
    }

    /// Releases leases after the response to the statement that takes them was lost, so they may or may not exist. That
    /// statement may still be running, so the release is repeated with backoff until the statement timeout has passed.
    pub fn release_in_doubt(&self, leases: Vec<Lease>) {
        let returns = self.clone();
        tokio::spawn(async move {
            let Returning { store, stop, .. } = returns.batch();
            let (begun, mut backoff) = (Instant::now(), RETRY_DELAY);
            loop {
                let is_over = begun.elapsed() > store.statement_max();
                drop(Undelivered::new(leases.clone(), &returns));
                if is_over || stop.run_until_cancelled(tokio::time::sleep(backoff)).await.is_none() {
                    return;
                }
                backoff *= 2;
            }
        });
    }
}

/// The batch worker that releases the leases of many pops in one statement.
#[derive(Debug)]
pub struct Returning {
    store: Store,
    ack: AckPipeline,
    stop: CancellationToken,
}

impl Returning {
    /// Releases the leases and wakes waiting pops. Returns the leases that could not be released because their cursors
    /// are locked.
    ///
    /// Pops are woken even if a lease had already ended. An earlier call may have released it, but received no response
    /// from the database and so woken no pops.
    async fn release(&self, leases: &[Lease], ending: Ending) -> StoreResult<Vec<Lease>> {
        let (unordered, ordered): (Vec<Lease>, Vec<Lease>) =
            leases.iter().partition(|(.., lease)| lease.is_unordered());
        if !unordered.is_empty() {
            let whole: HashSet<LeaseId> = unordered.iter().map(|(.., lease)| *lease).collect();
            let whole: Vec<_> = whole.into_iter().map(|lease| (lease, None)).collect();
            let why = if ending == Ending::Expire { Unacked::Interrupted } else { Unacked::Undelivered };
            for (partition, group) in self.store.release_messages(&whole, why).await? {
                self.ack.settled(partition, Change { group, holder: None, release: Some(Release::Redeliver) });
            }
        }
        let locked = match ending {
            _ if ordered.is_empty() => Vec::new(),
            Ending::Return => self.store.return_leases(&ordered).await?,
            Ending::Expire => self.store.expire_leases(&ordered).await?,
        };
        let still_held: HashSet<&Lease> = locked.iter().collect();
        for (partition, group, lease_id) in leases.iter().filter(|lease| !still_held.contains(lease)) {
            let change = Change { group: *group, holder: Some(*lease_id), release: Some(Release::Redeliver) };
            self.ack.settled(*partition, change);
        }
        Ok(locked)
    }

    /// Takes the tokens out of `jobs` and refunds them. A failure is not retried, because the bucket refills in a second.
    async fn refund(&self, jobs: &mut [Unused]) {
        let mut totals: HashMap<GroupId, i64> = HashMap::new();
        for job in jobs {
            if let Some((group, messages)) = job.tokens.take() {
                *totals.entry(group).or_default() += messages;
            }
        }
        for (group, messages) in totals {
            if let Err(error) = self.store.refund_tokens(group, messages).await {
                tracing::debug!(%error, "could not return the tokens of a disconnected client");
                return;
            }
        }
    }

    /// Calls [`Returning::release`] once for each kind of ending that occurs.
    async fn release_each(&self, leases: &[(Lease, Ending)]) -> StoreResult<Vec<(Lease, Ending)>> {
        let mut locked = Vec::new();
        for ending in [Ending::Return, Ending::Expire] {
            let chosen: Vec<Lease> = leases.iter().filter(|(_, of)| *of == ending).map(|(lease, _)| *lease).collect();
            if !chosen.is_empty() {
                locked.extend(self.release(&chosen, ending).await?.into_iter().map(|lease| (lease, ending)));
            }
        }
        Ok(locked)
    }
}

/// Leases whose release must be retried because their cursors were locked. They have their own queue, so that retries
/// cannot delay new releases.
#[derive(Debug, Default)]
pub struct Postponed {
    leases: VecDeque<(Lease, Ending)>,
    retries_after_stop: u32,
}

impl Batch for Returning {
    type Job = Unused;
    type State = Postponed;
    const SPAN: &'static str = "flush of returned leases";
    const OVERLOADED: &'static str = "too many leases are waiting to be released";
    // A lease can survive a failover, and its id is never issued again.
    const IS_PINNED: bool = false;

    fn state(&self) -> Postponed {
        Postponed::default()
    }

    fn weight(job: &Self::Job) -> usize {
        job.leases.len() + usize::from(job.tokens.is_some())
    }

    async fn run(&self, postponed: &mut Postponed, mut jobs: Vec<Self::Job>) -> Vec<Self::Job> {
        self.refund(&mut jobs).await;
        let retried = postponed.leases.len().min(LEASES_MAX);
        let leases: Vec<_> =
            postponed.leases.range(..retried).chain(jobs.iter().flat_map(|job| &job.leases)).copied().collect();
        let locked = match self.release_each(&leases).await {
            Ok(locked) => locked,
            // Keep retrying. A database outage cancels many pops, and their unreleased leases would block the
            // partitions for minutes after it ends.
            Err(error) if error.may_succeed_later() && !self.stop.is_cancelled() => {
                tracing::debug!(%error, leases = leases.len(), "could not release leases; will retry");
                let _ = tokio::time::timeout(RETRY_DELAY, self.stop.cancelled()).await;
                return jobs;
            }
            Err(error) => {
                tracing::debug!(%error, leases = leases.len(), "could not release leases; they will expire");
                Vec::new()
            }
        };
        postponed.leases.drain(..retried);
        if !locked.is_empty() && postponed.retries_after_stop < RETRIES_AFTER_STOP {
            postponed.leases.extend(locked);
            postponed.retries_after_stop += u32::from(self.stop.is_cancelled());
            tokio::time::sleep(RETRY_DELAY).await;
        }
        // While locked leases remain, queue an empty job so that the batcher calls this function again.
        if postponed.leases.is_empty() { Vec::new() } else { vec![Unused::default()] }
    }
}
