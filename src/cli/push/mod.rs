//! `regent push`: pushes messages from arguments, a file or standard input.
//!
//! A regular file is read twice: once to check every record, and once to send them. A pipe can be read only once, so
//! its records are sent as they arrive. They exist nowhere else, so a signal ends only the reading (`stop.rs`).

mod item;
mod send;
mod stop;

use std::fs::File;
use std::io::{self, Cursor, IsTerminal, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::{Arc, Once};

use clap::Args;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};

use super::client::{Broker, decoded};
use super::confirm::{Confirm, DryRun};
use super::output::{CliResult, Failure, Out, bar, count, counted, note};
use super::records::{self, BadInput, Format, Record, csv};
use super::validate;
use item::Envelope;
use send::Totals;
use stop::Stop;

/// The maximum number of messages in one request.
const BATCH: usize = 1_000;
/// The maximum bytes of input read but not yet sent. This also limits a request's size, unless one message is larger.
const READ_AHEAD_BYTES: usize = 4 << 20;
/// The number of records between two updates of the progress line while a file is checked.
const PROGRESS_RECORDS: u64 = 5_000;

#[derive(Clone, Debug, Args)]
pub struct Push {
    /// Queue to push to. It is created if it does not exist
    queue: String,
    /// Message payloads as JSON, one per argument. If none is given, each JSON value in --file or on standard input is
    /// pushed as one message
    #[arg(allow_negative_numbers = true)]
    payloads: Vec<String>,
    /// Read the payloads from this file, in UTF-8 or UTF-16. The whole file is checked before anything is stored
    #[arg(long, short, value_name = "PATH", conflicts_with = "payloads")]
    file: Option<PathBuf>,
    /// Treat each argument or non-empty line as plain text, and store it as a JSON string
    #[arg(long, group = "format")]
    text: bool,
    /// Push each element of a JSON array as its own message
    #[arg(long, group = "format")]
    each: bool,
    /// Read CSV with a header row, and push each row as a JSON object. All values are stored as strings
    #[arg(long, group = "format", conflicts_with = "payloads")]
    csv: bool,
    #[command(flatten)]
    csv_options: csv::Options,
    #[command(flatten)]
    envelope: Envelope,
    /// Let the broker buffer messages for an ordered queue on its disk while it cannot store them. With several brokers,
    /// they can then arrive out of order. Without this option, the command retries for up to a minute
    #[arg(long)]
    spool_ordered: bool,
    #[command(flatten)]
    dry_run: DryRun,
}

/// One message of a push request, with the input line on which it starts.
struct Item {
    line: usize,
    json: String,
    is_array: bool,
}

/// The source of the records to send.
enum Input {
    /// A pipe, a socket or a terminal.
    Stream(File),
    Checked {
        file: io::Take<File>,
        messages: u64,
    },
}

