//! Batched database lookups of queues and consumer groups that are not cached.
//!
//! When ten thousand consumers connect together, they share a few statements instead of each waiting for a connection.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use tokio::sync::oneshot;

use super::filter::Filter;
use super::label_changes::LabelChanges;
use super::staged_wait::{StagedWait, WAIT_MAX};
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds, retry_or_fail_jobs};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{QueueId, QueueName};
use crate::store::catalog::filters::StoredGroup;
use crate::store::catalog::groups::{Registration, StartAt};
use crate::store::catalog::queues::QueueRow;
use crate::store::catalog::subscriptions::QueueSubscription;
use crate::store::{Store, StoreError, StoreResult};

/// The maximum number of queued lookups. Further requests are rejected as overloaded.
const WAITING_MAX: usize = 100_000;
/// The maximum number of queue or group names in one batch of lookups, which takes a few hundred milliseconds. A high
/// limit lets waiting requests fail together in a database outage, instead of in many small batches.
const NAMES_MAX: usize = 4_096;
/// The number of batches that run concurrently.
const WORKERS: usize = 2;
/// The number of concurrent statements within a batch of group lookups. Each combination of group name and start
/// position needs its own statement.
const STATEMENTS: usize = 4;

type Reply<T> = oneshot::Sender<Result<T, Arc<StoreError>>>;

fn bounds() -> Bounds {
    Bounds { workers: WORKERS, waiting_max: WAITING_MAX, jobs_max: usize::MAX, weight_max: NAMES_MAX }
}

async fn receive<T>(receiver: oneshot::Receiver<Result<T, Arc<StoreError>>>) -> BrokerResult<T> {
    let dropped = |_| {
        BrokerError::Failed("the queue or group lookup ended without a result; the connection is still usable".into())
    };
    Ok(receiver.await.map_err(dropped)??)
}

/// Looks up queues in batches, and creates missing ones on request.
pub type QueueLookups = Batcher<FindQueues>;

/// The action that a lookup takes for a queue that does not exist.
#[derive(Debug)]
pub enum IfMissing {
    Skip,
    Create,
    /// Stores a subscription, so that the group is registered when the queue is created.
    Subscribe(QueueSubscription),
    /// Like `Create`, but only subscribes to a deleted SQS queue. A native queue would block its name for `CreateQueue`.
    CreateForPop(QueueSubscription),
}

/// One request's lookup of queues by name.
#[derive(Debug)]
pub struct QueueJob {
    names: Vec<QueueName>,
    if_missing: IfMissing,
    reply: Reply<Vec<Arc<QueueRow>>>,
}

/// Resolves all waiting queue lookups together.
#[derive(Debug)]
pub struct FindQueues {
    store: Store,
    label_changes: Arc<LabelChanges>,
}

impl QueueLookups {
    /// Creates the batcher. It reports new queues to `label_news`, for pops that select queues by their `namespace` or
    /// `task` option.
    pub fn over(store: &Store, label_news: &Arc<LabelChanges>) -> QueueLookups {
        Batcher::new(FindQueues { store: store.clone(), label_changes: label_news.clone() }, bounds())
    }

    /// Returns the named queues that exist or were created.
    pub async fn find(&self, names: Vec<QueueName>, if_missing: IfMissing) -> BrokerResult<Vec<Arc<QueueRow>>> {
        let (reply, receiver) = oneshot::channel();
        self.submit(QueueJob { names, if_missing, reply })?;
        receive(receiver).await
    }
}

impl Batch for FindQueues {
    type Job = QueueJob;
    type State = ();
    const SPAN: &'static str = "look-up of queues";
    const OVERLOADED: &'static str = "too many concurrent requests for new or uncached queues";

    fn state(&self) {}

    fn weight(job: &QueueJob) -> usize {
        job.names.len()
    }

    async fn run(&self, (): &mut (), jobs: Vec<QueueJob>) -> Vec<QueueJob> {
        match self.find(&jobs).await {
            Ok(found) => {
                for job in jobs {
                    let queues = job.names.iter().filter_map(|name| found.get(name).cloned()).collect();
                    // Sending fails if the client has disconnected, which is harmless.
                    let _ = job.reply.send(Ok(queues));
                }
            }
            Err(error) => {
                let alone = async |job| {
                    let found = self.find(std::slice::from_ref(&job)).await;
                    (job, found)
                };
                retry_or_fail_jobs(error, jobs, alone, |job, found| {
                    let _ = job.reply.send(found.map(|found| found.into_values().collect()));
                })
                .await;
            }
        }
        Vec::new()
    }
}

