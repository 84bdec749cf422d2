//! Handles due timers whose messages cannot be stored. They are retried with a backoff, and finally dead-lettered.
//!
//! Failures are written in batches, so that a queue full of failing timers does not delay the timers of other queues.

use std::collections::BTreeSet;
use std::time::Duration;

use metrics::counter;
use uuid::Uuid;

use super::fire::TimerFire;
use super::target::{Failure, Target};
use crate::broker::messages::append::{Append, Finished, PartitionCreation};
use crate::broker::messages::encryption::{Encryption, NO_KEY};
use crate::broker::messages::hash_cache::DedupMemory;
use crate::ids::{Offset, TIMER_GROUP};
use crate::metrics as names;
use crate::store::StoreResult;
use crate::store::cursors::acks::letters::FiledLetter;
use crate::store::dead_letters::NewDeadLetter;
use crate::store::messages::partitions::PartitionKey;
use crate::store::messages::segments::AppendTxOptions;

const BACKOFF_MAX: Duration = Duration::from_mins(1);
/// How long a broker without the encryption key lets the others fire the timers that need it, before it postpones them.
const KEY_HOLDERS_HEAD_START: Duration = Duration::from_millis(250);
const KEY_BACKOFF: Duration = Duration::from_secs(2);

impl TimerFire {
    /// Counts a failed attempt for each timer, and then postpones or dead-letters it.
    pub(super) async fn record_failures(&self, failures: Vec<Failure<'_>>) -> StoreResult<()> {
        // A dead letter would end a timer whose next time is unknown, so that timer has no last attempt.
        let is_last = |Failure { target, .. }: &Failure<'_>| {
            target.firing.schedule_error.is_none() && target.timer().attempts + 1 >= i32::from(self.config.attempts_max)
        };
        let (exhausted, mut retried): (Vec<_>, Vec<_>) = failures.into_iter().partition(is_last);
        match self.dead_letter(&exhausted).await {
            Ok(()) => {}
            Err(error) if error.may_succeed_later() => return Err(error),
            Err(error) => {
                // Postpone these timers. Otherwise they would stay due, and every query for due timers would return
                // them first.
                tracing::error!(%error, timers = exhausted.len(), "failed to dead-letter timers; they stay pending");
                retried.extend(exhausted);
            }
        }
        self.postpone(&retried).await
    }

    /// Postpones timers that this broker cannot encrypt, without counting an attempt. If they stayed due, they would hold
    /// up the timers of other queues.
    pub(super) async fn leave_to_key_holders(&self, targets: &[&Target<'_>]) -> StoreResult<()> {
        if targets.is_empty() {
            return Ok(());
        }
        targets.iter().for_each(|target| self.encryption.report_missing_key(target.queue.qualified_name()));
        if self.announcer.ready().has_peers() {
            tokio::time::sleep(KEY_HOLDERS_HEAD_START).await;
        }
        let postponed: Vec<_> = targets.iter().map(|target| (target.firing.due, NO_KEY, KEY_BACKOFF)).collect();
        let count = self.store.postpone_timers(&postponed, false).await?;
        counter!(names::TIMERS, "result" => "put_off").increment(count);
        Ok(())
    }

    async fn postpone(&self, failures: &[Failure<'_>]) -> StoreResult<()> {
        let Some(Failure { target, error }) = failures.first() else { return Ok(()) };
        let (queue, timers) = (&target.queue.name, failures.len());
        tracing::warn!(error, queue, timers, "failed to store timer messages; retrying later (the first is shown)");
        let backoff = |attempts: i32| {
            let ms = u64::from(self.config.backoff_min_ms) << attempts.clamp(0, 30);
            Duration::from_millis(ms).min(BACKOFF_MAX)
        };
        let postponed: Vec<_> = failures
            .iter()
            .map(|Failure { target, error }| (target.firing.due, error.as_str(), backoff(target.timer().attempts)))
            .collect();
        let count = self.store.postpone_timers(&postponed, true).await?;
        counter!(names::TIMERS, "result" => "put_off").increment(count);
        Ok(())
    }

    /// Stores the dead letters, and deletes or reschedules their timers, in one transaction.
    async fn dead_letter(&self, failures: &[Failure<'_>]) -> StoreResult<()> {
        if failures.is_empty() {
            return Ok(());
        }
        let keys: BTreeSet<&PartitionKey> = failures.iter().map(|failure| &failure.target.key).collect();
        let keys: Vec<PartitionKey> = keys.into_iter().cloned().collect();
        self.store.create_partitions(&keys).await?;
        let (mut memory, opening) = (DedupMemory::new(&self.writing.dedup), AppendTxOptions::TRANSACTION);
        let mut append =
            Append::begin(&self.store, &self.writing, &mut memory, keys, &[], opening, PartitionCreation::default())
                .await?;
        let (mut takings, mut letters) = (Vec::new(), Vec::new());
        for failure in failures {
            let Target { firing, queue, key } = failure.target;
            let partition = append.index_of(key).and_then(|nth| append.partition(nth));
            let Some(partition) = partition.filter(|partition| !partition.locked().is_new) else {
                // The queue was deleted concurrently.
                self.queues.forget(queue.qualified_name());
                continue;
            };
            takings.push(firing.taking_first());
            let retry_count = failure.target.timer().attempts + 1;
            letters.push(FiledLetter {
                partition: partition.id(),
                retry_count,
                letter: failure.letter(&self.encryption),
            });
        }
        let taken = append.tx().take_timers(&takings).await?;
        let letters = letters.into_iter().zip(&takings).filter(|(_, (due, _))| taken.contains(due));
        let letters: Vec<FiledLetter> = letters.map(|(letter, _)| letter).collect();
        append.tx().file_letters(&letters).await?;
        if let Finished::Lost(lost) = append.finish(!taken.is_empty()).await? {
            return Err(lost.error);
        }
        counter!(names::TIMERS, "result" => "dead").increment(letters.len() as u64);
        self.release_quota(&takings, &taken);
        Ok(())
    }
}

impl Failure<'_> {
    fn letter(&self, encryption: &Encryption) -> NewDeadLetter {
        let Target { firing, queue, key } = self.target;
        let (tenant, timer) = firing.due;
        let encrypts = queue.options.encryption_enabled || timer.message.is_encrypted;
        NewDeadLetter {
            id: Uuid::now_v7(),
            tenant: *tenant,
            queue: queue.id,
            queue_name: queue.name.clone(),
            partition_name: key.name.clone(),
            group_name: TIMER_GROUP.to_owned(),
            offset: Offset::NONE,
            message_id: timer.message.message_id,
            transaction_id: firing.txn_at(timer.deliver_at).into_owned(),
            payload: firing.payload.as_ref().unwrap_or(&timer.message.payload).clone(),
            is_encrypted: timer.message.is_encrypted,
            reason: encryption.stored_reason(encrypts, *tenant, self.error.clone()),
            message_created_at: timer.deliver_at,
            headers: timer.message.headers.clone(),
        }
    }
}
