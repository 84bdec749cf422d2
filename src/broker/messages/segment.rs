//! Encodes and decodes the stored form of a segment. Each message is encoded as one *frame*.
//!
//! ```text
//! stored   = version (1 or 2) · codec (0 plain, 1 zstd) · body
//! body     = frame*
//! frame    = flags · message id (16) · [transaction id] · [trace id] · [producer sub] · payload · [headers]
//! [text]   = varint length · UTF-8
//! ```
//! The transaction id is omitted if it equals the message id, which is the default.
//!
//! A segment is written as version 2 if any of its messages has headers, so that a search for headers can skip version 1.
//! Releases up to 0.7 also stored headers in version 1, *detached* in a zstd "skippable frame". That form is still read:
//!
//! ```text
//! stored   = 0x01 · 0x01 · zstd(body without headers) · skippable frame(0x01 · codec · [headers]*)
//! ```

use std::cell::RefCell;
use std::io::{Cursor, Write};
use std::ops::Range;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use thiserror::Error;
use uuid::Uuid;

use super::headers;
use crate::ids::{TransactionHash, uuid_time_ms};

const VERSION: u8 = 1;
const VERSION_INLINE_HEADERS: u8 = 2;
/// The magic number of a zstd skippable frame. Its length follows, in four bytes.
const SKIPPABLE: [u8; 4] = 0x184d_2a50_u32.to_le_bytes();
const CODEC_PLAIN: u8 = 0;
const CODEC_ZSTD: u8 = 1;
/// The start of a stored segment that is not compressed and has no headers.
pub const PLAIN_PREFIX: [u8; 2] = [VERSION, CODEC_PLAIN];
/// Smaller bodies are stored uncompressed, because the saving would not be worth the CPU time.
const COMPRESS_BYTES_MIN: usize = 512;
/// A sanity limit on the decompressed size of a segment. Real ones are far smaller: a request has at most 64 MiB, and a
/// segment is closed once it exceeds [`SEGMENT_BYTES_MAX`].
const BODY_BYTES_MAX: usize = 1 << 30;
/// A segment is closed once its messages exceed this size, so that a small pop does not have to decompress much
/// unrelated data.
pub const SEGMENT_BYTES_MAX: usize = 1 << 20;
pub const SEGMENT_MESSAGES_MAX: usize = 4096;

const MINTED_TRANSACTION: u8 = 1;
const HAS_TRACE: u8 = 2;
const HAS_PRODUCER: u8 = 4;
const ENCRYPTED: u8 = 8;
const HAS_HEADERS: u8 = 16;

/// The reason why a stored segment cannot be decoded.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum FrameError {
    /// The segment was written by a newer broker version.
    #[error("unknown segment format {0}")]
    Version(u8),
    /// The data ends in the middle of a message, or a string is not valid UTF-8.
    #[error("truncated or invalid frame at byte {0}")]
    Torn(usize),
    #[error("decompression failed: {0}")]
    Decompress(String),
}

/// One message in a segment, borrowed from a request or from the segment's body.
#[derive(Clone, Debug, Default)]
pub struct Frame<'a> {
    /// The message id, which the broker generates.
    pub id: Uuid,
    /// The key by which deduplication and acks identify the message. `None` means that it equals the text of `id`.
    pub transaction_id: Option<&'a str>,
    /// The message's trace id. It is stored only for messages that were pushed in a transaction request.
    pub trace_id: Option<&'a str>,
    /// The `sub` claim of the producer's token.
    pub producer_sub: Option<&'a str>,
    /// Whether `payload` is encrypted.
    pub encrypted: bool,
    pub payload: &'a [u8],
    /// The message headers as the text of a JSON object. They are never encrypted.
    pub headers: Option<&'a str>,
}

