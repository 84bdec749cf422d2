//! Parses the lines of an export, and groups them into database writes.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::iter::Peekable;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::{DateTime, Utc};
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};
use uuid::Uuid;

use super::format::{Counts, HASHES, MESSAGE, PAUSE_REQUIREMENT, REQUIREMENT, Trailer, extend_checksum};
use super::payloads::{self, Rekeying};
use super::validate::{self, TRANSACTION_ID_BYTES_MAX};
use crate::broker::messages::segment::{self, Frame, SEGMENT_BYTES_MAX, SEGMENT_MESSAGES_MAX};
use crate::ids::IdTimestamps;
use crate::store::transfer::digests::PartitionNames;
use crate::store::transfer::kinds::DEAD_LETTER;
use crate::store::transfer::kinds::{Kind, STAGED};
use crate::store::transfer::log::Run;

/// Consecutive export lines that are written to the database together.
#[derive(Debug)]
pub(super) enum Step {
    /// Records of one kind, as a JSON array.
    Records {
        kind: &'static Kind,
        json: String,
        count: usize,
    },
    /// Messages and their deduplication hashes. `runs` are the rows to insert. For each row, `lines` holds the number
    /// of its first line in the export file.
    Log {
        partitions: Vec<(String, String)>,
        runs: Vec<Run>,
        lines: Vec<u64>,
    },
    /// An instruction to delete data, which only the source of a tenant move sends.
    Deletion(Deletion),
    /// A line that names a release which the file needs. This broker is new enough for it.
    Requirement,
    End(Trailer),
}

/// An instruction from the source of a move to delete data on the target.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub(super) enum Deletion {
    Prune { kind: String, buckets: Vec<u32>, partitions: Option<PartitionNames>, keep: Vec<i64> },
    Reset { queue: String, partition: String },
}

/// A string that is borrowed from the line unless it has escapes. Serde would copy an `Option<Cow<str>>`.
#[derive(Debug, Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LogLine<'a> {
    #[serde(borrow)]
    queue: Text<'a>,
    partition: Text<'a>,
    segment: i64,
    created_at: &'a str,
    offset: i64,
    id: Option<&'a str>,
    transaction_id: Option<Text<'a>>,
    trace_id: Option<Text<'a>>,
    producer: Option<Text<'a>>,
    headers: Option<&'a RawValue>,
    #[serde(default)]
    encrypted: bool,
    payload: Option<&'a RawValue>,
    payload_base64: Option<&'a str>,
    hashes: Option<&'a str>,
}

#[derive(Debug)]
struct OpenRun<'a> {
    first: LogLine<'a>,
    run: Run,
    contents: Contents,
}

#[derive(Debug, Default)]
struct Contents {
    body: Vec<u8>,
    hashes: Vec<u8>,
    made: IdTimestamps,
    has_headers: bool,
}

impl OpenRun<'_> {
    /// Whether the imported message `line` belongs in this segment. Source segments are never merged, so that retention
    /// can delete up to the same offsets here as on the source.
    fn is_continued_by(&self, line: &LogLine<'_>) -> bool {
        let (first, count) = (&self.first, self.contents.hashes.len() / 16);
        (line.segment, line.created_at, &line.queue.0, &line.partition.0)
            == (first.segment, first.created_at, &first.queue.0, &first.partition.0)
            && first.offset.checked_add(count as i64) == Some(line.offset)
            && (first.hashes, line.hashes) == (None, None)
            && count < SEGMENT_MESSAGES_MAX
            && self.contents.body.len() < SEGMENT_BYTES_MAX
    }

    fn close(self, zstd_level: i32) -> Run {
        let Contents { body, hashes, made, has_headers } = self.contents;
        let seal = if has_headers { segment::seal_with_headers } else { segment::seal };
        let frames =
            (!body.is_empty()).then(|| (i32::try_from(body.len()).unwrap_or(i32::MAX), seal(&body, zstd_level)));
        Run { hashes, is_dated: frames.is_some() && made.is_close_to(self.run.created_at), frames, ..self.run }
    }
}

/// Parses export lines, and tracks the line number, checksum and record counts so far.
pub(super) struct Parser<'a> {
    rest: Peekable<Box<dyn Iterator<Item = &'a str> + Send + 'a>>,
    pub lines: u64,
    pub checksum: u64,
    pub counts: Counts,
    pub rekeying: Rekeying<'a>,
    /// Whether records must follow the rules of the API. A move copies whatever its source has stored.
    pub validates: bool,
    zstd_level: i32,
}

