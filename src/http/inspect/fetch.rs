//! Routes that read messages by offset without a lease, and that find the offset for a time. See
//! `docs/reference/protocol/reads.md`.

use std::borrow::Cow;
use std::time::Duration;

use chrono::{DateTime, Datelike, Utc};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::messages::{json_response, raw_json};
use crate::broker::reports::inspect::fetch::{Fetch, FetchEntry};
use crate::broker::reports::inspect::log::Record;
use crate::http::error::{ApiError, ApiResult};
use crate::http::json::with_whole_numbers;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::{check_count, check_name, time_of};
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::schema::{
    COUNT, HEADERS, INTEGER, Schema, TEXT, TIME, array, component, either, fields_of, optional, required, words,
};
use crate::http::state::AppState;
use crate::ids::{DEFAULT_PARTITION, Offset};

pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/fetch" ReadOnly Tenant "Read partitions from an offset on, without a lease" => fetch)
        .routine()
        .body(FETCH_REQUEST)
        .returns(FetchResponse::SCHEMA),
    route!(post "/api/v1/fetch/offsets" ReadOnly Tenant "Find each partition's first offset at or after a given time" => offsets)
        .routine()
        .body(OFFSETS_REQUEST)
        .returns(OffsetsResponse::SCHEMA),
];

const PARTITION: Schema = component(
    "FetchPartition",
    "The name of a partition.",
    &[required("queue", TEXT, "Queue name"), optional("partition", TEXT, "Partition name; default `Default`")],
);

const FETCH_ENTRY: Schema = component(
    "FetchQuery",
    "A partition to read.",
    &[
        fields_of(PARTITION),
        optional("offset", COUNT, "Offset of the first message to return; default 0"),
        optional("maxBytes", INTEGER, "Maximum payload bytes for this entry; default 1 MiB, at most 8 MiB"),
    ],
);

const FETCH_REQUEST: Schema = component(
    "FetchRequest",
    "Up to 1024 partitions to read.",
    &[
        required("entries", array(&FETCH_ENTRY), ""),
        optional("maxWaitMs", INTEGER, "Maximum time to wait for messages, in milliseconds; default 0, at most 30000"),
        optional("minBytes", INTEGER, "Stop waiting once this many payload bytes are available; default 1"),
        optional("maxBytes", INTEGER, "Maximum payload bytes for all entries together"),
    ],
);

const OFFSETS_ENTRY: Schema = component(
    "OffsetQuery",
    "A partition and a time.",
    &[
        fields_of(PARTITION),
        required(
            "timestamp",
            either(&[TIME, INTEGER]),
            "A timestamp, or a number of milliseconds since the Unix epoch",
        ),
    ],
);

const OFFSETS_REQUEST: Schema =
    component("OffsetsRequest", "Up to 1024 offsets to find.", &[required("entries", array(&OFFSETS_ENTRY), "")]);

const ENTRIES_MAX: usize = 1024;
const ENTRY_BYTES: i64 = 1 << 20;
const ENTRY_BYTES_MAX: i64 = 8 << 20;
const WAIT_MS_MAX: i64 = 30_000;
const UNKNOWN: &str = "UNKNOWN_TOPIC_OR_PARTITION";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Body {
    entries: Vec<Entry>,
    max_wait_ms: Option<i64>,
    min_bytes: Option<i64>,
    max_bytes: Option<i64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    queue: String,
    #[serde(default)]
    partition: Value,
    #[serde(default)]
    offset: i64,
    max_bytes: Option<i64>,
    #[serde(default)]
    timestamp: Value,
}

impl Body {
    fn read(body: &[u8]) -> ApiResult<Body> {
        let mut body: Body = serde_json::from_slice(&with_whole_numbers(body)).map_err(ApiError::bad_body)?;
        let bad = |why: &str| Err(ApiError::BadRequest(why.to_owned()));
        check_count("entries", body.entries.len(), ENTRIES_MAX)?;
        for entry in &mut body.entries {
            match &entry.partition {
                Value::Null | Value::String(_) => {}
                Value::Number(number) => entry.partition = number.to_string().into(),
                _ => return bad("partition must be a string or a number"),
            }
            if entry.offset < 0 {
                return bad("offset must not be negative");
            }
            check_name("queue", &entry.queue)?;
            check_name("partition", entry.names().1)?;
        }
        Ok(body)
    }
}

impl Entry {
    fn names(&self) -> (&str, &str) {
        (&self.queue, self.partition.as_str().unwrap_or(DEFAULT_PARTITION))
    }

    fn instant(&self) -> ApiResult<DateTime<Utc>> {
        let at = match &self.timestamp {
            Value::String(text) => Some(time_of("timestamp", text)?),
            other => other.as_i64().and_then(DateTime::from_timestamp_millis),
        };
        at.filter(|at| (1..10_000).contains(&at.year()))
            .ok_or_else(|| ApiError::BadRequest("timestamp must be milliseconds since 1970 or ISO-8601".to_owned()))
    }
}

