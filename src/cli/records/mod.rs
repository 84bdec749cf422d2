//! Splits a file or stream into records, and converts each record to JSON. Only one record is in memory at a time.

pub mod csv;
mod fields;
mod json;
#[cfg(test)]
mod tests;

use std::io::{self, BufRead, Read};

use serde_json::Value;

use crate::input::text::Reader;

/// The size limit of one JSON value or line of text. PostgreSQL cannot store a larger value.
const RECORD_BYTES_MAX: usize = 1 << 30;

/// How the input is divided into records.
#[derive(Clone, Debug)]
pub enum Format {
    /// JSON values, each on one line or on several.
    Json,
    /// JSON arrays. Each element is a record.
    Each,
    /// Lines of plain text.
    Text,
    /// Rows with named columns.
    Csv(csv::Options),
}

#[derive(Debug)]
pub struct Record {
    /// The line on which the record starts, counted from 1.
    pub line: usize,
    pub json: String,
}

/// Why the input cannot be read any further.
#[derive(Debug, thiserror::Error)]
pub enum BadInput {
    /// Reading failed, or the bytes are not text.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    #[error("line {line}: the record is not valid JSON ({cause})")]
    NotJson { line: usize, cause: String },
    #[error("line {line}: {cause}")]
    Invalid { line: usize, cause: String },
}

pub trait Records: Send {
    /// Returns the next record, or `None` at the end of the input. A record is returned as soon as its last line has
    /// arrived, without waiting for more input.
    fn next_record(&mut self) -> Result<Option<Record>, BadInput>;

    /// Describes a guess about the input that the user should check. It is known after the first record.
    fn warning(&self) -> Option<String> {
        None
    }
}

type Text = Reader<Box<dyn Read + Send>>;

/// Reads the records of `source`, which may have any encoding and line ends that [`Reader`] accepts.
pub fn read(source: Box<dyn Read + Send>, format: &Format) -> Box<dyn Records> {
    let text = Reader::new(source);
    match format {
        Format::Json => Box::new(json::Values::new(text, false)),
        Format::Each => Box::new(json::Values::new(text, true)),
        Format::Text => Box::new(Lines { text: text.keeping_inner_cr(), count: 0 }),
        Format::Csv(options) => Box::new(csv::Rows::new(Lines { text, count: 0 }, options.clone())),
    }
}

struct Lines {
    text: Text,
    /// The number of lines read so far.
    count: usize,
}

impl Lines {
    /// The next line, without its line end.
    fn next_line(&mut self) -> Result<Option<String>, BadInput> {
        let mut bytes = Vec::new();
        if self.text.by_ref().take(RECORD_BYTES_MAX as u64).read_until(b'\n', &mut bytes)? == 0 {
            return Ok(None);
        }
        self.count += 1;
        if bytes.len() == RECORD_BYTES_MAX {
            return Err(BadInput::Invalid { line: self.count, cause: "the line is longer than 1 GiB".to_owned() });
        }
        let line = bytes.strip_suffix(b"\r\n").or(bytes.strip_suffix(b"\n")).unwrap_or(&bytes);
        // Old DOS programs, and `copy` on Windows, end a file with Ctrl-Z.
        Ok((bytes != b"\x1a").then(|| String::from_utf8_lossy(line).into_owned()))
    }
}

impl Records for Lines {
    fn next_record(&mut self) -> Result<Option<Record>, BadInput> {
        while let Some(line) = self.next_line()? {
            // Skip only empty lines. A line that consists of spaces is a valid payload.
            if !line.is_empty() {
                return Ok(Some(Record { line: self.count, json: Value::String(line).to_string() }));
            }
        }
        Ok(None)
    }
}
