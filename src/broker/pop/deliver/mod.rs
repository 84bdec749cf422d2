//! Turns a pop's leases into its response: reads the messages, gives back those that it cannot deliver, and then
//! registers the lease, or acknowledges it for an `autoAck` pop.
//!
//! Only the read shows which messages match the group's filter (`filtering.rs`), are hidden from the group (`skipping.rs`), must wait for earlier ones
//! (`follow_ups.rs`), do not fit into the response, or cannot be decrypted.

mod filtering;
mod setbacks;
mod skipping;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::claim::Claims;
use super::delivery::{self, ClaimedSpan, Delivered};
use super::follow_ups::{Deliverable, FollowUpChecks, has_follow_ups};
use super::request::{PopRequest, Scope};
use super::response::PopDelivery;
use crate::broker::ack::coverage::Hit;
use crate::broker::ack::fusion::Flushed;
use crate::broker::ack::outcome::Change;
use crate::broker::ack::pacing::BatchTracker;
use crate::broker::ack::registry::unordered::MessagesGrant;
use crate::broker::ack::undelivered::{LeaseReturns, Spent, Undelivered};
use crate::broker::ack::unordered::Unordered;
use crate::broker::ack::{AckPipeline, Fingerprint, LeaseGrant, Release};
use crate::broker::catalog::holders::Holders;
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::reads::{Reads, Segments};
use crate::broker::ready::ReadyIndex;
use crate::ids::{GroupId, Offset};
use crate::store::cursors::acks::advances::PositionalAdvance;
use crate::store::cursors::claims::leases::LeaseList;
use crate::store::messages::segments::Span;
use crate::store::unordered::leases::Unacked;
use crate::store::{Store, StoreError};
use filtering::Filtered;
pub use filtering::Filtering;
pub use setbacks::SetbackReads;
pub use skipping::Skipping;

/// A long SQS receive waits this long before it fails, because its consumer polls again immediately.
const RECEIVE_DELAY: Duration = Duration::from_secs(1);

/// Reads the messages that a pop has leased, and builds its delivery.
#[derive(Clone, Debug)]
pub struct Deliverer {
    pub store: Store,
    pub ready: ReadyIndex,
    /// Reads the leased messages from the cache or the database.
    pub reads: Reads,
    pub encryption: Encryption,
    /// The memory budget for responses.
    pub memory: Memory,
    /// Keeps the granted leases in its registry, to speed up their acks.
    pub ack: AckPipeline,
    pub pacing: BatchTracker,
    pub holders: Holders,
    pub setbacks: SetbackReads,
    pub follow_up_checks: FollowUpChecks,
    /// A dead letter can be replayed for only one consumer group. This moves the other groups' cursors past such
    /// messages.
    pub skipping: Skipping,
    pub filtering: Filtering,
    /// Releases the leased partitions from which nothing is delivered.
    pub lease_returns: LeaseReturns,
    /// Releases the leased messages of unordered queues that are not delivered.
    pub unordered: Unordered,
}

/// The result of reading the messages that a pop has leased.
pub enum Served {
    Messages(PopDelivery),
    Nothing,
    /// All the messages were replayed dead letters meant for other consumer groups, wait for earlier ones or cannot
    /// be decrypted, or an `autoAck` pop has lost its lease. The pop tries again.
    Skipped,
    /// No message matched the group's filter. The pop tries again.
    Filtered,
    /// The cached filter of this group is outdated.
    Outdated(GroupId),
}

