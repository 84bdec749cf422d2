//! Analytics of queues; those by label are in `workload.rs`.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::broker::admin::dead_letters::causes::signature;
use crate::broker::inspect::QueueFilter;
use crate::broker::inspect::analytics::{QueuePoint, Window};
use crate::http::error::ApiError;
use crate::http::inspect::resources::queue_not_found;
use crate::http::inspect::status::paging;
use crate::http::inspect::window::{label, mean, per_second, round2, time_range, window};
use crate::http::json::{self, instant};
use crate::http::request::answer::json_bytes;
use crate::http::request::caller::Caller;
use crate::http::request::extract::Query;
use crate::http::routes::parameters::{FILTER, PAGING, QUEUE, QUEUE_REQUIRED, WINDOW};
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/analytics/queue-lag" ReadOnly Tenant "Get delivery lag per queue over time" => queue_lag)
        .query(&[&[QUEUE], WINDOW]),
    route!(get "/api/v1/analytics/queue-ops" ReadOnly Tenant "Get push, pop and ack counts per queue over time" => queue_ops)
        .query(&[&[QUEUE], WINDOW]),
    route!(get "/api/v1/analytics/queue-parked-replicas" ReadOnly Tenant "Get the number of long-polling pops per queue and broker over time" => parked_replicas)
    .query(&[&[QUEUE], WINDOW]),
    route!(get "/api/v1/analytics/dlq-signatures" ReadOnly Tenant "Summarize the newest dead letters by error pattern" => dlq_signatures)
    .query(&[&[QUEUE_REQUIRED], PAGING]),
    route!(get "/api/v1/analytics/partition-liveness" ReadOnly Tenant "Count the recently written partitions of each queue" => partition_liveness)
    .query(&[FILTER, PAGING]),
];

const SIGNATURES_TOP: usize = 8;

fn queue_filter(caller: Caller, query: &Query) -> Result<QueueFilter, ApiError> {
    Ok(QueueFilter { tenant: caller.tenant, queue: query.name("queue")?.map(str::to_owned), ..QueueFilter::default() })
}

/// `GET /api/v1/analytics/queue-lag`: a bare array, newest bucket first, then by name.
pub async fn queue_lag(State(state): State<AppState>, caller: Caller, query: Query) -> Result<Response, ApiError> {
    let window = window(&query)?;
    let mut points = state.broker()?.inspection().queue_points(&window, &queue_filter(caller, &query)?).await?;
    points.sort_by(|a, b| b.bucket.cmp(&a.bucket).then_with(|| a.queue_name.cmp(&b.queue_name)));
    let row = |p: &QueuePoint| {
        json!({
            "queueName": p.queue_name,
            "popCount": p.pop_messages,
            "avgLagMs": mean(p.lag_ms_sum, p.lag_count),
            "maxLagMs": (p.lag_count > 0).then_some(p.lag_ms_max),
            "bucketMinutes": window.minutes,
            "bucketTime": label(p.bucket),
        })
    };
    Ok(json_bytes(json::rows(points.iter().map(row))))
}

/// `GET /api/v1/analytics/queue-ops`.
pub async fn queue_ops(State(state): State<AppState>, caller: Caller, query: Query) -> Result<Response, ApiError> {
    let window = window(&query)?;
    let inspection = state.broker()?.inspection();
    let points = inspection.queue_points(&window, &queue_filter(caller, &query)?).await?;
    let counts: BTreeMap<String, i64> = if points.is_empty() {
        BTreeMap::new()
    } else {
        let queues = inspection.queues(&queue_filter(caller, &query)?, true, i64::MAX, 0).await?;
        queues.into_iter().map(|queue| (queue.name, queue.partitions)).collect()
    };
    let names: BTreeSet<&str> = points.iter().map(|p| p.queue_name.as_str()).collect();
    let series = points.iter().map(|p| {
        let mut point = operations(p, &window);
        point["partitionCount"] = counts.get(&p.queue_name).copied().into();
        point
    });
    let envelope =
        json!({"timeRange": time_range(&window), "bucketMinutes": window.minutes, "series": [], "queues": names});
    Ok(json_bytes(json::listing(&envelope, "series", series)))
}

fn operations(p: &QueuePoint, window: &Window) -> Value {
    json!({
        "bucket": label(p.bucket),
        "queueName": p.queue_name,
        "pushRequests": p.push_requests,
        "pushMessages": p.push_messages,
        "popMessages": p.pop_messages,
        "popEmpty": p.pop_empty,
        "ackRequests": p.ack_requests,
        "ackSuccess": p.ack_success,
        "ackFailed": p.ack_failed,
        "transactions": p.transactions,
        "partitionsCreated": p.partitions_created,
        "partitionsDeleted": p.partitions_deleted,
        "partitionCount": null,
        "avgLagMs": mean(p.lag_ms_sum, p.lag_count),
        "maxLagMs": (p.lag_count > 0).then_some(p.lag_ms_max),
        "pushPerSecond": per_second(p.push_messages, window),
        "popPerSecond": per_second(p.pop_messages, window),
        "ackPerSecond": per_second(p.ack_success + p.ack_failed, window),
        "emptyPerSecond": per_second(p.pop_empty, window),
        "parkedCount": round2(p.parked),
    })
}

