//! The routes of stream queries. See `docs/reference/protocol/streams.md`.

mod cycle;
mod decode;
mod schemas;

use std::collections::HashSet;

use axum::http::StatusCode;
use axum::response::Response;
use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::error::{ApiError, ApiResult, custom_error, envelope};
use super::json;
use super::state::AppState;
use crate::broker::Broker;
use crate::broker::streams::{ClaimRequest, Registered, Registration, StateFilter, claim_status};
use crate::http::json::json_bytes;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Caller;
use crate::http::request::extract::{check_name, object};
use crate::http::routes::{ResponseSpec, Route, route};
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::schema::{TRUE, words};
use crate::ids::PartitionId;
use cycle::cycle;

const NOT_OWNED: ResponseSpec =
    ResponseSpec::new("404", "The broker separates tenants, and the caller's tenant has no such partition");

pub const ROUTES: &[Route] = &[
    route!(post "/streams/v1/queries" ReadWrite Tenant "Register a stream query" => register)
        .deletes()
        .body(schemas::REGISTRATION)
        .returns(StreamQuery::SCHEMA)
        .responses(&[ResponseSpec::new("409", "The query exists with another `config_hash`, and `reset` is not set")])
        .errors(schemas::REGISTRATION_ERROR),
    route!(post "/streams/v1/state/get" ReadOnly Tenant "Read the state of a stream query for one partition" => get_state)
        .timed()
        .body(schemas::STATE_REQUEST)
        .returns(schemas::STATE)
        .responses(&[NOT_OWNED])
        .errors(schemas::STATE_ERROR),
    route!(post "/streams/v1/cycle" ReadWrite Tenant "Commit the state changes, output and ack of a stream query atomically" => cycle)
        .deletes_by_content()
        .timed()
        .body(schemas::CYCLE_REQUEST)
        .returns(schemas::CYCLE_RESPONSE)
        .responses(&[NOT_OWNED]),
    route!(post "/streams/v1/claim" ReadWrite Tenant "Lease idle partitions so that a stream query can close their windows" => claim)
        .routine()
        .body(schemas::CLAIM_REQUEST)
        .returns(StreamClaim::SCHEMA),
    route!(post "/streams/v1/state/partitions" ReadOnly Tenant "List the partitions for which a stream query stores state" => partitions)
        .routine()
        .body(schemas::PARTITIONS_REQUEST)
        .returns(StreamPartitionPage::SCHEMA),
];

models! {
    Serialize, "snake_case";

    /// The query is registered.
    struct StreamQuery<'a> {
        success: bool = TRUE,
        query_id: Uuid,
        name: &'a str,
        config_hash: &'a str,
        /// Whether this request created the query.
        fresh: bool,
        /// Whether this request deleted the query's state.
        reset: bool,
    }

    /// The status of each partition. Check `success`, which is false for an unknown query.
    struct StreamClaim<'a> {
        success: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<&'a str>,
        /// The lease on all partitions whose status is `claimed`.
        lease_id: String,
        lease_seconds: i64,
        /// The database's time, in milliseconds since the Unix epoch.
        now_ms: i64,
        partitions: Vec<StreamClaimedPartition<'a>>,
    }

    /// The result of a claim for one partition.
    struct StreamClaimedPartition<'a> {
        partition_id: &'a str,
        partition: &'a str,
        status: &'a str = words(&["claimed", "backlog", "busy", "missing"]),
        lease_expires_at: Option<Time>,
    }

    /// One page of the partitions for which a query stores state.
    struct StreamPartitionPage<'a> {
        success: bool = TRUE,
        partitions: Vec<StreamPartition<'a>>,
        /// Pass this as `after` to get the next page.
        next: Option<Uuid>,
    }

    /// A partition for which a query stores state.
    struct StreamPartition<'a> {
        partition_id: Uuid,
        partition: &'a str,
        queue: &'a str,
        /// When a key was last stored.
        updated_at: Time,
    }
}

/// The maximum number of partitions that one request may lease or list.
const PARTITIONS_MAX: usize = 1000;
const LEASE_SECONDS_DEFAULT: f64 = 30.0;
const LEASE_SECONDS_MAX: f64 = 600.0;

/// The fields of a request body. `null` counts as absent.
struct Fields(Map<String, Value>);

