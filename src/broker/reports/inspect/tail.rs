//! Follows a queue live from a given time, returning each message once and in partition order.
//!
//! Each poll lists the recently written partitions, and reads each from where the previous poll ended. The time windows
//! of the polls overlap, so that a push that commits late is not missed.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::fetch::{LogReaders, POLL_INTERVAL};
use super::log::{LocatedRecords, Unread, WrittenFilter};
use super::push_order::{self, Stored};
use crate::broker::concurrency::memory::Held;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::LongPollSlot;
use crate::broker::ready::Parked;
use crate::broker::ready::WakeKey;
use crate::ids::{Offset, PartitionId, QueueName};
use crate::pinning;

/// Following a queue fails if one poll finds more recently written partitions than this.
const PARTITIONS_MAX: usize = 20_000;
/// The bytes of memory reserved per partition, in addition to the lengths of its name and its queue's name.
const PARTITION_BYTES: usize = 256;
/// The pause after a poll is this many times the poll's duration, and at least `PAUSE_MIN`. Polls are expensive,
/// because each one scans every partition of the queue.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// How long a tail request waits for the lock that lets only one such request poll at a time.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Tail {
    readers: LogReaders,
    _wait_slot: Option<LongPollSlot>,
    written: WrittenFilter,
    /// The last offset of each partition, as of the latest poll.
    reached: HashMap<PartitionId, Offset>,
    unread: VecDeque<Unread>,
    /// The state of the latest poll: a wait-list entry that the next push wakes, and the memory reservation for the
    /// list of partitions.
    round: Option<(Parked, Held)>,
    not_before: Instant,
    until: Instant,
    /// The database generation in which the ids and offsets above are valid. The tail fails in a later one.
    generation: Option<u64>,
}

impl LogReaders {
    /// Starts following a queue, which need not exist yet. Polling stops after the duration `length`, but messages that
    /// were found by then are still returned.
    pub async fn tail(&self, written: WrittenFilter, length: Duration) -> BrokerResult<Tail> {
        let mut tail = Tail {
            readers: self.clone(),
            _wait_slot: self.reserve_wait_slot(written.tenant)?,
            written,
            reached: HashMap::new(),
            unread: VecDeque::new(),
            round: None,
            not_before: Instant::now(),
            until: Instant::now() + length,
            generation: None,
        };
        tail.begin_round().await?;
        tail.generation = pinning::pinned();
        Ok(tail)
    }
}

impl Tail {
    /// Waits for the next messages of the queue. The batch may be empty. Returns `None` when the requested time is up.
    pub async fn next(&mut self) -> BrokerResult<Option<(LocatedRecords, Option<Held>)>> {
        pinning::scope(self.generation, self.read_next()).await
    }

    async fn read_next(&mut self) -> BrokerResult<Option<(LocatedRecords, Option<Held>)>> {
        if let (true, Some((parked, _))) = (self.unread.is_empty(), &self.round) {
            if Instant::now() >= self.until {
                return Ok(None);
            }
            self.readers.wait(parked, self.until.min(Instant::now() + POLL_INTERVAL)).await;
            let pause = tokio::time::sleep_until(self.not_before.min(self.until));
            self.readers.stop.run_until_cancelled(pause).await.ok_or(BrokerError::Stopping)?;
            self.begin_round().await?;
        }
        if self.readers.stop.is_cancelled() {
            return Err(BrokerError::Stopping);
        }
        if self.unread.is_empty() {
            return Ok(Some((Vec::new(), None)));
        }
        let (records, held) = self.readers.inspection.read_next(self.written.tenant, &mut self.unread).await?;
        if let Some((place, _)) = records.iter().find(|(_, record)| record.frame.is_undecryptable) {
            let queue = QueueName { tenant: self.written.tenant, name: place.queue_name.as_str() };
            self.readers.inspection.encryption.report_missing_key(queue);
            return Err(BrokerError::MissingKey);
        }
        let records = push_order::sorted(records, |(place, record)| Stored {
            partition: place.partition,
            offset: record.offset.0,
            at: record.created_at,
            id: Some(record.frame.id),
        });
        Ok(Some((records, Some(held))))
    }

    async fn begin_round(&mut self) -> BrokerResult<()> {
        self.round = None;
        let (inspection, written) = (&self.readers.inspection, &self.written);
        let name = written.queue.clone().unwrap_or_default();
        let parked = self.readers.park(vec![WakeKey::Queue(QueueName { tenant: written.tenant, name })])?;
        let guard = tokio::time::timeout(LOCK_TIMEOUT, self.readers.rounds.lock()).await;
        let _guard = guard.map_err(|_| BrokerError::overloaded("too many tail requests are in progress", 5))?;
        let begun = Instant::now();
        let safe = inspection.safe_time().await?.at;
        let partitions = inspection.store.written_partitions(written, ("", ""), PARTITIONS_MAX + 1).await?;
        if partitions.len() > PARTITIONS_MAX {
            let why = format!(
                "more than {PARTITIONS_MAX} partitions have messages in this time range: specify a partition or a later start time"
            );
            return Err(BrokerError::Invalid(why));
        }
        let names =
            partitions.iter().map(|p| PARTITION_BYTES + p.place.partition_name.len() + p.place.queue_name.len());
        let held = inspection.memory.take(Purpose::Request, names.sum()).await?;
        let if_new = |id: PartitionId| (!self.reached.contains_key(&id)).then_some(id);
        let asked: Vec<_> = partitions.iter().map(|p| (if_new(p.place.partition), written.since)).collect();
        let firsts = inspection.store.first_offsets(&asked).await?;
        let before = std::mem::take(&mut self.reached);
        for (partition, first) in partitions.into_iter().zip(firsts) {
            let (id, last) = (partition.place.partition, partition.last_offset);
            let first = before.get(&id).map(|reached| Offset(reached.0 + 1)).or(first.map(|(offset, _)| offset));
            self.reached.insert(id, last);
            if let Some(first) = first.filter(|first| *first <= last) {
                self.unread.push_back(Unread { place: Arc::new(partition.place), first, last });
            }
        }
        self.written.since = self.written.since.max(safe);
        self.not_before = Instant::now() + PAUSE_MIN.max(begun.elapsed() * PAUSE_FACTOR);
        self.round = Some((parked, held));
        Ok(())
    }
}
