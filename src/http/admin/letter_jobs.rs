//! Dead letters in bulk: by cause, and jobs on all that match. See `docs/protocol/dead-letters.md`.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::broker::admin::dead_letters::ReplayError;
use crate::broker::admin::dead_letters::causes::{Cause, LetterChoice, SAMPLE};
use crate::broker::admin::letter_jobs::{JobAction, JobId, JobOrder, LetterJob};
use crate::http::admin::dead_letters::{only_failed_group, only_failed_group_shape, refusal};
use crate::http::admin::maintenance;
use crate::http::error::{ApiError, envelope};
use crate::http::inspect::messages::instant_of;
use crate::http::json::instant;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name, time_of};
use crate::http::routes::parameters::{CONSUMER_GROUP, Kind, Parameter, QUEUE};
use crate::http::routes::shapes::{array, integer, object, text};
use crate::http::routes::{ABSENT, AWAY, Answer, BAD, OVERLOADED, Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/dlq/causes" ReadOnly Tenant "Count the newest dead letters, grouped by similar error message" => causes).query(&[&[
        QUEUE,
        CONSUMER_GROUP,
        TEXT,
        SINCE,
    ]]),
    route!(post "/api/v1/dlq/replay" ReadWrite Tenant "Start a background job that replays all matching dead letters" => replay)
        .audited()
        .body(choice_shape)
        .answers(&[Answer::new("202", "The job was created").of(job_shape), BAD, OVERLOADED, AWAY]),
    route!(post "/api/v1/dlq/delete" Admin Tenant "Start a background job that deletes all matching dead letters" => delete)
        .body(choice_shape)
        .answers(&[Answer::new("202", "The job was created").of(job_shape), BAD, OVERLOADED, AWAY]),
    route!(get "/api/v1/dlq/jobs" ReadOnly Tenant "List dead-letter replay and delete jobs, running jobs first" => list),
    route!(get "/api/v1/dlq/jobs/{job}" ReadOnly Tenant "Get the progress of a dead-letter job" => progress).answers(ANSWERS),
    route!(post "/api/v1/dlq/jobs/{job}/cancel" ReadWrite Tenant "Cancel a dead-letter job after its current batch" => cancel)
        .audited()
        .answers(ANSWERS),
];

const ANSWERS: &[Answer] = &[Answer::new("200", "The job and its progress").of(job_shape), BAD, ABSENT, AWAY];

const TEXT: Parameter =
    Parameter::new("text", Kind::Text, "Only dead letters whose error message contains this text, ignoring case");
const SINCE: Parameter = Parameter::new("since", Kind::Instant, "Only dead letters created at or after this time");

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Body {
    queue: Option<String>,
    consumer_group: Option<String>,
    since: Option<String>,
    text: Option<String>,
    causes: Option<Vec<String>>,
    to_queue: Option<String>,
    ids: Option<Vec<Uuid>>,
    only_failed_group: Option<Value>,
}

