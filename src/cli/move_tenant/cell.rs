//! A client for the source or target cell of a tenant move. A cell is one database with its brokers.

use std::time::{Duration, Instant};

use hyper::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::cli::client::Broker;
use crate::cli::output::{CliResult, Failure, note};

/// How long a failed request is retried. This is long enough to outlast a database failover.
const RETRY_MAX: Duration = Duration::from_secs(120);
/// How long the first request to a cell is retried if nothing responds. Short, because the address may be mistyped.
const FIRST_RETRY_MAX: Duration = Duration::from_secs(10);
/// The minimum delay before a retry. It is short, because the tenant's writes may be paused meanwhile.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// How long a response may take before the request is repeated, possibly on another broker.
const RESPONSE_MAX: Duration = Duration::from_secs(10);

/// The tenant's status as one cell reports it.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TenantStatus {
    pub cell: String,
    pub has_data: bool,
    pub asynchronous_standbys: bool,
    pub obstacles: Vec<String>,
    pub state: Option<MoveState>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveState {
    pub name: String,
    pub move_id: Uuid,
    pub peer: Option<String>,
    pub peer_name: Option<String>,
    pub age_seconds: f64,
    pub purged: bool,
}

impl MoveState {
    /// Whether `cell` is the other side of this move.
    pub fn is_with(&self, cell: &Cell) -> bool {
        self.peer.as_ref() == Some(&cell.id)
    }

    /// The name of the other cell in the tenant move, for display to the user.
    pub fn other_cell(&self) -> &str {
        self.peer_name.as_deref().unwrap_or("another cell")
    }
}

impl TenantStatus {
    /// Returns the tenant's move state if its name is one of `names`.
    pub fn in_state(&self, names: &[&str]) -> Option<&MoveState> {
        self.state.as_ref().filter(|state| names.contains(&state.name.as_str()))
    }

    /// Describes the status in one human-readable line.
    pub fn describe(&self) -> String {
        let Some(state) = &self.state else {
            return if self.has_data { "active" } else { "active, without data" }.to_owned();
        };
        let (other, seconds) = (state.other_cell(), state.age_seconds);
        match state.name.as_str() {
            "importing" => format!("importing from {other}, for {seconds:.0} s"),
            "discarded" => "discarded; the copy of an aborted move is being deleted".to_owned(),
            "switching" => format!(
                "switching to {other}; writes have been held for {seconds:.1} s, and stay held until the move is finished or aborted"
            ),
            "moved" if state.purged => format!("moved to {other}"),
            "moved" => format!("moved to {other}; its data is being deleted"),
            name => format!("{name} for a move to {other}; writes have been held for {seconds:.1} s"),
        }
    }
}

/// Whether the broker returned 409, meaning that the tenant's current state does not allow the requested step.
pub fn is_conflict(failure: &Failure) -> bool {
    failure.status() == Some(StatusCode::CONFLICT)
}

#[derive(Debug)]
pub struct Cell {
    pub broker: Broker,
    pub id: String,
    /// The name under which `regent context` has saved this cell's URL.
    pub name: Option<String>,
    path: String,
}

impl Cell {
    /// Asks the cell for its id and the tenant's state.
    pub async fn open(broker: Broker, name: Option<String>, tenant: Uuid) -> CliResult<(Cell, TenantStatus)> {
        let mut cell = Cell { broker, id: String::new(), name, path: format!("/api/v1/system/tenants/{tenant}/state") };
        let standing = cell.tenant_status_within(FIRST_RETRY_MAX).await?;
        cell.id.clone_from(&standing.cell);
        Ok((cell, standing))
    }

    pub async fn tenant_status(&self) -> CliResult<TenantStatus> {
        let standing = self.tenant_status_within(RETRY_MAX).await?;
        if standing.cell != self.id {
            return Err(Failure::Failed(
                "One address leads to different cells. Use addresses that reach one cell each.".to_owned(),
            ));
        }
        Ok(standing)
    }

