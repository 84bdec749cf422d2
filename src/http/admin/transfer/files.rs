//! The routes of `regent export` and `regent import`.

use axum::Extension;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use uuid::Uuid;

use super::{
    LINES, PART, PART_BODY, RECORDS, StoredPart, UPLOAD, checksum_of, chunk, part, part_bytes, streamed, utf8, uuid_of,
};
use crate::broker::transfer::import::{Lines, Progress};
use crate::http::authentication::RequestIdentity;
use crate::http::error::{ApiError, ApiResult, envelope};
use crate::http::request::audited::nothing_done;
use crate::http::request::body::{CommandBody, MessageBody};
use crate::http::request::caller::Caller;
use crate::http::request::extract::Query;
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::{ABSENT, Route, route};
use crate::http::schema::models::{Described, models, reply};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/export" Admin Tenant "Export a queue or the whole tenant" => export)
        .query(&[&[
            Parameter::new("queue", Kind::Text, "The queue to export; default: the whole tenant"),
            Parameter::new("decrypt", Kind::Boolean, "Write encrypted payloads in plain text"),
            Parameter::new("ignoreSpools", Kind::Boolean, "Export although pushes wait in a disk spool"),
            TENANT,
        ]])
        .responses(&[LINES, ABSENT])
        .audited(),
    route!(post "/api/v1/imports" Admin Tenant "Begin or resume an import" => begin)
        .query(&[&[Parameter::new("as", Kind::Text, "A new name for the queue"), TENANT]])
        .body(RECORDS)
        .returns(ImportProgress::SCHEMA),
    route!(post "/api/v1/imports/{import}/records" Admin Tenant "Import the records of a file" => records)
        .query(&[&[
            Parameter::new("from", Kind::Count, "The number of lines before this chunk").required(),
            Parameter::new("checksum", Kind::Text, "The checksum of those lines, in hexadecimal").required(),
            Parameter::new("queue", Kind::Text, "The queue that is imported, for the audit trail only"),
            UPLOAD,
        ]])
        .optional_body(RECORDS)
        .returns(ImportProgress::SCHEMA)
        .responses(&[ABSENT]),
    route!(post "/api/v1/imports/{import}/parts" Admin Tenant "Upload a part of a large chunk of an import" => parts)
        .query(&[PART])
        .body(PART_BODY)
        .returns(StoredPart::SCHEMA)
        .responses(&[ABSENT]),
    route!(delete "/api/v1/imports/{import}" Admin Tenant "Discard an incomplete import" => discard)
        .returns(DiscardedImport::SCHEMA),
];

const TENANT: Parameter =
    Parameter::new("tenant", Kind::Text, "Reject the request unless it is served for this tenant");

models! {
    Serialize, "camelCase";

    /// How far an import has come.
    struct ImportProgress {
        id: Uuid,
        /// The number of lines that are stored.
        lines: u64,
        /// The number of messages among them.
        messages: u64,
        /// Whether the whole file is stored and visible.
        complete: bool,
        /// Whether this request has skipped the tenant's limits, which only an operator may set.
        ignored_limits: bool,
        /// The largest request body that this broker accepts.
        body_bytes_max: usize,
    }

    /// The result of discarding an import.
    struct DiscardedImport {
        /// False if the import does not exist or is complete.
        discarded: bool,
    }
}

/// Rejects the request if the client named a tenant other than `caller.tenant`. A gateway may have replaced the
/// tenant header, and the wrong tenant would be exported or imported.
fn check_tenant(caller: Caller, named: Option<&str>) -> ApiResult<()> {
    if named.is_none() || uuid_of("tenant", named)? == caller.tenant.0 {
        return Ok(());
    }
    Err(ApiError::BadRequest(format!(
        "the broker serves this request for the tenant {}; other tenants require REGENT_TENANCY_HEADER=true",
        caller.tenant.0
    )))
}