impl Deliverer {
    /// Reads the leased messages and builds the delivery. Returns [`Served::Nothing`] if nothing was leased, or if
    /// retention has deleted the messages since.
    pub async fn serve(&self, request: &PopRequest, mut claims: Claims) -> BrokerResult<Served> {
        if !claims.spent.is_empty() {
            let spent = std::mem::take(&mut claims.spent);
            let mut served = Box::pin(self.serve(request, claims)).await;
            Box::pin(self.refund(spent, served.as_mut().ok())).await;
            return served;
        }
        let Some(first) = claims.spans.first() else { return Ok(Served::Nothing) };
        let is_unordered = first.claimed.lease_id.is_unordered();
        if !is_unordered {
            claims.drop_superseded();
        }
        let mut segments = None;
        if let Some(wanted) = claims.wanted.take() {
            match Box::pin(self.apply_filter(request, &mut claims, wanted)).await? {
                Filtered::Kept(kept) => segments = Some(kept),
                Filtered::Ended(served) => return Ok(served),
            }
        }
        if is_unordered {
            return Box::pin(self.serve_unordered(request, claims, segments)).await;
        }
        let (mut delivered, held, bytes) = self.read(request, std::mem::take(&mut claims.spans), segments).await?;
        let lacks_key = delivered.iter().any(|part| part.is_before_undecryptable);
        let may_skip = delivered.iter().any(|part| part.skipped.is_some() || part.has_replays);
        if may_skip && Box::pin(self.skipping.shorten_conflating(&mut delivered, &request.group)).await? {
            claims.spans = delivered.into_iter().map(|part| part.span).collect();
            drop(held);
            return Box::pin(self.serve(request, claims)).await;
        }
        let has_skipped = may_skip && delivered.iter().any(|part| part.skipped.is_some());
        // Reserve the response's memory before an `autoAck` commit, after which a failure would lose the messages.
        let held = self.reserve_response(held, bytes + delivery::response_bytes(&delivered, &request.group)).await?;
        if has_skipped || delivered.iter().any(|part| part.end != Some(part.span.claimed.last)) {
            Box::pin(self.skipping.skip(&delivered)).await?;
            Box::pin(self.shrink_leases(&delivered)).await?;
        }
        let leased = delivered.len();
        delivered.retain(|part| part.end.is_some());
        if has_follow_ups(&delivered) {
            Box::pin(self.follow_up_checks.check(&self.ack, request, &mut delivered, &mut Deliverable::new())).await?;
        }
        let Some(lease) = delivered.first().map(|part| part.span.claimed.lease_id) else {
            if lacks_key {
                return Box::pin(without_key(request)).await;
            }
            return Ok(if has_skipped { Served::Skipped } else { Served::Nothing });
        };
        // The claims have listed every partition that they leased, and `queen.ack` insists on all that are listed.
        if lease.is_listed() && (claims.is_list_outdated || delivered.len() < leased) {
            let partitions = delivered.iter().map(|part| part.span.claimed.partition).collect();
            // Queues can have different lease durations. Use the longest, so that the lease can be extended while any
            // of its partitions is still leased.
            let seconds = delivered.iter().map(|part| request.lease_seconds_on(&part.span.queue.options));
            let seconds = seconds.max().unwrap_or_default();
            Box::pin(self.store.record_leases(&[LeaseList { lease, partitions, seconds }])).await?;
        }
        self.grant(request, delivered, claims.leases, held).await
    }

