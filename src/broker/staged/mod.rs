//! Processes the pushes and acks that applications commit in their own transactions, by calling the SQL functions
//! `queen.push` and `queen.ack`.
//!
//! These functions insert rows into staging tables, and send a `NOTIFY`, upon which one broker reads the tables once.
//! `NOTIFY` serialises commits, so under load (`load.rs`) that broker polls every few milliseconds instead. It holds an
//! advisory lock that tells the functions to skip the `NOTIFY`. When the load ends, it releases the lock, waits for the
//! transactions that skipped the `NOTIFY`, and stops polling. Every broker also learns once a second whether the tables
//! have rows, in case a notification is lost.
//!
//! The lock is only an optimization. Any number of brokers may process the same rows, and each message is still stored
//! once and in order (`messages.rs`).

mod acks;
pub(in crate::broker) mod letters;
mod load;
mod messages;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::broker::ack::AckPipeline;
use crate::broker::ack::pacing::BatchTracker;
use crate::broker::activity::counters::Activity;
use crate::broker::concurrency::memory::Memory;
use crate::broker::error::BrokerResult;
use crate::broker::limits::Limits;
use crate::broker::messages::encryption::Encryption;
use crate::broker::notify::peers::Peers;
use crate::broker::push::destinations::Destinations;
use crate::broker::push::shards::PushFusion;
use crate::broker::spool::Spool;
use crate::broker::spool::backlog::PartitionName;
use crate::ids::QueueName;
use crate::store::Store;
use crate::store::old_versions::FullScans;
use crate::store::staged::{StagingConnection, TransactionSnapshot};
use crate::store::staged_timers::TimerLimits;
use crate::supervisor::count_pass;
use load::Load;

/// The name of the background task in logs and metrics.
pub const LOOP: &str = "staged";
/// The delay after a poll that found no new `queen.push` or `queen.ack` rows, while the load lasts.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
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
    pub pacing: BatchTracker,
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
    /// The token claim that holds the tenant, by which `queen.require_tenant` checks a client.
    pub tenant_claim: Option<String>,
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
    load: Load,
}

