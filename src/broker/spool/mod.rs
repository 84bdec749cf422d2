//! The disk spool: pushes that PostgreSQL cannot take now.
//!
//! A message is answered `buffered` once its record is forced to disk. While this broker's spool holds records of a
//! partition, later pushes to it go behind them; `drain.rs` stores them in order, each once.

pub mod backlog;
pub mod clock;
mod directory;
pub mod draining;
pub mod fences;
pub mod files;
pub mod kept_hashes;
mod progress;
mod reader;
pub mod record;
#[cfg(test)]
mod tests;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indexmap::IndexMap;
use tokio::sync::{Notify, oneshot};
use uuid::Uuid;

use crate::broker::concurrency::memory::Held;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::{Encryption, NO_KEY};
use crate::config::SpoolConfig;
use crate::ids::{Offset, QueueName};
use backlog::{Admitted, Backlog, PartitionName};
use clock::DatabaseClock;
use directory::{Directory, Places};
use draining::{Draining, Files};
use fences::Fences;
use files::SpoolFile;
use record::{Header, Record, Sealing};
use writer::{Group, Made, Order, Writer};

/// Orders that may wait for the writer; past it records are refused.
const ORDERS_MAX: usize = 4096;
/// How long a transaction or a replay waits for the drain to pass it.
const DRAIN_PATIENCE: Duration = Duration::from_secs(5);
/// How long a push waits for the last records of its partition to be stored, before it goes behind them.
const LAST_PATIENCE: Duration = Duration::from_secs(1);
/// How often they look.
const DRAIN_LOOK_EVERY: Duration = Duration::from_millis(20);
/// Key for payloads whose queue is not known to this broker when it has no other key.
const KEY_FILE: &str = "spool.key";

/// A message on its way to disk.
#[derive(Clone, Copy, Debug)]
pub struct Spooled<'a> {
    /// The queue.
    pub queue: QueueName<&'a str>,
    /// Partition name.
    pub partition: &'a str,
    /// What the producer gave.
    pub transaction_id: Option<&'a str>,
    /// Its id so far. It is kept only if a lost commit may have stored the message.
    pub id: Uuid,
    /// JSON text as it was sent.
    pub payload: &'a [u8],
    /// The message's headers, as JSON text.
    pub headers: Option<&'a str>,
    /// Whether the queue encrypts; `None` = not known here.
    pub encrypts: Option<bool>,
    /// Where a lost commit may have stored it.
    pub tried: Option<Offset>,
}

/// Handle to the spool. A cheap clone.
#[derive(Clone, Debug)]
pub struct Spool {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    places: Places,
    directory: Directory,
    bytes_max: u64,
    orders: crossbeam_channel::Sender<Order>,
    /// Held while records get their ids and are sent to the writer, so that ids increase along the files.
    sequence: parking_lot::Mutex<()>,
    clock: DatabaseClock,
    /// Files that hold records and that nobody drains yet.
    made: Made,
    /// Whoever drains holds this.
    files: tokio::sync::Mutex<Files>,
    key: Encryption,
    local: Encryption,
    backlog: Backlog,
    fences: Fences,
    maintenance: AtomicBool,
    away: AtomicBool,
    refused: AtomicU64,
    /// Wakes an idle drain.
    has_work: Notify,
}

/// What the status routes show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpoolFigures {
    /// Messages that wait to be stored.
    pub pending: u64,
    /// Partitions whose messages wait for something else than the database: a key, a right, the end of a deletion.
    pub partitions_held: u64,
    /// Messages that could not be spooled.
    pub failed: u64,
    /// Whether PostgreSQL took the last thing it was asked for.
    pub db_healthy: bool,
    /// Files of quarantined records: damaged, rejected by PostgreSQL, or pushed to a queue that was then deleted.
    pub failed_files: u64,
    /// Their size.
    pub failed_bytes: u64,
}

