//! Runs *checks*: reads without locks that tell whether a partition is finished, is due, or waits until a certain time
//! (`docs/internals/decisions/waiting.md`).
//!
//! One task checks the partitions that events and deadlines have put in doubt, and all groups share its statements. A scan
//! checks the partitions that it finds itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::{sleep_until, timeout_at};

use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::BrokerResult;
use crate::broker::ready::index::check_queue::Check;
use crate::broker::ready::index::holds::CHECK_DELAY_MAX;
use crate::broker::ready::index::{Groups, ReadyGroup};
use crate::broker::ready::peers::PeerBrokers;
use crate::ids::{GroupId, PartitionId};
use crate::metrics as names;
use crate::store::unordered::checks::{Checked, CheckedCursor, Purpose};
use crate::store::{Store, StoreError, StoreResult};
use crate::supervisor::count_pass;

/// The most partitions in one statement.
const CHECKS_MAX: usize = 1000;
/// The shortest time between the starts of two statements, so that urgent checks share them too.
const URGENT_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The running checks of one statement. Those without a result are requested again when this is dropped.
#[derive(Default)]
struct Running {
    checks: Vec<(Arc<ReadyGroup>, Vec<Check>)>,
    /// Whether each group has begun a turn, which must be ended.
    has_turns: bool,
}

impl Running {
    fn cursors(&self) -> Vec<CheckedCursor> {
        let mut cursors = Vec::new();
        for (group, checks) in &self.checks {
            let (ignores_order, group) = (group.state().checks.ignores_order, group.id);
            cursors.extend(checks.iter().map(|&(partition, _)| CheckedCursor { group, partition, ignores_order }));
        }
        cursors
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        for (group, checks) in &self.checks {
            let mut state = group.state();
            checks.iter().for_each(|check| state.end_check(*check, None, None));
            if self.has_turns {
                state.end_turn();
            }
        }
    }
}

/// What the checks of one statement have found.
#[derive(Debug, Default)]
struct Found {
    due: usize,
    cursors_behind: Vec<(GroupId, PartitionId)>,
}

#[derive(Debug)]
pub struct Checker {
    store: Store,
    groups: Arc<Groups>,
    peers: Arc<PeerBrokers>,
    /// Whether the last statement of requested checks has failed. It is set after each one.
    has_failed: watch::Sender<bool>,
}

impl Checker {
    pub fn new(store: Store, groups: Arc<Groups>, peers: Arc<PeerBrokers>) -> Checker {
        Checker { store, groups, peers, has_failed: watch::Sender::new(false) }
    }

    /// Runs the requested checks until it is dropped. After a quiet time, a check runs immediately.
    pub async fn run(&self) {
        let agenda = &self.groups.agenda;
        loop {
            let (groups, began) = (self.groups.unchecked(CHECKS_MAX), Instant::now());
            if groups.is_empty() {
                agenda.check_requested.notified().await;
                continue;
            }
            let (share, mut running) = (CHECKS_MAX / groups.len(), Running { checks: Vec::new(), has_turns: true });
            let mut has_more = groups.len() == CHECKS_MAX;
            for group in groups {
                let mut state = group.state();
                let checks = state.begin_turn(share);
                has_more |= state.checks.left() > 0;
                drop(state);
                running.checks.push((group, checks));
            }
            let has_statement = running.checks.iter().any(|(_, checks)| !checks.is_empty());
            let found = self.check(running, Purpose::Event, None).await;
            count_pass("ready_checks", found.is_ok());
            self.has_failed.send_replace(found.is_err());
            match found {
                Ok(found) => self.advance_cursors(&found.cursors_behind).await,
                Err(error) => {
                    tracing::debug!(%error, "could not check the waiting partitions; will retry");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            }
            if has_more || !has_statement {
                tokio::task::yield_now().await;
            } else {
                sleep_until((began + URGENT_INTERVAL).into()).await;
                let _ = timeout_at((began + CHECK_DELAY_MAX).into(), agenda.check_hurried.notified()).await;
            }
        }
    }

    /// Checks the partitions that a scan has found, and returns how many of them are due.
    /// `fallback` names the scan if no event has asked for it.
    pub async fn check_scanned(
        &self,
        found: &[(&Arc<ReadyGroup>, &[PartitionId])],
        fallback: Option<&'static str>,
    ) -> BrokerResult<usize> {
        let checks = found.iter().map(|(group, found)| (Arc::clone(group), group.state().begin_scan_checks(found)));
        let running = Running { checks: checks.collect(), has_turns: false };
        let found = self.check(running, Purpose::Scan, fallback).await?;
        self.advance_cursors(&found.cursors_behind).await;
        Ok(found.due)
    }

    async fn check(
        &self,
        mut running: Running,
        purpose: Purpose,
        fallback: Option<&'static str>,
    ) -> StoreResult<Found> {
        let (cursors, mut found) = (running.cursors(), Found::default());
        if cursors.is_empty() {
            return Ok(found);
        }
        metrics::counter!(names::READY_CHECKS).increment(cursors.len() as u64);
        let mut results = match self.store.check_cursors(&cursors, purpose).await {
            Ok(results) => results.into_iter(),
            Err(error) if error.may_succeed_later() || error.is_outdated() => return Err(error),
            // A statement that can never succeed must not hide messages.
            Err(error) => {
                tracing::warn!(%error, "could not check the waiting partitions; pops will try them");
                vec![Checked::Due; cursors.len()].into_iter()
            }
        };
        for (group, checks) in &mut running.checks {
            for (check @ (partition, _), checked) in checks.drain(..).zip(&mut results) {
                found.due += usize::from(checked == Checked::Due);
                found.cursors_behind.extend((checked == Checked::CursorBehind).then_some((group.id, partition)));
                self.peers.offering(group, partition, |state| state.end_check(check, Some(checked), fallback));
            }
        }
        Ok(found)
    }

    /// A cursor that stays behind only makes later scans slower, and those find it again.
    async fn advance_cursors(&self, cursors: &[(GroupId, PartitionId)]) {
        if !cursors.is_empty()
            && let Err(error) = self.store.advance_finished_cursors(cursors).await
        {
            tracing::debug!(%error, "could not advance the cursors of finished partitions");
        }
    }

    /// Waits until one of the groups has a ready partition, and then returns true. Returns false once the checks that are
    /// outstanding now have ended without one.
    pub async fn await_checks(&self, groups: &[Arc<ReadyGroup>]) -> BrokerResult<bool> {
        let mut failed = self.has_failed.subscribe();
        let counts: Vec<usize> = groups.iter().map(|group| group.state().checks.awaited()).collect();
        loop {
            // A check lists its partition before it counts as ended, so the order of these two reads matters.
            let have_ended = groups.iter().zip(&counts).all(|(group, count)| group.state().checks_ended(*count));
            let has_ready = groups.iter().any(|group| group.state().has_ready());
            if has_ready || have_ended {
                return Ok(has_ready);
            }
            self.groups.agenda.check_hurried.notify_one();
            if with_lock_timeout(failed.changed()).await?.is_err() || *failed.borrow() {
                return Err(StoreError::no_response("checking waiting partitions").into());
            }
        }
    }
}