impl<'a> Frame<'a> {
    /// The placeholder of a removed message. Acks and deduplication still need its ids.
    pub fn placeholder(id: Uuid, transaction_id: Option<&'a str>) -> Frame<'a> {
        Frame { id, transaction_id, payload: b"null", headers: Some(headers::REMOVED), ..Frame::default() }
    }

    /// Whether this consumer group may receive the message. False if it was removed, or replayed for another group.
    pub fn is_for(&self, group: &str) -> bool {
        self.headers.and_then(headers::only_group).is_none_or(|only| only == group)
    }

    /// Returns the transaction id, which defaults to the text of the message id.
    pub fn transaction_text(&self) -> std::borrow::Cow<'_, str> {
        match self.transaction_id {
            Some(text) => text.into(),
            None => self.id.as_hyphenated().to_string().into(),
        }
    }

    /// Returns the hash of the transaction id, by which acks and deduplication identify the message.
    pub fn transaction_hash(&self) -> TransactionHash {
        match self.transaction_id {
            Some(text) => TransactionHash::of(text),
            None => TransactionHash::of(self.id.as_hyphenated().encode_lower(&mut Uuid::encode_buffer())),
        }
    }

    /// Returns the timestamp in the transaction id, if that is a UUIDv7.
    pub fn transaction_timestamp(&self) -> Option<DateTime<Utc>> {
        let id = self.transaction_id.map_or(Some(self.id), |text| Uuid::try_parse(text).ok());
        id.and_then(uuid_time_ms).and_then(DateTime::from_timestamp_millis)
    }

    /// Encodes this message and appends it to a segment's uncompressed `body`.
    pub fn pack(&self, body: &mut Vec<u8>) {
        let flag = |bit: u8, is_set: bool| if is_set { bit } else { 0 };
        let flags = flag(MINTED_TRANSACTION, self.transaction_id.is_none())
            | flag(HAS_TRACE, self.trace_id.is_some())
            | flag(HAS_PRODUCER, self.producer_sub.is_some())
            | flag(ENCRYPTED, self.encrypted)
            | flag(HAS_HEADERS, self.headers.is_some());
        body.push(flags);
        body.extend_from_slice(self.id.as_bytes());
        for text in [self.transaction_id, self.trace_id, self.producer_sub].into_iter().flatten() {
            put_bytes(body, text.as_bytes());
        }
        put_bytes(body, self.payload);
        if let Some(headers) = self.headers {
            put_bytes(body, headers.as_bytes());
        }
    }
}

/// Whether an encoded message has headers.
pub(super) fn has_headers(frame: &[u8]) -> bool {
    frame.first().is_some_and(|flags| flags & HAS_HEADERS != 0)
}

/// Whether a stored segment can have messages with headers, judging by its first 20 bytes and the size of its body.
/// Detached headers make the compressed part smaller than the body.
pub fn may_have_headers(head: &[u8], body_bytes: usize) -> bool {
    match head {
        [VERSION, CODEC_PLAIN, ..] => false,
        [VERSION, CODEC_ZSTD, frame @ ..] => {
            zstd::zstd_safe::get_frame_content_size(frame).ok().flatten() != Some(body_bytes as u64)
        }
        _ => true,
    }
}

/// Overwrites the id of an encoded message. If the message has no separate transaction id, this changes its transaction
/// id too. The function then returns the hash and the UUIDv7 timestamp of `id`.
pub(super) fn replace_id(frame: &mut [u8], id: Uuid) -> Option<(TransactionHash, Option<DateTime<Utc>>)> {
    let (flags, rest) = frame.split_first_mut()?;
    *rest.first_chunk_mut()? = id.into_bytes();
    let bare = Frame { id, ..Frame::default() };
    (*flags & MINTED_TRANSACTION != 0).then(|| (bare.transaction_hash(), bare.transaction_timestamp()))
}

/// Encodes a segment body without headers for storage, and compresses it if that saves space.
pub fn seal(body: &[u8], zstd_level: i32) -> Vec<u8> {
    seal_as(VERSION, body, zstd_level)
}

