//! Encodes stored rows as the JSON lines of the export format.

use core::fmt::NumBuffer;
use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::SecondsFormat;
use serde_json::json;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::format::{Counts, HASHES, MESSAGE, Trailer, extend_checksum};
use super::payloads;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::{Encryption, is_envelope};
use crate::broker::messages::segment::Frames;
use crate::ids::{QueueName, TenantId};
use crate::store::dead_letters::reasons::{ReasonKey, envelopes};
use crate::store::transfer::kinds::{DEAD_LETTER, Kind, STAGED};
use crate::store::transfer::snapshot::{LogRow, Record};

/// The partition that is being exported, with the range of offsets still to be written.
#[derive(Debug, Default)]
struct Position {
    queue: String,
    partition: String,
    /// The fields `queue` and `partition`, as JSON.
    names: Vec<u8>,
    next: i64,
    last: i64,
}

#[derive(Debug)]
pub(super) struct Encoder {
    /// Lines that have not been sent.
    pub out: Vec<u8>,
    encryption: Encryption,
    tenant: TenantId,
    decrypts: bool,
    checksum: u64,
    counts: Counts,
    position: Option<Position>,
}

fn string(out: &mut Vec<u8>, field: &str, text: &str) {
    out.extend_from_slice(field.as_bytes());
    // Writing a string to a vector cannot fail.
    let _ = serde_json::to_writer(out, text);
}

fn damaged(queue: &str, partition: &str, what: &str) -> BrokerError {
    BrokerError::Failed(format!("the partition {partition:?} of the queue {queue:?} is damaged: {what}"))
}

impl Encoder {
    pub fn new(encryption: Encryption, tenant: TenantId, decrypts: bool) -> Encoder {
        Encoder { out: Vec::new(), encryption, tenant, decrypts, checksum: 0, counts: Counts::new(), position: None }
    }

    /// Appends a line to the export without adding it to the record counts in the final line.
    pub fn line(&mut self, line: &str) {
        let start = self.out.len();
        self.out.extend_from_slice(line.as_bytes());
        self.end_line(start);
    }

    fn end_line(&mut self, start: usize) {
        self.checksum = extend_checksum(self.checksum, &self.out[start..]);
        self.out.push(b'\n');
    }

    fn count(&mut self, name: &str, records: u64) {
        match self.counts.get_mut(name) {
            Some(count) => *count += records,
            None => drop(self.counts.insert(name.to_owned(), records)),
        }
    }

    /// Appends the payload, and closes the line that began at `start`.
    fn end_with_payload(&mut self, start: usize, queue: &str, payload: &[u8], is_encrypted: bool) -> BrokerResult<()> {
        let owner = QueueName { tenant: self.tenant, name: queue };
        let payload = self.encryption.plain(is_encrypted && self.decrypts, owner, payload);
        let payload = payload.map_err(|why| BrokerError::Invalid(format!("in the queue {queue:?}, {why}")))?;
        payloads::write(&mut self.out, &payload, is_encrypted && !self.decrypts);
        self.out.push(b'}');
        self.end_line(start);
        Ok(())
    }

    pub fn record(&mut self, kind: &Kind, (line, payload, is_encrypted, queue): &Record) -> BrokerResult<()> {
        self.count(kind.name, 1);
        let Some(payload) = payload else {
            self.line(line);
            return Ok(());
        };
        // A message pushed from SQL is unencrypted until a broker processes it. Encrypt it now if its queue requires
        // that.
        let owner = QueueName { tenant: self.tenant, name: queue.as_str() };
        let sealed = self.encryption.seal_if(*kind == STAGED && *is_encrypted, owner, payload);
        let sealed = sealed.map_err(|why| BrokerError::Invalid(why.to_owned()))?;
        let payload = sealed.as_ref().unwrap_or(payload);
        let opened = if self.decrypts && *kind == DEAD_LETTER { self.with_open_reason(queue, line)? } else { None };
        let line = opened.as_ref().unwrap_or(line);
        let start = self.out.len();
        self.out.extend_from_slice(line.trim_suffix('}').as_bytes());
        self.end_with_payload(start, queue, payload, *is_encrypted && is_envelope(payload))
    }