    /// Like [`Deliverer::serve`], but each message has its own lease, so any of them can leave the delivery.
    async fn serve_unordered(
        &self,
        request: &PopRequest,
        mut claims: Claims,
        mut segments: Option<Segments>,
    ) -> BrokerResult<Served> {
        let mut spans = std::mem::take(&mut claims.spans);
        let mut deliverable = Deliverable::new();
        let (mut delivered, held, bytes) = loop {
            let (mut delivered, held, bytes) = self.read(request, spans, segments.take()).await?;
            // The code below needs ranges without gaps. Each pass removes at least one message from them.
            if delivered.iter().any(|part| part.has_hidden) {
                drop(held);
                let leased = delivered.into_iter().map(|part| part.span).collect();
                spans = Box::pin(self.finish_hidden(leased, &request.group, true)).await?;
                continue;
            }
            if !has_follow_ups(&delivered) {
                break (delivered, held, bytes);
            }
            let check = self.follow_up_checks.check(&self.ack, request, &mut delivered, &mut deliverable);
            let waiting = Box::pin(check).await?;
            if waiting.is_empty() {
                break (delivered, held, bytes);
            }
            // Further follow-ups may now fit into the response, so the next pass checks again.
            spans = Vec::new();
            for Delivered { mut span, .. } in delivered {
                let (partition, first, last) = (span.claimed.partition, span.claimed.first, span.claimed.last);
                let own = waiting.range((partition, first)..=(partition, last));
                spans.extend(own.map(|(_, offset)| cut_out(&mut span, *offset)));
                spans.push(span);
            }
            spans.retain(|span| span.claimed.first <= span.claimed.last);
        };
        let lacks_key = delivered.iter().any(|part| part.is_before_undecryptable);
        if !delivered.iter().all(is_whole) {
            Box::pin(self.release_undelivered(&mut delivered)).await?;
        }
        if lacks_key && delivered.is_empty() {
            drop((held, claims));
            return Box::pin(without_key(request)).await;
        }
        let held = self.reserve_response(held, bytes + delivery::response_bytes(&delivered, &request.group)).await?;
        self.grant(request, delivered, claims.leases, held).await
    }

    /// Reads the segments of the leased messages, unless their claims have returned them.
    async fn fetch(&self, leased: &mut [ClaimedSpan], bytes_max: Option<usize>) -> BrokerResult<Segments> {
        let spans = delivery::spans(leased);
        let prefetched = leased.iter().any(|span| !span.claimed.segments.is_empty()).then(|| {
            let segments: Vec<_> = leased.iter_mut().map(|span| std::mem::take(&mut span.claimed.segments)).collect();
            self.reads.read_prefetched(&spans, &segments)
        });
        match prefetched.flatten() {
            Some(segments) => Ok(segments),
            None => self.reads.read(&spans, bytes_max).await,
        }
    }

    /// Extracts the leased messages, and reads their `segments` unless they are given. Also returns the memory that is held
    /// for the segments, and the size of those.
    ///
    /// A partition's messages end before the first that this broker cannot decrypt. The partition is then barred here
    /// for a few seconds, which leaves it to the brokers that have the key.
    async fn read(
        &self,
        request: &PopRequest,
        mut leased: Vec<ClaimedSpan>,
        segments: Option<Segments>,
    ) -> BrokerResult<(Vec<Delivered>, Option<Held>, usize)> {
        let Segments { by_span, held, bytes } = match segments {
            Some(segments) => segments,
            None => self.fetch(&mut leased, request.worker.bytes_max).await?,
        };
        let encrypted_bytes = if leased.iter().any(|span| span.queue.options.encryption_enabled) { bytes } else { 0 };
        let (bytes_max, asked) = (self.reads.bytes_max(), request.worker.bytes_max);
        let deliver = || delivery::deliver(leased, by_span, &request.group, bytes_max, asked, Some(&self.encryption));
        let mut delivered = long_work::on_bytes(encrypted_bytes, deliver)?;
        if delivered.iter().any(|part| part.has_replays) && Box::pin(self.skipping.find_hidden(&mut delivered)).await? {
            drop(held);
            let leased = delivered.into_iter().map(|part| part.span).collect();
            return Box::pin(self.read(request, leased, None)).await;
        }
        for Delivered { span, .. } in delivered.iter().filter(|part| part.is_before_undecryptable) {
            self.encryption.report_missing_key(span.queue.qualified_name());
            self.ready.bar(span.group, span.claimed.partition);
        }
        if asked.is_some() {
            self.record_sizes(&delivered, &request.group);
        }
        Ok((delivered, held, bytes))
    }

    /// Records the size of each group's messages, from which its next pops derive how many to lease.
    fn record_sizes(&self, delivered: &[Delivered], group_name: &str) {
        for parts in delivered.chunk_by(|a, b| a.span.group == b.span.group) {
            let messages = parts.iter().map(|part| part.hashes.len()).sum();
            if let Some(bytes) = delivery::response_bytes(parts, group_name).checked_div(messages)
                && let Some(group) = self.ready.groups.get(parts[0].span.group)
            {
                group.message_bytes.store(bytes, Ordering::Relaxed);
            }
        }
    }

