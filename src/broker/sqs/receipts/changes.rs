//! Deletes received messages and changes their visibility. A receipt names its row, so no actor is involved.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::sync::oneshot;

use super::{QUEUES_MAX, ReceiptChange, ReceiptOutcome, Receipts, unanswered, worker_of};
use crate::broker::ack::Release;
use crate::broker::ack::outcome::Change;
use crate::broker::ack::unordered::Unordered;
use crate::broker::activity::totals::Count;
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::batcher::{Batch, applies_to_each_job};
use crate::broker::error::BrokerResult;
use crate::ids::{GroupId, PartitionId, QUEUE_MODE_GROUP};
use crate::store::unordered::receipts::GroupChanges;
use crate::store::{StoreError, StoreResult};

/// The pauses before the changes of locked messages are tried again.
const LOCKED_WAITS_MS: [u64; 6] = [2, 10, 50, 200, 500, 1000];

#[derive(Debug)]
pub struct ChangeJob {
    group: GroupId,
    in_order: bool,
    /// Whether a deletion can make another message available.
    unblocks: bool,
    /// The queue's visibility timeout.
    lease_seconds: i32,
    changes: Vec<ReceiptChange>,
    reply: oneshot::Sender<Result<Vec<ReceiptOutcome>, Arc<StoreError>>>,
}

impl Receipts {
    pub(in crate::broker::sqs) async fn change(
        &self,
        queue: &Queue,
        group: GroupId,
        in_order: bool,
        changes: Vec<ReceiptChange>,
    ) -> BrokerResult<Vec<ReceiptOutcome>> {
        let mut outcomes = self.change_unlocked(queue, group, in_order, changes.clone()).await?;
        for wait in LOCKED_WAITS_MS {
            let locked: Vec<usize> =
                (0..outcomes.len()).filter(|nth| outcomes[*nth] == ReceiptOutcome::Locked).collect();
            if locked.is_empty() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(wait)).await;
            let again = locked.iter().map(|nth| changes[*nth]).collect();
            let again = self.change_unlocked(queue, group, in_order, again).await?;
            locked.into_iter().zip(again).for_each(|(nth, outcome)| outcomes[nth] = outcome);
        }
        Ok(outcomes)
    }

    async fn change_unlocked(
        &self,
        queue: &Queue,
        group: GroupId,
        in_order: bool,
        changes: Vec<ReceiptChange>,
    ) -> BrokerResult<Vec<ReceiptOutcome>> {
        let (reply, result) = oneshot::channel();
        let unblocks = in_order || queue.options.has_slots();
        let lease_seconds = queue.options.lease_time;
        worker_of(&self.changers, queue.id).submit(ChangeJob {
            group,
            in_order,
            unblocks,
            lease_seconds,
            changes,
            reply,
        })?;
        Ok(result.await.map_err(unanswered)??)
    }
}

#[derive(Clone, Debug)]
pub struct Changer {
    pub(super) unordered: Unordered,
}

impl Batch for Changer {
    type Job = ChangeJob;
    type State = ();
    const SPAN: &'static str = "flush of acks";
    const OVERLOADED: &'static str = "too many acks in progress";

    fn lingers((): &(), jobs: &[ChangeJob]) -> bool {
        jobs.len() > 1
    }

    fn state(&self) {}

    fn weight(job: &ChangeJob) -> usize {
        size_of_val(job.changes.as_slice())
    }

