//! The disk spool, which buffers pushes while PostgreSQL is unreachable or push maintenance mode is on.
//!
//! A message gets the status `buffered` once its record has been synced to disk. While the spool holds records of a
//! partition, later pushes to that partition are spooled too, to preserve their order. `push/drain.rs` stores the
//! records in PostgreSQL in order, exactly once.

pub mod backlog;
pub mod clock;
mod directory;
pub mod draining;
pub mod fences;
pub mod files;
pub mod identity;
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
use directory::{Directory, SpoolLocations};
use draining::{Draining, Files};
use fences::Fences;
use files::SpoolFile;
use identity::Identity;
use record::{Header, Record, Sealing};
use writer::{Group, NewFiles, Writer, WriterCommand};

/// The capacity of the writer thread's queue. When it is full, pushes to the spool fail.
const COMMANDS_MAX: usize = 4096;
/// How long a transaction or dead-letter replay waits for the spooled records of its partitions to be stored.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// If a partition has only a few spooled records left, a push waits this long for them before it is spooled too.
const NEARLY_DRAINED_TIMEOUT: Duration = Duration::from_secs(1);
/// The polling interval while a request waits for the spool to drain.
const DRAIN_POLL_EVERY: Duration = Duration::from_millis(20);
/// The file that holds the spool's own encryption key. That key encrypts a spooled message if the broker has no
/// configured key and does not know whether the queue requires encryption.
const KEY_FILE: &str = "spool.key";

/// A message that is about to be written to the spool.
#[derive(Clone, Copy, Debug)]
pub struct Spooled<'a> {
    pub queue: QueueName<&'a str>,
    pub partition: &'a str,
    pub transaction_id: Option<&'a str>,
    /// The message's provisional id. The spool assigns a new one, unless `tried` is set. In that case the message may
    /// already be in PostgreSQL under this id.
    pub id: Uuid,
    /// The payload's JSON text, as the producer sent it.
    pub payload: &'a [u8],
    /// The message's headers, as JSON text.
    pub headers: Option<&'a str>,
    /// Whether the queue encrypts payloads, or `None` if this broker does not know the queue's options.
    pub encrypts: Option<bool>,
    /// The offset at which the message may already be stored, if the response to an earlier COMMIT was lost.
    pub tried: Option<Offset>,
}

/// A handle to the disk spool. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Spool {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    locations: SpoolLocations,
    directory: Directory,
    bytes_max: u64,
    commands: crossbeam_channel::Sender<WriterCommand>,
    /// Held while records get their message ids and are sent to the writer thread, so that ids increase in file order.
    sequence: parking_lot::Mutex<()>,
    clock: DatabaseClock,
    /// New files from the writer thread that the drain task has not picked up yet.
    new_files: NewFiles,
    /// Locked by the task that drains the spool.
    files: tokio::sync::Mutex<Files>,
    key: Encryption,
    local: Encryption,
    backlog: Backlog,
    fences: Fences,
    identity: Arc<Identity>,
    maintenance: AtomicBool,
    is_unavailable: AtomicBool,
    refused: AtomicU64,
    /// Wakes the drain task when it is idle.
    has_work: Notify,
}

/// The spool statistics that the status routes and metrics report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpoolStats {
    /// The number of messages that are waiting to be stored in PostgreSQL.
    pub pending: u64,
    /// The number of partitions whose spooled messages cannot be stored although the database is available. Causes
    /// include a missing encryption key, a missing privilege and an unfinished queue deletion.
    pub partitions_held: u64,
    /// The number of messages that could not be written to the spool.
    pub failed: u64,
    /// Whether the last attempt to reach PostgreSQL succeeded.
    pub db_healthy: bool,
    /// The number of files in the `failed` directory. They hold records that were damaged, rejected by PostgreSQL, or
    /// pushed to a queue that was then deleted.
    pub failed_files: u64,
    /// The total size of the files in the `failed` directory.
    pub failed_bytes: u64,
}

