//! `regent import`: uploads an export file in chunks, and can resume an interrupted import.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use uuid::Uuid;

use super::file::{Chunk, Chunks};
use super::progress::Progress;
use super::wire::{Retry, chunk_bytes, upload};
use crate::cli::client::{Broker, query};
use crate::cli::output::{CliResult, Failure, Out, counted, note};

const NOTHING_IMPORTED: &str = "Nothing was imported.";
const RUN_AGAIN: &str = "Run the command again with the same file to continue the import.";

#[derive(Debug, Args)]
pub struct Import {
    /// File that regent export has written, which may be compressed with gzip [default: standard input]
    file: Option<PathBuf>,
    /// Import the queue under this name
    #[arg(long = "as", value_name = "QUEUE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
}

/// The progress of an import, as the broker reports it.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct State {
    id: Uuid,
    lines: u64,
    messages: u64,
    complete: bool,
    ignored_limits: bool,
    body_bytes_max: usize,
}

impl Import {
    pub async fn run(self, broker: Broker, out: &mut Out) -> CliResult {
        let mut chunks = self.open()?;
        let header = chunks.read(1).map_err(|error| self.unreadable(&error))?;
        let header = header.ok_or_else(|| Failure::Failed(format!("the input is empty. {NOTHING_IMPORTED}")))?;
        let header = String::from_utf8_lossy(&header.text).into_owned();
        let fields: Value = serde_json::from_str(&header).unwrap_or_default();
        let queue = self.name.as_deref().or(fields["queue"].as_str());
        let tenant = broker.tenant().map(|tenant| tenant.to_string());
        let path = format!("/api/v1/imports{}", query(&[("as", self.name.as_deref()), ("tenant", tenant.as_deref())]));
        let begun: State = broker.call(Method::POST, &path, Some(header)).await?;
        if begun.lines > 1 && !begun.complete {
            note(&format!("Continuing an earlier import after line {}.", begun.lines));
        }
        let sent = self.send(&broker, chunks, begun, queue, out).await;
        out.progress("");
        let messages = sent?.messages;
        let target = queue.map_or_else(|| "the tenant".to_owned(), |queue| format!("queue {queue}"));
        let result = json!({"queue": queue, "messages": messages, "alreadyImported": begun.complete});
        out.print_result(&result, |out| match begun.complete {
            true => out.line(format!(
                "The file was already imported into {target}. To restore it again, delete what it imported first."
            )),
            false => out.line(format!("Imported {} into {target}.", counted(messages, "message"))),
        })
    }

    fn path(&self) -> Option<&PathBuf> {
        self.file.as_ref().filter(|path| path.as_os_str() != "-")
    }

    fn unreadable(&self, error: &io::Error) -> Failure {
        let source = self.path().map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        Failure::Failed(format!("cannot read {source}: {error}"))
    }

    fn open(&self) -> CliResult<Chunks> {
        let input: Box<dyn Read + Send> = match self.path() {
            Some(path) => Box::new(File::open(path).map_err(|error| self.unreadable(&error))?),
            None if io::stdin().is_terminal() => {
                return Err(Failure::Usage("Name the file to import, or pipe it to standard input.".to_owned()));
            }
            None => Box::new(io::stdin()),
        };
        Chunks::open(input).map_err(|error| self.unreadable(&error))
    }

    /// Sends the lines after the header. A thread reads the next chunk while the broker stores the previous one.
    async fn send(
        &self,
        broker: &Broker,
        mut chunks: Chunks,
        mut state: State,
        queue: Option<&str>,
        out: &Out,
    ) -> CliResult<State> {
        let (sender, mut receiver) = mpsc::channel(1);
        let bytes = chunk_bytes(state.body_bytes_max);
        tokio::task::spawn_blocking(move || {
            while let Some(chunk) = chunks.read(bytes).transpose() {
                if sender.blocking_send(chunk).is_err() {
                    break;
                }
            }
        });
        let (mut progress, mut lines) = (Progress::start(), 1);
        let failure = loop {
            let chunk = match receiver.recv().await {
                Some(Ok(chunk)) => chunk,
                Some(Err(error)) => break self.unreadable(&error),
                None if state.complete && lines == state.lines => return Ok(state),
                None => {
                    break Failure::Failed(format!(
                        "the file is cut off: it ends after line {lines}, without its trailer"
                    ));
                }
            };
            lines = chunk.to;
            // When resuming an import, skip chunks that the broker already has. Resend the last of them, so that the
            // broker can verify by checksum that this is the same file.
            if chunk.to >= state.lines {
                let was_complete = state.complete;
                state = send_chunk(broker, chunk, state, queue).await.map_err(|failure| match failure.status() {
                    _ if failure.is_transient() => failure.and(RUN_AGAIN),
                    Some(StatusCode::BAD_REQUEST) if !was_complete => failure.and(NOTHING_IMPORTED),
                    _ => failure,
                })?;
                progress.show(out, &format!("{} stored", counted(state.messages, "message")));
            }
        };
        if state.complete {
            return Err(failure.and("The export that it begins with has been imported completely."));
        }
        // Discard the partial import. If this request fails, the brokers discard it after a day.
        let _ = broker.delete(&format!("/api/v1/imports/{}", state.id)).await;
        Err(failure.and(NOTHING_IMPORTED))
    }
}

async fn send_chunk(broker: &Broker, chunk: Chunk, before: State, queue: Option<&str>) -> CliResult<State> {
    let (from, checksum) = (chunk.from.to_string(), format!("{:016x}", chunk.checksum));
    let query = query(&[("from", Some(&from)), ("checksum", Some(&checksum)), ("queue", queue)]);
    let (base, text, mut retry) = (format!("/api/v1/imports/{}", before.id), Bytes::from(chunk.text), Retry::default());
    let state: State = loop {
        match upload(broker, (&base, &query), text.clone(), before.body_bytes_max).await {
            Ok(state) => break state,
            Err(failure) => retry.after(failure).await?,
        }
    };
    if state.ignored_limits {
        note("The tenant's limits and quota were not imported, because only an operator may set them.");
    }
    match state {
        _ if state.lines >= chunk.to => Ok(state),
        State { complete: true, lines, .. } => Err(Failure::Failed(format!(
            "line {lines} ends the export, which has been imported, but more lines follow it"
        ))),
        _ => Err(Failure::Failed(format!("the database has lost lines that it had stored. {RUN_AGAIN}"))),
    }
}
