//! Routes with which `regent move` runs each step of moving a tenant to another cell. See `docs/internals/moves.md`.

use std::time::Duration;

use axum::extract::Path;
use axum::http::StatusCode;
use uuid::Uuid;

use crate::broker::admin::moves::watch::TenantWatch;
use crate::broker::admin::moves::{MoveError, Peer, Step, TenantMoveStatus};
use crate::http::authentication::tenant_id;
use crate::http::error::{ApiError, ApiResult, coded};
use crate::http::json::with_whole_numbers;
use crate::http::request::body::CommandBody;
use crate::http::request::extract::check_name;
use crate::http::routes::{ResponseSpec, Route, route};
use crate::http::schema::models::{Described, models, reply};
use crate::http::state::AppState;
use crate::ids::TenantId;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/system/tenants/{tenant}/state" Admin Cell "Get the state of a tenant's move" => show)
        .returns(TenantStanding::SCHEMA),
    route!(post "/api/v1/system/tenants/{tenant}/state" Admin Cell "Change the state of a tenant for a move" => change)
        .deletes()
        .body(MoveStep::SCHEMA)
        .returns(MoveStepResult::SCHEMA)
        .responses(&[ResponseSpec::new("409", "The tenant's state does not allow the step, or something obstructs it. `error` says what")]),
    route!(delete "/api/v1/system/spools/{spool}" Admin Cell "Dismiss the spool of a broker that is gone" => ignore_spool)
        .returns(IgnoredSpool::SCHEMA),
];

const HOLD_MS_MAX: u64 = 3_600_000;

const STEPS: [(&str, Step); 7] = [
    ("release", Step::Release),
    ("commit", Step::Commit),
    ("resume", Step::Resume),
    ("finish", Step::Finish),
    ("forget", Step::Forget),
    ("activate", Step::Activate),
    ("discard", Step::Discard),
];

models! {
    Deserialize, "camelCase";

    /// One step of a move.
    #[serde(deny_unknown_fields)]
    struct MoveStep {
        /// `import`, `activate` or `discard` on the target. `hold`, `release`, `commit`, `resume`, `finish` or `forget` on the source.
        step: String,
        /// The id of the cell that the request is meant for. Any other cell rejects the request.
        #[serde(default)]
        cell: Option<String>,
        /// The id of the move. For `commit`, the id of the hold. `import` begins a new move without it.
        #[serde(default)]
        id: Option<Uuid>,
        /// For `import` and `hold`: the id of the other cell. With it, `discard` aborts any move from that cell.
        #[serde(default)]
        peer: Option<String>,
        /// A name for the other cell, to be shown to operators.
        #[serde(default)]
        peer_name: Option<String>,
        /// For `hold`: the time after which the hold expires.
        #[serde(default)]
        hold_ms: Option<u64>,
    }
}

models! {
    Serialize, "camelCase";

    /// What a cell knows about a tenant.
    struct TenantStanding {
        /// The id of this cell.
        cell: String,
        /// Whether this broker serves tenants other than the default one.
        multi_tenant: bool,
        /// Whether the tenant has queues, keys, timers or stream queries here.
        has_data: bool,
        /// Whether the database has standbys, but no synchronous one.
        asynchronous_standbys: bool,
        /// Why the tenant's writes could not be held now.
        obstacles: Vec<String>,
        /// Null if the tenant works normally.
        state: Option<TenantMoveState>,
    }

    /// The state of a tenant that is being moved, or has moved away.
    struct TenantMoveState {
        /// `importing`, `discarded`, `draining`, `held`, `switching` or `moved`.
        name: String,
        move_id: Uuid,
        /// The id of the other cell.
        peer: Option<String>,
        peer_name: Option<String>,
        /// The time since the import, the hold or the purge began.
        age_seconds: f64,
        /// Whether the data of a moved tenant has been deleted.
        purged: bool,
    }

    /// A step that has been carried out.
    struct MoveStepResult {
        /// For `import`, the id of the new move. For `hold`, the id of the hold. Otherwise the id of the request.
        id: Uuid,
    }

    /// The result of deleting a spool's record.
    struct IgnoredSpool {
        /// Whether there was such a record.
        deleted: bool,
    }
}