impl Spool {
    /// Opens the spool directory, loads the files of earlier runs, and starts the writer thread. Fails if the
    /// directory is unusable. If it becomes unwritable later, each write fails.
    pub fn open(dir: &Path, config: &SpoolConfig, encryption_key: Option<[u8; 32]>) -> std::io::Result<Spool> {
        let locations = SpoolLocations::new(dir);
        let directory = locations.lock()?;
        let (backlog, mut files, made) = (Backlog::default(), Files::default(), NewFiles::default());
        let next = files.load(files::spool_files(&directory.path), None, &mut |record| backlog.add_existing(record));
        if backlog.records() > 0 {
            tracing::info!(records = backlog.records(), dir = %directory.path.display(), "found spooled messages from an earlier run");
        }
        let local = match encryption_key {
            Some(_) => None,
            None => local_key(&directory.path),
        };
        let (commands, received) = crossbeam_channel::bounded(COMMANDS_MAX);
        let identity = Arc::new(Identity::new(&directory.path, config.file_buffer_adopt.clone()));
        let writer =
            Writer::new(directory.path.clone(), next, config.records_per_file.max(1), made.clone(), identity.clone());
        std::thread::Builder::new().name("regent-spool".into()).spawn(move || writer.run(&received))?;
        let inner = Inner {
            fences: Fences::open(&directory.path),
            identity,
            locations,
            directory,
            bytes_max: config.mib_max.saturating_mul(1 << 20),
            commands,
            sequence: parking_lot::Mutex::default(),
            clock: DatabaseClock::default(),
            new_files: made,
            files: files.into(),
            key: Encryption::new(encryption_key),
            local: Encryption::new(local),
            backlog,
            maintenance: AtomicBool::new(false),
            is_unavailable: AtomicBool::new(false),
            refused: AtomicU64::new(0),
            has_work: Notify::new(),
        };
        Ok(Spool { inner: Arc::new(inner) })
    }

    pub fn backlog(&self) -> &Backlog {
        &self.inner.backlog
    }

    /// The tenants whose pushes must be rejected because they are being moved or have moved away.
    pub fn fences(&self) -> &Fences {
        &self.inner.fences
    }

    pub fn clock(&self) -> &DatabaseClock {
        &self.inner.clock
    }

    /// Writes records that cannot be stored to a new file in the `failed` directory, and returns its path. The file's
    /// name includes `source`.
    pub async fn quarantine(&self, source: Uuid, records: Vec<Record>) -> Result<PathBuf, String> {
        let (dir, count) = (self.inner.directory.path.clone(), records.len() as u64);
        let written = tokio::task::spawn_blocking(move || files::quarantine(&dir, source, &records)).await;
        let path = written.map_err(|error| error.to_string())??;
        metrics::counter!(crate::metrics::SPOOL_RECORDS, "result" => "quarantined").increment(count);
        Ok(path)
    }

