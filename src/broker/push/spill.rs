//! Writes pushes to the disk spool when they cannot be stored in the database.

use std::collections::HashMap;
use std::sync::Arc;

use uuid::Uuid;

use super::meter::meter;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::error::BrokerResult;
use crate::broker::push::{Producer, PushItem, PushResult, PushStatus, group_items};
use crate::broker::spool::{Spool, Spooled};
use crate::ids::Offset;

/// Which items of a request may go to the spool. Each broker drains its own spool, so a producer that reaches several
/// brokers would lose the order of its spooled messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spooling {
    All,
    /// Only those for a queue that this broker knows to be unordered.
    Unordered,
}

/// The way of one request into the spool.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spill<'a> {
    pub(super) spool: &'a Spool,
    /// `None` until the broker has reached the database.
    pub(super) queues: Option<&'a QueueDirectory>,
    pub(super) spooling: Spooling,
    pub(super) producer: Producer<'a>,
}

/// Spools a push that arrives before the broker has finished starting.
pub async fn spool_before_boot(
    spool: &Spool,
    items: &[PushItem<'_>],
    producer: Producer<'_>,
    spooling: Spooling,
) -> BrokerResult<Vec<PushResult>> {
    let _admitted = spool.fences().admit_push(producer.tenant)?;
    meter().count_request(items);
    let results = Spill { spool, queues: None, spooling, producer }.all(items).await;
    meter().count_results(Some(&results), items.len());
    Ok(results)
}

impl Spill<'_> {
    /// Spools all items of a request. This is used in maintenance mode, while the database is unavailable, and during
    /// startup.
    pub(super) async fn all(&self, items: &[PushItem<'_>]) -> Vec<PushResult> {
        let minted: Vec<Uuid> = items.iter().map(|_| Uuid::now_v7()).collect();
        let (groups, followers) = group_items(items);
        let leaders = groups.iter().flat_map(|group| group.items.iter().map(|index| (*index, None))).collect();
        let mut results = vec![None; items.len()];
        self.some(items, &minted, leaders, &mut results).await;
        follow(&mut results, &followers);
        or_failed(results, minted)
    }

    /// Spools the items at `indexes`, atomically per partition. An index comes with an offset if the item may already be
    /// stored there, because an earlier commit had an unknown outcome.
    pub(super) async fn some(
        &self,
        items: &[PushItem<'_>],
        minted: &[Uuid],
        mut indexes: Vec<(usize, Option<Offset>)>,
        results: &mut [Option<PushResult>],
    ) {
        let Spill { spool, queues, producer, .. } = *self;
        indexes.sort_unstable();
        // One decision per queue keeps a partition's items together, even if the cache changes meanwhile.
        let (mut allowed, refusal) = (HashMap::new(), self.refusal());
        indexes.retain(|(index, _)| {
            let queue = items[*index].queue;
            let is_allowed = *allowed.entry(queue).or_insert_with(|| self.allows(queue));
            if !is_allowed {
                results[*index] = Some(PushResult { is_not_spooled: true, ..failed(minted[*index], refusal.clone()) });
            }
            is_allowed
        });
        if indexes.is_empty() {
            return;
        }
        let message = |(index, tried): &(usize, Option<Offset>)| {
            let item = &items[*index];
            let queue = producer.queue(item.queue);
            Spooled {
                queue,
                partition: item.partition,
                transaction_id: item.transaction_id,
                id: minted[*index],
                payload: item.payload,
                encrypts: queues.and_then(|queues| Some(queues.cached_named(queue)?.options.encryption_enabled)),
                tried: *tried,
                headers: item.headers,
            }
        };
        let messages: Vec<Spooled<'_>> = indexes.iter().map(message).collect();
        let outcomes = spool.store(&messages, producer.sub, producer.held).await;
        for ((index, _), outcome) in indexes.iter().zip(outcomes) {
            results[*index] = Some(match outcome {
                Ok(id) => PushResult::new(id, PushStatus::Buffered),
                Err(error) => failed(minted[*index], error),
            });
        }
    }

    /// An outage invalidates the cache, so this relies on the queue as the broker last saw it.
    fn allows(&self, queue: &str) -> bool {
        let known = || self.queues?.last_known(self.producer.queue(queue));
        self.spooling == Spooling::All || known().is_some_and(|queue| !queue.options.ordered)
    }

    fn refusal(&self) -> Arc<str> {
        let cause = if self.spool.maintenance() {
            "push maintenance is on"
        } else if self.queues.is_none() || self.spool.is_database_unavailable() {
            "no database connection"
        } else {
            "the partition is locked, or its earlier messages are not stored yet"
        };
        format!("{cause}, and this push to an ordered queue must not be spooled; send it again with the same ids")
            .into()
    }
}

/// Reports every item that has no result as failed.
pub(super) fn or_failed(results: Vec<Option<PushResult>>, minted: Vec<Uuid>) -> Vec<PushResult> {
    let result = |(result, id): (Option<PushResult>, Uuid)| result.unwrap_or_else(|| failed(id, "no outcome".into()));
    results.into_iter().zip(minted).map(result).collect()
}

/// Fills in the results of items that repeat a transaction id within one request. Each pair in `followers` is (repeated
/// item, first item). The repeated item copies the first one's result, but `Queued` becomes `Duplicate`.
pub fn follow(results: &mut [Option<PushResult>], followers: &[(usize, usize)]) {
    for (follower, leader) in followers {
        results[*follower] = results[*leader].clone().map(|leader| PushResult {
            status: match leader.status {
                PushStatus::Queued { offset } => PushStatus::Duplicate { offset },
                other => other,
            },
            ..leader
        });
    }
}

pub(super) fn failed(id: Uuid, error: Arc<str>) -> PushResult {
    PushResult::new(id, PushStatus::Failed { error })
}
