//! Builds a pop's result: reads its messages, and then registers their leases or acknowledges them (`autoAck`).

use std::sync::Arc;
use std::time::Duration;

use super::claim::Claims;
use super::delivery::{self, Delivered};
use super::follow_ups::{Deliverable, has_follow_ups};
use super::response::Served;
use super::span::ClaimedSpan;
use super::{Deliverer, PopDelivery, PopRequest, undecryptable};
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::BrokerResult;
use crate::broker::messages::reads::Segments;
use crate::store::cursors::claims::leases::LeaseList;

impl Deliverer {
    /// Reads the leased messages and builds the delivery. Returns [`Served::Nothing`] if nothing was leased, or if
    /// retention has deleted the messages since.
    pub(super) async fn serve(&self, request: &PopRequest, mut claims: Claims) -> BrokerResult<Served> {
        if !claims.spent.is_empty() {
            let spent = std::mem::take(&mut claims.spent);
            let mut served = Box::pin(self.serve(request, claims)).await;
            Box::pin(self.refund(spent, served.as_mut().ok())).await;
            return served;
        }
        if claims.spans.is_empty() {
            return Ok(Served::Nothing);
        }
        if claims.spans.first().is_some_and(|span| span.claimed.lease_id.is_unordered()) {
            return Box::pin(self.serve_unordered(request, claims)).await;
        }
        claims.drop_superseded();
        let Segments { by_span, held, bytes } = self.read(&mut claims.spans).await?;
        let mut delivered = self.extract(std::mem::take(&mut claims.spans), by_span, bytes, request)?;
        let lacks_key = delivered.iter().any(|part| part.is_before_undecryptable);
        let may_skip = delivered.iter().any(|part| part.skipped.is_some() || part.is_conflated_replay);
        if may_skip && Box::pin(self.skipping.shorten_conflating(&mut delivered, &request.group)).await? {
            claims.spans = delivered.into_iter().map(|part| part.span).collect();
            drop(held);
            return Box::pin(self.serve(request, claims)).await;
        }
        let has_skipped = may_skip && delivered.iter().any(|part| part.skipped.is_some());
        // Reserve the response's memory before an `autoAck` commit, after which a failure would lose the messages.
        let bytes = bytes + delivery::response_bytes(&delivered, &request.group);
        let held = self.reserve_response(held, bytes).await?;
        if has_skipped || delivered.iter().any(|part| part.shrunk().is_some()) {
            Box::pin(self.skipping.skip(&delivered)).await?;
            Box::pin(self.shrink_leases(&delivered)).await?;
        }
        let leased = delivered.len();
        delivered.retain(|part| part.end.is_some());
        if has_follow_ups(&delivered) {
            Box::pin(self.check_follow_ups(request, &mut delivered, &mut Deliverable::new())).await?;
        }
        let Some(first) = delivered.first() else {
            if lacks_key {
                return Box::pin(undecryptable::nothing_served(request)).await;
            }
            return Ok(if has_skipped { Served::Skipped } else { Served::Nothing });
        };
        if request.auto_ack {
            return Box::pin(self.acknowledge(delivered, claims.leases, held)).await;
        }
        let lease = first.span.claimed.lease_id;
        let seconds_of = |part: &Delivered| request.lease_seconds_on(&part.span.queue.options);
        // The claims have listed every partition that they leased, and `queen.ack` insists on all that are listed.
        if lease.is_listed() && (claims.is_list_outdated || delivered.len() < leased) {
            let partitions = delivered.iter().map(|part| part.span.claimed.partition).collect();
            // Queues can have different lease durations. Use the longest, so that the lease can be extended while any
            // of its partitions is still leased.
            let seconds = delivered.iter().map(seconds_of).max().unwrap_or_default();
            Box::pin(self.store.record_leases(&[LeaseList { lease, partitions, seconds }])).await?;
        }
        self.add_setbacks(request, &mut delivered).await?;
        let group: Arc<str> = request.group.as_str().into();
        for part in &delivered {
            self.grants.granted(&group, part, Duration::from_secs(seconds_of(part) as u64));
        }
        let leases = std::mem::take(&mut claims.leases);
        Ok(Served::Messages(PopDelivery { lease: Some(lease), delivered, leases, held, higher_priority: None }))
    }

    /// Reads the segments of leased ranges, unless their claims have returned them.
    pub(super) async fn read(&self, leased: &mut [ClaimedSpan]) -> BrokerResult<Segments> {
        let spans = delivery::spans(leased);
        if leased.iter().any(|span| !span.claimed.segments.is_empty()) {
            let prefetched: Vec<_> = leased.iter_mut().map(|span| std::mem::take(&mut span.claimed.segments)).collect();
            if let Some(segments) = self.reads.read_prefetched(&spans, &prefetched) {
                return Ok(segments);
            }
        }
        self.reads.read(&spans).await
    }

    pub(in crate::broker) async fn reserve_response(&self, held: Option<Held>, bytes: usize) -> BrokerResult<Held> {
        match held {
            Some(held) => self.memory.cover(held, Purpose::Request, bytes).await,
            None => self.memory.take(Purpose::Request, bytes).await,
        }
    }
}
