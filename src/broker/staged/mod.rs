//! What applications push and acknowledge in their own transactions (`queen.push`, `queen.ack`), carried on after their COMMIT.
//!
//! One broker is *awake*: it looks every few milliseconds, and holds a lock by which applications know that they need not ring. When
//! there was nothing for a while it lets go of the lock, waits for those who have not rung because of it, and falls asleep. The lock
//! only saves work: any number of brokers may carry on the same rows, each is stored once, in order (`messages.rs`).

mod acks;
mod messages;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::broker::ack::AckPipeline;
use crate::broker::concurrency::memory::Memory;
use crate::broker::error::BrokerResult;
use crate::broker::messages::encryption::Encryption;
use crate::broker::notify::peers::Peers;
use crate::broker::push::destinations::Destinations;
use crate::broker::push::shards::PushFusion;
use crate::broker::spool::Spool;
use crate::broker::spool::backlog::PartitionName;
use crate::broker::statistics::counters::Activity;
use crate::ids::QueueName;
use crate::store::Store;
use crate::store::old_versions::FullScans;
use crate::store::staged::{Desk, Sight};
use crate::store::staged_timers::TimerLimits;
use crate::supervisor::count_pass;

/// Name of the background task.
pub const LOOP: &str = "staged";
/// Pause after a look that found nothing, while awake.
const PAUSE: Duration = Duration::from_millis(2);
/// Nothing was found for so long: time to sleep.
const AWAKE: Duration = Duration::from_millis(100);
/// Pause between two looks for those who did not ring.
const LINGER: Duration = Duration::from_millis(20);
/// Everybody looks so often, whoever is awake: one who hangs may be.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Pause before a lost connection is replaced.
const RETRY: Duration = Duration::from_millis(500);

/// Carries on what is staged. A cheap clone.
#[derive(Clone, Debug)]
pub struct StagedWork {
    /// The database.
    pub store: Store,
    /// Queues by name.
    pub destinations: Destinations,
    /// Where messages are stored.
    pub fusion: PushFusion,
    /// Hears of cursors that moved.
    pub ack: AckPipeline,
    /// Hears of applications that ring.
    pub peers: Peers,
    /// Hears of what was done.
    pub activity: Arc<Activity>,
    /// Payload encryption.
    pub encryption: Encryption,
    /// What messages take until they are stored.
    pub memory: Memory,
    /// Knows whether pushes may reach the database.
    pub spool: Spool,
    /// Wakes the task that applies and fires timers.
    pub timers_changed: Arc<Notify>,
    /// The settings that `queen.push` enforces for delayed messages.
    pub timer_limits: TimerLimits,
}

/// What is known of the staged rows.
#[derive(Debug, Default)]
struct Known {
    /// What was new to the last complete look is dealt with, but for what is held up.
    since: Option<Sight>,
    /// Partitions whose messages cannot be stored now: they wait, in order, and are tried again with everything.
    held: HashSet<PartitionName>,
    /// When everything was looked at.
    whole: Option<Instant>,
    /// The first rows that lay there when another broker was awake, and since when.
    left: Option<(Vec<String>, Instant)>,
}

impl Known {
    /// What a look leaves out: the backlog of a partition that is held up may be of any size.
    fn held_names(&self) -> Vec<(QueueName, String)> {
        self.held.iter().map(|name| (name.queue.clone(), name.partition.clone())).collect()
    }
}