impl Fields {
    fn typed<'f, T>(
        &'f self,
        field: &str,
        kind: &str,
        read: impl FnOnce(&'f Value) -> Option<T>,
    ) -> ApiResult<Option<T>> {
        let value = self.0.get(field).filter(|value| !value.is_null());
        value
            .map(|value| read(value).ok_or_else(|| ApiError::BadRequest(format!("{field} must be {kind}"))))
            .transpose()
    }

    /// Reads a string and validates it as a name. An empty string counts as absent.
    fn name_in(&self, field: &str) -> ApiResult<Option<&str>> {
        let text = self.typed(field, "a string", Value::as_str)?.filter(|text| !text.is_empty());
        text.map(|text| check_name(field, text).map(|()| text)).transpose()
    }

    fn number_in(&self, field: &str) -> ApiResult<Option<f64>> {
        self.typed(field, "a number", Value::as_f64)
    }

    fn texts(&self, field: &str) -> ApiResult<Vec<&str>> {
        let texts = self.typed(field, "an array of strings", |all| all.as_array()?.iter().map(Value::as_str).collect());
        Ok(texts?.unwrap_or_default())
    }
}

/// Parses the id of a stream query. A malformed id becomes the nil UUID, which matches no query.
fn query_of(text: &str) -> Uuid {
    Uuid::try_parse(text).unwrap_or_default()
}

fn partition_of(broker: &Broker, text: &str) -> Option<PartitionId> {
    broker.ids().partition_of(Uuid::try_parse(text).ok()?)
}

/// The response for a partition that is missing or belongs to another tenant.
fn not_found() -> Response {
    envelope(StatusCode::NOT_FOUND, "not found")
}

fn bad_request(body: Value) -> Response {
    custom_error("bad_request", StatusCode::BAD_REQUEST, body)
}

pub async fn register(state: AppState, caller: Caller, body: CommandBody) -> ApiResult {
    let fields = Fields(object(&body)?);
    let (Some(name), Some(source_queue), Some(config_hash)) =
        (fields.name_in("name")?, fields.name_in("source_queue")?, fields.name_in("config_hash")?)
    else {
        return Ok(bad_request(json!({"success": false, "error": "name, source_queue and config_hash are required"})));
    };
    let reset = fields.typed("reset", "a boolean", Value::as_bool)?.unwrap_or(false);
    let query = Registration { name, source_queue, sink_queue: fields.name_in("sink_queue")?, config_hash, reset };
    let denied = |why: &str| {
        custom_error("forbidden", StatusCode::FORBIDDEN, json!({"success": false, "denied": true, "error": why}))
    };
    let (id, fresh, reset) = match state.broker()?.streams().register(caller.tenant, query).await? {
        Registered::Created(id) => (id, true, false),
        Registered::Kept(id) => (id, false, false),
        Registered::Reset(id) => (id, false, true),
        Registered::Mismatch(id) => {
            let error = format!(
                "config_hash mismatch: operator chain changed for queryId '{name}'. Pass reset:true to wipe existing state, or use a new queryId."
            );
            let body = json!({"success": false, "query_id": id, "name": name, "error": error});
            return Ok(custom_error("bad_request", StatusCode::CONFLICT, body));
        }
        Registered::NotGranted => {
            return Ok(denied(
                "this tenant has no quota and cannot register stream queries; an operator must grant one or set REGENT_KV_REQUIRE_GRANT=false",
            ));
        }
        Registered::TooMany(most) => {
            return Ok(denied(&format!("this tenant has reached its quota of {most} stream queries (maxQueries)")));
        }
    };
    Ok(reply(&StreamQuery { success: true, query_id: id, name, config_hash, fresh, reset }))
}

