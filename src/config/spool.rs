//! Settings of the disk spool, which holds pushes while PostgreSQL is unavailable.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Disk spool")]
pub struct SpoolConfig {
    /// Directory of the disk spool, which holds pushed messages while PostgreSQL is unavailable. Use persistent
    /// storage, and give each broker its own directory [default: the spool directory in --data-dir]
    #[arg(long, env = "FILE_BUFFER_DIR", value_name = "DIR")]
    pub file_buffer_dir: Option<PathBuf>,

    /// Maximum total size of the message payloads that the broker holds on local disk while PostgreSQL is unavailable,
    /// in MiB. When this space is full, further pushed messages get the status "failed"
    #[arg(long = "file-buffer-mb", env = "REGENT_FILE_BUFFER_MB", value_name = "MIB", default_value_t = 4_096)]
    pub mib_max: u64,

    /// While PostgreSQL is unavailable, the broker saves pushed messages in files on local disk. It starts a new file
    /// after this many messages
    #[arg(
        long = "file-buffer-events-per-file",
        env = "FILE_BUFFER_EVENTS_PER_FILE",
        value_name = "N",
        default_value_t = 10_000
    )]
    pub records_per_file: usize,

    /// Store in this broker's database the spooled messages that were confirmed for the database with this id. Without
    /// it, they stay on the disk, and the log and "regent doctor" show the id
    #[arg(long, env = "REGENT_FILE_BUFFER_ADOPT", value_name = "ID", value_parser = database_id)]
    pub file_buffer_adopt: Option<String>,
}

fn database_id(text: &str) -> Result<String, &'static str> {
    let is_id = text.len() == 12 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id.then(|| text.to_ascii_lowercase()).ok_or("expected the 12 hexadecimal digits that regent doctor shows")
}
