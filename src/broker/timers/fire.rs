//! Fires due timers by appending their messages to their partitions.
//!
//! Timers are not assigned to brokers, so nothing has to be released when a broker dies. Each broker polls when the
//! next known timer is due, and when the survey finds one. It reads the due timers without locking them. One transaction
//! then stores their messages and deletes or reschedules the timers. That transaction skips timers that have changed
//! since the read. When timers pile up, their queues take turns (`store/timers/turns.rs`).
//!
//! A timer's message is checked for duplicates only if it is a delayed push with a transaction id.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use metrics::{counter, histogram};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::alarm::Alarm;
use super::plan::{BATCH_BYTES_MAX, Firing, plan};
use super::staged::{Progress, StagedTimers};
use super::target::{Failure, Target, is_send};
use crate::broker::activity::counters::Activity;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::long_work;
use crate::broker::error::BrokerResult;
use crate::broker::kv::quotas::{Quotas, Usage};
use crate::broker::limits::Limits;
use crate::broker::messages::append::{self, Append, Finished, Part, PartitionCreation, WriteContext};
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::messages::packed::Packed;
use crate::broker::messages::segment::Frame;
use crate::broker::notify::announcer::Announcer;
use crate::broker::notify::peers::Peers;
use crate::config::TimersConfig;
use crate::ids::{QueueId, QueueName, TenantId};
use crate::metrics as names;
use crate::store::messages::partitions::PartitionKey;
use crate::store::messages::segments::AppendTxOptions;
use crate::store::old_versions::Lookback;
use crate::store::timers::turns::Turns;
use crate::store::timers::{Due, Taken, TimerFiring};
use crate::store::{Store, StoreResult};
use crate::supervisor::count_pass;

/// The name of this task in the metrics.
const LOOP: &str = "timers";
/// Timers have piled up if the oldest one is this many milliseconds overdue in two consecutive passes.
const BACKLOG_MS: f64 = 100.0;
/// A broker whose due timers were all fired by another leaves the next ones to it for this long.
const OVERTAKEN_PAUSE_MS: u32 = 250;
/// All brokers find the same next timer. The others give the first one this much time to fire it.
const HEAD_START_MS: u32 = 20;
/// This pause after a batch that was not full lets timers with close due times share a commit.
const GATHERING_PAUSE: Duration = Duration::from_millis(5);

/// The background task that fires due timers.
#[derive(Clone, Debug)]
pub struct TimerFire {
    pub limits: Limits,
    pub store: Store,
    pub queues: QueueDirectory,
    /// Encrypts a timer's payload if encryption was enabled on its queue after the timer was scheduled.
    pub encryption: Encryption,
    pub writing: WriteContext,
    /// Wakes consumers after new messages are stored.
    pub announcer: Announcer,
    pub peers: Peers,
    pub activity: Arc<Activity>,
    /// Wakes this task when the next timer is due.
    pub alarm: Alarm,
    /// Applies the timer changes that applications have made from SQL.
    pub staged: StagedTimers,
    /// Set while a maintenance mode pauses the firing of timers.
    pub is_paused: Arc<AtomicBool>,
    /// The tenants' quota usage, which is reduced when a fired timer is deleted.
    pub quotas: Quotas,
    pub config: TimersConfig,
}

/// A due timer with its payload in the form in which it will be stored.
struct Ready<'a> {
    target: &'a Target<'a>,
    payload: Cow<'a, [u8]>,
    is_encrypted: bool,
}

/// Due messages for one partition.
struct Batch<'a> {
    timers: &'a [Ready<'a>],
    key: &'a PartitionKey,
    packed: Packed,
    /// For each message in `packed`, the timer that it came from.
    origins: Vec<&'a Due>,
    /// For each message in `packed`, whether to check it for duplicates.
    deduplicates: Vec<bool>,
}

