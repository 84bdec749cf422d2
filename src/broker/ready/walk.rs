//! Walks through the partitions of what is popped here: the safety net under notifications.
//!
//! A walk is asked for whenever a word of another broker may have been lost, and made every few minutes in any case. One
//! runs at a time; what is asked for meanwhile goes with the next. While this broker is deaf to the others, one follows
//! the other, in pauses that grow with what a walk costs. After a restart, a crash or a failover of PostgreSQL nothing that was
//! known holds, and every group begins anew.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::broker::error::BrokerResult;
use crate::broker::ready::{ReadyGroup, ReadyIndex};
use crate::ids::QueueId;
use crate::metrics as names;
use crate::store::Generation;
use crate::supervisor::count_pass;

/// Shortest interval between two periodic scans.
const WALK_EVERY: Duration = Duration::from_secs(300);
/// Shortest pause between two walks of a deaf broker.
const DEAF_PAUSE_MIN: Duration = Duration::from_secs(1);
/// How much longer than a walk the pause after it is at least, while deaf.
const DEAF_PAUSE_FACTOR: u32 = 20;
/// The interval between periodic scans for each partition that they read. This is about 20 times what reading it takes.
const MICROS_PER_PARTITION: u64 = 100;
/// Pause before a walk that failed is made again.
const AFTER_FAILURE: Duration = Duration::from_millis(500);
/// Groups whose partitions are walked at the same time.
const GROUPS_AT_ONCE: usize = 2;

/// The interval after a periodic scan. It depends on the scan's size and not on its duration, so that a stalled database cannot
/// postpone the next one.
fn interval_after(partitions: u64) -> Duration {
    WALK_EVERY.max(Duration::from_micros(partitions.saturating_mul(MICROS_PER_PARTITION)))
}

/// The outcome of a scan.
struct Scanned {
    partitions: u64,
    /// If so, the scan must be repeated: the broker of that commit may have died, and then it never announces the messages.
    has_hanging_commit: bool,
}

impl Scanned {
    /// The pause before the next scan of everything. It is short while messages can arrive without a notification.
    fn pause(&self, duration: Duration, is_deaf: bool) -> Duration {
        let periodic = interval_after(self.partitions);
        if is_deaf || self.has_hanging_commit {
            periodic.min(DEAF_PAUSE_MIN.max(duration * DEAF_PAUSE_FACTOR))
        } else {
            periodic
        }
    }
}

/// What is to be walked.
#[derive(Debug, Default)]
struct Wanted {
    everything: bool,
    queues: BTreeSet<QueueId>,
    deaf: bool,
}

/// The walker. A cheap clone.
#[derive(Clone, Debug)]
pub struct ReadyWalks {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    ready: ReadyIndex,
    generation: Generation,
    wanted: Mutex<Wanted>,
    asked: Notify,
}

impl ReadyWalks {
    /// Over the index whose groups it walks for.
    pub fn new(ready: ReadyIndex, generation: Generation) -> ReadyWalks {
        ReadyWalks { inner: Arc::new(Inner { ready, generation, wanted: Mutex::default(), asked: Notify::new() }) }
    }

    /// Asks for a walk through everything.
    pub fn everything(&self) {
        self.inner.wanted.lock().everything = true;
        self.inner.asked.notify_one();
    }

    /// Asks for a walk through one queue.
    pub fn queue(&self, queue: QueueId) {
        self.inner.wanted.lock().queues.insert(queue);
        self.inner.asked.notify_one();
    }

    /// Whether other brokers work on this database and cannot be heard.
    pub fn set_deaf(&self, deaf: bool) {
        let news = std::mem::replace(&mut self.inner.wanted.lock().deaf, deaf) != deaf;
        if news && deaf {
            self.everything();
        }
    }

