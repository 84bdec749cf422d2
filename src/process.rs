//! Reads this process's resource usage and limits from the operating system.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage, setrlimit};
use nix::sys::time::TimeVal;

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The current resource usage of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    pub cpu_user: Duration,
    pub cpu_system: Duration,
    pub resident_bytes: u64,
    pub open_fds: u64,
    /// The soft limit on open file descriptors.
    pub max_fds: u64,
}

/// Records the start time of the process. Only the first call has an effect.
pub fn started() {
    LazyLock::force(&STARTED);
}

/// The time since [`started`] was first called.
pub fn uptime() -> Duration {
    STARTED.elapsed()
}

/// Raises the soft limit on open files to the hard limit, because every long-polling consumer needs a connection.
/// Returns the resulting limit.
pub fn raise_open_files() -> u64 {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return 0 };
    if soft < hard
        && let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
    {
        tracing::warn!(%error, soft, hard, "the limit of open files cannot be raised");
        return soft;
    }
    hard
}

/// The soft limit on open file descriptors, or 0 if it cannot be read.
pub fn open_files_max() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft)
}

/// Reads the current resource usage. Values that the operating system does not provide are 0.
pub fn usage() -> Usage {
    let (cpu_user, cpu_system) = match getrusage(UsageWho::RUSAGE_SELF) {
        Ok(usage) => (duration(usage.user_time()), duration(usage.system_time())),
        Err(_) => (Duration::ZERO, Duration::ZERO),
    };
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    Usage {
        cpu_user,
        cpu_system,
        resident_bytes: resident_bytes(&status),
        open_fds: std::fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64),
        max_fds: open_files_max(),
    }
}

/// Updates the metrics of the process, such as CPU time and memory.
pub fn sample() {
    use crate::metrics as names;
    let usage = usage();
    metrics::gauge!(names::UPTIME).set(uptime().as_secs_f64());
    metrics::gauge!(names::RESIDENT_MEMORY).set(usage.resident_bytes as f64);
    metrics::gauge!(names::CPU, "mode" => "user").set(usage.cpu_user.as_secs_f64());
    metrics::gauge!(names::CPU, "mode" => "system").set(usage.cpu_system.as_secs_f64());
    metrics::gauge!(names::OPEN_FDS).set(usage.open_fds as f64);
    metrics::gauge!(names::MAX_FDS).set(usage.max_fds as f64);
    metrics::counter!(names::LOG_LINES_LOST).absolute(crate::output::lost());
}

fn duration(time: TimeVal) -> Duration {
    let seconds = u64::try_from(time.tv_sec()).unwrap_or(0);
    Duration::from_secs(seconds) + Duration::from_micros(u64::try_from(time.tv_usec()).unwrap_or(0))
}

/// Extracts the resident memory from the line `VmRSS:   1234 kB` of `/proc/self/status`.
fn resident_bytes(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|rest| rest.split_whitespace().next()).and_then(|number| number.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

/// The total and the available bytes of the file system that holds `path`, or `None` if it does not report them.
pub fn disk_bytes(path: &std::path::Path) -> Option<(i64, i64)> {
    let disk = nix::sys::statvfs::statvfs(path).ok().filter(|disk| disk.blocks() > 0)?;
    let bytes = |blocks: u128| i64::try_from(blocks * u128::from(disk.fragment_size())).ok();
    bytes(disk.blocks().into()).zip(bytes(disk.blocks_available().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_read_from_its_line() {
        assert_eq!(resident_bytes("VmPeak:\t 9 kB\nVmRSS:\t    1234 kB\nRssAnon: 7 kB\n"), 1234 * 1024);
        assert_eq!(resident_bytes(""), 0);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_uses_something() {
        let usage = usage();
        assert!(usage.resident_bytes > 100_000 && usage.open_fds > 2 && usage.max_fds >= usage.open_fds, "{usage:?}");
    }
}