/// Encodes a segment body for storage when some of its messages have headers.
pub(in crate::broker) fn seal_with_headers(body: &[u8], zstd_level: i32) -> Vec<u8> {
    seal_as(VERSION_INLINE_HEADERS, body, zstd_level)
}

/// Puts separately stored headers (`detached`) back into their messages (`bare`), and returns the segment body.
fn attach_headers(bare: &[u8], detached: &[u8]) -> Result<Vec<u8>, FrameError> {
    let mut body = Vec::with_capacity(bare.len() + detached.len());
    let (mut frames, mut headers) = (FrameIter { body: bare, at: 0 }, FrameIter { body: detached, at: 0 });
    while frames.at < bare.len() {
        let start = frames.at;
        let frame = frames.bare_frame().ok_or(FrameError::Torn(start))?;
        body.extend_from_slice(frame);
        if has_headers(frame) {
            put_bytes(&mut body, headers.bytes().ok_or(FrameError::Torn(start))?);
        }
    }
    Ok(body)
}

fn seal_as(version: u8, body: &[u8], zstd_level: i32) -> Vec<u8> {
    if body.len() >= COMPRESS_BYTES_MIN
        && let Some(stored) = compressed(version, body, zstd_level).filter(|stored| stored.len() < 2 + body.len())
    {
        return stored;
    }
    let mut stored = Vec::with_capacity(2 + body.len());
    stored.extend_from_slice(&[version, CODEC_PLAIN]);
    stored.extend_from_slice(body);
    stored
}

fn compressed(version: u8, body: &[u8], zstd_level: i32) -> Option<Vec<u8>> {
    let mut stored = Cursor::new(Vec::with_capacity(2 + zstd::zstd_safe::compress_bound(body.len())));
    stored.write_all(&[version, CODEC_ZSTD]).ok()?;
    compress_into(body, &mut stored, zstd_level)?;
    Some(stored.into_inner())
}

/// Decodes a stored segment. Returns its body and any trailing bytes, which hold the headers.
fn unseal(stored: &[u8]) -> Result<(Vec<u8>, &[u8]), FrameError> {
    let [version, codec, body @ ..] = stored else { return Err(FrameError::Torn(0)) };
    match (*version, *codec) {
        (VERSION | VERSION_INLINE_HEADERS, CODEC_PLAIN) => Ok((body.to_vec(), &[])),
        (VERSION | VERSION_INLINE_HEADERS, CODEC_ZSTD) => {
            let size = zstd::zstd_safe::get_frame_content_size(body)
                .ok()
                .flatten()
                .and_then(|n| usize::try_from(n).ok())
                .filter(|n| *n <= BODY_BYTES_MAX)
                .ok_or_else(|| FrameError::Decompress("no content size".into()))?;
            let end = zstd::zstd_safe::find_frame_compressed_size(body).ok();
            let (body, rest) = end.and_then(|end| body.split_at_checked(end)).unwrap_or((body, &[]));
            let body = zstd::bulk::decompress(body, size).map_err(|error| FrameError::Decompress(error.to_string()))?;
            Ok((body, rest))
        }
        (version, _) => Err(FrameError::Version(version)),
    }
}

thread_local! {
    /// A compression context takes a few hundred KiB, so each thread reuses one.
    static COMPRESSOR: RefCell<Option<(i32, zstd::bulk::Compressor<'static>)>> = const { RefCell::new(None) };
}

fn compress_into(body: &[u8], out: &mut Cursor<Vec<u8>>, level: i32) -> Option<usize> {
    COMPRESSOR.with_borrow_mut(|slot| {
        if !matches!(slot, Some((l, _)) if *l == level) {
            *slot = zstd::bulk::Compressor::new(level).ok().map(|c| (level, c));
        }
        slot.as_mut()?.1.compress_to_buffer(body, out).ok()
    })
}

/// The decompressed messages of one segment. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Frames {
    body: Bytes,
}

