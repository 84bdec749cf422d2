//! Routes that empty a queue, erase a partition and remove one message. See `docs/reference/protocol/erasure.md`.

use std::collections::BTreeSet;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;

use crate::broker::erasure::Extent;
use crate::http::error::{ApiResult, envelope};
use crate::http::request::audited::nothing_done;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, check_name};
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::{ABSENT, ResponseSpec, Route, route};
use crate::http::schema::models::{Described, models, reply};
use crate::http::state::AppState;

models! {
    Serialize, "camelCase";

    /// What an erasure has deleted, or with `dryRun` what it would delete.
    struct ErasureResult {
        dry_run: bool,
        /// False if the erasure continues in the background. With `dryRun`, false if an earlier one does.
        complete: bool,
        /// Whether a dry run stopped counting, so that its counts are lower bounds.
        truncated: bool,
        /// Absent for a single message.
        #[serde(skip_serializing_if = "Option::is_none")]
        partitions: Option<i64>,
        messages: i64,
        dead_letters: i64,
        /// Timers and delayed messages.
        timers: i64,
        /// For a single message, the consumer groups that had already received it.
        #[serde(skip_serializing_if = "Option::is_none")]
        received_by: Option<BTreeSet<String>>,
    }
}

const DRY_RUN: &[&[Parameter]] = &[&[Parameter::new("dryRun", Kind::Boolean, "Only count what would be deleted")]];
const CONTINUES: ResponseSpec =
    ResponseSpec::new("202", "The erasure continues in the background").of(ErasureResult::SCHEMA);

pub const ROUTES: &[Route] = &[
    route!(delete "/api/v1/resources/queues/{queue}/messages" Admin Tenant "Empty a queue, and keep its options and groups" => empty_queue)
        .query(DRY_RUN)
        .returns(ErasureResult::SCHEMA)
        .responses(&[CONTINUES, ABSENT]),
    route!(delete "/api/v1/resources/queues/{queue}/partitions/{partition}" Admin Tenant "Erase a partition's messages, dead letters, timers and stream state" => erase_partition)
        .query(DRY_RUN)
        .returns(ErasureResult::SCHEMA)
        .responses(&[CONTINUES, ABSENT]),
    route!(delete "/api/v1/resources/queues/{queue}/partitions/{partition}/messages/{transaction}" Admin Tenant "Remove one message" => remove_message)
        .query(DRY_RUN)
        .returns(ErasureResult::SCHEMA)
        .responses(&[CONTINUES, ABSENT]),
];

async fn empty_queue(state: AppState, caller: Caller, Path(queue): Path<String>, query: Query) -> ApiResult {
    erase(&state, caller, &queue, Extent::Queue, &query).await
}

async fn erase_partition(
    state: AppState,
    caller: Caller,
    Path((queue, partition)): Path<(String, String)>,
    query: Query,
) -> ApiResult {
    erase(&state, caller, &queue, Extent::Partition(&partition), &query).await
}

async fn remove_message(
    state: AppState,
    caller: Caller,
    Path((queue, partition, id)): Path<(String, String, String)>,
    query: Query,
) -> ApiResult {
    erase(&state, caller, &queue, Extent::Message(&partition, &id), &query).await
}

async fn erase(state: &AppState, caller: Caller, queue: &str, extent: Extent<'_>, query: &Query) -> ApiResult {
    check_name("queue", queue)?;
    check_name("partition", extent.partition().unwrap_or_default())?;
    check_name("transactionId", extent.transaction_id().unwrap_or_default())?;
    let dry_run = query.boolean("dryRun")?.unwrap_or(query.given("dryRun"));
    let (broker, queue, is_message) = (state.broker()?, caller.queue(queue), extent.transaction_id().is_some());
    let erased = if dry_run {
        broker.eraser().preview(queue, extent).await?
    } else {
        broker.eraser().erase(queue, extent).await?
    };
    let Some(erased) = erased else {
        return Ok(envelope(StatusCode::NOT_FOUND, if is_message { "Message not found" } else { "Queue not found" }));
    };
    let response = reply(&ErasureResult {
        dry_run,
        complete: erased.is_complete,
        truncated: erased.is_truncated,
        partitions: (!is_message).then_some(erased.counts.partitions),
        messages: erased.counts.messages,
        dead_letters: erased.counts.dead_letters,
        timers: erased.counts.timers,
        received_by: is_message.then_some(erased.received_by),
    });
    if dry_run {
        return Ok(nothing_done(response));
    }
    broker.console().forget();
    Ok((if erased.is_complete { StatusCode::OK } else { StatusCode::ACCEPTED }, response).into_response())
}
