//! Routes that list consumer groups with their positions and lag.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use axum::extract::Path;
use serde::{Serialize, Serializer};
use uuid::Uuid;

use super::problems::ListedProblem;
use crate::broker::reports::inspect::groups::{CursorLag, CursorList, GroupTotals, PartitionStates};
use crate::broker::reports::problems::{Problem, ProblemFilter};
use crate::http::access::Access;
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::{Query, check_name};
use crate::http::request::payloads::SeesPayloads;
use crate::http::routes::parameters::{Kind, Parameter, QUEUE};
use crate::http::routes::{ResponseSpec, Route, route};
use crate::http::schema::models::{Described, Rows, Time, models, reply};
use crate::http::schema::{Schema, array, words};
use crate::http::state::AppState;
use crate::ids::IdSpace;
use crate::input::duration;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/consumer-groups" ReadOnly Tenant "List consumer groups, one row per group and queue" => all)
        .query(&[&[QUEUE, Parameter::new("consumers", Kind::Boolean, "Also describe each group's consumers")]])
        .responses(&[ResponseSpec::new("200", "One row per consumer group and queue").of(array(&ConsumerGroup::SCHEMA))]),
    route!(get "/api/v1/consumer-groups/lagging" ReadOnly Tenant "List the partitions on which a consumer group lags" => lagging)
        .query(&[&[Parameter::new("minLagSeconds", Kind::Number, "Minimum lag in seconds; default 3600")]])
        .responses(&[ResponseSpec::new("200", "One row per consumer group and partition").of(array(&LaggingPartition::SCHEMA))]),
    route!(get "/api/v1/consumer-groups/{group}" ReadOnly Tenant "Get a consumer group's position and lag on each partition" => one)
        .query(&[&[QUEUE, Parameter::new("partition", Kind::Text, "List only the partitions with this name")]])
        .responses(&[ResponseSpec::new("200", "The group's cursors by queue name. An unknown group has none").of(Schema::Map(&GroupCursors::SCHEMA))]),
];

models! {
    Serialize, "camelCase";

    /// A consumer group on one queue.
    struct ConsumerGroup<'a> {
        name: &'a str,
        /// The queue name, as a list.
        topics: Vec<&'a str>,
        queue_name: &'a str,
        /// Same as `partitionCursors`.
        members: i64,
        partition_cursors: i64,
        partitions_with_lag: i64,
        /// Number of messages that the group has not completed.
        total_lag: i64,
        /// Number of these messages that wait only for a consumer.
        deliverable_messages: i64,
        /// Number of these messages that are under a lease.
        running_messages: i64,
        partitions_by_state: PartitionsByState,
        /// Seconds since these figures were last known to be current. Only large queues are not counted for the request.
        census_age_seconds: i64,
        /// Age of the oldest uncompleted message, in seconds. On an unordered queue, only the wait of deliverable messages counts.
        max_time_lag: i64,
        /// `Lagging` means more than five minutes behind. `Dead` means that the group has consumed nothing.
        state: &'a str = words(&["Stable", "Lagging", "Dead"]),
        storage: &'a str = words(&["segments"]),
        subscription_mode: Option<&'a str>,
        subscription_timestamp: Option<Time>,
        subscription_created_at: Option<Time>,
        conflation: bool,
        /// The values that the headers of the group's messages must have. Absent if it receives all messages.
        #[serde(rename = "where", skip_serializing_if = "Option::is_none")]
        filter: Option<BTreeMap<String, Vec<String>>>,
        /// Present if this group is paused on the queue.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        paused: bool,
        /// Present if the group works off a backlog under `maxConcurrency`, `maxMessagesPerSecond` or a limit per partition.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        limited: bool,
        /// Number of partitions whose own limit holds back messages. Absent if there are none.
        #[serde(skip_serializing_if = "Option::is_none")]
        full_partitions: Option<i64>,
        /// Number of partitions in which the group is paused. Absent if there are none.
        #[serde(skip_serializing_if = "Option::is_none")]
        paused_partitions: Option<i64>,
        /// Number of messages that pops have held back behind earlier jobs. Absent if there are none.
        #[serde(skip_serializing_if = "Option::is_none")]
        waiting_jobs: Option<i64>,
        /// Present if the group's pops by namespace or task serve this queue first, because its priority is higher.
        #[serde(skip_serializing_if = "Option::is_none")]
        higher_queue: Option<&'a str>,
        /// Present with `consumers=true`.
        #[serde(skip_serializing_if = "Option::is_none")]
        consumers: Option<GroupConsumers<'a>>,
    }

    /// The partitions in which a group has a backlog or is paused.
    struct PartitionsByState {
        /// A message waits only for a consumer.
        ready: i64,
        /// Consumers hold all messages that can be delivered.
        leased: i64,
        /// The messages wait for a retry or a delay.
        waiting: i64,
        /// A limit of the partition or of the group holds back a message.
        limited: i64,
        /// The partition, the group or the queue is paused.
        paused: i64,
    }

    /// The consumers of a group on one queue, over all brokers.
    struct GroupConsumers<'a> {
        /// Number of long polls that are waiting for messages.
        waiting: i64,
        /// Number of pops that hold a lease.
        holding_leases: i64,
        /// Number of acks in the last ten minutes that arrived after their lease had ended.
        late_acks: i64,
        /// Whether more consumers could work on the backlog if it were not in leased partitions.
        held_by_order: bool,
        /// Problems and their remedies, as text for people.
        advice: Vec<String>,
        /// The problems of the group and of its queue.
        problems: Vec<ListedProblem<'a>>,
    }

    /// The cursors of a consumer group on one queue.
    struct GroupCursors<'a> {
        conflation: bool,
        partitions: Vec<GroupCursor<'a>>,
        /// Present if this queue may have more cursors, or further queues were left out. The slowest partitions then come first.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        truncated: bool,
    }

    /// The position of a consumer group in one partition.
    struct GroupCursor<'a> {
        partition: &'a str,
        /// Id of the lease.
        worker_id: Option<Uuid>,
        last_consumed_at: (),
        total_consumed: i64,
        offset_lag: i64,
        time_lag_seconds: i64,
        lease_active: bool,
        /// Present if the partition's own limit holds back messages.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        full: bool,
        /// Present if the group is paused in this partition.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        paused: bool,
        /// When that pause ends. Absent if only a resume ends it.
        #[serde(skip_serializing_if = "Option::is_none")]
        paused_until: Option<Time>,
    }
}

