//! The error type of the broker layer. Each variant notes the HTTP status to which it maps.

use std::sync::Arc;

use thiserror::Error;

use crate::store::StoreError;
pub use crate::store::error::Fence;

/// The reason why a broker operation failed.
#[derive(Debug, Error)]
pub enum BrokerError {
    /// The request violates the protocol (400). The message names the invalid field.
    #[error("{0}")]
    Invalid(String),
    /// The present state does not allow the change (409).
    #[error("{0}")]
    Conflict(String),
    /// A consumer has another filter than its group (409). `stored` is the group's.
    #[error("{text}")]
    FilterMismatch { text: String, stored: Option<Box<serde_json::Value>> },
    /// A message was not found, but it may exist where the broker has not searched (404). The text says where.
    #[error("{0}")]
    SearchIncomplete(&'static str),
    /// One of the broker's internal work queues is full (429 and `Retry-After`).
    #[error("overloaded: {what}")]
    Overloaded {
        /// A description of the exhausted resource.
        what: &'static str,
        retry_after_seconds: u32,
    },
    /// The request body stalled or was cut off (429 and `Retry-After`). The status is 429 because clients do not retry
    /// any other 4xx, and take a broker out of rotation after a 5xx.
    #[error("the request body did not arrive completely; send the request again")]
    BodyIncomplete,
    /// The tenant, a queue or the disk is at a limit (429 and `Retry-After`).
    #[error("{}", limit_message(.reason, .most, .queue.as_deref()))]
    Limited {
        /// The name of the limit as it appears in the response.
        reason: &'static str,
        /// The configured value of the limit.
        most: i64,
        /// Set if the limit is a queue's.
        queue: Option<Box<str>>,
        retry_after_seconds: u32,
    },
    /// The tenant is being moved to another cell (429 and `Retry-After`), or has already moved (421).
    #[error("{0}")]
    Fenced(Fence),
    /// PostgreSQL is unreachable or failed with a transient error (503 and `Retry-After`).
    #[error("{}", unavailable_message(.0))]
    NoDatabase(#[source] Arc<StoreError>),
    /// The database has not been reached since this broker started (503 and `Retry-After`).
    #[error("no database connection")]
    NotConnectedYet,
    /// The database has not responded for seconds, so a queue that seems empty may not be (503 and `Retry-After`).
    #[error("no database connection")]
    CutOff,
    /// The response to a `COMMIT` was lost, so the write may or may not have happened (503 and `Retry-After`).
    #[error("the outcome of the commit is unknown: the connection to the database was lost")]
    OutcomeUnknown,
    /// The data is encrypted, and this broker has no key or another one. Another broker may succeed (503 and `Retry-After`).
    #[error("this broker lacks the queue's encryption key; restart it with the right REGENT_ENCRYPTION_KEY")]
    MissingKey,
    /// PostgreSQL rejected a statement, or stored data could not be decoded (500).
    #[error("{0}")]
    Failed(String),
    /// The broker is stopping (503 and `Retry-After`).
    #[error("shutting down, connection closing")]
    Stopping,
}

/// Formats a transient database error. The text must contain "connection", because the consume loops of the SDKs retry
/// a failed pop only in that case.
fn unavailable_message(error: &StoreError) -> String {
    if error.is_connection() { "no database connection".into() } else { format!("database connection error: {error}") }
}

pub const DISK_SPACE: &str = "disk_space";
pub const MAX_STORED_BYTES: &str = "max_stored_bytes";

fn limit_message(reason: &str, most: impl std::fmt::Display, queue: Option<&str>) -> String {
    match queue {
        Some(queue) => format!("queue {queue:?} has reached its maxStoredBytes of {most}"),
        None if reason == DISK_SPACE => "the database's disk is almost full; delete messages or free disk space".into(),
        None => format!("the tenant has reached its limit of {most} {}", reason.replace('_', " ")),
    }
}

impl BrokerError {
    pub fn queue_full(queue: &str, most: i64) -> BrokerError {
        BrokerError::Limited { reason: MAX_STORED_BYTES, most, queue: Some(queue.into()), retry_after_seconds: 5 }
    }

    /// `reserve` is the number of bytes that must stay free.
    pub fn disk_full(reserve: i64) -> BrokerError {
        BrokerError::Limited { reason: DISK_SPACE, most: reserve, queue: None, retry_after_seconds: 5 }
    }

    pub fn overloaded(what: &'static str, retry_after_seconds: u32) -> BrokerError {
        BrokerError::Overloaded { what, retry_after_seconds }
    }
}

impl From<StoreError> for BrokerError {
    fn from(error: StoreError) -> BrokerError {
        BrokerError::from(Arc::new(error))
    }
}

/// Converts the error of a statement that several requests shared.
impl From<Arc<StoreError>> for BrokerError {
    fn from(error: Arc<StoreError>) -> BrokerError {
        match error.fence() {
            Some(fence) => BrokerError::Fenced(fence),
            None if error.may_succeed_later() => BrokerError::NoDatabase(error),
            None => BrokerError::Failed(error.to_string()),
        }
    }
}

pub type BrokerResult<T> = Result<T, BrokerError>;
