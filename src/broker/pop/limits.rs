//! Leases messages from queues that are unordered, have a paused group, or limit their groups with `maxConcurrency` or
//! `maxMessagesPerSecond`.
//!
//! A pop reads what its group has left, leases at most that much, and then records it. If another broker has used the
//! allowance meanwhile, the pop releases its leases. No lock is held between these steps, and acks cost nothing extra.

use std::time::Duration;

use super::Leaser;
use super::claim::{Budget, Claimer, Claims, PAUSED_POLL_INTERVAL};
use super::source::Source;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::BrokerResult;
use crate::store::pop::auto_ack::AutoAckTx;

/// How often a group at `maxConcurrency` is checked. An ack ends the wait earlier, but an expiry does not.
const FULL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest wait for `maxMessagesPerSecond`, so that a high rate is delivered in batches.
const RATE_WAIT_MIN: Duration = Duration::from_millis(20);

impl Leaser {
    pub(super) async fn claim_within_limits<'a>(
        &self,
        source: Source<'_>,
        claimer: &Claimer<'a>,
        budget: &mut Budget,
        auto: &mut Option<AutoAckTx>,
        claims: &mut Claims<'a>,
    ) -> BrokerResult<()> {
        let Source { request, queue, group } = source;
        let wait = |duration| {
            self.ready.close_gate(group, duration);
            Ok(())
        };
        if queue.is_paused_for(&request.group) {
            return wait(PAUSED_POLL_INTERVAL);
        }
        if !queue.options.limits_groups() {
            return self.claim_from(source, claimer, budget, auto, claims).await;
        }
        // A pop that waited for the scan during its turn would keep long polls from timing out.
        if !group.is_scanned() && !self.ready.await_scan(group, claims.deadline.scan_wait()).await? {
            return Ok(());
        }
        // This broker's pops take turns, so that they do not compete for the same allowance.
        let _turn = with_lock_timeout(self.limited_groups.acquire(group.id)).await?;
        if self.ready.first_ready(group, 1, claims.deadline.scan_wait()).await?.is_empty() {
            claims.gone = claims.gone.or(group.is_gone().then_some(group.id));
            return Ok(());
        }
        let allowance = self.store.spend_allowance(group.id, &queue.options, &[], 0).await?;
        let mut allowed = *budget;
        if let Some(tokens) = allowance.tokens_left {
            if tokens < 1.0 {
                let seconds = (1.0 - tokens) / f64::from(queue.options.max_messages_per_second);
                return wait(Duration::try_from_secs_f64(seconds).unwrap_or_default().max(RATE_WAIT_MIN));
            }
            allowed.messages = allowed.messages.min(tokens as i64);
        }
        if let Some(slots) = allowance.slots_left {
            if slots < 1 {
                return wait(FULL_POLL_INTERVAL);
            }
            let counted = if queue.options.ordered { &mut allowed.partitions } else { &mut allowed.messages };
            *counted = slots.min(*counted);
        }
        let earlier = claims.spans.len();
        self.claim_from(source, claimer, &mut allowed, auto, claims).await?;
        let spans = claims.spans.get(earlier..).unwrap_or_default();
        if spans.is_empty() {
            return Ok(());
        }
        spans.iter().for_each(|span| budget.spend(span));
        let leases: Vec<_> = spans.iter().map(|span| (span.claimed.partition, span.claimed.lease_id)).collect();
        let messages = spans.iter().map(|span| span.claimed.last.0 - span.deliver_from().0 + 1).sum();
        if self.store.spend_allowance(group.id, &queue.options, &leases, messages).await?.is_exceeded() {
            // Dropping the claims releases their leases, and dropping the transaction rolls it back.
            (*claims, *auto, budget.messages) = (Claims::default(), None, 0);
            return wait(RATE_WAIT_MIN);
        }
        // The gate woke only this pop, and the allowance may have room for another.
        group.pass_on();
        Ok(())
    }

    async fn claim_from<'a>(
        &self,
        source: Source<'_>,
        claimer: &Claimer<'a>,
        budget: &mut Budget,
        auto: &mut Option<AutoAckTx>,
        claims: &mut Claims<'a>,
    ) -> BrokerResult<()> {
        if source.queue.options.ordered {
            Box::pin(claimer.claim_ready(source.queue, source.group, budget, auto, claims)).await
        } else {
            self.take_unordered(source, claimer, budget, claims).await
        }
    }
}
