//! Creates, appends to, reads and removes spool files.
//!
//! A file is named `{position}-{id}.buf`. `position` is the sequence number of its first record, which always increases
//! regardless of the clock. `id` identifies the file in the PostgreSQL rows that record how much of it has been stored.
//!
//! A fully stored file is removed in three steps. First it is truncated through its open handle, so that its records
//! cannot reappear even if it was renamed. Then its rows in PostgreSQL are deleted, and finally the file itself.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use uuid::Uuid;

use super::directory::{Directory, FAILED, create_private_dir, files, private, sync_dir};
use super::reader::{self, Piece};
use super::record::Record;

/// The file in which older versions kept the id that all of their spool files share.
const SHARED_ID_FILE: &str = "spool.id";
/// The number of bytes read from a spool file at a time, unless a request continues beyond them.
pub const PIECE_BYTES: usize = 4 << 20;
/// The granularity at which unreadable parts of a file are skipped.
const PAGE_BYTES: usize = 4096;

/// A spool file. One thread appends to it, while others read the part that has been synced.
#[derive(Debug)]
pub struct SpoolFile {
    /// The id under which PostgreSQL records how much of this file has been stored.
    pub id: Uuid,
    /// The tag of the only database that may receive the records (`identity.rs`).
    pub database: Option<String>,
    path: PathBuf,
    /// The handle stays open, so the records remain readable even if the directory is moved or emptied.
    file: File,
    /// The length of the valid data. Any bytes after it belong to a failed write.
    bytes: AtomicU64,
    /// Whether the bytes of a failed write still have to be truncated.
    has_failed_write: AtomicBool,
    is_closed: AtomicBool,
    /// Whether an earlier process wrote the file, in which case a crash may have cut off its last record.
    is_inherited: bool,
    /// The lock on a stopped broker's directory. It keeps other brokers out while any of its files remain.
    _directory: Option<Arc<Directory>>,
}

/// The reason why an append to a spool file failed.
#[derive(Debug)]
pub enum AppendError {
    /// The write failed, for example because the disk is full, or the file was deleted.
    Refused(io::Error),
    /// The write succeeded, but syncing it to disk failed.
    Lost(io::Error),
}

impl SpoolFile {
    /// Returns the state of an empty file that is open for writing.
    fn new(id: Uuid, path: PathBuf, file: File) -> SpoolFile {
        let (bytes, has_failed_write, is_closed) = Default::default();
        SpoolFile {
            id,
            database: None,
            path,
            file,
            bytes,
            has_failed_write,
            is_closed,
            is_inherited: false,
            _directory: None,
        }
    }

    /// Creates an empty spool file whose first record will have the sequence number `first`.
    pub fn create(dir: &Path, first: i64) -> io::Result<SpoolFile> {
        let id = Uuid::new_v4();
        let path = dir.join(file_name(first, id));
        let file = private().create_new(true).read(true).append(true).open(&path)?;
        if let Err(error) = sync_dir(dir) {
            let _ = std::fs::remove_file(&path);
            return Err(error);
        }
        Ok(SpoolFile::new(id, path, file))
    }

