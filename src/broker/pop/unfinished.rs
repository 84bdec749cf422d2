//! Tells a pop that has found nothing whether its group still has unfinished messages (`reportUnfinished`).
//!
//! The database decides. It reads a small queue whole, and of a larger one only the partitions that the ready index tracks.

use super::{PopPath, PopRequest, Scope};
use crate::broker::error::BrokerResult;
use crate::ids::{GroupId, QueueId};
use crate::store::inspect::progress::SAMPLE;

/// The number of queues that one statement samples.
pub(super) const QUEUES_MAX: usize = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unfinished {
    None,
    /// A message is leased, delayed or paused, or waits for a retry or a limit.
    Waiting,
    /// Another pop may soon find messages, because they are staged or the first scan is still running.
    Arriving,
}

impl Unfinished {
    pub fn name(self) -> &'static str {
        match self {
            Unfinished::None => "none",
            Unfinished::Waiting => "waiting",
            Unfinished::Arriving => "arriving",
        }
    }
}

impl PopPath {
    /// Looks for the messages that are in no partition yet. A long poll does so before it waits, so that a message that
    /// another broker stores meanwhile has time to reach the ready index.
    pub(super) async fn unstored(&self, request: &PopRequest) -> BrokerResult<Unfinished> {
        let tenant = request.scope.tenant();
        let queues = match &request.scope {
            Scope::Queue(queue) | Scope::Partition(queue, _) => vec![queue.name.clone()],
            Scope::Labels(labels) => self.store.awaited_queues(labels).await?,
        };
        Ok(if self.store.has_staged(tenant, &queues).await? {
            Unfinished::Arriving
        } else if self.store.has_delayed(tenant, &queues).await? {
            Unfinished::Waiting
        } else {
            Unfinished::None
        })
    }

    /// Adds the stored messages to the result of [`PopPath::unstored`].
    pub(super) async fn unfinished(&self, request: &PopRequest, unstored: Unfinished) -> BrokerResult<Unfinished> {
        let mut found = unstored;
        for queues in self.queue_ids(&request.scope).await?.chunks(QUEUES_MAX) {
            for sample in self.store.sample_queues(queues, &request.group).await? {
                if sample.has_unfinished {
                    found = found.max(Unfinished::Waiting);
                }
                if !sample.is_whole {
                    found = self.add_tracked(sample.queue, sample.group(), found).await?;
                }
            }
        }
        Ok(found)
    }

    async fn add_tracked(&self, queue: QueueId, group: Option<GroupId>, found: Unfinished) -> BrokerResult<Unfinished> {
        let Some(group) = group.map(|id| self.ready.group(queue, id)).filter(|group| group.is_scanned()) else {
            return Ok(Unfinished::Arriving);
        };
        if found != Unfinished::None {
            return Ok(found);
        }
        // Nearly every tracked partition is unfinished, so the first few usually spare the copy of a million ids.
        for limit in [SAMPLE as usize, usize::MAX] {
            let tracked = group.tracked(limit);
            for partitions in tracked.chunks(SAMPLE as usize) {
                if self.store.has_unfinished(group.id, partitions).await? {
                    return Ok(Unfinished::Waiting);
                }
            }
            if tracked.len() < limit {
                break;
            }
        }
        Ok(Unfinished::None)
    }

    /// Returns the existing queues from which a pop reads.
    pub(super) async fn queue_ids(&self, scope: &Scope) -> BrokerResult<Vec<QueueId>> {
        Ok(match scope {
            Scope::Queue(name) | Scope::Partition(name, _) => {
                self.queues.find(name.borrow()).await?.map(|queue| queue.id).into_iter().collect()
            }
            Scope::Labels(labels) => {
                let (namespace, task) = (labels.namespace.as_deref(), labels.task.as_deref());
                let queues = self.store.find_queues_by_label(labels.tenant, namespace, task).await?;
                queues.into_iter().map(|(id, _)| id).collect()
            }
        })
    }
}