models! {
    Serialize, "snake_case";

    /// A partition on which a consumer group lags.
    struct LaggingPartition<'a> {
        consumer_group: &'a str,
        queue_name: &'a str,
        partition_name: &'a str,
        partition_id: Uuid,
        /// Id of the lease.
        worker_id: Option<Uuid>,
        offset_lag: i64,
        time_lag_seconds: i64,
        lag_hours: f64,
        oldest_unconsumed_at: Option<Time>,
        last_consumed_at: (),
    }
}

/// A consumer group's cursors, serialized as a JSON object with one key per queue, in the order of the `Vec`.
struct ByQueue<'a>(Vec<(&'a str, GroupCursors<'a>)>);

impl Serialize for ByQueue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(queue, cursors)| (queue, cursors)))
    }
}

const LAG_SECONDS_DEFAULT: f64 = 3600.0;
/// A group whose oldest pending message is older than this has the state `Lagging`.
const LAGGING_SECONDS: i64 = 300;
/// How long a listing waits for the checks before it shows the stored problems.
const CHECK_WAIT: Duration = Duration::from_secs(2);
const PROBLEMS_PER_KIND: i64 = 10_000;

/// Problems by their queue and group.
type ProblemIndex<'a> = HashMap<(Option<&'a str>, Option<&'a str>), Vec<&'a Problem>>;

pub async fn all(
    state: AppState,
    caller: Caller,
    credential: Credential,
    SeesPayloads(sees_payloads): SeesPayloads,
    query: Query,
) -> ApiResult {
    let queue = query.name("queue")?;
    let totals = state.broker()?.group_list().totals(caller.tenant).await?;
    let with_consumers = query.boolean("consumers")? == Some(true);
    let problems = if with_consumers {
        let all = state.broker()?.problems();
        all.freshen(CHECK_WAIT).await;
        let mut problems = all.list(ProblemFilter::Tenant(caller.tenant), PROBLEMS_PER_KIND).await?;
        // A problem without a queue can name any queue of the tenant.
        problems.retain(|problem| problem.queue.is_some() || !credential.is_restricted(Access::ReadOnly));
        if sees_payloads {
            all.add_errors(&mut problems).await?;
        }
        problems
    } else {
        Vec::new()
    };
    let mut index = ProblemIndex::new();
    for problem in &problems {
        index.entry((problem.queue.as_deref(), problem.group.as_deref())).or_default().push(problem);
    }
    let listed = totals.iter().filter(|group| queue.is_none_or(|queue| group.queue == queue));
    Ok(reply(&Rows::new(listed.map(|group| row_of(group, with_consumers.then(|| consumers_of(group, &index)))))))
}

fn consumers_of<'a>(totals: &'a GroupTotals, index: &ProblemIndex<'a>) -> GroupConsumers<'a> {
    let (queue, group) = (Some(totals.queue.as_str()), Some(totals.group.as_str()));
    let subjects = [(queue, group), (queue, None), (None, group), (None, None)];
    let problems: Vec<&Problem> = subjects.iter().filter_map(|subject| index.get(subject)).flatten().copied().collect();
    let own = problems.iter().filter(|problem| problem.group.is_some());
    GroupConsumers {
        waiting: totals.consumers.waiting,
        holding_leases: totals.holders,
        late_acks: totals.consumers.late_acks,
        held_by_order: totals.is_held_by_order(),
        advice: own.map(|problem| format!("{} {}", problem.found, problem.advice())).collect(),
        problems: problems.iter().copied().map(ListedProblem::from).collect(),
    }
}

