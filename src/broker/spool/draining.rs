//! The files that whoever drains the spool has in hand: of this run, of earlier ones, and of brokers that are gone.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::directory::{Directory, Places};
use super::files::{SpoolFile, buffers};
use super::progress::Progress;
use super::reader::Piece;
use super::record::Record;

/// How long a file that the disk cannot read keeps those behind it waiting. After that what can be read of it is stored.
const UNREADABLE_PATIENCE: Duration = Duration::from_secs(30);

/// All of them.
#[derive(Debug, Default)]
pub struct Files {
    /// Not stored as a whole, oldest first. The last one may still grow.
    pub waiting: Vec<Draining>,
    /// Stored and emptied; PostgreSQL still has marks of them.
    pub done: Vec<Arc<SpoolFile>>,
    /// Could not be opened, and are tried again.
    pub unopened: HashSet<PathBuf>,
}

/// A file on its way to PostgreSQL.
#[derive(Debug)]
pub struct Draining {
    /// The file.
    pub file: Arc<SpoolFile>,
    /// How far it is.
    pub progress: Progress,
    /// Whether the disk has damaged something of it.
    pub is_damaged: bool,
    /// The round, and the size, in which everything that is left was found to be held up.
    pub tried: Option<(u64, u64)>,
    unreadable_since: Option<Instant>,
}

impl Draining {
    /// One of which nothing is stored, as far as this run knows.
    pub fn new(file: Arc<SpoolFile>) -> Draining {
        Draining { file, progress: Progress::default(), is_damaged: false, tried: None, unreadable_since: None }
    }

    /// The next records from a place on.
    pub async fn read(&mut self, from: u64) -> std::io::Result<Piece> {
        let in_part = self.unreadable_since.is_some_and(|since| since.elapsed() > UNREADABLE_PATIENCE);
        let file = self.file.clone();
        match tokio::task::spawn_blocking(move || file.read(from, in_part)).await? {
            Ok(piece) => {
                self.unreadable_since = self.unreadable_since.filter(|_| in_part);
                self.is_damaged |= self.file.is_damaged(&piece);
                Ok(piece)
            }
            Err(error) => {
                self.unreadable_since.get_or_insert_with(Instant::now);
                Err(error)
            }
        }
    }
}

impl Files {
    /// Takes files that another run has left; `found` is shown each record. Answers the position behind them. `directory`: that of
    /// another broker.
    pub fn load(
        &mut self,
        paths: Vec<PathBuf>,
        directory: Option<&Arc<Directory>>,
        found: &mut dyn FnMut(&Record),
    ) -> i64 {
        let (mut loaded, mut next) = (Vec::new(), 0);
        for path in paths {
            let file = match SpoolFile::open(path.clone(), directory.cloned()) {
                Ok(file) => file,
                Err(error) => {
                    if self.unopened.insert(path.clone()) {
                        tracing::error!(%error, path = %path.display(), "could not open a spool file");
                    }
                    continue;
                }
            };
            self.unopened.remove(&path);
            let (first, last) = file.survey(found).unwrap_or((0, -1));
            next = next.max(last + 1);
            loaded.push((first, file));
        }
        loaded.sort_by_key(|(first, _)| *first);
        self.waiting.extend(loaded.into_iter().map(|(_, file)| Draining::new(file.into())));
        next
    }

    /// What brokers that are gone have left around `own`, and files there that could not be opened before.
    pub fn left(unopened: HashSet<PathBuf>, places: &Places, own: &Path, found: &mut dyn FnMut(&Record)) -> Files {
        let again = unopened.iter().filter(|path| path.parent() == Some(own)).cloned().collect();
        let mut left = Files { unopened, ..Files::default() };
        left.load(again, None, found);
        for path in places.all().filter(|path| path != own && !buffers(path).is_empty()) {
            let Ok(directory) = Directory::lock(path) else { continue };
            tracing::info!(dir = %directory.path.display(), "taking over the spool files of a stopped broker");
            left.load(buffers(&directory.path), Some(&directory.into()), found);
        }
        left
    }

    /// Adds what [`Files::left`] has found.
    pub fn take(&mut self, left: Files) {
        self.waiting.extend(left.waiting);
        self.unopened = left.unopened;
    }

    /// Whether there is nothing to do about any.
    pub fn are_gone(&self) -> bool {
        self.waiting.is_empty() && self.done.is_empty()
    }

    /// A file whose marks can go: those of an earlier build share an id, so none with the same may be left.
    pub fn take_done(&mut self) -> Option<Arc<SpoolFile>> {
        let is_last = |file: &Arc<SpoolFile>| self.waiting.iter().all(|other| other.file.id != file.id);
        self.done.iter().position(is_last).map(|nth| self.done.remove(nth))
    }
}
