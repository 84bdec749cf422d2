//! `POST /api/v1/partitions/changed`, which lists the partitions of queues by name or by the time of their last write.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chrono::{DateTime, Utc};
use serde::Deserialize;
use serde_json::json;
use uuid::Uuid;

use crate::broker::reports::inspect::{After, ChangedPartition, Inspection};
use crate::http::error::{ApiError, ApiResult};
use crate::http::json::json_bytes;
use crate::http::json::{self, timestamp, with_whole_numbers};
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{check_count, check_name, time_of};
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, Time, encode, models};
use crate::http::schema::{BOOLEAN, INTEGER, Schema, TEXT, TIME, array, component, one_of, optional, required, words};
use crate::http::state::AppState;
use crate::input::time::is_storable;

pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/partitions/changed" ReadOnly Tenant "List partitions written since a given time" => changed)
        .routine()
        .body(REQUEST)
        .returns(RESPONSE),
];

const ENTRY: Schema = component(
    "ChangedPartitionsQuery",
    "A queue whose partitions to list.",
    &[
        required("queue", TEXT, ""),
        optional(
            "since",
            TIME,
            "List the partitions written since this time, in the order of their last write. By default, list all partitions by name",
        ),
        optional("after", TEXT, "Pass `next` from the previous response"),
        optional("limit", INTEGER, "Maximum number of partitions; default and maximum 1000"),
    ],
);

const REQUEST: Schema = component(
    "ChangedPartitionsRequest",
    "Up to 1024 queues whose partitions to list.",
    &[optional("entries", array(&ENTRY), "")],
);

const RESPONSE: Schema = component(
    "ChangedPartitionsResponse",
    "One entry per entry of the request.",
    &[
        required("safeTime", TIME, "Pass this as `since` in the next round, so that no write is missed"),
        required(
            "safeTimeDegraded",
            BOOLEAN,
            "Whether the broker could not see PostgreSQL's open transactions and had to estimate `safeTime`",
        ),
        required(
            "entries",
            array(&one_of(
                "ChangedPartitionsEntry",
                "The partitions of a queue, or an error.",
                &[PartitionChanges::SCHEMA, PartitionChangesError::SCHEMA],
            )),
            "",
        ),
    ],
);

models! {
    Serialize, "camelCase";

    /// One page of the partitions of a queue.
    struct PartitionChanges<'a> {
        queue: &'a str,
        partitions: Vec<PartitionChange<'a>>,
        /// Pass this as `after` to get the next page.
        next: Option<String>,
    }

    /// A partition, its range of offsets and its last write.
    struct PartitionChange<'a> {
        name: &'a str,
        id: Uuid,
        last_offset: i64,
        log_start: i64,
        last_write_at: Time,
    }

    /// A queue whose partitions cannot be listed.
    struct PartitionChangesError<'a> {
        queue: &'a str,
        error: &'a str = words(&["BAD_CURSOR", "UNKNOWN_TOPIC_OR_PARTITION"]),
    }
}

const ENTRIES_MAX: usize = 1024;
const LIMIT_MAX: i64 = 1000;
/// Once the response exceeds this size, each remaining queue gets only one partition and a token for its next page.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

#[derive(Deserialize)]
struct Body {
    #[serde(default)]
    entries: Option<Vec<Entry>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    queue: String,
    since: Option<String>,
    after: Option<String>,
    limit: Option<i64>,
}

