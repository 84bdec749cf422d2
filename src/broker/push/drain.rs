//! From disk to PostgreSQL: oldest first, a partition's records in order, each exactly once.
//!
//! The transaction that stores records also writes how far the spool has been stored in that partition. A broker that
//! dies before it has cut its file finds there what it need not store again, with or without deduplication.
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
use super::shards::{Origin, PushFusion, PushJob};
use super::{JobError, StoredItem};
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::broker::error::BrokerResult;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::packed::Packed;
use crate::broker::messages::segment::Frame;
use crate::broker::spool::Spool;
use crate::broker::spool::backlog::PartitionName;
use crate::broker::spool::draining::{Draining, Files};
use crate::broker::spool::files::{PIECE_BYTES, SpoolFile};
use crate::broker::spool::kept_hashes::KeptHashes;
use crate::broker::spool::record::{Record, Sealing};
use crate::broker::statistics::counters::Activity;
use crate::ids::Offset;
use crate::metrics::SPOOL_RECORDS;
use crate::store::messages::partitions::PartitionKey;
use crate::store::spool::SpoolMark;
use crate::store::{Store, StoreError};
use crate::supervisor::count_pass;
use routing::Route;

/// Pause between two looks at the spool.
const EVERY: Duration = Duration::from_millis(100);
/// The longest extra pause while the spool has no files. Other brokers may leave some behind.
const IDLE_EVERY: Duration = Duration::from_secs(1);
/// Pause after failures in a row.
const AFTER_FAILURES: Duration = Duration::from_secs(5);
/// Failures in a row before that pause.
const FAILURES_MAX: u32 = 10;
/// Times that a record is tried which PostgreSQL refuses for what is in it.
const ATTEMPTS_MAX: u32 = 5;
/// Records of one transaction.
const BATCH: usize = 1000;
/// Their size, in bytes; a single larger one goes alone.
const BATCH_BYTES: u64 = 4 << 20;
/// Partitions that are stored at the same time: their flushes share transactions. One after the other, thousands would get
/// new records faster than the old ones are stored, and never leave the spool.
const PARTITIONS_AT_ONCE: usize = 64;
/// Memory that a byte of a file takes: as it was read, as a record, and like a push.
const COPIES: usize = 7;
/// Pause between two looks for what other brokers have left.
const TAKE_OVER_EVERY: Duration = Duration::from_secs(5);

/// Stores what the spool holds.
#[derive(Clone, Debug)]
pub struct Drain {
    /// The spool.
    pub spool: Spool,
    /// The database.
    pub store: Store,
    /// Queues by name.
    pub destinations: Destinations,
    /// Where messages are stored.
    pub fusion: PushFusion,
    /// Hears of what was stored.
    pub activity: Arc<Activity>,
    /// Payload encryption.
    pub encryption: Encryption,
    /// What a piece of a file takes while it is stored.
    pub memory: Memory,
}

/// What became of records of one partition.
#[derive(Debug, Default)]
struct Stored {
    /// So many of them, the first, are dealt with.
    records: usize,
    /// The others are not because the database cannot be reached.
    away: Option<String>,
}

/// Why records were not stored.
#[derive(Clone)]
enum Refusal {
    /// The database cannot be reached.
    Away(String),
    /// It can, and still these have to wait: for a key, a right, the end of a deletion, somebody who mends something.
    Passing(String),
    /// PostgreSQL will never take what is in them.
    Permanent(String),
    /// Their tenant has moved to another cell.
    Moved,
}

impl Refusal {
    fn of(error: &StoreError) -> Refusal {
        match error {
            error if error.is_bad_data() => Refusal::Permanent(error.to_string()),
            error if error.is_connection() => Refusal::Away(error.to_string()),
            _ => Refusal::Passing(error.to_string()),
        }
    }
}