impl Push {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        if self.envelope.id.is_some() && self.payloads.len() != 1 {
            let why = "--id requires exactly one payload on the command line. For several messages, use --id-field";
            return Err(Failure::Usage(why.to_owned()));
        }
        self.envelope.check()?;
        if self.dry_run.is_set {
            let sample = self.envelope.sample(&self.queue).map_err(Failure::Usage)?;
            validate::push_item(broker, &decoded::<Value>(sample.as_bytes())?).await?;
        }
        if self.queue.is_empty() {
            let tenant = broker.tenant_option();
            note(&format!(
                "The queue name is empty. To remove that queue again, run: regent queue '' --delete{tenant}"
            ));
        }
        let mut totals = Totals::new(self.spool_ordered);
        let ended = if self.payloads.is_empty() {
            let input = self.open()?;
            if self.dry_run.is_set {
                return self.check(Box::new(input), out).and_then(|messages| self.report_dry_run(messages, out));
            }
            self.push_input(input, broker, out, &mut totals).await
        } else {
            let items = self.items_of_arguments()?;
            if self.dry_run.is_set {
                return self.report_dry_run(items.len() as u64, out);
            }
            let stop = Stop::on_signal()?;
            for batch in items.chunks(BATCH) {
                totals.send(broker, batch, &stop).await.map_err(|failure| match totals.sent() {
                    0 => failure,
                    sent => failure.and(&format!(
                        "The broker has not confirmed message {}. {}",
                        sent + 1,
                        stored_before(&totals)
                    )),
                })?;
            }
            Ok(())
        };
        out.progress("");
        totals.print(out)?;
        let Some(error) = totals.first_error else { return ended };
        Err(Failure::Failed(ended.map_or_else(|failure| format!("{error}\n{failure}"), |()| error.clone())))
    }

    fn report_dry_run(&self, messages: u64, out: &mut Out) -> CliResult {
        let action = format!("push {} to queue {}", counted(messages, "message"), self.queue);
        self.dry_run.allows(out, Confirm::Never, &action, json!({ "messages": messages })).map(drop)
    }

    fn items_of_arguments(&self) -> CliResult<Vec<String>> {
        let mut items = Vec::new();
        for (number, payload) in (1..).zip(&self.payloads) {
            let invalid = |why: String| Failure::Usage(format!("payload {number}: {why}"));
            if self.each {
                let collect = &mut |item: Item| {
                    items.push(item.json);
                    true
                };
                self.each_item(Box::new(Cursor::new(payload.clone())), collect)
                    .map_err(|bad| invalid(bad.to_string()))?;
                continue;
            }
            // Strip a byte order mark, which an argument such as `"$(cat file)"` may start with.
            let payload = payload.trim_start_matches('\u{feff}');
            let json = if self.text { Value::from(payload).to_string() } else { payload.to_owned() };
            let json: &RawValue = serde_json::from_str(&json).map_err(|error| {
                let advice = "use --text to push plain text, or --file to push a file";
                Failure::Usage(format!("payload {number} is not valid JSON ({error}); {advice}"))
            })?;
            items.push(self.envelope.item(&self.queue, json.get()).map_err(invalid)?);
        }
        Ok(items)
    }

    fn path(&self) -> Option<&PathBuf> {
        self.file.as_ref().filter(|path| path.as_os_str() != "-")
    }

    fn open(&self) -> CliResult<File> {
        let input = match self.path() {
            Some(path) => File::open(path),
            None => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        };
        let input = input.map_err(|error| self.failure(error.into()))?;
        if input.is_terminal() {
            note("Type one payload per line, and press Ctrl-D to finish.");
        }
        Ok(input)
    }

    async fn push_input(&self, mut input: File, broker: &Broker, out: &Out, totals: &mut Totals) -> CliResult {
        if !input.metadata()?.is_file() {
            let is_typed = input.is_terminal();
            return self.send(Input::Stream(input), broker, (!is_typed).then_some(out), totals).await;
        }
        let start = input.stream_position()?;
        let messages = self.check(Box::new(input.try_clone()?), out)?;
        // Send only the part that was checked, in case lines are appended to the file meanwhile.
        let length = input.stream_position()? - start;
        input.seek(SeekFrom::Start(start))?;
        self.send(Input::Checked { file: input.take(length), messages }, broker, Some(out), totals).await
    }

    /// Validates the whole input without sending anything, and returns the number of messages in it.
    fn check(&self, input: Box<dyn Read + Send>, out: &Out) -> CliResult<u64> {
        let mut messages = 0_u64;
        let checked = self.each_item(input, &mut |_| {
            messages += 1;
            if messages.is_multiple_of(PROGRESS_RECORDS) {
                out.progress(&format!("{} checked", count(&messages.into())));
            }
            true
        });
        out.progress("");
        checked.map(|()| messages).map_err(|bad| self.failure(bad).and("Nothing was stored."))
    }

    /// Pushes the input's records. A separate thread reads them, so that waiting for input never delays sending.
    async fn send(&self, input: Input, broker: &Broker, progress: Option<&Out>, totals: &mut Totals) -> CliResult {
        let stop = Stop::on_signal()?;
        // Once `closing` is cancelled, the record that is being read is the last.
        let (input, expected, closing): (Box<dyn Read + Send>, _, _) = match input {
            Input::Checked { file, messages } => (Box::new(file), Some(messages), stop.requested.clone()),
            Input::Stream(file) => {
                let stream = stop.guard(file);
                let closing = stream.closing.clone();
                (Box::new(stream), None, closing)
            }
        };
        let (sender, mut receiver) = mpsc::channel(BATCH);
        let (push, runtime, budget) = (self.clone(), Handle::current(), Arc::new(Semaphore::new(READ_AHEAD_BYTES)));
        let reader = tokio::task::spawn_blocking(move || {
            let read = push.each_item(input, &mut |item| {
                let bytes = item.json.len().min(READ_AHEAD_BYTES) as u32;
                let permit = runtime.block_on(Arc::clone(&budget).acquire_many_owned(bytes));
                sender.blocking_send((item, permit)).is_ok() && !closing.is_cancelled()
            });
            (read, closing.is_cancelled())
        });
        let (mut batch, mut has_array, mut last_line) = (Vec::new(), false, None);
        loop {
            match stop.overdue.run_until_cancelled(receiver.recv_many(&mut batch, BATCH)).await {
                Some(0) => break,
                Some(_) => {}
                None => return Err(interrupted(last_line)),
            }
            let items: Vec<String> = batch.iter_mut().map(|(item, _)| std::mem::take(&mut item.json)).collect();
            let sent_before = totals.sent();
            if let Err(failure) = totals.send(broker, &items, &stop).await {
                let line = batch.get((totals.sent() - sent_before) as usize).map_or(0, |(item, _)| item.line);
                let stored = stored_before(totals);
                return Err(failure.and(&format!("The broker has not confirmed the record on line {line}. {stored}")));
            }
            has_array |= batch.iter().any(|(item, _)| item.is_array);
            last_line = batch.last().map(|(item, _)| item.line);
            batch.clear();
            if let Some(out) = progress {
                let sent = count(&totals.sent().into());
                out.progress(&match expected {
                    Some(all) => format!("{} {sent} of {} pushed", bar(totals.sent(), all), count(&all.into())),
                    None => format!("{sent} pushed"),
                });
            }
        }
        let (read, is_closed) = reader.await.map_err(|error| Failure::Failed(error.to_string()))?;
        if let Some(out) = progress {
            out.progress("");
        }
        if is_closed && expected != Some(totals.sent()) && matches!(read, Ok(()) | Err(BadInput::Unreadable(_))) {
            return Err(interrupted(last_line));
        }
        read.map_err(|bad| self.failure(bad).and(&stored_before(totals)))?;
        match totals.sent() {
            0 => note("The input has no records."),
            1 if has_array && !self.each => note("The array is one message. To push each element, pass --each."),
            _ => {}
        }
        Ok(())
    }

    /// Parses the input into messages and calls `accept` with each. Stops early if `accept` returns `false`.
    fn each_item(&self, input: Box<dyn Read + Send>, accept: &mut dyn FnMut(Item) -> bool) -> Result<(), BadInput> {
        let format = match self {
            Push { text: true, .. } => Format::Text,
            Push { each: true, .. } => Format::Each,
            Push { csv: true, .. } => Format::Csv(self.csv_options.clone()),
            _ => Format::Json,
        };
        let mut records = records::read(input, &format);
        while let Some(Record { line, json }) = records.next_record()? {
            // A file is read twice, but the user needs the warning only once.
            static WARNED: Once = Once::new();
            WARNED.call_once(|| note(&records.warning().unwrap_or_default()));
            let is_array = json.starts_with('[');
            let json = self.envelope.item(&self.queue, &json).map_err(|cause| BadInput::Invalid { line, cause })?;
            if !accept(Item { line, json, is_array }) {
                break;
            }
        }
        Ok(())
    }

    fn failure(&self, bad: BadInput) -> Failure {
        let source = self.path().map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        match bad {
            BadInput::Unreadable(error) => Failure::Failed(format!("cannot read {source}: {error}")),
            BadInput::NotJson { .. } if !self.each => {
                Failure::Usage(format!("{source}, {bad}; use --text to push plain text, or --csv for CSV"))
            }
            _ => Failure::Usage(format!("{source}, {bad}")),
        }
    }
}

/// The failure of a command that has stopped between two requests. `last_line` is where its last record starts.
fn interrupted(last_line: Option<usize>) -> Failure {
    Failure::Failed(match last_line {
        Some(line) => format!("Interrupted after the record on line {line}. The rest of the input was not sent."),
        None => "Interrupted before the first record. Nothing was stored.".to_owned(),
    })
}

fn stored_before(totals: &Totals) -> String {
    let verb = if totals.stored() == 1 { "was" } else { "were" };
    format!("{} {verb} stored before it.", counted(totals.stored(), "record"))
}
