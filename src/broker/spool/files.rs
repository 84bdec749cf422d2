//! The spool's files: how each begins, grows, is read, and ends.
//!
//! A file is named after the position of its first record and after itself: `{position}-{id}.buf`. Positions only grow, whatever
//! the clock says. PostgreSQL keeps under the id how far the file is stored. When all of it is, the file is emptied, by whatever name it
//! goes by then, so that nothing of it can come back; then those marks are deleted, then the file.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use uuid::Uuid;

use super::directory::{Directory, FAILED, files, make_dir, private, sync_dir};
use super::reader::{self, Piece};
use super::record::Record;

/// Where the build before this one kept the id that all of its files share.
const SHARED_ID_FILE: &str = "spool.id";
/// Bytes of records that are in memory at once, if they are not of one record.
pub const PIECE_BYTES: usize = 4 << 20;
/// What a disk loses at once.
const PAGE_BYTES: usize = 4096;

/// A file with records. One thread appends to it; others read what counts.
#[derive(Debug)]
pub struct SpoolFile {
    /// Names it in PostgreSQL.
    pub id: Uuid,
    path: PathBuf,
    /// Open until the end: whoever moves or empties the directory takes no record away.
    file: File,
    /// Bytes that count: what lies behind them was refused.
    bytes: AtomicU64,
    /// Refused bytes could not be cut off yet.
    has_rest: AtomicBool,
    is_closed: AtomicBool,
    /// Whether another run has written it, which a crash may have cut off.
    is_inherited: bool,
    /// Of another broker that is gone: nobody else comes while a file is left.
    _directory: Option<Arc<Directory>>,
}

/// Why bytes could not be appended.
#[derive(Debug)]
pub enum AppendError {
    /// There is no room for so much, or the file is gone.
    Refused(io::Error),
    /// The disk did not keep what the system had taken.
    Lost(io::Error),
}

impl SpoolFile {
    /// A new file for records from this position on, empty.
    pub fn create(dir: &Path, first: i64) -> io::Result<SpoolFile> {
        let id = Uuid::new_v4();
        let path = dir.join(file_name(first, id));
        let file = private().create_new(true).read(true).append(true).open(&path)?;
        if let Err(error) = sync_dir(dir) {
            let _ = std::fs::remove_file(&path);
            return Err(error);
        }
        Ok(SpoolFile {
            id,
            path,
            file,
            bytes: AtomicU64::new(0),
            has_rest: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            is_inherited: false,
            _directory: None,
        })
    }

