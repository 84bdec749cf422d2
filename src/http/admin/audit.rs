//! Lists the audit log of a tenant or of the whole cell. See `docs/operate/security.md`.

use axum::response::Response;
use serde_json::Value;
use uuid::Uuid;

use crate::broker::admin::audit::{AuditEntry, LISTED_MAX, Trail};
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::caller::Caller;
use crate::http::request::extract::Query;
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/audit" Admin Tenant "List the tenant's audit log, newest first" => of_tenant)
        .query(&[LISTING])
        .returns(AuditPage::SCHEMA),
    route!(get "/api/v1/system/audit" Admin Cell "List the audit log of broker-wide changes" => of_cell)
        .query(&[LISTING])
        .returns(AuditPage::SCHEMA),
];

models! {
    Serialize, "camelCase";

    /// Entries of the audit log, newest first.
    struct AuditPage {
        entries: Vec<AuditRecord>,
        /// Pass this as `before` to get the next page.
        next: Option<Uuid>,
    }

    /// One administrative request.
    struct AuditRecord {
        id: Uuid,
        at: Time,
        /// Subject of the caller's token.
        subject: Option<String>,
        /// What the route does.
        action: String,
        /// Method and path.
        request: String,
        /// What the caller sent.
        details: Value,
        /// HTTP status of the response.
        status: i32,
        broker: String,
    }
}

const LISTING: &[Parameter] = &[
    Parameter::new(
        "text",
        Kind::Text,
        "Return only entries that contain this text, such as a user or queue name (case-insensitive)",
    ),
    Parameter::new(
        "before",
        Kind::Text,
        "Return only entries older than this id. Pass `next` from the previous response",
    ),
    Parameter::new("limit", Kind::Integer, "Maximum number of entries; default 100, at most 200"),
];

pub async fn of_tenant(state: AppState, caller: Caller, query: Query) -> ApiResult {
    audit_page(&state, Trail::Tenant(caller.tenant), &query).await.map(render)
}

pub async fn of_cell(state: AppState, query: Query) -> ApiResult {
    audit_page(&state, Trail::Cell, &query).await.map(render)
}

/// Returns one page of the audit log and, if the page is full, the id that requests the next page as `before`.
pub async fn audit_page(state: &AppState, trail: Trail, query: &Query) -> ApiResult<(Vec<AuditEntry>, Option<Uuid>)> {
    let before = query.text("before").map(Uuid::try_parse).transpose();
    let before = before.map_err(|_| ApiError::BadRequest("before must be the id of an audit log entry".into()))?;
    let limit = query.integer("limit")?.unwrap_or(100).clamp(1, LISTED_MAX);
    let entries =
        state.broker()?.audit().list(trail, query.name("text")?.unwrap_or_default().trim(), before, limit).await?;
    let next = entries.last().filter(|_| entries.len() as i64 == limit).map(|entry| entry.id);
    Ok((entries, next))
}

fn render((entries, next): (Vec<AuditEntry>, Option<Uuid>)) -> Response {
    let entries = entries.into_iter().map(|entry| {
        let details = serde_json::from_str(&entry.details).unwrap_or(Value::String(entry.details));
        AuditRecord {
            id: entry.id,
            at: Time::millis(entry.at),
            subject: entry.subject,
            action: entry.action,
            request: entry.request,
            details,
            status: entry.status,
            broker: entry.broker,
        }
    });
    reply(&AuditPage { entries: entries.collect(), next })
}
