//! CSV as spreadsheets and databases export it. Each row becomes a JSON object whose values are strings.
//!
//! Values are never read as numbers, because `007` and `1,250` would change. This module finds the header and the
//! separator, and [`Splitter`] splits each row.

use std::collections::VecDeque;

use clap::Args;
use serde_json::{Map, Value};
use uuid::Uuid;

use super::fields::{Split, Splitter};
use super::{BadInput, Lines, Record, Records};
use crate::input::time::is_timestamp;

const SEPARATORS: [char; 4] = ['\t', ',', ';', '|'];
/// The size limit of a row. Without it, a missing closing quote would pull the rest of the input into one row.
const ROW_BYTES_MAX: usize = 64 << 20;
/// Separator detection needs the first data row, and skips at most this many empty rows to find it.
const LOOKAHEAD_ROWS: usize = 100;
/// A first value like these in a table of one column is probably the real header, below a title.
const USUAL_COLUMNS: [&str; 10] = ["id", "uuid", "key", "name", "email", "e-mail", "url", "sku", "phone", "value"];
/// The name of an unnamed first column, in which pandas and R write the labels of their rows.
const INDEX: &str = "index";

#[derive(Clone, Debug, Default, Args)]
#[group(id = "csv_options")]
pub struct Options {
    /// Character between the CSV fields, or "tab" [default: detected among comma, semicolon, tab and vertical bar]
    #[arg(long, value_name = "CHARACTER", requires = "csv", value_parser = separator)]
    pub separator: Option<char>,
    /// Ignore this many lines, such as a title, at the start of the CSV input
    #[arg(long, value_name = "N", requires = "csv")]
    pub skip_lines: Option<usize>,
    /// Column names for CSV input that has no header row, such as id,name,total
    #[arg(long, value_name = "NAMES", requires = "csv", value_delimiter = ',')]
    pub columns: Vec<String>,
    /// Confirm that the first row of the CSV input is its header, although it looks like data, such as dates or numbers
    #[arg(long, requires = "csv", conflicts_with = "columns")]
    pub has_header: bool,
}

fn separator(text: &str) -> Result<char, &'static str> {
    let character = if text == "\\t" || text.eq_ignore_ascii_case("tab") { Some('\t') } else { text.parse().ok() };
    character.filter(can_separate).ok_or("expected one ASCII character, or \"tab\"")
}

fn can_separate(character: &char) -> bool {
    character.is_ascii() && !matches!(character, '"' | '\n' | '\r')
}

pub(super) struct Rows {
    lines: Lines,
    options: Options,
    /// Lines that were read but not yet consumed.
    ahead: VecDeque<String>,
    splitter: Splitter,
    /// The field separator. It is `None` if the header has only one column.
    separator: Option<char>,
    /// Column names. Empty until the header has been read.
    names: Vec<String>,
    /// Whether to trim spaces around unquoted values. It is set if a column name in the header has surrounding spaces.
    is_padded: bool,
    /// The line of the header. It is `None` with `--columns`.
    header_line: Option<usize>,
    has_records: bool,
}

struct Row {
    line: usize,
    fields: Vec<String>,
    /// The index, in the line buffer `Rows::ahead`, of the first line after this row.
    end: usize,
}

impl Row {
    fn is_empty(&self) -> bool {
        self.fields.iter().all(|field| field.trim().is_empty())
    }
}

fn invalid(line: usize, cause: String) -> BadInput {
    BadInput::Invalid { line, cause }
}

fn title_advice(line: usize) -> String {
    format!("If line {line} is a title and not the header, pass --skip-lines {line}")
}