/// Returns a stream query's stored state for one partition. `keys` or `ripe_at_or_before` of a wrong type is ignored.
pub async fn get_state(state: AppState, caller: Caller, body: CommandBody) -> ApiResult {
    let fields = Fields(object(&body)?);
    let (Some(query), Some(partition)) = (fields.name_in("query_id")?, fields.name_in("partition_id")?) else {
        return Ok(bad_request(
            json!({"success": false, "error": "query_id and partition_id are required", "rows": []}),
        ));
    };
    let keys = if fields.0.get("keys").is_some_and(Value::is_array) { fields.texts("keys")? } else { Vec::new() };
    let filter = StateFilter {
        keys: keys.into_iter().map(str::to_owned).collect(),
        prefix: fields.typed("key_prefix", "a string", Value::as_str)?.unwrap_or_default().to_owned(),
        ripe_at: fields.0.get("ripe_at_or_before").and_then(Value::as_f64),
    };
    let broker = state.broker()?;
    let rows = match partition_of(broker, partition) {
        Some(partition) => broker.streams().state(caller.tenant, query_of(query), partition, &filter).await?,
        None => None,
    };
    if rows.is_none() && broker.has_tenants() {
        return Ok(not_found());
    }
    let mut out = b"{\"success\":true,\"rows\":".to_vec();
    json::array(&mut out, rows.into_iter().flatten(), |out, row| {
        json::string_after(out, b"{\"key\":", &row.key);
        out.extend_from_slice(b",\"value\":");
        out.extend_from_slice(row.value.as_bytes());
        json::string_after(out, b",\"updated_at\":", &json::timestamp(row.updated_at));
        out.push(b'}');
    });
    out.push(b'}');
    Ok(json_bytes(out))
}

/// Leases idle partitions for a stream query. It never returns 404, which tells clients that the route is unsupported.
pub async fn claim(state: AppState, caller: Caller, body: CommandBody) -> ApiResult {
    let fields = Fields(object(&body)?);
    let query = fields.name_in("query_id")?.ok_or_else(|| ApiError::BadRequest("query_id is required".into()))?;
    let mut named = fields.texts("partition_ids")?;
    if named.len() > PARTITIONS_MAX {
        return Err(ApiError::BadRequest(format!("partition_ids has more than {PARTITIONS_MAX} entries")));
    }
    let mut seen = HashSet::new();
    named.retain(|text| seen.insert(Uuid::try_parse(text).map_err(|_| *text)));
    let seconds =
        fields.number_in("lease_seconds")?.unwrap_or(LEASE_SECONDS_DEFAULT).clamp(1.0, LEASE_SECONDS_MAX) as i64;
    let broker = state.broker()?;
    let partitions: Vec<PartitionId> = named.iter().filter_map(|text| partition_of(broker, text)).collect();
    let request = ClaimRequest {
        query: query_of(query),
        partitions: &partitions,
        group: fields.name_in("consumer_group")?,
        seconds,
    };
    let Some(claim) = broker.streams().claim(caller.tenant, request).await? else {
        let (error, lease_id, partitions) = (Some("query not found"), String::new(), Vec::new());
        return Ok(reply(&StreamClaim { success: false, error, lease_id, lease_seconds: 0, now_ms: 0, partitions }));
    };
    let rows = named.iter().map(|text| {
        let found = partition_of(broker, text).and_then(|partition| claim.found.get(&partition));
        StreamClaimedPartition {
            partition_id: text,
            partition: found.map_or("", |found| found.name.as_str()),
            status: claim_status(found),
            lease_expires_at: found.and_then(|found| found.expires_at).map(Time::micros),
        }
    });
    Ok(reply(&StreamClaim {
        success: true,
        error: None,
        lease_id: claim.lease.0.to_string(),
        lease_seconds: seconds,
        now_ms: claim.now.timestamp_millis(),
        partitions: rows.collect(),
    }))
}

pub async fn partitions(state: AppState, caller: Caller, body: CommandBody) -> ApiResult {
    let fields = Fields(object(&body)?);
    let query = fields.name_in("query_id")?.ok_or_else(|| ApiError::BadRequest("query_id is required".into()))?;
    let after = fields.name_in("after")?.map_or(Ok(Uuid::nil()), Uuid::try_parse);
    let after =
        after.map_err(|_| ApiError::BadRequest("after must be the value of next from the previous page".into()))?;
    let limit = fields.number_in("limit")?.filter(|limit| *limit >= 1.0);
    let limit = limit.map_or(PARTITIONS_MAX, |limit| PARTITIONS_MAX.min(limit as usize));
    let (streams, untouched_ms) = (state.broker()?.streams(), fields.number_in("untouched_for_ms")?);
    let (shards, has_more) = streams.partitions(caller.tenant, query_of(query), after, untouched_ms, limit).await?;
    let next = shards.last().filter(|_| has_more).map(|shard| shard.wire_id);
    let rows = shards.iter().map(|shard| StreamPartition {
        partition_id: shard.wire_id,
        partition: &shard.partition,
        queue: &shard.queue,
        updated_at: Time::micros(shard.updated_at),
    });
    Ok(reply(&StreamPartitionPage { success: true, partitions: rows.collect(), next }))
}
