//! `GET /api/v1/analytics/workload`: traffic and backlog per queue, or grouped by the `namespace` or `task` queue
//! option.

use std::collections::{BTreeMap, HashMap};

use chrono::{DateTime, Utc};

use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::reports::inspect::QueueSummary;
use crate::broker::reports::inspect::analytics::{QueuePoint, Window};
use crate::http::error::{ApiError, ApiResult};
use crate::http::inspect::status::filter;
use crate::http::inspect::window::{Lag, Period, buckets, lag, mean, period, round2, window};
use crate::http::request::caller::Caller;
use crate::http::request::extract::Query;
use crate::http::request::response_memory::reserved_json;
use crate::http::routes::parameters::{FILTER, GROUP_BY, WINDOW};
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, Rows, Time, encode, models};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/analytics/workload" ReadOnly Tenant "Get traffic and backlog by namespace, task or queue" => workload)
        .query(&[FILTER, &[GROUP_BY], WINDOW])
        .returns(WorkloadReport::SCHEMA),
];

models! {
    Serialize, "camelCase";

    /// Traffic and backlog by namespace, task or queue.
    struct WorkloadReport<'a> {
        #[serde(flatten)]
        period: Period,
        group_by: &'a str = GROUP_BY.kind.schema(),
        /// The start of each time bucket.
        buckets: Vec<Time>,
        /// The rows with the most traffic.
        rows: Rows<'a, WorkloadRow<'a>>,
        /// The totals of all queues, without the filters.
        tenant: Workload,
    }

    /// The workload of one namespace, task or queue.
    struct WorkloadRow<'a> {
        #[serde(flatten)]
        workload: Workload,
        key: &'a str,
        /// Present with `groupBy=queue`.
        #[serde(skip_serializing_if = "Option::is_none")]
        namespace: Option<&'a str>,
        /// Present with `groupBy=queue`.
        #[serde(skip_serializing_if = "Option::is_none")]
        task: Option<&'a str>,
    }

    /// The traffic and backlog of some queues.
    struct Workload {
        queues: usize,
        window: WorkloadTotals,
        series: WorkloadSeries,
        now: WorkloadBacklog,
    }

    /// Traffic in the whole time range.
    struct WorkloadTotals {
        push_messages: i64,
        push_requests: i64,
        pop_messages: i64,
        pop_empty: i64,
        ack_requests: i64,
        ack_success: i64,
        ack_failed: i64,
        transactions: i64,
        conflated: i64,
        partitions_created: i64,
        partitions_deleted: i64,
        /// Mean number of long-polling pops.
        parked_avg: f64,
        #[serde(flatten)]
        lag: Lag,
    }

    /// Traffic over time. Each array has one value per bucket, which is null where nothing was recorded.
    struct WorkloadSeries {
        push: Vec<Option<i64>>,
        pop: Vec<Option<i64>>,
        pop_empty: Vec<Option<i64>>,
        ack_failed: Vec<Option<i64>>,
        parked: Vec<Option<f64>>,
        avg_lag_ms: Vec<Option<i64>>,
        max_lag_ms: Vec<Option<i64>>,
    }

    /// The current backlog.
    struct WorkloadBacklog {
        pending: i64,
        processing: i64,
        dead_letter: i64,
        retained_bytes: i64,
        partitions: i64,
        groups: i64,
        queues_without_group: usize,
        pending_without_group: i64,
        queues_touched: usize,
        queues_active: usize,
    }
}

/// The maximum number of time buckets in a response. With the longest buckets, of six hours, this covers 500 days.
const BUCKETS_MAX: usize = 2_000;
/// The maximum number of rows in the workload report. The rows with the most traffic are kept.
const ROWS_MAX: usize = 1_000;
/// Estimated response bytes per report row and time bucket: `null,` in seven arrays, doubled for buffer growth.
const BUCKET_BYTES: usize = 70;

#[derive(Clone, Copy, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
enum GroupBy {
    Namespace,
    Task,
    Queue,
}

