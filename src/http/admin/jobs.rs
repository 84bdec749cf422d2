//! Routes that list, retry and dead-letter a group's jobs, and look up a message. See `docs/reference/protocol/jobs.md`.

use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use uuid::Uuid;

use crate::broker::error::BrokerError;
use crate::broker::job_actions::{ActionReport, JobAction};
use crate::broker::reports::jobs::lookup::GroupState;
use crate::broker::reports::jobs::named::NamedJobs;
use crate::broker::reports::jobs::search::{JobDetail, JobKind, JobSearch, SCANNED_ROWS_MAX, ScanPosition};
use crate::broker::reports::jobs::{Job, JobFilter, JobState, Jobs, WaitCause};
use crate::http::error::{ApiError, ApiResult, coded, envelope};
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name, object};
use crate::http::request::response_memory::reserved_json;
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::{ABSENT, ResponseSpec, Route, route};
use crate::http::schema::Schema;
use crate::http::schema::models::{Described, Time, encode, models, reply};
use crate::http::state::AppState;
use crate::ids::{DEFAULT_PARTITION, QueueName};

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/consumer-groups/{group}/jobs" ReadOnly Tenant "List a group's running, retrying and waiting messages in all queues" => list_in_queues)
        .query(&[&[PARTITION, Parameter::new("after", Kind::Text, "Only queues whose names sort after this one")]])
        .returns(QueueJobList::SCHEMA),
    route!(get "/api/v1/consumer-groups/{group}/queues/{queue}/jobs" ReadOnly Tenant "List the messages that are running, or wait for a retry or for earlier jobs" => list)
        .query(&[LISTING])
        .returns(GroupJobList::SCHEMA)
        .responses(&[ABSENT]),
    route!(post "/api/v1/consumer-groups/{group}/queues/{queue}/jobs/retry" ReadWrite Tenant "Retry a group's jobs now" => retry)
        .deletes()
        .audited()
        .body(GroupJobSelection::SCHEMA)
        .returns(GroupJobsChanged::SCHEMA)
        .responses(&[ABSENT, UNCHANGED]),
    route!(post "/api/v1/consumer-groups/{group}/queues/{queue}/jobs/dead-letter" ReadWrite Tenant "Make dead letters of a group's jobs" => dead_letter)
        .deletes()
        .audited()
        .body(GroupJobSelection::SCHEMA)
        .returns(GroupJobsChanged::SCHEMA)
        .responses(&[ABSENT, UNCHANGED]),
    route!(get "/api/v1/resources/queues/{queue}/partitions/{partition}/messages/{transaction}" ReadOnly Tenant "Get the state of a message in each consumer group" => look_up)
        .query(&[&[Parameter::new("includeDelayed", Kind::Boolean, "Also return a message that is still delayed or staged")]])
        .returns(MessageStates::SCHEMA)
        .responses(&[NOT_STORED]),
];

const LIMIT_DEFAULT: i64 = 100;
const LIMIT_MAX: i64 = 500;
const PARTITION: Parameter = Parameter::new("partition", Kind::Text, "Only jobs of the partition with this name");
const LISTING: &[Parameter] = &[
    Parameter::new("state", Kind::OneOf(&["running", "retrying", "waiting"]), "Only jobs in this state"),
    PARTITION,
    Parameter::new("limit", Kind::Count, "Page size; default 100, at most 500"),
    Parameter::new("from", Kind::Text, "The field `next` of the previous page"),
    Parameter::new("maxTotal", Kind::Count, "Stop counting `total` at this number, or at the first job after the page"),
];
const UNCHANGED: ResponseSpec =
    ResponseSpec::new("409", "The state of the named message does not allow the change, or its id names no single job")
        .of(JobUnchanged::SCHEMA);
const NOT_STORED: ResponseSpec = ResponseSpec::new(
    "404",
    "No such message is stored. With the `code` `staged` it exists, and with `search_incomplete` it may exist",
);
const NO_MESSAGE: &str = "Message not found";
const NO_GROUP: &str = "Queue or consumer group not found";
pub const NO_JOB: &str = "the message is neither running nor waiting for a retry in this consumer group";

