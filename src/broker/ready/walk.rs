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
/// The interval after a scan is at least this many times its duration, so that repeated scans take under 5% of the time.
const PAUSE_FACTOR: u32 = 20;
/// Pause before a walk that failed is made again.
const AFTER_FAILURE: Duration = Duration::from_millis(500);
/// Groups whose partitions are walked at the same time.
const GROUPS_AT_ONCE: usize = 2;

/// The interval until the next scan, after one that `took` so long.
fn pause_after(took: Duration, is_urgent: bool) -> Duration {
    (took * PAUSE_FACTOR).max(if is_urgent { DEAF_PAUSE_MIN } else { WALK_EVERY })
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
        let mut pause = WALK_EVERY;
        let mut known = self.inner.generation.now();
        loop {
            let asked = async {
                tokio::select! {
                    biased;
                    now = self.inner.generation.after(known) => Err(now),
                    asked = tokio::time::timeout(pause, self.inner.asked.notified()) => Ok(asked),
                }
            };
            let asked = match stop.run_until_cancelled(asked).await {
                None => return Ok(()),
                Some(Ok(asked)) => asked,
                Some(Err(now)) => {
                    known = now;
                    tracing::info!(
                        "PostgreSQL restarted or failed over; discarding the cached lease and partition state"
                    );
                    self.inner.ready.start_over();
                    continue;
                }
            };
            let wanted = {
                let mut wanted = self.inner.wanted.lock();
                let deaf = wanted.deaf;
                std::mem::replace(&mut *wanted, Wanted { deaf, ..Wanted::default() })
            };
            let started = Instant::now();
            let everything = wanted.everything || asked.is_err();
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
            pause = match walked {
                Ok(true) => {
                    self.inner.wanted.lock().everything = true;
                    pause_after(started.elapsed(), true)
                }
                Ok(false) => pause_after(started.elapsed(), self.inner.wanted.lock().deaf),
                Err(error) => {
                    tracing::debug!(%error, "the scan for ready partitions failed; will retry");
                    let mut again = self.inner.wanted.lock();
                    again.everything |= everything;
                    again.queues.extend(wanted.queues);
                    AFTER_FAILURE
                }
            };
        }
    }

    /// Returns whether the scan must be repeated because a commit was hanging: if its broker has died, nobody announces it.
    async fn walk(&self, everything: bool, queues: &BTreeSet<QueueId>) -> BrokerResult<bool> {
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
        while let Some(walked) = walks.next().await {
            walked?;
        }
        Ok(has_hanging_commit)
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
    fn slow_scans_are_repeated_less_often() {
        let pause = |took, is_urgent| pause_after(Duration::from_secs(took), is_urgent).as_secs();
        assert_eq!([pause(0, false), pause(5, false), pause(60, false)], [300, 300, 1200]);
        assert_eq!([pause(0, true), pause(5, true), pause(60, true)], [1, 100, 1200]);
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
