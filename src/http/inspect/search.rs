//! `GET /api/v1/messages/search`. See `docs/protocol/reads.md`.

use axum::extract::State;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Serialize;
use serde_json::json;

use super::messages::{Row, answer, instant_of};
use crate::broker::inspect::log::Written;
use crate::broker::inspect::search::{Resume, Search, Searched, TIME_MAX};
use crate::http::error::ApiError;
use crate::http::request::caller::Caller;
use crate::http::request::extract::Query;
use crate::http::routes::parameters::{Kind, Parameter, QUEUE, WINDOW};
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

/// Its routes.
pub const ROUTES: &[Route] =
    &[route!(get "/api/v1/messages/search" ReadOnly Tenant "Find messages by transaction id or text" => search)
        .query(&[WANTED, WINDOW])];

const WANTED: &[Parameter] = &[
    Parameter::new("transactionId", Kind::Text, "Match exactly this transaction id"),
    Parameter::new(
        "text",
        Kind::Text,
        "Match a substring of the transaction id or payload (ignoring case and JSON escapes), or a whole message id",
    ),
    QUEUE,
    Parameter::new("partition", Kind::Text, "Filter by partition name"),
    Parameter::new("limit", Kind::Integer, "Maximum number of messages; default 50, at most 1000"),
    Parameter::new("after", Kind::Text, "Continue a search. Pass `next` from the previous response"),
];

#[derive(Serialize)]
struct Hit<'a> {
    offset: i64,
    #[serde(flatten)]
    row: Row<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Page<'a> {
    messages: Vec<Hit<'a>>,
    looked_at: i64,
    seconds_max: u64,
    next: Option<String>,
}

/// Where a search goes on, for an address.
pub fn write_resume(resume: &Resume) -> String {
    URL_SAFE_NO_PAD.encode(json!(resume).to_string())
}

/// The other way round.
pub fn read_resume(text: &str) -> Result<Resume, ApiError> {
    let resume = URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| serde_json::from_slice::<Resume>(&bytes).ok());
    let resume = resume.filter(|(queue, partition, _)| !queue.contains('\0') && !partition.contains('\0'));
    resume
        .ok_or_else(|| ApiError::BadRequest("after must be the `next` value of a previous search response".to_owned()))
}

/// One bounded search.
pub async fn search(State(state): State<AppState>, caller: Caller, query: Query) -> Result<Response, ApiError> {
    let name = |key| Ok::<_, ApiError>(query.name(key)?.map(str::to_owned));
    let since = instant_of(&query, "from")?.unwrap_or_default();
    let search = Search {
        written: Written { tenant: caller.tenant, queue: name("queue")?, partition: name("partition")?, since },
        to: instant_of(&query, "to")?,
        transaction: name("transactionId")?,
        text: name("text")?,
        skips_payloads: false,
        after: query.text("after").map(read_resume).transpose()?,
        limit: query.integer("limit")?.unwrap_or(50).clamp(1, 1000) as usize,
    };
    let inspection = state.broker()?.inspection();
    let Searched { messages, looked_at, next, held } = inspection.search(&search).await?;
    let hits =
        messages.iter().map(|message| Hit { offset: message.offset.0, row: Row::new(message, inspection.ids()) });
    let next = next.as_ref().map(write_resume);
    answer(&Page { messages: hits.collect(), looked_at, seconds_max: TIME_MAX.as_secs(), next }, held)
}
