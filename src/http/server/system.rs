//! Routes that report the throughput and resource use of all brokers over time.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::broker::reports::inspect::analytics::{BrokerPoint, Operations, QueuePoint, Window};
use crate::broker::reports::inspect::{Inspection, QueueFilter, QueueSummary};
use crate::http::error::ApiResult;
use crate::http::inspect::resources::{MessageCounts, counts};
use crate::http::inspect::status::filter;
use crate::http::inspect::window::{Lag, Period, lag, per_second, period, round2, window};
use crate::http::request::caller::Caller;
use crate::http::request::extract::Query;
use crate::http::request::payloads::SeesPayloads;
use crate::http::routes::parameters::{FILTER, Kind, Parameter, QUEUE, WINDOW};
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/status" ReadOnly Cell "Get throughput, health and totals for a time range" => status)
        .query(&[FILTER, WINDOW])
        .returns(Status::SCHEMA),
    route!(get "/api/v1/analytics/worker-metrics" ReadOnly Cell "Get operation counts of all brokers over time" => worker_metrics)
        .query(&[BROKER, &[QUEUE], WINDOW])
        .returns(WorkerMetrics::SCHEMA),
];

models! {
    Serialize, "camelCase";

    /// Throughput, health and totals of the deployment.
    struct Status<'a> {
        #[serde(flatten)]
        period: Period,
        point_count: usize,
        /// Age of the message counts in seconds.
        stats_age: i64,
        throughput: Vec<ThroughputPoint>,
        workers: Vec<Worker<'a>>,
        /// The queues with the most pending messages.
        queues: Vec<StatusQueue<'a>>,
        messages: MessageCounts,
        leases: LeaseCounts,
        dead_letter_queue: DeadLetterCounts,
        errors: ErrorCounts,
    }

    /// Traffic and resource use in one time bucket.
    struct ThroughputPoint {
        timestamp: Time,
        push_messages: i64,
        pop_messages: i64,
        ack_messages: i64,
        push_per_second: f64,
        pop_per_second: f64,
        ack_per_second: f64,
        ingested: i64,
        processed: i64,
        ingested_per_second: f64,
        processed_per_second: f64,
        avg_event_loop_lag_ms: f64,
        cpu_user: f64,
        cpu_system: f64,
        rss_bytes: i64,
        db_pool_size: f64,
        db_pool_idle: f64,
        db_pool_active: f64,
    }

    /// The latest state of a broker in the time range.
    struct Worker<'a> {
        hostname: &'a str,
        worker_id: i32,
        pid: i32,
        last_seen: Time,
        avg_event_loop_lag_ms: f64,
        db_pool_size: Option<f64>,
        db_pool_idle: Option<f64>,
        rss_bytes: Option<i64>,
        uptime_seconds: Option<i64>,
    }

    /// A queue with its message counts.
    struct StatusQueue<'a> {
        id: Uuid,
        name: &'a str,
        namespace: &'a str,
        task: &'a str,
        partitions: i64,
        total_consumed: i64,
        messages: MessageCounts,
    }

    /// The active leases.
    struct LeaseCounts {
        active: i64,
        partitions_with_leases: i64,
    }

    /// The stored dead letters.
    struct DeadLetterCounts {
        total_messages: i64,
        affected_partitions: (),
        affected_queues: i64,
        /// Empty if the token may not see payloads.
        top_errors: Vec<FrequentError>,
    }

    /// An error message, and how many of the newest dead letters have it.
    struct FrequentError {
        error: String,
        count: i64,
    }

    /// Failures in the time range.
    struct ErrorCounts {
        db_errors: i64,
        ack_failed: i64,
        dlq_count: i64,
    }

    /// Operations of all brokers over time.
    struct WorkerMetrics<'a> {
        #[serde(flatten)]
        period: Period,
        point_count: usize,
        summary: OperationTotals,
        time_series: Vec<WorkerPoint>,
        workers: Vec<Worker<'a>>,
        queues: Vec<QueueLag>,
    }

    /// Numbers of messages and requests.
    struct OperationCounts {
        push_messages: i64,
        pop_messages: i64,
        ack_messages: i64,
        push_requests: i64,
        pop_requests: i64,
        ack_requests: i64,
        ack_success: i64,
        ack_failed: i64,
        dlq_count: i64,
        db_errors: i64,
    }

    /// Numbers of messages and requests over the lifetime of the database.
    struct OperationTotals {
        #[serde(flatten)]
        counts: OperationCounts,
        transactions: i64,
    }

    /// Operations of all brokers in one time bucket.
    struct WorkerPoint {
        #[serde(flatten)]
        counts: OperationCounts,
        timestamp: Time,
        push_per_second: f64,
        pop_per_second: f64,
        ack_per_second: f64,
        avg_event_loop_lag_ms: f64,
        max_event_loop_lag_ms: f64,
        #[serde(flatten)]
        lag: Lag,
        lag_count: i64,
        db_connections: f64,
        avg_free_slots: f64,
        min_free_slots: f64,
        jobs_done: i64,
        avg_job_queue_size: i64,
        max_job_queue_size: i64,
        backoff_size: i64,
    }

    /// The delivery lag of a queue in the time range.
    struct QueueLag {
        queue_name: String,
        pop_count: i64,
        #[serde(flatten)]
        lag: Lag,
    }
}