    /// Locks the list of spool files, so that only one task drains them at a time.
    pub async fn files(&self) -> tokio::sync::MutexGuard<'_, Files> {
        self.inner.files.lock().await
    }

    /// Whether all pushes currently go to the spool, because push maintenance is on or the database is unavailable.
    pub fn is_buffering_all(&self) -> bool {
        self.maintenance() || self.is_database_unavailable()
    }

    /// Whether the last attempt to reach the database failed.
    pub fn is_database_unavailable(&self) -> bool {
        self.inner.is_unavailable.load(Ordering::Relaxed)
    }

    /// Whether an operator has turned on the maintenance mode in which all pushes go to the spool.
    pub fn maintenance(&self) -> bool {
        self.inner.maintenance.load(Ordering::Relaxed)
    }

    /// Turns push maintenance mode on or off for this broker.
    pub fn set_maintenance(&self, on: bool) {
        self.inner.maintenance.store(on, Ordering::Relaxed);
    }

    /// Records whether the database is unreachable, and logs each change.
    pub fn set_database_unavailable(&self, is_unavailable: bool) {
        if self.inner.is_unavailable.swap(is_unavailable, Ordering::Relaxed) != is_unavailable {
            if is_unavailable {
                tracing::warn!("entering buffered mode (degraded durability)");
                self.inner.has_work.notify_one();
            } else {
                tracing::info!("DB recovered");
            }
        }
    }

    /// Waits until there are records to store, or the database is unreachable.
    pub(super) async fn has_work(&self) {
        if self.inner.backlog.records() == 0 && !self.is_database_unavailable() {
            self.inner.has_work.notified().await;
        }
    }

    /// Whether the partition has spooled records, in which case later pushes to it must be spooled too.
    pub fn holds(&self, queue: QueueName<&str>, partition: &str) -> bool {
        self.inner.backlog.holds(queue, partition)
    }

    /// Waits until these partitions have no spooled records. Writes that bypass the spool call this first, so that they
    /// do not overtake earlier messages.
    ///
    /// # Errors
    /// `Overloaded` if records remain after [`DRAIN_TIMEOUT`], or if push maintenance mode prevents draining.
    pub async fn wait_until_drained(&self, partitions: &[(QueueName<&str>, &str)]) -> BrokerResult<()> {
        let started = Instant::now();
        while partitions.iter().any(|(queue, partition)| self.holds(*queue, partition)) {
            if self.maintenance() || started.elapsed() > DRAIN_TIMEOUT {
                let what = "earlier messages of this partition are still in the disk spool";
                return Err(BrokerError::overloaded(what, 1));
            }
            tokio::time::sleep(DRAIN_POLL_EVERY).await;
        }
        Ok(())
    }

    /// Waits briefly for partitions with only a few spooled records left, so that a push can go straight to PostgreSQL.
    /// Otherwise a partition with steady traffic would keep spooling forever.
    pub async fn wait_if_nearly_drained(&self, partitions: &[(QueueName<&str>, &str)]) {
        let started = Instant::now();
        let is_passing =
            |(queue, partition): &(QueueName<&str>, &str)| self.inner.backlog.is_nearly_drained(*queue, partition);
        while !self.is_buffering_all()
            && started.elapsed() < NEARLY_DRAINED_TIMEOUT
            && partitions.iter().any(is_passing)
        {
            tokio::time::sleep(DRAIN_POLL_EVERY).await;
        }
    }

    /// Writes the messages to the spool in order, and syncs them to disk. Returns the final id of each message, or an
    /// error if it was not spooled. The messages of one partition succeed or fail together. `held` is the request's
    /// memory reservation.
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
            // The drain recognizes the records of one request by these two times.
            let now = chrono::Utc::now();
            let database_us = self.inner.clock.convert(now.timestamp_micros());
            for (record, index) in groups.iter_mut().flat_map(|group| &mut group.records).zip(admitted_indexes) {
                let header = &mut record.header;
                if header.tried.is_none() {
                    header.id = Uuid::now_v7();
                }
                header.accepted_ms = now.timestamp_millis();
                header.accepted_database_us = database_us;
                outcomes[index] = Ok(header.id);
            }
            self.inner.commands.try_send(WriterCommand::Write(groups)).is_ok()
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

    /// Builds the spool records for one partition and adds them to its backlog, so that later pushes to it are spooled
    /// too. Fails if the spool is full.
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

    /// Decrypts a payload that was encrypted with a spool key. It tries this spool's key first, and then the keys of
    /// the other spool directories.
    pub fn open_local(&self, queue: QueueName<&str>, payload: &[u8]) -> Option<Vec<u8>> {
        let others = || self.inner.locations.read_all(KEY_FILE).into_iter();
        let keys = || others().filter_map(|text| hex::decode(text.trim()).ok()?.try_into().ok());
        let open = |key| Encryption::new(Some(key)).open(queue, payload);
        self.inner.local.open(queue, payload).or_else(|| keys().find_map(open))
    }

    /// Takes over the spool files that stopped brokers have left in the other spool directories.
    pub async fn take_over(&self, files: &mut Files) {
        let (spool, unopened) = (self.clone(), files.unopened.clone());
        let search = move || {
            let Inner { locations, directory, backlog, identity, .. } = &*spool.inner;
            let foreign = identity.foreign_paths();
            Files::find_orphaned(unopened, &foreign, locations, &directory.path, &mut |record| {
                backlog.add_existing(record)
            })
        };
        match tokio::task::spawn_blocking(search).await {
            Ok(left) => files.adopt(left),
            Err(error) => tracing::error!(%error, "could not search for the spool files of stopped brokers"),
        }
    }

    /// Returns those of the spools `ids` that share this broker's directory, are empty, and have no running broker. This
    /// blocks the thread.
    pub fn drained_neighbours(&self, ids: &[Uuid]) -> Vec<Uuid> {
        let drained = |path: PathBuf| {
            let mut own = fences::saved_ids(&path);
            own.retain(|id| ids.contains(id));
            let is_empty = |directory: Directory| files::spool_files(&directory.path).is_empty();
            (!own.is_empty() && Directory::lock(path).is_ok_and(is_empty)).then_some(own)
        };
        self.inner.locations.all().filter_map(drained).flatten().collect()
    }

    /// Logs an error if messages are left. Call this at shutdown, after the drain has stopped.
    pub fn report_left_over(&self) {
        let (messages, path) = (self.inner.backlog.records(), &self.inner.directory.path);
        if messages > 0 {
            tracing::error!(
                messages,
                dir = %std::path::absolute(path).unwrap_or_else(|_| path.clone()).display(),
                "stopping with confirmed messages in the spool; they are delivered only once a broker runs on this directory again"
            );
        }
    }

    /// Adds the writer thread's new spool files to `files`. Also retries truncating any file that ends in a failed
    /// write.
    pub fn collect_new_files(&self, files: &mut Files) {
        let mut made = self.inner.new_files.lock();
        files.waiting.extend(made.drain(..).map(Draining::new));
        for draining in &files.waiting {
            if let Err(error) = draining.file.truncate_failed_write() {
                tracing::debug!(%error, "could not truncate a failed write from a spool file; will retry");
            }
        }
        // The lock on `new_files` is still held, so the writer thread cannot add a file during this check.
        if files.waiting.is_empty() {
            self.inner.backlog.reset_if_lost();
        }
    }

    /// Closes a spool file for appends if all of it is in PostgreSQL. `stored` is the number of its bytes that are in
    /// PostgreSQL. Returns whether the file is now closed and has exactly that length.
    pub async fn close(&self, file: &SpoolFile, stored: u64) -> bool {
        if !file.is_closed() {
            let (reply, closed) = oneshot::channel();
            if self.inner.commands.try_send(WriterCommand::Close(file.id, stored, reply)).is_ok() {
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
            database: None,
        };
        Ok(Record { header, payload })
    }

    /// Returns the spool's statistics. This lists the `failed` directory, so it does blocking I/O.
    pub fn stats(&self) -> SpoolStats {
        let failed = directory::files(&self.inner.directory.path.join(directory::FAILED), "buf");
        let size = |path: &PathBuf| std::fs::metadata(path).map_or(0, |meta| meta.len());
        SpoolStats {
            pending: self.inner.backlog.records(),
            partitions_held: self.inner.backlog.blocked().0,
            failed: self.inner.refused.load(Ordering::Relaxed),
            db_healthy: !self.is_database_unavailable(),
            failed_files: failed.len() as u64,
            failed_bytes: failed.iter().map(size).sum(),
        }
    }

    /// If some partition's spooled messages cannot be stored although the database is up, returns the reason.
    pub fn blocked_reason(&self) -> Option<String> {
        self.inner.backlog.blocked().1
    }
}

/// Reads the spool's own encryption key, and creates it on the first run.
fn local_key(dir: &Path) -> Option<[u8; 32]> {
    let path = dir.join(KEY_FILE);
    let read = || std::fs::read_to_string(&path).ok().and_then(|text| hex::decode(text.trim()).ok()?.try_into().ok());
    if let Some(key) = read() {
        return Some(key);
    }
    let key: [u8; 32] = rand::random();
    // Older versions left an empty file if they stopped while creating it. Any other content may still be a key.
    let written = match std::fs::metadata(&path) {
        Ok(file) if file.len() > 0 => Err(std::io::ErrorKind::AlreadyExists.into()),
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => fences::replace(dir, KEY_FILE, hex::encode(key).as_bytes()),
    };
    match written {
        Ok(()) => Some(key),
        Err(error) => {
            tracing::warn!(%error, "could not save the spool key; pushes to queues that this broker has not used yet cannot be spooled");
            None
        }
    }
}
