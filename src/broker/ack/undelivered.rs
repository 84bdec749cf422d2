//! Leases whose messages are on their way to a client. If it goes away before they were sent, nobody knows of them: they are
//! free again at once, not when their time is up.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::broker::ack::AckPipeline;
use crate::broker::ack::outcome::Change;
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds};
use crate::broker::ready::group::Release;
use crate::ids::{GroupId, LeaseId, PartitionId};
use crate::store::{Store, StoreResult};

/// A statement takes about this many new leases, and retries at most as many postponed ones.
const LEASES_MAX: usize = 256;
/// Pause before another try to give leases back while the database is away, or their cursors are locked.
const AGAIN_AFTER: Duration = Duration::from_millis(200);
/// How many times a broker that is shutting down retries locked cursors, in total.
const RETRIES_AFTER_STOP: u32 = 5;

/// Leases of one pop. Dropping them gives them back; [`Undelivered::sent`] ends that.
#[derive(Debug, Default)]
#[must_use = "dropped, its leases are given back"]
pub struct Undelivered {
    leases: Vec<Lease>,
    returns: Option<LeaseReturns>,
}

/// One lease, by the cursor that it holds.
pub type Lease = (PartitionId, GroupId, LeaseId);

/// Takes leases back. A cheap clone.
pub type LeaseReturns = Batcher<Returning>;

impl Undelivered {
    /// Leases that were just granted.
    pub fn new(leases: Vec<Lease>, returns: &LeaseReturns) -> Undelivered {
        let returns = (!leases.is_empty()).then(|| returns.clone());
        Undelivered { leases, returns }
    }

    /// Adds those of another claim of the same pop.
    pub fn add(&mut self, mut other: Undelivered) {
        if self.returns.is_none() {
            std::mem::swap(self, &mut other);
        }
        self.leases.append(&mut other.leases);
    }

    /// The client has the messages, or may have them.
    pub fn sent(mut self) {
        self.leases.clear();
    }
}

impl Drop for Undelivered {
    fn drop(&mut self) {
        if self.leases.is_empty() {
            return;
        }
        if let Some(returns) = &self.returns
            && let Err(error) = returns.submit(std::mem::take(&mut self.leases))
        {
            tracing::debug!(%error, "could not release the leases of a disconnected client; they will expire");
        }
    }
}

impl LeaseReturns {
    /// With room for so many pops whose clients left. `stop` ends the tries to reach a database that is away.
    pub fn over(store: &Store, ack: &AckPipeline, waiting_max: usize, stop: &CancellationToken) -> LeaseReturns {
        let bounds = Bounds { workers: 1, waiting_max, jobs_max: usize::MAX, weight_max: LEASES_MAX };
        Batcher::new(Returning { store: store.clone(), ack: ack.clone(), stop: stop.clone() }, bounds)
    }

    /// Gives leases back now, or as soon as nobody else has their cursors locked.
    pub async fn give_back(&self, leases: &[Lease]) -> StoreResult<()> {
        let locked = self.batch().give_back(leases).await?;
        drop(Undelivered::new(locked, self));
        Ok(())
    }

    /// Gives back what a claim may have leased of which nothing was heard. The server may still be at it: so again after a while, until
    /// it has given the claim up.
    pub fn give_back_in_doubt(&self, leases: Vec<Lease>) {
        let returns = self.clone();
        tokio::spawn(async move {
            let Returning { store, stop, .. } = returns.batch();
            let (begun, mut pause) = (Instant::now(), AGAIN_AFTER);
            loop {
                let is_over = begun.elapsed() > store.statement_max();
                drop(Undelivered::new(leases.clone(), &returns));
                if is_over || stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                    return;
                }
                pause *= 2;
            }
        });
    }
}

/// Gives leases back, those of many pops in one statement.
#[derive(Debug)]
pub struct Returning {
    store: Store,
    ack: AckPipeline,
    stop: CancellationToken,
}

impl Returning {
    /// Releases the leases, wakes the pops that wait for their messages, and returns the leases whose cursors are locked. It also
    /// wakes pops for a lease that had already ended, because an attempt whose response was lost may have released it.
    async fn give_back(&self, leases: &[Lease]) -> StoreResult<Vec<Lease>> {
        let locked = self.store.return_leases(leases).await?;
        let still_held: HashSet<&Lease> = locked.iter().collect();
        for (partition, group, worker) in leases.iter().filter(|lease| !still_held.contains(lease)) {
            let change = Change { group: *group, holder: Some(*worker), release: Some(Release::Redeliver) };
            self.ack.settled(*partition, change);
        }
        Ok(locked)
    }
}

/// Leases whose cursors were locked. They are kept outside the queue of jobs, where they could fill every batch.
#[derive(Debug, Default)]
pub struct Postponed {
    leases: VecDeque<Lease>,
    retries_after_stop: u32,
}

impl Batch for Returning {
    type Job = Vec<Lease>;
    type State = Postponed;
    const SPAN: &'static str = "flush of returned leases";
    const OVERLOADED: &'static str = "too many leases are waiting to be released";

    fn state(&self) -> Postponed {
        Postponed::default()
    }

    fn weight(leases: &Vec<Lease>) -> usize {
        leases.len()
    }

    async fn run(&self, postponed: &mut Postponed, jobs: Vec<Vec<Lease>>) -> Vec<Vec<Lease>> {
        let retried = postponed.leases.len().min(LEASES_MAX);
        let leases: Vec<Lease> = postponed.leases.range(..retried).chain(jobs.iter().flatten()).copied().collect();
        let locked = match self.give_back(&leases).await {
            Ok(locked) => locked,
            // An outage ends many pops, and their leases would outlast it by minutes.
            Err(error) if error.may_pass() && !self.stop.is_cancelled() => {
                tracing::debug!(%error, leases = leases.len(), "could not release leases; will retry");
                let _ = tokio::time::timeout(AGAIN_AFTER, self.stop.cancelled()).await;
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
            tokio::time::sleep(AGAIN_AFTER).await;
        }
        // An empty job starts the next batch even if no other job arrives.
        if postponed.leases.is_empty() { Vec::new() } else { vec![Vec::new()] }
    }
}
