//! Formats and prints the output of CLI commands: results, tables, notices, progress and errors.

use std::fmt::{self, Write as _};
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::input::is_control;
pub use crate::input::shell_word;

/// The reason why a command failed. It determines the exit code.
#[derive(Debug)]
pub enum Failure {
    /// A general error, such as an unreadable file.
    Failed(String),
    /// The broker responded with an error status.
    Refused { text: String, status: StatusCode, retry_after: Option<Duration>, body: Box<Value> },
    /// The command line is invalid.
    Usage(String),
    /// The broker cannot be reached, or did not respond in time.
    Unreachable(String),
    /// A health or lag check found a problem, which the command has already printed.
    CheckFailed,
    /// The reader of standard output has closed the pipe.
    Closed,
}

/// The exit codes and their meanings, for the manual.
pub const EXIT_CODES: [(u8, &str); 5] = [
    (0, "The command succeeded, or the broker shut down normally."),
    (
        1,
        "The command failed: for example, the broker rejected the request, or the key or timer does not exist. regent serve uses this code for every error, including invalid settings.",
    ),
    (2, "The command line is invalid, or the command needs confirmation and --yes is missing."),
    (3, "The broker could not be reached, or did not respond within two minutes."),
    (
        4,
        "A check found a problem: regent lag found more lag than --max allows, or regent doctor reported a result as BAD.",
    ),
];

/// The result of a command, or of one of its steps.
pub type CliResult<T = ()> = Result<T, Failure>;

impl Failure {
    /// The HTTP status, if the broker responded with an error.
    pub fn status(&self) -> Option<StatusCode> {
        if let Failure::Refused { status, .. } = self { Some(*status) } else { None }
    }

    pub fn is_not_found(&self) -> bool {
        self.status() == Some(StatusCode::NOT_FOUND)
    }

    /// Whether the same request can succeed later: the broker is overloaded, restarting or without its database.
    pub fn is_transient(&self) -> bool {
        let is_temporary = |status: StatusCode| status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
        matches!(self, Failure::Unreachable(_)) || self.status().is_some_and(is_temporary)
    }

    /// Adds a sentence to the message.
    pub fn and(mut self, sentence: &str) -> Failure {
        if let Failure::Failed(text)
        | Failure::Refused { text, .. }
        | Failure::Usage(text)
        | Failure::Unreachable(text) = &mut self
        {
            let separator = if text.ends_with(['.', '?']) { " " } else { ". " };
            text.extend([separator, sentence]);
        }
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Failed(text)
            | Failure::Refused { text, .. }
            | Failure::Usage(text)
            | Failure::Unreachable(text) => f.write_str(text),
            Failure::CheckFailed | Failure::Closed => Ok(()),
        }
    }
}

/// Prints the failure, and returns its exit code.
pub fn report_failure(failure: &Failure) -> ExitCode {
    note(&failure.to_string());
    ExitCode::from(match failure {
        Failure::Closed => 0,
        Failure::Failed(_) | Failure::Refused { .. } => 1,
        Failure::Usage(_) => 2,
        Failure::Unreachable(_) => 3,
        Failure::CheckFailed => 4,
    })
}

/// Prints a remark on standard error, where it does not mix with the result. Control characters are escaped.
pub fn note(text: &str) {
    for line in text.trim_end().lines() {
        // One write per line, so that the line is not interleaved with the output of another process.
        let _ = io::stderr().write_all(format!("regent: {}\n", escape_controls(line)).as_bytes());
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Failed(error.to_string())
    }
}

/// Writes a command's results to standard output. It also carries the global options `--json` and `--yes`.
#[derive(Debug)]
pub struct Out {
    /// Whether `--json` was given.
    pub is_json: bool,
    /// Whether standard output is a broken pipe, as after `| head`. This does not count as an error.
    pub is_closed: bool,
    /// Whether `--yes` was given.
    pub is_confirmed: bool,
}

impl Out {
    pub fn new(is_json: bool, is_confirmed: bool) -> Out {
        Out { is_json, is_closed: false, is_confirmed }
    }

    /// Prints text without escaping it.
    pub fn text(&mut self, text: &str) -> CliResult {
        let mut stdout = io::stdout().lock();
        match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => self.is_closed = true,
            written => written?,
        }
        Ok(())
    }

    /// Prints a line, with control characters escaped.
    pub fn line(&mut self, text: impl AsRef<str>) -> CliResult {
        self.text(&format!("{}\n", escape_controls(text.as_ref())))
    }

    /// Prints `value` as JSON if `--json` was given. Otherwise it calls `show` to print a human-readable form.
    pub fn print_result(&mut self, value: &Value, show: impl FnOnce(&mut Out) -> CliResult) -> CliResult {
        if self.is_json { self.line(json_line(&value.to_string())) } else { show(self) }
    }

    /// Like `print_result`, but prints the JSON text directly. Use it for users' payloads and values: parsing them into
    /// a [`Value`] would round numbers and reject deep nesting.
    pub fn print_raw_result(&mut self, value: &RawValue, show: impl FnOnce(&mut Out) -> CliResult) -> CliResult {
        if self.is_json { self.line(json_line(value.get())) } else { show(self) }
    }

    /// Replaces the progress line on standard error, if that is a terminal.
    pub fn progress(&self, text: &str) {
        if io::stderr().is_terminal() {
            let _ = write!(io::stderr(), "\r\x1b[K{}", escape_controls(text));
        }
    }
}

