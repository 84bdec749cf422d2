//! Reads records from a sequence of JSON values, or from the elements of a sequence of arrays.
//!
//! Values are validated but never converted, so numbers, escapes and the order of fields stay as they were written.

use std::io::{self, BufRead, Read};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Deserializer;

use super::{BadInput, RECORD_BYTES_MAX, Record, Records, Text};

/// How many bytes before a syntax error are quoted in the error message.
const EXCERPT_BYTES: usize = 24;

pub(super) struct Values {
    text: Text,
    line: usize,
    splits_arrays: bool,
    /// Whether the last record was an array element, and the array has not been closed.
    is_in_array: bool,
}

impl Records for Values {
    fn next_record(&mut self) -> Result<Option<Record>, BadInput> {
        if self.splits_arrays { self.next_element() } else { self.next_value() }
    }
}

impl Values {
    pub(super) fn new(text: Text, splits_arrays: bool) -> Values {
        Values { text, line: 1, splits_arrays, is_in_array: false }
    }

    fn next_value(&mut self) -> Result<Option<Record>, BadInput> {
        if self.skip_space(true)?.is_none() {
            return Ok(None);
        }
        let record = self.value()?;
        match self.skip_space(false)? {
            None | Some('\n') => Ok(Some(record)),
            // Accept `{...}{...}` on one line, as in concatenated files. Reject other trailing text, as in `404 not
            // found`.
            Some('{' | '[') if record.json.ends_with(['}', ']']) => Ok(Some(record)),
            Some(other) => Err(self.not_json(&format!("unexpected {other:?} after the value"))),
        }
    }

    fn next_element(&mut self) -> Result<Option<Record>, BadInput> {
        loop {
            match (self.is_in_array, self.skip_space(true)?) {
                (false, None) => return Ok(None),
                (false, Some('[')) | (true, Some(',' | ']')) => {}
                (false, Some(other)) => {
                    let cause = format!("--each expects a JSON array, but found {other:?}");
                    return Err(BadInput::Invalid { line: self.line, cause });
                }
                (true, None) => return Err(self.not_json("the input ends before the array's closing bracket")),
                (true, Some(other)) => return Err(self.not_json(&format!("expected ',' or ']', but found {other:?}"))),
            }
            let delimiter = self.take(1)?[0];
            self.is_in_array = delimiter != b']';
            if self.is_in_array {
                match self.skip_space(true)? {
                    Some(']') if delimiter == b'[' => {}
                    Some(']') => return Err(self.not_json("trailing comma")),
                    _ => return self.value().map(Some),
                }
            }
        }
    }

    /// Skips white space, and returns the next character without consuming it.
    fn skip_space(&mut self, across_lines: bool) -> io::Result<Option<char>> {
        loop {
            let buffer = self.text.fill_buf()?;
            let next = buffer[..buffer.len().min(4)].utf8_chunks().next().and_then(|text| text.valid().chars().next());
            match next {
                Some('\n') if !across_lines => return Ok(next),
                // Concatenated files can have a byte order mark or Ctrl-Z between two values.
                Some(c) if c.is_whitespace() || matches!(c, '\u{feff}' | '\u{1a}') => {
                    self.line += usize::from(c == '\n');
                    self.text.consume(c.len_utf8());
                }
                _ => return Ok(next),
            }
        }
    }

    /// Consumes `length` buffered bytes.
    fn take(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let bytes = self.text.fill_buf()?[..length].to_vec();
        self.text.consume(length);
        Ok(bytes)
    }

    /// Reads the value that starts at the next byte.
    fn value(&mut self) -> Result<Record, BadInput> {
        let buffer = self.text.fill_buf()?;
        let mut buffered = Deserializer::from_slice(buffer).into_iter::<IgnoredAny>();
        let length = matches!(buffered.next(), Some(Ok(_))).then(|| buffered.byte_offset());
        // A value that ends exactly at the end of the buffer may be a cut-off number, so parse it again byte by byte.
        let bytes = match length.filter(|length| *length < buffer.len()) {
            Some(length) => self.take(length)?,
            None => self.unbuffered_value()?,
        };
        let (line, json) = (self.line, String::from_utf8_lossy(&bytes));
        self.line += json.matches('\n').count();
        Ok(Record { line, json: if self.line > line { compact(&json) } else { json.into_owned() } })
    }

    /// Reads a value byte by byte, and stops at its end or at its first error.
    fn unbuffered_value(&mut self) -> Result<Vec<u8>, BadInput> {
        let is_number = matches!(self.text.fill_buf()?.first(), Some(b'-' | b'0'..=b'9'));
        let mut copy = Copying { text: &mut self.text, is_number, bytes: Vec::new() };
        let mut parser = Deserializer::from_reader(&mut copy);
        let parsed = IgnoredAny::deserialize(&mut parser).and_then(|_| if is_number { parser.end() } else { Ok(()) });
        let Err(error) = parsed else { return Ok(copy.bytes) };
        if error.is_io() {
            return Err(BadInput::Unreadable(error.into()));
        }
        let bytes = copy.bytes;
        if bytes.len() == RECORD_BYTES_MAX {
            let cause = "the record is larger than 1 GiB; if it is an array, split it with --each".to_owned();
            return Err(BadInput::Invalid { line: self.line, cause });
        }
        // Find the error's line within the value. serde_json reports column 0 if the error is at the previous line's
        // end.
        let later = error.line().saturating_sub(1 + usize::from(error.column() == 0));
        let text = error.to_string();
        let cause = text.rsplit_once(" at line ").map_or(text.as_str(), |(cause, _)| cause);
        let location = if later > 0 { format!(" on line {}", self.line + later) } else { String::new() };
        let read = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(EXCERPT_BYTES)..]);
        let excerpt = read.trim_end().rsplit('\n').next().unwrap_or_default().trim_matches([' ', '\t', '\u{fffd}']);
        Err(self.not_json(&format!("{cause}{location}, at the end of `{excerpt}`")))
    }

    fn not_json(&self, cause: &str) -> BadInput {
        BadInput::NotJson { line: self.line, cause: cause.to_owned() }
    }
}

/// A reader that feeds the JSON parser one byte at a time, and keeps a copy of the bytes that it has read.
struct Copying<'a> {
    text: &'a mut Text,
    /// Whether the JSON value is a number. If so, this reader signals end of input after the last digit, because the
    /// parser would otherwise consume one byte too many.
    is_number: bool,
    bytes: Vec<u8>,
}

impl Read for Copying<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let (Some(slot), Some(&byte)) = (out.first_mut(), self.text.fill_buf()?.first()) else { return Ok(0) };
        let ends_number = self.is_number && !matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E');
        if ends_number || self.bytes.len() == RECORD_BYTES_MAX {
            return Ok(0);
        }
        self.text.consume(1);
        self.bytes.push(byte);
        *slot = byte;
        Ok(1)
    }
}

/// Removes the white space between the tokens of valid JSON.
fn compact(json: &str) -> String {
    let (mut is_in_string, mut is_escaped) = (false, false);
    let keeps = |c: &char| {
        is_in_string ^= *c == '"' && !is_escaped;
        is_escaped = *c == '\\' && !is_escaped;
        is_in_string || !c.is_ascii_whitespace()
    };
    json.chars().filter(keeps).collect()
}