impl Spool {
    /// Opens the directory, takes over what an earlier run left, and starts the writer. A directory that cannot be used is replaced by
    /// one under the system's temporary directory; one that cannot be written any more refuses each record.
    pub fn open(dir: &Path, config: &SpoolConfig, encryption_key: Option<[u8; 32]>) -> std::io::Result<Spool> {
        let places = Places::around(dir);
        let directory = places.lock()?;
        let (backlog, mut files, made) = (Backlog::default(), Files::default(), Made::default());
        let next = files.load(files::buffers(&directory.path), None, &mut |record| backlog.found(record));
        if backlog.records() > 0 {
            tracing::info!(records = backlog.records(), dir = %directory.path.display(), "found spooled messages from an earlier run");
        }
        let local = match encryption_key {
            Some(_) => None,
            None => local_key(&directory.path),
        };
        let (orders, received) = crossbeam_channel::bounded(ORDERS_MAX);
        let writer = Writer::new(directory.path.clone(), next, config.records_per_file.max(1), made.clone());
        std::thread::Builder::new().name("regent-spool".into()).spawn(move || writer.run(&received))?;
        let inner = Inner {
            fences: Fences::open(&directory.path),
            places,
            directory,
            bytes_max: config.mib_max.saturating_mul(1 << 20),
            orders,
            sequence: parking_lot::Mutex::default(),
            clock: DatabaseClock::default(),
            made,
            files: files.into(),
            key: Encryption::new(encryption_key),
            local: Encryption::new(local),
            backlog,
            maintenance: AtomicBool::new(false),
            away: AtomicBool::new(false),
            refused: AtomicU64::new(0),
            has_work: Notify::new(),
        };
        Ok(Spool { inner: Arc::new(inner) })
    }

    /// What waits in it, by partition.
    pub fn backlog(&self) -> &Backlog {
        &self.inner.backlog
    }

    /// The tenants whose pushes it must not take.
    pub fn fences(&self) -> &Fences {
        &self.inner.fences
    }

    /// The database's clock, as far as this broker has measured it.
    pub fn clock(&self) -> &DatabaseClock {
        &self.inner.clock
    }

    /// Writes records to the `failed` directory, where the status routes count them. `source` makes the file name unique.
    pub async fn quarantine(&self, source: Uuid, records: Vec<Record>) -> Result<PathBuf, String> {
        let (dir, count) = (self.inner.directory.path.clone(), records.len() as u64);
        let written = tokio::task::spawn_blocking(move || files::quarantine(&dir, source, &records)).await;
        let path = written.map_err(|error| error.to_string())??;
        metrics::counter!(crate::metrics::SPOOL_RECORDS, "result" => "quarantined").increment(count);
        Ok(path)
    }

