//! What a receive adds to a pop: its request, the details of its messages, and the redrive of those received too often.

use std::sync::Arc;
use std::time::Duration;

use super::delivery::{self, Delivered};
use super::span::ClaimedSpan;
use super::{Delegated, PopPath, PopRequest, Scope, Sizes};
use crate::broker::catalog::groups::Subscription;
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::reads::Segments;
use crate::broker::receipts::{Forwarding, Leased, ReceiveRules};
use crate::broker::unordered::takes::{Take, Took};
use crate::ids::{Offset, QUEUE_MODE_GROUP, QueueName};
use crate::store::unordered::takes::Receiving;

/// A receive that has only redriven messages, or has found a timer that is about to fire, tries again this many times.
const RETRIES_MAX: u32 = 50;
const TIMER_WAIT: Duration = Duration::from_millis(10);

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
            sizes: Sizes { batch, partitions: Some(batch) },
            delegated: Delegated::default(),
            auto_ack: false,
            wait: !wait.is_zero(),
            timeout: wait,
            lease_seconds: Some(rules.visibility_seconds.into()),
            subscription: Subscription { mode: None, from: None },
            conflation: None,
            receive: Some(Box::new(rules)),
        }
    }
}

/// Lists the messages of ranges that contain no hidden message.
pub(in crate::broker) fn leased(delivered: &[Delivered]) -> impl Iterator<Item = Leased<'_>> {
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

impl PopPath {
    /// Leases messages, and redrives those that were received too often.
    pub(super) async fn receive(&self, take: Take, rules: &ReceiveRules, is_long_poll: bool) -> BrokerResult<Took> {
        let queue = &take.queue;
        let target = match &rules.redrive {
            Some(redrive) => {
                self.queues.find(QueueName { name: redrive.target.as_str(), ..queue.qualified_name() }).await?
            }
            None => None,
        };
        let redrive =
            target.as_ref().zip(rules.redrive.as_ref()).map(|(target, redrive)| (target.id, redrive.receives_max));
        let receiving = Some(Receiving { in_order: rules.in_order, redrive, checks_timers: !is_long_poll });
        for _ in 0..=RETRIES_MAX {
            let mut took = self.takes.take(Take { receiving, ..take.clone() }).await?;
            let may_have_more = took.is_timer_due || !took.redrives.is_empty();
            if let Some(target) = target.as_ref().filter(|_| !took.redrives.is_empty()) {
                let span = |(claimed, times)| ClaimedSpan {
                    queue: queue.clone(),
                    group: take.group.id,
                    claimed,
                    conflating: false,
                    times,
                };
                let spans = took.redrives.drain(..).map(span).collect();
                self.redrive(spans, target).await?;
            }
            if !took.ranges.is_empty() || !may_have_more {
                return Ok(took);
            }
            if took.is_timer_due {
                tokio::time::sleep(TIMER_WAIT).await;
            }
        }
        Ok(Took::default())
    }

    /// Moves leased messages to `target`. If that fails, their short lease ends and a later receive finds them again.
    async fn redrive(&self, spans: Vec<ClaimedSpan>, target: &Queue) -> BrokerResult<()> {
        let spans = self.finish_hidden(spans, QUEUE_MODE_GROUP).await?;
        let Segments { by_span, held, bytes } = self.reads.read(&delivery::spans(&spans), None).await?;
        let mut delivered = delivery::deliver(spans, by_span, QUEUE_MODE_GROUP, self.reads.bytes_max())?;
        // A message that was erased since the first read would shift the offsets of its neighbours.
        delivered.retain(|part| part.end == Some(Offset(part.span.claimed.first.0 + part.hashes.len() as i64 - 1)));
        let held = self.reserve_response(held, bytes + delivery::response_bytes(&delivered, QUEUE_MODE_GROUP)).await?;
        let messages: Vec<Leased<'_>> = leased(&delivered).collect();
        match self.receipts.forward(&messages, target, Forwarding::Redrive, &held, &self.activity).await {
            Ok(moved) if moved < messages.len() as u64 => {
                self.queues.forget(target.qualified_name());
            }
            Ok(_) => {}
            // A message that can never be moved must not fail the receives of the others.
            Err(BrokerError::Failed(error)) => {
                tracing::warn!(%error, target = target.name, "could not redrive messages; will retry")
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