    /// Walks for ever.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        // A scan of some queues does not postpone the next scan of everything.
        let mut everything_due = Instant::now() + WALK_EVERY;
        let mut known = self.inner.generation.now();
        loop {
            let asked = async {
                tokio::select! {
                    biased;
                    now = self.inner.generation.after(known) => Err(now),
                    _ = tokio::time::timeout_at(everything_due.into(), self.inner.asked.notified()) => Ok(()),
                }
            };
            match stop.run_until_cancelled(asked).await {
                None => return Ok(()),
                Some(Ok(())) => {}
                Some(Err(now)) => {
                    known = now;
                    tracing::info!(
                        "PostgreSQL restarted or failed over; discarding the cached lease and partition state"
                    );
                    self.inner.ready.start_over();
                    continue;
                }
            }
            let wanted = {
                let mut wanted = self.inner.wanted.lock();
                let deaf = wanted.deaf;
                std::mem::replace(&mut *wanted, Wanted { deaf, ..Wanted::default() })
            };
            let started = Instant::now();
            let everything = wanted.everything || started >= everything_due;
            let walk = async {
                tokio::select! {
                    biased;
                    // Nothing of this walk counts any more, and it may wait for the server that is gone.
                    _ = self.inner.generation.after(known) => None,
                    walked = self.walk(everything, &wanted.queues) => Some(walked),
                }
            };
            let Some(walked) = stop.run_until_cancelled(walk).await else { return Ok(()) };
            let Some(walked) = walked else { continue };
            count_pass("ready_reconcile", walked.is_ok());
            let pause = match walked {
                Ok(_) if !everything => continue,
                Ok(scanned) => scanned.pause(started.elapsed(), self.inner.wanted.lock().deaf),
                Err(error) => {
                    tracing::debug!(%error, "the scan for ready partitions failed; will retry");
                    let mut again = self.inner.wanted.lock();
                    again.everything |= everything;
                    again.queues.extend(wanted.queues);
                    AFTER_FAILURE
                }
            };
            everything_due = Instant::now() + pause;
        }
    }

    async fn walk(&self, everything: bool, queues: &BTreeSet<QueueId>) -> BrokerResult<Scanned> {
        let ready = &self.inner.ready;
        // The scan must also work where the database hides the activity of its sessions.
        let has_hanging_commit = everything && ready.inner.store.has_hanging_commit().await.unwrap_or(false);
        counter!(names::READY_WALKS).increment(1);
        // Pops that wait by name or label are in no group's list.
        ready.keyed().wake_everybody();
        let groups: Vec<Arc<ReadyGroup>> =
            ready.groups().into_iter().filter(|group| everything || queues.contains(&group.queue)).collect();
        let mut walks = stream::iter(groups).map(|group| async move { ready.walk_again(&group).await });
        let mut walks = walks.by_ref().buffer_unordered(GROUPS_AT_ONCE);
        let mut partitions = 0;
        while let Some(walked) = walks.next().await {
            partitions += walked?;
        }
        Ok(Scanned { partitions, has_hanging_commit })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::broker::catalog::queues::QueueDirectory;
    use crate::ids::GroupId;
    use crate::store::Store;

    #[test]
    fn only_very_large_scans_are_repeated_less_often() {
        let seconds = [0, 1_000_000, 10_000_000].map(|partitions| interval_after(partitions).as_secs());
        assert_eq!(seconds, [300, 300, 1000]);
    }

    #[test]
    fn a_stalled_scan_never_postpones_the_next_one_beyond_the_periodic_interval() {
        for (has_hanging_commit, is_deaf, expected) in
            [(false, false, [300, 300, 300]), (true, false, [1, 40, 300]), (false, true, [1, 40, 300])]
        {
            let scanned = Scanned { partitions: 1000, has_hanging_commit };
            assert_eq!([0, 2, 25].map(|took| scanned.pause(Duration::from_secs(took), is_deaf).as_secs()), expected);
        }
    }

    #[tokio::test]
    async fn a_walk_that_waits_for_a_server_that_is_gone_keeps_nobody_from_starting_over() {
        // It takes connections and never speaks.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let store = Store::unreachable(silent.local_addr().unwrap().port(), Duration::from_secs(600));
        let ready = ReadyIndex::new(store.clone(), QueueDirectory::new(store));
        let _group = ready.unwalked(QueueId(1), GroupId(2));
        let generation = Generation::default();
        let (walks, stop) = (ReadyWalks::new(ready.clone(), generation.clone()), CancellationToken::new());
        walks.everything();
        let running = tokio::spawn({
            let (walks, stop) = (walks.clone(), stop.clone());
            async move { walks.run(&stop).await }
        });
        while walks.inner.wanted.lock().everything {
            tokio::task::yield_now().await;
        }
        generation.advance();
        let started_over = async {
            while !ready.groups().is_empty() {
                tokio::task::yield_now().await;
            }
        };
        assert!(tokio::time::timeout(Duration::from_secs(20), started_over).await.is_ok());
        stop.cancel();
        running.await.unwrap().unwrap();
    }
}