    /// The files, for whoever drains them: one at a time.
    pub async fn files(&self) -> tokio::sync::MutexGuard<'_, Files> {
        self.inner.files.lock().await
    }

    /// Whether every push goes to disk now: maintenance, or a database that is away.
    pub fn takes_everything(&self) -> bool {
        self.maintenance() || self.is_away()
    }

    /// Whether the database could not be reached when it was asked last.
    pub fn is_away(&self) -> bool {
        self.inner.away.load(Ordering::Relaxed)
    }

    /// Whether push maintenance is on.
    pub fn maintenance(&self) -> bool {
        self.inner.maintenance.load(Ordering::Relaxed)
    }

    /// Switches push maintenance for this process.
    pub fn set_maintenance(&self, on: bool) {
        self.inner.maintenance.store(on, Ordering::Relaxed);
    }

    /// The database cannot be reached, or can again.
    pub fn set_away(&self, away: bool) {
        if self.inner.away.swap(away, Ordering::Relaxed) != away {
            if away {
                tracing::warn!("entering buffered mode (degraded durability)");
                self.inner.has_work.notify_one();
            } else {
                tracing::info!("DB recovered");
            }
        }
    }

    /// Waits until there are records to store, or the database is unreachable.
    pub(super) async fn has_work(&self) {
        if self.inner.backlog.records() == 0 && !self.is_away() {
            self.inner.has_work.notified().await;
        }
    }

    /// Whether records of this partition wait: a later push goes behind them.
    pub fn holds(&self, queue: QueueName<&str>, partition: &str) -> bool {
        self.inner.backlog.holds(queue, partition)
    }

    /// Comes back once no record of these partitions waits any more: whoever stores past the spool must not overtake them.
    ///
    /// # Errors
    /// `Overloaded`: they still wait after [`DRAIN_PATIENCE`], or push maintenance keeps them; nothing was done.
    pub async fn let_pass(&self, partitions: &[(QueueName<&str>, &str)]) -> BrokerResult<()> {
        let started = Instant::now();
        while partitions.iter().any(|(queue, partition)| self.holds(*queue, partition)) {
            if self.maintenance() || started.elapsed() > DRAIN_PATIENCE {
                return Err(BrokerError::overloaded(
                    "earlier messages of this partition are still in the disk spool",
                    1,
                ));
            }
            tokio::time::sleep(DRAIN_LOOK_EVERY).await;
        }
        Ok(())
    }

    /// Waits where the drain is about to pass. If pushes always went behind its last records, a partition that is pushed to
    /// steadily would never leave the spool.
    pub async fn let_last_pass(&self, partitions: &[(QueueName<&str>, &str)]) {
        let started = Instant::now();
        let is_passing =
            |(queue, partition): &(QueueName<&str>, &str)| self.inner.backlog.is_passing(*queue, partition);
        while !self.takes_everything() && started.elapsed() < LAST_PATIENCE && partitions.iter().any(is_passing) {
            tokio::time::sleep(DRAIN_LOOK_EVERY).await;
        }
    }

    /// Writes the messages, in order, and forces them to disk. Returns the final id of each; those of one partition share their fate.
    /// An error: the message is not there. `held`: the memory of the request.
    pub async fn store(&self, messages: &[Spooled<'_>], sub: Option<&str>, held: &Held) -> Vec<Result<Uuid, Arc<str>>> {
        let mut partitions: IndexMap<(QueueName<&str>, &str), Vec<usize>> = IndexMap::new();
        for (index, message) in messages.iter().enumerate() {
            partitions.entry((message.queue, message.partition)).or_default().push(index);
        }
        let mut outcomes = vec![Ok(Uuid::nil()); messages.len()];
        let mut admitted_indexes = Vec::with_capacity(messages.len());
        let mut groups = Vec::with_capacity(partitions.len());
        let mut waiting = Vec::with_capacity(partitions.len());
        for indexes in partitions.into_values() {
            let (reply, written) = oneshot::channel();
            let of_partition = indexes.iter().filter_map(|index| messages.get(*index));
            match self.admit(of_partition, sub) {
                Ok((records, admitted)) => {
                    admitted_indexes.extend_from_slice(&indexes);
                    groups.push(Group { records, admitted, reply, _held: held.clone() });
                }
                Err(error) => drop(reply.send(Err(error))),
            }
            waiting.push((indexes, written));
        }
        let is_taken = {
            let _sequence = self.inner.sequence.lock();
            let now = chrono::Utc::now();
            for (record, index) in groups.iter_mut().flat_map(|group| &mut group.records).zip(admitted_indexes) {
                let header = &mut record.header;
                if header.tried.is_none() {
                    header.id = Uuid::now_v7();
                }
                header.accepted_ms = now.timestamp_millis();
                header.accepted_database_us = self.inner.clock.convert(now.timestamp_micros());
                outcomes[index] = Ok(header.id);
            }
            self.inner.orders.try_send(Order::Write(groups)).is_ok()
        };
        self.inner.has_work.notify_one();
        for (indexes, written) in waiting {
            let outcome = written.await.unwrap_or_else(|_| {
                Err(if is_taken { "the spool writer has stopped" } else { "too many spool writes are pending" }.into())
            });
            let count = indexes.len() as u64;
            match &outcome {
                Ok(()) => metrics::counter!(crate::metrics::SPOOL_RECORDS, "result" => "spooled").increment(count),
                Err(error) => {
                    tracing::error!(%error, "a push could not be spooled");
                    self.inner.refused.fetch_add(count, Ordering::Relaxed);
                    for index in indexes {
                        outcomes[index] = Err(error.clone());
                    }
                }
            }
        }
        outcomes
    }

    /// The records of one partition, counted: whoever comes later goes behind them.
    fn admit<'a>(
        &self,
        messages: impl Iterator<Item = &'a Spooled<'a>>,
        producer_sub: Option<&str>,
    ) -> Result<(Vec<Record>, Admitted), Arc<str>> {
        let records: Vec<Record> =
            messages.map(|message| self.record_of(message, producer_sub)).collect::<Result<_, _>>()?;
        let bytes = records.iter().map(Record::size).sum();
        let name = records.first().map(PartitionName::of).ok_or("nothing to spool")?;
        let admitted = self.inner.backlog.admit(name, records.len() as u64, bytes, self.inner.bytes_max);
        Ok((records, admitted.ok_or("the spool is full")?))
    }

    /// The payload of a record that is sealed with a key from beside a spool: this one's, or that of a broker whose records came here.
    pub fn open_local(&self, queue: QueueName<&str>, payload: &[u8]) -> Option<Vec<u8>> {
        let others = || self.inner.places.kept(KEY_FILE).into_iter();
        let keys = || others().filter_map(|text| hex::decode(text.trim()).ok()?.try_into().ok());
        let open = |key| Encryption::new(Some(key)).open(queue, payload);
        self.inner.local.open(queue, payload).or_else(|| keys().find_map(open))
    }

    /// Takes over what brokers that are gone have left in directories around this one.
    pub async fn take_over(&self, files: &mut Files) {
        let (spool, unopened) = (self.clone(), files.unopened.clone());
        let look = move || {
            let Inner { places, directory, backlog, .. } = &*spool.inner;
            Files::left(unopened, places, &directory.path, &mut |record| backlog.found(record))
        };
        match tokio::task::spawn_blocking(look).await {
            Ok(left) => files.take(left),
            Err(error) => tracing::error!(%error, "could not search for the spool files of stopped brokers"),
        }
    }

    /// Takes the files that this broker has made since.
    pub fn take_made(&self, files: &mut Files) {
        let mut made = self.inner.made.lock();
        files.waiting.extend(made.drain(..).map(Draining::new));
        for draining in &files.waiting {
            if let Err(error) = draining.file.cut_rest() {
                tracing::debug!(%error, "could not truncate a failed write from a spool file; will retry");
            }
        }
        // While the writer cannot tell of a new one.
        if files.waiting.is_empty() {
            self.inner.backlog.nothing_is_left();
        }
    }

    /// Whether nothing will be added to a file of which so many bytes are stored.
    pub async fn close(&self, file: &SpoolFile, stored: u64) -> bool {
        if !file.is_closed() {
            let (reply, closed) = oneshot::channel();
            if self.inner.orders.try_send(Order::Close(file.id, stored, reply)).is_ok() {
                let _ = closed.await;
            }
        }
        file.is_closed() && file.bytes() == stored
    }

    fn record_of(&self, message: &Spooled<'_>, producer_sub: Option<&str>) -> Result<Record, String> {
        let (sealing, payload) = match message.encrypts {
            Some(false) => (Sealing::Plain, Some(message.payload.to_vec())),
            _ if self.inner.key.has_key() => (Sealing::Key, self.inner.key.seal(message.queue, message.payload)),
            Some(true) => return Err(NO_KEY.into()),
            None => (Sealing::Local, self.inner.local.seal(message.queue, message.payload)),
        };
        let payload = payload
            .ok_or("the queue's encryption setting is unknown, and the spool has no key to encrypt the payload")?;
        let header = Header {
            position: 0,
            tenant: message.queue.tenant,
            queue: message.queue.name.to_owned(),
            partition: message.partition.to_owned(),
            transaction_id: message.transaction_id.map(str::to_owned),
            id: message.id,
            producer_sub: producer_sub.map(str::to_owned),
            sealing,
            accepted_ms: 0,
            accepted_database_us: None,
            tried: message.tried.map(|offset| offset.0),
            headers: message.headers.map(str::to_owned),
        };
        Ok(Record { header, payload })
    }

    /// What the status routes show. Looks into the directory.
    pub fn figures(&self) -> SpoolFigures {
        let failed = directory::files(&self.inner.directory.path.join(directory::FAILED), "buf");
        let size = |path: &PathBuf| std::fs::metadata(path).map_or(0, |meta| meta.len());
        SpoolFigures {
            pending: self.inner.backlog.records(),
            partitions_held: self.inner.backlog.held().0,
            failed: self.inner.refused.load(Ordering::Relaxed),
            db_healthy: !self.is_away(),
            failed_files: failed.len() as u64,
            failed_bytes: failed.iter().map(size).sum(),
        }
    }

    /// Why messages wait for something else than the database, of one partition that does.
    pub fn held_because(&self) -> Option<String> {
        self.inner.backlog.held().1
    }
}

/// The key that lies beside the spool, made by the first run.
fn local_key(dir: &Path) -> Option<[u8; 32]> {
    use std::io::Write as _;
    let path = dir.join(KEY_FILE);
    let read = || std::fs::read_to_string(&path).ok().and_then(|text| hex::decode(text.trim()).ok()?.try_into().ok());
    if let Some(key) = read() {
        return Some(key);
    }
    let key: [u8; 32] = rand::random();
    let made = directory::private().create_new(true).write(true).open(&path);
    let written = made.and_then(|mut file| {
        file.write_all(hex::encode(key).as_bytes())?;
        file.sync_all()
    });
    match written {
        Ok(()) => Some(key),
        Err(error) => {
            tracing::warn!(%error, "could not save the spool key; pushes to queues that this broker has not used yet cannot be spooled");
            None
        }
    }
}
