//! Routes that report the message counts of queues and partitions, and refresh the cached counts.

use axum::extract::Path;
use uuid::Uuid;

use crate::broker::catalog::queues::Queue;
use crate::broker::reports::inspect::{PartitionDetail, QueueDetail, QueueFilter, QueueSummary, Totals};
use crate::http::error::{ApiError, ApiResult};
use crate::http::inspect::resources::{MessageCounts, counts, queue_not_found};
use crate::http::inspect::window::range;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name};
use crate::http::routes::parameters::{FILTER, Kind, PAGING, Parameter, WINDOW};
use crate::http::routes::{ABSENT, Route, route};
use crate::http::schema::models::{Described, Rows, Time, models, reply};
use crate::http::schema::words;
use crate::http::state::AppState;
use crate::ids::IdSpace;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/status/queues" ReadOnly Tenant "List queues with their message counts, one page at a time" => queues)
        .query(&[FILTER, PAGING, &[Parameter::new("lag", Kind::Boolean, "Include `maxTimeLag`; default false")]])
        .returns(QueueStatusPage::SCHEMA),
    route!(get "/api/v1/status/queues/{queue}" ReadOnly Tenant "Get a queue with its partitions and cursors" => queue)
        .returns(QueueStatus::SCHEMA)
        .responses(&[ABSENT]),
    route!(get "/api/v1/status/analytics" ReadOnly Tenant "Count stored messages by the time they were committed" => analytics)
        .query(&[
        FILTER,
        WINDOW,
        &[INTERVAL],
    ])
        .returns(MessagesOverTime::SCHEMA),
    route!(post "/api/v1/stats/refresh" Admin Cell "Refresh the cached queue statistics" => refresh)
        .returns(StatisticsRefreshed::SCHEMA),
];

models! {
    Serialize, "camelCase";

    /// The page that a response covers.
    pub struct Pagination {
        limit: i64,
        offset: i64,
    }

    /// One page of queues.
    struct QueueStatusPage<'a> {
        queues: Rows<'a, QueueCounts<'a>>,
        pagination: Pagination,
    }

    /// A queue with its message counts.
    struct QueueCounts<'a> {
        id: Uuid,
        name: &'a str,
        namespace: &'a str,
        task: &'a str,
        created_at: Time,
        partitions: i64,
        messages: QueueMessages,
        /// Age in seconds of the oldest pending message, also if the queue has no consumer group. Only with `lag=true`.
        #[serde(skip_serializing_if = "Option::is_none")]
        max_time_lag: Option<i64>,
    }

    /// Numbers of the messages of a queue by state.
    struct QueueMessages {
        total: i64,
        pending: i64,
        processing: i64,
        completed: i64,
        dead_letter: i64,
    }

    /// A queue with current counts for each partition.
    struct QueueStatus<'a> {
        queue: QueueDescription<'a>,
        partitions: Rows<'a, PartitionStatus<'a>>,
        totals: MessageCounts,
    }

    /// A queue and some of its options.
    struct QueueDescription<'a> {
        id: Uuid,
        name: &'a str,
        namespace: &'a str,
        task: &'a str,
        priority: i32,
        created_at: Time,
        config: QueueConfig,
    }

    /// Some options of a queue.
    pub struct DeliveryOptions {
        lease_time: i32,
        retry_limit: i32,
        retry_delay: i32,
        ttl: i32,
        priority: i32,
    }

    /// Some options of a queue, with its size limit, which has no effect.
    struct QueueConfig {
        #[serde(flatten)]
        delivery: DeliveryOptions,
        max_size: i32,
        max_queue_size: i32,
    }

    /// A partition with current counts.
    struct PartitionStatus<'a> {
        id: Uuid,
        name: &'a str,
        created_at: Time,
        messages: PartitionMessages,
        stats: MessageCounts,
        cursor: PartitionConsumption,
        last_activity: Option<Time>,
        oldest_message: Option<Time>,
        newest_message: Option<Time>,
    }

    /// Numbers of the messages of a partition by state.
    struct PartitionMessages {
        total: i64,
        pending: i64,
        processing: i64,
        completed: i64,
        failed: (),
    }

    /// How much of a partition was consumed.
    struct PartitionConsumption {
        total_consumed: i64,
        /// Always 0.
        batches_consumed: i64,
    }

    /// The cached counts were recomputed.
    struct StatisticsRefreshed {
        engine: &'static str = words(&["segments"]),
        seg_partitions: i64,
        queues_updated: i64,
        namespaces: i64,
        tasks: i64,
        elapsed_ms: i64,
    }

    /// Stored messages by the time of their commit.
    struct MessagesOverTime<'a> {
        data_points: Rows<'a, MessagesPoint>,
        interval: &'a str = INTERVAL.kind.schema(),
        from: Time,
        to: Time,
    }

    /// The number of stored messages that were committed in one time bucket.
    struct MessagesPoint {
        timestamp: Time,
        messages: i64,
    }
}

const LIMIT_DEFAULT: i64 = 100;
/// The maximum number of queues on one page.
const LIMIT_MAX: i64 = 10_000;

/// Reads the parameters `queue`, `namespace` and `task`, which filter queues by exact match.
pub fn filter(caller: Caller, query: &Query) -> ApiResult<QueueFilter> {
    let name = |key| Ok::<_, ApiError>(query.name(key)?.map(str::to_owned));
    Ok(QueueFilter { tenant: caller.tenant, queue: name("queue")?, namespace: name("namespace")?, task: name("task")? })
}

