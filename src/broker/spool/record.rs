//! The on-disk format of a spooled message.
//!
//! A record starts with a `u32` length and a `u64` xxh3 checksum, both little-endian. Its body is a line of JSON with
//! the metadata, followed by the payload. Readers skip data with a wrong checksum. That is safe for a write cut off by
//! a crash, because the push was never confirmed.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ids::{QueueName, TenantId};

/// The size of the length and checksum that precede a record's body.
const HEAD_BYTES: usize = 12;
/// The prefix of every record body. Readers search for it to find the next record after corrupt data.
const BODY_BEGINS: &[u8] = b"{\"n\":";
/// The maximum body length. Any four bytes of JSON text decode to a larger number, so payload bytes are never mistaken
/// for a record's length.
const BODY_BYTES_MAX: usize = 0x08ff_ffff;
/// The approximate size of an encoded header, excluding its variable-length strings.
const HEADER_BYTES: usize = 128;

/// How a spooled payload is encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sealing {
    /// Not encrypted.
    Plain,
    /// Encrypted with the broker's encryption key.
    Key,
    /// Encrypted with the spool's own key, because the queue's options were unknown and the broker has no encryption
    /// key.
    Local,
}

/// The metadata of a spooled message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// A sequence number that increases with every record of the spool.
    #[serde(rename = "n")]
    pub position: i64,
    #[serde(rename = "w", skip_serializing_if = "is_default", default)]
    pub tenant: TenantId,
    #[serde(rename = "q")]
    pub queue: String,
    #[serde(rename = "p")]
    pub partition: String,
    #[serde(rename = "t", skip_serializing_if = "Option::is_none", default)]
    pub transaction_id: Option<String>,
    /// The message id that was returned to the producer.
    pub id: Uuid,
    /// The `sub` claim of the producer's token.
    #[serde(rename = "sub", skip_serializing_if = "Option::is_none", default)]
    pub producer_sub: Option<String>,
    #[serde(rename = "s")]
    pub sealing: Sealing,
    /// The time when the push was accepted, in milliseconds since the epoch.
    #[serde(rename = "at")]
    pub accepted_ms: i64,
    /// The acceptance time by the database's clock, in microseconds since the epoch. Missing in files of older
    /// versions, and if the broker had not reached the database yet.
    #[serde(rename = "db", skip_serializing_if = "Option::is_none", default)]
    pub accepted_database_us: Option<i64>,
    /// The lowest offset at which the message may already be stored, if the response to an earlier COMMIT was lost.
    #[serde(rename = "tried", skip_serializing_if = "Option::is_none", default)]
    pub tried: Option<i64>,
    /// The message's headers, as JSON text. Never encrypted.
    #[serde(rename = "h", skip_serializing_if = "Option::is_none", default)]
    pub headers: Option<String>,
    /// The tag of the database for which the push was confirmed (`identity.rs`). Missing in files of older versions, and
    /// if the broker had never reached its database.
    #[serde(rename = "for", skip_serializing_if = "Option::is_none", default)]
    pub database: Option<String>,
}

fn is_default(tenant: &TenantId) -> bool {
    *tenant == TenantId::DEFAULT
}

impl Header {
    pub fn queue_name(&self) -> QueueName<&str> {
        QueueName { tenant: self.tenant, name: &self.queue }
    }
}

/// One spooled message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub header: Header,
    /// The payload, encrypted as `header.sealing` specifies.
    pub payload: Vec<u8>,
}

/// The result of decoding a record at some offset of a file.
#[derive(Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "it is matched immediately; a box would cost an allocation per record")]
pub enum Found {
    /// A record, and its length in bytes.
    Record(Record, usize),
    /// At least this many bytes are needed to decide whether a record starts here.
    Longer(usize),
    /// No valid record starts here.
    Nothing,
}

