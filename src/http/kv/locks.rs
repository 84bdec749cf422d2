//! Locks and semaphores (`docs/reference/protocol/locks.md`).

use std::collections::HashSet;

use axum::http::StatusCode;
use serde_json::Value;

use super::lock_bodies::{LockResults, REQUEST, result};
use super::schemas::STATE_ERROR;
use super::{StateResult, admit, api_error_response, fail, state_error_response};
use crate::broker::concurrency::memory::Purpose;
use crate::broker::kv::LIFE_SECONDS_MAX;
use crate::broker::kv::locks::{Outcome, Permit, Request, SLOTS_MAX, is_name};
use crate::broker::kv::quotas::{Demand, Rate};
use crate::broker::push::Producer;
use crate::http::error::{ApiResult, count};
use crate::http::json::whole;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::response_memory::reserved_json;
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, encode};
use crate::http::state::AppState;

pub const ROUTES: &[Route] =
    &[route!(post "/api/v1/locks" ReadWrite Tenant "Acquire, renew and release locks" => call)
        .routine()
        .body(REQUEST)
        .returns(LockResults::SCHEMA)
        .errors(STATE_ERROR)];

/// The maximum number of lock operations in one HTTP request.
const REQUESTS_MAX: usize = 64;
/// The maximum number of semaphore permits that the lock operations of one HTTP request may read in total.
const SLOTS_PER_CALL: u32 = 4096;
/// The cost of one `get` operation towards `SLOTS_PER_CALL`. It is high because a `get` reads all holders of a lock.
const GET_SLOTS: u32 = 1000;
/// The memory to reserve for each permit in a response.
const PERMIT_BYTES: usize = 1000;

struct LockOperation {
    name: String,
    request: Request,
}

/// The machine-readable error code of an invalid request.
type Reason = &'static str;

/// Handles `POST /api/v1/locks`. The operations run in order, and each succeeds or fails independently.
pub async fn call(state: AppState, caller: Caller, body: ApiResult<CommandBody>) -> StateResult {
    let body = body.map_err(api_error_response)?;
    let requested = decode(&body).map_err(|reason| {
        count("bad_request");
        let detail = "the request is invalid, and no operation was applied";
        state_error_response(StatusCode::BAD_REQUEST, "locks_bad_request", reason, detail)
    })?;
    let is_read_only = requested.iter().all(|requested| matches!(requested.request, Request::Inspect));
    let demand = if is_read_only { Demand::READ } else { Demand { rate: Some(Rate::Writes), ..Demand::READ } };
    let broker = admit(&state, caller, demand).await?;
    let bytes = slots(&requested) as usize * PERMIT_BYTES;
    let held = state.memory.cover(body.held, Purpose::Request, bytes).await.map_err(fail)?;
    let producer = Producer { tenant: caller.tenant, sub: None, held: &held };
    // A tenant at its storage quota cannot acquire a new permit. It can still renew or release one, and can repeat an
    // acquire whose response was lost.
    for LockOperation { name, request, .. } in &requested {
        if let Request::Acquire { owner, limit, .. } = request
            && let Err(refusal) = admit(&state, caller, Demand { stores: true, rate: None, ..Demand::READ }).await
        {
            let is_own = |permit: &Permit| owner.is_some() && permit.owner == *owner && permit.slot < *limit;
            match broker.lock(name, &Request::Inspect, producer).await.map_err(fail)? {
                Outcome::Holders(holders) if holders.iter().any(is_own) => {}
                _ => return Err(refusal),
            }
        }
    }
    let mut results = Vec::with_capacity(requested.len());
    for (nth, requested) in requested.iter().enumerate() {
        let outcome = broker.lock(&requested.name, &requested.request, producer).await.map_err(fail)?;
        results.push(result(nth, &requested.name, &requested.request, outcome));
    }
    Ok(reserved_json(encode(&LockResults::new(results)), held))
}

/// Returns how many semaphore permits these operations may read from the database, at most.
fn slots(requested: &[LockOperation]) -> u32 {
    let of = |requested: &LockOperation| match requested.request {
        Request::Acquire { limit, .. } => limit,
        Request::Inspect => GET_SLOTS,
        _ => 1,
    };
    requested.iter().map(of).sum()
}

fn decode(body: &[u8]) -> Result<Vec<LockOperation>, Reason> {
    let body: Value = serde_json::from_slice(body).map_err(|_| "locks_bad_body")?;
    let operations = body.get("operations").unwrap_or(&body).as_array().ok_or("locks_bad_body")?;
    if operations.is_empty() {
        return Err("locks_bad_request");
    }
    if operations.len() > REQUESTS_MAX {
        return Err("locks_too_many_ops");
    }
    let requested: Vec<LockOperation> = operations.iter().map(decode_operation).collect::<Result<_, _>>()?;
    if slots(&requested) > SLOTS_PER_CALL {
        return Err("locks_too_many_keys");
    }
    let names: HashSet<&str> = requested.iter().map(|requested| requested.name.as_str()).collect();
    if names.len() < requested.len() { Err("locks_duplicate_in_call") } else { Ok(requested) }
}

fn decode_operation(operation: &Value) -> Result<LockOperation, Reason> {
    let fields = operation.as_object().ok_or("locks_bad_request")?;
    let op = fields.get("op").and_then(Value::as_str);
    let op = op.filter(|op| matches!(*op, "acquire" | "renew" | "release" | "get")).ok_or("locks_unknown_op")?;
    if ["tenant", "tenantId", "_tenant"].iter().any(|name| fields.contains_key(*name)) {
        return Err("locks_tenant_not_an_input");
    }
    let text = |name: &str| match fields.get(name) {
        None => Ok(None),
        Some(value) => value.as_str().filter(|text| is_name(text)).map(|text| Some(text.to_owned())).ok_or(()),
    };
    let number = |name: &str, least: i64, most: i64, reason: Reason| match fields.get(name) {
        None => Ok(None),
        Some(value) => whole(value).filter(|number| (least..=most).contains(number)).map(Some).ok_or(reason),
    };
    let name = text("name").ok().flatten().filter(|name| !name.contains('#')).ok_or("locks_bad_name")?;
    let life = || number("ttlSeconds", 1, LIFE_SECONDS_MAX, "locks_bad_ttl")?.ok_or("locks_ttl_required");
    let owner = || match fields.get("owner") {
        Some(Value::Null) => Ok(None),
        _ => text("owner").map_err(|()| "locks_bad_owner"),
    };
    let small = |name: &str, least: i64, most: u32, default: u32, reason: Reason| {
        let number = number(name, least, i64::from(most), reason)?;
        Ok::<u32, Reason>(number.and_then(|number| u32::try_from(number).ok()).unwrap_or(default))
    };
    let slot = || small("slot", 0, SLOTS_MAX - 1, 0, "locks_bad_slot");
    let token = || number("token", 1, i64::MAX, "locks_bad_token")?.ok_or("locks_token_required");
    let request = match op {
        "acquire" => {
            let limit = small("limit", 1, SLOTS_MAX, 1, "locks_bad_limit")?;
            Request::Acquire { life: life()?, owner: owner()?, limit }
        }
        "renew" => Request::Renew { life: life()?, token: token()?, slot: slot()?, owner: owner()? },
        "release" => Request::Release { token: token()?, slot: slot()? },
        _ => Request::Inspect,
    };
    Ok(LockOperation { name, request })
}