    /// Returns a dead letter's line with its reason decrypted, or `None` if the reason is not encrypted.
    fn with_open_reason(&self, queue: &str, line: &str) -> BrokerResult<Option<String>> {
        #[derive(serde::Deserialize)]
        struct Letter<'a> {
            #[serde(borrow)]
            reason: &'a RawValue,
        }
        let failed = |error: serde_json::Error| BrokerError::Failed(error.to_string());
        let stored = serde_json::from_str::<Letter<'_>>(line).map_err(failed)?.reason.get();
        let reason: String = serde_json::from_str(stored).map_err(failed)?;
        let Some(envelopes) = envelopes(&reason) else { return Ok(None) };
        let Some(reason) = self.encryption.open_reason(self.tenant, envelopes) else {
            let why = "a dead letter's reason cannot be decrypted with this broker's encryption key";
            return Err(BrokerError::Invalid(format!("in the queue {queue:?}, {why}")));
        };
        Ok(Some(line.replacen(stored, &serde_json::to_string(&reason).map_err(failed)?, 1)))
    }

    /// Exports one row of messages or deduplication hashes, skipping offsets before the requested range.
    pub fn log_row(&mut self, row: &LogRow) -> BrokerResult<()> {
        let mut at = match self.position.take() {
            Some(at) if at.queue == row.queue && at.partition == row.partition => at,
            previous => {
                self.position = previous;
                self.end_partition()?;
                self.begin_partition(row)
            }
        };
        let end = row.base_offset + i64::from(row.message_count);
        let Ok(skipped) = usize::try_from(at.next - row.base_offset) else {
            return Err(damaged(&row.queue, &row.partition, &format!("offset {} is missing", at.next)));
        };
        if end > at.next {
            let mut shared = at.names.clone();
            let time = row.created_at.to_rfc3339_opts(SecondsFormat::Micros, true);
            let _ = write!(shared, r#","segment":{},"createdAt":"{time}","offset":"#, row.base_offset);
            if row.payload_bytes.is_some() {
                self.messages(row, &shared, skipped)?;
            } else {
                let hashes = STANDARD.encode(row.bytes.get(skipped * 16..).unwrap_or_default());
                let shared = String::from_utf8_lossy(&shared);
                self.line(&format!(r#"{{"type":"{HASHES}"{shared}{},"hashes":"{hashes}"}}"#, at.next));
                self.count(HASHES, 1);
            }
            at.next = end;
        }
        self.position = Some(at);
        Ok(())
    }

    fn begin_partition(&mut self, row: &LogRow) -> Position {
        if row.has_diverged {
            self.line(&json!({"type": "reset", "queue": row.queue, "partition": row.partition}).to_string());
        }
        let mut names = Vec::new();
        string(&mut names, r#","queue":"#, &row.queue);
        string(&mut names, r#","partition":"#, &row.partition);
        Position { queue: row.queue.clone(), partition: row.partition.clone(), names, next: row.first, last: row.last }
    }

    fn end_partition(&mut self) -> BrokerResult<()> {
        match self.position.take() {
            Some(at) if at.next <= at.last => {
                Err(damaged(&at.queue, &at.partition, &format!("offset {} is missing", at.next)))
            }
            _ => Ok(()),
        }
    }

    /// Exports a segment's messages as JSON lines, except the first `skipped` messages. `shared` holds the JSON fields
    /// that are the same in every line.
    fn messages(&mut self, row: &LogRow, shared: &[u8], skipped: usize) -> BrokerResult<()> {
        let unreadable = |why: String| {
            let what = format!("the segment at offset {} is unreadable: {why}", row.base_offset);
            damaged(&row.queue, &row.partition, &what)
        };
        let frames = Frames::open(&row.bytes).map_err(|error| unreadable(error.to_string()))?;
        let mut written = 0;
        for (offset, frame) in (row.base_offset..).zip(frames.iter()).skip(skipped) {
            let frame = frame.map_err(|error| unreadable(error.to_string()))?;
            let (out, mut buffer) = (&mut self.out, Uuid::encode_buffer());
            let (start, id) = (out.len(), &*frame.id.as_hyphenated().encode_lower(&mut buffer));
            out.extend_from_slice(br#"{"type":"message""#);
            out.extend_from_slice(shared);
            out.extend_from_slice(offset.format_into(&mut NumBuffer::new()).as_bytes());
            string(out, r#","id":"#, id);
            string(out, r#","transactionId":"#, frame.transaction_id.unwrap_or(id));
            for (field, text) in [(r#","traceId":"#, frame.trace_id), (r#","producer":"#, frame.producer_sub)] {
                text.into_iter().for_each(|text| string(out, field, text));
            }
            if let Some(headers) = frame.headers {
                out.extend_from_slice(br#","headers":"#);
                out.extend_from_slice(headers.as_bytes());
            }
            self.end_with_payload(start, &row.queue, frame.payload, frame.encrypted)?;
            written += 1;
        }
        self.count(MESSAGE, written as u64);
        if skipped + written == row.message_count as usize {
            Ok(())
        } else {
            Err(unreadable(format!("it should hold {} messages", row.message_count)))
        }
    }

    /// Appends the export's final line, with the record counts and the checksum.
    pub fn finish(&mut self) -> BrokerResult<()> {
        self.end_partition()?;
        let end =
            Trailer::End { counts: std::mem::take(&mut self.counts), checksum: format!("{:016x}", self.checksum) };
        self.line(&json!(end).to_string());
        Ok(())
    }
}
