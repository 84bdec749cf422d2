//! The statements of the slow path of acks and of lease extensions. Concurrent requests share each read and each commit.
//!
//! A shared write does not wait for a locked cursor. The ack of that cursor repeats its write alone, and occupies a
//! connection while it waits. Waiting writes may use three quarters of the pool, and shared statements less than the
//! rest, so that pushes and the fast path still find a connection.

pub mod requests;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::broker::concurrency::batcher::Bounds;
use crate::broker::concurrency::keyed_semaphore::KeyedSemaphore;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::broker::concurrency::shared_statement::{Connections, SharedStatement};
use crate::broker::error::BrokerResult;
use crate::config::Config;
use crate::ids::{GroupId, Offset, PartitionId};
use crate::store::cursors::acks::advances::OnLocked;
use crate::store::cursors::acks::extensions::Extension;
use crate::store::cursors::acks::letters::SourceRequest;
use crate::store::cursors::acks::settlements::{Settlement, SpanRequest};
use crate::store::dead_letters::LetterSource;
use crate::store::unordered::changes::{DeliveryChanges, Obstacle};
use crate::store::{Store, StoreError, StoreResult};
use requests::{AwaitStandby, HashesOf, MessagesOf, PartitionsOf, SegmentsOf};

/// The limits of one execution.
const REQUESTS_MAX: usize = 256;
const BYTES_MAX: usize = 8 << 20;
/// The most concurrent executions of one statement. More would mainly make the batches smaller.
const WORKERS_MAX: usize = 3;
/// How many cursors or leases one caller works on concurrently, which limits its memory and its share of the queues.
pub const PER_CALLER_MAX: usize = 128;

/// When a dead letter is copied out of a segment larger than this, memory must be reserved before the segment is read.
pub const SOURCE_BYTES: usize = 64 << 10;
/// The number of copies of a payload that exist while its dead letter is stored: the compressed segment, the
/// decompressed segment, the extracted message, and two copies for sending it to PostgreSQL.
pub const LETTER_COPIES: usize = 5;

#[derive(Debug)]
pub struct Statements {
    pub spans: SharedStatement<SpanRequest>,
    pub hashes: SharedStatement<HashesOf>,
    pub segments: SharedStatement<SegmentsOf>,
    pub sources: SharedStatement<SourceRequest>,
    pub settlements: SharedStatement<Arc<Settlement>>,
    pub messages: SharedStatement<MessagesOf>,
    pub deliveries: SharedStatement<Arc<DeliveryChanges>>,
    pub partitions: SharedStatement<PartitionsOf>,
    pub extensions: SharedStatement<Extension>,
    pub standby: SharedStatement<AwaitStandby>,
    pub(super) store: Store,
    memory: Memory,
    /// Limits the writes that may wait for a lock.
    waiting: Semaphore,
    /// Limits one consumer group's waiting writes to half of the pool, because a seek can lock all of its cursors.
    waiting_by_group: KeyedSemaphore<GroupId>,
    checkout_timeout: Duration,
}

impl Statements {
    pub fn new(store: &Store, memory: &Memory, config: &Config) -> Statements {
        let (fusion, checkout_timeout) = (&config.fusion, config.postgres.checkout_timeout());
        let pool = store.durable_max() as usize;
        let waiting_max = (pool * 3 / 4).max(1);
        // Without fusion, each request needs its own connection for a whole commit.
        let shared_max = if fusion.ack_fusion { pool.saturating_sub(waiting_max + 1).max(1) } else { waiting_max };
        let connections = Connections {
            store: store.clone(),
            permits: Arc::new(Semaphore::new(shared_max)),
            wait_max: checkout_timeout + store.statement_max(),
        };
        let (workers, jobs_max) = if fusion.ack_fusion {
            (fusion.ack_fusion_shards.min(WORKERS_MAX), fusion.ack_fusion_rows_max.min(REQUESTS_MAX))
        } else {
            (shared_max, 1)
        };
        let bounds = Bounds { workers, waiting_max: fusion.ack_fusion_queue_max, jobs_max, weight_max: BYTES_MAX };
        Statements {
            spans: connections.share(bounds),
            hashes: connections.share(bounds),
            segments: connections.share(bounds),
            sources: connections.share(bounds),
            settlements: connections.share(bounds),
            messages: connections.share(bounds),
            deliveries: connections.share(bounds),
            partitions: connections.share(bounds),
            extensions: connections.share(bounds),
            standby: connections.share(bounds),
            store: store.clone(),
            memory: memory.clone(),
            waiting: Semaphore::new(waiting_max),
            waiting_by_group: KeyedSemaphore::new(pool / 2),
            checkout_timeout,
        }
    }

    /// Writes a cursor and its dead letter. Returns `false` if the cursor has changed since it was read.
    pub async fn settle(&self, settlement: &Arc<Settlement>) -> StoreResult<bool> {
        match self.settlements.call(settlement.clone()).await {
            Ok(false) => {}
            Err(error) if error.is_lock_timeout() => {}
            settled => return settled,
        }
        let _permits = self.waiting_permits(settlement.guard.group).await?;
        let settled = Box::pin(self.store.settle(std::slice::from_ref(settlement), OnLocked::Wait)).await?;
        Ok(settled.contains(&true))
    }

    /// Applies one request's changes on an unordered queue, or writes nothing and returns the reason.
    pub async fn change_deliveries(&self, changes: &Arc<DeliveryChanges>) -> StoreResult<Option<Obstacle>> {
        let Some((first, _)) = changes.actions.first() else { return Ok(None) };
        match self.deliveries.call(changes.clone()).await {
            Err(error) if error.is_lock_timeout() => {}
            changed => return changed,
        }
        let _permits = self.waiting_permits(first.group).await?;
        Ok(Box::pin(self.store.change_deliveries(std::slice::from_ref(changes), OnLocked::Wait)).await?.pop().flatten())
    }

    async fn waiting_permits(&self, group: GroupId) -> StoreResult<impl Send + '_> {
        let permits = async { (self.waiting_by_group.acquire(group).await, self.waiting.acquire().await) };
        tokio::time::timeout(self.checkout_timeout, permits).await.map_err(|_| StoreError::no_connection())
    }

    /// Reads the segment that contains `offset`, and reserves the memory for a dead letter. Returns `None` if retention
    /// has deleted the message. The inner error means that there is no memory.
    pub async fn letter_source(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> StoreResult<BrokerResult<Option<(LetterSource, Held)>>> {
        let (mut bytes_max, mut reserved) = (SOURCE_BYTES, None);
        // A third read is needed only if compaction has enlarged the segment meanwhile.
        while let Some(source) = self.sources.call(SourceRequest { partition, offset, bytes_max }).await? {
            let bytes = source.payload_bytes;
            let held = reserved.take().or_else(|| self.memory.try_take(Purpose::Ack, LETTER_COPIES * bytes));
            if let Some(held) = held.filter(|_| bytes <= bytes_max) {
                return Ok(Ok(Some((source, held))));
            }
            drop(source);
            match self.memory.take(Purpose::Ack, LETTER_COPIES * bytes).await {
                Ok(held) => (bytes_max, reserved) = (bytes, Some(held)),
                Err(error) => return Ok(Err(error)),
            }
        }
        Ok(Ok(None))
    }

    /// Waits until the synchronous standby, if there is one, has everything that the caller has read.
    pub async fn await_standby(&self) -> StoreResult<()> {
        if self.store.generation().has_synchronous_standby() { self.standby.call(AwaitStandby).await } else { Ok(()) }
    }
}
