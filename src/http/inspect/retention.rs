//! `GET /api/v1/analytics/retention`.

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::broker::retention::report::{HistoryKey, HistoryQuery, HistorySums};
use crate::http::error::ApiError;
use crate::http::inspect::window::{label, time_range, window};
use crate::http::request::caller::Caller;
use crate::http::request::extract::Query;
use crate::http::routes::parameters::{GROUP_BY, QUEUE, WINDOW};
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] =
    &[route!(get "/api/v1/analytics/retention" ReadOnly Tenant "Get the number of messages deleted by retention over time" => report)
        .query(&[&[QUEUE, GROUP_BY], WINDOW])];

/// What was deleted by which rule, in buckets of time and by label.
pub async fn report(State(state): State<AppState>, caller: Caller, query: Query) -> Result<Response, ApiError> {
    let key = match query.text("groupBy") {
        None => HistoryKey::All,
        Some("queue") => HistoryKey::Queue,
        Some("namespace") => HistoryKey::Namespace,
        Some("task") => HistoryKey::Task,
        Some(_) => return Err(ApiError::BadRequest("bad groupBy".into())),
    };
    let window = window(&query)?;
    let queue = query.name("queue")?.map(str::to_owned);
    let asked =
        HistoryQuery { tenant: caller.tenant, from: window.from, to: window.to, minutes: window.minutes, queue };
    let report = state.broker()?.retention().report(&asked, key).await?;
    let mut totals = HistorySums { messages: [0; 3], events: 0 };
    for (_, sums) in &report.buckets {
        totals.events += sums.events;
        totals.messages.iter_mut().zip(sums.messages).for_each(|(total, messages)| *total += messages);
    }
    let series: Vec<Value> =
        report.buckets.iter().map(|(at, sums)| with(json!({ "bucket": label(*at) }), sums)).collect();
    let mut body = json!({
        "timeRange": time_range(&window),
        "bucketMinutes": window.minutes,
        "series": series,
        "totals": with(json!({}), &totals),
    });
    if key != HistoryKey::All {
        let row =
            |(key, queues, sums): &(String, i64, HistorySums)| with(json!({ "key": key, "queues": queues }), sums);
        body["rows"] = report.keys.iter().map(row).collect();
    }
    Ok(Json(body).into_response())
}

fn with(mut row: Value, sums: &HistorySums) -> Value {
    let [completed, aged, evicted] = sums.messages;
    row["retentionMsgs"] = aged.into();
    row["completedRetentionMsgs"] = completed.into();
    row["evictionMsgs"] = evicted.into();
    row["totalMsgs"] = (completed + aged + evicted).into();
    row["eventCount"] = sums.events.into();
    row
}
