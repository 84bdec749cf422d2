//! Chooses and locks the spool directory. Each directory is used by one broker, and its files are private to the
//! broker's user.

use std::fs::{DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

/// The maximum number of brokers that can share one configured spool directory.
const DIRECTORIES_MAX: usize = 64;
/// The subdirectory for spool records that are damaged or cannot be stored. They are kept, but never replayed.
pub const FAILED: &str = "failed";

/// A spool directory that is locked against other brokers until this value is dropped.
#[derive(Debug)]
pub struct Directory {
    pub path: PathBuf,
    _lock: File,
}

/// The directories that may hold spool files. If several brokers share the configured directory, each additional broker
/// uses a numbered subdirectory.
#[derive(Debug)]
pub struct SpoolLocations {
    configured: PathBuf,
    /// Where release 0.7.0 and older spooled if the configured directory was unusable. It is only drained.
    fallback: PathBuf,
}

impl SpoolLocations {
    pub fn new(configured: &Path) -> SpoolLocations {
        let absolute = std::path::absolute(configured).unwrap_or_else(|_| configured.to_owned());
        let name = xxhash_rust::xxh3::xxh3_64(absolute.as_os_str().as_encoded_bytes());
        let fallback = std::env::temp_dir().join(format!("regent-spool-{}-{name:016x}", geteuid()));
        SpoolLocations { configured: configured.to_owned(), fallback }
    }

    /// Locks the first directory that no other broker is using.
    pub fn lock(&self) -> io::Result<Directory> {
        lock_first(&self.configured).map_err(|error| {
            let directory = std::path::absolute(&self.configured).unwrap_or_else(|_| self.configured.clone());
            let remedy = "Set --file-buffer-dir or --data-dir to a writable directory on persistent storage";
            io::Error::new(error.kind(), format!("{} is not usable: {error}. {remedy}", directory.display()))
        })
    }

    /// Iterates over all possible spool directories, whether or not they exist.
    pub fn all(&self) -> impl Iterator<Item = PathBuf> {
        let fallback = Some(&self.fallback).filter(|path| is_ours(path));
        std::iter::once(&self.configured).chain(fallback).flat_map(|root| neighbours(root))
    }

    /// Reads the file `name` from every spool directory. A broker that takes over the spool files of a stopped broker
    /// uses this to find their encryption keys.
    pub fn read_all(&self, name: &str) -> Vec<String> {
        self.all().filter_map(|path| std::fs::read_to_string(path.join(name)).ok()).collect()
    }
}

impl Directory {
    /// Locks an existing directory. Fails if another broker is using it, or if this user has no access.
    pub fn lock(path: PathBuf) -> io::Result<Directory> {
        let lock = private().create(true).truncate(false).write(true).open(path.join("spool.lock"))?;
        lock.try_lock()?;
        for file in entries(&path).chain(entries(&path.join(FAILED))) {
            if let Err(error) = restrict_permissions(&file) {
                tracing::warn!(%error, path = %file.display(), "could not restrict the permissions of a spool path; other users may be able to read it");
            }
        }
        Ok(Directory { path, _lock: lock })
    }
}

fn lock_first(root: &Path) -> io::Result<Directory> {
    let mut last = None;
    for path in neighbours(root) {
        create_private_dir(&path)?;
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

/// Whether the path is a directory that belongs to this user, and that no other user can write to.
fn is_ours(path: &Path) -> bool {
    let is_ours = |meta: Metadata| meta.is_dir() && meta.uid() == geteuid().as_raw() && meta.mode() & 0o022 == 0;
    std::fs::symlink_metadata(path).is_ok_and(is_ours)
}

/// Returns the options for opening spool files. New files are private to this user, and symbolic links are not
/// followed, because another user may have planted them.
pub fn private() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600).custom_flags(nix::fcntl::OFlag::O_NOFOLLOW.bits());
    options
}

/// Creates a directory and its parents with access for this user only. An existing directory keeps its permissions.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Restricts a file to this user. Older versions created world-readable spool files.
fn restrict_permissions(path: &Path) -> io::Result<()> {
    let meta = std::fs::symlink_metadata(path)?;
    if !meta.is_file() || meta.mode() & 0o077 == 0 {
        return Ok(());
    }
    private().read(true).open(path)?.set_permissions(Permissions::from_mode(0o600))
}

/// Returns the files in `dir` with this extension, sorted by name.
pub fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> =
        entries(dir).filter(|path| path.extension().is_some_and(|e| e == extension)).collect();
    files.sort();
    files
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Syncs a directory, so that the creation or renaming of its files survives a crash.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