models! {
    Serialize, "camelCase";

    /// A stored message.
    pub(super) struct LogRecord<'a> {
        offset: i64,
        transaction_id: &'a str,
        payload: Option<Cow<'a, RawValue>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        headers: Option<Cow<'a, RawValue>> = HEADERS,
        /// When the message was stored.
        ts: Time,
    }

    /// One entry per entry of the request.
    struct FetchResponse<'a> {
        entries: Vec<FetchResult<'a>>,
    }

    /// The messages of one partition.
    struct FetchResult<'a> {
        queue: &'a str,
        partition: &'a str,
        records: Vec<LogRecord<'a>>,
        /// The offset that the next message will have.
        high_watermark: i64,
        /// The offset of the oldest stored message.
        log_start_offset: i64,
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<&'static str> = words(&[UNKNOWN, "OFFSET_OUT_OF_RANGE"]),
    }

    /// One entry per entry of the request.
    struct OffsetsResponse<'a> {
        entries: Vec<OffsetResult<'a>>,
    }

    /// The first message of a partition at or after a time.
    struct OffsetResult<'a> {
        queue: &'a str,
        partition: &'a str,
        /// Null if there is no such message.
        offset: Option<i64>,
        /// When that message was stored.
        ts: Option<Time>,
        high_watermark: i64,
        log_start_offset: i64,
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<&'static str> = words(&[UNKNOWN]),
    }
}

impl<'a> From<&'a Record> for LogRecord<'a> {
    fn from(record: &'a Record) -> LogRecord<'a> {
        LogRecord {
            offset: record.offset.0,
            transaction_id: &record.frame.transaction_id,
            payload: record.frame.payload.as_deref().and_then(raw_json),
            headers: record.frame.headers.as_ref().and_then(|headers| raw_json(headers.as_bytes())),
            ts: Time::micros(record.created_at),
        }
    }
}

pub async fn fetch(state: AppState, caller: Caller, credential: Credential, sent: CommandBody) -> ApiResult {
    /// The bytes reserved for each requested partition while a fetch long-polls, not counting the length of its names.
    const WAITING_BYTES: usize = 512;
    let mut body = Body::read(&sent)?;
    body.entries.iter_mut().for_each(|entry| entry.timestamp = Value::Null);
    let names = body.entries.iter().map(Entry::names);
    let _held =
        state.hold_waiting(names.map(|(queue, partition)| WAITING_BYTES + queue.len() + 2 * partition.len()).sum())?;
    drop(sent);
    let entries = body.entries.iter().map(|entry| FetchEntry {
        names: entry.names(),
        offset: Offset(entry.offset),
        bytes_max: entry.max_bytes.unwrap_or(ENTRY_BYTES).clamp(1, ENTRY_BYTES_MAX) as usize,
    });
    let wait = Duration::from_millis(body.max_wait_ms.unwrap_or(0).clamp(0, WAIT_MS_MAX).unsigned_abs());
    let fetch = Fetch {
        tenant: caller.tenant,
        entries: entries.collect(),
        bytes_min: body.min_bytes.unwrap_or(1).max(0) as usize,
        bytes_max: body.max_bytes.map_or(usize::MAX, |bytes| bytes.max(1) as usize),
        wait: wait.min(credential.time_left()),
    };
    let broker = state.broker()?;
    let (fetched, held) = tokio::select! {
        fetched = broker.log_readers().fetch(&fetch) => fetched?,
        refusal = broker.maintenance().tenants().refusal(caller.tenant) => return Err(refusal.into()),
    };
    let rows = fetch.entries.iter().zip(&fetched).map(|(entry, one)| FetchResult {
        queue: entry.names.0,
        partition: entry.names.1,
        records: one.records.iter().map(LogRecord::from).collect(),
        high_watermark: one.ends.end.0,
        log_start_offset: one.ends.start.0,
        error: one.ends.queue.is_none().then_some(UNKNOWN).or((!one.is_in_range).then_some("OFFSET_OUT_OF_RANGE")),
    });
    json_response(&FetchResponse { entries: rows.collect() }, held)
}

pub async fn offsets(state: AppState, caller: Caller, body: CommandBody) -> ApiResult {
    let body = Body::read(&body)?;
    let names: Vec<_> = body.entries.iter().map(Entry::names).collect();
    let instants = body.entries.iter().map(Entry::instant).collect::<Result<Vec<_>, _>>()?;
    let found = state.broker()?.log_readers().offsets(caller.tenant, &names, &instants).await?;
    let rows = names.iter().zip(found).map(|((queue, partition), (ends, first))| OffsetResult {
        queue,
        partition,
        offset: first.map(|(offset, _)| offset.0),
        ts: first.map(|(_, at)| Time::micros(at)),
        high_watermark: ends.end.0,
        log_start_offset: ends.start.0,
        error: ends.queue.is_none().then_some(UNKNOWN),
    });
    Ok(reply(&OffsetsResponse { entries: rows.collect() }))
}