models! {
    Deserialize, "camelCase";

    /// The jobs to change. Give one of `transactionId`, `offset` and `all`.
    #[serde(deny_unknown_fields)]
    struct GroupJobSelection {
        /// The partition's name. For a single message, the default is `Default`.
        #[serde(default)]
        partition: Option<String>,
        #[serde(default)]
        transaction_id: Option<String>,
        #[serde(default)]
        offset: Option<i64>,
        #[serde(default)]
        all: bool,
        /// Only jobs that are `running`, `retrying` or `waiting`. With `all`, the default is `retrying`.
        #[serde(default)]
        state: Option<String>,
        /// Only count the selected jobs.
        #[serde(default)]
        dry_run: bool,
    }
}

models! {
    Serialize, "camelCase";

    /// How far a consumer group has got with a message.
    struct DeliveryProgress<'a> {
        state: &'a str = Schema::Words(&["pending", "running", "retrying", "waiting", "completed", "dead_letter"]),
        /// Deliveries so far. Null once the message is finished.
        attempts: Option<i32>,
        /// Failures that have counted against `retryLimit`. Null once the message is completed.
        failures: Option<i32>,
        /// The start of the last error that a consumer reported.
        last_error: Option<&'a str>,
        /// When a running message was delivered.
        delivered_at: Option<Time>,
        lease_expires_at: Option<Time>,
        /// The current time if the message is due.
        next_attempt_at: Option<Time>,
        /// Present if the message waits for earlier jobs, for a pause, for its partition's limit, or for a queue with a higher priority.
        #[serde(skip_serializing_if = "Option::is_none")]
        waits_for: Option<&'a str> = Schema::Words(&["earlier_jobs", "partition_limit", "higher_priority", "pause", "paused"]),
        /// With `higher_priority`, the name of that queue.
        #[serde(skip_serializing_if = "Option::is_none")]
        higher_queue: Option<&'a str>,
    }

    /// A message that is running, or waits for a retry or for earlier jobs.
    struct GroupJob<'a> {
        queue: &'a str,
        partition: &'a str,
        offset: i64,
        transaction_id: &'a str,
        /// The producer's id, if the message is a replay.
        #[serde(skip_serializing_if = "Option::is_none")]
        original_transaction_id: Option<&'a str>,
        #[serde(flatten)]
        progress: DeliveryProgress<'a>,
    }

    /// A page of jobs, sorted by partition name and offset.
    struct GroupJobList<'a> {
        jobs: Vec<GroupJob<'a>>,
        /// Number of jobs on this and all later pages, up to `maxTotal`.
        total: i64,
        next: Option<String>,
    }

    /// The jobs of whole queues, sorted by queue, partition and offset.
    struct QueueJobList<'a> {
        jobs: Vec<GroupJob<'a>>,
        /// The queue that did not fit. List its jobs separately, and pass its name as `after` to continue.
        stopped_at: Option<&'a str>,
    }

    /// The result of retrying or dead-lettering jobs.
    struct GroupJobsChanged<'a> {
        dry_run: bool,
        /// Number of changed jobs, or with `dryRun` of selected jobs.
        jobs: i64,
        skipped: i64,
        /// Why the last of the skipped jobs was not changed.
        skip_reason: Option<&'a str>,
        /// False if the time ran out. Repeat the request to continue.
        complete: bool,
        /// Present if a pause keeps any of the retried jobs from running.
        #[serde(skip_serializing_if = "Option::is_none")]
        paused: Option<bool>,
    }

    /// Why a job was not changed.
    struct JobUnchanged<'a> {
        error: &'a str,
        /// `ambiguous_id` if several jobs have the id, or `search_incomplete` if not all jobs were searched.
        #[serde(skip_serializing_if = "Option::is_none")]
        code: Option<&'a str>,
        /// With a `code`, the offsets of the jobs that were found.
        #[serde(skip_serializing_if = "Option::is_none")]
        offsets: Option<Vec<i64>>,
    }

    /// The state of a message in one consumer group.
    struct MessageGroupState<'a> {
        consumer_group: &'a str,
        /// Set if this is the state of a replay of the message.
        replay_transaction_id: Option<&'a str>,
        #[serde(flatten)]
        progress: DeliveryProgress<'a>,
    }

    /// A message, and its state in each consumer group.
    struct MessageStates<'a> {
        queue: &'a str,
        partition: &'a str,
        /// Null for a message that is still delayed or staged.
        partition_id: Option<Uuid>,
        transaction_id: &'a str,
        /// -1 for a message that has never been in the partition.
        offset: i64,
        created_at: Time,
        groups: Vec<MessageGroupState<'a>>,
        /// Whether the backlog was too large to search all of it for replays.
        truncated: bool,
        /// With `includeDelayed`, when a timer will push a message with this id.
        deliver_at: Option<Time>,
        timer_key: Option<&'a str>,
        /// Whether a message with this id was committed from SQL, and no broker has stored it yet.
        staged: bool,
    }
}

