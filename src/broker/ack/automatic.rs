//! The acks that `autoAck` pops make for themselves. A pop knows its offsets, so it needs no lease registry, and joins
//! the group commit directly.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::coverage::Hit;
use super::fusion::{AckShard, Covered, FlushPermit, Flushed, WaitingAdvance};
use super::{AckPipeline, Inner};
use crate::metrics::POP_CLAIM_WAIT_SECONDS;
use crate::store::cursors::acks::advances::OnLocked;

impl AckPipeline {
    /// Durably completes the batches of one pop, and returns the outcome of each.
    ///
    /// It never falls back to hash resolution, which cannot tell this pop's commit from another consumer's.
    pub(in crate::broker) async fn complete_batches(&self, hits: &[Hit]) -> Vec<Flushed> {
        let inner = &self.inner;
        let registry = inner.registry.as_ref().filter(|_| !inner.closing.load(Ordering::Acquire));
        // All batches go to one shard, so that they usually commit together.
        let mut outcomes = match registry.and_then(|registry| registry.shard(hits.first()?.advance.partition)) {
            Some(shard) => inner.flush_fused(shard, hits).await,
            None => vec![Flushed::Refused; hits.len()],
        };
        inner.flush_remaining(hits, &mut outcomes).await;
        outcomes
    }
}

impl Inner {
    async fn flush_fused(&self, shard: &Arc<AckShard>, hits: &[Hit]) -> Vec<Flushed> {
        let mut replies = Vec::with_capacity(hits.len());
        for hit in hits {
            let Some(permit) = self.acquire_timed(shard).await else { break };
            let (reply, receiver) = oneshot::channel();
            shard.push(WaitingAdvance { hit: *hit, reply, permit });
            replies.push(receiver);
        }
        let mut outcomes = vec![Flushed::NoConnection; hits.len()];
        for (outcome, reply) in outcomes.iter_mut().zip(replies) {
            *outcome = if let Ok(Covered::Flushed(_, flushed)) = reply.await { flushed } else { Flushed::InDoubt };
        }
        outcomes
    }

    async fn acquire_timed(&self, shard: &AckShard) -> Option<FlushPermit> {
        if let Some(permit) = shard.acquire_permit(self.checkout_timeout).now_or_never() {
            return permit;
        }
        let started = Instant::now();
        let permit = shard.acquire_permit(self.checkout_timeout).await;
        metrics::histogram!(POP_CLAIM_WAIT_SECONDS).record(started.elapsed().as_secs_f64());
        permit
    }

    /// Writes the batches that the group commit has left out, for example because their cursors seemed locked.
    async fn flush_remaining(&self, hits: &[Hit], outcomes: &mut [Flushed]) {
        let mut open: Vec<_> = hits.iter().zip(outcomes).collect();
        open.retain(|(_, outcome)| matches!(outcome, Flushed::Refused | Flushed::InDoubt));
        if open.is_empty() {
            return;
        }
        let advances: Vec<_> = open.iter().map(|(hit, _)| hit.advance).collect();
        let flushed = Box::pin(self.flusher.advance(&advances, OnLocked::Wait)).await;
        for ((hit, outcome), flushed) in open.into_iter().zip(flushed) {
            // Only a commit removes the doubt about an earlier write.
            if *outcome == Flushed::Refused || flushed == Flushed::Committed {
                *outcome = flushed;
            }
            if flushed == Flushed::Committed {
                self.listener.released(hit.advance.partition, hit.advance.group, hit.release());
            }
        }
    }
}