    async fn tenant_status_within(&self, retry_for: Duration) -> CliResult<TenantStatus> {
        let response = self.repeat(Method::GET, None, retry_for).await?;
        serde_json::from_value(response)
            .map_err(|error| Failure::Failed(format!("cannot parse the broker's response: {error}")))
    }

    /// Tells this cell to prepare to receive the tenant from `source`. Returns a new id for the tenant move. With `earlier`,
    /// the cell refuses unless the move with that id is still running.
    pub async fn import(&self, source: &Cell, earlier: Option<Uuid>) -> CliResult<Uuid> {
        let body =
            json!({"step": "import", "cell": self.id, "id": earlier, "peer": source.id, "peerName": source.name});
        id_in(&self.repeat(Method::POST, Some(body), RETRY_MAX).await?)
    }

    /// Tells this cell to abort the move from `source`, whose id was `id` when it was last seen.
    pub async fn discard(&self, source: &Cell, id: Uuid) -> CliResult {
        let body = json!({"step": "discard", "cell": self.id, "id": id, "peer": source.id});
        self.repeat(Method::POST, Some(body), RETRY_MAX).await.map(drop)
    }

    /// Pauses the tenant's writes for at most `length`, and returns an id for this pause. The request is not retried,
    /// because every request starts a new pause.
    pub async fn hold(&self, id: Uuid, target: &Cell, length: Duration) -> CliResult<Uuid> {
        let hold_ms = crate::cli::values::milliseconds(length);
        let body = json!({"step": "hold", "cell": self.id, "id": id, "peer": target.id, "peerName": target.name, "holdMs": hold_ms});
        id_in(&self.broker.post(&self.path, &body).await?)
    }

    /// Asks this cell to run an idempotent step of the tenant move, and retries after transient errors.
    pub async fn step(&self, step: &str, id: Uuid) -> CliResult {
        self.repeat(Method::POST, Some(json!({"step": step, "cell": self.id, "id": id})), RETRY_MAX).await.map(drop)
    }

    async fn repeat(&self, method: Method, body: Option<Value>, mut retry_for: Duration) -> CliResult<Value> {
        let (started, mut is_reported) = (Instant::now(), false);
        loop {
            let call = self.broker.call(method.clone(), &self.path, body.as_ref().map(Value::to_string));
            let late = |_| Err(Failure::Unreachable("the broker did not respond in time".to_owned()));
            let result = tokio::time::timeout(RESPONSE_MAX, call).await.unwrap_or_else(late);
            // An HTTP error proves that the address is right, so retry long enough to outlast a failover.
            if result.as_ref().is_err_and(|failure| failure.status().is_some()) {
                retry_for = RETRY_MAX;
            }
            match result {
                Err(failure) if failure.is_transient() && started.elapsed() < retry_for => {
                    if !std::mem::replace(&mut is_reported, true) {
                        note(&failure.and("Retrying.").to_string());
                    }
                    tokio::time::sleep(RETRY_DELAY_MIN.max(started.elapsed() / 20).min(Duration::from_secs(1))).await;
                }
                result => return result,
            }
        }
    }
}

fn id_in(response: &Value) -> CliResult<Uuid> {
    let id = response["id"].as_str().and_then(|id| id.parse().ok());
    id.ok_or_else(|| Failure::Failed("the broker's response has no id".to_owned()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::net::TcpListener;

    use super::*;

    /// A 503 proves that the address is right, so the first request is retried for longer than `FIRST_RETRY_MAX`.
    #[tokio::test]
    async fn a_response_extends_the_time_for_retries() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let broker = Broker::at(&listener.local_addr().unwrap().to_string(), None, None).unwrap();
        let requests = Arc::new(AtomicUsize::new(0));
        let respond = move || {
            let is_back = requests.fetch_add(1, Ordering::SeqCst) >= 2;
            async move { (if is_back { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, "{}") }
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
        let cell = Cell { broker, id: String::new(), name: None, path: "/state".to_owned() };
        assert_eq!(cell.repeat(Method::GET, None, Duration::ZERO).await.unwrap(), json!({}));
    }
}