    pub(in crate::broker) async fn reserve_response(&self, held: Option<Held>, bytes: usize) -> BrokerResult<Held> {
        match held {
            Some(held) => self.memory.cover(held, Purpose::Request, bytes).await,
            None => self.memory.take(Purpose::Request, bytes).await,
        }
    }

    /// Gives the messages to the consumer. No part of `delivered` may be empty.
    async fn grant(
        &self,
        request: &PopRequest,
        mut delivered: Vec<Delivered>,
        leases: Undelivered,
        held: Held,
    ) -> BrokerResult<Served> {
        let Some(first) = delivered.first() else { return Ok(Served::Skipped) };
        if request.auto_ack {
            return Box::pin(self.acknowledge(delivered, leases, held)).await;
        }
        let ((_, group, lease), length) = (first.span.lease(), lease_time(request, first));
        if request.wants_details {
            self.setbacks.add_to(&mut delivered).await?;
            delivered.iter_mut().for_each(|part| part.acks_may_wait = self.acks_may_wait(part));
        }
        if request.is_restricted {
            delivered.iter().for_each(|part| self.holders.remember(part.span.claimed.partition, &part.span.queue));
        }
        // Register the lease before the response is sent, or its ack could arrive first.
        if !lease.is_unordered() {
            self.register_batches(request, &delivered);
        } else if request.receive.is_none() {
            self.register_messages(request, &delivered);
        }
        if lease.is_paced() {
            let parts = delivered.iter().filter_map(|part| Some((*part.hashes.last()?, part.hashes.len() as i64)));
            let is_repeat = delivered.iter().all(|part| part.span.claimed.attempt > 1);
            self.pacing.delivered(lease, group, parts.collect(), length, is_repeat);
        }
        Ok(Served::Messages(PopDelivery { lease: Some(lease), delivered, leases, held, higher_priority: None }))
    }

    /// Decides `acksMayWait`, which lets a worker collect acks for a moment, so that they share a request. The decision uses
    /// only what is in memory. A wrong one delays a message by that moment, and never affects what is delivered.
    fn acks_may_wait(&self, part: &Delivered) -> bool {
        let (options, claimed) = (&part.span.queue.options, &part.span.claimed);
        // On an ordered queue, several messages in one lease also show that the partition is busy.
        let holds_up_nothing = claimed.lease_id.is_unordered()
            || (self.ready.groups.record_delivery(part.span.group, claimed.partition) && claimed.first == claimed.last);
        // Suspects and stuck partitions wait for the end of a redelivery.
        let is_redelivery = claimed.attempt > 1 || claimed.is_suspect;
        holds_up_nothing
            && !is_redelivery
            && !options.limits_groups()
            && !options.limits_partitions()
            && !is_awaited(part)
    }

    /// Adds the lease of an ordered queue to the lease registry.
    fn register_batches(&self, request: &PopRequest, delivered: &[Delivered]) {
        let group_name: Arc<str> = request.group.as_str().into();
        for part @ Delivered { span, hashes, end, .. } in delivered {
            let (true, Some(batch_end), Some(&last_id)) = (self.ack.wants_grants(), *end, hashes.last()) else {
                continue;
            };
            self.ack.granted(LeaseGrant {
                partition: span.claimed.partition,
                queue: span.queue.id,
                group: span.group,
                group_name: group_name.clone(),
                lease_id: span.claimed.lease_id,
                committed: span.claimed.committed,
                batch_end,
                expires: Instant::now() + lease_time(request, part),
                fingerprint: Fingerprint::of(hashes.iter().copied()),
                last_id,
                conflating: span.conflating,
            });
        }
    }

