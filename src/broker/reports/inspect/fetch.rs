//! Fetches messages from given partitions and offsets without a lease, optionally waiting for new messages.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Inspection;
use super::log::{Record, SpanRequest};
use crate::broker::concurrency::memory::Held;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::{Limits, LongPollSlot};
use crate::broker::ready::{Parked, Parking, WakeKey};
use crate::ids::{Offset, QueueName, TenantId};
use crate::pinning;
pub use crate::store::database::row_meter;
use crate::store::inspect::log::LogEnds;
use crate::store::messages::segments::Span;

/// The maximum number of records per fetch, divided evenly among the partitions that have messages to return.
const RECORDS_MAX: i64 = 20_000;
/// A waiting reader polls at this interval, because wake-ups can be lost.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Serves requests that read messages without a lease. A request that waits for new messages counts towards the same
/// limits as a long-polling pop.
#[derive(Clone, Debug)]
pub struct LogReaders {
    pub inspection: Inspection,
    /// Limits the number of waiting readers on this broker.
    pub parking: Parking,
    /// Limits the number of waiting readers per tenant.
    pub limits: Limits,
    /// Cancelled at shutdown, which makes waiting readers return.
    pub stop: CancellationToken,
    /// Serializes the database polls of requests that tail a queue, because one push wakes all of those requests.
    pub rounds: Arc<Mutex<()>>,
}

#[derive(Clone, Copy, Debug)]
pub struct FetchEntry<'a> {
    /// The queue name and the partition name.
    pub names: (&'a str, &'a str),
    /// The first offset to return.
    pub offset: Offset,
    /// The limit on payload bytes for this partition.
    pub bytes_max: usize,
}

#[derive(Debug)]
pub struct Fetch<'a> {
    pub tenant: TenantId,
    pub entries: Vec<FetchEntry<'a>>,
    /// The fetch stops waiting once it has this many payload bytes.
    pub bytes_min: usize,
    /// The limit on payload bytes over all entries.
    pub bytes_max: usize,
    pub wait: Duration,
}

#[derive(Debug)]
pub struct Fetched {
    /// The start and end offsets of the partition.
    pub ends: LogEnds,
    /// Whether the requested offset lies between the partition's start and end offsets.
    pub is_in_range: bool,
    /// The records are in offset order.
    pub records: Vec<Record>,
}

impl LogReaders {
    /// Returns one result per entry, and the memory reservation for the records.
    pub async fn fetch(&self, fetch: &Fetch<'_>) -> BrokerResult<(Vec<Fetched>, Option<Held>)> {
        let deadline = Instant::now() + fetch.wait;
        let (mut keys, mut slot) = (Vec::new(), None);
        loop {
            // Register for wake-ups before reading, or a push just after the read would be missed. The first iteration
            // cannot register, because the partition ids are not known yet.
            let parked = if keys.is_empty() { None } else { Some(self.park(keys)?) };
            // Each read starts from names, so a waiting fetch can continue after a failover.
            pinning::unpin();
            let (fetched, held) = row_meter::unmetered(self.read_once(fetch)).await?;
            let bytes: usize = fetched.iter().flat_map(|one| &one.records).map(Record::weight).sum();
            let is_full = |one: &Fetched| one.records.last().is_some_and(|last| last.offset.0 + 1 < one.ends.end.0);
            let is_final = fetched.iter().any(|one| one.ends.queue.is_none() || !one.is_in_range || is_full(one));
            let is_over = fetched.is_empty() || Instant::now() >= deadline || self.stop.is_cancelled();
            if bytes >= fetch.bytes_min || is_final || is_over {
                return Ok((fetched, held));
            }
            keys = fetch.entries.iter().zip(fetched).flat_map(|(entry, one)| keys_of(entry, one.ends)).collect();
            drop(held);
            if slot.is_none() {
                slot = self.reserve_wait_slot(fetch.tenant)?;
            }
            if let Some(parked) = parked {
                self.wait(&parked, deadline.min(Instant::now() + POLL_INTERVAL)).await;
            }
        }
    }

