//! The read-only routes under `/api/v1/resources`: totals, queues, backlogs, namespaces and tasks.

use std::collections::BTreeMap;

use axum::extract::{Path, RawQuery};
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::broker::catalog::options;
use crate::broker::error::BrokerError;
use crate::broker::kv::quotas::Usage;
use crate::broker::reports::inspect::{
    Depth, Label, LabelSummary, PartitionDetail, QueueDetail, QueueSummary, Spread, Totals,
};
use crate::http::error::{ApiResult, envelope};
use crate::http::json::json_bytes;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name};
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::queue_schemas::LABELLED_OPTIONS;
use crate::http::routes::{ABSENT, Route, route};
use crate::http::schema::models::{Described, Rows, Time, models, reply};
use crate::http::schema::{INTEGER, Schema, TEXT, component, required};
use crate::http::state::AppState;
use crate::ids::IdSpace;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/resources/overview" ReadOnly Tenant "Get totals across all queues" => overview)
        .returns(Overview::SCHEMA),
    route!(get "/api/v1/resources/queues" ReadOnly Tenant "List all queues" => queues)
        .query(&[&[Parameter::new(
        "stats",
        Kind::OneOf(&["cached"]),
        "Return cached counts without refreshing them first",
    )]])
        .returns(QueueList::SCHEMA),
    route!(get "/api/v1/resources/queues/{queue}" ReadOnly Tenant "Get a queue with its partitions and options" => queue)
        .returns(QueueDetails::SCHEMA)
        .responses(&[ABSENT]),
    route!(get "/api/v1/resources/queues/{queue}/depth" ReadOnly Tenant "Get the backlog of a queue or of one consumer group" => depth)
        .routine()
        .query(&[&[Parameter::new("group", Kind::Text, "Return this consumer group's backlog instead of the whole queue's")]])
        .returns(QueueDepth::SCHEMA)
        .responses(&[ABSENT]),
    route!(get "/api/v1/resources/namespaces" ReadOnly Tenant "List all namespaces" => namespaces)
        .returns(NamespaceList::SCHEMA),
    route!(get "/api/v1/resources/tasks" ReadOnly Tenant "List all task labels" => tasks)
        .returns(TaskList::SCHEMA),
];

pub const USAGE: Schema = component(
    "StateUsage",
    "The keys and timers that a tenant stores.",
    &[
        required("kvRows", INTEGER, ""),
        required("kvBytes", INTEGER, ""),
        required("timerRows", INTEGER, ""),
        required("timerBytes", INTEGER, ""),
    ],
);