/// `GET /api/v1/status` lists at most this many queues: those with the most pending messages.
const QUEUES_LISTED_MAX: usize = 1_000;

pub(super) fn by_bucket(points: &[BrokerPoint]) -> BTreeMap<DateTime<Utc>, Vec<&BrokerPoint>> {
    let mut buckets: BTreeMap<_, Vec<&BrokerPoint>> = BTreeMap::new();
    for point in points {
        buckets.entry(point.bucket).or_default().push(point);
    }
    buckets
}

fn sum_of<'a>(points: impl IntoIterator<Item = &'a &'a BrokerPoint>) -> Operations {
    let mut sums = Operations::default();
    points.into_iter().for_each(|point| sums.add(&point.totals));
    sums
}

/// Sums a gauge, such as memory use, over all brokers. `value` returns the gauge as `[avg, min, max, last]`.
fn gauge(points: &[&BrokerPoint], value: fn(&BrokerPoint) -> &[f64]) -> f64 {
    points.iter().filter_map(|point| value(point).first()).sum()
}

/// Returns the mean and the maximum delay of the async scheduler across brokers, in milliseconds.
fn loop_lag(points: &[&BrokerPoint]) -> (f64, f64) {
    let sum: i64 = points.iter().map(|point| point.loop_lag_us_sum).sum();
    let count: i64 = points.iter().map(|point| point.loop_lag_count).sum();
    let max = points.iter().map(|point| point.loop_lag_us_max).max().unwrap_or(0);
    (round2(sum as f64 / count.max(1) as f64 / 1_000.0), round2(max as f64 / 1_000.0))
}

/// Returns one entry per broker, with the most recent of its statistics in `points`.
fn workers(points: &[BrokerPoint]) -> Vec<Worker<'_>> {
    let last: BTreeMap<&str, &BrokerPoint> = points.iter().map(|point| (point.broker.as_str(), point)).collect();
    let rows = last.into_iter().map(|(hostname, point)| Worker {
        hostname,
        worker_id: 0,
        pid: point.pid,
        last_seen: Time::seconds(point.last_seen),
        avg_event_loop_lag_ms: loop_lag(&[point]).0,
        db_pool_size: point.pool_size.last().copied(),
        db_pool_idle: point.pool_idle.last().copied(),
        rss_bytes: point.rss_bytes.last().map(|bytes| *bytes as i64),
        uptime_seconds: point.uptime_seconds.last().map(|seconds| *seconds as i64),
    });
    rows.collect()
}

