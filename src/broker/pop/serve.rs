//! Builds a pop's result: reads its messages, and then registers their leases or commits the `autoAck` transaction.

use std::sync::Arc;
use std::time::Duration;

use super::claim::Claims;
use super::delivery::{self, Delivered};
use super::response::Served;
use super::shrinking::ends_by_group;
use super::{Deliverer, PopDelivery, PopRequest};
use crate::broker::ack::undelivered::Undelivered;
use crate::broker::catalog::queues;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::BrokerResult;
use crate::broker::messages::reads::Segments;
use crate::ids::{LeaseId, PartitionId};
use crate::store::pop::auto_ack::{AutoAckTx, LeaseList};

impl Deliverer {
    /// Reads the leased messages and builds the delivery. Returns [`Served::Nothing`] if nothing was leased, or if
    /// retention has deleted the messages since.
    pub(super) async fn serve(
        &self,
        request: &PopRequest,
        mut claims: Claims<'_>,
        mut auto: Option<AutoAckTx>,
        shared_lease_id: Option<LeaseId>,
    ) -> BrokerResult<Served> {
        if claims.spans.is_empty() {
            // Record that the partitions had nothing to deliver. Otherwise an `autoAck` pop would retry the same
            // partitions forever.
            claims.settle();
            return Ok(Served::Nothing);
        }
        if claims.spans.first().is_some_and(|span| span.claimed.lease_id.is_unordered()) {
            // A pop by label may have begun a transaction for an ordered queue that had no messages.
            drop(auto);
            claims.settle();
            return Box::pin(self.serve_unordered(request, claims)).await;
        }
        claims.drop_superseded();
        let spans = delivery::spans(&claims.spans);
        let Segments { by_span, held, bytes } = self.reads.read(&spans, auto.as_mut()).await?;
        let mut delivered =
            delivery::deliver(std::mem::take(&mut claims.spans), by_span, &request.group, self.reads.bytes_max())?;
        let has_skipped = delivered.iter().any(|part| part.skipped.is_some());
        if has_skipped && Box::pin(self.skipping.shorten_conflating(&mut delivered, &request.group)).await? {
            claims.spans = delivered.into_iter().map(|part| part.span).collect();
            drop(held);
            return Box::pin(self.serve(request, claims, auto, shared_lease_id)).await;
        }
        // Reserve the response's memory before an `autoAck` commit, after which a failure would lose the messages.
        let bytes = bytes + delivery::response_bytes(&delivered, &request.group);
        let held = self.reserve_response(held, bytes).await?;
        match auto {
            Some(tx) => Box::pin(self.commit_auto_ack(tx, &delivered, &mut claims)).await?,
            None if has_skipped || delivered.iter().any(|part| part.shrunk().is_some()) => {
                Box::pin(self.skipping.skip(&delivered)).await?;
                Box::pin(self.shrink_leases(&delivered)).await?;
            }
            None => {}
        }
        delivered.retain(|part| part.end.is_some());
        let Some(first) = delivered.first() else {
            return Ok(if has_skipped { Served::Skipped } else { Served::Nothing });
        };
        if request.auto_ack {
            return Ok(Served::Messages(PopDelivery { lease: None, delivered, leases: Undelivered::default(), held }));
        }
        let lease = shared_lease_id.unwrap_or(first.span.claimed.lease_id);
        let seconds_of = |part: &Delivered| queues::lease_seconds(request.lease_seconds, &part.span.queue.options);
        if shared_lease_id.is_some() {
            let partitions: Vec<PartitionId> = delivered.iter().map(|d| d.span.claimed.partition).collect();
            // Queues can have different lease durations. Use the longest, so that the lease can be extended while any
            // of its partitions is still leased.
            let seconds = delivered.iter().map(seconds_of).max().unwrap_or_default();
            self.lease_lists.record(LeaseList { lease, partitions, seconds }).await?;
        }
        let group: Arc<str> = request.group.as_str().into();
        for part in &delivered {
            self.grants.granted(&group, part, Duration::from_secs(seconds_of(part) as u64));
        }
        let leases = std::mem::take(&mut claims.leases);
        Ok(Served::Messages(PopDelivery { lease: Some(lease), delivered, leases, held }))
    }

    pub(in crate::broker) async fn reserve_response(&self, held: Option<Held>, bytes: usize) -> BrokerResult<Held> {
        match held {
            Some(held) => self.memory.cover(held, Purpose::Request, bytes).await,
            None => self.memory.take(Purpose::Request, bytes).await,
        }
    }

    /// Moves the cursors of an `autoAck` pop to its last delivered messages, and commits.
    async fn commit_auto_ack(
        &self,
        mut tx: AutoAckTx,
        delivered: &[Delivered],
        claims: &mut Claims<'_>,
    ) -> BrokerResult<()> {
        for (group, ends) in ends_by_group(delivered) {
            tx.shrink(group, &ends).await?;
        }
        tx.commit().await?;
        // The messages are now acknowledged, so an error here must not fail the pop.
        if let Err(error) = self.skipping.skip(delivered).await {
            tracing::warn!(%error, "could not skip a message that was replayed for another group; will retry");
        }
        claims.settle();
        for part in delivered.iter().filter(|d| d.shrunk().is_some()) {
            self.ready.mark_for(part.span.group, part.span.claimed.partition);
        }
        Ok(())
    }
}
