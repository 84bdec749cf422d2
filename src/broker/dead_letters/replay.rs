//! Replays one dead letter.
//!
//! A replay pushes the message again. The transaction that stores the new message also locks and deletes the dead
//! letter's row. The message is therefore never lost, and is stored once even if several clients replay it.

use std::borrow::Cow;

use tokio::sync::oneshot;
use uuid::Uuid;

use super::{
    DeadLetters, Destination, LETTER_BYTES, LetterSelector, REPLAY_PREFIX, REPLAYS_SEARCHED_MAX, ReplayError,
    ReplayResult, Replayed, partition_of,
};
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::BrokerError;
use crate::broker::messages::headers::Headers;
use crate::broker::messages::packed::{Packed, StagedOrder};
use crate::broker::messages::segment::Frame;
use crate::broker::push::JobError;
use crate::broker::push::job::{Origin, PushJob};
use crate::ids::{IdSpace, QueueName, TIMER_GROUP, TenantId};
use crate::store::dead_letters::{DeadLetter, LetterAddress};
use crate::store::messages::partitions::PartitionKey;

/// Replaying a payload needs memory for this many copies of it, as a push does.
const REPLAYED_COPIES: usize = 7;
/// How often a replay is retried when its destination queue is deleted concurrently.
const QUEUE_GONE_RETRIES: usize = 3;

impl DeadLetters {
    /// Moves one dead letter back into a queue. Once submitted, the write continues even if the caller is cancelled.
    pub async fn replay(
        &self,
        tenant: TenantId,
        wanted: &LetterSelector,
        to: &Destination,
    ) -> Result<Replayed, ReplayError> {
        let mut address = address_of(self.store.ids(), wanted).ok_or(ReplayError::Gone)?;
        if matches!(address, LetterAddress::Message(..)) {
            self.staged().store_before_read(tenant, None).await;
        }
        let failed = |error| match BrokerError::from(error) {
            BrokerError::Failed(text) => ReplayError::Lookup(text),
            other => ReplayError::Broker(other),
        };
        let mut bytes = self.store.measure_dead_letter(tenant, &address).await.map_err(failed)?;
        if let (None, LetterAddress::Message(partition, original)) = (bytes, &address) {
            let search = self.store.letters_of_replays(tenant, *partition, original, REPLAYS_SEARCHED_MAX);
            let (replays, is_cut) = search.await.map_err(failed)?;
            let missing = if is_cut { ReplayError::SearchCut } else { ReplayError::Gone };
            address = LetterAddress::Id(*replays.first().ok_or(missing)?);
            bytes = self.store.measure_dead_letter(tenant, &address).await.map_err(failed)?;
        }
        let bytes = bytes.ok_or(ReplayError::Gone)?;
        let held = self.memory.take(Purpose::Request, REPLAYED_COPIES * bytes + LETTER_BYTES).await?;
        let letter = self.store.find_dead_letter(tenant, &address).await.map_err(failed)?.ok_or(ReplayError::Gone)?;
        if letter.group_name == TIMER_GROUP {
            return Err(ReplayError::Timer);
        }
        if to.is_for_failed_group(&letter.queue_name) {
            self.check_group(&letter, to).await?;
        }
        let replayed = self.move_to(&letter, to, &held).await;
        count(&replayed);
        replayed
    }

    /// Fails unless the group that failed exists on the destination queue. If that queue has no groups yet, none can
    /// skip the message, and it is enough that the group still exists on the original queue.
    async fn check_group(&self, letter: &DeadLetter, to: &Destination) -> Result<(), ReplayError> {
        let name = to.queue.as_deref().unwrap_or(&letter.queue_name);
        let other = match name == letter.queue_name {
            true => None,
            false => self.find_queue(QueueName { tenant: letter.tenant, name }).await?,
        };
        for queue in other.into_iter().chain([letter.queue]) {
            match self.store.has_group_named(queue, &letter.group_name).await.map_err(BrokerError::from)? {
                Some(true) => return Ok(()),
                Some(false) => break,
                None => {}
            }
        }
        Err(ReplayError::NoGroup { queue: name.to_owned(), group: letter.group_name.clone() })
    }

