//! The thread that writes the spool files. All waiting pushes share one write and one `fsync`.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::backlog::Admitted;
use super::files::{AppendError, SpoolFile};
use super::identity::Identity;
use super::record::Record;
use crate::broker::concurrency::memory::Held;

/// A file is closed once it reaches this size.
const FILE_BYTES_MAX: u64 = 32 << 20;
/// Writes are rejected if they would leave less free disk space than this.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// The maximum number of requests in one disk write. A write also stops collecting requests at `WRITE_BYTES_MAX` bytes.
const REQUESTS_MAX: usize = 1024;
const WRITE_BYTES_MAX: u64 = 8 << 20;

/// A command for the writer thread.
#[derive(Debug)]
pub enum WriterCommand {
    /// Writes the records of one request.
    Write(Vec<Group>),
    /// Closes the file with this id if it still has the given length. The reply is sent in either case.
    Close(Uuid, u64, oneshot::Sender<()>),
}

/// The records of one request for one partition. Either all of them are written or none. The writer thread owns them,
/// so the write completes even if the client disconnects.
#[derive(Debug)]
pub struct Group {
    pub records: Vec<Record>,
    /// Counts the records as spooled, and undoes that if the write fails.
    pub admitted: Admitted,
    pub reply: oneshot::Sender<Result<(), Arc<str>>>,
    /// Keeps the request's memory reserved until the write has finished.
    pub _held: Held,
}

/// The state of the writer thread.
pub struct Writer {
    dir: PathBuf,
    /// The sequence number for the next record.
    next: i64,
    /// A file is closed once it has this many records.
    records_max: usize,
    /// The file that is being appended to, and its number of records.
    active: Option<(Arc<SpoolFile>, usize)>,
    new_files: NewFiles,
    identity: Arc<Identity>,
}

/// The new spool files that the drain task has not picked up yet, oldest first. They may still grow.
pub type NewFiles = Arc<Mutex<Vec<Arc<SpoolFile>>>>;

enum Failure {
    /// The write was rejected, for example for lack of space. A smaller write or a new file may succeed.
    Refused(String),
    /// The write succeeded, but syncing it to disk failed.
    Lost(String),
}

impl Writer {
    /// Creates a writer whose first record gets the sequence number `next`.
    pub fn new(dir: PathBuf, next: i64, records_max: usize, new_files: NewFiles, identity: Arc<Identity>) -> Writer {
        Writer { dir, next, records_max, active: None, new_files, identity }
    }

    /// Processes commands until all senders have been dropped.
    pub fn run(mut self, commands: &crossbeam_channel::Receiver<WriterCommand>) {
        while let Ok(first) = commands.recv() {
            let (mut groups, mut requests, mut bytes) = (Vec::new(), 0, 0);
            let mut command = Some(first);
            while let Some(next) = command.take() {
                match next {
                    WriterCommand::Write(request) => {
                        bytes += request.iter().flat_map(|group| &group.records).map(Record::size).sum::<u64>();
                        groups.extend(request);
                    }
                    WriterCommand::Close(file, bytes, reply) => {
                        self.write(std::mem::take(&mut groups));
                        self.close_if(file, bytes);
                        // The requester may no longer be waiting for the reply.
                        let _ = reply.send(());
                    }
                }
                requests += 1;
                if requests < REQUESTS_MAX && bytes < WRITE_BYTES_MAX {
                    command = commands.try_recv().ok();
                }
            }
            self.write(groups);
        }
    }

    /// Writes the records of several pushes to disk together. If the disk rejects the write, each [`Group`] is retried
    /// separately, so that one push cannot cause the others to fail.
    fn write(&mut self, mut groups: Vec<Group>) {
        if groups.is_empty() {
            return;
        }
        match self.append(&mut groups) {
            Ok(()) => groups.into_iter().for_each(|group| group.complete(Ok(()))),
            Err(lost @ Failure::Lost(_)) => {
                let error = lost.text();
                groups.into_iter().for_each(|group| group.complete(Err(error.clone())));
            }
            Err(Failure::Refused(_)) => {
                for mut group in groups {
                    let written = self.append(std::slice::from_mut(&mut group));
                    group.complete(written.map_err(|failure| failure.text()));
                }
            }
        }
    }

    fn append(&mut self, groups: &mut [Group]) -> Result<(), Failure> {
        let first = self.next;
        let (database, record_tag) = self.identity.tags();
        if let Some((outdated, _)) = self.active.take_if(|(file, _)| file.database != database) {
            outdated.close();
        }
        let (mut bytes, mut count) = (Vec::new(), 0);
        for record in groups.iter_mut().flat_map(|group| &mut group.records) {
            // A sequence number is never reused, even if the write fails.
            record.header.position = self.next;
            self.next += 1;
            record.header.database.clone_from(&record_tag);
            record.encode(&mut bytes).map_err(Failure::Refused)?;
            count += 1;
        }
        let refused = |error: &dyn std::fmt::Display| Failure::Refused(format!("the spool cannot be written: {error}"));
        let free = nix::sys::statvfs::statvfs(&self.dir).map_err(|error| refused(&error))?;
        if (free.blocks_available() as u64).saturating_mul(free.fragment_size() as u64)
            < FREE_BYTES_MIN.saturating_add(bytes.len() as u64)
        {
            return Err(Failure::Refused("the spool's disk is full".into()));
        }
        let (file, records) = match self.active.take() {
            Some(active) => active,
            None => {
                let mut file = SpoolFile::create(&self.dir, first).map_err(|error| refused(&error))?;
                file.database = database;
                (Arc::new(file), 0)
            }
        };
        let is_new = file.bytes() == 0;
        if let Err(error) = file.append(&bytes) {
            file.close();
            if is_new && file.truncate_failed_write().is_ok() {
                file.remove();
            } else if is_new {
                self.new_files(file);
            }
            return Err(match error {
                AppendError::Refused(error) => refused(&error),
                AppendError::Lost(error) => Failure::Lost(format!("the spool cannot be written: {error}")),
            });
        }
        if is_new {
            self.new_files(file.clone());
        }
        if file.bytes() >= FILE_BYTES_MAX || records + count >= self.records_max {
            file.close();
        } else {
            self.active = Some((file, records + count));
        }
        Ok(())
    }

    fn new_files(&self, file: Arc<SpoolFile>) {
        self.new_files.lock().push(file);
    }

    fn close_if(&mut self, file: Uuid, bytes: u64) {
        if let Some((closed, _)) = self.active.take_if(|(active, _)| active.id == file && active.bytes() == bytes) {
            closed.close();
        }
    }
}

impl Failure {
    fn text(self) -> Arc<str> {
        let (Failure::Refused(text) | Failure::Lost(text)) = self;
        text.into()
    }
}

impl Group {
    fn complete(self, outcome: Result<(), Arc<str>>) {
        let Group { admitted, reply, .. } = self;
        match outcome {
            Ok(()) => admitted.keep(),
            // Stop counting the records as spooled before replying, so that the client's next push does not wait for
            // them.
            Err(_) => drop(admitted),
        }
        // Sending fails if the client has disconnected, which is harmless.
        let _ = reply.send(outcome);
    }
}
