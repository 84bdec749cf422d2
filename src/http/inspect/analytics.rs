//! Routes that report statistics per queue. The report by namespace or task is in `workload.rs`.

use std::collections::{BTreeMap, BTreeSet};

use crate::broker::dead_letters::causes::signature;
use crate::broker::reports::inspect::QueueFilter;
use crate::broker::reports::inspect::analytics::{QueuePoint, Window};
use crate::http::error::{ApiError, ApiResult};
use crate::http::inspect::resources::queue_not_found;
use crate::http::inspect::status::paging;
use crate::http::inspect::window::{Lag, Period, lag, per_second, period, round2, window};
use crate::http::request::caller::Caller;
use crate::http::request::extract::Query;
use crate::http::routes::parameters::{FILTER, PAGING, QUEUE, QUEUE_REQUIRED, WINDOW};
use crate::http::routes::{ABSENT, ResponseSpec, Route, route};
use crate::http::schema::array;
use crate::http::schema::models::{Described, Rows, Time, models, reply};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/analytics/queue-lag" ReadOnly Tenant "Get delivery lag per queue over time" => queue_lag)
        .query(&[&[QUEUE], WINDOW])
        .responses(&[ResponseSpec::new("200", "One point per queue and time bucket, newest first").of(array(&QueueLagPoint::SCHEMA))]),
    route!(get "/api/v1/analytics/queue-ops" ReadOnly Tenant "Get push, pop and ack counts per queue over time" => queue_ops)
        .query(&[&[QUEUE], WINDOW])
        .returns(QueueOperations::SCHEMA),
    route!(get "/api/v1/analytics/queue-parked-replicas" ReadOnly Tenant "Get the number of long-polling pops per queue and broker over time" => parked_replicas)
        .query(&[&[QUEUE], WINDOW])
        .returns(WaitingPops::SCHEMA),
    route!(get "/api/v1/analytics/dlq-signatures" ReadOnly Tenant "Summarize the newest dead letters by error pattern" => dlq_signatures)
        .query(&[&[QUEUE_REQUIRED], PAGING])
        .returns(DeadLetterSummary::SCHEMA)
        .responses(&[ABSENT]),
    route!(get "/api/v1/analytics/partition-liveness" ReadOnly Tenant "Count the recently written partitions of each queue" => partition_liveness)
        .query(&[FILTER, PAGING])
        .returns(PartitionLiveness::SCHEMA),
];

models! {
    Serialize, "camelCase";

    /// The delivery lag of a queue in one time bucket.
    struct QueueLagPoint<'a> {
        queue_name: &'a str,
        pop_count: i64,
        #[serde(flatten)]
        lag: Lag,
        bucket_minutes: i32,
        bucket_time: Time,
    }

    /// Operations per queue over time.
    struct QueueOperations<'a> {
        #[serde(flatten)]
        period: Period,
        series: Rows<'a, QueueOperationsPoint<'a>>,
        queues: BTreeSet<&'a str>,
    }

    /// The operations on a queue in one time bucket.
    struct QueueOperationsPoint<'a> {
        bucket: Time,
        queue_name: &'a str,
        push_requests: i64,
        push_messages: i64,
        pop_messages: i64,
        pop_empty: i64,
        ack_requests: i64,
        ack_success: i64,
        ack_failed: i64,
        transactions: i64,
        partitions_created: i64,
        partitions_deleted: i64,
        /// The current number of partitions, in every bucket.
        partition_count: Option<i64>,
        #[serde(flatten)]
        lag: Lag,
        push_per_second: f64,
        pop_per_second: f64,
        ack_per_second: f64,
        empty_per_second: f64,
        /// Mean number of long-polling pops.
        parked_count: f64,
    }

    /// Long-polling pops per queue and broker over time.
    struct WaitingPops<'a> {
        #[serde(flatten)]
        period: Period,
        series: Rows<'a, WaitingPopsPoint<'a>>,
        replicas: Vec<BrokerName<'a>>,
    }

    /// The long-polling pops of one queue and broker in one time bucket.
    struct WaitingPopsPoint<'a> {
        bucket: Time,
        queue_name: &'a str,
        #[serde(flatten)]
        broker: BrokerName<'a>,
        /// Their mean number.
        parked_count: f64,
    }

    /// A broker.
    struct BrokerName<'a> {
        hostname: &'a str,
        /// Always 0.
        worker_id: u32,
    }

    /// A summary of the newest dead letters of a queue.
    struct DeadLetterSummary<'a> {
        queue: &'a str,
        /// Number of dead letters of the queue.
        rows_now: i64,
        /// Number of dead letters that the other fields cover.
        sample: usize,
        retry_counts: BTreeSet<i32>,
        groups: BTreeSet<&'a str>,
        oldest: Option<Time>,
        newest: Option<Time>,
        avg_bytes: i64,
        signatures: Vec<ErrorSignature>,
        by_day: Vec<DailyCount>,
    }

    /// A pattern of error messages, with its number and share of the dead letters.
    struct ErrorSignature {
        text: String,
        n: usize,
        share: f64,
    }

    /// The number of dead letters of one day in UTC.
    struct DailyCount {
        /// The date as `YYYY-MM-DD`.
        day: String,
        n: usize,
    }

    /// The recently written partitions of each queue.
    struct PartitionLiveness {
        captured_at: Time,
        rows: Vec<QueueLiveness>,
    }

    /// How many partitions of a queue were written in the last hour, day and week.
    struct QueueLiveness {
        queue: String,
        namespace: String,
        task: String,
        partitions: i64,
        live_1h: i64,
        live_24h: i64,
        live_7d: i64,
        created_24h: i64,
        oldest_write_at: Option<Time>,
        newest_write_at: Option<Time>,
        pending: i64,
    }
}