    /// One that another run has left. `directory`: that of another broker.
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
        Ok(SpoolFile {
            id,
            path,
            file,
            bytes: AtomicU64::new(meta.len()),
            has_rest: AtomicBool::new(false),
            is_closed: AtomicBool::new(true),
            is_inherited: true,
            _directory: directory,
        })
    }

    /// Bytes that count.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    /// Whether nothing will be added.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Nothing will be added.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// Whether a gap in what was read last, which ends with records or not, means that the disk has damaged some.
    pub fn is_damaged(&self, piece: &Piece) -> bool {
        piece.has_gap && !(self.is_inherited && piece.records.is_empty())
    }

    /// Appends bytes and forces them to disk. After an error nothing of them counts, and the file must not be written any more:
    /// what the system says of it from then on need not be what is on the disk.
    pub fn append(&self, bytes: &[u8]) -> Result<(), AppendError> {
        use std::io::Write as _;
        let written = (&self.file).write_all(bytes).map_err(AppendError::Refused).and_then(|()| {
            self.file.sync_data().map_err(AppendError::Lost)?;
            // Removed by somebody: the records would be gone with this process.
            match self.file.metadata().map_err(AppendError::Lost)?.nlink() {
                0 => Err(AppendError::Refused(io::ErrorKind::NotFound.into())),
                _ => Ok(()),
            }
        });
        match written {
            Ok(()) => {
                self.bytes.fetch_add(bytes.len() as u64, Ordering::Release);
            }
            Err(_) => {
                self.has_rest.store(true, Ordering::Relaxed);
                if let Err(error) = self.cut_rest() {
                    tracing::error!(%error, path = %self.path.display(), "could not truncate a failed spool write; its messages may be stored after a restart");
                }
            }
        }
        written
    }

    /// Cuts refused bytes off, if there are any: those who pushed them were told that they are nowhere.
    pub fn cut_rest(&self) -> io::Result<()> {
        if self.has_rest.load(Ordering::Relaxed) {
            self.file.set_len(self.bytes())?;
            self.file.sync_all()?;
            self.has_rest.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The first records at or behind a place. `in_part`: what the disk cannot read counts as damaged, and is no error.
    pub fn read(&self, from: u64, in_part: bool) -> io::Result<Piece> {
        let read = |at, length| if in_part { Ok(self.readable(at, length)) } else { self.exactly(at, length) };
        reader::piece(&read, from, self.bytes(), PIECE_BYTES)
    }

    fn exactly(&self, from: u64, length: usize) -> io::Result<Vec<u8>> {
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

    /// With zeros where the disk fails.
    fn readable(&self, from: u64, length: usize) -> Vec<u8> {
        self.exactly(from, length).unwrap_or_else(|_| {
            let pages = (0..length).step_by(PAGE_BYTES).map(|at| (from + at as u64, PAGE_BYTES.min(length - at)));
            pages.flat_map(|(at, bytes)| self.exactly(at, bytes).unwrap_or_else(|_| vec![0; bytes])).collect()
        })
    }

    /// Shows each record that can be read to `found`; answers the first and the last position.
    pub fn survey(&self, found: &mut dyn FnMut(&Record)) -> Option<(i64, i64)> {
        let (mut positions, mut at) = (None, 0);
        while at < self.bytes() {
            let piece = self.read(at, false).or_else(|error| {
                tracing::error!(%error, path = %self.path.display(), "could not read a spool file");
                self.read(at, true)
            });
            // In part it always can.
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

    /// All of it is stored, and it is emptied. With `keep`, it is put aside for somebody to look at, and an empty one stands in its
    /// place until its marks are gone.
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

    /// Removes it, empty as it is: if that fails, the next run does it.
    pub fn remove(&self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(%error, path = %self.path.display(), "could not remove an empty spool file");
        }
    }

    fn sync_name(&self) -> io::Result<()> {
        self.path.parent().map_or(Ok(()), sync_dir)
    }
}

/// Writes records to the `failed` directory inside `dir`, where they are never read again or deleted. Returns the path. Writing the same
/// records again replaces the file.
pub(super) fn quarantine(dir: &Path, source: Uuid, records: &[Record]) -> Result<PathBuf, String> {
    let first = records.first().map_or(0, |record| record.header.position);
    let mut bytes = Vec::new();
    for record in records {
        record.encode(&mut bytes)?;
    }
    let write = || {
        let failed = failed_dir(dir)?;
        // The checksum keeps a different selection of records from replacing an earlier one.
        let checksum = xxhash_rust::xxh3::xxh3_64(&bytes);
        let path = failed.join(file_name(first, source)).with_extension(format!("{checksum:016x}.buf"));
        let mut file = private().write(true).create(true).truncate(true).open(&path)?;
        io::Write::write_all(&mut file, &bytes)?;
        file.sync_all()?;
        sync_dir(&failed).map(|()| path)
    };
    write().map_err(|error: io::Error| error.to_string())
}

/// The directory for quarantined records, created if it is missing.
fn failed_dir(dir: &Path) -> io::Result<PathBuf> {
    let failed = dir.join(FAILED);
    make_dir(&failed)?;
    Ok(failed)
}

/// Files with records. Those of an earlier build are named after the clock, and the newest ends in `tmp`.
pub fn buffers(dir: &Path) -> Vec<PathBuf> {
    ["buf", "tmp"].iter().flat_map(|extension| files(dir, extension)).collect()
}

fn file_name(first: i64, id: Uuid) -> String {
    format!("{first:020}-{id}.buf")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn what_the_disk_cannot_read_is_an_error_first_and_damage_later() {
        let dir = tempfile::TempDir::new().unwrap();
        // Reading from this file fails as from a broken disk.
        let broken =
            SpoolFile { file: File::open("/proc/self/mem").unwrap(), ..SpoolFile::create(dir.path(), 9).unwrap() };
        broken.bytes.store(10_000, Ordering::Relaxed);
        assert_eq!(broken.read(0, false).unwrap_err().raw_os_error(), Some(5));
        let piece = broken.read(0, true).unwrap();
        assert!(piece.records.is_empty() && piece.next == 10_000 && broken.is_damaged(&piece));
        assert_eq!(broken.survey(&mut |_| ()), None);
    }

    /// The client was told that they are nowhere.
    #[test]
    fn refused_bytes_are_cut_off_when_that_is_possible_again() {
        let dir = tempfile::TempDir::new().unwrap();
        let file = SpoolFile::create(dir.path(), 0).unwrap();
        file.append(b"kept").unwrap();
        std::fs::write(&file.path, b"kept and refused").unwrap();
        file.has_rest.store(true, Ordering::Relaxed);
        file.cut_rest().unwrap();
        assert_eq!(std::fs::read(&file.path).unwrap(), b"kept");
    }

    /// Whatever part of it has happened before.
    #[test]
    fn a_damaged_file_is_kept_however_often_it_ends() {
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