impl Records for Rows {
    fn next_record(&mut self) -> Result<Option<Record>, BadInput> {
        if self.names.is_empty() {
            self.read_header().map_err(|error| match error {
                BadInput::Invalid { line, cause } => invalid(line, format!("{cause}. {}", title_advice(line))),
                other => other,
            })?;
        }
        while let Some(row) = self.next_row()? {
            self.ahead.drain(..row.end);
            if !row.is_empty() {
                let record = self.record(row)?;
                self.has_records = true;
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    fn warning(&self) -> Option<String> {
        let (line, name) = self.unconfirmed_header()?;
        Some(format!("The only column is named {name:?}. {}.", title_advice(line)))
    }
}

impl Rows {
    pub(super) fn new(lines: Lines, options: Options) -> Rows {
        Rows {
            lines,
            options,
            ahead: VecDeque::new(),
            splitter: Splitter::default(),
            separator: None,
            names: Vec::new(),
            is_padded: false,
            header_line: None,
            has_records: false,
        }
    }

    /// The line and name of a header of one column. Unless the user chose that line, it may be a title.
    fn unconfirmed_header(&self) -> Option<(usize, &str)> {
        let (name, others) = self.names.split_first()?;
        let is_confirmed = self.options.has_header || self.options.skip_lines.is_some();
        let is_doubtful = !is_confirmed && others.iter().all(String::is_empty);
        self.header_line.filter(|_| is_doubtful).map(|line| (line, name.as_str()))
    }

    /// Fails if the first data row of a table of one column suggests that the header is really a title.
    fn reject_title(&self, line: usize, value: &str) -> Result<(), BadInput> {
        let Some((header, name)) = self.unconfirmed_header() else { return Ok(()) };
        let is_usual = |text: &str| {
            let text = text.trim().to_lowercase();
            USUAL_COLUMNS.contains(&text.as_str()) || text.ends_with("_id")
        };
        let is_set_apart = line > header + 1 && name.contains(' ');
        if is_set_apart || (is_usual(value) && !is_usual(name)) {
            let advice = format!("Pass --skip-lines {header}, or --has-header if it is the header");
            return Err(invalid(header, format!("{name:?} looks like a title. {advice}")));
        }
        Ok(())
    }

    fn read_header(&mut self) -> Result<(), BadInput> {
        let declared = self.skip_preamble()?;
        self.separator = match self.options.separator.or(declared) {
            None => self.detect_separator()?,
            chosen => chosen,
        };
        let Some(header) = self.next_row()? else { return Ok(()) };
        let has_header = self.options.columns.is_empty();
        let names = if has_header { &header.fields } else { &self.options.columns };
        self.is_padded = has_header && names.iter().any(|name| name != name.trim());
        self.names = names.iter().map(|name| name.trim().to_owned()).collect();
        let mut seen = std::collections::HashSet::new();
        if let Some(name) = self.names.iter().find(|name| !name.is_empty() && !seen.insert(*name)) {
            return Err(invalid(header.line, format!("two columns are named {name:?}")));
        }
        if has_header {
            if let Some(sign) = sign_of_data(&self.names).filter(|_| !self.options.has_header) {
                let cause = format!(
                    "this row {sign}, so it looks like data and not like a header. \
                     Name the columns with --columns, or confirm the header with --has-header"
                );
                return Err(invalid(header.line, cause));
            }
            self.header_line = Some(header.line);
            self.ahead.drain(..header.end);
        }
        Ok(())
    }

    /// Skips everything above the header, and returns the separator of Excel's `sep=` line if there is one.
    fn skip_preamble(&mut self) -> Result<Option<char>, BadInput> {
        while self.lines.count < self.options.skip_lines.unwrap_or(0) && self.lines.next_line()?.is_some() {}
        let mut declared = None;
        while let Some(line) = self.line_at(0)? {
            let is_empty = line.chars().all(|c| c.is_whitespace() || SEPARATORS.contains(&c));
            match line.trim_start_matches('"').split_at_checked(4) {
                Some((start, rest)) if start.eq_ignore_ascii_case("sep=") => {
                    declared = rest.chars().next().filter(can_separate)
                }
                // PowerShell's Export-Csv writes the type of the objects first.
                _ if is_empty || line.starts_with("#TYPE ") => {}
                _ => break,
            }
            self.ahead.pop_front();
        }
        Ok(declared)
    }

    /// Detects the CSV separator from the header. If several characters could be the separator, it picks the one that
    /// splits the first data row into as many fields as the header.
    fn detect_separator(&mut self) -> Result<Option<char>, BadInput> {
        let mut candidates = Vec::new();
        for separator in SEPARATORS {
            match self.row_at(0, separator) {
                Ok(Some(header)) if header.fields.len() > 1 => candidates.push((separator, header)),
                Err(error @ BadInput::Unreadable(_)) => return Err(error),
                _ => {}
            }
        }
        let line = match &candidates[..] {
            [] => return Ok(None),
            // If the header contains a tab, choose the tab: unlike a comma, it is never part of a column name.
            [(separator, _)] | [(separator @ '\t', _), ..] => return Ok(Some(*separator)),
            [(_, header), ..] => header.line,
        };
        let mut fitting = Vec::new();
        for (separator, header) in &candidates {
            let width = match self.options.columns.len() {
                0 => self.width_of_next_row(header.end, *separator),
                given => Some(given),
            };
            fitting.extend((width == Some(header.fields.len())).then_some(*separator));
        }
        if let [separator] = fitting[..] {
            return Ok(Some(separator));
        }
        let found: Vec<String> = candidates.iter().map(|(separator, _)| format!("{separator:?}")).collect();
        Err(invalid(line, format!("the separator could be {}. Choose one with --separator", found.join(" or "))))
    }

    fn width_of_next_row(&mut self, mut start: usize, separator: char) -> Option<usize> {
        for _ in 0..LOOKAHEAD_ROWS {
            let row = self.row_at(start, separator).ok()??;
            if !row.is_empty() {
                return Some(row.fields.len());
            }
            start = row.end;
        }
        None
    }

    fn record(&self, row: Row) -> Result<Record, BadInput> {
        let Row { line, mut fields, .. } = row;
        // Spreadsheets write trailing separators for empty columns, and not always on every row.
        let named = self.names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        while fields.len() > named && fields.last().is_some_and(|field| field.is_empty()) {
            fields.pop();
        }
        if fields.len() != named {
            let found = fields.len();
            // Below a title of several lines, the real header is the first row with more than one field.
            let advice = match self.header_line {
                Some(_) if named == 1 => {
                    format!("If this is the header, below a title, pass --skip-lines {}. Otherwise check", line - 1)
                }
                Some(header) if !self.has_records => format!("{}. Otherwise check", title_advice(header)),
                _ => "Check".to_owned(),
            };
            let cause = format!(
                "the number of fields is {found}, but the header has {named}. \
                 {advice} the quotes in this row, and --separator"
            );
            return Err(invalid(line, cause));
        }
        if let Some(value) = fields.first().filter(|_| !self.has_records) {
            self.reject_title(line, value)?;
        }
        if named > 1 && fields.iter().zip(&self.names).all(|(field, name)| field.trim() == name) {
            return Err(invalid(line, "the header is repeated here. Push each table separately".to_owned()));
        }
        let mut object = Map::new();
        for (index, (name, field)) in self.names.iter().zip(fields).enumerate() {
            if !name.is_empty() {
                object.insert(name.clone(), field.into());
            } else if index == 0 && !field.is_empty() && !self.names.iter().any(|name| name == INDEX) {
                object.insert(INDEX.to_owned(), field.into());
            } else if !field.is_empty() {
                let cause = format!(
                    "column {} has a value, but no name in the header. \
                     Name it there, or pass --columns with --skip-lines 1",
                    index + 1
                );
                return Err(invalid(line, cause));
            }
        }
        Ok(Record { line, json: Value::Object(object).to_string() })
    }

    /// Returns the line at `index` in the lookahead buffer, reading one more line from the input if needed.
    fn line_at(&mut self, index: usize) -> Result<Option<String>, BadInput> {
        if index == self.ahead.len() {
            self.ahead.extend(self.lines.next_line()?);
        }
        Ok(self.ahead.get(index).cloned())
    }

    /// Parses the first row of the lookahead buffer, without consuming it. Below a header of one column, it tries all
    /// common separators, so that a row with several fields is detected and rejected.
    fn next_row(&mut self) -> Result<Option<Row>, BadInput> {
        if let Some(separator) = self.separator {
            return self.row_at(0, separator);
        }
        let line = self.line_at(0)?.unwrap_or_default();
        let present = SEPARATORS.into_iter().filter(|separator| line.contains(*separator));
        let wide = present.filter_map(|separator| self.row_at(0, separator).ok()?).find(|row| row.fields.len() > 1);
        wide.map_or_else(|| self.row_at(0, ','), |row| Ok(Some(row)))
    }

    /// Parses the CSV row that begins at line `start` of the lookahead buffer, without consuming it.
    fn row_at(&mut self, start: usize, separator: char) -> Result<Option<Row>, BadInput> {
        let Some(mut text) = self.line_at(start)? else { return Ok(None) };
        let (line, mut end) = (self.lines.count - self.ahead.len() + start + 1, start + 1);
        loop {
            match self.splitter.split(&text, separator, self.is_padded)? {
                Split::Fields(fields) => return Ok(Some(Row { line, fields, end })),
                Split::Stray(other) => {
                    let cause = format!(
                        "unexpected {other:?} after a closing quote. Inside a quoted field, write a quote as \"\""
                    );
                    return Err(invalid(line, cause));
                }
                // Splitting again after every line would take quadratic time, so wait for a quote that is not doubled.
                Split::Unclosed => loop {
                    // Add the overhead of a `String` per line, so that endless empty lines also reach `ROW_BYTES_MAX`.
                    let bytes = text.len() + (end - start) * size_of::<String>();
                    let next = self.line_at(end)?.filter(|_| bytes <= ROW_BYTES_MAX);
                    let next = next.ok_or_else(|| invalid(line, "a quoted field has no closing quote".to_owned()))?;
                    text.extend(["\n", &next]);
                    end += 1;
                    if next.replace("\"\"", "").contains('"') {
                        break;
                    }
                },
            }
        }
    }
}

/// Says why a row of column names is more likely the first row of data. Whole numbers after a name are usually years.
fn sign_of_data(names: &[String]) -> Option<String> {
    let is_number = |name: &str| {
        let unsigned = name.trim_start_matches(['-', '+', '.']);
        unsigned.starts_with(|c: char| c.is_ascii_digit()) && !name.contains(char::is_alphabetic)
    };
    let is_fraction = |name: &str| {
        let has_point = name.contains(['.', ',']) && name.ends_with(|c: char| c.is_ascii_digit());
        has_point && name.replace(['.', ','], "").parse::<f64>().is_ok()
    };
    let mut named = names.iter().filter(|name| !name.is_empty());
    let starts_with_number = names.first().is_some_and(|name| is_number(name));
    if starts_with_number || (named.clone().next().is_some() && named.clone().all(|name| is_number(name))) {
        return Some("starts with a number".to_owned());
    }
    named.find_map(|name| {
        let kind = match name {
            _ if is_timestamp(name) => "timestamp",
            _ if Uuid::try_parse(name).is_ok() => "UUID",
            _ if is_fraction(name) => "decimal fraction",
            _ => return None,
        };
        Some(format!("has the {kind} {name:?}"))
    })
}