impl Frames {
    /// Decodes and decompresses a stored segment.
    pub fn open(stored: &[u8]) -> Result<Frames, FrameError> {
        let (body, rest) = unseal(stored)?;
        if rest.is_empty() {
            return Ok(Frames { body: body.into() });
        }
        let detached = rest.strip_prefix(&SKIPPABLE).and_then(|rest| rest.get(size_of::<u32>()..));
        let (detached, _) = unseal(detached.ok_or(FrameError::Torn(body.len()))?)?;
        Ok(Frames { body: attach_headers(&body, &detached)?.into() })
    }

    /// Wraps an uncompressed body that this broker has just encoded.
    pub fn of_body(body: Bytes) -> Frames {
        Frames { body }
    }

    /// The uncompressed size in bytes.
    pub fn bytes(&self) -> usize {
        self.body.len()
    }

    /// The messages between two results of [`FrameIter::bytes_read`].
    pub fn slice(&self, bytes: Range<usize>) -> Frames {
        Frames { body: self.body.slice(bytes) }
    }

    /// Iterates over the messages in offset order.
    pub fn iter(&self) -> FrameIter<'_> {
        FrameIter { body: &self.body, at: 0 }
    }
}

/// Iterates the messages of a segment; ends after the first error.
#[derive(Debug)]
pub struct FrameIter<'a> {
    body: &'a [u8],
    at: usize,
}

impl<'a> Iterator for FrameIter<'a> {
    type Item = Result<Frame<'a>, FrameError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.at >= self.body.len() {
            return None;
        }
        let start = self.at;
        let frame = self.read().ok_or(FrameError::Torn(start));
        if frame.is_err() {
            self.at = self.body.len();
        }
        Some(frame)
    }
}

impl<'a> FrameIter<'a> {
    /// The position in the body at which the next message starts.
    pub fn bytes_read(&self) -> usize {
        self.at
    }

    fn read(&mut self) -> Option<Frame<'a>> {
        let flags = *self.take(1)?.first()?;
        let id = Uuid::from_slice(self.take(16)?).ok()?;
        let transaction_id = if flags & MINTED_TRANSACTION == 0 { Some(self.text()?) } else { None };
        let trace_id = if flags & HAS_TRACE != 0 { Some(self.text()?) } else { None };
        let producer_sub = if flags & HAS_PRODUCER != 0 { Some(self.text()?) } else { None };
        let payload = self.bytes()?;
        let headers = if flags & HAS_HEADERS != 0 { Some(self.text()?) } else { None };
        Some(Frame { id, transaction_id, trace_id, producer_sub, encrypted: flags & ENCRYPTED != 0, payload, headers })
    }

    /// Reads the next encoded message up to the end of its payload, which excludes its headers.
    fn bare_frame(&mut self) -> Option<&'a [u8]> {
        let start = self.at;
        let flags = *self.take(1 + 16)?.first()?;
        let texts = ((flags ^ MINTED_TRANSACTION) & (MINTED_TRANSACTION | HAS_TRACE | HAS_PRODUCER)).count_ones();
        for _ in 0..=texts {
            self.bytes()?;
        }
        self.body.get(start..self.at)
    }

    fn take(&mut self, n: usize) -> Option<&'a [u8]> {
        let end = self.at.checked_add(n)?;
        let slice = self.body.get(self.at..end)?;
        self.at = end;
        Some(slice)
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let (mut length, mut shift) = (0usize, 0);
        loop {
            let byte = *self.take(1)?.first()?;
            length |= usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return self.take(length);
            }
            shift += 7;
            if shift > 35 {
                return None;
            }
        }
    }

    fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }
}

