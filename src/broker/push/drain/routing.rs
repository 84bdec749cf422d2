//! Decides whether spooled records go to their queue or to quarantine. A record is quarantined if its queue was deleted
//! after the record was accepted, or if its tenant has moved to another database.

use std::collections::HashMap;

use futures_util::{StreamExt, stream};
use indexmap::IndexMap;

use super::{CONCURRENT_PARTITIONS, Drain, Refusal, mark_of};
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, Fence};
use crate::broker::push::JobError;
use crate::broker::push::destinations::Destination;
use crate::broker::spool::backlog::PartitionName;
use crate::broker::spool::files::SpoolFile;
use crate::broker::spool::record::Record;
use crate::ids::QueueName;
use crate::store::spool::{QueueDeletion, SpoolMark};

/// The records from one chunk of a spool file, grouped by partition.
type Parts = IndexMap<PartitionName, Vec<Record>>;

/// The destination of one partition's spooled records.
pub(super) struct Route {
    /// The number of leading records that were quarantined, because their queue was deleted or their tenant has moved.
    pub obsolete: usize,
    /// The queue for the remaining records, or the reason why they cannot be stored now.
    pub queue: Result<Queue, Refusal>,
}

impl Drain {
    /// Returns the destination of each partition's spooled records, in the order of `parts`. Records for a deleted
    /// queue or a moved tenant are quarantined.
    pub(super) async fn route(&self, file: &SpoolFile, parts: &Parts) -> Vec<Route> {
        let destinations = self.destinations_of(parts).await;
        let gone = || Refusal::Transient(JobError::QueueGone.text().to_string());
        let (mut routes, mut obsolete) = (Vec::with_capacity(parts.len()), Vec::new());
        for (name, records) in parts {
            routes.push(match destinations.get(&name.queue).cloned().unwrap_or_else(|| Err(gone())) {
                Err(Refusal::Moved) => {
                    obsolete.push((name, records.as_slice()));
                    Route { obsolete: records.len(), queue: Err(Refusal::Moved) }
                }
                Err(refusal) => Route { obsolete: 0, queue: Err(refusal) },
                Ok(Destination { queue, deletion }) => {
                    let precedes = |record: &&Record| deletion.as_ref().is_some_and(|at| self.precedes(record, at));
                    let count = records.iter().take_while(precedes).count();
                    obsolete.extend(records.get(..count).filter(|first| !first.is_empty()).map(|first| (name, first)));
                    Route { obsolete: count, queue: queue.ok_or_else(gone) }
                }
            });
        }
        if !obsolete.is_empty()
            && let Err(refusal) = self.quarantine(file, &obsolete).await
        {
            for route in routes.iter_mut().filter(|route| route.obsolete > 0) {
                *route = Route { obsolete: 0, queue: Err(refusal.clone()) };
            }
        }
        routes
    }

    /// Whether the broker accepted the spooled record before its queue was deleted.
    fn precedes(&self, record: &Record, deletion: &QueueDeletion) -> bool {
        self.accepted_us(record) < deletion.at.timestamp_micros()
    }

    /// When the broker accepted the record, in microseconds of the database's clock.
    pub(super) fn accepted_us(&self, record: &Record) -> i64 {
        let own_us = record.header.accepted_ms.saturating_mul(1000);
        let accepted_us = record.header.accepted_database_us.or_else(|| self.spool.clock().convert(own_us));
        accepted_us.unwrap_or(own_us)
    }

    async fn destinations_of<'a>(&self, parts: &'a Parts) -> HashMap<&'a QueueName, Result<Destination, Refusal>> {
        let mut by_queue: HashMap<&QueueName, Vec<&Record>> = HashMap::new();
        for (name, records) in parts {
            by_queue.entry(&name.queue).or_default().extend(records);
        }
        let mut lookups = Vec::with_capacity(by_queue.len());
        for (queue, records) in by_queue {
            lookups.push(async move {
                let all_precede = |at: &QueueDeletion| records.iter().all(|record| self.precedes(record, at));
                (queue, self.destinations.resolve(queue.borrow(), all_precede).await.map_err(refusal_of))
            });
        }
        stream::iter(lookups).buffer_unordered(CONCURRENT_PARTITIONS).collect().await
    }

    /// Moves spooled records to a quarantine file. It skips records that were already stored in the database before a
    /// broker restart, because those messages were deleted with their queue.
    async fn quarantine(&self, file: &SpoolFile, parts: &[(&PartitionName, &[Record])]) -> Result<(), Refusal> {
        let marks: Vec<SpoolMark> = parts.iter().map(|(name, _)| mark_of(file.id, name)).collect();
        let positions = self.store.spool_positions(&marks).await.map_err(|error| refusal_of(error.into()))?;
        let mut unstored = Vec::new();
        for ((_, records), stored) in parts.iter().zip(positions) {
            unstored.extend(records.iter().filter(|record| Some(record.header.position) > stored).cloned());
        }
        if let Some(queue) = unstored.first().map(|record| record.header.queue.clone()) {
            let records = unstored.len();
            let path = self.spool.quarantine(file.id, unstored).await.map_err(Refusal::Transient)?;
            tracing::error!(records, queue, file = %path.display(), "quarantined spooled messages because their queue was deleted or their tenant has moved");
        }
        for (name, records) in parts {
            self.spool.backlog().remove(name, records.len() as u64, records.iter().map(Record::size).sum());
            self.spool.backlog().unblock(name);
        }
        Ok(())
    }
}

fn refusal_of(error: BrokerError) -> Refusal {
    match error {
        BrokerError::Fenced(Fence::Moved) => Refusal::Moved,
        BrokerError::NoDatabase(error) => Refusal::Unavailable(error.to_string()),
        error => Refusal::Transient(error.to_string()),
    }
}
