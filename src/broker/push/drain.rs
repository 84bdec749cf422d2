//! Drains the disk spool into PostgreSQL, oldest file first. Each record is stored exactly once, in its partition's
//! order.
//!
//! The transaction that stores records also saves the position reached in the file for that partition. After a crash,
//! the broker skips the records up to that position, so it does not rely on deduplication. If one partition cannot be
//! stored, for example because an encryption key is missing, the others continue.
//!
//! The messages that one request pushed to a partition are stored in one transaction, so that no other message comes
//! between them. A request is split only to isolate a record that PostgreSQL rejects.
//!
//! Records that were accepted before their queue was deleted are quarantined instead (`drain/routing.rs`).

mod routing;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::destinations::Destinations;
use super::job::{JobError, Origin, PushJob, StoredItem};
use super::shards::PushFusion;
use crate::broker::activity::counters::Activity;
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::broker::error::BrokerResult;
use crate::broker::limits::Limits;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::packed::{Packed, StagedOrder};
use crate::broker::messages::segment::Frame;
use crate::broker::spool::Spool;
use crate::broker::spool::backlog::PartitionName;
use crate::broker::spool::draining::{Draining, Files};
use crate::broker::spool::files::{PIECE_BYTES, SpoolFile};
use crate::broker::spool::kept_hashes::KeptHashes;
use crate::broker::spool::record::{Record, Sealing};
use crate::ids::Offset;
use crate::metrics::SPOOL_RECORDS;
use crate::store::messages::partitions::PartitionKey;
use crate::store::spool::SpoolMark;
use crate::store::{Store, StoreError, StoreResult};
use crate::supervisor::count_pass;
use routing::Route;

/// The interval between two passes over the spool.
const PASS_INTERVAL: Duration = Duration::from_millis(100);
/// How long the task that empties the spool sleeps while there are no files. It cannot sleep forever, because it must
/// also check for files that other brokers have left behind.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long to pause after `FAILURES_MAX` attempts in a row to empty the spool have failed.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);
/// After this many failed attempts in a row to empty the spool, the broker pauses for `FAILURE_BACKOFF`.
const FAILURES_MAX: u32 = 10;
/// How many times a record is tried before it is quarantined, if PostgreSQL rejects its contents.
const ATTEMPTS_MAX: u32 = 5;
/// The maximum number of spooled messages of one partition that are stored in one transaction. A larger request
/// is stored alone.
const BATCH: usize = 1000;
/// The maximum size of one batch of records, in bytes. A larger request is stored alone.
const BATCH_BYTES: u64 = 4 << 20;
/// The number of partitions that are drained concurrently, so that they share transactions. If thousands of partitions
/// were drained one at a time, they could receive new records faster than the old ones are stored.
const CONCURRENT_PARTITIONS: usize = 64;
/// The bytes of memory to reserve per byte read from a spool file. This covers the read buffer, the decoded record, and
/// the copies that a push makes.
const COPIES: usize = 7;
/// How often the drain checks for spool files that other brokers have left behind.
const TAKE_OVER_INTERVAL: Duration = Duration::from_secs(5);

/// The background task that moves spooled messages into PostgreSQL.
#[derive(Clone, Debug)]
pub struct Drain {
    pub limits: Limits,
    pub spool: Spool,
    pub store: Store,
    pub destinations: Destinations,
    pub fusion: PushFusion,
    /// Counts the stored messages for the per-queue statistics.
    pub activity: Arc<Activity>,
    pub encryption: Encryption,
    /// The memory budget from which the drain reserves space for the records that it reads.
    pub memory: Memory,
}

/// The result of draining one partition's records.
#[derive(Debug, Default)]
struct Stored {
    /// How many records, counted from the first, were stored or quarantined.
    records: usize,
    /// The error text, if the remaining records were not stored because the database is unreachable.
    unavailable: Option<String>,
}

/// The reason why spooled records were not stored.
#[derive(Clone)]
enum Refusal {
    /// The database cannot be reached.
    Unavailable(String),
    /// The database is reachable, but the records must be retried later. For example, an encryption key or a privilege
    /// is missing, or the queue is being deleted.
    Transient(String),
    /// PostgreSQL rejects the contents of the records, so retrying will not help.
    Permanent(String),
    /// The records' tenant has moved to another database.
    Moved,
}

impl Refusal {
    fn of(error: &StoreError) -> Refusal {
        match error {
            error if error.is_bad_data() => Refusal::Permanent(error.to_string()),
            error if error.is_connection() => Refusal::Unavailable(error.to_string()),
            _ => Refusal::Transient(error.to_string()),
        }
    }
}