impl<'a> Batch<'a> {
    /// Encodes the messages of `timers` in order of due time. All the timers must target the same partition.
    fn of(timers: &'a [Ready<'a>]) -> Option<Batch<'a>> {
        let mut messages = Vec::with_capacity(timers.len());
        for ready in timers {
            messages.extend(ready.target.firing.messages.iter().map(|(id, at)| (*id, *at, ready)));
        }
        messages.sort_unstable_by_key(|(id, at, _)| (*at, *id));
        let key = &timers.first()?.target.key;
        let mut batch = Batch { timers, key, packed: Packed::default(), origins: Vec::new(), deduplicates: Vec::new() };
        for (id, at, ready) in messages {
            let (message, txn) = (&ready.target.timer().message, ready.target.firing.txn_at(at));
            let frame = Frame {
                id,
                transaction_id: Some(&txn),
                trace_id: None,
                producer_sub: message.producer_sub.as_deref(),
                encrypted: ready.is_encrypted,
                payload: &ready.payload,
                headers: message.headers.as_deref(),
            };
            batch.packed.add(&frame, frame.transaction_hash());
            batch.origins.push(ready.target.firing.due);
            batch.deduplicates.push(message.deduplicates);
        }
        Some(batch)
    }

    /// Returns the messages in the form that `Append` takes. They were not spooled, but `was_spooled` is set so that
    /// the deduplication window is measured from the timestamp in each message id. That timestamp is the timer's due
    /// time.
    fn part(&self, nth: usize) -> Part<'_> {
        Part { nth, packed: &self.packed, tried: &[], was_spooled: true }
    }
}

