//! The thread that writes the spool's files: what has gathered is written at once and forced to disk once.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::backlog::Admitted;
use super::files::{AppendError, SpoolFile};
use super::record::Record;
use crate::broker::concurrency::memory::Held;

/// Bytes after which a file is closed.
const FILE_BYTES_MAX: u64 = 32 << 20;
/// Bytes that must stay free on the disk.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Requests that share one write, and bytes after which no more join it.
const REQUESTS_MAX: usize = 1024;
const WRITE_BYTES_MAX: u64 = 8 << 20;

/// What the thread is asked for.
#[derive(Debug)]
pub enum Order {
    /// Writes the records of one request.
    Write(Vec<Group>),
    /// Closes a file if no more than so many bytes were written to it. Answers whatever became of it.
    Close(Uuid, u64, oneshot::Sender<()>),
}

/// Records of one request and one partition: all of them come to be on disk, or none. The thread owns them, so a client that hangs
/// up changes nothing.
#[derive(Debug)]
pub struct Group {
    /// In order.
    pub records: Vec<Record>,
    /// Gives back what they hold if they cannot be written.
    pub admitted: Admitted,
    /// Who waits.
    pub reply: oneshot::Sender<Result<(), Arc<str>>>,
    /// The memory that they take.
    pub _held: Held,
}

/// The thread's state.
pub struct Writer {
    dir: PathBuf,
    /// Position of the next record.
    next: i64,
    /// Records after which a file is closed.
    records_max: usize,
    /// The open file, and its records.
    active: Option<(Arc<SpoolFile>, usize)>,
    made: Made,
}

/// Files that hold records by now, oldest first. Whoever drains takes them; they may still grow.
pub type Made = Arc<Mutex<Vec<Arc<SpoolFile>>>>;

/// Why a write failed.
enum Failure {
    /// There was no room for so much, or no file; with less, or another file, it may go well.
    Refused(String),
    /// The disk did not keep what it had taken.
    Lost(String),
}

impl Writer {
    /// A writer without an open file, whose first record gets the position `next`.
    pub fn new(dir: PathBuf, next: i64, records_max: usize, made: Made) -> Writer {
        Writer { dir, next, records_max, active: None, made }
    }

    /// Works until every handle is gone.
    pub fn run(mut self, orders: &crossbeam_channel::Receiver<Order>) {
        while let Ok(first) = orders.recv() {
            let (mut groups, mut requests, mut bytes) = (Vec::new(), 0, 0);
            let mut order = Some(first);
            while let Some(next) = order.take() {
                match next {
                    Order::Write(request) => {
                        bytes += request.iter().flat_map(|group| &group.records).map(Record::size).sum::<u64>();
                        groups.extend(request);
                    }
                    Order::Close(file, bytes, reply) => {
                        self.write(std::mem::take(&mut groups));
                        self.close_if(file, bytes);
                        // Whoever asked may be gone.
                        let _ = reply.send(());
                    }
                }
                requests += 1;
                if requests < REQUESTS_MAX && bytes < WRITE_BYTES_MAX {
                    order = orders.try_recv().ok();
                }
            }
            self.write(groups);
        }
    }

    /// Writes the groups together; if that is refused, each alone, so that none fails for another.
    fn write(&mut self, mut groups: Vec<Group>) {
        if groups.is_empty() {
            return;
        }
        match self.append(&mut groups) {
            Ok(()) => groups.into_iter().for_each(|group| group.answer(Ok(()))),
            Err(lost @ Failure::Lost(_)) => {
                let error = lost.text();
                groups.into_iter().for_each(|group| group.answer(Err(error.clone())));
            }
            Err(Failure::Refused(_)) => {
                for mut group in groups {
                    let written = self.append(std::slice::from_mut(&mut group));
                    group.answer(written.map_err(|failure| failure.text()));
                }
            }
        }
    }

    fn append(&mut self, groups: &mut [Group]) -> Result<(), Failure> {
        let first = self.next;
        let (mut bytes, mut count) = (Vec::new(), 0);
        for record in groups.iter_mut().flat_map(|group| &mut group.records) {
            // A position is never given twice, whatever becomes of the write.
            record.header.position = self.next;
            self.next += 1;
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
            None => (Arc::new(SpoolFile::create(&self.dir, first).map_err(|error| refused(&error))?), 0),
        };
        let is_new = file.bytes() == 0;
        if let Err(error) = file.append(&bytes) {
            file.close();
            if is_new && file.cut_rest().is_ok() {
                file.remove();
            } else if is_new {
                self.made(file);
            }
            return Err(match error {
                AppendError::Refused(error) => refused(&error),
                AppendError::Lost(error) => Failure::Lost(format!("the spool cannot be written: {error}")),
            });
        }
        if is_new {
            self.made(file.clone());
        }
        if file.bytes() >= FILE_BYTES_MAX || records + count >= self.records_max {
            file.close();
        } else {
            self.active = Some((file, records + count));
        }
        Ok(())
    }

    fn made(&self, file: Arc<SpoolFile>) {
        self.made.lock().push(file);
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
    fn answer(self, outcome: Result<(), Arc<str>>) {
        let Group { admitted, reply, .. } = self;
        match outcome {
            Ok(()) => admitted.keep(),
            // Before the client hears of it: what it sends next need not wait for anything.
            Err(_) => drop(admitted),
        }
        // One that hung up does not care.
        let _ = reply.send(outcome);
    }
}