models! {
    Serialize, "camelCase";

    /// Totals across all queues.
    struct Overview {
        queues: i64,
        partitions: i64,
        namespaces: i64,
        tasks: i64,
        messages: MessageCounts,
        lag: OverviewLag,
        throughput: OverviewThroughput,
        timestamp: Time,
        /// Age of the counts in seconds.
        stats_age: i64,
    }

    /// The lag of consumers, in seconds (`time`) and in messages (`offset`).
    struct OverviewLag {
        time: Distribution,
        offset: Distribution,
    }

    /// A summary of several values.
    struct Distribution {
        avg: i64,
        median: i64,
        min: i64,
        max: i64,
    }

    /// Recent rates of pushed and acknowledged messages.
    struct OverviewThroughput {
        ingested_per_second: f64,
        processed_per_second: f64,
    }

    /// Numbers of messages by state.
    pub struct MessageCounts {
        total: i64,
        pending: i64,
        processing: i64,
        completed: i64,
        failed: (),
        dead_letter: i64,
    }

    /// All queues.
    struct QueueList {
        queues: Vec<ListedQueue>,
        #[serde(flatten)]
        state: Usage = USAGE,
    }

    /// A queue with its message counts.
    struct ListedQueue {
        id: Uuid,
        name: String,
        namespace: String,
        task: String,
        created_at: Time,
        partitions: i64,
        messages: Backlog,
        segments: Segments,
        retained_bytes: i64,
    }

    /// Numbers of stored, pending and leased messages.
    struct Backlog {
        total: i64,
        pending: i64,
        processing: i64,
    }

    /// The number of segments, and of the messages in them.
    struct Segments {
        segments: i64,
        messages: i64,
    }

    /// The SQS settings of a queue.
    struct SqsProfile {
        fifo: bool,
        attributes: BTreeMap<String, String> = Schema::Map(&TEXT),
        tags: BTreeMap<String, String> = Schema::Map(&TEXT),
    }

    /// A queue with its options and partitions.
    struct QueueDetails<'a> {
        id: Uuid,
        name: &'a str,
        namespace: &'a str,
        task: &'a str,
        created_at: Time,
        options: Map<String, Value> = LABELLED_OPTIONS,
        partitions: Rows<'a, QueuePartition<'a>>,
        totals: MessageCounts,
        retained_bytes: i64,
        segments: Segments,
        /// Present if the history of messages is recorded.
        #[serde(skip_serializing_if = "Option::is_none")]
        history_seconds: Option<i32>,
        /// Present for an SQS queue: its kind, its tags, and the attributes that were set.
        #[serde(skip_serializing_if = "Option::is_none")]
        profile: Option<SqsProfile>,
        /// Present if the queue is paused.
        #[serde(skip_serializing_if = "Option::is_none")]
        paused_at: Option<Time>,
        /// Present if a user has set `retryLimit` to its default value, with which workers no longer hold a failing job.
        #[serde(skip_serializing_if = "Option::is_none")]
        retry_limit_declared: Option<bool>,
    }

    /// A partition with its message counts.
    struct QueuePartition<'a> {
        id: Uuid,
        name: &'a str,
        created_at: Time,
        stats: MessageCounts,
        oldest_message: Option<Time>,
        newest_message: Option<Time>,
    }

    /// The backlog of a queue or of one consumer group.
    struct QueueDepth {
        queue: String,
        group: Option<String>,
        /// Number of messages that are not completed.
        pending: i64,
        /// Number of pending messages under a lease.
        processing: i64,
        /// Number of pending messages without a lease, except those that wait for a retry on an unordered queue.
        ready: i64,
        partitions_pending: i64,
        partitions_ready: i64,
        conflation: bool,
        /// `partitionsPending` for a group with conflation, otherwise `pending`.
        effective_pending: i64,
        /// `partitionsReady` for a group with conflation, otherwise `ready`.
        effective_ready: i64,
        partitions: Vec<PartitionDepth>,
    }

    /// The backlog of one partition.
    struct PartitionDepth {
        partition: String,
        pending: i64,
        processing: i64,
        ready: i64,
    }

    /// All namespaces.
    struct NamespaceList<'a> {
        namespaces: Rows<'a, Namespace<'a>>,
    }

    /// A namespace with the totals of its queues.
    struct Namespace<'a> {
        namespace: &'a str,
        #[serde(flatten)]
        totals: LabelTotals,
    }

    /// All task labels.
    struct TaskList<'a> {
        tasks: Rows<'a, Task<'a>>,
    }

    /// A task label with the totals of its queues.
    struct Task<'a> {
        task: &'a str,
        #[serde(flatten)]
        totals: LabelTotals,
    }

    /// The totals of the queues with one label.
    struct LabelTotals {
        queues: i64,
        partitions: i64,
        messages: LabelMessages,
    }

    /// Numbers of stored and pending messages.
    struct LabelMessages {
        total: i64,
        pending: i64,
    }
}

/// Passed as the row limit of a query when the API must return all rows in one response.
const NO_LIMIT: i64 = i64::MAX;

pub async fn overview(state: AppState, caller: Caller) -> ApiResult {
    let broker = state.broker()?;
    let overview = broker.inspection().overview(&caller.everything()).await?;
    let tenant = broker.has_tenants().then_some(caller.tenant);
    let (ingested, processed) = broker.inspection().recent_rates(tenant).await?;
    let spread = |s: &Spread| Distribution { avg: s.avg, median: s.median, min: s.min, max: s.max };
    Ok(reply(&Overview {
        queues: overview.queues,
        partitions: overview.partitions,
        namespaces: overview.namespaces,
        tasks: overview.tasks,
        messages: counts((&overview).into()),
        lag: OverviewLag { time: spread(&overview.time_lag), offset: spread(&overview.offset_lag) },
        throughput: OverviewThroughput { ingested_per_second: ingested, processed_per_second: processed },
        timestamp: Time::millis(chrono::Utc::now()),
        stats_age: overview.stats_age,
    }))
}

impl ListedQueue {
    fn new(queue: QueueSummary, ids: IdSpace) -> ListedQueue {
        ListedQueue {
            id: ids.queue(queue.id),
            name: queue.name,
            namespace: queue.namespace,
            task: queue.task,
            created_at: Time::millis(queue.created_at),
            partitions: queue.partitions,
            messages: Backlog { total: queue.total, pending: queue.pending, processing: queue.processing },
            segments: Segments { segments: queue.segments, messages: queue.segment_messages },
            retained_bytes: queue.retained_bytes,
        }
    }
}