fn higher_queue(cause: Option<&WaitCause>) -> Option<&str> {
    match cause? {
        WaitCause::HigherPriority(queue) => Some(queue),
        WaitCause::EarlierJobs | WaitCause::PartitionLimit | WaitCause::Pause | WaitCause::PartitionPause => None,
    }
}

fn progress_of(job: &Job) -> DeliveryProgress<'_> {
    DeliveryProgress {
        state: job.row.state.into_str(),
        attempts: Some(job.row.attempts),
        failures: Some(job.row.failures),
        last_error: job.last_error.as_deref(),
        delivered_at: job.delivered_at().map(Time::millis),
        lease_expires_at: job.lease_expires_at().map(Time::millis),
        next_attempt_at: job.next_attempt_at().map(Time::millis),
        waits_for: job.waits_for.as_ref().map(<&str>::from),
        higher_queue: higher_queue(job.waits_for.as_ref()),
    }
}

fn listed_job<'a>(queue: &'a str, transaction_id: &'a str, original_id: Option<&'a str>, job: &'a Job) -> GroupJob<'a> {
    GroupJob {
        queue,
        partition: &job.row.partition_name,
        offset: job.row.offset.0,
        transaction_id,
        original_transaction_id: original_id,
        progress: progress_of(job),
    }
}

fn progress_in(group: &GroupState) -> DeliveryProgress<'_> {
    let (state, attempts, failures, last_error) = match group {
        GroupState::Unfinished(job) => return progress_of(job),
        GroupState::NotDelivered(_) => ("pending", Some(0), Some(0), None),
        GroupState::Completed => ("completed", None, None, None),
        GroupState::DeadLetter(letter) => {
            ("dead_letter", None, Some(letter.retry_count.saturating_add(1)), Some(letter.reason.as_str()))
        }
    };
    let cause = if let GroupState::NotDelivered(cause) = group { cause.as_ref() } else { None };
    DeliveryProgress {
        state,
        attempts,
        failures,
        last_error,
        delivered_at: None,
        lease_expires_at: None,
        next_attempt_at: None,
        waits_for: cause.map(<&str>::from),
        higher_queue: higher_queue(cause),
    }
}

pub fn parse_state(text: Option<&str>) -> ApiResult<Option<JobState>> {
    match text {
        None => Ok(None),
        Some("running") => Ok(Some(JobState::Running)),
        Some("retrying") => Ok(Some(JobState::Retrying)),
        Some("waiting") => Ok(Some(JobState::Waiting)),
        Some(_) => Err(ApiError::BadRequest("state must be running, retrying or waiting".to_owned())),
    }
}

pub fn write_position((partition, offset): &(String, i64)) -> String {
    format!("{offset}-{}", hex::encode(partition))
}

pub fn read_position(text: &str) -> ApiResult<(String, i64)> {
    let position = text.split_once('-').and_then(|(offset, name)| {
        let name = String::from_utf8(hex::decode(name).ok()?).ok().filter(|name| !name.contains('\0'))?;
        Some((name, offset.parse::<i64>().ok()?))
    });
    position.ok_or_else(|| ApiError::BadRequest("from must be the field next of an earlier response".to_owned()))
}

async fn list(
    state: AppState,
    caller: Caller,
    Path((group, queue)): Path<(String, String)>,
    query: Query,
) -> ApiResult {
    check_name("group", &group)?;
    check_name("queue", &queue)?;
    let (wanted, partition) = (parse_state(query.text("state"))?, query.name("partition")?);
    let limit = query.integer("limit")?.unwrap_or(LIMIT_DEFAULT).clamp(1, LIMIT_MAX) as usize;
    let from = query.text("from").map(read_position).transpose()?;
    let total_max = query.integer("maxTotal")?.map(|total| total.max(0));
    let jobs = state.broker()?.jobs();
    let Some(queue) = jobs.queue_of(caller.queue(&queue), &group).await? else {
        return Ok(envelope(StatusCode::NOT_FOUND, NO_GROUP));
    };
    let mut range = JobFilter { group: &group, state: wanted, partition, offset: None }.range(&queue);
    if let Some(from) = from.filter(|(name, _)| partition.is_none_or(|only| only == name.as_str())) {
        range.from = from;
    }
    let (page, held) = jobs.list(&queue, &range, limit, total_max).await?;
    let listed = page.jobs.iter().map(|one| listed_job(&queue.name, &one.id, one.original_id.as_deref(), &one.job));
    let body = GroupJobList { jobs: listed.collect(), total: page.total, next: page.next.as_ref().map(write_position) };
    Ok(reserved_json(encode(&body), held))
}

