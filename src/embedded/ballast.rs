//! A file that holds disk space back for PostgreSQL. The broker stops pushes before the disk is full, but another
//! program can still fill it. Deleting the file then lets PostgreSQL start, so that data can be deleted.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use crate::process::disk_bytes;

const MIB: i64 = 1 << 20;
const BALLAST_MIB: i64 = 16;
const DELETE_BELOW: i64 = 4 * MIB;
const CREATE_ABOVE: i64 = 96 * MIB;

/// Deletes the file if the disk is full, and creates it if there is enough space.
pub(super) fn adjust(data_dir: &Path) {
    let path = data_dir.join("ballast");
    let Some((_, available)) = disk_bytes(data_dir) else { return };
    if available < DELETE_BELOW && fs::remove_file(&path).is_ok() {
        tracing::warn!(file = %path.display(), "the disk is full; deleted the ballast file to free space for PostgreSQL");
    } else if available > CREATE_ABOVE
        && !path.exists()
        && let Err(error) = create(&path)
    {
        tracing::debug!(%error, "could not create the ballast file");
    }
}

fn create(path: &Path) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    // Zeros would take no space on a file system that compresses.
    let block: Vec<u8> = (0..MIB / 8).flat_map(|_| rand::random::<u64>().to_ne_bytes()).collect();
    (0..BALLAST_MIB).try_for_each(|_| file.write_all(&block))
}
