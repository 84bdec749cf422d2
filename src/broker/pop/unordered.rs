//! Connects pops to unordered queues (`broker/unordered`).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use futures_util::future::BoxFuture;

use super::claim::{Budget, Claimer, Claims};
use super::delivery::{self, Delivered};
use super::follow_ups::{Deliverable, has_follow_ups};
use super::response::Served;
use super::source::Source;
use super::span::ClaimedSpan;
use super::{Deliverer, Leaser, PopDelivery, PopRequest, ReceiveRules, undecryptable};
use crate::broker::ack::Release;
use crate::broker::ack::outcome::Change;
use crate::broker::ack::registry::unordered::MessagesGrant;
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::reads::Segments;
use crate::broker::unordered::takes::{Take, Took};
use crate::ids::Offset;
use crate::store::cursors::acks::advances::{OnLocked, PositionalAdvance};
use crate::store::messages::segments::Span;
use crate::store::unordered::leases::Unacked;
use crate::store::unordered::takes::Demand;

/// Leases the messages of a pop that has [`ReceiveRules`]. It is implemented in `broker/sqs`, which builds on pops.
pub trait Receiver: Debug + Send + Sync {
    fn receive<'a>(
        &'a self,
        take: Take,
        rules: &'a ReceiveRules,
        is_long_poll: bool,
    ) -> BoxFuture<'a, BrokerResult<Took>>;
}

pub(super) fn conflation_refused(queue: &Queue) -> BrokerError {
    BrokerError::Invalid(format!("conflation needs an ordered queue, but {:?} has ordered: false", queue.name))
}

impl Leaser {
    pub(super) async fn take_unordered(
        &self,
        Source { request, queue, group }: Source<'_>,
        claimer: &Claimer<'_>,
        budget: &mut Budget,
        claims: &mut Claims,
    ) -> BrokerResult<()> {
        if claimer.conflating {
            return Err(conflation_refused(queue));
        }
        let lease = claims.spans.first().map(|span| span.claimed.lease_id);
        let demand = Demand {
            lease: lease.unwrap_or_else(|| {
                let lease = self.store.ids().unordered_lease();
                lease.paced_if(claimer.is_paced).detailed_if(claimer.is_detailed).auto_ack_if(request.auto_ack)
            }),
            seconds: request.receive.as_ref().map_or(claimer.lease_seconds, |rules| rules.visibility_seconds.into()),
            messages: budget.messages,
            partitions: budget.partitions,
            shares: 1,
            is_empty: lease.is_none(),
            fallback_deliveries_max: claimer.fallback_deliveries_max,
        };
        let took = loop {
            let is_last =
                group.is_scanned() || !Box::pin(self.ready.await_scan(group, claims.deadline.scan_wait())).await?;
            let take = Take {
                queue: queue.clone(),
                group: group.clone(),
                demand,
                is_shared: claimer.is_paced,
                receiving: None,
            };
            let took = match &request.receive {
                None => self.takes.take(take).await?,
                Some(rules) => self.receiver.receive(take, rules, request.wait).await?,
            };
            if is_last || took.is_stale || !took.ranges.is_empty() || !demand.is_empty {
                break took;
            }
        };
        if took.is_stale {
            self.queues.forget(queue.qualified_name());
            claims.gone = Some(group.id);
        }
        claims.leases.add(took.leases);
        for (claimed, times) in took.ranges {
            let span = ClaimedSpan { queue: queue.clone(), group: group.id, claimed, conflating: false, times };
            budget.spend(&span);
            claims.spans.push(span);
        }
        Ok(())
    }
}

impl Deliverer {
    /// Reads the leased messages and builds the delivery.
    pub(super) async fn serve_unordered(&self, request: &PopRequest, mut claims: Claims) -> BrokerResult<Served> {
        let (mut spans, mut may_hide) = (std::mem::take(&mut claims.spans), true);
        let mut deliverable = Deliverable::new();
        let (mut delivered, held, bytes) = loop {
            let Segments { by_span, held, bytes } = self.read(&mut spans).await?;
            let mut delivered = self.extract(spans, by_span, bytes, request)?;
            if !delivered.iter().all(is_whole) && std::mem::take(&mut may_hide) {
                drop(held);
                let leased = delivered.into_iter().map(|part| part.span).collect();
                spans = Box::pin(self.finish_hidden(leased, &request.group, true)).await?;
                continue;
            }
            if !has_follow_ups(&delivered) {
                break (delivered, held, bytes);
            }
            let waiting = Box::pin(self.check_follow_ups(request, &mut delivered, &mut deliverable)).await?;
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
            return Box::pin(undecryptable::nothing_served(request)).await;
        }
        let held = self.reserve_response(held, bytes + delivery::response_bytes(&delivered, &request.group)).await?;
        let Some(lease) = delivered.first().map(|part| part.span.claimed.lease_id) else { return Ok(Served::Skipped) };
        self.add_setbacks(request, &mut delivered).await?;
        let leases = std::mem::take(&mut claims.leases);
        if request.auto_ack {
            return Box::pin(self.acknowledge(delivered, leases, held)).await;
        }
        if request.receive.is_none() {
            self.register_leases(request, &delivered);
        }
        Ok(Served::Messages(PopDelivery { lease: Some(lease), delivered, leases, held, higher_priority: None }))
    }

