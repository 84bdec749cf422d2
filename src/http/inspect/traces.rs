//! Routes with which applications attach trace events to messages, and list them. Request fields are camelCase, but the
//! fields of listed events are snake_case.

use axum::Json;
use axum::extract::{Path, RawQuery};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::broker::reports::inspect::traces::{TraceEvent, TraceRow};
use crate::http::error::{ApiError, ApiResult, ERROR};
use crate::http::inspect::status::{Pagination, pagination, paging};
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_count, check_name};
use crate::http::routes::parameters::PAGING;
use crate::http::routes::{ABSENT, ResponseSpec, Route, route};
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::schema::{ANY, FALSE, Schema, TEXT, TRUE, array, component, fields_of, optional, required};
use crate::http::state::AppState;
use crate::ids::QUEUE_MODE_GROUP;

pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/traces" ReadWrite Tenant "Record a trace event for a message" => record)
        .routine()
        .body(REQUEST)
        .responses(&[ResponseSpec::new("201", "The event was stored").of(TraceRecorded::SCHEMA), ABSENT])
        .errors(TRACE_ERROR),
    route!(get "/api/v1/traces/names" ReadOnly Tenant "List trace names" => names)
        .query(&[PAGING])
        .returns(TraceNames::SCHEMA),
    route!(get "/api/v1/traces/by-name/{name}" ReadOnly Tenant "List the trace events with a given name" => by_name)
        .query(&[PAGING])
        .returns(TracePage::SCHEMA),
    route!(get "/api/v1/traces/{partition}/{transaction}" ReadOnly Tenant "List the trace events of a message" => of_message)
        .returns(Traces::SCHEMA),
];

const REQUEST: Schema = component(
    "TraceRequest",
    "An event to attach to a message.",
    &[
        required("transactionId", TEXT, "From the pop response"),
        required("partitionId", TEXT, "From the pop response"),
        required("data", ANY, "Any JSON value but null"),
        optional("consumerGroup", TEXT, ""),
        optional("eventType", TEXT, "Default `info`"),
        optional("traceNames", array(&TEXT), "Up to 64 names under which the event is listed"),
    ],
);

const TRACE_ERROR: Schema =
    component("TraceError", "An event that was not stored.", &[fields_of(ERROR), optional("success", FALSE, "")]);

models! {
    Serialize, "snake_case";

    /// The event was stored.
    struct TraceRecorded {
        success: bool = TRUE,
        #[serde(rename = "traceId")]
        trace_id: Uuid,
    }

    /// An event of a message. The optional fields appear only in a listing by name.
    struct Trace<'a> {
        id: Uuid,
        #[serde(skip_serializing_if = "Option::is_none")]
        transaction_id: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        partition_id: Option<Uuid>,
        #[serde(skip_serializing_if = "Option::is_none")]
        queue_name: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        partition_name: Option<&'a str>,
        event_type: &'a str,
        data: Option<&'a RawValue>,
        consumer_group: &'a str,
        worker_id: &'a str,
        created_at: Time,
        trace_names: &'a [String],
        #[serde(skip_serializing_if = "Option::is_none")]
        message_payload: Option<()>,
    }

    /// The events of a message.
    struct Traces<'a> {
        traces: Vec<Trace<'a>>,
        /// Present if the list ended at the size limit.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        truncated: bool,
    }

    /// One page of the events with a name.
    struct TracePage<'a> {
        traces: Vec<Trace<'a>>,
        total: i64,
        pagination: Pagination,
        /// Present if the page ended at the size limit.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        truncated: bool,
    }

    /// One page of the trace names in use.
    struct TraceNames {
        trace_names: Vec<TraceName>,
        total: i64,
        pagination: Pagination,
    }

    /// A trace name and its use.
    struct TraceName {
        trace_name: String,
        trace_count: i64,
        message_count: i64,
        last_seen: Time,
    }
}

const LIMIT_DEFAULT: i64 = 100;
const NAMES_LIMIT_DEFAULT: i64 = 50;
const LIMIT_MAX: i64 = 1_000;
/// The maximum number of `traceNames` on one trace event.
const NAMES_MAX: usize = 64;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Body<'a> {
    transaction_id: Option<String>,
    partition_id: Option<String>,
    #[serde(borrow)]
    data: Option<&'a RawValue>,
    consumer_group: Option<String>,
    event_type: Option<String>,
    trace_names: Value,
}