    /// Adds the lease of an unordered queue to the lease registry.
    fn register_messages(&self, request: &PopRequest, delivered: &[Delivered]) {
        let group_name: Arc<str> = request.group.as_str().into();
        for parts in delivered.chunk_by(|a, b| a.span.claimed.partition == b.span.claimed.partition) {
            let [first @ Delivered { span, .. }, ..] = parts else { continue };
            let count = parts.iter().map(|part| part.hashes.len()).sum();
            let mut offsets = HashMap::with_capacity_and_hasher(count, Default::default());
            for part in parts {
                offsets.extend(part.hashes.iter().copied().zip((part.span.claimed.first.0..).map(Offset)));
            }
            // A lease with a repeated transaction id is left to the slow path.
            if offsets.len() == count {
                self.ack.granted_messages(MessagesGrant {
                    partition: span.claimed.partition,
                    queue: span.queue.id,
                    group: span.group,
                    group_name: group_name.clone(),
                    lease: span.claimed.lease_id,
                    expires: Instant::now() + lease_time(request, first),
                    offsets,
                    is_awaited: parts.iter().any(is_awaited),
                });
            }
        }
    }

    /// Acknowledges the parts of an `autoAck` pop, and returns those whose lease was still valid. The pop delivers only
    /// what its own ack has certainly committed, and so delivers at most once (invariant I11).
    async fn acknowledge(
        &self,
        mut delivered: Vec<Delivered>,
        leases: Undelivered,
        held: Held,
    ) -> BrokerResult<Served> {
        let hits: Vec<Hit> = delivered.iter().map(ack_of).collect();
        let outcomes = self.ack.complete_batches(&hits).await;
        // Any doubt fails the whole pop, because a successful response tells the client that no message was lost.
        if outcomes.iter().any(|outcome| matches!(outcome, Flushed::InDoubt | Flushed::Failed)) {
            return Err(BrokerError::OutcomeUnknown);
        }
        let mut each = outcomes.iter();
        delivered.retain(|_| each.next() == Some(&Flushed::Committed));
        if delivered.is_empty() {
            if outcomes.contains(&Flushed::NoConnection) {
                return Err(StoreError::no_response("timed out waiting to acknowledge a pop").into());
            }
            // Release the leases now, so that the pop's next attempt finds the partitions.
            let lost = hits.iter().map(|hit| (hit.advance.partition, hit.advance.group, hit.advance.lease_id));
            Box::pin(self.lease_returns.release(&lost.collect::<Vec<_>>())).await?;
            leases.sent();
            return Ok(Served::Skipped);
        }
        if delivered.len() == hits.len() {
            leases.sent();
        }
        // The messages are now acknowledged, so an error here must not fail the pop.
        if delivered.iter().any(|part| part.skipped.is_some())
            && let Err(error) = Box::pin(self.skipping.skip(&delivered)).await
        {
            tracing::warn!(%error, "could not skip a message that was replayed for another group; will retry");
        }
        delivered.iter_mut().for_each(|part| part.span.claimed.attempt = 1);
        Ok(Served::Messages(PopDelivery {
            lease: None,
            delivered,
            leases: Undelivered::default(),
            held,
            higher_priority: None,
        }))
    }

    /// Shortens each lease to its last delivered message, and releases the leases of partitions from which nothing is
    /// delivered. Neither counts as an attempt.
    async fn shrink_leases(&self, delivered: &[Delivered]) -> BrokerResult<()> {
        let unread: Vec<_> = delivered.iter().filter(|part| part.end.is_none()).map(|part| part.span.lease()).collect();
        if !unread.is_empty() {
            self.lease_returns.release(&unread).await?;
            self.restore_turns(delivered);
        }
        for Delivered { span, end, .. } in delivered {
            if let Some(end) = end.filter(|end| *end != span.claimed.last) {
                let (partition, group, lease) = span.lease();
                self.store.shrink_lease(group, partition, lease, end).await?;
                // Record that the partition has more messages, so that they are offered as soon as the lease ends.
                self.ready.mark_for(group, partition);
            }
        }
        Ok(())
    }