    /// Finishes the leased messages that are hidden from the group, and returns the ranges between them. `is_charged`
    /// says that the lease has counted against the limits per partition.
    pub(in crate::broker) async fn finish_hidden(
        &self,
        leased: Vec<ClaimedSpan>,
        group: &str,
        is_charged: bool,
    ) -> BrokerResult<Vec<ClaimedSpan>> {
        let read = self.reads.read(&delivery::spans(&leased)).await?;
        let (mut visible, mut hidden) = (Vec::new(), Vec::new());
        let mut cursors = BTreeMap::new();
        for (mut span, segments) in leased.into_iter().zip(&read.by_span) {
            let mut offsets = Vec::new();
            for (offset, frame) in
                segments.iter().flat_map(|segment| (segment.base_offset.0..).zip(segment.frames.iter()))
            {
                if (span.claimed.first.0..=span.claimed.last.0).contains(&offset)
                    && frame.is_ok_and(|frame| !frame.is_for(group))
                {
                    hidden.push(PositionalAdvance {
                        committed: Offset(offset - 1),
                        batch_end: Offset(offset),
                        ..range_of(&span)
                    });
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
            self.store.finish_ranges(&hidden, OnLocked::Wait).await?;
        }
        // Other messages may wait for these, or for their slots and tokens.
        for (&(partition, group), &is_limited) in &cursors {
            let release = Some(if is_limited { Release::Redeliver } else { Release::acked(false) });
            self.unordered.ack.settled(partition, Change { group, holder: None, release });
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
        delivered.retain(|part| part.end.is_some());
        self.unordered.release(&released, Unacked::Undelivered).await
    }

    fn register_leases(&self, request: &PopRequest, delivered: &[Delivered]) {
        let group_name: Arc<str> = request.group.as_str().into();
        for parts in delivered.chunk_by(|a, b| a.span.claimed.partition == b.span.claimed.partition) {
            let Some(ClaimedSpan { queue, group, claimed, .. }) = parts.first().map(|part| &part.span) else {
                continue;
            };
            let count = parts.iter().map(|part| part.hashes.len()).sum();
            let mut offsets = HashMap::with_capacity_and_hasher(count, Default::default());
            for part in parts {
                offsets.extend(part.hashes.iter().copied().zip((part.span.claimed.first.0..).map(Offset)));
            }
            // A lease with a repeated transaction id is left to the slow path.
            if offsets.len() == count {
                let seconds = request.lease_seconds_on(&queue.options);
                self.unordered.ack.granted_messages(MessagesGrant {
                    partition: claimed.partition,
                    queue: queue.id,
                    group: *group,
                    group_name: group_name.clone(),
                    lease: claimed.lease_id,
                    expires: Instant::now() + Duration::from_secs(seconds.unsigned_abs()),
                    offsets,
                    is_awaited: parts.iter().any(is_awaited),
                });
            }
        }
    }
}

/// Whether pops may wait for the ack of these messages: for their slots, for the end of a last delivery, or in a chain
/// of follow-ups. Other acks reach the waiting pops up to half a second later.
pub(super) fn is_awaited(Delivered { span, follow_ups, .. }: &Delivered) -> bool {
    span.queue.options.has_slots() || span.claimed.is_suspect && span.claimed.attempt > 1 || !follow_ups.is_empty()
}

/// Returns the part of `span` before `offset`, and leaves the part after it. Either may be empty.
fn cut_out(span: &mut ClaimedSpan, offset: Offset) -> ClaimedSpan {
    let mut before = span.clone();
    (before.claimed.last, span.claimed.first) = (Offset(offset.0 - 1), offset.next());
    before
}

fn is_whole(part: &Delivered) -> bool {
    part.hashes.len() as i64 == part.span.claimed.last.0 - part.span.claimed.first.0 + 1
}

fn range_of(ClaimedSpan { group, claimed, .. }: &ClaimedSpan) -> PositionalAdvance {
    let (committed, batch_end) = (Offset(claimed.first.0 - 1), claimed.last);
    PositionalAdvance { partition: claimed.partition, group: *group, lease_id: claimed.lease_id, committed, batch_end }
}