async fn list_in_queues(state: AppState, caller: Caller, Path(group): Path<String>, query: Query) -> ApiResult {
    check_name("group", &group)?;
    let search = JobSearch {
        tenant: caller.tenant,
        group: Some(group),
        partition: query.name("partition")?.map(str::to_owned),
        from: query.name("after")?.map(ScanPosition::after_queue).unwrap_or_default(),
        limit: LIMIT_MAX as usize,
        rows_max: SCANNED_ROWS_MAX,
        ..JobSearch::default()
    };
    let kind = JobKind::Unfinished(&[JobState::Running, JobState::Retrying, JobState::Waiting]);
    let (page, held) = state.broker()?.jobs().search(kind, &search).await?;
    let stopped_at = page.next.as_ref().map(|next| next.queue.as_str());
    let jobs = page.found.iter().filter_map(|found| match &found.detail {
        JobDetail::Unfinished(job) if stopped_at != Some(found.queue.as_str()) => {
            Some(listed_job(&found.queue, &found.id, found.original_id.as_deref(), job))
        }
        _ => None,
    });
    Ok(reserved_json(encode(&QueueJobList { jobs: jobs.collect(), stopped_at }), held))
}

async fn retry(state: AppState, caller: Caller, Path(names): Path<(String, String)>, body: CommandBody) -> ApiResult {
    change(&state, caller, names, parse_selection(&body)?, JobAction::Retry).await
}

async fn dead_letter(
    state: AppState,
    caller: Caller,
    Path(names): Path<(String, String)>,
    body: CommandBody,
) -> ApiResult {
    change(&state, caller, names, parse_selection(&body)?, JobAction::DeadLetter).await
}

fn parse_selection(body: &[u8]) -> ApiResult<GroupJobSelection> {
    let asked: GroupJobSelection = serde_json::from_value(object(body)?.into()).map_err(ApiError::bad_body)?;
    check_name("partition", asked.partition.as_deref().unwrap_or_default())?;
    if u8::from(asked.all) + u8::from(asked.offset.is_some()) + u8::from(asked.transaction_id.is_some()) != 1 {
        return Err(ApiError::BadRequest("give exactly one of transactionId, offset and all: true".to_owned()));
    }
    Ok(asked)
}

async fn change(
    state: &AppState,
    caller: Caller,
    (group, queue): (String, String),
    asked: GroupJobSelection,
    action: JobAction,
) -> ApiResult {
    check_name("group", &group)?;
    check_name("queue", &queue)?;
    let mut filter = JobFilter {
        group: &group,
        state: parse_state(asked.state.as_deref())?.or(asked.all.then_some(JobState::Retrying)),
        partition: asked.partition.as_deref().or((!asked.all).then_some(DEFAULT_PARTITION)),
        offset: asked.offset,
    };
    let jobs = state.broker()?.jobs();
    let Some(queue) = jobs.queue_of(caller.queue(&queue), &group).await? else {
        return Ok(envelope(StatusCode::NOT_FOUND, NO_GROUP));
    };
    if let Some((partition, id)) = filter.partition.zip(asked.transaction_id.as_deref()) {
        let named = jobs.named(filter.range_for_id(&queue), id).await?;
        match (named.found.as_slice(), named.is_cut) {
            ([job], false) => filter.offset = Some(job.offset.0),
            ([], false) => return no_such_job(jobs, queue.qualified_name(), partition, id).await,
            _ => return Ok(no_single_job(&named)),
        }
    }
    let range = filter.range(&queue);
    let report = if asked.dry_run {
        ActionReport { changed: jobs.count(&range).await?, is_complete: true, ..ActionReport::default() }
    } else {
        let report = state.broker()?.job_actions().apply(&queue, range, action).await?;
        state.broker()?.console().forget();
        report
    };
    if !asked.all && report.changed == 0 {
        return Ok(envelope(StatusCode::CONFLICT, report.skip_reason.unwrap_or(NO_JOB)));
    }
    let response = reply(&GroupJobsChanged {
        dry_run: asked.dry_run,
        jobs: report.changed,
        skipped: report.skipped,
        skip_reason: report.skip_reason,
        complete: report.is_complete,
        paused: report.is_paused.then_some(true),
    });
    Ok(if asked.dry_run { nothing_done(response) } else { response })
}

