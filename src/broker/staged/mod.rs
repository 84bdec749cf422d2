//! Processes the pushes and acks that applications commit in their own transactions, by calling the SQL functions
//! `queen.push` and `queen.ack`.
//!
//! These functions insert rows into staging tables, and wake the brokers with a `NOTIFY`. While rows keep arriving, one
//! broker polls the tables every few milliseconds. It holds an advisory lock that tells the functions to skip the
//! `NOTIFY`. After a quiet period, it releases the lock, waits for the transactions that skipped the `NOTIFY`, and
//! stops polling. Every broker also checks the tables once a second, in case a notification is lost.
//!
//! The lock is only an optimization. Any number of brokers may process the same rows, and each message is still stored
//! once and in order (`messages.rs`).

mod acks;
pub(in crate::broker) mod letters;
mod messages;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::broker::ack::AckPipeline;
use crate::broker::ack::pacing::Pacing;
use crate::broker::concurrency::memory::Memory;
use crate::broker::error::BrokerResult;
use crate::broker::limits::Limits;
use crate::broker::messages::encryption::Encryption;
use crate::broker::notify::peers::Peers;
use crate::broker::push::destinations::Destinations;
use crate::broker::push::shards::PushFusion;
use crate::broker::spool::Spool;
use crate::broker::spool::backlog::PartitionName;
use crate::broker::statistics::counters::Activity;
use crate::broker::unordered::Unordered;
use crate::ids::QueueName;
use crate::store::Store;
use crate::store::old_versions::FullScans;
use crate::store::staged::{StagingConnection, TransactionSnapshot};
use crate::store::staged_timers::TimerLimits;
use crate::supervisor::count_pass;

/// The name of the background task in logs and metrics.
pub const LOOP: &str = "staged";
/// The delay after a poll that found no new `queen.push` or `queen.ack` rows, if there were some recently.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The broker stops polling for `queen.push` and `queen.ack` rows after it has found none for this long.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// The interval between polls of the staging tables when no row has arrived recently. The broker polls at this rate
/// while it waits for open transactions that will send no `NOTIFY`. If PostgreSQL allows prepared transactions, it
/// never stops polling.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Replaces [`SLOW_POLL_INTERVAL`] until the first row arrives, because many databases allow prepared transactions
/// although no application pushes from SQL.
const UNUSED_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Every broker checks for `queen.push` and `queen.ack` rows at this interval, in case the polling broker hangs.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The delay before reconnecting after an error.
const RETRY: Duration = Duration::from_millis(500);

/// The background task that processes pushes and acks made in SQL. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StagedWork {
    pub limits: Limits,
    pub store: Store,
    /// Resolves queue names, and detects queues that were deleted after a push.
    pub destinations: Destinations,
    /// The push workers that store the messages.
    pub fusion: PushFusion,
    /// The ack pipeline, which must be told when the SQL function `queen.ack` has changed a lease.
    pub ack: AckPipeline,
    pub unordered: Unordered,
    pub pacing: Pacing,
    /// Receives the `NOTIFY` with which applications wake the brokers.
    pub peers: Peers,
    pub activity: Arc<Activity>,
    pub encryption: Encryption,
    pub memory: Memory,
    /// The disk spool. It reports whether push maintenance is on, and saves messages for deleted queues in its `failed`
    /// directory.
    pub spool: Spool,
    /// Wakes the task that applies and fires timers.
    pub timers_changed: Arc<Notify>,
    /// The settings that `queen.push` enforces for delayed messages.
    pub timer_limits: TimerLimits,
}

/// The state that is kept between polls for the rows that `queen.push` and `queen.ack` insert.
#[derive(Debug, Default)]
struct PollState {
    /// The PostgreSQL snapshot of the last complete poll. All rows visible in it have been processed, except those of
    /// the `blocked` partitions.
    since: Option<TransactionSnapshot>,
    /// The partitions whose messages could not be stored. Their rows stay in the table, and are retried in order when
    /// the whole table is next scanned.
    blocked: HashSet<PartitionName>,
    /// When the last scan of all waiting rows, including those of `blocked` partitions, ended.
    last_full_scan: Option<Instant>,
    /// The oldest unprocessed rows in the staging tables, and when this broker first saw them. If they stay there for a
    /// second, this broker assumes that the polling broker has stalled, and processes them itself.
    oldest_rows: Option<(Vec<String>, Instant)>,
    /// The id after which the next page of staged dead letters starts, if the last page was full.
    letters_after: Option<Uuid>,
}

impl PollState {
    /// Returns the partitions whose messages could not be stored. Polls skip them, as they may have very many rows.
    fn blocked_names(&self) -> Vec<(QueueName, String)> {
        self.blocked.iter().map(|name| (name.queue.clone(), name.partition.clone())).collect()
    }
}

