//! Routes that count dead letters by error message, and that replay or delete many of them in a background job. See
//! `docs/reference/protocol/dead-letters.md`.

use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use uuid::Uuid;

use crate::broker::dead_letters::bulk::{JobAction, JobId, JobSpec, JobState, LetterJob};
use crate::broker::dead_letters::causes::{Cause, LetterLine, LetterSelection, SAMPLE};
use crate::http::admin::dead_letters::{LETTER_ERROR, PARTITION, empty_filter, only_failed_group};
use crate::http::admin::maintenance;
use crate::http::error::{ApiError, ApiResult, envelope};
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name, instant_of, time_of};
use crate::http::routes::parameters::{CONSUMER_GROUP, Kind, Parameter, QUEUE};
use crate::http::routes::{ABSENT, ResponseSpec, Route, route};
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::schema::{BOOLEAN, TIME, nullable, words};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/dlq/causes" ReadOnly Tenant "Count the newest dead letters, grouped by similar error message" => causes)
        .query(&[&[
        QUEUE,
        CONSUMER_GROUP,
        PARTITION,
        ERROR_TEXT,
        SINCE,
        BEFORE,
        CAUSES,
        LETTERS,
    ]])
        .returns(DeadLetterCauses::SCHEMA),
    route!(post "/api/v1/dlq/replay" ReadWrite Tenant "Start a bulk operation that replays all matching dead letters" => replay)
        .deletes()
        .audited()
        .body(DeadLetterFilter::SCHEMA)
        .responses(&[CREATED])
        .errors(LETTER_ERROR),
    route!(post "/api/v1/dlq/delete" Admin Tenant "Start a bulk operation that deletes all matching dead letters" => delete)
        .deletes()
        .body(DeadLetterFilter::SCHEMA)
        .responses(&[CREATED]),
    route!(get "/api/v1/dlq/jobs" ReadOnly Tenant "List the bulk operations on dead letters, running ones first" => list)
        .returns(DeadLetterJobs::SCHEMA),
    route!(get "/api/v1/dlq/jobs/{job}" ReadOnly Tenant "Get the progress of a bulk operation on dead letters" => progress)
        .returns(DeadLetterJob::SCHEMA)
        .responses(&[ABSENT]),
    route!(post "/api/v1/dlq/jobs/{job}/cancel" ReadWrite Tenant "Cancel a bulk operation on dead letters after its current batch" => cancel)
        .deletes()
        .audited()
        .returns(DeadLetterJob::SCHEMA)
        .responses(&[ABSENT]),
];

const CREATED: ResponseSpec = ResponseSpec::new("202", "The operation was created").of(DeadLetterJob::SCHEMA);

const ERROR_TEXT: Parameter =
    Parameter::new("text", Kind::Text, "Only dead letters whose error message contains this text, ignoring case");
const SINCE: Parameter = Parameter::new("since", Kind::Instant, "Only dead letters created at or after this time");

const BEFORE: Parameter = Parameter::new("before", Kind::Instant, "Only dead letters created before this time");
const CAUSES: Parameter = Parameter::new("causes", Kind::Text, "Only the causes with these keys, separated by commas");
const LETTERS: Parameter =
    Parameter::new("letters", Kind::Count, "Also list this many of the newest matching dead letters; at most 1000");
const LETTERS_MAX: i64 = 1_000;

models! {
    Deserialize, "camelCase";

    /// The dead letters of a bulk operation. At least one filter is required, and unknown fields are rejected.
    #[serde(deny_unknown_fields)]
    struct DeadLetterFilter {
        /// Only dead letters of this queue.
        #[serde(default)]
        queue: Option<String>,
        /// Only dead letters of this consumer group.
        #[serde(default)]
        consumer_group: Option<String>,
        /// Only dead letters of the partitions with this name.
        #[serde(default)]
        partition: Option<String>,
        /// Only dead letters created at or after this time.
        #[serde(default)]
        since: Option<String> = nullable(&TIME),
        /// Only dead letters created before this time.
        #[serde(default)]
        before: Option<String> = nullable(&TIME),
        /// Only dead letters whose error message contains this text, ignoring case.
        #[serde(default)]
        text: Option<String>,
        /// Only dead letters with these causes, by the `key` that `GET /api/v1/dlq/causes` returns.
        #[serde(default)]
        causes: Option<Vec<String>>,
        /// The queue to replay into; by default, each message's original queue.
        #[serde(default)]
        to_queue: Option<String>,
        /// Only the dead letters with these ids.
        #[serde(default)]
        ids: Option<Vec<Uuid>>,
        /// Deliver each replayed message only to the consumer group that failed to process it. The default is true, except for the messages that `toQueue` moves to another queue.
        #[serde(default)]
        only_failed_group: Option<Value> = nullable(&BOOLEAN),
    }
}

