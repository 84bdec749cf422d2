//! Splits one CSV row into fields with the `csv` crate, and checks its quotes.
//!
//! The crate accepts any quoting, so a missing quote would silently join several rows. Each quoted field is therefore
//! compared with the text that it was read from.

use std::collections::HashMap;
use std::io::{self, Cursor, SeekFrom};

use csv::{Position, Reader, ReaderBuilder, StringRecord};

pub(super) enum Split {
    Fields(Vec<String>),
    /// The text ends inside a quoted field.
    Unclosed,
    /// This character follows a closing quote.
    Stray(char),
}

/// Keeps one reader per separator, because building one takes longer than reading a row.
#[derive(Default)]
pub(super) struct Splitter(HashMap<char, Reader<Cursor<String>>>);

impl Splitter {
    /// Splits `row` at an ASCII `separator`. Spaces around quotes are dropped, and with `trims` also those around
    /// unquoted values.
    pub(super) fn split(&mut self, mut row: &str, separator: char, trims: bool) -> io::Result<Split> {
        let is_padding = |c: char| c == ' ' && separator != ' ';
        let mut fields = Vec::new();
        'read: loop {
            for field in &self.read(row, separator)? {
                let (value, length) = match row.trim_start_matches(is_padding).strip_prefix('"') {
                    None => (if trims { field.trim() } else { field }, field.len()),
                    // The crate recognizes a quote only as the first character of a field.
                    Some(_) if !row.starts_with('"') => {
                        row = row.trim_start_matches(is_padding);
                        continue 'read;
                    }
                    Some(written) => {
                        // Both texts agree up to the closing quote. The crate appends whatever follows that quote.
                        let escaped = field.replace('"', "\"\"");
                        let inside = written.bytes().zip(escaped.bytes()).take_while(|(a, b)| a == b).count();
                        if inside == written.len() {
                            return Ok(Split::Unclosed);
                        }
                        let after = escaped.get(inside..).unwrap_or_default();
                        if let Some(stray) = after.chars().find(|c| !is_padding(*c)) {
                            return Ok(Split::Stray(stray));
                        }
                        (field.trim_suffix(after), escaped.len() + 2)
                    }
                };
                fields.push(value.to_owned());
                row = row.get(length + 1..).unwrap_or_default();
            }
            return Ok(Split::Fields(fields));
        }
    }

    fn read(&mut self, row: &str, separator: char) -> io::Result<StringRecord> {
        let reader = self.0.entry(separator).or_insert_with(|| {
            let mut builder = ReaderBuilder::new();
            builder.delimiter(separator as u8).has_headers(false).flexible(true).from_reader(Cursor::default())
        });
        *reader.get_mut().get_mut() = row.to_owned();
        reader.seek_raw(SeekFrom::Start(0), Position::new())?;
        let mut record = StringRecord::new();
        reader.read_record(&mut record)?;
        Ok(record)
    }
}
