//! `regent export`: downloads a queue or a tenant's data as JSON Lines.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use hyper::{Method, StatusCode};

use super::progress::{Progress, megabytes};
use super::signals::Signals;
use super::wire::{Download, Retry};
use crate::broker::transfer::format::MESSAGE;
use crate::cli::client::{Broker, query};
use crate::cli::output::{CliResult, Failure, Out, counted, json_line, note};

#[derive(Debug, Args)]
pub struct Export {
    /// Queue to export [default: the whole tenant]
    queue: Option<String>,
    /// Write to this file instead of standard output. The file appears only when the export is complete
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Write encrypted payloads in plain text
    #[arg(long)]
    decrypt: bool,
    /// Export although confirmed pushes wait in a broker's disk spool. The file then lacks them
    #[arg(long)]
    ignore_spools: bool,
}

impl Export {
    pub async fn run(self, broker: Broker, out: &mut Out) -> CliResult {
        let written = match self.output.as_deref().filter(|path| path.as_os_str() != "-") {
            None => self.write(&broker, &mut File::from(io::stdout().as_fd().try_clone_to_owned()?), out).await,
            Some(path) => self.write_file(&broker, path, out).await,
        };
        out.progress("");
        let (messages, bytes) = written?;
        note(&format!("Exported {} ({}).", counted(messages, "message"), megabytes(bytes)));
        Ok(())
    }

    /// Writes to a temporary file first, so that a failed export does not replace an earlier backup.
    async fn write_file(&self, broker: &Broker, path: &Path, out: &Out) -> CliResult<(u64, u64)> {
        let failed = |error: io::Error| Failure::Failed(format!("cannot write {}: {error}", path.display()));
        if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
            return self.write(broker, &mut OpenOptions::new().write(true).open(path).map_err(failed)?, out).await;
        }
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        // A killed export leaves its file behind, and in a container the next one has the same process id.
        let partial = target.with_added_extension(format!("{:08x}.partial", rand::random::<u32>()));
        let mut signals = Signals::new()?;
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial).map_err(failed)?;
        let written = signals.unless_received(self.write(broker, &mut file, out)).await;
        let written = written.unwrap_or_else(|| Err(Failure::Failed("the export was interrupted".to_owned())));
        let written = written.and_then(|totals| {
            file.sync_all().and_then(|()| fs::rename(&partial, &target)).map(|()| totals).map_err(failed)
        });
        if written.is_err() {
            let _ = fs::remove_file(&partial);
        }
        written
    }

    /// Streams the export into `file`. Returns the number of messages and of bytes written.
    async fn write(&self, broker: &Broker, file: &mut File, out: &Out) -> CliResult<(u64, u64)> {
        let tenant = broker.tenant().map(|tenant| tenant.to_string());
        let parameters = [
            ("queue", self.queue.as_deref()),
            ("tenant", tenant.as_deref()),
            ("decrypt", self.decrypt.then_some("true")),
            ("ignoreSpools", self.ignore_spools.then_some("true")),
        ];
        let (path, mut retry) = (format!("/api/v1/export{}", query(&parameters)), Retry::default());
        let mut download = loop {
            match Download::begin(broker, Method::GET, &path, None).await {
                Err(failure) if failure.status() == Some(StatusCode::TOO_MANY_REQUESTS) => retry.after(failure).await?,
                begun => break begun?,
            }
        };
        let incomplete = |failure: Failure| failure.and("The export is incomplete.");
        let unwritable = |error: io::Error| incomplete(Failure::Failed(format!("cannot write the export: {error}")));
        let (mut progress, mut bytes) = (Progress::start(), 0);
        while let Some(lines) = download.next(1).await.map_err(incomplete)? {
            write_lines(file, &lines).map_err(unwritable)?;
            bytes += lines.len() as u64;
            progress.show(out, &format!("{} exported", megabytes(bytes)));
        }
        let (trailer, counts) = download.finish().map_err(incomplete)?;
        write_lines(file, &trailer).map_err(unwritable)?;
        Ok((counts.get(MESSAGE).copied().unwrap_or(0), bytes + trailer.len() as u64))
    }
}

/// Writes whole lines. Control characters are escaped only for a terminal, because that invalidates the checksum.
fn write_lines(file: &mut File, lines: &[u8]) -> io::Result<()> {
    if !file.is_terminal() {
        return file.write_all(lines);
    }
    String::from_utf8_lossy(lines).lines().try_for_each(|line| writeln!(file, "{}", json_line(line)))
}