models! {
    Serialize, "camelCase";

    /// The causes of the newest dead letters, most frequent first.
    struct DeadLetterCauses<'a> {
        causes: Vec<DeadLetterCause<'a>>,
        /// Maximum number of dead letters that are counted.
        sample: i64,
        /// Repeats the parameter `partition`.
        #[serde(skip_serializing_if = "Option::is_none")]
        partition: Option<&'a str>,
        /// Present if the parameter `letters` is set.
        #[serde(skip_serializing_if = "Option::is_none")]
        letters: Option<Vec<DeadLetterLine<'a>>>,
    }

    /// A dead letter without its payload.
    struct DeadLetterLine<'a> {
        id: Uuid,
        queue: &'a str,
        partition: &'a str,
        consumer_group: &'a str,
        transaction_id: &'a str,
        /// The id that the producer gave. Present if the message was a replay.
        #[serde(skip_serializing_if = "Option::is_none")]
        original_transaction_id: Option<&'a str>,
        error_message: &'a str,
        failed_at: Time,
    }

    /// Dead letters with similar error messages.
    struct DeadLetterCause<'a> {
        /// Identifies the cause in the filter of a bulk operation.
        key: &'a str,
        text: &'a str,
        messages: i64,
        latest: Time,
        places: Vec<DeadLetterSource<'a>>,
    }

    /// The number of dead letters with one cause in one queue and consumer group.
    struct DeadLetterSource<'a> {
        queue: &'a str,
        consumer_group: &'a str,
        messages: i64,
    }

    /// Bulk operations on dead letters, running ones first.
    struct DeadLetterJobs<'a> {
        jobs: Vec<DeadLetterJob<'a>>,
    }

    /// A bulk operation on dead letters, and its progress.
    struct DeadLetterJob<'a> {
        id: Uuid,
        action: JobAction = words(&["replay", "delete"]),
        state: JobState = words(&["counting", "running", "done", "cancelled"]),
        /// Number of matching dead letters counted so far.
        total: i64,
        /// Number of dead letters replayed or deleted so far.
        done: i64,
        /// Number of dead letters that were skipped and kept because they had already been replayed, or are superseded.
        kept: i64,
        /// How many of the kept dead letters are superseded. Present unless it is 0.
        #[serde(skip_serializing_if = "Option::is_none")]
        superseded: Option<i64>,
        /// The filter `partition`, if it is set.
        #[serde(skip_serializing_if = "Option::is_none")]
        partition: Option<&'a str>,
        /// Number of dead letters that could not be replayed and were kept.
        failed: i64,
        /// The error of the first replay that failed.
        error: Option<&'a str>,
        created_at: Time,
        /// When the operation finished or was cancelled.
        ended_at: Option<Time>,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        only_failed_group: bool,
    }
}

impl DeadLetterFilter {
    fn read(body: &[u8], caller: Caller, action: JobAction) -> ApiResult<JobSpec> {
        let body: DeadLetterFilter = serde_json::from_slice(body).map_err(ApiError::bad_body)?;
        let names = [("queue", &body.queue), ("consumerGroup", &body.consumer_group), ("partition", &body.partition)];
        for (field, name) in names.into_iter().chain([("toQueue", &body.to_queue)]) {
            name.as_deref().map_or(Ok(()), |name| check_name(field, name))?;
        }
        // Reject empty filters. They usually come from an unset shell variable, and would match too much or nothing.
        for (field, name) in names {
            if name.as_deref() == Some("") {
                return Err(empty_filter(field));
            }
        }
        if let Some(text) = &body.text {
            check_name("text", text)?;
            if text.trim().is_empty() {
                return Err(empty_filter("text"));
            }
        }
        if body.causes.as_ref().is_some_and(|keys| keys.is_empty() || keys.iter().any(|key| key.trim().is_empty())) {
            return Err(empty_filter("causes"));
        }
        body.causes.iter().flatten().try_for_each(|cause| check_name("causes", cause))?;
        let since = body.since.as_deref().map(|text| time_of("since", text)).transpose()?;
        let choice = LetterSelection {
            tenant: caller.tenant,
            queue: body.queue,
            group: body.consumer_group,
            partition: body.partition,
            since,
            before: body.before.as_deref().map(|text| time_of("before", text)).transpose()?,
            text: body.text.unwrap_or_default(),
            causes: body.causes.unwrap_or_default(),
        };
        if body.ids.as_ref().is_some_and(Vec::is_empty) {
            return Err(empty_filter("ids"));
        }
        if body.ids.is_none() && choice == (LetterSelection { tenant: caller.tenant, ..LetterSelection::default() }) {
            let all = "set queue, consumerGroup, partition, causes, ids, text, before or since: an operation without a filter would match every dead letter";
            return Err(ApiError::BadRequest(all.to_owned()));
        }
        let to_queue = body.to_queue.filter(|name| !name.is_empty());
        let chosen = only_failed_group(body.only_failed_group.as_ref())?;
        if chosen == Some(true) && action == JobAction::Delete {
            let why =
                "onlyFailedGroup applies only to replays; to delete the dead letters of one group, set consumerGroup";
            return Err(ApiError::BadRequest(why.to_owned()));
        }
        // Apply the default now if it is the same for all dead letters, so that the response can report it.
        let only_failed_group = chosen.or(match (action, &choice.queue, &to_queue) {
            (JobAction::Delete, ..) => Some(false),
            (JobAction::Replay, _, None) => Some(true),
            (JobAction::Replay, from, Some(to)) => from.as_ref().map(|from| from == to),
        });
        Ok(JobSpec { action, choice, letters: body.ids.unwrap_or_default(), to_queue, only_failed_group })
    }
}