    async fn move_to(&self, letter: &DeadLetter, to: &Destination, held: &Held) -> Result<Replayed, ReplayError> {
        let queue_name = to.queue.as_deref().unwrap_or(&letter.queue_name);
        let partition = to.partition.as_deref().unwrap_or(&letter.partition_name);
        let called = QueueName { tenant: letter.tenant, name: queue_name };
        let transaction_id = format!("{REPLAY_PREFIX}{}", letter.id);
        let only_group = to.is_for_failed_group(&letter.queue_name).then_some(letter.group_name.as_str());
        let replayed = |result| Replayed {
            letter: letter.id,
            group_name: letter.group_name.clone(),
            original_transaction_id: letter.transaction_id.clone(),
            queue: queue_name.to_owned(),
            partition: partition.to_owned(),
            transaction_id: transaction_id.clone(),
            only_failed_group: only_group.is_some(),
            result,
        };
        let id = Uuid::now_v7();
        let is_own_queue = queue_name == letter.queue_name;
        self.limits.admit_copies(letter.tenant, std::iter::once((queue_name, letter.payload.len())))?;
        if let Some(limited) = self.limits.of(letter.tenant).filter(|_| !is_own_queue) {
            limited.create_queues(vec![queue_name]).await?;
        }
        self.spool.wait_until_drained(&[(called, partition)]).await?;
        for _ in 0..=QUEUE_GONE_RETRIES {
            let found = match is_own_queue {
                // If the original queue is gone, its dead letters are gone too, so do not create the queue again.
                true => Some(self.queues.find_by_id(letter.queue).await?.ok_or(ReplayError::Gone)?),
                false => self.queues.find_or_create(letter.tenant, &[queue_name]).await?.remove(queue_name),
            };
            let Some(queue) = found else { continue };
            let packed = self.pack(letter, id, &transaction_id, &queue, only_group)?;
            let (reply, outcome) = oneshot::channel();
            let key = PartitionKey { queue: queue.id, name: partition.to_owned() };
            let origin = Origin::DeadLetter { id: letter.id, only_group: only_group.map(str::to_owned) };
            let held = held.clone();
            self.fusion.submit(PushJob { key, packed, origin, tried: Vec::new(), reply, held }).await?;
            // The reply is dropped if the push worker stops while it is processing the job.
            let interrupted = |_| ReplayError::Unknown("the batch that was storing the message was interrupted".into());
            let stored = match self.fusion.outcome(outcome).await.map_err(interrupted)? {
                Err(JobError::QueueGone) => {
                    self.queues.forget(called);
                    continue;
                }
                Err(JobError::Superseded) => return Ok(replayed(ReplayResult::Superseded)),
                Err(JobError::LetterGone) => return Err(ReplayError::Gone),
                Err(error @ JobError::Unknown { .. }) => return Err(ReplayError::Unknown(error.text().to_string())),
                Err(ref error @ JobError::Failed(ref cause)) if cause.may_succeed_later() => {
                    return Err(ReplayError::Transient(error.text().to_string()));
                }
                Err(error @ JobError::BehindStaged(_)) => return Err(ReplayError::Transient(error.text().to_string())),
                Err(error) => return Err(ReplayError::Refused(error.text().to_string())),
                Ok(items) => items.into_iter().next(),
            };
            if only_group.is_some() {
                self.skipping.wake();
            }
            self.activity.edited(letter.queue);
            self.activity.stored(queue.id, stored.iter().filter(|item| item.original.is_none()).count() as u64);
            let stored = stored.ok_or_else(|| ReplayError::Refused("the write returned no result".to_owned()))?;
            return Ok(replayed(match stored.original {
                None => ReplayResult::Moved { message_id: stored.id, offset: stored.offset },
                Some(_) => ReplayResult::Duplicate(stored.offset),
            }));
        }
        Err(ReplayError::Refused("the queue is being deleted".to_owned()))
    }

    /// Packs a dead letter as a new message. An encrypted payload is encrypted again for its destination, whatever the
    /// options of that queue.
    fn pack(
        &self,
        letter: &DeadLetter,
        id: Uuid,
        transaction_id: &str,
        to: &Queue,
        only_group: Option<&str>,
    ) -> Result<Packed, ReplayError> {
        let missing_key = |queue| {
            self.encryption.report_missing_key(queue);
            ReplayError::MissingKey
        };
        let from = QueueName { tenant: letter.tenant, name: letter.queue_name.as_str() };
        let plain = self.encryption.plain(letter.is_encrypted, from, &letter.payload).map_err(|_| missing_key(from))?;
        let encrypt = to.options.encryption_enabled || matches!(plain, Cow::Owned(_));
        let sealed = self
            .encryption
            .seal_if(encrypt, to.qualified_name(), &plain)
            .map_err(|_| missing_key(to.qualified_name()))?;
        let headers = Headers::of_replay(letter.headers.as_deref(), &letter.transaction_id, only_group);
        let frame = Frame {
            id,
            transaction_id: Some(transaction_id),
            trace_id: None,
            producer_sub: None,
            encrypted: encrypt,
            payload: sealed.as_deref().unwrap_or(&plain),
            headers: Some(headers.as_str()),
        };
        let staged_order = StagedOrder::of(to.options.ordered, std::iter::once(frame.headers));
        let mut packed = Packed { has_provisional_ids: true, staged_order, ..Packed::default() };
        packed.add(&frame, frame.transaction_hash());
        Ok(packed)
    }
}

fn address_of(ids: IdSpace, wanted: &LetterSelector) -> Option<LetterAddress> {
    match wanted {
        LetterSelector::Id(text) => Uuid::try_parse(text).ok().map(LetterAddress::Id),
        LetterSelector::Message(_, transaction) if transaction.contains('\0') => None,
        LetterSelector::Message(partition, transaction) => {
            Some(LetterAddress::Message(partition_of(ids, partition)?, transaction.clone()))
        }
    }
}

fn count(replayed: &Result<Replayed, ReplayError>) {
    let result = match replayed {
        Ok(replayed) => replayed.result.name(),
        Err(ReplayError::Gone) => "gone",
        Err(_) => "failed",
    };
    metrics::counter!(crate::metrics::DEAD_LETTER_MOVES, "result" => result).increment(1);
}
