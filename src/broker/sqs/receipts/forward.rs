//! Moves leased messages to another queue. Each message is stored there in the transaction that finishes it here.

use std::borrow::Cow;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::appends::{Condition, Outcome};
use super::envelope::{Envelope, Redriven};
use super::{Receipt, Receipts, Received};
use crate::broker::activity::counters::Activity;
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::memory::Held;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::headers::Headers;
use crate::broker::messages::segment::Frame;
use crate::ids::{GroupId, Offset, QUEUE_MODE_GROUP};
use crate::store::cursors::claims::general::Claimed;
use crate::store::messages::group_replays::Lineage;
use crate::store::unordered::changes::{Action, DeliveryChanges, DeliveryKey};
use crate::store::unordered::takes::ReceiveTimes;

/// A message that a receive has leased, as it is stored.
#[derive(Debug)]
pub struct Leased<'a> {
    pub queue: &'a Queue,
    pub group: GroupId,
    pub range: &'a Claimed,
    pub times: ReceiveTimes,
    pub offset: Offset,
    pub stored_at: DateTime<Utc>,
    pub frame: Frame<'a>,
}

impl<'a> Leased<'a> {
    /// Describes the message. Its payload is not decrypted.
    pub fn received(&self) -> Received<'a> {
        let Envelope { attributes, sent_ms, redriven } = Envelope::read(self.frame.headers);
        let (range, first_here) = (self.range, self.times.first_micros / 1000);
        Received {
            queue: self.queue.id,
            id: self.frame.id,
            partition: &range.name,
            payload: self.frame.payload.into(),
            producer_sub: self.frame.producer_sub,
            transaction_id: self.frame.transaction_id,
            attributes,
            sent_ms: sent_ms.unwrap_or(self.stored_at.timestamp_millis()).min(first_here),
            first_received_ms: redriven.as_ref().map_or(first_here, |earlier| earlier.first_received_ms),
            receives: redriven.as_ref().map_or(0, |earlier| earlier.receives).saturating_add(range.attempt.into()),
            source: redriven.map(|earlier| earlier.source),
            receipt: Receipt {
                partition: range.partition,
                offset: self.offset,
                lease: range.lease_id,
                received_micros: self.times.now_micros,
            },
        }
    }

    /// Returns `None` unless the message returns to a queue that has had it. Its copy is then a replay for SQS alone,
    /// because the queue's other groups have their own position.
    fn lineage_in(&self, target: &Queue, how: Forwarding) -> Option<Lineage> {
        let first_offset = if target.id == self.queue.id {
            Some(self.offset.0)
        } else {
            let redriven = Envelope::read(self.frame.headers).redriven;
            redriven.filter(|redriven| how == Forwarding::AsNew && redriven.source == target.name)?.offset
        };
        Some(Lineage { first_offset, ..Lineage::default() })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// The message keeps its id, times and receive count, and records its source.
    Redrive,
    /// The message counts as newly sent.
    AsNew,
}

impl Receipts {
    /// Returns how many messages were moved. The others have lost their lease, or the cached `target` is outdated.
    pub(in crate::broker::sqs) async fn forward(
        &self,
        messages: &[Leased<'_>],
        target: &Queue,
        how: Forwarding,
        held: &Held,
        activity: &Activity,
    ) -> BrokerResult<u64> {
        let missing_key = |queue: &Queue| {
            self.encryption.report_missing_key(queue.qualified_name());
            BrokerError::MissingKey
        };
        if target.options.encryption_enabled && !self.encryption.has_key() {
            return Err(missing_key(target));
        }
        let mut entries = Vec::with_capacity(messages.len());
        for message in messages {
            let Leased { queue, group, range, offset, frame, .. } = message;
            let Received { attributes, sent_ms, receives, first_received_ms, .. } = message.received();
            let payload = self.encryption.plain(frame.encrypted, queue.qualified_name(), frame.payload);
            let payload = payload.map_err(|_| missing_key(queue))?;
            let (id, transaction_id, envelope) = match how {
                Forwarding::AsNew => (Uuid::now_v7(), None, Envelope { attributes, ..Envelope::default() }),
                Forwarding::Redrive => {
                    let redriven = Some(Redriven {
                        source: queue.name.clone(),
                        receives,
                        first_received_ms,
                        offset: Some(offset.0),
                    });
                    (
                        frame.id,
                        Some(Uuid::now_v7().to_string()),
                        Envelope { attributes, sent_ms: Some(sent_ms), redriven },
                    )
                }
            };
            let (mut headers, lineage) = (envelope.write(frame.headers), message.lineage_in(target, how));
            if lineage.is_some() {
                let replay = Headers::of_replay(headers.as_deref(), &frame.id.to_string(), Some(QUEUE_MODE_GROUP));
                headers = Some(replay.into_string());
            }
            let copy = Frame {
                id,
                transaction_id: transaction_id.as_deref(),
                payload: &payload,
                // A payload that was decrypted is encrypted again, whatever the options of the target.
                encrypted: matches!(payload, Cow::Owned(_)),
                headers: headers.as_deref(),
                ..frame.clone()
            };
            let key = DeliveryKey {
                partition: range.partition,
                group: *group,
                log_offset: offset.0,
                lease_id: range.lease_id.0,
            };
            let finish = DeliveryChanges {
                actions: vec![(key, Action::Finish)],
                is_awaited: true,
                ..DeliveryChanges::default()
            };
            entries.push(self.entry(target, &range.name, copy, Condition::Replaces(finish, lineage))?);
        }
        let outcomes = self.append(target, entries, held).await?;
        let moved = outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Stored(_))).count() as u64;
        if how == Forwarding::Redrive {
            metrics::counter!(crate::metrics::DEAD_LETTERS).increment(moved);
            messages.iter().take(1).for_each(|message| activity.dead_lettered(message.group, moved));
        }
        activity.stored(target.id, moved);
        messages.iter().take(1).for_each(|message| activity.touched(message.queue.id));
        Ok(moved)
    }
}
