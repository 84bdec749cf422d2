//! Dead letters in bulk: those that share a cause are replayed or deleted in steps of a bounded size. Whoever wants them all calls until
//! nothing is left; what is done stays done, whatever becomes of the caller or the broker.

use axum::Json;
use axum::extract::{RawQuery, State};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::broker::admin::dead_letters::Destination;
use crate::broker::admin::dead_letters::causes::{Cause, LetterChoice, SAMPLE, STEP_MAX, Step};
use crate::broker::catalog::groups::parse_timestamp;
use crate::http::admin::maintenance;
use crate::http::error::ApiError;
use crate::http::inspect::messages::instant_of;
use crate::http::json::instant;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name};
use crate::http::routes::parameters::{CONSUMER_GROUP, Kind, Parameter, QUEUE};
use crate::http::routes::shapes::{array, integer, object, text};
use crate::http::routes::{AWAY, Answer, BAD, Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/dlq/causes" ReadOnly Tenant "What dead letters have in common" => causes).query(&[&[
        QUEUE,
        CONSUMER_GROUP,
        TEXT,
        SINCE,
    ]]),
    route!(post "/api/v1/dlq/replay" ReadWrite Tenant "Replay dead letters that share a cause, one step" => replay)
        .audited()
        .body(choice_shape)
        .answers(&[Answer::new("200", "What became of the step").of(step_shape), BAD, AWAY]),
    route!(post "/api/v1/dlq/delete" Admin Tenant "Delete dead letters that share a cause, one step" => delete)
        .body(choice_shape)
        .answers(&[Answer::new("200", "What became of the step").of(step_shape), BAD, AWAY]),
];

const TEXT: Parameter = Parameter::new("text", Kind::Text, "Only causes with these words, in any case");
const SINCE: Parameter = Parameter::new("since", Kind::Instant, "Only what was filed at or after");

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Body {
    queue: Option<String>,
    consumer_group: Option<String>,
    since: Option<String>,
    #[serde(default)]
    text: String,
    #[serde(default)]
    causes: Vec<String>,
    to_queue: Option<String>,
    limit: Option<i64>,
}

impl Body {
    fn read(body: &[u8], caller: Caller) -> Result<(LetterChoice, Destination, i64), ApiError> {
        let body: Body = serde_json::from_slice(body).map_err(ApiError::bad_body)?;
        for (field, name) in
            [("queue", &body.queue), ("consumerGroup", &body.consumer_group), ("toQueue", &body.to_queue)]
        {
            name.as_deref().map_or(Ok(()), |name| check_name(field, name))?;
        }
        let since = match &body.since {
            Some(text) => Some(
                parse_timestamp(text)
                    .ok_or_else(|| ApiError::BadRequest(format!("since is no timestamp: {text:?}")))?,
            ),
            None => None,
        };
        let choice = LetterChoice {
            tenant: caller.tenant,
            queue: body.queue,
            group: body.consumer_group,
            since,
            text: body.text,
            causes: body.causes,
        };
        if choice == (LetterChoice { tenant: caller.tenant, ..LetterChoice::default() }) {
            let all =
                "name a queue, a consumerGroup, causes, a text or since: an empty choice would be every dead letter";
            return Err(ApiError::BadRequest(all.to_owned()));
        }
        let to = Destination { queue: body.to_queue.filter(|name| !name.is_empty()), partition: None };
        Ok((choice, to, body.limit.unwrap_or(STEP_MAX)))
    }
}

/// `GET /api/v1/dlq/causes`: the commonest first.
pub async fn causes(
    State(state): State<AppState>,
    caller: Caller,
    RawQuery(raw): RawQuery,
) -> Result<Response, ApiError> {
    let query = Query::parse(raw.as_deref())?;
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
    let (choice, to, limit) = Body::read(&body, caller)?;
    if state.spool.maintenance() {
        return Ok(maintenance::no_replay());
    }
    let step = state.broker()?.dead_letters().replay_step(&choice, &to, limit).await?;
    answer(&state, &choice, step).await
}

/// `POST /api/v1/dlq/delete`.
pub async fn delete(State(state): State<AppState>, caller: Caller, body: CommandBody) -> Result<Response, ApiError> {
    let (choice, _, limit) = Body::read(&body, caller)?;
    let step = state.broker()?.dead_letters().delete_step(&choice, limit).await?;
    answer(&state, &choice, step).await
}

async fn answer(state: &AppState, choice: &LetterChoice, step: Step) -> Result<Response, ApiError> {
    let broker = state.broker()?;
    broker.console().forget();
    let left: i64 = broker.dead_letters().causes(choice).await?.iter().map(|cause| cause.letters).sum();
    let body = json!({"done": step.done, "kept": step.kept, "failed": step.failed, "error": step.error, "left": left});
    Ok(Json(body).into_response())
}

fn choice_shape() -> Value {
    object(
        &[],
        json!({"queue": text("Of this queue"), "consumerGroup": text("Of this group"),
               "text": text("With these words in the cause"), "causes": array(text("Key of a cause, as the console shows it")),
               "since": text("ISO-8601: filed at or after"), "toQueue": text("Replay into this queue; default their own"),
               "limit": integer("Most of one step; at most 500")}),
    )
}

fn step_shape() -> Value {
    object(
        &["done", "left"],
        json!({"done": integer("Gone from the dead letters"), "kept": integer("Replayed before: nothing was written, they stay"),
               "failed": integer("Could not be moved: they stay"), "error": text("Why the first of those could not"),
               "left": integer("That still match, among the newest 20,000 dead letters")}),
    )
}