/// What has ended the wait between two passes.
#[derive(Clone, Copy, Debug)]
enum Wake {
    Notification,
    /// The staging tables may have rows that no notification has announced.
    Check,
    /// The staging tables are empty.
    Idle,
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
        self.store.publish_tenant_claim(self.tenant_claim.as_deref()).await?;
        let mut state = PollState::default();
        let mut full_scans = FullScans::default();
        let mut wake = Wake::Check;
        loop {
            let mut needs_lock = match wake {
                Wake::Notification if !desk.never_sleeps() => {
                    let has_found = self.sweep(desk, &mut state).await?;
                    if has_found && !is_busy(desk, &state) && state.load.is_queue_check_due(Instant::now()) {
                        let are_commits_queued = desk.are_commits_queued().await?;
                        state.load.record_queue_check(Instant::now(), are_commits_queued);
                    }
                    is_busy(desk, &state)
                }
                Wake::Notification | Wake::Check => true,
                Wake::Idle => desk.ping().await.map(|()| false)?,
            };
            while needs_lock && !stop.is_cancelled() {
                if desk.start_polling().await? {
                    state.oldest_rows = None;
                    self.poll(desk, &mut state, stop).await?;
                    desk.stop_polling().await?;
                    self.linger(desk, &mut state, stop).await?;
                    needs_lock = is_busy(desk, &state);
                } else {
                    if full_scans.is_due(self.store.has_old_versions(), Instant::now()) {
                        self.take_over_if_stalled(desk, &mut state).await?;
                    }
                    needs_lock = desk.is_polling();
                }
            }
            count_pass(LOOP, true);
            let waiting = self.wait(desk.never_sleeps() || !state.blocked.is_empty());
            let Some(next) = stop.run_until_cancelled(waiting).await else { return Ok(()) };
            wake = next;
        }
    }

    async fn wait(&self, always_checks: bool) -> Wake {
        let check = async {
            tokio::time::sleep(CHECK_EVERY).await;
            always_checks || self.store.has_work(CHECK_EVERY, |survey| survey.has_staged_rows).await
        };
        tokio::select! {
            () = self.peers.staged() => Wake::Notification,
            is_due = check => if is_due { Wake::Check } else { Wake::Idle },
        }
    }

    /// Polls for rows from `queen.push` and `queen.ack` until the load ends.
    async fn poll(
        &self,
        desk: &mut StagingConnection,
        state: &mut PollState,
        stop: &CancellationToken,
    ) -> BrokerResult<()> {
        let mut slow_interval = UNUSED_POLL_INTERVAL;
        while !stop.is_cancelled() {
            if self.sweep(desk, state).await? {
                slow_interval = SLOW_POLL_INTERVAL;
            } else if !state.load.has_ended() {
                tokio::time::sleep(POLL_INTERVAL).await;
            } else if desk.never_sleeps() {
                tokio::time::sleep(slow_interval).await;
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Waits for open transactions that called `queen.push` or `queen.ack` while this broker was polling. Those
    /// functions send no `NOTIFY` during polling, so nothing else would announce their rows. It returns early if polling
    /// should start again.
    async fn linger(
        &self,
        desk: &mut StagingConnection,
        state: &mut PollState,
        stop: &CancellationToken,
    ) -> BrokerResult<()> {
        let mut silent = desk.open_writers().await?;
        loop {
            // Check for open transactions first, and for new rows second. In the reverse order, a transaction that
            // commits between the two checks would be missed.
            self.sweep(desk, state).await?;
            if silent.is_empty() || is_busy(desk, state) || stop.is_cancelled() {
                return Ok(());
            }
            let _ = tokio::time::timeout(SLOW_POLL_INTERVAL, self.peers.staged()).await;
            let open = desk.open_writers().await?;
            silent.retain(|writer| open.contains(writer));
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
    async fn sweep(&self, desk: &mut StagingConnection, state: &mut PollState) -> BrokerResult<bool> {
        let began = Instant::now();
        let has_found = self.process_new_rows(desk, state).await?;
        state.load.record_poll(began, Instant::now(), has_found);
        Ok(has_found)
    }

    /// While some partition's messages cannot be stored, this also rereads all rows once a second to retry them.
    async fn process_new_rows(&self, desk: &mut StagingConnection, state: &mut PollState) -> BrokerResult<bool> {
        // In maintenance mode and on a full disk, messages pushed from SQL stay staged. Only acks are processed.
        if self.spool.maintenance() || !self.limits.disk().has_space_for_accepted().await {
            *state = PollState { letters_after: state.letters_after, load: state.load, ..PollState::default() };
            return self.announce_acks(desk, state, true, false).await;
        }
        let is_full_scan = state.last_full_scan.is_none_or(|at| at.elapsed() >= CHECK_EVERY);
        if is_full_scan && !state.blocked.is_empty() {
            state.since = None;
        }
        let excluded = if is_full_scan { Vec::new() } else { state.blocked_names() };
        // Query the messages before the acks. The next poll skips every row that the first query's snapshot could see.
        // If the ack query ran first, an ack that commits between the two queries would never be read.
        let began = Instant::now();
        let look = desk.poll_messages(state.since.as_ref(), None, None, &excluded, &[]).await?;
        let (writers, is_full): (Vec<u64>, _) =
            (look.messages.iter().map(|row| row.key.writer).collect(), look.is_full());
        if is_full {
            // A backlog takes long. The lock keeps other brokers from working on the same rows, and stops `NOTIFY` meanwhile.
            desk.start_polling().await?;
        }
        let acks = self.announce_acks(desk, state, look.has_acks, is_full_scan).await?;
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
        let pause = load::gathering(&writers, is_full, began.elapsed());
        // Consumers that acknowledge from SQL may need the next poll before they get further messages.
        if desk.is_polling() && !acks && !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        Ok(acks || messages || timers)
    }
}

/// Whether the broker should continue with the polling lock after a sweep without it.
fn is_busy(desk: &StagingConnection, state: &PollState) -> bool {
    desk.is_polling() || state.load.is_high() || state.letters_after.is_some()
}
