//! `POST /api/v1/sqs/credentials`, which exchanges a token for an access key.

use axum::Extension;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use chrono::{DateTime, Utc};
use serde_json::json;

use super::key::{AccessKey, secret_of};
use crate::broker::error::BrokerError;
use crate::http::authentication::RequestIdentity;
use crate::http::authentication::refusal::Refusal;
use crate::http::error::{ApiError, ApiResult, custom_error};
use crate::http::json::with_whole_numbers;
use crate::http::request::body::CommandBody;
use crate::http::request::extract::bad_json;
use crate::http::routes::{ResponseSpec, Route, route};
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::state::AppState;

pub const ROUTES: &[Route] =
    &[route!(post "/api/v1/sqs/credentials" AnyRole Tenant "Get an access key for SQS clients" => issue)
        .audited()
        .optional_body(SqsCredentialsRequest::SCHEMA)
        .returns(SqsCredentials::SCHEMA)
        .responses(&[ResponseSpec::new("409", "SQS is turned off, or authentication is on without `--sqs-secret`")])];

/// The key id and secret while authentication is off. SDKs need a key even though the broker ignores it.
const PLACEHOLDER: &str = "regent";

models! {
    Deserialize, "camelCase";

    /// The wanted lifetime of an access key.
    struct SqsCredentialsRequest {
        /// By default the key expires with the token. Only an admin's key can expire later.
        #[serde(default)]
        expires_in_seconds: Option<u32>,
    }
}

models! {
    Serialize, "camelCase";

    /// An access key with the tenant, roles and subject of the caller.
    struct SqsCredentials<'a> {
        access_key_id: &'a str,
        secret_access_key: &'a str,
        region: &'a str,
        /// Null if the key does not expire.
        expires_at: Option<Time>,
    }
}

async fn issue(state: AppState, identity: Option<Extension<RequestIdentity>>, body: CommandBody) -> ApiResult {
    if !state.sqs.sqs_enabled {
        return Err(BrokerError::Conflict("SQS is turned off by --sqs-enabled (REGENT_SQS_ENABLED)".to_owned()).into());
    }
    let (seconds, region) = (lifetime(&body)?, state.sqs.sqs_region.as_str());
    let Some(guard) = state.guard.as_ref().filter(|guard| guard.authenticates()) else {
        return Ok(reply(&SqsCredentials {
            access_key_id: PLACEHOLDER,
            secret_access_key: PLACEHOLDER,
            region,
            expires_at: None,
        }));
    };
    // There is no token if the operator has exempted this path from authentication.
    let Some(Extension(RequestIdentity { tenant, token: Some(token) })) = identity else {
        return Ok(Refusal::Missing.into_response());
    };
    let no_secret = || BrokerError::Conflict("set --sqs-secret (REGENT_SQS_SECRET) on all brokers first".to_owned());
    let master = state.sqs.sqs_secret.as_ref().ok_or_else(no_secret)?;
    let of_token = guard.expiry_of(&token);
    let expires_at = seconds.map_or(of_token, |seconds| Utc::now().timestamp() + i64::from(seconds));
    if expires_at > of_token && !token.roles.admin {
        let why = "only an admin can get a key that expires later than the token";
        return Ok(custom_error("forbidden", StatusCode::FORBIDDEN, json!({ "error": why })));
    }
    let subject = token.sub.as_deref().unwrap_or_default().to_owned();
    let id = AccessKey { tenant, roles: token.roles, expires_at, subject }.id();
    let (secret, expires_at) = (secret_of(&id, master)?, DateTime::from_timestamp(expires_at, 0).map(Time::millis));
    Ok(reply(&SqsCredentials { access_key_id: &id, secret_access_key: &secret, region, expires_at }))
}

fn lifetime(body: &[u8]) -> ApiResult<Option<u32>> {
    if body.is_empty() {
        return Ok(None);
    }
    let body = with_whole_numbers(body);
    let request: SqsCredentialsRequest = serde_json::from_slice(&body).map_err(|error| bad_json(&body, &error))?;
    match request.expires_in_seconds {
        Some(0) => Err(ApiError::BadRequest("expiresInSeconds must be at least 1".to_owned())),
        seconds => Ok(seconds),
    }
}
