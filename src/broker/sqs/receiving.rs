//! What a receive adds to a pop: its request, the details of its messages, and the redrive of those received too often.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::receipts::{Forwarding, Leased, Receipts};
use crate::broker::activity::counters::Activity;
use crate::broker::catalog::groups::Subscription;
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::Limits;
use crate::broker::messages::reads::Segments;
use crate::broker::pop::delivery::{self, ClaimedSpan, Delivered};
use crate::broker::pop::{Delegated, Deliverer, PopRequest, ReceiveRules, Receiver, Scope, Sizes};
use crate::broker::pop::{Take, Takes, Took};
use crate::ids::{Offset, QUEUE_MODE_GROUP, QueueName};
use crate::store::unordered::leases::Unacked;
use crate::store::unordered::takes::Receiving;

/// How often a receive tries again after it has only redriven messages.
const RETRIES_MAX: u32 = 50;
/// The pauses of a receive that has found only a due timer. Together they outlast the default polling interval of timers.
const TIMER_WAITS_MS: [u64; 8] = [5, 10, 20, 40, 80, 160, 320, 640];

impl PopRequest {
    /// A receive of up to `batch` messages for the default group.
    pub fn receive(
        queue: QueueName,
        rules: ReceiveRules,
        batch: i64,
        wait: Duration,
        by: Option<Arc<str>>,
    ) -> PopRequest {
        PopRequest {
            scope: Scope::Queue(queue),
            group: QUEUE_MODE_GROUP.to_owned(),
            by,
            is_restricted: false,
            sizes: Sizes { batch, partitions: Some(batch) },
            delegated: Delegated::default(),
            auto_ack: false,
            wait: !wait.is_zero(),
            timeout: wait,
            lease_seconds: Some(rules.visibility_seconds.into()),
            subscription: Subscription { mode: None, from: None },
            conflation: None,
            filter: None,
            wants_details: false,
            fallback_deliveries_max: 0,
            low_priority_batch: None,
            worker: Default::default(),
            receive: Some(Box::new(rules)),
        }
    }
}

/// Lists the messages of ranges that contain no hidden message.
pub(super) fn leased(delivered: &[Delivered]) -> impl Iterator<Item = Leased<'_>> {
    delivered.iter().flat_map(|part| {
        let ClaimedSpan { queue, group, claimed, times, .. } = &part.span;
        let first = part.end.unwrap_or(claimed.last).0 + 1 - part.hashes.len() as i64;
        let frames = part.runs.iter().flat_map(|run| run.messages().map(|frame| (run.created_at, frame)));
        (first..).map(Offset).zip(frames).map(move |(offset, (stored_at, frame))| Leased {
            queue,
            group: *group,
            range: claimed,
            times: *times,
            offset,
            stored_at,
            frame,
        })
    })
}

/// A native push or pop can re-create a deleted target. No receive could reach messages there, so it counts as missing.
pub(super) async fn forwarding_target(
    queues: &QueueDirectory,
    source: &Queue,
    name: &str,
) -> BrokerResult<Option<Queue>> {
    let target = queues.find(QueueName { tenant: source.tenant, name }).await?;
    Ok(target.filter(|target| target.profile.0.is_some()))
}

/// Leases the messages of receives, on behalf of the pop path.
#[derive(Debug)]
pub struct SqsReceiver {
    pub(in crate::broker) queues: QueueDirectory,
    pub(in crate::broker) limits: Limits,
    pub(in crate::broker) takes: Takes,
    pub(in crate::broker) deliverer: Deliverer,
    pub(in crate::broker) receipts: Receipts,
    pub(in crate::broker) activity: Arc<Activity>,
}

impl Receiver for SqsReceiver {
    fn receive<'a>(
        &'a self,
        take: Take,
        rules: &'a ReceiveRules,
        is_long_poll: bool,
    ) -> BoxFuture<'a, BrokerResult<Took>> {
        Box::pin(self.lease(take, rules, is_long_poll))
    }
}

