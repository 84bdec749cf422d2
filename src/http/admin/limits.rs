//! Routes with which operators set the limits of tenants, and tenants read their own. See `docs/operate/tenants.md`.

use std::collections::BTreeMap;

use axum::extract::Path;
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::broker::limits::Allowance;
use crate::http::authentication::tenant_id;
use crate::http::error::{ApiError, ApiResult};
use crate::http::json::with_whole_numbers;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, models, reply};
use crate::http::schema::{COUNT, Schema, component, nullable, optional_fields_of, required};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/limits" ReadOnly Tenant "Get the tenant's limits and current usage" => own)
        .returns(OwnLimits::SCHEMA),
    route!(get "/api/v1/system/limits" Admin Cell "List the limits of all tenants" => all).returns(AllLimits::SCHEMA),
    route!(put "/api/v1/system/limits/{tenant}" Admin Cell "Set the limits of a tenant" => set)
        .body(REQUEST)
        .returns(TenantLimits::SCHEMA),
];

const LIMITS: Schema = component(
    "Limits",
    "The limits of a tenant. A null value is not set.",
    &[
        required("requestsPerSecond", nullable(&COUNT), "Maximum requests per second, per broker"),
        required(
            "messagesPerSecond",
            nullable(&COUNT),
            "Maximum messages pushed or scheduled as timers per second, per broker",
        ),
        required("storedBytes", nullable(&COUNT), "Maximum total size of the tenant's stored messages, in bytes"),
        required("queues", nullable(&COUNT), "Maximum number of queues"),
        required("parkedPops", nullable(&COUNT), "Maximum number of concurrent long-polling pops, per broker"),
    ],
);

const REQUEST: Schema = component(
    "LimitsRequest",
    "The limits to set. An omitted limit uses the broker's configured default.",
    &[optional_fields_of(LIMITS)],
);

models! {
    Serialize, "camelCase";

    /// The limits and usage of the caller's tenant.
    struct OwnLimits {
        limits: Allowance = LIMITS,
        /// Null if the tenant has no limits.
        used: Option<LimitUsage>,
    }

    /// How much of its limits a tenant uses.
    struct LimitUsage {
        stored_bytes: Option<i64>,
        queues: i64,
        parked_pops: i64,
    }

    /// The default limits, and those of each tenant that has its own.
    struct AllLimits {
        default: Allowance = LIMITS,
        tenants: BTreeMap<Uuid, Allowance> = Schema::Map(&LIMITS),
    }

    /// The limits that were set.
    struct TenantLimits {
        tenant: Uuid,
        limits: Allowance = LIMITS,
    }
}

pub async fn own(state: AppState, caller: Caller) -> ApiResult {
    let Some(limited) = state.broker()?.limits().of(caller.tenant) else {
        return Ok(reply(&OwnLimits { limits: Allowance::default(), used: None }));
    };
    let (queues, long_polls, bytes) = limited.usage().await?;
    let used = Some(LimitUsage { stored_bytes: bytes, queues, parked_pops: long_polls });
    Ok(reply(&OwnLimits { limits: limited.allowance, used }))
}

pub async fn all(state: AppState) -> ApiResult {
    let (defaults, own) = state.broker()?.limits().all().await?;
    let tenants = own.iter().map(|(tenant, allowance)| (tenant.0, *allowance)).collect();
    Ok(reply(&AllLimits { default: defaults, tenants }))
}

pub async fn set(state: AppState, Path(tenant): Path<String>, body: CommandBody) -> ApiResult {
    let tenant = tenant_id::parse(&tenant).ok_or_else(|| ApiError::BadRequest("tenant must be a UUID".into()))?;
    let fields: Map<String, Value> = serde_json::from_slice(&with_whole_numbers(&body)).map_err(ApiError::bad_body)?;
    let allowance: Allowance = serde_json::from_value(fields.into()).map_err(ApiError::bad_body)?;
    state.broker()?.limits().set(tenant, allowance).await?;
    Ok(reply(&TenantLimits { tenant: tenant.0, limits: allowance }))
}