impl StagedWork {
    /// Processes the rows that the SQL functions `queen.push` and `queen.ack` insert. It reconnects after errors, and
    /// returns when `stop` is cancelled.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        loop {
            let worked = match self.store.open_staging_connection().await {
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

    async fn work(&self, desk: &mut StagingConnection, stop: &CancellationToken) -> BrokerResult<()> {
        self.store.publish_timer_limits(self.timer_limits).await?;
        let mut state = PollState::default();
        let mut full_scans = FullScans::default();
        let (mut is_notified, mut is_idle) = (false, false);
        while !stop.is_cancelled() {
            // An idle broker first runs one statement to check for new rows. That is cheaper than a full round of
            // polling, which takes nine statements.
            let unchanged = match state.since.as_ref().filter(|_| is_idle && !is_notified) {
                Some(since) => desk.snapshot_if_unchanged(since).await?,
                None => None,
            };
            if unchanged.is_some() {
                state.since = unchanged;
            } else if desk.start_polling().await? {
                state.oldest_rows = None;
                if is_notified || desk.never_sleeps() || self.sweep(desk, &mut state).await? {
                    self.stay_awake(desk, &mut state, stop).await?;
                }
                desk.stop_polling().await?;
                is_notified = self.linger(desk, &mut state, stop).await?;
                is_idle = state.blocked.is_empty() && !desk.never_sleeps();
            } else {
                (is_notified, is_idle) = (false, false);
                if full_scans.is_due(self.store.has_old_versions(), Instant::now()) {
                    self.take_over_if_stalled(desk, &mut state).await?;
                }
            }
            count_pass(LOOP, true);
            if !is_notified {
                let notified = tokio::time::timeout(CHECK_EVERY, self.peers.staged());
                is_notified = matches!(stop.run_until_cancelled(notified).await, Some(Ok(())));
            }
        }
        Ok(())
    }

    /// Polls for rows from `queen.push` and `queen.ack` until none has arrived for `IDLE_TIMEOUT`.
    async fn stay_awake(
        &self,
        desk: &mut StagingConnection,
        state: &mut PollState,
        stop: &CancellationToken,
    ) -> BrokerResult<()> {
        let (mut found, mut slow_interval) = (Instant::now(), UNUSED_POLL_INTERVAL);
        while !stop.is_cancelled() && (desk.never_sleeps() || found.elapsed() < IDLE_TIMEOUT) {
            if self.sweep(desk, state).await? {
                (found, slow_interval) = (Instant::now(), SLOW_POLL_INTERVAL);
            } else {
                tokio::time::sleep(if found.elapsed() < IDLE_TIMEOUT { POLL_INTERVAL } else { slow_interval }).await;
            }
        }
        Ok(())
    }

    /// Waits for open transactions that called `queen.push` or `queen.ack` while this broker was polling. Those
    /// functions send no `NOTIFY` during polling, so nothing else would announce their rows. Returns whether new rows
    /// have arrived.
    async fn linger(
        &self,
        desk: &mut StagingConnection,
        state: &mut PollState,
        stop: &CancellationToken,
    ) -> BrokerResult<bool> {
        loop {
            let is_written = desk.has_open_writer().await?;
            // Check for open transactions first, and for new rows second. In the reverse order, a transaction that
            // commits between the two checks would be missed.
            if self.sweep(desk, state).await? {
                return Ok(true);
            }
            if !is_written || stop.is_cancelled() {
                return Ok(false);
            }
            if tokio::time::timeout(SLOW_POLL_INTERVAL, self.peers.staged()).await.is_ok() {
                return Ok(true);
            }
        }
    }

    /// Processes `queen.push` and `queen.ack` rows that have waited for more than a second. Call this while another
    /// broker is responsible for polling, in case that broker has stalled.
    async fn take_over_if_stalled(&self, desk: &mut StagingConnection, state: &mut PollState) -> BrokerResult<()> {
        let firsts = desk.oldest_rows().await?;
        match state.oldest_rows {
            Some((ref oldest_rows, since)) if oldest_rows.iter().any(|row| firsts.contains(row)) => {
                if since.elapsed() >= CHECK_EVERY {
                    *state = PollState::default();
                    self.sweep(desk, state).await?;
                }
            }
            _ => state.oldest_rows = Some((firsts, Instant::now())),
        }
        Ok(())
    }

    /// Processes the new rows from the SQL functions `queen.push` and `queen.ack`, and returns whether there were any.
    /// While some partition's messages cannot be stored, this also rereads all rows once a second to retry them.
    async fn sweep(&self, desk: &mut StagingConnection, state: &mut PollState) -> BrokerResult<bool> {
        // In maintenance mode and on a full disk, messages pushed from SQL stay staged. Only acks are processed.
        if self.spool.maintenance() || !self.limits.disk().has_space_for_accepted().await {
            *state = PollState { letters_after: state.letters_after, ..PollState::default() };
            return self.announce_acks(desk, state, false).await;
        }
        let is_full_scan = state.last_full_scan.is_none_or(|at| at.elapsed() >= CHECK_EVERY);
        if is_full_scan && !state.blocked.is_empty() {
            state.since = None;
        }
        let excluded = if is_full_scan { Vec::new() } else { state.blocked_names() };
        // Query the messages before the acks. The next poll skips every row that the first query's snapshot could see.
        // If the ack query ran first, an ack that commits between the two queries would never be read.
        let look = desk.poll_messages(state.since.as_ref(), None, None, &excluded, &[]).await?;
        let acks = self.announce_acks(desk, state, is_full_scan).await?;
        let (sight, timers) = (look.snapshot.clone(), look.has_timers);
        if timers {
            self.timers_changed.notify_one();
        }
        let messages = self.store_messages(desk, look, state, is_full_scan).await?;
        state.since = Some(sight);
        if is_full_scan {
            // Measure from the end of the scan, so that a slow scan is not immediately followed by another.
            state.last_full_scan = Some(Instant::now());
            metrics::gauge!(crate::metrics::STAGED_PARTITIONS_HELD).set(state.blocked.len() as f64);
        }
        Ok(acks || messages || timers)
    }
}
