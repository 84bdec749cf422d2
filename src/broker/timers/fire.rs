//! Stores the messages of timers that are due, through the one writer of messages.
//!
//! A pass looks for what is due without keeping it, and stores it in one transaction, which takes the timers out last and skips those
//! that somebody else has: another broker, or a client that reschedules or cancels. Nobody owns a timer, so nothing is to be given up when
//! a broker dies.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use chrono::SecondsFormat;
use metrics::{counter, histogram};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::alarm::Alarm;
use super::repeat::Repeat;
use super::{TimerRow, id_due_at, payload_of};
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::kv::quotas::{Quotas, Usage};
use crate::broker::messages::append::{self, Append, Finished, Making, Part, Writing};
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::hash_cache::DedupMemory;
use crate::broker::messages::packed::Packed;
use crate::broker::messages::segment::Frame;
use crate::broker::notify::announcer::Announcer;
use crate::broker::statistics::counters::Activity;
use crate::config::TimersConfig;
use crate::ids::{Offset, QueueId, QueueName, TenantId};
use crate::metrics as names;
use crate::store::admin::dead_letters::NewDeadLetter;
use crate::store::messages::partitions::PartitionKey;
use crate::store::messages::segments::Opening;
use crate::store::timers::{Due, Taking};
use crate::store::transaction::FiledLetter;
use crate::store::{Store, StoreResult};
use crate::supervisor::count_pass;

/// Its name in metrics.
const LOOP: &str = "timers";
/// The group that dead letters of timers are filed under.
const GROUP: &str = "__timer__";

/// How long a pass reckons when repeating timers come next: in the hour that comes twice, each takes milliseconds.
const RECKONING_MAX: Duration = Duration::from_millis(100);

/// The background task. A cheap clone.
#[derive(Clone, Debug)]
pub struct TimerFire {
    /// The store.
    pub store: Store,
    /// Where the messages go.
    pub queues: QueueDirectory,
    /// Seals what is open and goes to a queue that encrypts by now.
    pub encryption: Encryption,
    /// How segments are made.
    pub writing: Writing,
    /// Told of new messages.
    pub announcer: Announcer,
    /// Counts.
    pub activity: Arc<Activity>,
    /// When to look.
    pub alarm: Alarm,
    /// Whether due timers are to wait.
    pub is_paused: Arc<AtomicBool>,
    /// Told of timers that are gone.
    pub quotas: Quotas,
    /// Sizes and pauses.
    pub config: TimersConfig,
}

/// Due messages for one partition.
struct Batch<'a> {
    key: PartitionKey,
    packed: Packed,
    due: Vec<Taking<'a>>,
}

