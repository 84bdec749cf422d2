//! Reads of named partitions from an offset on, which may wait for more.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Inspection;
use super::log::{Record, Wanted};
use crate::broker::concurrency::memory::Held;
use crate::broker::error::BrokerResult;
use crate::broker::limits::{Limits, ParkingPlace};
use crate::broker::ready::parking::{Parked, Parking};
use crate::broker::ready::{ReadyIndex, WakeKey};
use crate::ids::{Offset, QueueName, TenantId};
use crate::store::inspect::log::LogEnds;
pub use crate::store::inspect::row_meter;
use crate::store::messages::segments::Span;

/// Records of one call, shared evenly among the entries that have some.
const RECORDS_MAX: i64 = 20_000;
/// A wake-up is a hint: who waits looks after so long without one.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Readers without a lease that wait as parked pops do, and count among them. A cheap clone.
#[derive(Clone, Debug)]
pub struct LogReaders {
    /// What reads.
    pub inspection: Inspection,
    /// What wakes them.
    pub ready: ReadyIndex,
    /// What bounds them.
    pub parking: Parking,
    /// What bounds those of one tenant.
    pub limits: Limits,
    /// Fires when they are to be answered.
    pub stop: CancellationToken,
    /// Tails take turns among themselves: all of a queue wake together.
    pub rounds: Arc<Mutex<()>>,
}

/// One partition of a fetch.
#[derive(Clone, Copy, Debug)]
pub struct FetchEntry<'a> {
    /// Queue and partition.
    pub names: (&'a str, &'a str),
    /// The first that is wanted.
    pub offset: Offset,
    /// Payload bytes.
    pub bytes_max: usize,
}

/// A fetch.
#[derive(Debug)]
pub struct Fetch<'a> {
    /// Whose queues.
    pub tenant: TenantId,
    /// What is wanted.
    pub entries: Vec<FetchEntry<'a>>,
    /// Payload bytes that end the wait.
    pub bytes_min: usize,
    /// Payload bytes of all entries.
    pub bytes_max: usize,
    /// Longest wait.
    pub wait: Duration,
}

/// What an entry gets.
#[derive(Debug)]
pub struct Fetched {
    /// Where its partition begins and ends.
    pub ends: LogEnds,
    /// Whether its offset lies between those.
    pub is_in_range: bool,
    /// In offset order.
    pub records: Vec<Record>,
}

impl LogReaders {
    /// One answer per entry, and their memory.
    pub async fn fetch(&self, fetch: &Fetch<'_>) -> BrokerResult<(Vec<Fetched>, Option<Held>)> {
        let deadline = Instant::now() + fetch.wait;
        let (mut keys, mut place) = (Vec::new(), None);
        loop {
            // Listed before it looks, or what lands between the two would wake nobody. The first look finds out in which lists.
            let parked = if keys.is_empty() { None } else { Some(self.park(keys)?) };
            let (fetched, held) = row_meter::unmetered(self.look(fetch)).await?;
            let bytes: usize = fetched.iter().flat_map(|one| &one.records).map(Record::weight).sum();
            let is_full = |one: &Fetched| one.records.last().is_some_and(|last| last.offset.0 + 1 < one.ends.end.0);
            let is_final = fetched.iter().any(|one| one.ends.queue.is_none() || !one.is_in_range || is_full(one));
            let is_over = fetched.is_empty() || Instant::now() >= deadline || self.stop.is_cancelled();
            if bytes >= fetch.bytes_min || is_final || is_over {
                return Ok((fetched, held));
            }
            keys = fetch.entries.iter().zip(fetched).flat_map(|(entry, one)| keys_of(entry, one.ends)).collect();
            drop(held);
            if place.is_none() {
                place = self.place(fetch.tenant)?;
            }
            if let Some(parked) = parked {
                self.wait(&parked, deadline.min(Instant::now() + LOOK_EVERY)).await;
            }
        }
    }

    pub(super) fn place(&self, tenant: TenantId) -> BrokerResult<Option<ParkingPlace>> {
        self.limits.of(tenant).map(|limited| limited.park()).transpose()
    }

    pub(super) fn park(&self, keys: Vec<WakeKey>) -> BrokerResult<Parked> {
        self.parking.park(Vec::new(), &self.ready, keys, None, None)
    }

    pub(super) async fn wait(&self, parked: &Parked, until: Instant) {
        tokio::select! {
            () = parked.woken() => {}
            () = tokio::time::sleep_until(until) => {}
            () = self.stop.cancelled() => {}
        }
    }

    async fn look(&self, fetch: &Fetch<'_>) -> BrokerResult<(Vec<Fetched>, Option<Held>)> {
        let names: Vec<_> = fetch.entries.iter().map(|entry| entry.names).collect();
        let ends = self.inspection.store.log_ends(fetch.tenant, &names).await?;
        let answer = |(entry, ends): (&FetchEntry<'_>, LogEnds)| {
            let is_in_range = ends.partition.is_none() || (ends.start..=ends.end).contains(&entry.offset);
            Fetched { ends, is_in_range, records: Vec::new() }
        };
        let mut fetched: Vec<Fetched> = fetch.entries.iter().zip(ends).map(answer).collect();
        let behind = fetch
            .entries
            .iter()
            .zip(&mut fetched)
            .filter(|(entry, one)| one.is_in_range && entry.offset < one.ends.end);
        let behind: Vec<_> = behind.filter_map(|(entry, one)| Some((entry, one.ends.partition?, one))).collect();
        let Some(share) = RECORDS_MAX.checked_div(behind.len() as i64) else { return Ok((fetched, None)) };
        let mut wanted = Vec::with_capacity(behind.len());
        for (entry, partition, one) in &behind {
            let last = Offset(one.ends.end.0.min(entry.offset.0 + share) - 1);
            wanted.push(Wanted {
                queue: QueueName { tenant: fetch.tenant, name: entry.names.0 },
                span: Span { partition: *partition, first: entry.offset, last },
                bytes_max: entry.bytes_max,
            });
        }
        let (reads, held) = self.inspection.read_log(&wanted, fetch.bytes_max, 0).await?;
        behind.into_iter().zip(reads).for_each(|((.., one), read)| one.records = read.records);
        Ok((fetched, Some(held)))
    }

    /// Of each (queue, partition) its ends, and the first message committed at or after its instant.
    pub async fn offsets(
        &self,
        tenant: TenantId,
        names: &[(&str, &str)],
        instants: &[DateTime<Utc>],
    ) -> BrokerResult<Vec<(LogEnds, Option<(Offset, DateTime<Utc>)>)>> {
        let ends = self.inspection.store.log_ends(tenant, names).await?;
        let asked: Vec<_> = ends.iter().zip(instants).map(|(ends, at)| (ends.partition, *at)).collect();
        let firsts = self.inspection.store.first_offsets(&asked).await?;
        // What was pushed between the two statements is behind the end that is told.
        Ok(ends.into_iter().zip(firsts).map(|(ends, first)| (ends, first.filter(|(at, _)| *at < ends.end))).collect())
    }
}

fn keys_of(entry: &FetchEntry<'_>, ends: LogEnds) -> Vec<WakeKey> {
    match (ends.queue, ends.partition) {
        (_, Some(partition)) => vec![WakeKey::Known(partition)],
        (Some(queue), None) => vec![WakeKey::Partition(queue, entry.names.1.to_owned()), WakeKey::Whole(queue)],
        (None, None) => Vec::new(),
    }
}