pub async fn status(
    state: AppState,
    caller: Caller,
    SeesPayloads(sees_errors): SeesPayloads,
    query: Query,
) -> ApiResult {
    let (window, filter) = (window(&query)?, filter(caller, &query)?);
    let inspection = state.broker()?.inspection();
    let overview = inspection.overview(&filter).await?;
    let brokers = inspection.broker_points(&window, None).await?;
    let is_filtered = filter != caller.everything();
    let queue_points = if is_filtered { Some(inspection.queue_points(&window, &filter).await?) } else { None };
    let throughput = throughput(&window, &brokers, queue_points.as_deref());
    let mut queues = inspection.queues(&filter, true, i64::MAX, 0).await?;
    queues.sort_by(|a, b| b.pending.cmp(&a.pending).then_with(|| a.name.cmp(&b.name)));
    queues.truncate(QUEUES_LISTED_MAX);
    let mut sums = Operations::default();
    brokers.iter().for_each(|point| sums.add(&point.totals));
    let reasons = if sees_errors && overview.dead_letters > 0 {
        inspection.top_reasons(caller.tenant).await?
    } else {
        Vec::new()
    };
    Ok(reply(&Status {
        period: period(&window),
        point_count: throughput.len(),
        stats_age: overview.stats_age,
        throughput,
        workers: workers(&brokers),
        queues: queues.iter().map(|queue| queue_row(queue, inspection)).collect(),
        messages: counts((&overview).into()),
        leases: LeaseCounts { active: overview.leases, partitions_with_leases: overview.leased_partitions },
        dead_letter_queue: DeadLetterCounts {
            total_messages: overview.dead_letters,
            affected_partitions: (),
            affected_queues: overview.dead_letter_queues,
            top_errors: reasons.into_iter().map(|(error, count)| FrequentError { error, count }).collect(),
        },
        errors: ErrorCounts { db_errors: sums.db_errors, ack_failed: sums.ack_failed, dlq_count: sums.dead_letters },
    }))
}

fn queue_row<'a>(queue: &'a QueueSummary, inspection: &Inspection) -> StatusQueue<'a> {
    StatusQueue {
        id: inspection.ids().queue(queue.id),
        name: &queue.name,
        namespace: &queue.namespace,
        task: &queue.task,
        partitions: queue.partitions,
        total_consumed: queue.consumed,
        messages: counts(queue.into()),
    }
}

/// Returns message rates and resource use per time bucket. If `queues` is given, the rates count only those queues.
/// CPU, memory and connections always cover all brokers.
fn throughput(window: &Window, brokers: &[BrokerPoint], queues: Option<&[QueuePoint]>) -> Vec<ThroughputPoint> {
    let brokers = by_bucket(brokers);
    let mut traffic: BTreeMap<DateTime<Utc>, (i64, i64, i64)> = BTreeMap::new();
    for point in queues.unwrap_or_default() {
        let sums = traffic.entry(point.bucket).or_default();
        sums.0 += point.push_messages;
        sums.1 += point.pop_messages;
        sums.2 += point.ack_success + point.ack_failed;
    }
    let row = |(bucket, points): (&DateTime<Utc>, &Vec<&BrokerPoint>)| {
        let (push, pop, ack) = match queues {
            Some(_) => traffic.get(bucket).copied().unwrap_or_default(),
            None => {
                let sums = sum_of(points);
                (sums.push_messages, sums.pop_messages, sums.acks())
            }
        };
        ThroughputPoint {
            timestamp: Time::seconds(*bucket),
            push_messages: push,
            pop_messages: pop,
            ack_messages: ack,
            push_per_second: per_second(push, window),
            pop_per_second: per_second(pop, window),
            ack_per_second: per_second(ack, window),
            ingested: push,
            processed: ack,
            ingested_per_second: per_second(push, window),
            processed_per_second: per_second(ack, window),
            avg_event_loop_lag_ms: loop_lag(points).0,
            cpu_user: round2(gauge(points, |p| &p.cpu_user) / 100.0),
            cpu_system: round2(gauge(points, |p| &p.cpu_system) / 100.0),
            rss_bytes: gauge(points, |p| &p.rss_bytes) as i64,
            db_pool_size: round2(gauge(points, |p| &p.pool_size)),
            db_pool_idle: round2(gauge(points, |p| &p.pool_idle)),
            db_pool_active: round2(gauge(points, |p| &p.pool_active)),
        }
    };
    brokers.iter().map(row).collect()
}

