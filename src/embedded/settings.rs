//! Settings of the embedded PostgreSQL server.
//!
//! They are written to `regent.conf` in the cluster at every start. Operators can override them in `operator.conf`,
//! which is read later. The durability settings are passed on the command line, which overrides both files.

use std::fs;
use std::path::Path;

use crate::process::disk_bytes;

/// The durability settings. They are passed on the command line, so that no configuration file can turn them off.
pub(super) const DURABLE: [&str; 3] = ["fsync=on", "full_page_writes=on", "synchronous_commit=on"];

const MIB: u64 = 1024 * 1024;

/// Generates `regent.conf`, the embedded server's PostgreSQL settings, sized for the usable memory.
pub(super) fn text(connections_max: u32, wal_compression: &str, wal_mib: u64) -> String {
    let memory = super::memory::usable_bytes(Path::new("/")).unwrap_or(1024 * MIB);
    // Use only a sixth of the memory, because the broker and the page cache share this machine.
    let shared_buffers_mib = (memory / 6 / MIB).clamp(64, 4096);
    let cache_mib = (memory / 2 / MIB).max(256);
    let maintenance_mib = (memory / 64 / MIB).clamp(32, 256);
    // Allow twice the broker's connections, for a second broker, plus 20 for operators and superusers.
    let connections = connections_max.saturating_mul(2).saturating_add(20);
    let min_wal_mib = (wal_mib / 2).min(256);
    format!(
        "\
# Written by regent at every start; edits are lost. Put your own settings into operator.conf beside this file.
max_connections = {connections}
shared_buffers = {shared_buffers_mib}MB
effective_cache_size = {cache_mib}MB
work_mem = 8MB
maintenance_work_mem = {maintenance_mib}MB
password_encryption = scram-sha-256

# Preloaded because a running server cannot load the new version of this library after a PostgreSQL package upgrade.
shared_preload_libraries = 'plpgsql'
timezone = 'UTC'
log_timezone = 'UTC'

# The log is append-mostly and hot rows are rewritten all the time: fewer, longer checkpoints save full page images.
wal_compression = {wal_compression}
min_wal_size = {min_wal_mib}MB
max_wal_size = {wal_mib}MB
checkpoint_timeout = 15min
checkpoint_completion_target = 0.9

# Short statements of known shape: planning for parallelism or compiling costs more than it saves.
jit = off
max_parallel_workers_per_gather = 0
random_page_cost = 1.1
effective_io_concurrency = 64

# Tables with hot rows are vacuumed by threshold (set per table); the launcher must check often enough.
# The space of dead cursor rows can be reused only after a vacuum.
autovacuum = on
autovacuum_naptime = 4s
# Lets the broker lengthen that interval while a long transaction keeps vacuum from removing rows.
regent.embedded = on
autovacuum_vacuum_cost_limit = 2000
track_io_timing = on

log_destination = stderr
logging_collector = off
log_line_prefix = '%m [%p] %q%u@%d '
log_checkpoints = on
log_lock_waits = on
"
    )
}

/// Returns `max_wal_size` for the cluster: a tenth of the space that it has or can get, and at most 16 GB.
///
/// In a wide queue with a long history, nearly every message changes an index page of its own, and the first change after
/// each checkpoint writes the whole page to the WAL.
pub(super) fn wal_mib(cluster: &Path) -> u64 {
    let usable = disk_bytes(cluster).map_or(u64::MAX, |(_, available)| available.unsigned_abs() + tree_bytes(cluster));
    (usable / 10 / MIB).clamp(8, 16_384)
}

fn tree_bytes(directory: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => tree_bytes(&entry.path()),
        found => found.map_or(0, |file| file.len()),
    };
    fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_follow_the_pools_and_nothing_weakens_durability() {
        let text = text(34, "on", 4096);
        assert!(text.contains("max_connections = 88\n"), "{text}");
        for name in ["fsync", "full_page_writes", "synchronous_commit"] {
            assert!(!text.contains(name));
        }
    }
}
