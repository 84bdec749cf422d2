//! Following a queue: every message from an instant on, once, those of each partition in their order.
//!
//! A round lists the partitions written since the last safe time and reads each from where the round before ended. So a push that
//! commits late is not missed, and only partitions that were written lately are remembered.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::fetch::{LOOK_EVERY, LogReaders};
use super::log::{Placed, Unread, Written};
use crate::broker::concurrency::memory::Held;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::ParkingPlace;
use crate::broker::ready::WakeKey;
use crate::broker::ready::parking::Parked;
use crate::ids::{Offset, PartitionId, QueueName};

/// Partitions of one round.
const PARTITIONS_MAX: usize = 20_000;
/// What one of them takes beside its names.
const PARTITION_BYTES: usize = 256;
/// A round looks at every partition of the queue: the pause after it is so many times as long as that took, and at least so long.
const PAUSE_TIMES: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Longest wait for the rounds of other tails.
const TURN_WAIT: Duration = Duration::from_secs(30);

/// See the module.
#[derive(Debug)]
pub struct Tail {
    readers: LogReaders,
    _place: Option<ParkingPlace>,
    written: Written,
    /// Where the last round ends on each of its partitions.
    reached: HashMap<PartitionId, Offset>,
    unread: VecDeque<Unread>,
    /// The place among those who wait and the memory of the last round.
    round: Option<(Parked, Held)>,
    not_before: Instant,
    until: Instant,
}

impl LogReaders {
    /// Begins to follow for so long; what is there already is read in any case. The queue need not exist yet.
    pub async fn tail(&self, written: Written, length: Duration) -> BrokerResult<Tail> {
        let mut tail = Tail {
            readers: self.clone(),
            _place: self.place(written.tenant)?,
            written,
            reached: HashMap::new(),
            unread: VecDeque::new(),
            round: None,
            not_before: Instant::now(),
            until: Instant::now() + length,
        };
        tail.begin_round().await?;
        Ok(tail)
    }
}

impl Tail {
    /// The next messages, or none after a while; `None` when its time is over.
    pub async fn next(&mut self) -> BrokerResult<Option<(Placed, Option<Held>)>> {
        if let (true, Some((parked, _))) = (self.unread.is_empty(), &self.round) {
            if Instant::now() >= self.until {
                return Ok(None);
            }
            self.readers.wait(parked, self.until.min(Instant::now() + LOOK_EVERY)).await;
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
        let (records, held) = self.readers.inspection.read_on(self.written.tenant, &mut self.unread).await?;
        Ok(Some((records, Some(held))))
    }

    async fn begin_round(&mut self) -> BrokerResult<()> {
        self.round = None;
        let (inspection, written) = (&self.readers.inspection, &self.written);
        let name = written.queue.clone().unwrap_or_default();
        let parked = self.readers.park(vec![WakeKey::Queue(QueueName { tenant: written.tenant, name })])?;
        let turn = tokio::time::timeout(TURN_WAIT, self.readers.rounds.lock()).await;
        let _turn = turn.map_err(|_| BrokerError::overloaded("too many tail requests are in progress", 5))?;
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
        let unmet = |id: PartitionId| (!self.reached.contains_key(&id)).then_some(id);
        let asked: Vec<_> = partitions.iter().map(|p| (unmet(p.place.partition), written.since)).collect();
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
        self.not_before = Instant::now() + PAUSE_MIN.max(begun.elapsed() * PAUSE_TIMES);
        self.round = Some((parked, held));
        Ok(())
    }
}