impl FindQueues {
    /// Returns the missing queues that the pops among `jobs` may create.
    async fn created_by_pops(
        &self,
        jobs: &[QueueJob],
        found: &HashMap<QueueName, Arc<QueueRow>>,
    ) -> StoreResult<Vec<QueueName>> {
        let mut names = Vec::new();
        for job in jobs {
            if let IfMissing::CreateForPop(subscription) = &job.if_missing
                && !found.contains_key(&subscription.queue)
            {
                names.push(subscription.queue.clone());
            }
        }
        if !names.is_empty() {
            let reserved: HashSet<QueueName> = self.store.deleted_sqs_queues(&names).await?.into_iter().collect();
            names.retain(|name| !reserved.contains(name));
        }
        Ok(names)
    }

    async fn find(&self, jobs: &[QueueJob]) -> StoreResult<HashMap<QueueName, Arc<QueueRow>>> {
        let by_name = |row: QueueRow| (row.qualified_name().to_owned(), Arc::new(row));
        let mut found: HashMap<QueueName, Arc<QueueRow>> = HashMap::new();
        let mut names: Vec<QueueName> = jobs.iter().flat_map(|job| job.names.iter().cloned()).collect();
        names.sort_unstable();
        names.dedup();
        // Create the missing queues and read them back. A concurrent request can delete them in between, so they are
        // created up to twice. The third iteration only reads.
        for attempt in 0..3 {
            found.extend(self.store.find_queues(&names).await?.into_iter().map(by_name));
            let creating = jobs.iter().filter(|job| matches!(job.if_missing, IfMissing::Create));
            names = creating.flat_map(|job| job.names.iter().cloned()).collect();
            names.retain(|name| !found.contains_key(name));
            names.extend(self.created_by_pops(jobs, &found).await?);
            names.sort_unstable();
            names.dedup();
            if names.is_empty() {
                break;
            }
            if attempt < 2 {
                self.store.create_queues(&names).await?;
                self.label_changes.changed();
            }
        }
        let subscriptions = jobs.iter().filter_map(|job| match &job.if_missing {
            IfMissing::Subscribe(subscription) | IfMissing::CreateForPop(subscription)
                if !found.contains_key(&subscription.queue) =>
            {
                Some(subscription)
            }
            _ => None,
        });
        let subscriptions: Vec<&QueueSubscription> = subscriptions.collect();
        if !subscriptions.is_empty() && self.store.subscribe_to_queues(&subscriptions).await? {
            names = subscriptions.iter().map(|subscription| subscription.queue.clone()).collect();
            found.extend(self.store.find_queues(&names).await?.into_iter().map(by_name));
        }
        Ok(found)
    }
}

/// Looks up consumer groups in batches, and registers those that are not registered yet.
pub type GroupLookups = Batcher<RegisterGroups>;

/// The result of looking up or registering a consumer group.
#[derive(Clone, Debug)]
pub struct ResolvedGroup {
    pub stored: StoredGroup,
    /// Whether this lookup inserted or updated the row. If so, a concurrent read of the group may be outdated.
    pub is_written: bool,
}

#[derive(Clone, Debug)]
struct GroupOutcome {
    group: ResolvedGroup,
    /// If the pop must wait for messages from `queen.push`, the id of the last one.
    staged_max: Option<i64>,
}

/// One request's lookup of a consumer group on a queue.
#[derive(Debug)]
pub struct GroupJob {
    queue: QueueId,
    name: String,
    want: Registration,
    filter: Option<Arc<Filter>>,
    /// Set if the pop has registered the group, and waits for the staged messages up to this id.
    staged_max: Option<i64>,
    reply: Reply<Option<GroupOutcome>>,
}

/// Resolves all waiting group lookups together.
#[derive(Debug)]
pub struct RegisterGroups {
    store: Store,
}

impl GroupLookups {
    pub fn over(store: &Store) -> GroupLookups {
        Batcher::new(RegisterGroups { store: store.clone() }, bounds())
    }