const SIGNATURES_TOP: usize = 8;

fn queue_filter(caller: Caller, query: &Query) -> ApiResult<QueueFilter> {
    Ok(QueueFilter { tenant: caller.tenant, queue: query.name("queue")?.map(str::to_owned), ..QueueFilter::default() })
}

/// Returns each queue's delivery lag per time bucket, sorted newest first and then by queue name.
pub async fn queue_lag(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let window = window(&query)?;
    let mut points = state.broker()?.inspection().queue_points(&window, &queue_filter(caller, &query)?).await?;
    points.sort_by(|a, b| b.bucket.cmp(&a.bucket).then_with(|| a.queue_name.cmp(&b.queue_name)));
    let rows = points.iter().map(|p| QueueLagPoint {
        queue_name: &p.queue_name,
        pop_count: p.pop_messages,
        lag: lag(p.lag_ms_sum, p.lag_count, p.lag_ms_max),
        bucket_minutes: window.minutes,
        bucket_time: Time::seconds(p.bucket),
    });
    Ok(reply(&Rows::new(rows)))
}

pub async fn queue_ops(state: AppState, caller: Caller, query: Query) -> ApiResult {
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
    let series = Rows::new(points.iter().map(|p| operations(p, &window, counts.get(&p.queue_name).copied())));
    Ok(reply(&QueueOperations { period: period(&window), series, queues: names }))
}

fn operations<'a>(p: &'a QueuePoint, window: &Window, partition_count: Option<i64>) -> QueueOperationsPoint<'a> {
    QueueOperationsPoint {
        bucket: Time::seconds(p.bucket),
        queue_name: &p.queue_name,
        push_requests: p.push_requests,
        push_messages: p.push_messages,
        pop_messages: p.pop_messages,
        pop_empty: p.pop_empty,
        ack_requests: p.ack_requests,
        ack_success: p.ack_success,
        ack_failed: p.ack_failed,
        transactions: p.transactions,
        partitions_created: p.partitions_created,
        partitions_deleted: p.partitions_deleted,
        partition_count,
        lag: lag(p.lag_ms_sum, p.lag_count, p.lag_ms_max),
        push_per_second: per_second(p.push_messages, window),
        pop_per_second: per_second(p.pop_messages, window),
        ack_per_second: per_second(p.ack_success + p.ack_failed, window),
        empty_per_second: per_second(p.pop_empty, window),
        parked_count: round2(p.parked),
    }
}

pub async fn parked_replicas(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let window = window(&query)?;
    let points = state.broker()?.inspection().parked_points(caller.tenant, &window, query.name("queue")?).await?;
    let replicas: BTreeSet<&str> = points.iter().map(|p| p.broker.as_str()).collect();
    let replicas = replicas.into_iter().map(|hostname| BrokerName { hostname, worker_id: 0 }).collect();
    let series = points.iter().map(|p| WaitingPopsPoint {
        bucket: Time::seconds(p.bucket),
        queue_name: &p.queue_name,
        broker: BrokerName { hostname: &p.broker, worker_id: 0 },
        parked_count: round2(p.parked),
    });
    Ok(reply(&WaitingPops { period: period(&window), series: Rows::new(series), replicas }))
}

pub async fn dlq_signatures(state: AppState, caller: Caller, query: Query) -> ApiResult {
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
    Ok(reply(&DeadLetterSummary {
        queue,
        rows_now,
        sample: samples.len(),
        retry_counts: samples.iter().map(|sample| sample.retry_count).collect(),
        groups: samples.iter().map(|sample| sample.group_name.as_str()).collect(),
        oldest: samples.last().map(|sample| Time::millis(sample.failed_at)),
        newest: samples.first().map(|sample| Time::millis(sample.failed_at)),
        avg_bytes: bytes.checked_div(samples.len() as i64).unwrap_or(0),
        signatures: signatures.into_iter().map(|(text, n)| ErrorSignature { text, n, share: share(n) }).collect(),
        by_day: days.into_iter().map(|(day, n)| DailyCount { day, n }).collect(),
    }))
}

/// Counts each queue's recently written partitions. An empty `?namespace=` or `?task=` selects queues that have none.
pub async fn partition_liveness(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let (limit, _) = paging(&query, 20, 200)?;
    let label =
        |key: &str| Ok::<_, ApiError>(query.name(key)?.map(str::to_owned).or(query.given(key).then(String::new)));
    let filter = QueueFilter { namespace: label("namespace")?, task: label("task")?, ..queue_filter(caller, &query)? };
    let rows = state.broker()?.inspection().liveness(&filter, limit).await?;
    let rows = rows.into_iter().map(|row| QueueLiveness {
        queue: row.queue,
        namespace: row.namespace,
        task: row.task,
        partitions: row.partitions,
        live_1h: row.live_1h,
        live_24h: row.live_24h,
        live_7d: row.live_7d,
        created_24h: row.created_24h,
        oldest_write_at: row.oldest_write_at.map(Time::millis),
        newest_write_at: row.newest_write_at.map(Time::millis),
        pending: row.pending,
    });
    Ok(reply(&PartitionLiveness { captured_at: Time::millis(chrono::Utc::now()), rows: rows.collect() }))
}
