//! `GET /api/v1/messages/search`, which finds messages by id or payload text. See `docs/reference/protocol/reads.md`.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;

use super::messages::{StoredMessage, json_response};
use crate::broker::reports::inspect::log::WrittenFilter;
use crate::broker::reports::inspect::search::{Resume, Search, SearchResult, TIME_MAX};
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, instant_of};
use crate::http::routes::parameters::{Kind, Parameter, QUEUE, WINDOW};
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, models};
use crate::http::state::AppState;

pub const ROUTES: &[Route] =
    &[route!(get "/api/v1/messages/search" ReadOnly Tenant "Find messages by transaction id or text" => search)
        .query(&[WANTED, WINDOW])
        .returns(SearchResults::SCHEMA)];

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

models! {
    Serialize, "camelCase";

    /// The messages that one step of a search found.
    struct SearchResults<'a> {
        messages: Vec<SearchHit<'a>>,
        /// Number of messages that were examined.
        looked_at: i64,
        /// Time limit of one step.
        seconds_max: u64,
        /// Pass this as `after` to continue; null if the search is complete.
        next: Option<String>,
    }

    /// A message that a search found.
    struct SearchHit<'a> {
        offset: i64,
        #[serde(flatten)]
        row: StoredMessage<'a>,
    }
}

/// Encodes the position at which a search continues as a URL-safe token.
pub fn write_resume(resume: &Resume) -> String {
    URL_SAFE_NO_PAD.encode(json!(resume).to_string())
}

/// Decodes the pagination token of a message search, which [`write_resume`] created.
pub fn read_resume(text: &str) -> ApiResult<Resume> {
    let resume = URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| serde_json::from_slice::<Resume>(&bytes).ok());
    let resume = resume.filter(|(queue, partition, _)| !queue.contains('\0') && !partition.contains('\0'));
    resume
        .ok_or_else(|| ApiError::BadRequest("after must be the `next` value of a previous search response".to_owned()))
}

/// Searches messages until a time limit is reached. To continue, the client passes the response's `next` as `after`.
pub async fn search(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let name = |key| Ok::<_, ApiError>(query.name(key)?.map(str::to_owned));
    let since = instant_of(&query, "from")?.unwrap_or_default();
    let search = Search {
        written: WrittenFilter { tenant: caller.tenant, queue: name("queue")?, partition: name("partition")?, since },
        to: instant_of(&query, "to")?,
        transaction: name("transactionId")?,
        text: name("text")?,
        skips_payloads: false,
        after: query.text("after").map(read_resume).transpose()?,
        limit: query.integer("limit")?.unwrap_or(50).clamp(1, 1000) as usize,
    };
    let inspection = state.broker()?.inspection();
    let SearchResult { messages, scanned: looked_at, next, held } = inspection.search(&search).await?;
    let hits = messages
        .iter()
        .map(|message| SearchHit { offset: message.offset.0, row: StoredMessage::new(message, inspection.ids()) });
    let next = next.as_ref().map(write_resume);
    json_response(&SearchResults { messages: hits.collect(), looked_at, seconds_max: TIME_MAX.as_secs(), next }, held)
}
