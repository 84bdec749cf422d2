//! `GET /api/v1/tail`, which streams a queue's new messages as JSON Lines. See `docs/reference/protocol/reads.md`.

use std::time::{Duration, Instant};

use axum::body::Body;
use axum::response::IntoResponse;
use bytes::Bytes;
use chrono::Utc;
use futures_util::stream;
use serde_json::json;
use uuid::Uuid;

use super::fetch::LogRecord;
use crate::broker::concurrency::memory::Held;
use crate::broker::reports::inspect::log::{LocatedRecords, WrittenFilter};
use crate::http::error::{ApiError, ApiResult, ERROR};
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::{Query, instant_of};
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::{ResponseSpec, Route, route};
use crate::http::schema::models::{Described, models};
use crate::http::schema::one_of;
use crate::http::state::AppState;
use crate::ids::IdSpace;
use crate::input::duration::Unit;

pub const ROUTES: &[Route] =
    &[route!(get "/api/v1/tail" ReadOnly Tenant "Stream a queue's messages without consuming them" => tail)
        .query(&[&[
            Parameter::new("queue", Kind::Text, "Queue name").required(),
            Parameter::new("partition", Kind::Text, "Filter by partition name"),
            Parameter::new("from", Kind::Instant, "Start with messages committed at or after this time; default now"),
            Parameter::new(
                "followSeconds",
                Kind::Integer,
                "How many seconds to keep streaming new messages; default 0",
            ),
        ]])
        .responses(&[LINES])];

const LINES: ResponseSpec = ResponseSpec::new("200", "One line of JSON per message, and empty lines while there are none. If the stream ends early, its last line is an error")
    .of(one_of("TailLine", "One line of the stream.", &[TailMessage::SCHEMA, ERROR]))
    .typed("application/x-ndjson");

models! {
    Serialize, "camelCase";

    /// A stored message and its partition.
    struct TailMessage<'a> {
        partition: &'a str,
        partition_id: Uuid,
        #[serde(flatten)]
        record: LogRecord<'a>,
    }
}

/// Streams a queue's messages without consuming them. It reads only as fast as the client does, so nothing piles up.
pub async fn tail(state: AppState, caller: Caller, credential: Credential, query: Query) -> ApiResult {
    let queue = query.name("queue")?.ok_or_else(|| ApiError::BadRequest("queue is required".to_owned()))?;
    let written = WrittenFilter {
        tenant: caller.tenant,
        queue: Some(queue.to_owned()),
        partition: query.name("partition")?.map(str::to_owned),
        since: instant_of(&query, "from")?.unwrap_or_else(Utc::now),
    };
    let seconds = query.duration("followSeconds", Unit::Seconds)?.unwrap_or(0).clamp(0, i32::MAX.into()).unsigned_abs();
    let tail = state.broker()?.log_readers().tail(written, Duration::from_secs(seconds)).await?;
    let (ids, begun, allowed) = (state.broker()?.ids(), Instant::now(), credential.time_left());
    let chunks = stream::unfold(Some(tail), move |tail| {
        let spool = state.spool.clone();
        async move {
            let mut tail = tail?;
            let next = tail.next().await;
            let why = match spool.fences().check(caller.tenant).and(next).transpose()? {
                Ok(_) if begun.elapsed() > allowed => "the token has expired".to_owned(),
                Ok((records, held)) => return Some((lines(&records, held, ids), Some(tail))),
                Err(error) => error.to_string(),
            };
            Some((Ok(format!("{}\n", json!({ "error": why })).into()), None))
        }
    });
    let headers =
        [("content-type", "application/x-ndjson"), ("cache-control", "no-store"), ("x-accel-buffering", "no")];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// Encodes messages as JSON Lines. If there are none, it returns an empty line as a heartbeat, which keeps proxies from
/// timing out and reveals a disconnected client.
fn lines(records: &LocatedRecords, held: Option<Held>, ids: IdSpace) -> serde_json::Result<Bytes> {
    let Some(held) = held else { return Ok(Bytes::from_static(b"\n")) };
    let mut out = Vec::new();
    for (place, record) in records {
        let line = TailMessage {
            partition: &place.partition_name,
            partition_id: ids.partition(place.partition),
            record: record.into(),
        };
        // A payload may be pretty-printed JSON. Remove its line breaks, so that each message takes exactly one line.
        out.extend(serde_json::to_vec(&line)?.into_iter().filter(|byte| !b"\r\n".contains(byte)));
        out.push(b'\n');
    }
    Ok(held.keep(out))
}