    /// Returns the group, registering it if necessary. Returns `None` if its queue was deleted.
    ///
    /// After registering a group in mode `new`, this waits briefly for the queue's staged messages. If the client's next
    /// push were stored ahead of them, the group could no longer skip them.
    pub async fn find_or_register(
        &self,
        queue: QueueId,
        name: &str,
        want: Registration,
        filter: Option<&Arc<Filter>>,
    ) -> BrokerResult<Option<ResolvedGroup>> {
        let look_up = |staged_max: Option<i64>| {
            let (reply, receiver) = oneshot::channel();
            self.submit(GroupJob { queue, name: name.to_owned(), want, filter: filter.cloned(), staged_max, reply })
                .map(|()| receiver)
        };
        let receiver = look_up(None)?;
        let Some(mut outcome) = receive(receiver).await? else { return Ok(None) };
        let is_written = outcome.group.is_written;
        let mut wait = StagedWait::begin(WAIT_MAX);
        while let Some(last_id) = outcome.staged_max {
            wait.pause(last_id).await;
            let receiver = look_up(wait.id_max)?;
            let Some(next) = receive(receiver).await? else { return Ok(None) };
            outcome = GroupOutcome { staged_max: wait.id_max.and(next.staged_max), ..next };
        }
        Ok(Some(ResolvedGroup { is_written, ..outcome.group }))
    }
}

impl Batch for RegisterGroups {
    type Job = GroupJob;
    type State = ();
    const SPAN: &'static str = "look-up of groups";
    const OVERLOADED: &'static str = "too many consumer groups are being created concurrently";

    fn state(&self) {}

    fn weight(_: &GroupJob) -> usize {
        1
    }

    async fn run(&self, (): &mut (), jobs: Vec<GroupJob>) -> Vec<GroupJob> {
        let mut batches: Vec<Vec<GroupJob>> = Vec::new();
        let mut indexes: HashMap<String, Vec<usize>> = HashMap::new();
        for job in jobs {
            let indexes = indexes.entry(job.name.clone()).or_default();
            let same = indexes.iter().copied().find(|nth| {
                batches[*nth].first().is_some_and(|first| first.want == job.want && first.filter == job.filter)
            });
            match same {
                Some(nth) => batches[nth].push(job),
                None => {
                    indexes.push(batches.len());
                    batches.push(vec![job]);
                }
            }
        }
        stream::iter(batches).for_each_concurrent(STATEMENTS, |jobs| self.run_jobs(jobs)).await;
        Vec::new()
    }
}

impl RegisterGroups {
    /// Looks up a consumer group on each job's queue, and replies to the jobs. All `jobs` must have the same group name
    /// and settings.
    async fn run_jobs(&self, jobs: Vec<GroupJob>) {
        match self.find_or_register(&jobs).await {
            Ok(resolved) => {
                for job in jobs {
                    let _ = job.reply.send(Ok(resolved.get(&job.queue).cloned()));
                }
            }
            Err(error) => {
                let alone = async |job| {
                    let resolved = self.find_or_register(std::slice::from_ref(&job)).await;
                    (job, resolved)
                };
                retry_or_fail_jobs(error, jobs, alone, |job, resolved| {
                    let _ = job.reply.send(resolved.map(|resolved| resolved.get(&job.queue).cloned()));
                })
                .await;
            }
        }
    }

    async fn find_or_register(&self, jobs: &[GroupJob]) -> StoreResult<HashMap<QueueId, GroupOutcome>> {
        let Some(GroupJob { name, want, filter, .. }) = jobs.first() else { return Ok(HashMap::new()) };
        let mut queues: Vec<QueueId> = jobs.iter().map(|job| job.queue).collect();
        queues.sort_unstable();
        queues.dedup();
        let found = self.store.find_groups(&queues, name).await?;
        let outcome =
            |stored, is_written| GroupOutcome { group: ResolvedGroup { stored, is_written }, staged_max: None };
        let settled = found.into_iter().filter(|(_, row)| row.is_settled_for(*want));
        let mut resolved: HashMap<QueueId, GroupOutcome> =
            settled.map(|(queue, row)| (queue, outcome(row, false))).collect();
        let mut awaited: HashMap<QueueId, i64> =
            jobs.iter().filter_map(|job| Some((job.queue, job.staged_max?))).collect();
        queues.retain(|queue| !resolved.contains_key(queue));
        if !queues.is_empty() {
            let filter = filter.as_ref().map(|filter| filter.to_value().to_string());
            for (queue, row) in self.store.register_groups(&queues, name, *want, filter.as_deref()).await? {
                resolved.insert(queue, outcome(row, true));
                if want.start == StartAt::End {
                    awaited.insert(queue, i64::MAX);
                }
            }
        }
        if !awaited.is_empty() {
            let awaited: Vec<(QueueId, i64)> = awaited.into_iter().collect();
            for (queue, last_id) in self.store.last_staged_ids(&awaited).await? {
                resolved.entry(queue).and_modify(|outcome| outcome.staged_max = Some(last_id));
            }
        }
        Ok(resolved)
    }
}