fn tenant_of(text: &str) -> ApiResult<TenantId> {
    tenant_id::parse(text).ok_or_else(|| ApiError::BadRequest("tenant must be a UUID".into()))
}

pub async fn show(state: AppState, Path(tenant): Path<String>) -> ApiResult {
    let (tenant, broker) = (tenant_of(&tenant)?, state.broker()?);
    let watch = broker.maintenance().tenants();
    let TenantMoveStatus { state, facts, obstacles } = watch.move_status(tenant).await?;
    Ok(reply(&TenantStanding {
        cell: watch.cell().await?,
        multi_tenant: broker.limits().has_tenants(),
        has_data: facts.has_data,
        asynchronous_standbys: facts.has_only_asynchronous_standbys,
        obstacles,
        state: state.map(|row| TenantMoveState {
            name: row.state.into_str().to_owned(),
            move_id: row.move_id,
            peer: row.peer,
            peer_name: row.peer_name,
            age_seconds: row.age_seconds,
            purged: row.purged,
        }),
    }))
}

pub async fn change(state: AppState, Path(tenant): Path<String>, body: CommandBody) -> ApiResult {
    let (tenant, broker) = (tenant_of(&tenant)?, state.broker()?);
    let request: MoveStep = serde_json::from_slice(&with_whole_numbers(&body)).map_err(ApiError::bad_body)?;
    if request.step == "import" && tenant != TenantId::DEFAULT && !broker.limits().has_tenants() {
        return Err(ApiError::BadRequest(
            "the target cell has only the default tenant; start its brokers with --tenancy-header".into(),
        ));
    }
    match run_step(broker.maintenance().tenants(), tenant, &request).await? {
        Ok(id) => Ok(reply(&MoveStepResult { id })),
        Err(MoveError::Conflict(why)) => Ok(coded(StatusCode::CONFLICT, &why, "move_conflict")),
        Err(MoveError::Broker(error)) => Err(error.into()),
    }
}

async fn run_step(watch: &TenantWatch, tenant: TenantId, request: &MoveStep) -> ApiResult<Result<Uuid, MoveError>> {
    let cell = watch.cell().await?;
    if request.cell.as_ref().is_some_and(|meant| *meant != cell) {
        return Err(ApiError::BadRequest(
            "the request is meant for another cell; address the brokers of each cell directly".into(),
        ));
    }
    let missing = |what: &str| ApiError::BadRequest(format!("this step needs {what}"));
    let id = request.id.ok_or_else(|| missing("id"));
    let peer = || {
        let id = request.peer.as_deref().filter(|peer| *peer != cell);
        let id = id.ok_or_else(|| missing("peer, the id of another cell"))?;
        check_name("peer", id)?;
        check_name("peerName", request.peer_name.as_deref().unwrap_or_default())?;
        Ok::<_, ApiError>(Peer { id, name: request.peer_name.as_deref() })
    };
    Ok(match request.step.as_str() {
        "import" => watch.import(tenant, peer()?, request.id).await,
        "hold" => {
            let length = request.hold_ms.filter(|ms| (1..=HOLD_MS_MAX).contains(ms));
            let length = length.ok_or_else(|| missing(&format!("holdMs, from 1 to {HOLD_MS_MAX}")))?;
            watch.hold(tenant, id?, peer()?, Duration::from_millis(length)).await
        }
        name => {
            let Some((_, step)) = STEPS.iter().find(|(known, _)| *known == name) else {
                let names = STEPS.map(|(name, _)| name).join(", ");
                return Err(ApiError::BadRequest(format!("step must be one of import, hold, {names}")));
            };
            let id = id?;
            let peer = request.peer.as_ref().map(|_| peer()).transpose()?;
            watch.step(tenant, *step, id, peer.map(|peer| peer.id)).await.map(|()| id)
        }
    })
}

pub async fn ignore_spool(state: AppState, Path(id): Path<String>) -> ApiResult {
    let id = id.parse().map_err(|_| ApiError::BadRequest("spool must be a UUID".into()))?;
    let broker = state.broker()?;
    let deleted = broker.maintenance().tenants().ignore_spool(id).await?;
    broker.problems().invalidate();
    Ok(reply(&IgnoredSpool { deleted }))
}