    /// Opens a spool file left by an earlier process. If the file is in another broker's spool directory, `directory`
    /// is the lock on that directory.
    pub fn open(path: PathBuf, directory: Option<Arc<Directory>>) -> io::Result<SpoolFile> {
        let own_id = |path: &Path| Uuid::parse_str(path.file_stem()?.to_str()?.split_once('-')?.1).ok();
        let shared = |path: &Path| std::fs::read_to_string(path.with_file_name(SHARED_ID_FILE)).ok();
        let shared_id = |path: &Path| Uuid::parse_str(shared(path)?.trim()).ok();
        let id = own_id(&path).or_else(|| shared_id(&path)).unwrap_or_else(Uuid::new_v4);
        let file = private().read(true).write(true).open(&path)?;
        let meta = file.metadata()?;
        if !meta.is_file() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let (bytes, is_closed) = (AtomicU64::new(meta.len()), AtomicBool::new(true));
        Ok(SpoolFile { bytes, is_closed, is_inherited: true, _directory: directory, ..SpoolFile::new(id, path, file) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The length of the valid data in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    /// Whether the file is closed for further appends.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// Whether the read that returned `piece` found corruption. Invalid bytes at the end of a file from an earlier
    /// process do not count, because a crash may have interrupted its last write.
    pub fn is_damaged(&self, piece: &Piece) -> bool {
        piece.has_gap && !(self.is_inherited && piece.records.is_empty())
    }

    /// Appends bytes and syncs them to disk. After an error, none of the bytes count as written. The file must then not
    /// be appended to again, because the page cache may no longer match the disk.
    pub fn append(&self, bytes: &[u8]) -> Result<(), AppendError> {
        use std::io::Write as _;
        let written = (&self.file).write_all(bytes).map_err(AppendError::Refused).and_then(|()| {
            self.file.sync_data().map_err(AppendError::Lost)?;
            // If the file has been unlinked, its records would be lost when this process exits.
            match self.file.metadata().map_err(AppendError::Lost)?.nlink() {
                0 => Err(AppendError::Refused(io::ErrorKind::NotFound.into())),
                _ => Ok(()),
            }
        });
        if written.is_ok() {
            self.bytes.fetch_add(bytes.len() as u64, Ordering::Release);
        } else {
            self.has_failed_write.store(true, Ordering::Relaxed);
            if let Err(error) = self.truncate_failed_write() {
                tracing::error!(%error, path = %self.path.display(), "could not truncate a failed spool write; its messages may be stored after a restart");
            }
        }
        written
    }

    /// Truncates the bytes of a failed write, if there are any. Their producers received an error, so the messages must
    /// not be stored later.
    pub fn truncate_failed_write(&self) -> io::Result<()> {
        if self.has_failed_write.load(Ordering::Relaxed) {
            self.file.set_len(self.bytes())?;
            self.file.sync_all()?;
            self.has_failed_write.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reads the next records at or after the byte offset `from`. With `skip_unreadable`, I/O errors count as damaged
    /// data instead of failing the read.
    pub fn read(&self, from: u64, skip_unreadable: bool) -> io::Result<Piece> {
        let read = |at, length| {
            if skip_unreadable { Ok(self.read_range_lossy(at, length)) } else { self.read_range(at, length) }
        };
        reader::whole_requests(&read, from, self.bytes(), PIECE_BYTES)
    }

    fn read_range(&self, from: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        let mut filled = 0;
        while let Some(rest) = bytes.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match self.file.read_at(rest, from + filled as u64)? {
                0 => break,
                read => filled += read,
            }
        }
        bytes.truncate(filled);
        Ok(bytes)
    }

    /// Reads a byte range, and substitutes zeros for the pages that cannot be read.
    fn read_range_lossy(&self, from: u64, length: usize) -> Vec<u8> {
        self.read_range(from, length).unwrap_or_else(|_| {
            let pages = (0..length).step_by(PAGE_BYTES).map(|at| (from + at as u64, PAGE_BYTES.min(length - at)));
            pages.flat_map(|(at, bytes)| self.read_range(at, bytes).unwrap_or_else(|_| vec![0; bytes])).collect()
        })
    }

    /// Calls `found` for each readable record, and returns the sequence numbers of the first and the last.
    pub fn scan(&self, found: &mut dyn FnMut(&Record)) -> Option<(i64, i64)> {
        let (mut positions, mut at) = (None, 0);
        while at < self.bytes() {
            let piece = self.read(at, false).or_else(|error| {
                tracing::error!(%error, path = %self.path.display(), "could not read a spool file");
                self.read(at, true)
            });
            // This never breaks the loop, because the fallback read above skips unreadable pages and cannot fail.
            let Ok(piece) = piece else { break };
            for record in &piece.records {
                let position = record.header.position;
                positions = Some((positions.map_or(position, |(first, _)| first), position));
                found(record);
            }
            at = piece.next;
        }
        positions
    }

    /// Empties a file whose records have all been stored. With `keep`, its contents move to the `failed` directory for
    /// inspection. The empty file remains until the rows that track its progress in PostgreSQL are deleted.
    pub fn finish(&self, keep: bool) -> io::Result<()> {
        if keep {
            let name = self.path.with_extension("damaged.buf");
            let aside =
                failed_dir(self.path.parent().unwrap_or(&self.path))?.join(name.file_name().unwrap_or_default());
            if self.path.exists() && !aside.exists() {
                std::fs::rename(&self.path, &aside)?;
            }
            if aside.exists() {
                private().write(true).create(true).truncate(true).open(&self.path)?;
                return sync_dir(aside.parent().unwrap_or(&aside)).and_then(|()| self.sync_name());
            }
        }
        self.file.set_len(0)?;
        self.file.sync_all()
    }

    /// Deletes the emptied spool file. If that fails, the broker deletes it after its next start.
    pub fn remove(&self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(%error, path = %self.path.display(), "could not remove an empty spool file");
        }
    }

    fn sync_name(&self) -> io::Result<()> {
        self.path.parent().map_or(Ok(()), sync_dir)
    }
}

/// Saves records in a file in `dir/failed`, and returns its path. The broker never reads or deletes such a file. Saving
/// the same records again replaces it.
pub(super) fn quarantine(dir: &Path, source: Uuid, records: &[Record]) -> Result<PathBuf, String> {
    let first = records.first().map_or(0, |record| record.header.position);
    let mut bytes = Vec::new();
    for record in records {
        record.encode(&mut bytes)?;
    }
    let write = || {
        let failed = failed_dir(dir)?;
        // Put a checksum in the name, so that a file with the same first record but other contents is not overwritten.
        let checksum = xxhash_rust::xxh3::xxh3_64(&bytes);
        let path = failed.join(file_name(first, source)).with_extension(format!("{checksum:016x}.buf"));
        let mut file = private().write(true).create(true).truncate(true).open(&path)?;
        io::Write::write_all(&mut file, &bytes)?;
        file.sync_all()?;
        sync_dir(&failed).map(|()| path)
    };
    write().map_err(|error: io::Error| error.to_string())
}

/// Returns the directory for records that cannot be stored, and creates it if it is missing.
fn failed_dir(dir: &Path) -> io::Result<PathBuf> {
    let failed = dir.join(FAILED);
    create_private_dir(&failed)?;
    Ok(failed)
}

/// Returns the spool files in a directory, including those of older broker versions. Those versions named the files by
/// time, and gave the newest one the extension `.tmp`.
pub fn spool_files(dir: &Path) -> Vec<PathBuf> {
    ["buf", "tmp"].iter().flat_map(|extension| files(dir, extension)).collect()
}

fn file_name(first: i64, id: Uuid) -> String {
    format!("{first:020}-{id}.buf")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_data_is_an_error_unless_it_is_skipped() {
        let dir = tempfile::TempDir::new().unwrap();
        // Reading from this file fails as from a broken disk.
        let broken =
            SpoolFile { file: File::open("/proc/self/mem").unwrap(), ..SpoolFile::create(dir.path(), 9).unwrap() };
        broken.bytes.store(10_000, Ordering::Relaxed);
        assert_eq!(broken.read(0, false).unwrap_err().raw_os_error(), Some(5));
        let piece = broken.read(0, true).unwrap();
        assert!(piece.records.is_empty() && piece.next == 10_000 && broken.is_damaged(&piece));
        assert_eq!(broken.scan(&mut |_| ()), None);
    }

    /// The bytes of a failed write must be removed from the file, because their producer received an error.
    #[test]
    fn refused_bytes_are_cut_off_when_that_is_possible_again() {
        let dir = tempfile::TempDir::new().unwrap();
        let file = SpoolFile::create(dir.path(), 0).unwrap();
        file.append(b"kept").unwrap();
        std::fs::write(&file.path, b"kept and refused").unwrap();
        file.has_failed_write.store(true, Ordering::Relaxed);
        file.truncate_failed_write().unwrap();
        assert_eq!(std::fs::read(&file.path).unwrap(), b"kept");
    }

    /// Calling `finish` again must not overwrite the copy of a damaged file in the `failed` directory.
    #[test]
    fn a_damaged_file_is_kept_even_if_it_is_finished_twice() {
        let dir = tempfile::TempDir::new().unwrap();
        let file = SpoolFile::create(dir.path(), 0).unwrap();
        file.append(b"damaged").unwrap();
        file.finish(true).unwrap();
        file.finish(true).unwrap();
        let [aside] = files(&dir.path().join(FAILED), "buf").try_into().unwrap();
        assert_eq!(std::fs::read(aside).unwrap(), b"damaged");
        assert_eq!(std::fs::read(&file.path).unwrap(), b"");
    }
}