    /// Finishes the leased messages that are hidden from the group, and returns the ranges between them. `is_charged`
    /// says that the lease has counted against the limits per partition.
    pub(in crate::broker) async fn finish_hidden(
        &self,
        leased: Vec<ClaimedSpan>,
        group: &str,
        is_charged: bool,
    ) -> BrokerResult<Vec<ClaimedSpan>> {
        let read = self.reads.read(&delivery::spans(&leased), None).await?;
        let (mut visible, mut hidden) = (Vec::new(), Vec::new());
        let mut cursors = BTreeMap::new();
        for (mut span, segments) in leased.into_iter().zip(&read.by_span) {
            let mut offsets = Vec::new();
            for (offset, frame) in
                segments.iter().flat_map(|segment| (segment.base_offset.0..).zip(segment.frames.iter()))
            {
                if (span.claimed.first.0..=span.claimed.last.0).contains(&offset)
                    && frame.is_ok_and(|frame| span.hides(Offset(offset), &frame, group))
                {
                    hidden.push(advance(&span, Offset(offset - 1), Offset(offset)));
                    offsets.push(offset);
                    visible.push(cut_out(&mut span, Offset(offset)));
                }
            }
            if !offsets.is_empty() {
                let ClaimedSpan { queue, claimed, .. } = &span;
                cursors.insert((claimed.partition, span.group), queue.options.limits_partitions());
                // A bulk replay for another group must not use up this group's rate.
                if is_charged && queue.options.max_rate_per_partition.0 > 0.0 {
                    self.store.refund_rate(claimed.partition, span.group, claimed.lease_id, &offsets).await?;
                }
            }
            visible.push(span);
        }
        if !hidden.is_empty() {
            self.store.finish_hidden(&hidden).await?;
        }
        // Other messages may wait for these, or for their slots and tokens.
        for (&(partition, group), &is_limited) in &cursors {
            let release = Some(if is_limited { Release::Redeliver } else { Release::acked(false) });
            self.ack.settled(partition, Change { group, holder: None, release });
        }
        visible.retain(|span| span.claimed.first <= span.claimed.last);
        Ok(visible)
    }

    /// Releases the messages that retention has deleted, that do not fit into the response, or that cannot be decrypted.
    async fn release_undelivered(&self, delivered: &mut Vec<Delivered>) -> BrokerResult<()> {
        let mut released = Vec::new();
        for part in delivered.iter_mut().filter(|part| !is_whole(part)) {
            let claimed = &mut part.span.claimed;
            let last = part.end.unwrap_or(claimed.last);
            let first = Offset(last.0 + 1 - part.hashes.len() as i64);
            for (first, last) in [(claimed.first, Offset(first.0 - 1)), (last.next(), claimed.last)] {
                released.extend(
                    (first <= last)
                        .then_some((claimed.lease_id, Some(Span { partition: claimed.partition, first, last }))),
                );
            }
            (claimed.first, claimed.last) = (first, last);
        }
        self.unordered.release(&released, Unacked::Undelivered).await?;
        self.restore_turns(delivered);
        delivered.retain(|part| part.end.is_some());
        Ok(())
    }

    /// Offers the released partitions that did not fit the response to the next pop. At the end of the list, a partition
    /// with large messages could lose its turn again and again.
    fn restore_turns(&self, delivered: &[Delivered]) {
        let partitions = delivered.chunk_by(|a, b| a.span.claimed.partition == b.span.claimed.partition);
        let unserved =
            partitions.filter(|parts| parts.iter().all(|part| part.end.is_none() && part.is_before_size_limit));
        let cursors: Vec<_> = unserved.map(|parts| (parts[0].span.group, parts[0].span.claimed.partition)).collect();
        self.ready.groups.restore_turns(&cursors);
    }

