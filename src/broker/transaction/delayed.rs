//! Finds the delayed pushes that would be dropped as duplicates when they are due, so that their producers can be told.
//!
//! The check uses the flush's partition locks and hash cache, and the same rule as the firing of a timer.

use std::collections::{BTreeMap, HashMap};

use chrono::{TimeDelta, Utc};

use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::error::BrokerResult;
use crate::broker::messages::append::{Append, Original, Part, Stored};
use crate::broker::messages::packed::Packed;
use crate::broker::messages::segment::Frame;
use crate::broker::timers::{Operation, id_due_at};
use crate::ids::{QueueName, TenantId};
use crate::store::messages::partitions::PartitionKey;

/// The transaction ids of one request's delayed pushes to one partition.
#[derive(Debug)]
pub struct DelayedIds {
    pub(super) key: PartitionKey,
    /// Messages without payloads, whose ids hold their due times. They are never stored.
    pub(super) packed: Packed,
    /// For each message, its index among the request's timer operations.
    operations: Vec<usize>,
}

impl DelayedIds {
    /// Leaves out the pushes that are due after every stored id has left the deduplication window.
    pub(super) async fn of(
        queues: &QueueDirectory,
        tenant: TenantId,
        operations: &[Operation],
    ) -> BrokerResult<Vec<DelayedIds>> {
        let (mut found, mut parts) =
            (HashMap::<&str, Option<Queue>>::new(), BTreeMap::<PartitionKey, (Packed, Vec<usize>)>::new());
        for (nth, operation) in operations.iter().enumerate() {
            let Operation::Schedule { name, message, delay: Some(delay), starts_at, .. } = operation else { continue };
            if !message.deduplicates {
                continue;
            }
            let name = name.queue.as_str();
            let queue = match found.remove(name) {
                Some(known) => known,
                None => queues.find(QueueName { tenant, name }).await?,
            };
            let Some(queue) = found.entry(name).or_insert(queue) else { continue };
            let now = Utc::now();
            let wait = starts_at.map_or(now, |at| at.max(now)) - now + *delay;
            if wait < TimeDelta::seconds(queue.options.dedup_window_seconds.into()) {
                let frame = Frame { id: id_due_at(now + wait), transaction_id: Some(&message.txn), ..Frame::default() };
                let (packed, indexes) =
                    parts.entry(PartitionKey { queue: queue.id, name: message.partition.clone() }).or_default();
                packed.add(&frame, frame.transaction_hash());
                indexes.push(nth);
            }
        }
        Ok(parts.into_iter().map(|(key, (packed, operations))| DelayedIds { key, packed, operations }).collect())
    }

    /// Returns `None` if the queue was deleted. `was_spooled` measures the window from the times in the message ids.
    pub(super) fn part_in(&self, append: &Append<'_>) -> Option<Part<'_>> {
        let nth = append.index_of(&self.key)?;
        append.partition(nth)?;
        Some(Part { nth, packed: &self.packed, tried: &[], was_spooled: true })
    }
}

/// Returns the original of each duplicate, by the index of its timer operation.
pub(super) fn originals(append: &mut Append<'_>, delayed: &[DelayedIds]) -> BTreeMap<usize, Original> {
    let mut originals = BTreeMap::new();
    for ids in delayed {
        let Some(part) = ids.part_in(append) else { continue };
        let Some(partition) = append.partition_mut(part.nth) else { continue };
        for (index, operation) in ids.operations.iter().enumerate() {
            if let Some(Stored::Duplicate(original)) = partition.stored(&part, index) {
                originals.insert(*operation, original);
            }
        }
    }
    originals
}