impl TimerFire {
    /// Runs until `stop`.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let mut memory = DedupMemory::new(&self.writing.dedup);
        while !stop.is_cancelled() {
            self.alarm.answer();
            let passed = self.pass(&mut memory).await;
            count_pass(LOOP, passed.is_ok());
            let pause = passed.unwrap_or_else(|error| {
                tracing::warn!(%error, "due timers could not be stored; they are tried again");
                millis(self.config.transient_backoff_ms)
            });
            self.alarm.ring_at(Instant::now() + pause);
            if stop.run_until_cancelled(self.alarm.rings()).await.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Stores what is due. Answers when to look again.
    async fn pass(&self, memory: &mut DedupMemory) -> BrokerResult<Duration> {
        let TimersConfig { pause_min_ms, pause_max_ms, fire_batch, fire_bytes_max, .. } = self.config;
        if self.is_paused.load(Ordering::Relaxed) {
            return Ok(millis(pause_max_ms));
        }
        let ahead_ms = self.store.next_timer_ms().await?.unwrap_or(f64::MAX);
        if ahead_ms > 0.0 {
            // Not for longer: others may set timers and die.
            return Ok(millis(pause_max_ms.min(ahead_ms.ceil() as u32)));
        }
        let due = self.store.due_timers(fire_batch.into(), fire_bytes_max.into()).await?;
        let (begun, mut bytes, mut takings) = (Instant::now(), 0, Vec::with_capacity(due.len()));
        // In their turn, and before anything is locked. The rest stays due.
        for timer in &due {
            takings.push(with_next(timer));
            // They were chosen by their bytes as stored, which may be compressed. What cannot be unpacked is put off below.
            bytes += payload_of(&timer.1.message).map_or(0, |payload| payload.len());
            if bytes >= fire_bytes_max as usize || begun.elapsed() >= RECKONING_MAX {
                break;
            }
        }
        takings.sort_unstable_by_key(|((_, timer), _)| timer.message.message_id);
        self.fire(memory, &takings).await?;
        // Timers that follow each other closely share a commit.
        Ok(if due.len() < fire_batch as usize { millis(pause_min_ms) } else { Duration::ZERO })
    }

    /// Stores these, and puts off those that cannot be.
    async fn fire(&self, memory: &mut DedupMemory, due: &[Taking<'_>]) -> BrokerResult<()> {
        let queues = self.queues_of(due).await?;
        let mut batches: BTreeMap<PartitionKey, Batch<'_>> = BTreeMap::new();
        for (timer, next) in due.iter().copied() {
            let Some(queue) = queues.get(&(timer.0.0, timer.1.name.queue.as_str())) else { continue };
            let key = PartitionKey { queue: queue.id, name: timer.1.message.partition.clone() };
            let batch =
                batches.entry(key.clone()).or_insert_with(|| Batch { key, packed: Packed::default(), due: Vec::new() });
            match self.pack(&mut batch.packed, timer, queue) {
                Ok(()) => batch.due.push((timer, next)),
                Err(error) => self.put_off(memory, timer, queue, &error).await?,
            }
        }
        let batches: Vec<Batch<'_>> = batches.into_values().filter(|batch| !batch.due.is_empty()).collect();
        match self.store_all(memory, &batches).await {
            Ok(()) => Ok(()),
            Err(error) if error.may_pass() => Err(error.into()),
            Err(error) => {
                tracing::warn!(%error, timers = due.len(), "due timers could not be stored together; trying each alone");
                self.fire_alone(memory, batches).await
            }
        }
    }

    async fn fire_alone(&self, memory: &mut DedupMemory, batches: Vec<Batch<'_>>) -> BrokerResult<()> {
        for (timer, next) in batches.into_iter().flat_map(|batch| batch.due) {
            let queues = self.queues_of(&[(timer, next)]).await?;
            let Some(queue) = queues.into_values().next() else { continue };
            let key = PartitionKey { queue: queue.id, name: timer.1.message.partition.clone() };
            let mut packed = Packed::default();
            let stored = match self.pack(&mut packed, timer, &queue) {
                Ok(()) => self.store_all(memory, &[Batch { key, packed, due: vec![(timer, next)] }]).await,
                Err(error) => {
                    self.put_off(memory, timer, &queue, &error).await?;
                    continue;
                }
            };
            match stored {
                Ok(()) => {}
                Err(error) if error.may_pass() => return Err(error.into()),
                Err(error) => self.put_off(memory, timer, &queue, &error.message()).await?,
            }
        }
        Ok(())
    }

    /// The queues of these timers; those that do not exist are made, as by a push.
    async fn queues_of<'a>(&self, due: &[Taking<'a>]) -> BrokerResult<BTreeMap<(Uuid, &'a str), Queue>> {
        let mut named: BTreeMap<Uuid, Vec<&str>> = BTreeMap::new();
        for ((tenant, timer), _) in due.iter().copied() {
            named.entry(tenant.0).or_default().push(&timer.name.queue);
        }
        let mut all = BTreeMap::new();
        for (tenant, mut queues) in named {
            queues.sort_unstable();
            queues.dedup();
            let found = self.queues.find_or_create(TenantId(tenant), &queues).await?;
            all.extend(queues.into_iter().filter_map(|name| Some(((tenant, name), found.get(name)?.clone()))));
        }
        Ok(all)
    }

