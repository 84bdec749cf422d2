//! The state that all handlers share. It has no connection pool, so only the broker layer can reach the database.

pub mod connection_slots;

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use metrics_exporter_prometheus::PrometheusHandle;

use super::error::{ApiError, ApiResult};
use crate::broker::Broker;
use crate::broker::admin::maintenance::Mode;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::broker::error::BrokerError;
use crate::broker::reports::problems::Problem;
use crate::broker::reports::problems::unknown_statuses::Tally;
use crate::broker::spool::Spool;
use crate::config::{SqsConfig, StateConfig};
use crate::http::access::AccessRule;
use crate::http::authentication::Guard;
use crate::ids::TenantId;
use crate::shutdown::Shutdown;
use connection_slots::ConnectionSlots;

/// A handle to the [`Shared`] state. Cloning must be cheap, because axum clones it several times per request.
#[derive(Clone)]
pub struct AppState(Arc<Shared>);

pub struct Shared {
    /// Empty until the database has been reached for the first time.
    pub broker: Arc<OnceLock<Broker>>,
    /// Stores pushed messages on disk while the database is unavailable.
    pub spool: Spool,
    /// The memory budget for requests in progress.
    pub memory: Memory,
    /// A second memory budget, for data that clients can hold indefinitely: HTTP/2 headers, long-polling fetches, and
    /// list responses that do not fit into `memory`. It is separate so that these cannot block pushes.
    pub waiting: Memory,
    pub metrics: PrometheusHandle,
    /// The combined size of the database connection pools.
    pub db_connections_max: u32,
    pub body_bytes_max: usize,
    /// The size limits for key-value and timer operations.
    pub state_limits: StateConfig,
    pub sqs: SqsConfig,
    /// Host names that are accepted in the `Host` header, and whose web pages may call the broker.
    pub allowed_hosts: Arc<[String]>,
    /// The origins of web pages that may read responses.
    pub cors_origins: Vec<String>,
    pub is_encrypted: bool,
    /// Whether other machines can reach the broker without authentication.
    pub is_open: bool,
    pub connection_slots: ConnectionSlots,
    /// Why `broker` is still empty.
    pub boot_obstacle: Arc<parking_lot::Mutex<Problem>>,
    /// A client that sends more bad requests than this in ten seconds is throttled. 0 turns throttling off.
    pub bad_requests_max: u32,
    /// The access rules of all routes, from which the console decides which links and buttons to show.
    pub access_rules: Arc<[AccessRule]>,
    pub timeouts: ClientTimeouts,
    /// `None` if neither authentication nor tenancy is enabled.
    pub guard: Option<Arc<Guard>>,
    /// How long a long poll waits before it frees its connection's buffers ([`super::request::handoff`]).
    pub detach_after: Duration,
    /// How long a stopping broker waits for its clients.
    pub drain_max: Duration,
    pub shutdown: Shutdown,
}

#[derive(Clone, Copy, Debug)]
pub struct ClientTimeouts {
    /// How long a client may stall before its first request, while sending a request, or while reading a response.
    pub busy: Duration,
    /// The timeout between two requests on a connection.
    pub idle: Duration,
}

impl std::ops::Deref for AppState {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl FromRequestParts<AppState> for AppState {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, state: &AppState) -> Result<AppState, Infallible> {
        Ok(state.clone())
    }
}

impl From<Shared> for AppState {
    fn from(shared: Shared) -> AppState {
        AppState(Arc::new(shared))
    }
}

impl AppState {
    /// Whether a maintenance mode is active on this broker.
    pub fn is_on(&self, mode: Mode) -> bool {
        self.broker.get().is_some_and(|broker| broker.maintenance().is_on(mode))
    }

    pub fn record_unknown_statuses(&self, tenant: TenantId, group: &str, tally: &Tally) {
        if let Some(broker) = self.broker.get() {
            broker.problems().unknown_statuses().record(tenant, group, tally);
        }
    }

    /// Reserves memory from [`Shared::waiting`], or fails with a 429 if that budget is exhausted.
    pub fn hold_waiting(&self, bytes: usize) -> ApiResult<Held> {
        let held = self.waiting.try_take(Purpose::Request, bytes);
        held.ok_or_else(|| BrokerError::overloaded("too many requests are waiting", 1).into())
    }

    /// Returns the broker, or a 503 if the database has not been reached since startup.
    pub fn broker(&self) -> ApiResult<&Broker> {
        self.broker.get().ok_or(ApiError::Broker(BrokerError::NotConnectedYet))
    }
}
