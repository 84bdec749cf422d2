//! The spool files that are being drained into PostgreSQL. They come from this process, from earlier runs, and from
//! stopped brokers.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::backlog::Backlog;
use super::directory::{Directory, SpoolLocations};
use super::files::{SpoolFile, spool_files};
use super::progress::Progress;
use super::reader::Piece;
use super::record::Record;

/// How long an unreadable file may block the files after it. After that, its readable parts are stored and the rest
/// counts as damaged.
const UNREADABLE_TIMEOUT: Duration = Duration::from_secs(30);

/// All spool files for which this broker is responsible.
#[derive(Debug, Default)]
pub struct Files {
    /// The files that still have records to store, oldest first. The last one may still grow.
    pub waiting: Vec<Draining>,
    /// The emptied files whose records are all stored. The rows that tracked their progress must still be deleted.
    pub done: Vec<Arc<SpoolFile>>,
    /// The files that could not be opened, and will be retried.
    pub unopened: HashSet<PathBuf>,
}

/// A spool file and the progress of storing its records in PostgreSQL.
#[derive(Debug)]
pub struct Draining {
    pub file: Arc<SpoolFile>,
    pub progress: Progress,
    /// Whether corrupt or unreadable data was found in the file.
    pub is_damaged: bool,
    /// Set when none of the file's remaining records could be stored. Holds the number of the spool's retry round and
    /// the file's size at that time. The file is skipped until either value changes.
    pub tried: Option<(u64, u64)>,
    unreadable_since: Option<Instant>,
}

impl Draining {
    /// Starts at the beginning of the file. PostgreSQL tracks which records are stored, so none is stored twice.
    pub fn new(file: Arc<SpoolFile>) -> Draining {
        Draining { file, progress: Progress::default(), is_damaged: false, tried: None, unreadable_since: None }
    }

    /// Reads the next records, starting at the byte offset `from`.
    pub async fn read(&mut self, from: u64) -> std::io::Result<Piece> {
        let skip_unreadable = self.unreadable_since.is_some_and(|since| since.elapsed() > UNREADABLE_TIMEOUT);
        let file = self.file.clone();
        match tokio::task::spawn_blocking(move || file.read(from, skip_unreadable)).await? {
            Ok(piece) => {
                self.unreadable_since = self.unreadable_since.filter(|_| skip_unreadable);
                self.is_damaged |= self.file.is_damaged(&piece);
                Ok(piece)
            }
            Err(error) => {
                self.unreadable_since.get_or_insert_with(Instant::now);
                Err(error)
            }
        }
    }

    /// Removes the unstored records from `backlog`, because this broker will not store them. Returns their number.
    pub(super) async fn release(&mut self, backlog: &Backlog) -> std::io::Result<u64> {
        let mut released = 0;
        while !self.progress.is_complete(self.file.bytes()) {
            let piece = self.read(self.progress.next(|_| false)).await?;
            for (name, records) in self.progress.take(piece, |_| false) {
                backlog.remove(&name, records.len() as u64, records.iter().map(Record::size).sum());
                backlog.unblock(&name);
                self.progress.stored(&name, &records, records.len());
                released += records.len() as u64;
            }
        }
        Ok(released)
    }
}

impl Files {
    /// Opens spool files left by an earlier process, and calls `found` for each record. Returns the next unused record
    /// sequence number. If the files are in another broker's spool directory, `directory` is the lock on it.
    pub fn load(
        &mut self,
        paths: Vec<PathBuf>,
        directory: Option<&Arc<Directory>>,
        found: &mut dyn FnMut(&Record),
    ) -> i64 {
        let (mut loaded, mut next) = (Vec::new(), 0);
        for path in paths {
            let mut file = match SpoolFile::open(path.clone(), directory.cloned()) {
                Ok(file) => file,
                Err(error) => {
                    if self.unopened.insert(path.clone()) {
                        tracing::error!(%error, path = %path.display(), "could not open a spool file");
                    }
                    continue;
                }
            };
            self.unopened.remove(&path);
            let mut database = None;
            let positions = file.scan(&mut |record| {
                database = database.take().or_else(|| record.header.database.clone());
                found(record);
            });
            file.database = database;
            let (first, last) = positions.unwrap_or((0, -1));
            next = next.max(last + 1);
            loaded.push((first, file));
        }
        loaded.sort_by_key(|(first, _)| *first);
        self.waiting.extend(loaded.into_iter().map(|(_, file)| Draining::new(file.into())));
        next
    }

    /// Loads the files that stopped brokers have left in the other spool directories. Also retries the files in this
    /// broker's directory `own` that could not be opened before. It leaves the `foreign` files alone.
    pub fn find_orphaned(
        unopened: HashSet<PathBuf>,
        foreign: &HashSet<PathBuf>,
        places: &SpoolLocations,
        own: &Path,
        found: &mut dyn FnMut(&Record),
    ) -> Files {
        let again = unopened.iter().filter(|path| path.parent() == Some(own)).cloned().collect();
        let mut left = Files { unopened, ..Files::default() };
        left.load(again, None, found);
        let orphans =
            |dir: &Path| spool_files(dir).into_iter().filter(|path| !foreign.contains(path)).collect::<Vec<_>>();
        for path in places.all().filter(|path| path != own && !orphans(path).is_empty()) {
            let Ok(directory) = Directory::lock(path) else { continue };
            tracing::info!(dir = %directory.path.display(), "taking over the spool files of a stopped broker");
            left.load(orphans(&directory.path), Some(&directory.into()), found);
        }
        left
    }

    /// Adds the files that [`Files::find_orphaned`] has returned.
    pub fn adopt(&mut self, left: Files) {
        self.waiting.extend(left.waiting);
        self.unopened = left.unopened;
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.done.is_empty()
    }

    /// Takes a fully stored file, so that the caller can delete its progress rows in PostgreSQL. Older broker versions
    /// gave all files the same id, so a file is not returned while an unfinished file shares its id.
    pub fn take_done(&mut self) -> Option<Arc<SpoolFile>> {
        let is_last = |file: &Arc<SpoolFile>| self.waiting.iter().all(|other| other.file.id != file.id);
        self.done.iter().position(is_last).map(|nth| self.done.remove(nth))
    }
}