impl Drain {
    /// Works until `stop`.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let mut failures = 0;
        let mut pause = EVERY;
        let mut taken_over: Option<Instant> = None;
        let mut kept = KeptHashes::default();
        let mut is_idle = false;
        loop {
            let next = async {
                if is_idle {
                    let _ = tokio::time::timeout(IDLE_EVERY, self.spool.has_work()).await;
                }
                tokio::time::sleep(pause).await;
            };
            let Some(()) = stop.run_until_cancelled(next).await else { break };
            pause = EVERY;
            let mut files = self.spool.files().await;
            if taken_over.is_none_or(|at| at.elapsed() > TAKE_OVER_EVERY) {
                self.spool.take_over(&mut files).await;
                taken_over = Some(Instant::now());
            }
            self.spool.take_made(&mut files);
            let mut found = match self.spool.is_away() {
                true => self.store.ping().await.map(|()| self.spool.set_away(false)),
                false => Ok(()),
            };
            if found.is_ok() {
                let measured = stop.run_until_cancelled(self.spool.clock().measure_if_due(&self.store)).await;
                let Some(measured) = measured else { break };
                found = measured;
                kept.renew(&self.store, self.spool.backlog().records() > 0).await;
            }
            is_idle = files.are_gone();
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
                        (failures, pause) = (0, AFTER_FAILURES);
                    }
                }
            }
        }
        Ok(())
    }

    /// Goes through every file, oldest first. What is held up in one is not taken from a later one either.
    async fn pass(&self, files: &mut Files, kept: &mut KeptHashes, stop: &CancellationToken) -> Result<(), String> {
        let round = self.spool.backlog().round();
        let (mut nth, mut ended) = (0, Ok(()));
        while let Some(draining) = files.waiting.get_mut(nth) {
            if !self.file(draining, round, kept, stop).await? {
                return Ok(());
            }
            let (file, bytes) = (&draining.file, draining.file.bytes());
            if !draining.progress.is_whole(bytes) || !self.spool.close(file, bytes).await {
                nth += 1;
            } else if let Err(error) = file.finish(draining.is_damaged) {
                // Its marks stay as long as it does.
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

    /// Stores what can be stored of a file now; `false`: the drain is to stop.
    async fn file(
        &self,
        draining: &mut Draining,
        round: u64,
        kept: &mut KeptHashes,
        stop: &CancellationToken,
    ) -> Result<bool, String> {
        let backlog = self.spool.backlog();
        let is_over = || stop.is_cancelled() || self.spool.maintenance();
        while draining.tried != Some((round, draining.file.bytes())) {
            if is_over() {
                return Ok(false);
            }
            let from = draining.progress.next(|name| backlog.is_held(name));
            let bytes = draining.file.bytes();
            if from >= bytes {
                draining.tried = Some((round, bytes));
                break;
            }
            kept.renew(&self.store, true).await;
            let memory = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX).saturating_mul(COPIES);
            let expected = memory((bytes - from).min(PIECE_BYTES as u64));
            let held = self.memory.take(Purpose::Request, expected).await.map_err(|error| error.to_string())?;
            let piece = draining.read(from).await.map_err(|error| format!("could not read a spool file: {error}"))?;
            let whole = memory(piece.next - piece.from);
            let held = &self.memory.cover(held, Purpose::Request, whole).await.map_err(|error| error.to_string())?;
            let parts = draining.progress.take(piece, |name| backlog.is_held(name));
            let (file, is_away, is_over) = (&*draining.file, &AtomicBool::new(false), &is_over);
            let routes = self.route(file, &parts).await;
            let mut jobs = Vec::with_capacity(parts.len());
            for ((name, records), route) in parts.iter().zip(&routes) {
                jobs.push(async move {
                    // What is under way comes to its end, nothing else begins.
                    let stored = match is_away.load(Ordering::Relaxed) || is_over() {
                        true => Stored { records: route.obsolete, away: None },
                        false => self.partition(file, name, route, records, held).await,
                    };
                    is_away.fetch_or(stored.away.is_some(), Ordering::Relaxed);
                    (name, records, stored)
                });
            }
            let stored: Vec<_> = stream::iter(jobs).buffer_unordered(PARTITIONS_AT_ONCE).collect().await;
            let mut away = None;
            for (name, records, stored) in stored {
                draining.progress.stored(name, records, stored.records);
                away = away.or(stored.away);
            }
            if let Some(error) = away {
                return Err(error);
            }
        }
        Ok(true)
    }

    /// Stores records of a partition, in order, as far as that goes.
    async fn partition(
        &self,
        file: &SpoolFile,
        name: &PartitionName,
        route: &Route,
        records: &[Record],
        held: &Held,
    ) -> Stored {
        let backlog = self.spool.backlog();
        let mut stored = Stored { records: route.obsolete, away: None };
        // What was refused for what is in it comes first, and alone.
        let mut most = if backlog.is_refused(name) { 1 } else { BATCH };
        while let Some(rest) = records.get(stored.records..).filter(|rest| !rest.is_empty()) {
            let batch = rest.get(..first_batch(rest, most)).unwrap_or(rest);
            let outcome = match &route.queue {
                Ok(queue) => self.group(file.id, name, queue, batch, held).await,
                Err(refusal) => Err(refusal.clone()),
            };
            match outcome {
                // A push that met a broken connection meanwhile has sent all others to the spool.
                Ok(()) => self.spool.set_away(false),
                // One of them is at fault: the others are not to share its fate.
                Err(Refusal::Permanent(_)) if batch.len() > 1 => {
                    most = batch.len() / 2;
                    continue;
                }
                Err(Refusal::Permanent(error)) => {
                    let attempt = backlog.hold(name, error.clone(), true);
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
                Err(Refusal::Away(error)) if self.store.ping().await.is_err() => {
                    self.spool.set_away(true);
                    return Stored { away: Some(error), ..stored };
                }
                // `route` has quarantined them all.
                Err(Refusal::Moved) => return stored,
                Err(Refusal::Away(error) | Refusal::Passing(error)) => {
                    backlog.hold(name, error, false);
                    return stored;
                }
            }
            stored.records += batch.len();
            backlog.remove(name, batch.len() as u64, batch.iter().map(Record::size).sum());
            backlog.release(name);
            most = (most * 2).min(BATCH);
        }
        stored
    }

    /// Stores records of one partition: what is stored already is judged where pushes are.
    async fn group(
        &self,
        file: Uuid,
        name: &PartitionName,
        queue: &Queue,
        records: &[Record],
        held: &Held,
    ) -> Result<(), Refusal> {
        let packed = self.pack(queue, records).map_err(Refusal::Passing)?;
        let tried: Vec<Option<Offset>> = records.iter().map(|record| record.header.tried.map(Offset)).collect();
        let (reply, outcome) = oneshot::channel();
        let job = PushJob {
            key: PartitionKey { queue: queue.id, name: name.partition.clone() },
            packed,
            origin: Origin::Spool {
                mark: mark_of(file, name),
                positions: records.iter().map(|record| record.header.position).collect(),
            },
            tried: if tried.iter().any(Option::is_some) { tried } else { Vec::new() },
            reply,
            held: held.clone(),
        };
        self.fusion.submit(job).await.map_err(|error| Refusal::Passing(error.to_string()))?;
        let stopped = |_| Refusal::Passing("the push flush stopped".into());
        let items = outcome.await.map_err(stopped)?.map_err(|error| match error {
            JobError::Failed(error) | JobError::Unknown { error, .. } => Refusal::of(&error),
            error => {
                self.destinations.forget(name.queue.borrow());
                Refusal::Passing(error.text().to_string())
            }
        })?;
        // The others were there: under their keys, or stored from this file before the broker was started again.
        let is_new = |item: &&StoredItem| item.original.is_none() && item.offset != Offset::NONE;
        let stored = items.iter().filter(is_new).count() as u64;
        metrics::counter!(SPOOL_RECORDS, "result" => "stored").increment(stored);
        metrics::counter!(SPOOL_RECORDS, "result" => "duplicate").increment(items.len() as u64 - stored);
        self.activity.stored(queue.id, stored);
        // Each id that is out of order moves the partition's commit time one millisecond ahead. Let the clock catch up.
        let out_of_order =
            records.iter().zip(records.iter().skip(1)).filter(|(one, next)| next.header.id <= one.header.id).count();
        if out_of_order > 0 {
            tokio::time::sleep(Duration::from_millis(out_of_order as u64)).await;
        }
        Ok(())
    }

    fn pack(&self, queue: &Queue, records: &[Record]) -> Result<Packed, String> {
        let encrypt = queue.options.encryption_enabled;
        let mut packed = Packed::default();
        for record in records {
            let header = &record.header;
            let opened = match header.sealing {
                Sealing::Plain => None,
                Sealing::Key => self.encryption.open(header.called(), &record.payload),
                Sealing::Local => self.spool.open_local(header.called(), &record.payload),
            };
            if opened.is_none() && header.sealing != Sealing::Plain {
                return Err("the spooled payload cannot be decrypted with this broker's keys".into());
            }
            let payload = opened.as_deref().unwrap_or(&record.payload);
            let sealed = self.encryption.seal_if(encrypt, queue.called(), payload)?;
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

/// How many of the records go into the next transaction, at least one.
fn first_batch(records: &[Record], most: usize) -> usize {
    let mut bytes = 0;
    let fits = |record: &&Record| {
        bytes += record.size();
        bytes <= BATCH_BYTES
    };
    records.iter().take(most).take_while(fits).count().max(1)
}