/// Escapes control characters, so that untrusted text cannot control the terminal.
pub fn escape_controls(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if is_control(c) {
            let _ = write!(shown, "{}", c.escape_default());
        } else {
            shown.push(c);
        }
    }
    shown
}

/// Reformats valid JSON as one line that is safe for a terminal and still has the same value.
pub fn json_line(json: &str) -> String {
    let mut line = String::with_capacity(json.len());
    for c in json.chars() {
        match c {
            // Valid JSON has raw tabs and line breaks only between tokens, so a space can replace them.
            '\t' | '\n' | '\r' => line.push(' '),
            c if is_control(c) => {
                let _ = write!(line, "\\u{:04x}", u32::from(c));
            }
            c => line.push(c),
        }
    }
    line
}

/// Formats a message as one line for `regent tail` and `regent pop`. `fields` holds the message's metadata.
pub fn message_line(fields: &Value, payload: &RawValue) -> String {
    let text = |key: &str| fields[key].as_str().unwrap_or("–");
    let headers = fields.get("headers").map(|headers| format!("  headers: {}", json_line(&headers.to_string())));
    let content = json_line(payload.get()) + &headers.unwrap_or_default();
    // `.23` truncates the timestamp after its milliseconds.
    format!("{:.23}  {}  {}  {content}", text("ts"), text("partition"), text("transactionId"))
}

pub fn bar(done: u64, total: u64) -> String {
    const WIDTH: usize = 30;
    let filled = done.min(total).saturating_mul(WIDTH as u64) / total.max(1);
    format!("[{:WIDTH$}]", "#".repeat(filled as usize))
}

/// Formats a number with its noun, such as `1 message` or `2,000 messages`.
pub fn counted(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(&number.into()), if number == 1 { "" } else { "s" })
}

/// Formats a JSON integer with thousands separators, such as `146,880`. Any other value becomes a dash.
pub fn count(number: &Value) -> String {
    let Some(number) = number.as_i64() else { return "–".to_owned() };
    let digits = number.unsigned_abs().to_string();
    let groups = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
    let sign = if number < 0 { "-" } else { "" };
    format!("{sign}{}", groups.collect::<Vec<_>>().join(","))
}

/// Formats a number of seconds with at most two units, such as `3 h 20 min`.
pub fn duration(seconds: &Value) -> String {
    let Some(seconds) = seconds.as_i64() else { return "–".to_owned() };
    let two = |unit: i64, name: &str, rest: i64, rest_name: &str| match seconds % unit / rest {
        0 => format!("{} {name}", seconds / unit),
        left => format!("{} {name} {left} {rest_name}", seconds / unit),
    };
    match seconds {
        ..60 => format!("{seconds} s"),
        60..3_600 => two(60, "min", 1, "s"),
        3_600..86_400 => two(3_600, "h", 60, "min"),
        _ => two(86_400, "d", 3_600, "h"),
    }
}

/// A text table with aligned columns. A column whose heading ends in `>` is right-aligned.
#[derive(Debug)]
pub struct Table {
    heads: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub fn new(heads: &[&'static str]) -> Table {
        Table { heads: heads.to_vec(), rows: Vec::new() }
    }

    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.rows.push(cells.map(|cell| escape_controls(&cell)).to_vec());
    }

    /// Prints the table, or the text `none` if it has no rows.
    pub fn print(&self, out: &mut Out, none: &str) -> CliResult {
        if self.rows.is_empty() {
            return out.line(none);
        }
        let heads: Vec<String> = self.heads.iter().map(|head| head.trim_end_matches('>').to_uppercase()).collect();
        let width = |nth: usize| {
            let cells = self.rows.iter().chain([&heads]).filter_map(|row| row.get(nth));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..heads.len()).map(width).collect();
        let mut text = String::new();
        for row in [&heads].into_iter().chain(&self.rows) {
            let mut line = String::new();
            for ((cell, width), head) in row.iter().zip(&widths).zip(&self.heads) {
                let padding = " ".repeat(width - cell.chars().count());
                let (before, after) = if head.ends_with('>') { (padding.as_str(), "") } else { ("", padding.as_str()) };
                line.push_str(&format!("{before}{cell}{after}  "));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        out.text(&text)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escape_controls("a\x1b[31mb\n\u{202e}c ü"), r"a\u{1b}[31mb\n\u{202e}c ü");
    }

    #[test]
    fn json_keeps_its_value_without_control_characters() {
        let json = "[\n\t\"a\u{7f}\u{9b}\u{202e}\\\\\u{85}ü\\n\", 1.10\r]";
        let line = json_line(json);
        assert_eq!(line, "[  \"a\\u007f\\u009b\\u202e\\\\\\u0085ü\\n\", 1.10 ]");
        assert_eq!(serde_json::from_str::<Value>(&line).ok(), serde_json::from_str(json).ok());
    }

    #[test]
    fn a_key_is_quoted_for_the_shell() {
        let quoted = ["a/1", "a b;c", "it's", "a\n"].map(shell_word);
        assert_eq!(quoted, ["a/1", "'a b;c'", r"'it'\''s'", r"$'\x61\x0a'"]);
    }

    #[test]
    fn numbers_are_formatted_as_in_the_console() {
        assert_eq!([json!(146_880), json!(-12), json!(null)].map(|n| count(&n)), ["146,880", "-12", "–"]);
        assert_eq!([json!(59), json!(1_450), json!(86_400)].map(|n| duration(&n)), ["59 s", "24 min 10 s", "1 d"]);
    }
}