/// Returns the query parameters `(limit, offset)`. If `limit` is missing it is `default`, and it is capped at `max`.
pub fn paging(query: &Query, default: i64, max: i64) -> ApiResult<(i64, i64)> {
    let number = |key: &str, default: i64, max: i64| match query.text(key).map_or(Ok(None), |_| query.integer(key))? {
        Some(n) if n < 0 => Err(ApiError::BadRequest(format!("{key} must not be negative, got {n}"))),
        Some(n) => Ok(n.min(max)),
        None => Ok(default),
    };
    Ok((number("limit", default, max)?, number("offset", 0, i64::MAX)?))
}

pub fn pagination(limit: i64, offset: i64) -> Pagination {
    Pagination { limit, offset }
}

pub fn delivery_options(queue: &Queue) -> DeliveryOptions {
    let options = &queue.options;
    DeliveryOptions {
        lease_time: options.lease_time,
        retry_limit: options.retry_limit,
        retry_delay: options.retry_delay,
        ttl: options.ttl,
        priority: options.priority,
    }
}

fn queue_row(queue: &QueueSummary, ids: IdSpace, with_lag: bool) -> QueueCounts<'_> {
    let Totals { total, pending, processing, completed, dead_letters } = queue.into();
    QueueCounts {
        id: ids.queue(queue.id),
        name: &queue.name,
        namespace: &queue.namespace,
        task: &queue.task,
        created_at: Time::millis(queue.created_at),
        partitions: queue.partitions,
        messages: QueueMessages { total, pending, processing, completed, dead_letter: dead_letters },
        max_time_lag: with_lag.then_some(queue.lag_seconds),
    }
}

pub async fn queues(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let (limit, offset) = paging(&query, LIMIT_DEFAULT, LIMIT_MAX)?;
    let with_lag = query.boolean("lag")?.unwrap_or(false);
    let inspection = state.broker()?.inspection();
    let queues = inspection.queues(&filter(caller, &query)?, false, limit, offset).await?;
    let ids = inspection.ids();
    let queues = Rows::new(queues.iter().map(|queue| queue_row(queue, ids, with_lag)));
    Ok(reply(&QueueStatusPage { queues, pagination: pagination(limit, offset) }))
}

pub async fn queue(state: AppState, caller: Caller, Path(name): Path<String>) -> ApiResult {
    check_name("queue", &name)?;
    let inspection = state.broker()?.inspection();
    let Some(detail) = inspection.queue(caller.queue(&name)).await? else { return Ok(queue_not_found()) };
    let QueueDetail { queue, partitions, totals, .. } = detail;
    let ids = inspection.ids();
    let options = &queue.options;
    let partitions = partitions.iter().map(|partition| partition_row(partition, ids));
    let config = QueueConfig {
        delivery: delivery_options(&queue),
        max_size: options.max_size,
        max_queue_size: options.max_size,
    };
    let queue = QueueDescription {
        id: ids.queue(queue.id),
        name: &queue.name,
        namespace: &options.namespace,
        task: &options.task,
        priority: options.priority,
        created_at: Time::millis(queue.created_at),
        config,
    };
    Ok(reply(&QueueStatus { queue, partitions: Rows::new(partitions), totals: counts(totals) }))
}

fn partition_row(partition: &PartitionDetail, ids: IdSpace) -> PartitionStatus<'_> {
    let totals @ Totals { total, pending, processing, completed, .. } = Totals::from(partition);
    PartitionStatus {
        id: ids.partition(partition.id),
        name: &partition.name,
        created_at: Time::millis(partition.created_at),
        messages: PartitionMessages { total, pending, processing, completed, failed: () },
        stats: counts(totals),
        cursor: PartitionConsumption { total_consumed: partition.consumed, batches_consumed: 0 },
        last_activity: partition.last_lease_at.map(Time::millis),
        oldest_message: partition.oldest_at.map(Time::millis),
        newest_message: partition.newest_at.map(Time::millis),
    }
}

/// Recomputes the cached queue statistics. The request body is ignored.
pub async fn refresh(state: AppState) -> ApiResult {
    let (done, overview) = state.broker()?.inspection().refresh().await?;
    Ok(reply(&StatisticsRefreshed {
        engine: "segments",
        seg_partitions: overview.partitions,
        queues_updated: done.queues,
        namespaces: overview.namespaces,
        tasks: overview.tasks,
        elapsed_ms: done.elapsed_ms,
    }))
}

pub async fn analytics(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let (from, to) = range(&query, chrono::Duration::hours(24))?;
    let asked = query.text("interval");
    let interval = ["minute", "day"].into_iter().find(|known| asked == Some(known)).unwrap_or("hour");
    let points = state.broker()?.inspection().messages_by_age(&filter(caller, &query)?, (from, to), interval).await?;
    let data_points =
        Rows::new(points.into_iter().map(|(at, messages)| MessagesPoint { timestamp: Time::seconds(at), messages }));
    Ok(reply(&MessagesOverTime { data_points, interval, from: Time::millis(from), to: Time::millis(to) }))
}

const INTERVAL: Parameter =
    Parameter::new("interval", Kind::OneOf(&["minute", "hour", "day"]), "Length of each time bucket; default `hour`");