impl Record {
    /// Whether two neighbouring records are messages that one request pushed to one partition. The records of a request
    /// share their acceptance time. Two requests with the same time count as one, which is harmless.
    pub fn is_pushed_with(&self, next: &Record) -> bool {
        let (own, next) = (&self.header, &next.header);
        (own.accepted_ms, own.accepted_database_us) == (next.accepted_ms, next.accepted_database_us)
            && (own.queue_name(), &own.partition) == (next.queue_name(), &next.partition)
    }

    /// Appends the encoded record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), String> {
        let mut body = serde_json::to_vec(&self.header).map_err(|error| error.to_string())?;
        body.push(b'\n');
        body.extend_from_slice(&self.payload);
        let length = u32::try_from(body.len()).ok().filter(|_| body.len() <= BODY_BYTES_MAX);
        let length = length.ok_or("the record is too large")?;
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(&xxhash_rust::xxh3::xxh3_64(&body).to_le_bytes());
        out.extend_from_slice(&body);
        Ok(())
    }

    /// Tries to decode a record at the start of `bytes`.
    pub fn find(bytes: &[u8]) -> Found {
        let Some(length) = Record::length_at(bytes) else {
            return if bytes.len() < HEAD_BYTES { Found::Longer(HEAD_BYTES) } else { Found::Nothing };
        };
        let Some(body) = bytes.get(HEAD_BYTES..HEAD_BYTES + length) else { return Found::Longer(HEAD_BYTES + length) };
        match Record::decode(bytes, body) {
            Some(record) => Found::Record(record, HEAD_BYTES + length),
            None => Found::Nothing,
        }
    }

    fn decode(head: &[u8], body: &[u8]) -> Option<Record> {
        let checksum = u64::from_le_bytes(head.get(4..HEAD_BYTES)?.try_into().ok()?);
        if xxhash_rust::xxh3::xxh3_64(body) != checksum {
            return None;
        }
        let line = body.iter().position(|byte| *byte == b'\n')?;
        let header = serde_json::from_slice(body.get(..line)?).ok()?;
        Some(Record { header, payload: body.get(line + 1..)?.to_vec() })
    }

    /// Given bytes that do not start with a valid record, returns how many to skip to reach the next possible record.
    pub fn next_start(bytes: &[u8]) -> usize {
        let behind = bytes.get(HEAD_BYTES + 1..).unwrap_or_default();
        let starts = behind.windows(BODY_BEGINS.len()).enumerate().filter(|(_, window)| *window == BODY_BEGINS);
        let mut starts = starts.map(|(at, _)| at + 1);
        let plausible = starts.find(|at| Record::length_at(bytes.get(*at..).unwrap_or_default()).is_some());
        let torn = HEAD_BYTES + BODY_BEGINS.len() - 1;
        plausible.unwrap_or_else(|| if bytes.len() > torn { bytes.len() - torn } else { bytes.len() })
    }

    /// Reads the body length of a record at the start of `bytes`. Returns `None` if the input is too short or the
    /// length is implausible.
    fn length_at(bytes: &[u8]) -> Option<usize> {
        let length = u32::from_le_bytes(bytes.get(..HEAD_BYTES)?.get(..4)?.try_into().ok()?) as usize;
        (length <= BODY_BYTES_MAX).then_some(length)
    }

    /// The approximate size of the record on disk, in bytes.
    pub fn size(&self) -> u64 {
        let header = &self.header;
        let names = header.queue.len() + header.partition.len() + header.transaction_id.as_ref().map_or(0, String::len);
        (HEADER_BYTES + names + header.headers.as_ref().map_or(0, String::len) + self.payload.len()) as u64
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns a test record. All test records belong to the same partition.
    pub fn record(position: i64, payload: &[u8]) -> Record {
        let header = Header {
            position,
            tenant: TenantId::DEFAULT,
            queue: "q\n\"".into(),
            partition: "p".into(),
            transaction_id: Some("t".into()),
            id: Uuid::from_u128(7),
            producer_sub: None,
            sealing: Sealing::Plain,
            accepted_ms: 1,
            accepted_database_us: None,
            tried: None,
            headers: None,
            database: None,
        };
        Record { header, payload: payload.to_vec() }
    }
}
