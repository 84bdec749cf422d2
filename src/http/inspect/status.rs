//! `/api/v1/status/…` and `POST /api/v1/stats/refresh`.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::broker::inspect::{PartitionDetail, QueueDetail, QueueFilter, QueueSummary, Totals};
use crate::http::error::ApiError;
use crate::http::inspect::resources::{counts, queue_not_found};
use crate::http::inspect::window::{label, range};
use crate::http::json::{self, instant};
use crate::http::request::answer::json_bytes;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name};
use crate::http::routes::parameters::{FILTER, Kind, PAGING, Parameter, WINDOW};
use crate::http::routes::{Route, route};
use crate::http::state::AppState;
use crate::ids::IdSpace;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/status/queues" ReadOnly Tenant "List queues with their message counts, one page at a time" => queues)
        .query(&[FILTER, PAGING]),
    route!(get "/api/v1/status/queues/{queue}" ReadOnly Tenant "Get a queue with its partitions and cursors" => queue),
    route!(get "/api/v1/status/analytics" ReadOnly Tenant "Count stored messages by the time they were committed" => analytics).query(&[
        FILTER,
        WINDOW,
        &[INTERVAL],
    ]),
    route!(post "/api/v1/stats/refresh" Admin Cell "Refresh the cached queue statistics" => refresh),
];

const LIMIT_DEFAULT: i64 = 100;
/// Most queues of one page.
const LIMIT_MAX: i64 = 10_000;

/// The exact filters that several routes share.
pub fn filter(caller: Caller, query: &Query) -> Result<QueueFilter, ApiError> {
    let name = |key| Ok::<_, ApiError>(query.name(key)?.map(str::to_owned));
    Ok(QueueFilter { tenant: caller.tenant, queue: name("queue")?, namespace: name("namespace")?, task: name("task")? })
}

/// `limit` and `offset`.
pub fn paging(query: &Query, default: i64, max: i64) -> Result<(i64, i64), ApiError> {
    let number = |key: &str, default: i64, max: i64| match query.text(key) {
        None => Ok(default),
        Some(_) => match query.integer(key)? {
            Some(n) if n < 0 => Err(ApiError::BadRequest(format!("{key} must not be negative, got {n}"))),
            Some(n) => Ok(n.min(max)),
            None => Ok(default),
        },
    };
    Ok((number("limit", default, max)?, number("offset", 0, i64::MAX)?))
}

fn queue_row(queue: &QueueSummary, ids: IdSpace) -> Value {
    let totals = Totals::from(queue);
    json!({
        "id": ids.queue(queue.id),
        "name": queue.name,
        "namespace": queue.namespace,
        "task": queue.task,
        "createdAt": instant(queue.created_at),
        "partitions": queue.partitions,
        "messages": {
            "total": totals.total,
            "pending": totals.pending,
            "processing": totals.processing,
            "completed": totals.completed,
            "deadLetter": totals.dead_letters,
        },
    })
}

/// `GET /api/v1/status/queues`.
pub async fn queues(State(state): State<AppState>, caller: Caller, query: Query) -> Result<Response, ApiError> {
    let (limit, offset) = paging(&query, LIMIT_DEFAULT, LIMIT_MAX)?;
    let inspection = state.broker()?.inspection();
    let queues = inspection.queues(&filter(caller, &query)?, false, limit, offset).await?;
    let ids = inspection.ids();
    let envelope = json!({"queues": [], "pagination": {"limit": limit, "offset": offset}});
    Ok(json_bytes(json::listing(&envelope, "queues", queues.iter().map(|queue| queue_row(queue, ids)))))
}

/// `GET /api/v1/status/queues/:queue`.
pub async fn queue(
    State(state): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    check_name("queue", &name)?;
    let inspection = state.broker()?.inspection();
    let Some(detail) = inspection.queue(caller.queue(&name)).await? else { return Ok(queue_not_found()) };
    let QueueDetail { queue, partitions, totals, .. } = detail;
    let ids = inspection.ids();
    let options = &queue.options;
    let partitions = partitions.iter().map(|partition| partition_row(partition, ids));
    let envelope = json!({
        "queue": {
            "id": ids.queue(queue.id),
            "name": queue.name,
            "namespace": options.namespace,
            "task": options.task,
            "priority": options.priority,
            "createdAt": instant(queue.created_at),
            "config": {
                "leaseTime": options.lease_time,
                "retryLimit": options.retry_limit,
                "retryDelay": options.retry_delay,
                "ttl": options.ttl,
                "priority": options.priority,
                "maxSize": options.max_size,
                "maxQueueSize": options.max_size,
            },
        },
        "partitions": [],
        "totals": counts(totals),
    });
    Ok(json_bytes(json::listing(&envelope, "partitions", partitions)))
}

fn partition_row(partition: &PartitionDetail, ids: IdSpace) -> Value {
    let stats = counts(partition.into());
    let mut messages = stats.clone();
    if let Some(messages) = messages.as_object_mut() {
        messages.remove("deadLetter");
    }
    json!({
        "id": ids.partition(partition.id),
        "name": partition.name,
        "createdAt": instant(partition.created_at),
        "messages": messages,
        "stats": stats,
        "cursor": {"totalConsumed": partition.consumed, "batchesConsumed": 0},
        "lastActivity": partition.last_lease_at.map(instant),
        "oldestMessage": partition.oldest_at.map(instant),
        "newestMessage": partition.newest_at.map(instant),
    })
}

/// `POST /api/v1/stats/refresh`. Any body, or none.
pub async fn refresh(State(state): State<AppState>) -> Result<Response, ApiError> {
    let (done, overview) = state.broker()?.inspection().refresh().await?;
    Ok(Json(json!({
        "engine": "segments",
        "segPartitions": overview.partitions,
        "queuesUpdated": done.queues,
        "namespaces": overview.namespaces,
        "tasks": overview.tasks,
        "elapsedMs": done.elapsed_ms,
    }))
    .into_response())
}

/// `GET /api/v1/status/analytics`.
pub async fn analytics(State(state): State<AppState>, caller: Caller, query: Query) -> Result<Response, ApiError> {
    let (from, to) = range(&query, chrono::Duration::hours(24))?;
    let asked = query.text("interval");
    let interval = ["minute", "day"].into_iter().find(|known| asked == Some(known)).unwrap_or("hour");
    let points = state.broker()?.inspection().messages_by_age(&filter(caller, &query)?, (from, to), interval).await?;
    let points = points.into_iter().map(|(at, messages)| json!({"timestamp": label(at), "messages": messages}));
    let envelope = json!({"dataPoints": [], "interval": interval, "from": instant(from), "to": instant(to)});
    Ok(json_bytes(json::listing(&envelope, "dataPoints", points)))
}

const INTERVAL: Parameter =
    Parameter::new("interval", Kind::OneOf(&["minute", "hour", "day"]), "Length of each time bucket; default `hour`");
