//! The route that changes a consumer group's filter. See `docs/reference/protocol/filters.md`.

use axum::extract::Path;
use axum::http::StatusCode;
use serde_json::Value;

use crate::broker::catalog::filter::Filter;
use crate::broker::error::BrokerError;
use crate::http::error::{ApiError, ApiResult, coded};
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{check_name, object};
use crate::http::routes::message_schemas::FILTER;
use crate::http::routes::{ABSENT, Route, route};
use crate::http::schema::models::{Described, models, reply};
use crate::http::schema::{Schema, TEXT, array, component, either, nullable, required};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(put "/api/v1/consumer-groups/{group}/queues/{queue}/filter" ReadWrite Tenant "Change which messages a consumer group receives" => set_filter)
        .deletes()
        .audited()
        .body(FILTER_REQUEST)
        .returns(FilterChange::SCHEMA)
        .responses(&[ABSENT]),
];

const TEXTS: Schema = array(&TEXT);
const VALUES: Schema = either(&[TEXT, TEXTS]);
const ASKED_FILTER: Schema = Schema::Map(&VALUES);
const FILTER_REQUEST: Schema = component(
    "FilterRequest",
    "A consumer group's new filter.",
    &[required(
        "where",
        nullable(&ASKED_FILTER),
        "The values that each header may have. A final `*` matches any rest. Null removes the filter",
    )],
);

models! {
    Serialize, "camelCase";

    /// The filter of a consumer group after a request to change it.
    struct FilterChange {
        /// The filter in its canonical form, or null if the group receives all messages.
        #[serde(rename = "where")]
        filter: Option<Value> = FILTER,
        /// False if the group already had this filter.
        changed: bool,
    }
}

pub async fn set_filter(
    state: AppState,
    caller: Caller,
    Path((group, queue)): Path<(String, String)>,
    body: CommandBody,
) -> ApiResult {
    check_name("group", &group)?;
    check_name("queue", &queue)?;
    let fields = object(&body)?;
    let missing = || ApiError::BadRequest("where is required; null removes the filter".to_owned());
    let filter = Filter::from_value(fields.get("where").ok_or_else(missing)?).map_err(BrokerError::from)?;
    let admin = state.broker()?.group_admin();
    let Some(changed) = admin.set_filter(&group, caller.queue(&queue), filter.as_ref()).await? else {
        return Ok(coded(StatusCode::NOT_FOUND, "Consumer group not found on this queue", "no_such_group"));
    };
    let response = reply(&FilterChange { filter: filter.as_ref().map(Filter::to_value), changed });
    // Deployments send this on every start.
    Ok(if changed { response } else { nothing_done(response) })
}