impl StagedWork {
    /// Works until `stop`.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        loop {
            let worked = match self.store.open_desk().await {
                Ok(mut desk) => {
                    let worked = self.work(&mut desk, stop).await;
                    desk.close().await;
                    worked
                }
                Err(error) => Err(error.into()),
            };
            let Err(error) = worked else { return Ok(()) };
            count_pass(LOOP, false);
            tracing::debug!(%error, "could not process the results of queen.push and queen.ack; will retry");
            if stop.run_until_cancelled(tokio::time::sleep(RETRY)).await.is_none() {
                return Ok(());
            }
        }
    }

    async fn work(&self, desk: &mut Desk, stop: &CancellationToken) -> BrokerResult<()> {
        self.store.publish_timer_limits(self.timer_limits).await?;
        let mut known = Known::default();
        let mut full_scans = FullScans::default();
        let (mut is_called, mut is_idle) = (false, false);
        while !stop.is_cancelled() {
            // An idle broker checks with one statement, where waking up and falling asleep again take nine.
            let unchanged = match known.since.as_ref().filter(|_| is_idle && !is_called) {
                Some(since) => desk.sight_if_unchanged(since).await?,
                None => None,
            };
            if unchanged.is_some() {
                known.since = unchanged;
            } else if desk.wake().await? {
                known.left = None;
                if is_called || self.sweep(desk, &mut known).await? {
                    self.stay_awake(desk, &mut known, stop).await?;
                }
                desk.sleep().await?;
                is_called = self.linger(desk, &mut known, stop).await?;
                is_idle = known.held.is_empty() && !desk.never_sleeps();
            } else {
                (is_called, is_idle) = (false, false);
                if full_scans.is_due(self.store.has_old_versions(), Instant::now()) {
                    self.look_after(desk, &mut known).await?;
                }
            }
            count_pass(LOOP, true);
            if !is_called {
                let rung = tokio::time::timeout(LOOK_EVERY, self.peers.staged());
                is_called = matches!(stop.run_until_cancelled(rung).await, Some(Ok(())));
            }
        }
        Ok(())
    }

    /// Looks until there is nothing for a while.
    async fn stay_awake(&self, desk: &mut Desk, known: &mut Known, stop: &CancellationToken) -> BrokerResult<()> {
        let mut found = Instant::now();
        while !stop.is_cancelled() && (desk.never_sleeps() || found.elapsed() < AWAKE) {
            if self.sweep(desk, known).await? {
                found = Instant::now();
            } else {
                tokio::time::sleep(if found.elapsed() < AWAKE { PAUSE } else { LINGER }).await;
            }
        }
        Ok(())
    }

    /// Waits for the transactions that did not ring because this broker was awake. Answers whether there is something to do again.
    async fn linger(&self, desk: &mut Desk, known: &mut Known, stop: &CancellationToken) -> BrokerResult<bool> {
        loop {
            let is_written = desk.is_written().await?;
            // After that question: what was committed before it is seen now.
            if self.sweep(desk, known).await? {
                return Ok(true);
            }
            if !is_written || stop.is_cancelled() {
                return Ok(false);
            }
            if tokio::time::timeout(LINGER, self.peers.staged()).await.is_ok() {
                return Ok(true);
            }
        }
    }

    /// Another broker is awake. What lies there for longer than a second is carried on all the same.
    async fn look_after(&self, desk: &mut Desk, known: &mut Known) -> BrokerResult<()> {
        let firsts = desk.firsts().await?;
        match known.left {
            Some((ref left, since)) if left.iter().any(|row| firsts.contains(row)) => {
                if since.elapsed() >= LOOK_EVERY {
                    *known = Known::default();
                    self.sweep(desk, known).await?;
                }
            }
            _ => known.left = Some((firsts, Instant::now())),
        }
        Ok(())
    }

    /// Carries on what is new, and everything once a second while something is held up. Answers whether there was anything.
    async fn sweep(&self, desk: &mut Desk, known: &mut Known) -> BrokerResult<bool> {
        // Under push maintenance, messages stay where they are.
        if self.spool.maintenance() {
            *known = Known::default();
            return self.announce_acks(desk, None, false).await;
        }
        let is_whole = known.whole.is_none_or(|at| at.elapsed() >= LOOK_EVERY);
        if is_whole && !known.held.is_empty() {
            known.since = None;
        }
        let but = if is_whole { Vec::new() } else { known.held_names() };
        // Before the acks: its snapshot is what both were complete for.
        let look = desk.look(known.since.as_ref(), None, None, &but).await?;
        let acks = self.announce_acks(desk, known.since.as_ref(), is_whole).await?;
        let (sight, timers) = (look.sight.clone(), look.has_timers);
        if timers {
            self.timers_changed.notify_one();
        }
        let messages = self.store_messages(desk, look, known, is_whole).await?;
        known.since = Some(sight);
        if is_whole {
            // From its end: after one that took long, the next is not due at once.
            known.whole = Some(Instant::now());
            metrics::gauge!(crate::metrics::STAGED_PARTITIONS_HELD).set(known.held.len() as f64);
        }
        Ok(acks || messages || timers)
    }
}