/// Lists all queues without paging. Query parameters other than `stats=cached` are ignored.
pub async fn queues(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let is_cached = query.text("stats") == Some("cached");
    let inspection = state.broker()?.inspection();
    let (filter, ids) = (caller.everything(), inspection.ids());
    let queues = inspection.queues(&filter, is_cached, NO_LIMIT, 0).await?;
    let state = state.broker()?.kv_quotas().usage(caller.tenant).await;
    // Serializing a hundred thousand queues is slow, so do it off the async worker threads.
    let render = move || {
        let queues = queues.into_iter().map(|queue| ListedQueue::new(queue, ids)).collect();
        serde_json::to_vec(&QueueList { queues, state })
    };
    let body = tokio::task::spawn_blocking(render).await.map_err(|error| BrokerError::Failed(error.to_string()))?;
    let body = body.map_err(|error| BrokerError::Failed(error.to_string()))?;
    Ok(json_bytes(body))
}

pub async fn queue(state: AppState, caller: Caller, Path(name): Path<String>) -> ApiResult {
    check_name("queue", &name)?;
    let inspection = state.broker()?.inspection();
    let Some(detail) = inspection.queue(caller.queue(&name)).await? else { return Ok(queue_not_found()) };
    let QueueDetail { queue, partitions, totals, segments, retained_bytes } = detail;
    let ids = inspection.ids();
    let mut options = options::echo(&queue);
    options.insert("namespace".into(), queue.options.namespace.clone().into());
    options.insert("task".into(), queue.options.task.clone().into());
    let partitions = partitions.iter().map(|partition| partition_row(partition, ids));
    Ok(reply(&QueueDetails {
        id: ids.queue(queue.id),
        name: &queue.name,
        namespace: &queue.options.namespace,
        task: &queue.options.task,
        created_at: Time::millis(queue.created_at),
        options,
        partitions: Rows::new(partitions),
        totals: counts(totals),
        retained_bytes,
        segments: Segments { segments, messages: totals.total },
        history_seconds: queue.history_seconds,
        profile: queue.profile.0.as_ref().map(|profile| SqsProfile {
            fifo: profile.fifo,
            attributes: profile.attributes.clone(),
            tags: profile.tags.clone(),
        }),
        paused_at: queue.paused_at.map(Time::millis),
        retry_limit_declared: queue.options.declares_default_retry_limit().then_some(true),
    }))
}

fn partition_row(partition: &PartitionDetail, ids: IdSpace) -> QueuePartition<'_> {
    QueuePartition {
        id: ids.partition(partition.id),
        name: &partition.name,
        created_at: Time::millis(partition.created_at),
        stats: counts(partition.into()),
        oldest_message: partition.oldest_at.map(Time::millis),
        newest_message: partition.newest_at.map(Time::millis),
    }
}

pub fn counts(Totals { total, pending, processing, completed, dead_letters }: Totals) -> MessageCounts {
    MessageCounts { total, pending, processing, completed, failed: (), dead_letter: dead_letters }
}

pub fn queue_not_found() -> Response {
    envelope(StatusCode::NOT_FOUND, "Queue not found")
}

pub async fn depth(state: AppState, caller: Caller, Path(name): Path<String>, RawQuery(raw): RawQuery) -> ApiResult {
    check_name("queue", &name)?;
    let query = Query::parse(raw.as_deref())?;
    let group = query.name("group")?;
    let Some(depth) = state.broker()?.inspection().depth(caller.queue(&name), group).await? else {
        return Ok(queue_not_found());
    };
    let Depth { pending, processing, ready, partitions_pending, partitions_ready, conflation, partitions } = depth;
    let rows = partitions.into_iter().map(|partition| PartitionDepth {
        ready: partition.ready,
        partition: partition.name,
        pending: partition.pending,
        processing: partition.processing,
    });
    Ok(reply(&QueueDepth {
        queue: name,
        group: group.map(str::to_owned),
        pending,
        processing,
        ready,
        partitions_pending,
        partitions_ready,
        conflation,
        effective_pending: if conflation { partitions_pending } else { pending },
        effective_ready: if conflation { partitions_ready } else { ready },
        partitions: rows.collect(),
    }))
}

pub async fn namespaces(state: AppState, caller: Caller) -> ApiResult {
    let labels = state.broker()?.inspection().labels(caller.tenant, Label::Namespace).await?;
    let rows = labels.iter().map(|row| Namespace { namespace: &row.label, totals: label_totals(row) });
    Ok(reply(&NamespaceList { namespaces: Rows::new(rows) }))
}

pub async fn tasks(state: AppState, caller: Caller) -> ApiResult {
    let labels = state.broker()?.inspection().labels(caller.tenant, Label::Task).await?;
    let rows = labels.iter().map(|row| Task { task: &row.label, totals: label_totals(row) });
    Ok(reply(&TaskList { tasks: Rows::new(rows) }))
}

fn label_totals(row: &LabelSummary) -> LabelTotals {
    LabelTotals {
        queues: row.queues,
        partitions: row.partitions,
        messages: LabelMessages { total: row.total, pending: row.pending },
    }
}
