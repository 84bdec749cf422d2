//! The acks of queues with `ordered: false`, where each message has its own lease (`docs/internals/decisions/jobs.md`).
//!
//! - `acks.rs` handles ack requests. Completed acks that the partition's actor recognises go to ack fusion.
//! - [`plan`] decides all other acks, and those of transactions, from the lease's rows.
//!
//! The id of a lease shows which kind of queue it is on, so requests for ordered queues never come here.

mod acks;
pub mod named;
pub mod plan;
mod segments;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::ack::outcome::Change;
use crate::broker::ack::{AckPipeline, Release};
use crate::broker::activity::counters::Activity;
use crate::broker::concurrency::memory::Memory;
use crate::broker::error::BrokerResult;
use crate::broker::messages::encryption::Encryption;
use crate::ids::{GroupId, LeaseId, PartitionId};
use crate::store::Store;
use crate::store::messages::segments::Span;
use crate::store::unordered::changes::{Action, DeliveryChanges};
use crate::store::unordered::leases::{LeaseRead, Unacked};

/// Finishes and releases the leased messages of unordered queues. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Unordered {
    pub store: Store,
    pub ack: AckPipeline,
    pub encryption: Encryption,
    pub memory: Memory,
    pub activity: Arc<Activity>,
}

impl Unordered {
    /// Releases a range of each lease, or the whole lease, and wakes the pops that wait for the messages.
    pub async fn release(&self, parts: &[(LeaseId, Option<Span>)], why: Unacked) -> BrokerResult<()> {
        if !parts.is_empty() {
            for (partition, group) in self.store.release_messages(parts, why).await? {
                self.ack.settled(partition, Change { group, holder: None, release: Some(Release::Redeliver) });
            }
        }
        Ok(())
    }

    /// Dead-letters the messages that a pop has found to have reached `maxDeliveries`, and has put under `lease`. If
    /// this fails, that lease expires and another pop finds them again.
    pub async fn give_up(&self, lease: LeaseId) -> BrokerResult<()> {
        let messages = self.store.leased_messages(&[LeaseRead::whole(lease)]).await?;
        let mut rest = messages.as_slice();
        while let Some(first) = rest.first() {
            let plan = self.plan_exhausted(rest).await?;
            let changes = Arc::new(plan.changes);
            if self.ack.statements().change_deliveries(&changes).await?.is_none() {
                announcements(&changes).for_each(|(partition, change)| self.ack.settled(partition, change));
                let letters = changes.letters.len() as u64;
                metrics::counter!(crate::metrics::DEAD_LETTERS).increment(letters);
                for filed in &changes.letters {
                    // A pop by label leases for a group on each of its queues.
                    if let Some(message) = rest.iter().find(|message| message.key.partition == filed.partition) {
                        self.activity.dead_lettered(message.key.group, 1);
                    }
                }
                self.activity.touched(first.queue);
            }
            rest = &rest[changes.actions.len()..];
        }
        Ok(())
    }
}

/// Returns what to announce once `changes` may have committed: registered leases are outdated, and waits may have ended.
pub fn announcements(changes: &DeliveryChanges) -> impl Iterator<Item = (PartitionId, Change)> + use<> {
    // For each lease and partition, the shortest wait of a message that returns.
    let mut leases: BTreeMap<(PartitionId, GroupId, _), Option<Duration>> = BTreeMap::new();
    for (key, action) in &changes.actions {
        let wait = match *action {
            Action::Finish => None,
            Action::Postpone { wait, .. } | Action::HandBack { wait } => Some(wait),
            Action::Release => Some(Duration::ZERO),
        };
        let shortest = leases.entry((key.partition, key.group, key.lease_id)).or_default();
        *shortest = shortest.iter().copied().chain(wait).min();
    }
    let is_awaited = changes.is_awaited;
    leases.into_iter().map(move |((partition, group, lease), wait)| {
        let release = match wait.map(Release::after) {
            None => Release::acked(is_awaited),
            Some(Release::POSTPONED) if is_awaited => Release::ENDED,
            Some(release) => release,
        };
        (partition, Change { group, holder: Some(LeaseId(lease)), release: Some(release) })
    })
}