impl TimerFire {
    /// Fires due timers until `stop` is cancelled.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let mut memory = DedupMemory::new(&self.writing.dedup);
        let (mut progress, mut lookback, mut backlog) = (Progress::default(), Lookback::default(), None);
        let mut has_changes = true;
        while !stop.is_cancelled() {
            self.alarm.reset();
            memory.trim(Instant::now().into_std());
            let applied = if has_changes { self.staged.apply_next(&mut progress).await } else { Ok(false) };
            let passed = self.pass(&mut memory, &mut lookback, &mut backlog, &mut has_changes).await;
            count_pass(LOOP, applied.is_ok() && passed.is_ok());
            let pause = match (applied, passed) {
                (_, Err(error)) => {
                    tracing::warn!(%error, "failed to fire due timers; retrying");
                    Some(millis(self.config.transient_backoff_ms))
                }
                (Err(error), Ok(_)) => {
                    tracing::warn!(%error, "failed to apply timer changes from SQL; retrying");
                    Some(millis(self.config.transient_backoff_ms))
                }
                (Ok(true), Ok(_)) if has_changes => Some(Duration::ZERO),
                (Ok(_), Ok(pause)) => pause,
            };
            if let Some(pause) = pause {
                self.alarm.ring_at(Instant::now() + pause);
            }
            tokio::select! {
                () = stop.cancelled() => break,
                () = self.alarm.wait() => {}
                () = self.staged.changed.notified() => has_changes = true,
                () = self.wait_for_timers(), if pause.is_none() => {}
            }
        }
        Ok(())
    }

    /// Waits until there may be timers that nothing has announced to this broker.
    async fn wait_for_timers(&self) {
        let interval = millis(self.config.pause_max_ms);
        tokio::time::sleep(interval).await;
        while !self.store.has_work(interval, |survey| survey.has_timers).await {
            count_pass(LOOP, true);
        }
    }

    /// Fires one batch of due timers, and returns how long to wait before checking again, or `None` if no timer is due soon.
    ///
    /// `has_changes` says whether changes from SQL were applied just before, and is set to whether more may be waiting. No
    /// timer fires without that step while some are waiting, because one of them may be due earlier.
    async fn pass(
        &self,
        memory: &mut DedupMemory,
        lookback: &mut Lookback,
        backlog: &mut Option<Turns>,
        has_changes: &mut bool,
    ) -> BrokerResult<Option<Duration>> {
        let TimersConfig { pause_max_ms, fire_batch, .. } = self.config;
        let has_applied = std::mem::replace(has_changes, true);
        if self.is_paused.load(Ordering::Relaxed) || !self.limits.disk().has_space_for_accepted().await {
            return Ok(Some(millis(pause_max_ms)));
        }
        lookback.include(self.alarm.take_overdue());
        let begun = Instant::now().into_std();
        let seconds = lookback.seconds(self.store.has_old_versions(), begun);
        let next = self.store.next_timer(seconds, millis(pause_max_ms)).await?;
        let ahead_ms = next.ahead_ms.unwrap_or(f64::MAX);
        lookback.found(begun, -ahead_ms / 1000.0);
        *has_changes = next.has_changes;
        if next.has_changes && !has_applied {
            return Ok(Some(Duration::ZERO));
        }
        let is_late = -ahead_ms > BACKLOG_MS;
        if !is_late {
            *backlog = None;
        }
        if ahead_ms > 0.0 {
            let head_start_ms = if self.peers.is_first() { 0 } else { HEAD_START_MS };
            // The delay is capped, because another broker may schedule an earlier timer and then die.
            return Ok(next
                .ahead_ms
                .map(|ms| millis(pause_max_ms.min((ms.ceil() as u32).saturating_add(head_start_ms)))));
        }
        let (rows_max, bytes_max) = (fire_batch.into(), BATCH_BYTES_MAX.into());
        let due = match backlog {
            Some(turns) => self.store.due_timers_in_turn(rows_max, bytes_max, seconds, turns).await?,
            None => {
                *backlog = is_late.then(Turns::default);
                self.store.due_timers(rows_max, bytes_max, seconds).await?
            }
        };
        let takes_long = due.iter().any(|(_, timer)| timer.message.is_zstd || timer.message.repeat.is_some());
        let firings = if takes_long { long_work::run(|| plan(&due, &self.config)) } else { plan(&due, &self.config) };
        let has_fired = self.fire(&firings, memory).await?;
        if !has_fired && self.announcer.ready().has_peers() {
            return Ok(Some(millis(OVERTAKEN_PAUSE_MS.min(pause_max_ms))));
        }
        Ok(Some(if due.len() < fire_batch as usize { GATHERING_PAUSE } else { Duration::ZERO }))
    }

    /// Stores the messages of these timers, and records the failures of those that cannot be stored. Returns false
    /// if none was pending any more.
    async fn fire(&self, firings: &[Firing<'_>], memory: &mut DedupMemory) -> BrokerResult<bool> {
        let targets = self.targets_of(firings).await?;
        let (mut ready, mut failures) = (Vec::with_capacity(targets.len()), Vec::new());
        let (need_key, storable): (Vec<_>, Vec<_>) = targets.iter().partition(|target| self.lacks_key_for(target));
        for target in storable {
            match self.prepare(target) {
                Ok(prepared) => ready.push(prepared),
                Err(error) => failures.push(Failure { target, error }),
            }
        }
        // If one message needs a duplicate check, the check runs for every partition in the database transaction.
        // Partitions that need no check are therefore written in a separate transaction.
        let looked_up: HashSet<&PartitionKey> =
            targets.iter().filter(|target| target.timer().message.deduplicates).map(|target| &target.key).collect();
        let (checked, unchecked): (Vec<_>, Vec<_>) =
            ready.into_iter().partition(|ready| looked_up.contains(&ready.target.key));
        // If the database rejects a batch, it is split in half repeatedly to isolate the failing timers.
        let mut groups = vec![checked.as_slice(), unchecked.as_slice()];
        let mut was_pending = targets.len() < firings.len();
        while let Some(group) = groups.pop() {
            match (self.store_all(group, memory).await, group) {
                (Ok(has_taken), _) => was_pending |= has_taken,
                (Err(error), _) if error.may_succeed_later() || error.fence().is_some() => return Err(error.into()),
                (Err(error), [alone]) => failures.push(Failure { target: alone.target, error: error.message() }),
                (Err(error), _) => {
                    tracing::debug!(%error, timers = group.len(), "failed to fire a batch of timers; splitting it");
                    let (first, second) = group.split_at(group.len() / 2);
                    groups.extend([second, first]);
                }
            }
        }
        was_pending |= !failures.is_empty() || !need_key.is_empty();
        self.record_failures(failures).await?;
        self.leave_to_key_holders(&need_key).await?;
        Ok(was_pending)
    }

    /// Returns each timer's destination, sorted by partition and due time. Creates missing queues, as a push would,
    /// except for a delayed SQS message. That was sent during the deletion of its queue, and is deleted too.
    async fn targets_of<'a>(&self, firings: &'a [Firing<'a>]) -> BrokerResult<Vec<Target<'a>>> {
        let mut named: HashMap<TenantId, BTreeSet<&str>> = HashMap::new();
        for Firing { due: (tenant, timer), .. } in firings.iter().filter(|firing| !is_send(&firing.due.1)) {
            named.entry(*tenant).or_default().insert(&timer.name.queue);
        }
        self.drop_deleted(&mut named).await?;
        let mut lookups = Vec::with_capacity(named.len());
        for (tenant, queues) in named {
            lookups.push(async move {
                let queues: Vec<&str> = queues.into_iter().collect();
                self.queues.find_or_create(tenant, &queues).await.map(|found| (tenant, found))
            });
        }
        let queues: HashMap<_, _> = try_join_all(lookups).await?.into_iter().collect();
        let mut targets = Vec::with_capacity(firings.len());
        for firing in firings {
            let (tenant, timer) = firing.due;
            let mut queue = queues.get(tenant).and_then(|found| found.get(&timer.name.queue)).cloned();
            if queue.is_none() && is_send(timer) {
                queue = self.queues.find(QueueName { tenant: *tenant, name: &timer.name.queue }).await?;
                if queue.is_none() {
                    self.store.delete_timer_without_queue(*tenant, &timer.name).await?;
                }
            }
            let Some(queue) = queue else { continue };
            let key = PartitionKey { queue: queue.id, name: timer.message.partition.clone() };
            targets.push(Target { firing, queue, key });
        }
        let due = |target: &Target<'_>| (target.timer().deliver_at, target.timer().message.message_id);
        targets.sort_unstable_by(|a, b| (&a.key, due(a)).cmp(&(&b.key, due(b))));
        Ok(targets)
    }

    /// Removes deleted queues from `named`, so that firing a timer does not re-create them.
    ///
    /// Deleting a queue deletes its timers first. A missing queue without timers has therefore been deleted. A missing
    /// queue that still has timers has not been created yet, and stays in `named`.
    async fn drop_deleted(&self, named: &mut HashMap<TenantId, BTreeSet<&str>>) -> BrokerResult<()> {
        let mut uncached = Vec::new();
        for (tenant, queues) in named.iter() {
            let called = queues.iter().map(|name| QueueName { tenant: *tenant, name: *name });
            uncached.extend(called.filter(|called| self.queues.cached_named(*called).is_none()));
        }
        // First check that the queues exist, then whether they have timers. In the reverse order, a queue that is
        // deleted between the two checks would be re-created.
        if self.queues.all_exist(uncached.clone()).await? {
            return Ok(());
        }
        for (tenant, name) in self.store.queues_without_timers(&uncached).await? {
            if let Some(queues) = named.get_mut(&tenant) {
                queues.remove(name.as_str());
            }
        }
        Ok(())
    }

    fn lacks_key_for(&self, target: &Target<'_>) -> bool {
        target.queue.options.encryption_enabled && !target.timer().message.is_encrypted && !self.encryption.has_key()
    }

    /// Encrypts the payload if encryption was enabled on the queue after the timer was scheduled.
    fn prepare<'a>(&self, target: &'a Target<'a>) -> Result<Ready<'a>, String> {
        if let Some(error) = &target.firing.schedule_error {
            return Err(format!("the stored schedule cannot be read, so schedule the timer again: {error}"));
        }
        let (message, open) = (&target.timer().message, target.firing.payload.as_ref().map_err(String::clone)?);
        let seals = target.queue.options.encryption_enabled && !message.is_encrypted;
        let sealed = self.encryption.seal_if(seals, target.queue.qualified_name(), open)?;
        let is_encrypted = message.is_encrypted || sealed.is_some();
        Ok(Ready { target, payload: sealed.map_or(Cow::Borrowed(open.as_slice()), Cow::Owned), is_encrypted })
    }

    async fn store_all(&self, timers: &[Ready<'_>], memory: &mut DedupMemory) -> StoreResult<bool> {
        let batches: Vec<Batch<'_>> =
            timers.chunk_by(|a, b| a.target.key == b.target.key).filter_map(Batch::of).collect();
        if batches.is_empty() {
            return Ok(false);
        }
        append::retry_on_creation_conflict!(|making| self.store_once(&batches, memory, making))
    }

    /// Fires the timers in one transaction: stores their messages, and deletes or reschedules them. Timers that are no
    /// longer pending are skipped. Returns whether any was pending.
    async fn store_once(
        &self,
        batches: &[Batch<'_>],
        memory: &mut DedupMemory,
        making: PartitionCreation,
    ) -> StoreResult<bool> {
        let begun = Instant::now();
        let keys = batches.iter().map(|batch| batch.key.clone()).collect();
        let looks_up = batches.iter().any(|batch| batch.deduplicates.contains(&true));
        // If no message needs a duplicate check, use a throwaway deduplication cache instead of the shared one.
        let mut transient = DedupMemory::new(&self.writing.dedup);
        let memory = if looks_up { memory } else { &mut transient };
        let mut append =
            Append::begin(&self.store, &self.writing, memory, keys, &[], AppendTxOptions::TRANSACTION, making).await?;
        let (mut open, mut takings) = (Vec::new(), Vec::new());
        for (nth, batch) in batches.iter().enumerate() {
            if append.partition(nth).is_some_and(|partition| partition.accepts(&batch.packed)) {
                open.push((nth, batch));
                takings.extend(batch.timers.iter().map(|ready| ready.target.firing.taking_all()));
            } else if let Some(ready) = batch.timers.first() {
                // The queue was deleted or reconfigured. Evict it from the cache, so that the next attempt reloads it.
                self.queues.forget(ready.target.queue.qualified_name());
            }
        }
        if looks_up {
            let parts: Vec<Part<'_>> = open.iter().map(|(nth, batch)| batch.part(*nth)).collect();
            append.look_up(&parts).await?;
        }
        let taken = append.tx().take_timers(&takings).await?;
        let mut stored: Vec<(QueueId, u64)> = Vec::new();
        let mut duplicates: Vec<&Due> = Vec::new();
        for (nth, batch) in open {
            let Some(partition) = append.partition_mut(nth) else { continue };
            let part = batch.part(nth);
            let mut messages = 0;
            for (index, origin) in batch.origins.iter().enumerate().filter(|(_, origin)| taken.contains(origin)) {
                if batch.deduplicates.get(index) == Some(&true) && partition.stored(&part, index).is_some() {
                    duplicates.push(*origin);
                } else {
                    partition.add(&part, index);
                    messages += 1;
                }
            }
            stored.push((batch.key.queue, messages));
        }
        match append.finish(!taken.is_empty()).await? {
            Finished::Done(landed) => self.announcer.announce_appended(landed),
            Finished::Lost(lost) => {
                // The commit's outcome is unknown. Wake consumers in case it succeeded; otherwise the timers fire
                // again.
                self.announcer.announce_appended(lost.appended);
                return Err(lost.error);
            }
        }
        stored.iter().for_each(|(queue, messages)| self.activity.stored(*queue, *messages));
        counter!(names::TIMERS, "result" => "fired").increment(stored.iter().map(|(_, messages)| messages).sum());
        report_dropped(&duplicates);
        self.release_quota(&takings, &taken);
        let lag = histogram!(names::TIMERS_LAG);
        for ((_, timer), _) in takings.iter().filter(|(due, _)| taken.contains(due)) {
            let late = timer.read_at.signed_duration_since(timer.deliver_at).to_std().unwrap_or_default();
            lag.record((late + begun.elapsed()).as_secs_f64());
        }
        Ok(!taken.is_empty())
    }

    /// Subtracts the timers that were just deleted from their tenants' quota usage.
    pub(super) fn release_quota(&self, takings: &[TimerFiring<'_>], taken: &Taken<'_>) {
        for (due, next) in takings {
            if next.is_none() && taken.contains(due) {
                self.quotas.changed(due.0, Usage { timer_rows: -1, ..Usage::default() });
            }
        }
    }
}

/// Counts and logs delayed messages that were dropped as duplicates. Their producers were told `queued`.
fn report_dropped(duplicates: &[&Due]) {
    const LOGGED_MAX: usize = 10;
    counter!(names::TIMERS, "result" => "duplicate").increment(duplicates.len() as u64);
    counter!(names::STAGED_MESSAGES, "result" => "duplicate").increment(duplicates.len() as u64);
    for (tenant, timer) in duplicates.iter().take(LOGGED_MAX) {
        tracing::warn!(
            tenant = %tenant.0, queue = timer.name.queue, partition = timer.message.partition,
            transaction_id = timer.message.txn, dropped_in_batch = duplicates.len(),
            "dropped a delayed message, because its transactionId is within the deduplication window"
        );
    }
}

fn millis(ms: u32) -> Duration {
    Duration::from_millis(ms.into())
}