impl Body {
    fn read(body: &[u8], caller: Caller, action: JobAction) -> Result<JobOrder, ApiError> {
        let body: Body = serde_json::from_slice(body).map_err(ApiError::bad_body)?;
        for (field, name) in
            [("queue", &body.queue), ("consumerGroup", &body.consumer_group), ("toQueue", &body.to_queue)]
        {
            name.as_deref().map_or(Ok(()), |name| check_name(field, name))?;
        }
        // An unset variable in a script must not widen the job, or turn it into one that silently matches nothing.
        for (field, name) in [("queue", &body.queue), ("consumerGroup", &body.consumer_group)] {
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
        let choice = LetterChoice {
            tenant: caller.tenant,
            queue: body.queue,
            group: body.consumer_group,
            since,
            text: body.text.unwrap_or_default(),
            causes: body.causes.unwrap_or_default(),
        };
        if body.ids.as_ref().is_some_and(Vec::is_empty) {
            return Err(empty_filter("ids"));
        }
        if body.ids.is_none() && choice == (LetterChoice { tenant: caller.tenant, ..LetterChoice::default() }) {
            let all = "set queue, consumerGroup, causes, ids, text or since: a job without a filter would match every dead letter";
            return Err(ApiError::BadRequest(all.to_owned()));
        }
        let to_queue = body.to_queue.filter(|name| !name.is_empty());
        let only_failed_group = only_failed_group(body.only_failed_group.as_ref())?;
        if only_failed_group && action == JobAction::Delete {
            let why =
                "onlyFailedGroup applies only to replays; to delete the dead letters of one group, set consumerGroup";
            return Err(ApiError::BadRequest(why.to_owned()));
        }
        Ok(JobOrder { action, choice, letters: body.ids.unwrap_or_default(), to_queue, only_failed_group })
    }
}

/// The error for a filter of a job that was given but is empty or blank.
pub fn empty_filter(field: &str) -> ApiError {
    ApiError::BadRequest(format!("{field} must not be empty or blank; omit it if you do not want this filter"))
}

/// `GET /api/v1/dlq/causes`: the commonest first.
pub async fn causes(State(state): State<AppState>, caller: Caller, query: Query) -> Result<Response, ApiError> {
    let choice = LetterChoice {
        tenant: caller.tenant,
        queue: query.name("queue")?.map(str::to_owned),
        group: query.name("consumerGroup")?.map(str::to_owned),
        since: instant_of(&query, "since")?,
        text: query.name("text")?.unwrap_or_default().to_owned(),
        causes: Vec::new(),
    };
    let causes = state.broker()?.dead_letters().causes(&choice).await?;
    let row = |cause: &Cause| {
        let places = cause.places.iter().map(|((queue, group), hours)| {
            json!({"queue": queue, "consumerGroup": group, "messages": hours.values().sum::<i64>()})
        });
        json!({"key": cause.key, "text": cause.text, "messages": cause.letters, "latest": instant(cause.latest),
               "places": places.collect::<Vec<_>>()})
    };
    Ok(Json(json!({"causes": causes.iter().map(row).collect::<Vec<_>>(), "sample": SAMPLE})).into_response())
}

/// `POST /api/v1/dlq/replay`.
pub async fn replay(State(state): State<AppState>, caller: Caller, body: CommandBody) -> Result<Response, ApiError> {
    let order = Body::read(&body, caller, JobAction::Replay)?;
    if state.spool.maintenance() {
        return Ok(maintenance::no_replay());
    }
    if order.only_failed_group {
        match state.broker()?.dead_letters().check_brokers().await {
            Ok(()) => {}
            Err(ReplayError::Broker(error)) => return Err(error.into()),
            Err(error) => return Ok(refusal(&error)),
        }
    }
    file_job(&state, &order).await
}

/// `POST /api/v1/dlq/delete`.
pub async fn delete(State(state): State<AppState>, caller: Caller, body: CommandBody) -> Result<Response, ApiError> {
    file_job(&state, &Body::read(&body, caller, JobAction::Delete)?).await
}

async fn file_job(state: &AppState, order: &JobOrder) -> Result<Response, ApiError> {
    let job = state.broker()?.letter_jobs().begin(order).await?;
    Ok((StatusCode::ACCEPTED, Json(job_row(&job))).into_response())
}

/// `GET /api/v1/dlq/jobs`.
pub async fn list(State(state): State<AppState>, caller: Caller) -> Result<Response, ApiError> {
    let jobs = state.broker()?.letter_jobs().list(caller.tenant).await?;
    Ok(Json(json!({"jobs": jobs.iter().map(job_row).collect::<Vec<_>>()})).into_response())
}

/// `GET /api/v1/dlq/jobs/:job`.
pub async fn progress(
    State(state): State<AppState>,
    caller: Caller,
    Path(job): Path<String>,
) -> Result<Response, ApiError> {
    Ok(answer(state.broker()?.letter_jobs().find(caller.tenant, job_id(&job)?).await?))
}

/// `POST /api/v1/dlq/jobs/:job/cancel`.
pub async fn cancel(
    State(state): State<AppState>,
    caller: Caller,
    Path(job): Path<String>,
) -> Result<Response, ApiError> {
    Ok(answer(state.broker()?.letter_jobs().cancel(caller.tenant, job_id(&job)?).await?))
}

/// As a client wrote it.
pub fn job_id(text: &str) -> Result<JobId, ApiError> {
    text.parse().map(JobId).map_err(|_| ApiError::BadRequest("job must be a UUID".to_owned()))
}

fn answer(job: Option<LetterJob>) -> Response {
    job.map_or_else(|| envelope(StatusCode::NOT_FOUND, "Job not found"), |job| Json(job_row(&job)).into_response())
}

fn job_row(job: &LetterJob) -> Value {
    let mut row = json!({"id": job.id, "action": job.order.action, "state": job.state, "total": job.total, "done": job.done, "kept": job.kept,
           "failed": job.failed, "error": job.error, "createdAt": instant(job.created_at), "endedAt": job.ended_at.map(instant)});
    if job.order.only_failed_group {
        row["onlyFailedGroup"] = true.into();
    }
    row
}

fn choice_shape() -> Value {
    object(
        &[],
        json!({"queue": text("Only dead letters of this queue"),
               "consumerGroup": text("Only dead letters of this consumer group"),
               "text": text("Only dead letters whose error message contains this text, ignoring case"),
               "causes": array(text("The key of a cause, as returned by `GET /api/v1/dlq/causes`")),
               "since": text("Only dead letters created at or after this time (ISO-8601)"),
               "toQueue": text("The queue to replay into; by default, each message's original queue"),
               "onlyFailedGroup": only_failed_group_shape(),
               "ids": array(text("The id of a dead letter"))}),
    )
}

fn job_shape() -> Value {
    object(
        &["id", "action", "state", "total", "done"],
        json!({"done": integer("Number of dead letters replayed or deleted so far"),
               "kept": integer("Number of dead letters that were skipped and kept because they had already been replayed"),
               "failed": integer("Number of dead letters that could not be replayed and were kept"),
               "error": text("The error of the first replay that failed"),
               "id": text("The id of the job"), "action": text("`replay` or `delete`"),
               "total": integer("Number of matching dead letters counted so far"),
               "onlyFailedGroup": only_failed_group_shape(),
               "state": text("`counting`, `running`, `done` or `cancelled`"),
               "createdAt": text("When the job was created (ISO-8601)"),
               "endedAt": text("When the job finished or was cancelled (ISO-8601)")}),
    )
}
