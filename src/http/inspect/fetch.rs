//! Reads by offset. See `docs/protocol/reads.md`.

use std::borrow::Cow;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use chrono::{DateTime, Datelike, Utc};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::messages::{answer, raw_json};
use crate::broker::inspect::fetch::{Fetch, FetchEntry};
use crate::broker::inspect::log::Record;
use crate::http::error::ApiError;
use crate::http::json::{timestamp, with_whole_numbers};
use crate::http::request::body::CommandBody;
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::{check_name, time_of};
use crate::http::routes::shapes::{array, integer, object, text};
use crate::http::routes::{Route, route};
use crate::http::state::AppState;
use crate::ids::{DEFAULT_PARTITION, Offset};

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/fetch" ReadOnly Tenant "Read partitions from an offset on, without a lease" => fetch)
        .routine()
        .body(fetch_shape),
    route!(post "/api/v1/fetch/offsets" ReadOnly Tenant "Find each partition's first offset at or after a given time" => offsets)
        .routine()
        .body(offsets_shape),
];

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
    fn read(body: &[u8]) -> Result<Body, ApiError> {
        let mut body: Body = serde_json::from_slice(&with_whole_numbers(body)).map_err(ApiError::bad_body)?;
        let bad = |why: &str| Err(ApiError::BadRequest(why.to_owned()));
        if body.entries.len() > ENTRIES_MAX {
            return bad(&format!("entries may have at most {ENTRIES_MAX} elements, got {}", body.entries.len()));
        }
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

    fn instant(&self) -> Result<DateTime<Utc>, ApiError> {
        let at = match &self.timestamp {
            Value::String(text) => Some(time_of("timestamp", text)?),
            other => other.as_i64().and_then(DateTime::from_timestamp_millis),
        };
        at.filter(|at| (1..10_000).contains(&at.year()))
            .ok_or_else(|| ApiError::BadRequest("timestamp must be milliseconds since 1970 or ISO-8601".to_owned()))
    }
}

/// A record on the wire.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RecordRow<'a> {
    offset: i64,
    transaction_id: &'a str,
    payload: Option<Cow<'a, RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers: Option<Cow<'a, RawValue>>,
    ts: String,
}

impl<'a> From<&'a Record> for RecordRow<'a> {
    fn from(record: &'a Record) -> RecordRow<'a> {
        RecordRow {
            offset: record.offset.0,
            transaction_id: &record.frame.transaction_id,
            payload: record.frame.payload.as_deref().and_then(raw_json),
            headers: record.frame.headers.as_ref().and_then(|headers| raw_json(headers.as_bytes())),
            ts: timestamp(record.created_at),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EntryRow<'a> {
    queue: &'a str,
    partition: &'a str,
    records: Vec<RecordRow<'a>>,
    high_watermark: i64,
    log_start_offset: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'static str>,
}

#[derive(Serialize)]
struct Entries<'a> {
    entries: Vec<EntryRow<'a>>,
}

/// `POST /api/v1/fetch`.
pub async fn fetch(
    State(state): State<AppState>,
    caller: Caller,
    credential: Credential,
    sent: CommandBody,
) -> Result<Response, ApiError> {
    /// What an entry takes while it waits, beside its names.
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
    let (fetched, held) = state.broker()?.log_readers().fetch(&fetch).await?;
    let rows = fetch.entries.iter().zip(&fetched).map(|(entry, one)| EntryRow {
        queue: entry.names.0,
        partition: entry.names.1,
        records: one.records.iter().map(RecordRow::from).collect(),
        high_watermark: one.ends.end.0,
        log_start_offset: one.ends.start.0,
        error: if one.ends.queue.is_none() {
            Some(UNKNOWN)
        } else {
            (!one.is_in_range).then_some("OFFSET_OUT_OF_RANGE")
        },
    });
    answer(&Entries { entries: rows.collect() }, held)
}

/// `POST /api/v1/fetch/offsets`.
pub async fn offsets(State(state): State<AppState>, caller: Caller, body: CommandBody) -> Result<Response, ApiError> {
    let body = Body::read(&body)?;
    let names: Vec<_> = body.entries.iter().map(Entry::names).collect();
    let instants = body.entries.iter().map(Entry::instant).collect::<Result<Vec<_>, _>>()?;
    let found = state.broker()?.log_readers().offsets(caller.tenant, &names, &instants).await?;
    let rows = names.iter().zip(found).map(|((queue, partition), (ends, first))| {
        let mut row = json!({"queue": queue, "partition": partition, "offset": first.map(|(offset, _)| offset.0),
                             "ts": first.map(|(_, at)| timestamp(at)), "highWatermark": ends.end.0, "logStartOffset": ends.start.0});
        if ends.queue.is_none() {
            row["error"] = UNKNOWN.into();
        }
        row
    });
    Ok(Json(json!({"entries": rows.collect::<Vec<_>>()})).into_response())
}

fn fetch_shape() -> Value {
    let entry = json!({"queue": text("Queue name"), "partition": text("Partition name; default `Default`"), "offset": integer("Offset of the first message to return"),
                       "maxBytes": integer("Maximum payload bytes for this entry; default 1 MiB, at most 8 MiB")});
    object(
        &["entries"],
        json!({"entries": array(object(&["queue"], entry)), "maxWaitMs": integer("Maximum time to wait for messages, in milliseconds; default 0, at most 30000"),
               "minBytes": integer("Stop waiting once this many payload bytes are available; default 1"), "maxBytes": integer("Maximum payload bytes for all entries together")}),
    )
}

fn offsets_shape() -> Value {
    let entry = json!({"queue": text("Queue name"), "partition": text("Partition name; default `Default`"),
                       "timestamp": text("An ISO 8601 timestamp, or a number of milliseconds since the Unix epoch")});
    object(&["entries"], json!({"entries": array(object(&["queue", "timestamp"], entry))}))
}