    /// Returns the `maxMessagesPerSecond` tokens of the messages that were leased and not delivered, because a pop pays
    /// before it reads. The other tokens stay with their leases, because the client may still disconnect. `served` is
    /// `None` if the pop has failed.
    async fn refund(&self, mut spent: Vec<Spent>, served: Option<&mut Served>) {
        let delivery = match served {
            Some(Served::Messages(delivery)) => Some(delivery),
            _ => None,
        };
        let delivered = delivery.as_ref().map(|delivery| delivery.delivered.as_slice()).unwrap_or_default();
        // The messages of an `autoAck` pop are consumed, whether or not the response arrives.
        let is_leased = delivery.as_ref().is_some_and(|delivery| delivery.lease.is_some());
        for tokens in &mut spent {
            let (group, partition) = (tokens.group, tokens.partition);
            let received: usize =
                delivered.iter().filter(|part| part.span.group == group).map(|part| part.hashes.len()).sum();
            let unused = tokens.messages - received as i64;
            tokens.messages = if is_leased { tokens.messages.min(received as i64) } else { 0 };
            if unused > 0 {
                match self.store.refund_tokens(group, unused).await {
                    // Another pop may have found no tokens meanwhile, and closed the group's gate.
                    Ok(()) => self.ready.released(group, partition, Release::Redeliver),
                    Err(error) => tracing::debug!(%error, "could not return unused tokens of maxMessagesPerSecond"),
                }
            }
        }
        if let Some(delivery) = delivery {
            delivery.leases.attach_tokens(spent);
        }
    }
}

/// Decides how a pop continues after it has leased only messages that it cannot decrypt, and has returned them.
async fn without_key(request: &PopRequest) -> BrokerResult<Served> {
    match request.scope {
        // A receive searches the database for partitions, so no bar would keep it from trying the same ones again.
        _ if request.receive.is_some() => {
            tokio::time::sleep(request.timeout.min(RECEIVE_DELAY)).await;
            Err(BrokerError::MissingKey)
        }
        Scope::Partition(..) if request.wants_details => Err(BrokerError::MissingKey),
        Scope::Partition(..) => Ok(Served::Nothing),
        Scope::Queue(_) | Scope::Labels(_) => Ok(Served::Skipped),
    }
}

fn lease_time(request: &PopRequest, part: &Delivered) -> Duration {
    Duration::from_secs(request.lease_seconds_on(&part.span.queue.options).unsigned_abs())
}

/// Whether pops may wait for the ack of these messages: for their slots, for the end of a last delivery, or in a chain
/// of follow-ups. Other acks reach the waiting pops up to half a second later.
fn is_awaited(Delivered { span, follow_ups, .. }: &Delivered) -> bool {
    span.queue.options.has_slots() || span.claimed.is_suspect && span.claimed.attempt > 1 || !follow_ups.is_empty()
}

/// Returns the part of `span` before `offset`, and leaves the part after it. Either may be empty.
fn cut_out(span: &mut ClaimedSpan, offset: Offset) -> ClaimedSpan {
    let mut before = span.clone();
    (before.claimed.last, span.claimed.first) = (Offset(offset.0 - 1), offset.next());
    before
}

fn is_whole(part: &Delivered) -> bool {
    part.hashes.len() as i64 == part.span.message_count()
}

/// Completes the offsets after `committed`, up to and including `batch_end`.
fn advance(span: &ClaimedSpan, committed: Offset, batch_end: Offset) -> PositionalAdvance {
    let (partition, group, lease_id) = span.lease();
    PositionalAdvance { partition, group, lease_id, committed, batch_end }
}

fn ack_of(part: &Delivered) -> Hit {
    let (claimed, is_ordered) = (&part.span.claimed, !part.span.claimed.lease_id.is_unordered());
    let committed = if is_ordered { claimed.committed } else { Offset(claimed.first.0 - 1) };
    let advance = advance(&part.span, committed, part.end.unwrap_or(claimed.last));
    Hit { advance, conflated: None, ends_lease: true, is_awaited: is_ordered || is_awaited(part) }
}