fn put_bytes(body: &mut Vec<u8>, bytes: &[u8]) {
    let mut length = bytes.len();
    while length >= 0x80 {
        body.push(length as u8 | 0x80);
        length >>= 7;
    }
    body.push(length as u8);
    body.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn packed(messages: &[Frame<'_>]) -> Vec<u8> {
        let mut body = Vec::new();
        messages.iter().for_each(|m| m.pack(&mut body));
        if messages.iter().any(|m| m.headers.is_some()) { seal_with_headers(&body, 1) } else { seal(&body, 1) }
    }

    proptest! {
        #[test]
        fn packed_messages_round_trip(
            rows in prop::collection::vec(
                (any::<u128>(), prop::option::of(".{0,40}"), prop::option::of("[a-z]{1,9}"), any::<bool>(),
                 prop::collection::vec(any::<u8>(), 0..600),
                 prop::option::of(r#"\{"(a|b|queen-only-group)":"[a-z]{0,200}"\}"#)),
                1..20,
            )
        ) {
            let messages: Vec<Frame<'_>> = rows
                .iter()
                .map(|(id, txn, sub, encrypted, payload, headers)| Frame {
                    id: Uuid::from_u128(*id),
                    transaction_id: txn.as_deref(),
                    trace_id: None,
                    producer_sub: sub.as_deref(),
                    encrypted: *encrypted,
                    payload,
                    headers: headers.as_deref(),
                })
                .collect();
            let frames = Frames::open(&packed(&messages)).unwrap();
            let back: Vec<_> = frames.iter().map(Result::unwrap).collect();
            prop_assert_eq!(back.len(), messages.len());
            for (got, sent) in back.iter().zip(&messages) {
                prop_assert_eq!(format!("{got:?}"), format!("{sent:?}"));
                prop_assert_eq!(got.transaction_hash(), TransactionHash::of(&sent.transaction_text()));
            }
        }

        #[test]
        fn torn_segments_are_errors_and_never_panics(cut in 0usize..400, noise in prop::collection::vec(any::<u8>(), 0..64)) {
            let headers = Some(r#"{"a":"b"}"#);
            let whole = packed(&[Frame { transaction_id: Some("t"), payload: &[7; 600], headers, ..Frame::default() }]);
            let _ = Frames::open(&whole[..cut.min(whole.len())]).map(|f| f.iter().count());
            let _ = Frames::open(&noise).map(|f| f.iter().count());
        }
    }

    /// A segment as release 0.7.0 stored it.
    #[test]
    fn detached_headers_are_read() {
        let stored = hex::decode(concat!(
            "010128b52ffd203d3d0100f81001a2f498f26e74419a68e57601fbd91f01610131002001620132112101330200a02bb0",
            "9b4d502a4d18160000000100097b226b223a2276227d097b2278223a2279227d",
        ))
        .unwrap();
        let frames = Frames::open(&stored).unwrap();
        let read: Vec<_> =
            frames.iter().map(Result::unwrap).map(|m| (m.transaction_id, m.payload, m.headers)).collect();
        let expected: [(_, &[u8], _); 3] =
            [(Some("a"), b"1", Some(r#"{"k":"v"}"#)), (Some("b"), b"2", None), (None, b"3", Some(r#"{"x":"y"}"#))];
        assert_eq!(read, expected);
        assert!(may_have_headers(&stored[..20], frames.bytes()));
        for cut in 0..stored.len() {
            let whole = Frames::open(&stored[..cut]).is_ok_and(|frames| frames.iter().flatten().count() == 3);
            assert!(!whole, "cut at {cut}");
        }
    }

    #[test]
    fn a_newer_format_is_named() {
        assert_eq!(Frames::open(&[9, 0, 1]).unwrap_err(), FrameError::Version(9));
        assert_eq!(Frames::open(&[]).unwrap_err(), FrameError::Torn(0));
        assert_eq!(Frames::open(&[1, 0, 0]).unwrap().iter().next().unwrap().unwrap_err(), FrameError::Torn(0));
    }
}