pub async fn causes(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let choice = LetterSelection {
        tenant: caller.tenant,
        queue: query.name("queue")?.map(str::to_owned),
        group: query.name("consumerGroup")?.map(str::to_owned),
        partition: query.name("partition")?.map(str::to_owned),
        since: instant_of(&query, "since")?,
        before: instant_of(&query, "before")?,
        text: query.name("text")?.unwrap_or_default().to_owned(),
        causes: query.name("causes")?.map_or_else(Vec::new, |keys| keys.split(',').map(str::to_owned).collect()),
    };
    let causes = state.broker()?.dead_letters().causes(&choice).await?;
    let newest = match query.integer("letters")? {
        Some(limit) => Some(state.broker()?.dead_letters().newest_of(&choice, limit.clamp(0, LETTERS_MAX)).await?),
        None => None,
    };
    let letters = newest.as_ref().map(|letters| letters.iter().map(letter_row).collect());
    Ok(reply(&DeadLetterCauses {
        causes: causes.iter().map(cause_row).collect(),
        sample: SAMPLE,
        partition: choice.partition.as_deref(),
        letters,
    }))
}

fn letter_row(letter: &LetterLine) -> DeadLetterLine<'_> {
    DeadLetterLine {
        id: letter.id,
        queue: &letter.queue_name,
        partition: &letter.partition_name,
        consumer_group: &letter.group_name,
        transaction_id: &letter.transaction_id,
        original_transaction_id: letter.original_id.as_deref(),
        error_message: &letter.reason,
        failed_at: Time::millis(letter.failed_at),
    }
}

fn cause_row(cause: &Cause) -> DeadLetterCause<'_> {
    let places = cause.by_queue_and_group.iter().map(|((queue, consumer_group), hours)| DeadLetterSource {
        queue,
        consumer_group,
        messages: hours.values().sum(),
    });
    DeadLetterCause {
        key: &cause.key,
        text: &cause.text,
        messages: cause.letters,
        latest: Time::millis(cause.latest),
        places: places.collect(),
    }
}

pub async fn replay(state: AppState, caller: Caller, body: CommandBody) -> ApiResult {
    let order = DeadLetterFilter::read(&body, caller, JobAction::Replay)?;
    if state.spool.maintenance() {
        return Ok(maintenance::no_replay());
    }
    start_job(&state, &order).await
}

pub async fn delete(state: AppState, caller: Caller, body: CommandBody) -> ApiResult {
    start_job(&state, &DeadLetterFilter::read(&body, caller, JobAction::Delete)?).await
}

async fn start_job(state: &AppState, order: &JobSpec) -> ApiResult {
    let job = state.broker()?.letter_jobs().begin(order).await?;
    Ok((StatusCode::ACCEPTED, reply(&job_row(&job))).into_response())
}

pub async fn list(state: AppState, caller: Caller) -> ApiResult {
    let jobs = state.broker()?.letter_jobs().list(caller.tenant).await?;
    Ok(reply(&DeadLetterJobs { jobs: jobs.iter().map(job_row).collect() }))
}

pub async fn progress(state: AppState, caller: Caller, Path(job): Path<String>) -> ApiResult {
    Ok(job_response(state.broker()?.letter_jobs().find(caller.tenant, job_id(&job)?).await?))
}

pub async fn cancel(state: AppState, caller: Caller, Path(job): Path<String>) -> ApiResult {
    Ok(job_response(state.broker()?.letter_jobs().cancel(caller.tenant, job_id(&job)?).await?))
}

pub fn job_id(text: &str) -> ApiResult<JobId> {
    text.parse().map(JobId).map_err(|_| ApiError::BadRequest("job must be a UUID".to_owned()))
}

fn job_response(job: Option<LetterJob>) -> Response {
    job.map_or_else(|| envelope(StatusCode::NOT_FOUND, "Job not found"), |job| reply(&job_row(&job)))
}

fn job_row(job: &LetterJob) -> DeadLetterJob<'_> {
    DeadLetterJob {
        id: job.id.0,
        action: job.order.action,
        state: job.state,
        total: job.total,
        done: job.done,
        kept: job.kept,
        superseded: Some(job.superseded).filter(|count| *count > 0),
        partition: job.order.choice.partition.as_deref(),
        failed: job.failed,
        error: job.error.as_deref(),
        created_at: Time::millis(job.created_at),
        ended_at: job.ended_at.map(Time::millis),
        only_failed_group: job.order.only_failed_group == Some(true),
    }
}