fn row_of<'a>(totals: &'a GroupTotals, consumers: Option<GroupConsumers<'a>>) -> ConsumerGroup<'a> {
    let state = match totals {
        GroupTotals { lag_seconds, .. } if *lag_seconds > LAGGING_SECONDS => "Lagging",
        GroupTotals { has_consumed: true, .. } => "Stable",
        _ => "Dead",
    };
    let PartitionStates { ready, leased, waiting, limited, paused } = totals.partitions;
    ConsumerGroup {
        name: &totals.group,
        topics: vec![&totals.queue],
        queue_name: &totals.queue,
        members: totals.cursors,
        partition_cursors: totals.cursors,
        partitions_with_lag: totals.lagging,
        total_lag: totals.lag,
        deliverable_messages: totals.deliverable,
        running_messages: totals.running,
        partitions_by_state: PartitionsByState { ready, leased, waiting, limited, paused },
        census_age_seconds: totals.age_seconds,
        max_time_lag: totals.lag_seconds,
        state,
        storage: "segments",
        subscription_mode: totals.mode.as_deref(),
        subscription_timestamp: totals.subscribed_at.map(Time::millis),
        subscription_created_at: totals.registered_at.map(Time::millis),
        conflation: totals.conflation,
        filter: totals.filter.as_deref().and_then(|text| serde_json::from_str(text).ok()),
        paused: totals.is_group_paused,
        limited: totals.is_limited(),
        full_partitions: Some(totals.full_partitions).filter(|partitions| *partitions > 0),
        paused_partitions: Some(totals.paused_partitions).filter(|partitions| *partitions > 0),
        waiting_jobs: Some(totals.waiting_jobs).filter(|jobs| *jobs > 0),
        higher_queue: totals.higher_queue.as_deref(),
        consumers,
    }
}

pub async fn lagging(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let seconds = match query.text("minLagSeconds") {
        None => LAG_SECONDS_DEFAULT,
        Some(text) => text
            .trim()
            .parse::<f64>()
            .ok()
            .or_else(|| Some(duration::parse(text, None).ok()?.as_secs_f64()))
            // Limit the value to a century, so that date arithmetic cannot overflow.
            .filter(|seconds| (0.0..=3.2e9).contains(seconds))
            .ok_or_else(|| ApiError::BadRequest(format!("minLagSeconds must be a number of seconds, got {text:?}")))?,
    };
    let broker = state.broker()?;
    let cursors = broker.group_list().lagging(caller.tenant, seconds).await?;
    let ids = broker.ids();
    Ok(reply(&Rows::new(cursors.iter().map(|cursor| lagging_row(cursor, ids)))))
}

fn lagging_row(cursor: &CursorLag, ids: IdSpace) -> LaggingPartition<'_> {
    LaggingPartition {
        consumer_group: &cursor.group,
        queue_name: &cursor.queue,
        partition_name: &cursor.partition_name,
        partition_id: ids.partition(cursor.partition),
        worker_id: cursor.lease_id,
        offset_lag: cursor.lag,
        time_lag_seconds: cursor.lag_seconds,
        lag_hours: (cursor.lag_seconds as f64 / 36.0).round() / 100.0,
        oldest_unconsumed_at: cursor.oldest_at.map(Time::millis),
        last_consumed_at: (),
    }
}

/// Lists a group's cursors by queue.
pub async fn one(state: AppState, caller: Caller, Path(group): Path<String>, query: Query) -> ApiResult {
    check_name("group", &group)?;
    let (queue, partition) = (query.name("queue")?, query.name("partition")?);
    let CursorList { cursors, cut_from } =
        state.broker()?.group_list().cursors(caller.tenant, &group, queue, partition).await?;
    let mut queues = Vec::new();
    for queue in cursors.chunk_by(|a, b| a.queue == b.queue) {
        let Some(first) = queue.first() else { continue };
        let partitions = queue.iter().map(partition_row).collect();
        let truncated = cut_from.as_ref().is_some_and(|cut| first.queue >= *cut);
        queues.push((first.queue.as_str(), GroupCursors { conflation: first.conflation, partitions, truncated }));
    }
    Ok(reply(&ByQueue(queues)))
}

fn partition_row(cursor: &CursorLag) -> GroupCursor<'_> {
    GroupCursor {
        partition: &cursor.partition_name,
        worker_id: cursor.lease_id,
        last_consumed_at: (),
        total_consumed: cursor.consumed,
        offset_lag: cursor.lag,
        time_lag_seconds: cursor.lag_seconds,
        lease_active: cursor.is_leased,
        full: cursor.is_full,
        paused: cursor.pause.is_paused,
        paused_until: cursor.pause.pause_ends_at.map(Time::millis),
    }
}