/// Loads the brokers' statistics, filtered by `?hostname=`. A `?workerId=` other than 0 matches nothing.
pub(super) async fn points_of(state: &AppState, query: &Query, window: &Window) -> ApiResult<Vec<BrokerPoint>> {
    let broker = query.name("hostname")?;
    if query.text("workerId").is_some() && query.integer("workerId")? != Some(0) {
        return Ok(Vec::new());
    }
    Ok(state.broker()?.inspection().broker_points(window, broker).await?)
}

pub async fn worker_metrics(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let window = window(&query)?;
    let points = points_of(&state, &query, &window).await?;
    let inspection = state.broker()?.inspection();
    let filter = QueueFilter { queue: query.name("queue")?.map(str::to_owned), ..caller.everything() };
    let mut queues: BTreeMap<String, (i64, i64, i64, i64)> = BTreeMap::new();
    for point in inspection.queue_points(&window, &filter).await? {
        let sums = queues.entry(point.queue_name).or_default();
        sums.0 += point.pop_messages;
        sums.1 += point.lag_ms_sum;
        sums.2 += point.lag_count;
        sums.3 = sums.3.max(point.lag_ms_max);
    }
    let queues = queues.into_iter().map(|(queue_name, (pop_count, sum, count, max))| QueueLag {
        queue_name,
        pop_count,
        lag: lag(sum, count, max),
    });
    let time_series: Vec<_> =
        by_bucket(&points).iter().map(|(at, points)| worker_point(*at, points, &window)).collect();
    let lifetime = inspection.lifetime().await?;
    Ok(reply(&WorkerMetrics {
        period: period(&window),
        point_count: time_series.len(),
        summary: OperationTotals { counts: operations(&lifetime), transactions: lifetime.transactions },
        time_series,
        workers: workers(&points),
        queues: queues.collect(),
    }))
}

fn operations(sums: &Operations) -> OperationCounts {
    OperationCounts {
        push_messages: sums.push_messages,
        pop_messages: sums.pop_messages,
        ack_messages: sums.acks(),
        push_requests: sums.push_requests,
        pop_requests: sums.pop_requests,
        ack_requests: sums.ack_requests,
        ack_success: sums.ack_success,
        ack_failed: sums.ack_failed,
        dlq_count: sums.dead_letters,
        db_errors: sums.db_errors,
    }
}

fn worker_point(at: DateTime<Utc>, points: &[&BrokerPoint], window: &Window) -> WorkerPoint {
    let sums = sum_of(points);
    let (lag_avg, lag_max) = loop_lag(points);
    let lag_count: i64 = points.iter().map(|p| p.lag_count).sum();
    let lag_sum: i64 = points.iter().map(|p| p.lag_ms_sum).sum();
    let waiting = points.iter().map(|p| p.waiting_max).max().unwrap_or(0);
    let idle_min = points.iter().filter_map(|p| p.pool_idle.get(1)).fold(f64::INFINITY, |a, b| a.min(*b));
    WorkerPoint {
        counts: operations(&sums),
        timestamp: Time::seconds(at),
        push_per_second: per_second(sums.push_messages, window),
        pop_per_second: per_second(sums.pop_messages, window),
        ack_per_second: per_second(sums.acks(), window),
        avg_event_loop_lag_ms: lag_avg,
        max_event_loop_lag_ms: lag_max,
        lag: lag(lag_sum, lag_count, points.iter().map(|p| p.lag_ms_max).max().unwrap_or(0)),
        lag_count,
        db_connections: round2(gauge(points, |p| &p.pool_active)),
        avg_free_slots: round2(gauge(points, |p| &p.pool_idle)),
        min_free_slots: if idle_min.is_finite() { idle_min } else { 0.0 },
        jobs_done: sums.push_requests,
        avg_job_queue_size: waiting,
        max_job_queue_size: waiting,
        backoff_size: 0,
    }
}

pub(super) const BROKER: &[Parameter] = &[
    Parameter::new("hostname", Kind::Text, "Filter by broker name"),
    Parameter::new("workerId", Kind::Integer, "Filter by worker id. Each broker has a single worker with id 0"),
];