/// Refuses an id that several jobs have, or may have.
fn no_single_job(named: &NamedJobs) -> Response {
    let each = named.found.iter().map(|job| format!("offset {} ({})", job.offset.0, job.state.into_str()));
    let listed = each.collect::<Vec<_>>().join(", ");
    let gave_up = "the search gave up, because the group has too many jobs in this partition";
    let (code, why) = match named.found.len() {
        0 => ("search_incomplete", gave_up.to_owned()),
        1 => ("search_incomplete", format!("{gave_up}, after it had found the id at {listed}")),
        _ => ("ambiguous_id", format!("several jobs have this id: {listed}")),
    };
    let error = &format!("{why}; nothing was changed, so select the job by its offset");
    let offsets = Some(named.found.iter().map(|job| job.offset.0).collect());
    (StatusCode::CONFLICT, reply(&JobUnchanged { error, code: Some(code), offsets })).into_response()
}

/// Refuses an id that none of the group's jobs has. The response is `404` only if the message does not exist.
async fn no_such_job(jobs: &Jobs, queue: QueueName<&str>, partition: &str, id: &str) -> ApiResult {
    let unstored = jobs.find_unstored(queue, partition, id, true).await?;
    if let Some(wait) = unstored.wait() {
        return Ok(envelope(StatusCode::CONFLICT, wait));
    }
    match (jobs.fate(queue, partition, id).await?, unstored.doubt) {
        (Some(_), _) => Ok(envelope(StatusCode::CONFLICT, NO_JOB)),
        (None, Some(doubt)) => Err(BrokerError::SearchIncomplete(doubt).into()),
        (None, None) => Ok(envelope(StatusCode::NOT_FOUND, NO_MESSAGE)),
    }
}

async fn look_up(
    state: AppState,
    caller: Caller,
    Path((queue, partition, id)): Path<(String, String, String)>,
    query: Query,
) -> ApiResult {
    check_name("queue", &queue)?;
    check_name("partition", &partition)?;
    let broker = state.broker()?;
    let includes_unstored = query.boolean("includeDelayed")? == Some(true);
    let unstored = broker.jobs().find_unstored(caller.queue(&queue), &partition, &id, includes_unstored).await?;
    let fate = match broker.jobs().fate(caller.queue(&queue), &partition, &id).await {
        Err(BrokerError::SearchIncomplete(_)) if unstored.wait().is_some() => None,
        fate => fate?,
    };
    let (fate, timer) = (fate.as_ref(), unstored.delayed.as_ref().map(|(_, timer)| timer));
    let accepted_at = unstored.staged_at.or(unstored.delayed.as_ref().map(|(at, _)| *at)).filter(|_| includes_unstored);
    let Some(created_at) = fate.map(|fate| fate.created_at).or(accepted_at) else {
        return match (unstored.wait(), unstored.doubt) {
            (Some(wait), _) => Ok(coded(StatusCode::NOT_FOUND, wait, "staged")),
            (None, Some(doubt)) => Err(BrokerError::SearchIncomplete(doubt).into()),
            (None, None) => Ok(envelope(StatusCode::NOT_FOUND, NO_MESSAGE)),
        };
    };
    let groups = fate.into_iter().flat_map(|fate| &fate.groups).map(|(name, (group, replay))| MessageGroupState {
        consumer_group: name,
        replay_transaction_id: replay.as_deref(),
        progress: progress_in(group),
    });
    Ok(reply(&MessageStates {
        queue: &queue,
        partition: &partition,
        partition_id: fate.map(|fate| broker.ids().partition(fate.partition)),
        transaction_id: &id,
        offset: fate.map_or(-1, |fate| fate.offset.0),
        created_at: Time::millis(created_at),
        groups: groups.collect(),
        truncated: fate.is_some_and(|fate| fate.is_cut),
        deliver_at: timer.map(|timer| Time::millis(timer.deliver_at)),
        timer_key: timer.map(|timer| timer.key.as_str()),
        staged: unstored.staged_at.is_some(),
    }))
}
