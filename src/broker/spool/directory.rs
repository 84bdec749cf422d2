//! Where the spool lies, and who may use it: one broker per directory, and no other user of the machine.

use std::fs::{DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;
use uuid::Uuid;

/// Brokers that may be started over one directory.
const DIRECTORIES_MAX: usize = 64;
/// Files in it whose records are never read again.
pub const FAILED: &str = "failed";

/// A directory that no other broker uses while this lives.
#[derive(Debug)]
pub struct Directory {
    /// Where.
    pub path: PathBuf,
    _lock: File,
}

/// The directories in which records may lie: the one that was asked for, one that stands in for it where that cannot be used, and
/// numbered ones inside both, for brokers that find another one there.
#[derive(Debug)]
pub struct Places {
    asked: PathBuf,
    stand_in: PathBuf,
}

impl Places {
    /// Around the directory that was asked for.
    pub fn around(asked: &Path) -> Places {
        let absolute = std::path::absolute(asked).unwrap_or_else(|_| asked.to_owned());
        let name = xxhash_rust::xxh3::xxh3_64(absolute.as_os_str().as_encoded_bytes());
        let stand_in = std::env::temp_dir().join(format!("regent-spool-{}-{name:016x}", geteuid()));
        Places { asked: asked.to_owned(), stand_in }
    }

    /// The first directory that no other broker uses.
    pub fn lock(&self) -> io::Result<Directory> {
        let error = match lock_first(&self.asked) {
            Ok(directory) => return Ok(directory),
            Err(error) => error,
        };
        let stand_in = match make_dir(&self.stand_in) {
            Ok(()) if is_ours(&self.stand_in) => self.stand_in.clone(),
            _ => std::env::temp_dir().join(format!("regent-spool-{}", Uuid::new_v4())),
        };
        tracing::warn!(%error, dir = %self.asked.display(), stand_in = %stand_in.display(), "the spool directory is not usable; using a temporary directory instead");
        lock_first(&stand_in)
    }

    /// All of them.
    pub fn all(&self) -> impl Iterator<Item = PathBuf> {
        let stand_in = Some(&self.stand_in).filter(|path| is_ours(path));
        std::iter::once(&self.asked).chain(stand_in).flat_map(|root| neighbours(root))
    }

    /// What brokers have kept under this name in each: records come here from elsewhere, keys do not.
    pub fn kept(&self, name: &str) -> Vec<String> {
        self.all().filter_map(|path| std::fs::read_to_string(path.join(name)).ok()).collect()
    }
}

impl Directory {
    /// Locks a directory that exists; an error: another broker uses it, or this user may not.
    pub fn lock(path: PathBuf) -> io::Result<Directory> {
        let lock = private().create(true).truncate(false).write(true).open(path.join("spool.lock"))?;
        lock.try_lock()?;
        for file in entries(&path).chain(entries(&path.join(FAILED))) {
            if let Err(error) = close_to_others(&file) {
                tracing::warn!(%error, path = %file.display(), "could not restrict the permissions of a spool path; other users may be able to read it");
            }
        }
        Ok(Directory { path, _lock: lock })
    }
}

fn lock_first(root: &Path) -> io::Result<Directory> {
    let mut last = None;
    for path in neighbours(root) {
        make_dir(&path)?;
        match Directory::lock(path) {
            Ok(directory) => {
                if directory.path != root {
                    tracing::warn!(dir = %directory.path.display(), "the spool directory is locked by another broker; using a subdirectory");
                }
                return Ok(directory);
            }
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| io::ErrorKind::WouldBlock.into()))
}

fn neighbours(root: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let root = root.to_owned();
    let numbered = root.clone();
    std::iter::once(root).chain((1..DIRECTORIES_MAX).map(move |nth| numbered.join(format!("broker-{nth}"))))
}

/// Whether it is a directory that nobody else can have filled.
fn is_ours(path: &Path) -> bool {
    let is_ours = |meta: Metadata| meta.is_dir() && meta.uid() == geteuid().as_raw() && meta.mode() & 0o022 == 0;
    std::fs::symlink_metadata(path).is_ok_and(is_ours)
}

/// How files of the spool are opened: made for this user alone, and never through a link, which somebody else may have laid.
pub fn private() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600).custom_flags(nix::fcntl::OFlag::O_NOFOLLOW.bits());
    options
}

/// Makes a directory, and those around it, for this user alone. One that exists stays as it is.
pub fn make_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Earlier versions let everybody read what they wrote.
fn close_to_others(path: &Path) -> io::Result<()> {
    let meta = std::fs::symlink_metadata(path)?;
    if !meta.is_file() || meta.mode() & 0o077 == 0 {
        return Ok(());
    }
    private().read(true).open(path)?.set_permissions(Permissions::from_mode(0o600))
}

/// The files with this extension, by name.
pub fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> =
        entries(dir).filter(|path| path.extension().is_some_and(|e| e == extension)).collect();
    files.sort();
    files
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Forces names of a directory to disk.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