/// The `type` of a line. It is the first field, so the rest of the line need not be parsed.
fn type_of(line: &str) -> Option<&str> {
    line.strip_prefix(r#"{"type":""#)?.split_once('"').map(|(name, _)| name)
}

fn decode<'a, T: Deserialize<'a>>(line: &'a str) -> Result<T, String> {
    serde_json::from_str(line).map_err(|error| match error.is_eof() {
        true => "the line is cut off, so the file is incomplete".to_owned(),
        false => format!("the record is invalid: {error}").replace(" at line 1 column ", " at column "),
    })
}

impl<'a> Parser<'a> {
    pub fn new(text: &'a str, rekeying: Rekeying<'a>, zstd_level: i32) -> Parser<'a> {
        let lines: Box<dyn Iterator<Item = &'a str> + Send> =
            Box::new(text.lines().map(str::trim_ascii_end).filter(|line| !line.is_empty()));
        Parser {
            rest: lines.peekable(),
            lines: 0,
            checksum: 0,
            counts: Counts::new(),
            rekeying,
            validates: true,
            zstd_level,
        }
    }

    pub fn is_at_end(&mut self) -> bool {
        self.rest.peek().is_none()
    }

    fn next_line(&mut self, is_wanted: &dyn Fn(&str) -> bool) -> Option<&'a str> {
        let line = self.rest.next_if(|line| is_wanted(line))?;
        self.lines += 1;
        self.checksum = extend_checksum(self.checksum, line.as_bytes());
        Some(line)
    }

    /// Skips lines until `lines` have been read, or the chunk ends.
    pub fn skip_to(&mut self, lines: u64) {
        while self.lines < lines && self.next_line(&|_| true).is_some() {}
    }

    /// Parses the lines for the next database write. An error refers to the last line that was read.
    pub fn step(&mut self) -> Result<Option<Step>, String> {
        let Some(line) = self.rest.peek().copied() else { return Ok(None) };
        let name = type_of(line);
        if let Some(kind) = name.and_then(Kind::named) {
            return self.records(kind).map(Some);
        }
        if let Some(MESSAGE | HASHES) = name {
            return self.log().map(Some);
        }
        self.next_line(&|_| true);
        match name {
            Some("end" | "error") => decode(line).map(Step::End).map(Some),
            Some("prune" | "reset") => decode(line).map(Step::Deletion).map(Some),
            Some(REQUIREMENT | PAUSE_REQUIREMENT) => Ok(Some(Step::Requirement)),
            Some("header") => Err("another export begins here; import each file by itself".to_owned()),
            Some(name) => Err(format!("the record type {name:?} is unknown")),
            None => decode::<&RawValue>(line)
                .and(Err("the line was reformatted; import the file as it was exported".to_owned())),
        }
    }

    fn count(&mut self, name: &str, records: usize) {
        if records > 0 {
            *self.counts.entry(name.to_owned()).or_default() += records as u64;
        }
    }

    fn records(&mut self, kind: &'static Kind) -> Result<Step, String> {
        let (mut json, mut count) = (String::new(), 0);
        while let Some(line) = self.next_line(&|line| type_of(line) == Some(kind.name)) {
            json.push(if count == 0 { '[' } else { ',' });
            let names_payload = || line.contains(r#""payload":"#) || line.contains(r#""payloadBase64":"#);
            if kind.has_payload() && (!kind.has_last_error() || names_payload()) {
                json.push_str(&self.with_stored_payload(kind, line)?);
            } else {
                json.push_str(decode::<&RawValue>(line)?.get());
            }
            if self.validates {
                validate::record(kind, line)
                    .map_err(|why| format!("a record of the type {} has an invalid value: {why}", kind.name))?;
            }
            count += 1;
        }
        json.push(']');
        self.count(kind.name, count);
        Ok(Step::Records { kind, json, count })
    }

    /// Rewrites a record with its payload as a `bytea` literal, because PostgreSQL cannot parse every payload as JSON.
    fn with_stored_payload(&mut self, kind: &Kind, line: &str) -> Result<String, String> {
        let mut fields: BTreeMap<&str, &RawValue> = decode(line)?;
        let is_set = |name| fields.get(name).is_some_and(|value: &&RawValue| value.get() == "true");
        // A timer payload that is compressed, or that the client has encrypted, is imported as it is. The broker
        // encrypts it only when the timer fires.
        let (is_encrypted, is_opaque) = (is_set("encrypted"), is_set("zstd") || is_set("encryptedByClient"));
        let queue: Option<String> = fields.get("queue").map(|queue| decode(queue.get())).transpose()?;
        let base64 = fields.remove("payloadBase64").map(|text| decode(text.get())).transpose()?;
        let payload = payloads::read(fields.remove("payload"), base64)?;
        let converted = match queue {
            Some(queue) if *kind == STAGED && is_encrypted => Some(self.rekeying.open(&queue, &payload)?),
            Some(queue) if *kind != STAGED && (is_encrypted || !is_opaque) => {
                self.rekeying.convert(&queue, &payload, is_encrypted)?
            }
            _ => None,
        };
        // A move compares the records of both cells, so it must leave a reason in clear as it is.
        let encrypts_reason = self.validates && (is_encrypted || converted.is_some());
        let reason = match fields.get("reason").filter(|_| *kind == DEAD_LETTER) {
            Some(reason) => self.rekeying.convert_reason(decode(reason.get())?, encrypts_reason)?,
            None => None,
        };
        let reason = reason.as_ref().map(to_raw_value).transpose().map_err(|error| error.to_string())?;
        fields.extend(reason.as_deref().map(|reason| ("reason", reason)));
        fields.remove("encrypted");
        let json = serde_json::to_string(&fields).map_err(|error| error.to_string())?;
        Ok(format!(
            r#"{},"encrypted":{},"payload":"\\x{}"}}"#,
            json.trim_suffix('}'),
            is_encrypted || converted.is_some(),
            hex::encode(converted.as_deref().unwrap_or(&payload))
        ))
    }

    fn log(&mut self) -> Result<Step, String> {
        let (mut partitions, mut partition_indexes) = (Vec::new(), HashMap::new());
        let (mut runs, mut lines, mut open) = (Vec::new(), Vec::new(), None::<OpenRun<'a>>);
        let (first_line, mut of_hashes) = (self.lines, 0);
        while let Some(text) = self.next_line(&|line| matches!(type_of(line), Some(MESSAGE | HASHES))) {
            let line: LogLine<'a> = decode(text)?;
            if let Some(run) = open.as_mut().filter(|run| run.is_continued_by(&line)) {
                self.add_message(&line, &mut run.contents)?;
                continue;
            }
            runs.extend(open.take().map(|run| run.close(self.zstd_level)));
            lines.push(self.lines);
            let partition =
                *partition_indexes.entry((line.queue.0.clone(), line.partition.0.clone())).or_insert_with(|| {
                    partitions.push((line.queue.0.to_string(), line.partition.0.to_string()));
                    partitions.len() - 1
                });
            let created_at = DateTime::parse_from_rfc3339(line.created_at);
            let created_at = created_at.map_err(|error| format!("createdAt is invalid: {error}"))?.with_timezone(&Utc);
            let run = Run { partition, base_offset: line.offset, created_at, ..Run::default() };
            let mut contents = Contents::default();
            if let Some(hashes) = line.hashes {
                let hashes = STANDARD.decode(hashes).ok().filter(|bytes| !bytes.is_empty() && bytes.len() % 16 == 0);
                contents.hashes = hashes.ok_or("hashes must be base64 of a multiple of 16 bytes")?;
                of_hashes += 1;
            } else {
                self.add_message(&line, &mut contents)?;
            }
            open = Some(OpenRun { first: line, run, contents });
        }
        runs.extend(open.map(|run| run.close(self.zstd_level)));
        self.count(HASHES, of_hashes);
        self.count(MESSAGE, (self.lines - first_line) as usize - of_hashes);
        Ok(Step::Log { partitions, runs, lines })
    }

    fn add_message(&mut self, line: &LogLine<'_>, contents: &mut Contents) -> Result<(), String> {
        let id = line.id.and_then(|id| Uuid::try_parse(id).ok()).ok_or("id must be a UUID")?;
        let transaction_id = line.transaction_id.as_ref().map(|text| &*text.0);
        let transaction_id =
            transaction_id.filter(|text| text.len() <= TRANSACTION_ID_BYTES_MAX && !text.contains('\0'));
        let transaction_id = transaction_id.ok_or("transactionId is missing, is too long or contains NUL")?;
        let headers = line.headers.map(RawValue::get);
        let payload = payloads::read(line.payload, line.payload_base64)?;
        if self.validates {
            headers.map_or(Ok(()), validate::headers)?;
            line.payload_base64.map_or(Ok(()), |_| validate::json_payload(&payload))?;
        }
        let converted = self.rekeying.convert(&line.queue.0, &payload, line.encrypted)?;
        let is_minted = transaction_id == id.as_hyphenated().encode_lower(&mut Uuid::encode_buffer());
        let frame = Frame {
            id,
            transaction_id: (!is_minted).then_some(transaction_id),
            trace_id: line.trace_id.as_ref().map(|text| &*text.0),
            producer_sub: line.producer.as_ref().map(|text| &*text.0),
            encrypted: line.encrypted || converted.is_some(),
            payload: converted.as_deref().unwrap_or(&payload),
            headers,
        };
        frame.pack(&mut contents.body);
        contents.hashes.extend_from_slice(&frame.transaction_hash().to_bytes());
        contents.made = contents.made.and(frame.transaction_timestamp());
        contents.has_headers |= headers.is_some();
        Ok(())
    }
}