    /// Adds its message.
    fn pack(&self, packed: &mut Packed, (_, timer): &Due, queue: &Queue) -> Result<(), String> {
        let message = &timer.message;
        let open = payload_of(message)?;
        let seals = queue.options.encryption_enabled && !message.is_encrypted;
        let sealed = self.encryption.seal_if(seals, queue.called(), &open)?;
        let txn = txn_of(timer);
        let frame = Frame {
            id: message.message_id,
            transaction_id: Some(&txn),
            trace_id: None,
            producer_sub: message.producer_sub.as_deref(),
            encrypted: message.is_encrypted || sealed.is_some(),
            payload: sealed.as_deref().unwrap_or(&open),
        };
        packed.add(&frame, frame.transaction_hash());
        Ok(())
    }

    async fn store_all(&self, memory: &mut DedupMemory, batches: &[Batch<'_>]) -> StoreResult<()> {
        if batches.is_empty() {
            return Ok(());
        }
        append::until_made!(|making| self.store_once(memory, batches, making))
    }

    /// One transaction: whatever is still pending is stored and taken out.
    async fn store_once(&self, memory: &mut DedupMemory, batches: &[Batch<'_>], making: Making) -> StoreResult<()> {
        let begun = Instant::now();
        let keys = batches.iter().map(|batch| batch.key.clone()).collect();
        let mut append =
            Append::begin(&self.store, &self.writing, memory, keys, &[], Opening::TRANSACTION, making).await?;
        let parts: Vec<Part<'_>> = (0..)
            .zip(batches)
            .map(|(nth, batch)| Part { nth, packed: &batch.packed, tried: &[], was_spooled: false })
            .collect();
        // What is stored already does not matter; the memory of the partition has to know it all the same.
        append.look_up(&parts).await?;
        let is_open =
            |part: &Part<'_>| append.partition(part.nth).is_some_and(|partition| partition.takes(part.packed));
        let (open, shut): (Vec<_>, Vec<_>) = parts.iter().zip(batches).partition(|(part, _)| is_open(part));
        let due: Vec<Taking<'_>> = open.iter().flat_map(|(_, batch)| batch.due.iter().copied()).collect();
        let taken = append.tx().take_timers(&due).await?;
        let is_taken = |((_, timer), _): &&Taking<'_>| taken.contains(&timer.message.message_id);
        let mut stored: Vec<(QueueId, u64)> = Vec::new();
        for (part, batch) in &open {
            let Some(partition) = append.partition_mut(part.nth) else { continue };
            let mut messages = 0;
            for (index, ((_, timer), _)) in batch.due.iter().enumerate() {
                if taken.contains(&timer.message.message_id) && !is_skipped(timer) {
                    partition.add(part, index);
                    messages += 1;
                }
            }
            stored.push((batch.key.queue, messages));
        }
        for (_, batch) in shut {
            // Deleted, or configured otherwise: it is looked up again.
            batch.due.iter().for_each(|((tenant, timer), _)| {
                self.queues.forget(QueueName { tenant: *tenant, name: &timer.name.queue });
            });
        }
        match append.finish(!taken.is_empty()).await? {
            Finished::Done(landed) => self.announcer.landed(landed),
            Finished::Lost(lost) => {
                // Whatever came of it: the timers are there still, or they are not.
                self.announcer.landed(lost.landed);
                return Err(lost.error);
            }
        }
        stored.iter().for_each(|(queue, messages)| self.activity.stored(*queue, *messages));
        counter!(names::TIMERS, "result" => "fired").increment(stored.iter().map(|(_, messages)| messages).sum());
        let lag = histogram!(names::TIMERS_LAG);
        for ((tenant, timer), _) in due.iter().filter(is_taken) {
            if timer.message.repeat.is_none() {
                self.quotas.changed(*tenant, Usage { timer_rows: -1, ..Usage::default() });
            }
            let late = timer.read_at.signed_duration_since(timer.deliver_at).to_std().unwrap_or_default();
            lag.record((late + begun.elapsed()).as_secs_f64());
        }
        Ok(())
    }

    /// Its message cannot be stored: later perhaps, or it becomes a dead letter.
    async fn put_off(&self, memory: &mut DedupMemory, due: &Due, queue: &Queue, error: &str) -> BrokerResult<()> {
        let timer = &due.1;
        if timer.attempts + 1 >= i32::from(self.config.attempts_max) {
            return self.bury(memory, due, queue, error).await;
        }
        let (first, longest) = (millis(self.config.backoff_min_ms), millis(self.config.backoff_max_ms));
        let pause = first.saturating_mul(1 << timer.attempts.clamp(0, 30)).min(longest);
        tracing::warn!(error, queue = queue.name, "the message of a timer could not be stored; it is tried again");
        self.store.put_timer_off(due, error, pause).await?;
        counter!(names::TIMERS, "result" => "put_off").increment(1);
        Ok(())
    }

    async fn bury(&self, memory: &mut DedupMemory, due: &Due, queue: &Queue, error: &str) -> BrokerResult<()> {
        let (tenant, timer) = due;
        let key = PartitionKey { queue: queue.id, name: timer.message.partition.clone() };
        self.store.create_partitions(std::slice::from_ref(&key)).await?;
        let Some(partition) = self.store.find_partition(queue.id, &key.name).await? else {
            self.queues.forget(queue.called());
            return Ok(());
        };
        let letter = NewDeadLetter {
            id: Uuid::now_v7(),
            tenant: *tenant,
            queue: queue.id,
            queue_name: queue.name.clone(),
            partition_name: key.name,
            group_name: GROUP.to_owned(),
            offset: Offset::NONE,
            message_id: timer.message.message_id,
            transaction_id: txn_of(timer).into_owned(),
            payload: payload_of(&timer.message).unwrap_or_else(|_| timer.message.payload.clone()),
            is_encrypted: timer.message.is_encrypted,
            reason: error.to_owned(),
            message_created_at: timer.deliver_at,
        };
        let filed = FiledLetter { partition, retry_count: timer.attempts + 1, letter };
        let opening = Opening::TRANSACTION;
        let begun =
            Append::begin(&self.store, &self.writing, memory, Vec::new(), &[], opening, Making::default()).await;
        let mut append = begun?;
        if append.tx().take_timers(&[with_next(due)]).await?.is_empty() {
            return Ok(());
        }
        append.tx().file_letters(&[filed]).await?;
        match append.finish(true).await? {
            Finished::Done(_) => {
                counter!(names::TIMERS, "result" => "dead").increment(1);
                Ok(())
            }
            Finished::Lost(lost) => Err(BrokerError::from(lost.error)),
        }
    }
}

fn millis(ms: u32) -> Duration {
    Duration::from_millis(ms.into())
}

/// The transaction id of the message. Those of a timer that comes again differ by their times.
fn txn_of(timer: &TimerRow) -> Cow<'_, str> {
    match timer.message.repeat {
        None => Cow::Borrowed(&timer.message.txn),
        Some(_) => {
            let at = timer.deliver_at.to_rfc3339_opts(SecondsFormat::AutoSi, true);
            Cow::Owned(format!("{}@{at}", timer.message.txn))
        }
    }
}

fn repeat_of(timer: &TimerRow) -> Option<Repeat> {
    Repeat::parse(timer.message.repeat.as_ref()?)
}

/// Whether its message is missed, and is not to come late.
fn is_skipped(timer: &TimerRow) -> bool {
    repeat_of(timer).is_some_and(|repeat| repeat.skips(timer.deliver_at, timer.read_at))
}

/// A due timer with what follows its message.
fn with_next(due: &Due) -> Taking<'_> {
    let timer = &due.1;
    let next = repeat_of(timer).and_then(|repeat| repeat.follow(timer.deliver_at, timer.read_at));
    (due, next.map(|at| (id_due_at(at), at)))
}