/// `GET /api/v1/analytics/queue-parked-replicas`.
pub async fn parked_replicas(
    State(state): State<AppState>,
    caller: Caller,
    query: Query,
) -> Result<Response, ApiError> {
    let window = window(&query)?;
    let points = state.broker()?.inspection().parked_points(caller.tenant, &window, query.name("queue")?).await?;
    let replicas: BTreeSet<&str> = points.iter().map(|p| p.broker.as_str()).collect();
    let replicas: Vec<Value> = replicas.into_iter().map(|name| json!({"hostname": name, "workerId": 0})).collect();
    let series = points.iter().map(|p| {
        json!({
            "bucket": label(p.bucket),
            "queueName": p.queue_name,
            "hostname": p.broker,
            "workerId": 0,
            "parkedCount": round2(p.parked),
        })
    });
    let envelope =
        json!({"timeRange": time_range(&window), "bucketMinutes": window.minutes, "series": [], "replicas": replicas});
    Ok(json_bytes(json::listing(&envelope, "series", series)))
}

/// `GET /api/v1/analytics/dlq-signatures`.
pub async fn dlq_signatures(State(state): State<AppState>, caller: Caller, query: Query) -> Result<Response, ApiError> {
    let (limit, _) = paging(&query, 200, 1_000)?;
    let Some(queue) = query.name("queue")? else { return Err(ApiError::BadRequest("queue required".into())) };
    let found = state.broker()?.inspection().letter_samples(caller.queue(queue), limit).await?;
    let Some((samples, rows_now)) = found else { return Ok(queue_not_found()) };
    let (mut texts, mut days) = (BTreeMap::<String, usize>::new(), BTreeMap::<String, usize>::new());
    for sample in &samples {
        *texts.entry(signature(&sample.reason)).or_default() += 1;
        *days.entry(sample.failed_at.format("%Y-%m-%d").to_string()).or_default() += 1;
    }
    let mut signatures: Vec<(String, usize)> = texts.into_iter().collect();
    signatures.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    signatures.truncate(SIGNATURES_TOP);
    let share = |n: usize| round2(n as f64 / samples.len().max(1) as f64);
    let bytes: i64 = samples.iter().map(|sample| i64::from(sample.bytes)).sum();
    let retries: BTreeSet<i32> = samples.iter().map(|sample| sample.retry_count).collect();
    let groups: BTreeSet<&str> = samples.iter().map(|sample| sample.group_name.as_str()).collect();
    let signatures: Vec<Value> =
        signatures.into_iter().map(|(text, n)| json!({"text": text, "n": n, "share": share(n)})).collect();
    let by_day: Vec<Value> = days.into_iter().map(|(day, n)| json!({"day": day, "n": n})).collect();
    Ok(Json(json!({
        "queue": queue,
        "rowsNow": rows_now,
        "sample": samples.len(),
        "retryCounts": retries,
        "groups": groups,
        "oldest": samples.last().map(|sample| instant(sample.failed_at)),
        "newest": samples.first().map(|sample| instant(sample.failed_at)),
        "avgBytes": bytes.checked_div(samples.len() as i64).unwrap_or(0),
        "signatures": signatures,
        "byDay": by_day,
    }))
    .into_response())
}

/// `GET /api/v1/analytics/partition-liveness`. An explicit empty label selects queues that have none.
pub async fn partition_liveness(
    State(state): State<AppState>,
    caller: Caller,
    query: Query,
) -> Result<Response, ApiError> {
    let (limit, _) = paging(&query, 20, 200)?;
    let label =
        |key: &str| Ok::<_, ApiError>(query.name(key)?.map(str::to_owned).or(query.given(key).then(String::new)));
    let filter = QueueFilter { namespace: label("namespace")?, task: label("task")?, ..queue_filter(caller, &query)? };
    let rows = state.broker()?.inspection().liveness(&filter, limit).await?;
    let rows: Vec<Value> = rows
        .into_iter()
        .map(|row| {
            json!({
                "queue": row.queue,
                "namespace": row.namespace,
                "task": row.task,
                "partitions": row.partitions,
                "live1h": row.live_1h,
                "live24h": row.live_24h,
                "live7d": row.live_7d,
                "created24h": row.created_24h,
                "oldestWriteAt": row.oldest_write_at.map(instant),
                "newestWriteAt": row.newest_write_at.map(instant),
                "pending": row.pending,
            })
        })
        .collect();
    Ok(Json(json!({"capturedAt": instant(chrono::Utc::now()), "rows": rows})).into_response())
}
