//! Routes that list and delete stream queries.

use axum::extract::Path;

use crate::http::error::ApiResult;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name};
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, models, reply};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/streams/v1/queries" ReadOnly Tenant "List stream queries by name" => list)
        .query(&[&[Parameter::new("from", Kind::Text, "The name at which the page starts")]])
        .returns(StreamQueryPage::SCHEMA),
    route!(delete "/streams/v1/queries/{query}" Admin Tenant "Delete a stream query with its state and its consumer group" => delete)
        .returns(StreamQueryDeleted::SCHEMA),
];

const PAGE_QUERIES: usize = 50;

models! {
    Serialize, "snake_case";

    /// One page of stream queries.
    struct StreamQueryPage<'a> {
        queries: Vec<ListedStreamQuery<'a>>,
        /// Pass this as `from` to get the next page.
        next: Option<&'a str>,
    }

    /// A stream query with the size of its state.
    struct ListedStreamQuery<'a> {
        name: &'a str,
        source_queue: &'a str,
        consumer_group: &'a str,
        keys: i64,
        bytes: i64,
    }

    /// The result of deleting a stream query. An unknown query is not an error.
    struct StreamQueryDeleted {
        deleted: bool,
    }
}

pub async fn list(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let from = query.name("from")?.unwrap_or_default();
    let found = state.broker()?.streams().list(caller.tenant, from, PAGE_QUERIES + 1).await?;
    let queries = found.iter().take(PAGE_QUERIES).map(|query| ListedStreamQuery {
        name: &query.name,
        source_queue: &query.source_queue,
        consumer_group: &query.consumer_group,
        keys: query.keys,
        bytes: query.bytes,
    });
    Ok(reply(&StreamQueryPage {
        queries: queries.collect(),
        next: found.get(PAGE_QUERIES).map(|next| next.name.as_str()),
    }))
}

pub async fn delete(state: AppState, caller: Caller, Path(name): Path<String>) -> ApiResult {
    check_name("query", &name)?;
    let deleted = state.broker()?.delete_stream_query(caller.tenant, &name).await?;
    Ok(reply(&StreamQueryDeleted { deleted }))
}
