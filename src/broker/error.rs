//! What can go wrong, in domain words.

use std::sync::Arc;

use thiserror::Error;

use crate::store::StoreError;
pub use crate::store::tenant_states::Fence;

/// Why a call did not do its work.
#[derive(Debug, Error)]
pub enum BrokerError {
    /// The request breaks a rule of the protocol; the text names the field (400).
    #[error("{0}")]
    Invalid(String),
    /// A bounded queue is full (429 and `Retry-After`).
    #[error("overloaded: {what}")]
    Overloaded {
        /// Which bound.
        what: &'static str,
        /// Seconds after which the client may try again.
        retry_after_seconds: u32,
    },
    /// The request body stalled or broke off (429 and `Retry-After`: clients give up on any other 4xx, and take a broker out of
    /// rotation for a 5xx).
    #[error("the request body did not arrive completely; send the request again")]
    BodyIncomplete,
    /// The tenant is at one of its limits (429 and `Retry-After`).
    #[error("the tenant has reached its limit of {most} {}", reason.replace('_', " "))]
    Limited {
        /// Which limit, as the wire calls it.
        reason: &'static str,
        /// What it allows.
        most: i64,
        /// Seconds after which the client may try again.
        retry_after_seconds: u32,
    },
    /// The tenant is being moved (429 and `Retry-After`), or has moved away (421).
    #[error("{0}")]
    Fenced(Fence),
    /// PostgreSQL cannot be reached, or cannot do it now and may be able to later (503 and `Retry-After`).
    #[error("{}", away(.0))]
    NoDatabase(#[source] Arc<StoreError>),
    /// The database has not been reached since this broker started (503 and `Retry-After`).
    #[error("no database connection")]
    NotYet,
    /// The answer to a commit was lost, and its outcome with it (503 and `Retry-After`).
    #[error("the outcome of the commit is unknown: the connection to the database was lost")]
    OutcomeUnknown,
    /// PostgreSQL refused, or stored data does not decode (500).
    #[error("{0}")]
    Failed(String),
    /// The broker is stopping (503 and `Retry-After`).
    #[error("shutting down, connection closing")]
    Stopping,
}

/// SDK consume loops go on after a failed pop only if the text says "connection".
fn away(error: &StoreError) -> String {
    if error.is_connection() { "no database connection".into() } else { format!("database connection error: {error}") }
}

impl BrokerError {
    /// A bounded queue is full; the client may try again after so many seconds.
    pub fn overloaded(what: &'static str, retry_after_seconds: u32) -> BrokerError {
        BrokerError::Overloaded { what, retry_after_seconds }
    }
}

impl From<StoreError> for BrokerError {
    fn from(error: StoreError) -> BrokerError {
        BrokerError::from(Arc::new(error))
    }
}

/// The error of a statement that several requests shared.
impl From<Arc<StoreError>> for BrokerError {
    fn from(error: Arc<StoreError>) -> BrokerError {
        match error.fence() {
            Some(fence) => BrokerError::Fenced(fence),
            None if error.may_pass() => BrokerError::NoDatabase(error),
            None => BrokerError::Failed(error.to_string()),
        }
    }
}

/// Result of a domain call.
pub type BrokerResult<T> = Result<T, BrokerError>;