impl GroupBy {
    fn key<'a>(self, namespace: &'a str, task: &'a str, queue: &'a str) -> &'a str {
        match self {
            GroupBy::Namespace => namespace,
            GroupBy::Task => task,
            GroupBy::Queue => queue,
        }
    }
}

/// The queues that are summed into one row of the workload report, and their statistics.
#[derive(Default)]
struct Block<'a> {
    queues: Vec<&'a QueueSummary>,
    points: Vec<&'a QueuePoint>,
}

pub async fn workload(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let window = window(&query)?;
    let by_name = query.text("groupBy").unwrap_or("namespace");
    let by: GroupBy = by_name.parse().map_err(|_| ApiError::BadRequest("bad groupBy".into()))?;
    let filter = filter(caller, &query)?;
    let inspection = state.broker()?.inspection();
    let points = inspection.queue_points(&window, &caller.everything()).await?;
    let queues = inspection.queues(&caller.everything(), false, i64::MAX, 0).await?;
    let groups: HashMap<i32, i64> =
        inspection.registered_groups().await?.into_iter().map(|row| (row.queue_id, row.groups)).collect();

    let wanted = |namespace: &str, task: &str, queue: &str| {
        let fits = |want: &Option<String>, have: &str| want.as_deref().is_none_or(|want| want == have);
        fits(&filter.namespace, namespace) && fits(&filter.task, task) && fits(&filter.queue, queue)
    };
    let mut blocks: BTreeMap<&str, Block<'_>> = BTreeMap::new();
    for queue in queues.iter().filter(|q| wanted(&q.namespace, &q.task, &q.name)) {
        blocks.entry(by.key(&queue.namespace, &queue.task, &queue.name)).or_default().queues.push(queue);
    }
    for point in points.iter().filter(|p| wanted(&p.namespace, &p.task, &p.queue_name)) {
        let key = by.key(&point.namespace, &point.task, &point.queue_name);
        if let Some(block) = blocks.get_mut(key) {
            block.points.push(point);
        }
    }
    let traffic = |block: &Block<'_>| block.points.iter().map(|p| p.push_messages + p.pop_messages).sum::<i64>();
    let mut blocks: Vec<(&str, Block<'_>)> = blocks.into_iter().collect();
    blocks.sort_by_cached_key(|(key, block)| (std::cmp::Reverse(traffic(block)), key.to_string()));
    blocks.truncate(ROWS_MAX);

    let labels = buckets(&window, BUCKETS_MAX);
    // Reserve memory for the response. It can be large even with little data, because empty time buckets are `null`.
    let held = state.memory.take(Purpose::Request, (blocks.len() + 1) * labels.len() * BUCKET_BYTES).await?;
    let rows = blocks.iter().map(|(key, block)| {
        let queue = block.queues.first().filter(|_| by == GroupBy::Queue);
        let (namespace, task) = queue.map(|queue| (queue.namespace.as_str(), queue.task.as_str())).unzip();
        WorkloadRow { workload: render(block, &window, &labels, &groups), key, namespace, task }
    });
    let all = Block { queues: queues.iter().collect(), points: points.iter().collect() };
    let (buckets, tenant) =
        (labels.iter().copied().map(Time::seconds).collect(), render(&all, &window, &labels, &groups));
    let body = long_work::run(|| {
        encode(&WorkloadReport { period: period(&window), group_by: by_name, buckets, rows: Rows::new(rows), tenant })
    });
    Ok(reserved_json(body, held))
}

fn render(block: &Block<'_>, window: &Window, labels: &[DateTime<Utc>], groups: &HashMap<i32, i64>) -> Workload {
    let sum = |value: fn(&QueuePoint) -> i64| block.points.iter().map(|p| value(p)).sum::<i64>();
    let (lag_sum, lag_count) = (sum(|p| p.lag_ms_sum), sum(|p| p.lag_count));
    let lag_max = block.points.iter().filter(|p| p.lag_count > 0).map(|p| p.lag_ms_max).max();
    // The mean number of long-polling pops: average each queue over the time buckets in which it has data, then sum.
    let mut parked: HashMap<i32, (f64, i64)> = HashMap::new();
    for point in &block.points {
        let (sum, count) = parked.entry(point.queue_id).or_default();
        *sum += point.parked;
        *count += 1;
    }
    let parked_avg: f64 = parked.values().map(|(sum, count)| sum / *count as f64).sum();
    let active = |p: &&&QueuePoint| p.push_messages + p.pop_messages + p.ack_requests > 0;
    let active: std::collections::HashSet<i32> = block.points.iter().filter(active).map(|p| p.queue_id).collect();
    let now = |value: fn(&QueueSummary) -> i64| block.queues.iter().map(|q| value(q)).sum::<i64>();
    let groups_of = |queue: &QueueSummary| groups.get(&queue.id.0).copied().unwrap_or(0);
    let ungrouped = || block.queues.iter().filter(|queue| groups_of(queue) == 0);
    Workload {
        queues: block.queues.len(),
        window: WorkloadTotals {
            push_messages: sum(|p| p.push_messages),
            push_requests: sum(|p| p.push_requests),
            pop_messages: sum(|p| p.pop_messages),
            pop_empty: sum(|p| p.pop_empty),
            ack_requests: sum(|p| p.ack_requests),
            ack_success: sum(|p| p.ack_success),
            ack_failed: sum(|p| p.ack_failed),
            transactions: sum(|p| p.transactions),
            conflated: sum(|p| p.conflated),
            partitions_created: sum(|p| p.partitions_created),
            partitions_deleted: sum(|p| p.partitions_deleted),
            parked_avg: round2(parked_avg),
            lag: lag(lag_sum, lag_count, lag_max.unwrap_or(0)),
        },
        series: series(block, window, labels),
        now: WorkloadBacklog {
            pending: now(|q| q.pending),
            processing: now(|q| q.processing),
            dead_letter: now(|q| q.dead_letters),
            retained_bytes: now(|q| q.retained_bytes),
            partitions: now(|q| q.partitions),
            groups: block.queues.iter().map(|queue| groups_of(queue)).sum(),
            queues_without_group: ungrouped().count(),
            pending_without_group: ungrouped().map(|queue| queue.pending).sum(),
            queues_touched: parked.len(),
            queues_active: active.len(),
        },
    }
}

/// Builds the traffic time series for a set of queues. `labels` are the start times of the time buckets, and a bucket
/// without data is null.
fn series(block: &Block<'_>, window: &Window, labels: &[DateTime<Utc>]) -> WorkloadSeries {
    let mut by_bucket: HashMap<DateTime<Utc>, Vec<&QueuePoint>> = HashMap::new();
    for point in &block.points {
        by_bucket.entry(point.bucket).or_default().push(point);
    }
    debug_assert!(window.minutes > 0);
    let in_buckets = || labels.iter().map(|at| by_bucket.get(at));
    let column = |value: &dyn Fn(&[&QueuePoint]) -> Option<i64>| in_buckets().map(|points| value(points?)).collect();
    let sum = |points: &[&QueuePoint], value: fn(&QueuePoint) -> i64| points.iter().map(|p| value(p)).sum::<i64>();
    WorkloadSeries {
        push: column(&|p| Some(sum(p, |p| p.push_messages))),
        pop: column(&|p| Some(sum(p, |p| p.pop_messages))),
        pop_empty: column(&|p| Some(sum(p, |p| p.pop_empty))),
        ack_failed: column(&|p| Some(sum(p, |p| p.ack_failed))),
        parked: in_buckets().map(|points| Some(round2(points?.iter().map(|p| p.parked).sum()))).collect(),
        avg_lag_ms: column(&|p| mean(sum(p, |p| p.lag_ms_sum), sum(p, |p| p.lag_count))),
        max_lag_ms: column(&|p| p.iter().filter(|p| p.lag_count > 0).map(|p| p.lag_ms_max).max()),
    }
}