pub async fn changed(state: AppState, caller: Caller, mut sent: CommandBody) -> ApiResult {
    let body: Body = serde_json::from_slice(&with_whole_numbers(&sent)).map_err(ApiError::bad_body)?;
    let entries = body.entries.unwrap_or_default();
    check_count("entries", entries.len(), ENTRIES_MAX)?;
    let mut queries = Vec::with_capacity(entries.len());
    for entry in entries {
        if entry.queue.is_empty() {
            return Err(ApiError::BadRequest("queue is required in every entry".into()));
        }
        check_name("queue", &entry.queue)?;
        let since =
            entry.since.as_deref().filter(|text| !text.is_empty()).map(|text| time_of("since", text)).transpose()?;
        queries.push((entry, since));
    }
    // Give back the memory that was reserved for parsing the body, except for what the parsed entries need.
    sent.held.shrink(2 * sent.bytes.len());
    let inspection = state.broker()?.inspection();
    let safe = inspection.safe_time().await?;
    let bytes_max = state.memory.response_bytes_max(RESPONSE_BYTES_MAX);
    let mut out = b"{\"safeTime\":".to_vec();
    json::string(&mut out, &timestamp(safe.at));
    out.extend_from_slice(format!(",\"safeTimeDegraded\":{},\"entries\":[", safe.is_degraded).as_bytes());
    for (nth, (mut entry, since)) in queries.into_iter().enumerate() {
        if nth > 0 {
            out.push(b',');
        }
        if out.len() > bytes_max {
            entry.limit = Some(1);
        }
        out.extend(entry_result(inspection, caller, entry, since).await?);
    }
    out.extend_from_slice(b"]}");
    Ok(json_bytes(out))
}

async fn entry_result(
    inspection: &Inspection,
    caller: Caller,
    entry: Entry,
    since: Option<DateTime<Utc>>,
) -> ApiResult<Vec<u8>> {
    let failed = |error: &str| encode(&PartitionChangesError { queue: &entry.queue, error });
    let limit = entry.limit.unwrap_or(LIMIT_MAX).clamp(1, LIMIT_MAX);
    let cursor = entry.after.as_deref().filter(|text| !text.is_empty());
    let after = cursor.and_then(read_cursor).filter(|after| matches!(after, After::Write(..)) == since.is_some());
    if cursor.is_some() && after.is_none() {
        return Ok(failed("BAD_CURSOR"));
    }
    let Some(page) = inspection.changed(caller.queue(&entry.queue), since, after.as_ref(), limit).await? else {
        return Ok(failed("UNKNOWN_TOPIC_OR_PARTITION"));
    };
    let is_full = page.len() as i64 == limit;
    let next = page.last().filter(|_| is_full).map(|last| write_cursor(last, since.is_some()));
    let partitions = page.iter().map(|p| PartitionChange {
        name: &p.name,
        id: inspection.ids().partition(p.id),
        last_offset: p.last_offset,
        log_start: p.log_start,
        last_write_at: Time::micros(p.last_write_at),
    });
    Ok(encode(&PartitionChanges { queue: &entry.queue, partitions: partitions.collect(), next }))
}

/// The content of a pagination token: the sort order (`w` for last write, `n` for name), then the write time (in
/// microseconds) and the name of the last partition on the previous page.
type Cursor = (char, i64, String);

fn write_cursor(last: &ChangedPartition, by_write: bool) -> String {
    let (order, at) = if by_write { ('w', last.last_write_at.timestamp_micros()) } else { ('n', 0) };
    let cursor: Cursor = (order, at, last.name.clone());
    URL_SAFE_NO_PAD.encode(json!(cursor).to_string())
}

fn read_cursor(text: &str) -> Option<After> {
    let (order, at, name): Cursor = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()?;
    match order {
        _ if name.contains('\0') => None,
        'n' => Some(After::Name(name)),
        'w' => Some(After::Write(DateTime::from_timestamp_micros(at).filter(is_storable)?, name)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_keeps_its_ordering_and_refuses_nonsense() {
        let at = DateTime::from_timestamp_micros(1_790_000_000_123_456).unwrap_or_default();
        let last =
            ChangedPartition { id: 1.into(), name: "a/\"b".into(), last_offset: 1, log_start: 0, last_write_at: at };
        assert_eq!(read_cursor(&write_cursor(&last, false)), Some(After::Name("a/\"b".into())));
        assert_eq!(read_cursor(&write_cursor(&last, true)), Some(After::Write(at, "a/\"b".into())));
        for text in ["x", "bm9uc2Vuc2U", &URL_SAFE_NO_PAD.encode("[\"z\",0,\"n\"]")] {
            assert_eq!(read_cursor(text), None, "{text}");
        }
    }
}