    pub(super) fn reserve_wait_slot(&self, tenant: TenantId) -> BrokerResult<Option<LongPollSlot>> {
        self.limits.of(tenant).map(|limited| limited.park()).transpose()
    }

    pub(super) fn park(&self, keys: Vec<WakeKey>) -> BrokerResult<Parked> {
        self.parking.park(Vec::new(), keys, None, None)
    }

    pub(super) async fn wait(&self, parked: &Parked, until: Instant) {
        tokio::select! {
            () = parked.woken() => {}
            () = tokio::time::sleep_until(until) => {}
            () = self.stop.cancelled() => {}
        }
    }

    async fn read_once(&self, fetch: &Fetch<'_>) -> BrokerResult<(Vec<Fetched>, Option<Held>)> {
        let names: Vec<_> = fetch.entries.iter().map(|entry| entry.names).collect();
        let ends = self.inspection.store.log_ends(fetch.tenant, &names).await?;
        let empty_result = |(entry, ends): (&FetchEntry<'_>, LogEnds)| {
            let is_in_range = ends.partition.is_none() || (ends.start..=ends.end).contains(&entry.offset);
            Fetched { ends, is_in_range, records: Vec::new() }
        };
        let mut fetched: Vec<Fetched> = fetch.entries.iter().zip(ends).map(empty_result).collect();
        let entries = fetch.entries.iter().zip(&mut fetched);
        let behind = entries.filter(|(entry, one)| one.is_in_range && entry.offset < one.ends.end);
        let behind: Vec<_> = behind.filter_map(|(entry, one)| Some((entry, one.ends.partition?, one))).collect();
        let Some(share) = RECORDS_MAX.checked_div(behind.len() as i64) else { return Ok((fetched, None)) };
        let mut wanted = Vec::with_capacity(behind.len());
        for (entry, partition, one) in &behind {
            let last = Offset(one.ends.end.0.min(entry.offset.0 + share) - 1);
            wanted.push(SpanRequest {
                queue: QueueName { tenant: fetch.tenant, name: entry.names.0 },
                span: Span { partition: *partition, first: entry.offset, last },
                bytes_max: entry.bytes_max,
            });
        }
        let (reads, held) = self.inspection.read_log(&wanted, fetch.bytes_max, 0).await?;
        let mut lacks_key = false;
        for (((.., one), mut read), request) in behind.into_iter().zip(reads).zip(&wanted) {
            if let Some(end) = read.records.iter().position(|record| record.frame.is_undecryptable) {
                self.inspection.encryption.report_missing_key(request.queue);
                read.records.truncate(end);
                lacks_key = true;
            }
            one.records = read.records;
        }
        if lacks_key && fetched.iter().all(|one| one.records.is_empty()) {
            return Err(BrokerError::MissingKey);
        }
        Ok((fetched, Some(held)))
    }

    /// Returns the start and end offsets of each (queue, partition) in `names`. Also returns its first message
    /// committed at or after the time at the same index in `instants`.
    pub async fn offsets(
        &self,
        tenant: TenantId,
        names: &[(&str, &str)],
        instants: &[DateTime<Utc>],
    ) -> BrokerResult<Vec<(LogEnds, Option<(Offset, DateTime<Utc>)>)>> {
        let ends = self.inspection.store.log_ends(tenant, names).await?;
        let asked: Vec<_> = ends.iter().zip(instants).map(|(ends, at)| (ends.partition, *at)).collect();
        let firsts = self.inspection.store.first_offsets(&asked).await?;
        // Ignore messages pushed between the two statements, because they lie beyond the returned end offset.
        Ok(ends.into_iter().zip(firsts).map(|(ends, first)| (ends, first.filter(|(at, _)| *at < ends.end))).collect())
    }
}

fn keys_of(entry: &FetchEntry<'_>, ends: LogEnds) -> Vec<WakeKey> {
    match (ends.queue, ends.partition) {
        (Some(queue), Some(partition)) => vec![WakeKey::Known(partition), WakeKey::Options(queue)],
        (Some(queue), None) => vec![WakeKey::Partition(queue, entry.names.1.to_owned()), WakeKey::Whole(queue)],
        (None, _) => Vec::new(),
    }
}