    async fn run(&self, (): &mut (), jobs: Vec<ChangeJob>) -> Vec<ChangeJob> {
        // Sorted, so that all brokers lock the groups' cursors in the same order.
        let mut by_group: BTreeMap<_, Vec<ChangeJob>> = BTreeMap::new();
        for job in jobs {
            by_group.entry((job.group, job.in_order)).or_default().push(job);
        }
        let mut groups = Vec::with_capacity(by_group.len());
        for (&(group, in_order), jobs) in &by_group {
            let changes = jobs.iter().flat_map(|job| &job.changes).copied().collect();
            groups.push(GroupChanges { group, in_order, changes });
        }
        match self.write(&groups).await {
            Err(error) if !applies_to_each_job(&error, groups.len()) => {
                let flushes: Vec<_> = groups
                    .into_iter()
                    .zip(by_group.into_values())
                    .map(|(group, jobs)| self.flush_alone(group, jobs))
                    .collect();
                stream::iter(flushes).buffer_unordered(QUEUES_MAX).count().await;
            }
            written => self.reply(by_group.into_values().flatten().collect(), written),
        }
        Vec::new()
    }
}

impl Changer {
    async fn flush_alone(&self, group: GroupChanges, jobs: Vec<ChangeJob>) {
        self.reply(jobs, self.write(&[group]).await);
    }

    fn reply(&self, jobs: Vec<ChangeJob>, written: StoreResult<Vec<ReceiptOutcome>>) {
        let mut outcomes = match written {
            Ok(outcomes) => outcomes.into_iter(),
            Err(error) => {
                let error = Arc::new(error);
                return jobs.into_iter().for_each(|job| drop(job.reply.send(Err(error.clone()))));
            }
        };
        let Unordered { ack, activity, .. } = &self.unordered;
        let mut announced: HashSet<(PartitionId, GroupId, Release)> = HashSet::new();
        for job in jobs {
            let own: Vec<ReceiptOutcome> = outcomes.by_ref().take(job.changes.len()).collect();
            let (group, mut deleted) = (job.group, 0);
            for (change, _) in job.changes.iter().zip(&own).filter(|(_, outcome)| **outcome == ReceiptOutcome::Applied)
            {
                let partition = change.receipt.partition;
                deleted += u64::from(change.visibility_seconds.is_none());
                let release = match change.visibility_seconds {
                    None => Release::acked(job.unblocks),
                    Some(0) => Release::Redeliver,
                    Some(_) => Release::POSTPONED,
                };
                if announced.insert((partition, group, release)) {
                    ack.settled(partition, Change { group, holder: None, release: Some(release) });
                }
            }
            for (change, outcome) in job.changes.iter().zip(&own) {
                if is_late(change, *outcome, job.lease_seconds) {
                    ack.consumers().late_acks(change.receipt.partition, QUEUE_MODE_GROUP, 1);
                }
            }
            if deleted > 0 {
                activity.count(Count::AckRequests, 1);
                activity.count(Count::AckSuccess, deleted);
                activity.acked(group, deleted, 0);
                ack.count_completed(deleted);
            }
            let _ = job.reply.send(Ok(own));
        }
    }

    async fn write(&self, groups: &[GroupChanges]) -> StoreResult<Vec<ReceiptOutcome>> {
        let store = &self.unordered.store;
        let outcomes = match store.change_received(groups).await {
            Err(error) if error.is_conflict() || (error.is_lock_timeout() && groups.len() == 1) => {
                store.change_received(groups).await?
            }
            outcomes => outcomes?,
        };
        if outcomes.contains(&ReceiptOutcome::Gone) {
            // This may confirm an earlier deletion whose response was lost.
            store.await_standby().await?;
        }
        Ok(outcomes)
    }
}

/// Whether a deletion had no effect because its job outlasted the visibility timeout. A standard queue accepts an outdated
/// receipt, so there it is the deletion after the job's second run that finds the message gone.
fn is_late(change: &ReceiptChange, outcome: ReceiptOutcome, lease_seconds: i32) -> bool {
    let age_micros = || chrono::Utc::now().timestamp_micros().saturating_sub(change.receipt.received_micros);
    let is_too_slow = outcome == ReceiptOutcome::Gone && age_micros() > i64::from(lease_seconds) * 1_000_000;
    (outcome == ReceiptOutcome::Expired || is_too_slow) && change.visibility_seconds.is_none()
}