/// Returns the progress of an import. Only the request that completes the import is written to the audit log.
fn report(state: &AppState, progress: Progress) -> Response {
    let response = reply(&ImportProgress {
        id: progress.id,
        lines: progress.lines,
        messages: progress.messages,
        complete: progress.is_complete,
        ignored_limits: progress.has_ignored_limits,
        body_bytes_max: state.body_bytes_max,
    });
    if progress.has_completed { response } else { nothing_done(response) }
}

fn no_import() -> Response {
    envelope(StatusCode::NOT_FOUND, "the import does not exist; it may have been refused or discarded")
}

pub async fn export(state: AppState, caller: Caller, query: Query) -> ApiResult {
    check_tenant(caller, query.text("tenant"))?;
    // `?queue=` without a value selects the queue whose name is the empty string.
    let queue = query.name("queue")?.or(query.given("queue").then_some(""));
    let decrypts = query.boolean("decrypt")?.unwrap_or(false);
    let transfers = state.broker()?.transfers();
    if query.boolean("ignoreSpools")? != Some(true) {
        transfers.check_spools().await?;
    }
    let lines = transfers.export(caller.tenant, queue, decrypts).await?;
    let absent =
        || envelope(StatusCode::NOT_FOUND, &format!("the queue {:?} does not exist", queue.unwrap_or_default()));
    Ok(lines.map_or_else(absent, streamed))
}

pub async fn begin(state: AppState, caller: Caller, query: Query, body: CommandBody) -> ApiResult {
    check_tenant(caller, query.text("tenant"))?;
    let progress = state.broker()?.transfers().begin_import(caller.tenant, utf8(&body)?, query.name("as")?).await?;
    Ok(report(&state, progress))
}

pub async fn records(
    state: AppState,
    asker: Option<Extension<RequestIdentity>>,
    Path(id): Path<String>,
    query: Query,
    body: MessageBody,
) -> ApiResult {
    let (Extension(asker), id) = (asker.unwrap_or_default(), uuid_of("id", Some(&id))?);
    let is_operator = state.guard.as_ref().is_none_or(|guard| guard.is_operator(&asker));
    let from = query.integer("from")?.and_then(|from| u64::try_from(from).ok());
    let from = from.ok_or_else(|| ApiError::BadRequest("from must be the number of lines before the chunk".into()))?;
    let checksum = checksum_of("checksum", query.text("checksum"))?;
    query.name("queue")?;
    let transfers = state.broker()?.transfers();
    if query.given("upload") {
        // This may be a retry of a request that completed the import, after which the uploaded data is deleted.
        match transfers.find_import(asker.tenant, id).await? {
            None => return Ok(no_import()),
            Some(progress) if progress.is_complete => return Ok(report(&state, progress)),
            Some(_) => {}
        }
    }
    let (text, _held, is_uploaded) = chunk(&state, id, &query, body).await?;
    let progress = transfers
        .import(asker.tenant, id, Lines { from, checksum, text: utf8(&text)?, is_uploaded }, is_operator)
        .await?;
    Ok(progress.map_or_else(no_import, |progress| report(&state, progress)))
}

pub async fn parts(
    state: AppState,
    caller: Caller,
    Path(id): Path<String>,
    query: Query,
    body: MessageBody,
) -> ApiResult {
    let (transfers, id, bytes) = (state.broker()?.transfers(), uuid_of("id", Some(&id))?, part_bytes(&body)?);
    if transfers.find_import(caller.tenant, id).await?.is_none() {
        return Ok(no_import());
    }
    transfers.store_import_part(id, part(&query, &bytes)?).await?;
    Ok(nothing_done(reply(&StoredPart { bytes: bytes.len() })))
}

pub async fn discard(state: AppState, caller: Caller, Path(id): Path<String>) -> ApiResult {
    let discarded = state.broker()?.transfers().discard_import(caller.tenant, uuid_of("id", Some(&id))?).await?;
    Ok(nothing_done(reply(&DiscardedImport { discarded })))
}