pub async fn record(state: AppState, caller: Caller, body: CommandBody) -> ApiResult {
    let body: Body<'_> = serde_json::from_slice(&body).map_err(ApiError::bad_body)?;
    let refuse = |text: &str| ApiError::BadRequest(text.to_owned());
    let given = |text: Option<String>| text.filter(|text| !text.is_empty());
    let (Some(transaction_id), Some(partition)) = (given(body.transaction_id), given(body.partition_id)) else {
        return Err(refuse("transactionId and partitionId are required"));
    };
    let data = body.data.ok_or_else(|| refuse("data is required"))?;
    let partition: Uuid = partition
        .parse()
        .map_err(|_| ApiError::BadRequest(format!("partitionId is not a valid UUID: {partition:?}")))?;
    check_name("transactionId", &transaction_id)?;
    let group = body.consumer_group.unwrap_or_else(|| QUEUE_MODE_GROUP.to_owned());
    let event_type = body.event_type.unwrap_or_else(|| "info".to_owned());
    check_name("consumerGroup", &group)?;
    check_name("eventType", &event_type)?;
    let names = match body.trace_names {
        Value::String(name) => vec![name],
        Value::Array(names) => names.into_iter().filter_map(|n| n.as_str().map(str::to_owned)).collect(),
        _ => Vec::new(),
    };
    check_count("traceNames", names.len(), NAMES_MAX)?;
    names.iter().try_for_each(|name| check_name("traceNames", name))?;
    if !state.broker()?.owns(caller.tenant, partition).await {
        let missing = json!({"success": false, "error": "Message not found"});
        return Ok((StatusCode::NOT_FOUND, Json(missing)).into_response());
    }
    let event = TraceEvent {
        tenant: caller.tenant,
        partition,
        transaction_id,
        group,
        event_type,
        data: data.get().to_owned(),
        names,
    };
    state.broker()?.limits().disk().admit_state()?;
    let id = state.broker()?.inspection().record_trace(event).await?;
    Ok((StatusCode::CREATED, reply(&TraceRecorded { success: true, trace_id: id })).into_response())
}

impl<'a> Trace<'a> {
    fn new(trace: &'a TraceRow) -> Trace<'a> {
        Trace {
            id: trace.id,
            transaction_id: None,
            partition_id: None,
            queue_name: None,
            partition_name: None,
            event_type: &trace.event_type,
            data: serde_json::from_str(&trace.data).ok(),
            consumer_group: &trace.group,
            worker_id: &trace.worker,
            created_at: Time::millis(trace.created_at),
            trace_names: &trace.names,
            message_payload: None,
        }
    }

    /// Like [`Trace::new`], but also identifies the event's message, for lists that mix the events of many messages.
    fn addressed(trace: &'a TraceRow) -> Trace<'a> {
        Trace {
            transaction_id: Some(&trace.transaction_id),
            partition_id: Some(trace.partition),
            queue_name: trace.queue_name.as_deref(),
            partition_name: trace.partition_name.as_deref(),
            message_payload: Some(()),
            ..Trace::new(trace)
        }
    }
}

pub async fn of_message(
    state: AppState,
    caller: Caller,
    Path((partition, transaction)): Path<(String, String)>,
) -> ApiResult {
    let traces = match partition.parse() {
        Ok(partition) if !transaction.contains('\0') => {
            state.broker()?.inspection().traces_of(caller.tenant, partition, &transaction).await?
        }
        _ => Vec::new(),
    };
    let rows: Vec<Trace<'_>> = traces.iter().map(Trace::new).collect();
    Ok(reply(&Traces { traces: rows, truncated: is_truncated(&traces) }))
}

/// Whether the response size limit cut off the list `traces`, so that more trace events exist.
fn is_truncated(traces: &[TraceRow]) -> bool {
    traces.last().is_some_and(|last| last.has_next)
}

pub async fn by_name(state: AppState, caller: Caller, Path(name): Path<String>, RawQuery(raw): RawQuery) -> ApiResult {
    check_name("traceName", &name)?;
    let (limit, offset) = paging(&Query::parse(raw.as_deref())?, LIMIT_DEFAULT, LIMIT_MAX)?;
    let (traces, total) = state.broker()?.inspection().traces_named(caller.tenant, &name, limit, offset).await?;
    let (rows, truncated) = (traces.iter().map(Trace::addressed).collect(), is_truncated(&traces));
    Ok(reply(&TracePage { traces: rows, total, pagination: pagination(limit, offset), truncated }))
}

pub async fn names(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let (limit, offset) = paging(&query, NAMES_LIMIT_DEFAULT, LIMIT_MAX)?;
    let (names, total) = state.broker()?.inspection().trace_names(caller.tenant, limit, offset).await?;
    let rows = names.into_iter().map(|name| TraceName {
        trace_name: name.name,
        trace_count: name.traces,
        message_count: name.messages,
        last_seen: Time::millis(name.last_seen),
    });
    Ok(reply(&TraceNames { trace_names: rows.collect(), total, pagination: pagination(limit, offset) }))
}