impl SqsReceiver {
    /// Leases messages, and redrives those that were received too often.
    async fn lease(&self, mut take: Take, rules: &ReceiveRules, is_long_poll: bool) -> BrokerResult<Took> {
        let wanted = take.demand.messages;
        let mut took = self.receive_some(&take, rules, is_long_poll).await?;
        if !rules.in_order || rules.visibility_seconds == 0 || took.ranges.is_empty() {
            return Ok(took);
        }
        // In a large FIFO queue, the first candidates can be drained or blocked while later ones have messages.
        for _ in 1..wanted {
            let count: i64 = took.ranges.iter().map(|(range, _)| range.last.0 - range.first.0 + 1).sum();
            if count >= wanted || take.group.supply_and_demand().0 == 0 {
                break;
            }
            take.demand.messages = wanted - count;
            let more = self.receive_some(&take, rules, is_long_poll).await?;
            if more.ranges.is_empty() {
                break;
            }
            // If this statement was slow, it may have taken the timed-out messages of an earlier one again.
            took.ranges.retain(|(old, _)| more.ranges.iter().all(|(new, _)| new.partition != old.partition));
            took.ranges.extend(more.ranges);
            took.leases.add(more.leases);
        }
        Ok(took)
    }

    async fn receive_some(&self, take: &Take, rules: &ReceiveRules, is_long_poll: bool) -> BrokerResult<Took> {
        let queue = &take.queue;
        let profile = queue.profile.0.as_deref().filter(|_| rules.redrives);
        let mut timer_waits = TIMER_WAITS_MS.into_iter();
        for _ in 0..=RETRIES_MAX {
            let target = match profile.and_then(|profile| profile.dead_letter_queue.as_deref()) {
                Some(name) => forwarding_target(&self.queues, queue, name).await?,
                None => None,
            };
            let redrive = target.as_ref().zip(profile).map(|(target, profile)| (target.id, profile.receives_max));
            let receiving = Some(Receiving { in_order: rules.in_order, redrive, is_long_poll });
            let mut took = self.takes.take(Take { receiving, ..take.clone() }).await?;
            let has_redrives = !took.redrives.is_empty();
            if let Some(target) = target.as_ref().filter(|_| has_redrives) {
                let span = |(claimed, times)| ClaimedSpan::new(queue, take.group.id, claimed, times);
                let spans = took.redrives.drain(..).map(span).collect();
                Box::pin(self.redrive(spans, target)).await?;
            }
            if !took.ranges.is_empty() {
                return Ok(took);
            }
            if !has_redrives {
                let Some(wait) = timer_waits.next().filter(|_| took.is_timer_due) else { return Ok(took) };
                tokio::time::sleep(Duration::from_millis(wait)).await;
            }
        }
        Ok(Took::default())
    }

    /// Moves leased messages to `target`. If that fails, their short lease ends and a later receive finds them again.
    async fn redrive(&self, spans: Vec<ClaimedSpan>, target: &Queue) -> BrokerResult<()> {
        let spans = self.deliverer.finish_hidden(spans, QUEUE_MODE_GROUP, false).await?;
        let Some(lease) = spans.first().map(|span| span.claimed.lease_id) else { return Ok(()) };
        if !self.limits.disk().has_space_for_accepted().await {
            return Ok(());
        }
        let count: u64 = spans.iter().map(|span| span.claimed.last.0.abs_diff(span.claimed.first.0) + 1).sum();
        let Segments { by_span, held, bytes } = self.deliverer.reads.read(&delivery::spans(&spans), None).await?;
        let mut delivered =
            delivery::deliver(spans, by_span, QUEUE_MODE_GROUP, self.deliverer.reads.bytes_max(), None, None)?;
        // A message that was erased since the first read would shift the offsets of its neighbours.
        delivered.retain(|part| part.end == Some(Offset(part.span.claimed.first.0 + part.hashes.len() as i64 - 1)));
        let held = self
            .deliverer
            .reserve_response(held, bytes + delivery::response_bytes(&delivered, QUEUE_MODE_GROUP))
            .await?;
        let messages: Vec<Leased<'_>> = leased(&delivered).collect();
        match self.receipts.forward(&messages, target, Forwarding::Redrive, &held, &self.activity).await {
            // The target has changed, or the messages were too large for one read.
            Ok(moved) if moved < count => {
                self.queues.forget(target.qualified_name());
                self.deliverer.unordered.release(&[(lease, None)], Unacked::NotMoved).await?;
            }
            Ok(_) => {}
            // A message that can never be moved must not fail the receives of the others.
            Err(error @ (BrokerError::Failed(_) | BrokerError::MissingKey)) => {
                tracing::warn!(%error, target = target.name, "could not redrive messages; will retry")
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