impl Drain {
    /// Drains the spool until `stop` is cancelled.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let mut failures = 0;
        let mut interval = PASS_INTERVAL;
        let mut taken_over: Option<Instant> = None;
        let mut kept = KeptHashes::default();
        let mut is_idle = false;
        loop {
            let next = async {
                if is_idle {
                    let _ = tokio::time::timeout(IDLE_INTERVAL, self.spool.has_work()).await;
                }
                tokio::time::sleep(interval).await;
            };
            let Some(()) = stop.run_until_cancelled(next).await else { break };
            interval = PASS_INTERVAL;
            let mut files = self.spool.files().await;
            if taken_over.is_none_or(|at| at.elapsed() > TAKE_OVER_INTERVAL) {
                self.spool.take_over(&mut files).await;
                taken_over = Some(Instant::now());
            }
            self.spool.collect_new_files(&mut files);
            let mut found = match self.spool.is_database_unavailable() {
                true => self.store.ping().await.map(|()| self.spool.set_database_unavailable(false)),
                false => Ok(()),
            };
            if found.is_ok() {
                let Some(prepared) = stop.run_until_cancelled(self.prepare(&mut files)).await else { break };
                found = prepared;
                kept.renew(&self.store, self.spool.backlog().records() > 0).await;
            }
            is_idle = files.is_empty();
            if self.spool.maintenance() || is_idle {
                continue;
            }
            let pass = match found {
                Ok(()) => self.pass(&mut files, &mut kept, stop).await,
                Err(error) => Err(error.to_string()),
            };
            count_pass("spool_drain", pass.is_ok());
            match pass {
                Ok(()) => failures = 0,
                Err(error) => {
                    tracing::warn!(error, "could not drain the disk spool; will retry");
                    failures += 1;
                    if failures >= FAILURES_MAX {
                        (failures, interval) = (0, FAILURE_BACKOFF);
                    }
                }
            }
        }
        Ok(())
    }

    async fn prepare(&self, files: &mut Files) -> StoreResult<()> {
        self.spool.clock().measure_if_unknown(&self.store).await?;
        self.spool.identify_database(&self.store, files).await
    }

    /// Drains every file once, oldest first. To preserve order, a partition that is blocked in one file is also skipped
    /// in later files.
    async fn pass(&self, files: &mut Files, kept: &mut KeptHashes, stop: &CancellationToken) -> Result<(), String> {
        let round = self.spool.backlog().round();
        let (mut nth, mut ended) = (0, Ok(()));
        while let Some(draining) = files.waiting.get_mut(nth) {
            if self.spool.identity().is_foreign(&draining.file) {
                nth += 1;
                continue;
            }
            if !self.file(draining, round, kept, stop).await? {
                return Ok(());
            }
            let (file, bytes) = (&draining.file, draining.file.bytes());
            if !draining.progress.is_complete(bytes) || !self.spool.close(file, bytes).await {
                nth += 1;
            } else if let Err(error) = file.finish(draining.is_damaged) {
                // The file still contains its records. Keep its progress rows in PostgreSQL, so that the records are
                // not stored twice.
                ended = Err(format!("could not empty a drained spool file: {error}"));
                nth += 1;
            } else {
                if draining.is_damaged {
                    tracing::error!(
                        "quarantined a spool file with damaged records; it is in the spool's failed directory"
                    );
                    metrics::counter!(SPOOL_RECORDS, "result" => "quarantined").increment(1);
                }
                files.done.push(files.waiting.remove(nth).file);
            }
        }
        while let Some(file) = files.take_done() {
            if let Err(error) = self.store.forget_spool(file.id).await {
                files.done.push(file);
                return Err(error.to_string());
            }
            file.remove();
        }
        ended
    }

    /// Stores the records of one spool file, except those of blocked partitions. Returns false if shutdown, a full
    /// disk, maintenance mode or a possible change of the database interrupted the work.
    async fn file(
        &self,
        draining: &mut Draining,
        round: u64,
        kept: &mut KeptHashes,
        stop: &CancellationToken,
    ) -> Result<bool, String> {
        let backlog = self.spool.backlog();
        let is_identified = || self.spool.identity().is_confirmed_in(self.store.generation().current());
        let is_over = || stop.is_cancelled() || self.spool.maintenance() || !is_identified();
        while draining.tried != Some((round, draining.file.bytes())) {
            if is_over() {
                return Ok(false);
            }
            let from = draining.progress.next(|name| backlog.is_blocked(name));
            let bytes = draining.file.bytes();
            if from >= bytes {
                draining.tried = Some((round, bytes));
                break;
            }
            if !self.limits.disk().has_space_for_accepted().await {
                return Ok(false);
            }
            kept.renew(&self.store, true).await;
            let memory = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX).saturating_mul(COPIES);
            let expected = memory((bytes - from).min(PIECE_BYTES as u64));
            let held = self.memory.take(Purpose::Request, expected).await.map_err(|error| error.to_string())?;
            let piece = draining.read(from).await.map_err(|error| format!("could not read a spool file: {error}"))?;
            let whole = memory(piece.next - piece.from);
            let held = &self.memory.cover(held, Purpose::Request, whole).await.map_err(|error| error.to_string())?;
            let parts = draining.progress.take(piece, |name| backlog.is_blocked(name));
            let (file, is_unavailable, is_over) = (&*draining.file, &AtomicBool::new(false), &is_over);
            let routes = self.route(file, &parts).await;
            let mut jobs = Vec::with_capacity(parts.len());
            for ((name, records), route) in parts.iter().zip(&routes) {
                jobs.push(async move {
                    // If the database is unavailable or draining must stop, do not start on another partition.
                    let stored = match is_unavailable.load(Ordering::Relaxed) || is_over() {
                        true => Stored { records: route.obsolete, unavailable: None },
                        false => self.partition(file, name, route, records, held).await,
                    };
                    is_unavailable.fetch_or(stored.unavailable.is_some(), Ordering::Relaxed);
                    (name, records, stored)
                });
            }
            let stored: Vec<_> = stream::iter(jobs).buffer_unordered(CONCURRENT_PARTITIONS).collect().await;
            let mut unavailable = None;
            for (name, records, stored) in stored {
                draining.progress.stored(name, records, stored.records);
                unavailable = unavailable.or(stored.unavailable);
            }
            if let Some(error) = unavailable {
                return Err(error);
            }
        }
        Ok(true)
    }

    /// Stores one partition's records in order, until one of them cannot be stored.
    async fn partition(
        &self,
        file: &SpoolFile,
        name: &PartitionName,
        route: &Route,
        records: &[Record],
        held: &Held,
    ) -> Stored {
        let backlog = self.spool.backlog();
        let mut stored = Stored { records: route.obsolete, unavailable: None };
        // If PostgreSQL rejected the first record on an earlier pass, retry that record alone.
        let mut may_split = backlog.is_refused(name);
        let mut most = if may_split { 1 } else { BATCH };
        while let Some(rest) = records.get(stored.records..).filter(|rest| !rest.is_empty()) {
            let batch = rest.get(..first_batch(rest, most, may_split)).unwrap_or(rest);
            let outcome = match &route.queue {
                Ok(queue) => self.group(file.id, name, queue, batch, held).await,
                Err(refusal) => Err(refusal.clone()),
            };
            match outcome {
                // The database works. Clear the outage flag, which a push may have set after a broken connection.
                Ok(()) => self.spool.set_database_unavailable(false),
                // Halve the batch to find the rejected record, so that the valid ones are still stored.
                Err(Refusal::Permanent(_)) if batch.len() > 1 => {
                    most = batch.len() / 2;
                    may_split = batch.chunk_by(Record::is_pushed_with).count() == 1;
                    continue;
                }
                Err(Refusal::Permanent(error)) => {
                    let attempt = backlog.block(name, error.clone(), true);
                    tracing::error!(error, attempt, max_attempts = ATTEMPTS_MAX, "drain failed (permanent)");
                    if attempt < ATTEMPTS_MAX {
                        return stored;
                    }
                    match self.spool.quarantine(file.id, batch.to_vec()).await {
                        Ok(path) => {
                            tracing::error!(records = batch.len(), file = %path.display(), "quarantined poison spool file")
                        }
                        Err(error) => {
                            tracing::error!(%error, "could not quarantine a rejected spool record");
                            return stored;
                        }
                    }
                    most = BATCH;
                }
                Err(Refusal::Unavailable(error)) if self.store.ping().await.is_err() => {
                    self.spool.set_database_unavailable(true);
                    return Stored { unavailable: Some(error), ..stored };
                }
                // The tenant has moved to another database, and `route` has already quarantined these records.
                Err(Refusal::Moved) => return stored,
                Err(Refusal::Unavailable(error) | Refusal::Transient(error)) => {
                    backlog.block(name, error, false);
                    return stored;
                }
            }
            may_split = false;
            stored.records += batch.len();
            backlog.remove(name, batch.len() as u64, batch.iter().map(Record::size).sum());
            backlog.unblock(name);
            most = (most * 2).min(BATCH);
        }
        stored
    }

    /// Stores a batch of one partition's spooled records through the push workers, skipping any already stored.
    async fn group(
        &self,
        file: Uuid,
        name: &PartitionName,
        queue: &Queue,
        records: &[Record],
        held: &Held,
    ) -> Result<(), Refusal> {
        let packed = self.pack(queue, records).map_err(Refusal::Transient)?;
        let tried: Vec<Option<Offset>> = records.iter().map(|record| record.header.tried.map(Offset)).collect();
        let (reply, outcome) = oneshot::channel();
        let job = PushJob {
            key: PartitionKey { queue: queue.id, name: name.partition.clone() },
            packed,
            origin: Origin::Spool {
                mark: mark_of(file, name),
                positions: records.iter().map(|record| record.header.position).collect(),
                accepted_us: records.iter().map(|record| self.accepted_us(record)).collect(),
            },
            tried: if tried.iter().any(Option::is_some) { tried } else { Vec::new() },
            reply,
            held: held.clone(),
        };
        self.fusion.submit(job).await.map_err(|error| Refusal::Transient(error.to_string()))?;
        let stopped = |_| Refusal::Transient("the push flush stopped".into());
        let items = self.fusion.outcome(outcome).await.map_err(stopped)?.map_err(|error| match error {
            JobError::Failed(error) | JobError::Unknown { error, .. } => Refusal::of(&error),
            error => {
                self.destinations.forget(name.queue.borrow());
                Refusal::Transient(error.text().to_string())
            }
        })?;
        // A record is not new if it duplicates a transaction id, was stored before a broker restart, or has been erased.
        let is_new = |item: &&StoredItem| item.original.is_none() && item.offset != Offset::NONE;
        let stored = items.iter().filter(is_new).count() as u64;
        metrics::counter!(SPOOL_RECORDS, "result" => "stored").increment(stored);
        metrics::counter!(SPOOL_RECORDS, "result" => "duplicate").increment(items.len() as u64 - stored);
        self.activity.stored(queue.id, stored);
        // Each message with an out-of-order id is stored with a commit time 1 ms later than its predecessor's
        // (`append/order.rs`). Sleep for the total, so that commit times do not run ahead of the clock.
        let out_of_order =
            records.iter().zip(records.iter().skip(1)).filter(|(one, next)| next.header.id <= one.header.id).count();
        if out_of_order > 0 {
            tokio::time::sleep(Duration::from_millis(out_of_order as u64)).await;
        }
        Ok(())
    }

    fn pack(&self, queue: &Queue, records: &[Record]) -> Result<Packed, String> {
        let encrypt = queue.options.encryption_enabled;
        let headers = records.iter().map(|record| record.header.headers.as_deref());
        let mut packed = Packed { staged_order: StagedOrder::of(queue.options.ordered, headers), ..Packed::default() };
        for record in records {
            let header = &record.header;
            let opened = match header.sealing {
                Sealing::Plain => None,
                Sealing::Key => self.encryption.open(header.queue_name(), &record.payload),
                Sealing::Local => self.spool.open_local(header.queue_name(), &record.payload),
            };
            if opened.is_none() && header.sealing != Sealing::Plain {
                return Err("the spooled payload cannot be decrypted with this broker's keys".into());
            }
            let payload = opened.as_deref().unwrap_or(&record.payload);
            let sealed = self.encryption.seal_if(encrypt, queue.qualified_name(), payload)?;
            let frame = Frame {
                id: header.id,
                transaction_id: header.transaction_id.as_deref(),
                trace_id: None,
                producer_sub: header.producer_sub.as_deref(),
                encrypted: encrypt,
                payload: sealed.as_deref().unwrap_or(payload),
                headers: header.headers.as_deref(),
            };
            packed.add(&frame, frame.transaction_hash());
        }
        Ok(packed)
    }
}

fn mark_of(file: Uuid, name: &PartitionName) -> SpoolMark {
    SpoolMark { spool: file, queue: name.queue.clone(), partition: name.partition.clone() }
}

/// Returns the number of records in the leading requests that fit within `most` and `BATCH_BYTES`. The first request is
/// always included, or its first `most` records if it may be split.
fn first_batch(records: &[Record], most: usize, may_split: bool) -> usize {
    let (mut count, mut bytes) = (0, 0);
    for request in records.chunk_by(Record::is_pushed_with) {
        bytes += request.iter().map(Record::size).sum::<u64>();
        if count > 0 && (count + request.len() > most || bytes > BATCH_BYTES) {
            break;
        }
        count += request.len();
    }
    if may_split { count.min(most) } else { count }
}
