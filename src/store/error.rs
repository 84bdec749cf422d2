//! Database errors, classified by what the caller can do about them, and the timing of statements.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::Instant;

use metrics::{Histogram, histogram};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::metrics::{OTHER, STATEMENT_SECONDS_TOTAL, STATEMENTS, STORE_ERRORS};

/// An error from running a statement, committing, or getting a connection from the pool.
#[derive(Debug, Error)]
pub enum StoreError {
    /// No connection was available: it could not be opened, was lost before anything was sent, or was not obtained within
    /// the checkout timeout. Nothing was executed.
    #[error("no database connection")]
    Unavailable(#[source] sqlx::Error),
    /// The connection was already closed when the statement was sent, so any open transaction was rolled back. The
    /// server may be restarting, or may have ended a session that was idle in a transaction.
    #[error("connection closed before {during}")]
    Closed {
        during: &'static str,
        #[source]
        source: sqlx::Error,
    },
    /// The connection broke or timed out during a statement or commit, which may or may not have taken effect.
    #[error("connection lost during {during}")]
    OutcomeUnknown {
        during: &'static str,
        #[source]
        source: sqlx::Error,
    },
    /// PostgreSQL rejected the statement, and the transaction was rolled back.
    #[error("{source}")]
    Refused {
        /// The five-character SQLSTATE, or empty if the server sent none.
        sqlstate: String,
        #[source]
        source: sqlx::Error,
    },
    /// Another transaction created a partition that this one was about to create. This one was rolled back, and can be
    /// retried.
    #[error("another transaction created the partition concurrently")]
    Overtaken,
    /// A stored row violates an invariant, for example with a truncated hash column or a frame that cannot be decoded.
    #[error("corrupt row in {table}: {what}")]
    Corrupt {
        table: &'static str,
        /// Describes the violation and identifies the row.
        what: String,
    },
}

/// The reason why a pool refuses a connection to a job that holds ids of an earlier generation (`pinning.rs`).
#[derive(Debug, Error)]
#[error("the database restarted, failed over or was restored during this request")]
pub(super) struct Outdated;

/// Whether PostgreSQL returned this SQLSTATE.
pub(super) fn has_code(error: &sqlx::Error, sqlstate: &str) -> bool {
    error.as_database_error().and_then(|db| db.code()).is_some_and(|code| code == sqlstate)
}

impl StoreError {
    /// Whether the job's ids are no longer valid. Nothing was executed, and a retry must start again from names.
    pub fn is_outdated(&self) -> bool {
        matches!(self, StoreError::Unavailable(sqlx::Error::Configuration(cause)) if cause.is::<Outdated>())
    }

    /// Classifies a driver error. `during` names the operation that failed.
    pub fn from_sqlx(during: &'static str, error: sqlx::Error) -> StoreError {
        match error {
            sqlx::Error::Database(ref db) => {
                let sqlstate = db.code().map(|c| c.into_owned()).unwrap_or_default();
                // 57P01 to 57P03: the server is shutting down, has crashed or is starting. 53300: too many connections.
                match sqlstate.as_str() {
                    // An idle timeout ended the session before this statement was sent.
                    "25P03" | "57P05" => StoreError::Closed { during, source: error },
                    "57P01" | "57P02" => StoreError::OutcomeUnknown { during, source: error },
                    "57P03" | "53300" => StoreError::Unavailable(error),
                    // Class 08 is a connection error, which a pooler reports when it loses the server during a
                    // statement.
                    state if state.starts_with("08") => StoreError::OutcomeUnknown { during, source: error },
                    _ => StoreError::Refused { sqlstate, source: error },
                }
            }
            sqlx::Error::PoolTimedOut | sqlx::Error::PoolClosed | sqlx::Error::Configuration(_) => {
                StoreError::Unavailable(error)
            }
            // The write failed, so the server cannot have received the whole statement.
            sqlx::Error::Io(ref io) if matches!(io.kind(), ErrorKind::BrokenPipe | ErrorKind::NotConnected) => {
                StoreError::Closed { during, source: error }
            }
            sqlx::Error::Io(ref io)
                if matches!(
                    io.kind(),
                    ErrorKind::ConnectionRefused | ErrorKind::NotFound | ErrorKind::AddrNotAvailable
                ) =>
            {
                StoreError::Unavailable(error)
            }
            source => StoreError::OutcomeUnknown { during, source },
        }
    }

    /// Counts the error in the metrics. Call this once, where the error is created.
    pub(crate) fn counted(self) -> StoreError {
        ERRORS.fetch_add(self.is_database_fault().into(), Ordering::Relaxed);
        let kind = match self {
            StoreError::Unavailable(_) => "unavailable",
            StoreError::Closed { .. } => "closed",
            StoreError::OutcomeUnknown { .. } => "outcome_unknown",
            StoreError::Refused { .. } => "refused",
            StoreError::Overtaken => "overtaken",
            StoreError::Corrupt { .. } => "corrupt",
        };
        metrics::counter!(STORE_ERRORS, "kind" => kind).increment(1);
        self
    }

    /// Whether the error indicates a problem in the database. A healthy server also rejects invalid values (SQLSTATE
    /// class 22), constraint violations (23), oversized input (54), and writes of a tenant that is moving or has moved
    /// to another cell (RG). Losing the race to create a partition is normal too.
    fn is_database_fault(&self) -> bool {
        match self {
            StoreError::Refused { sqlstate, .. } => {
                !["22", "23", "54", "RG"].iter().any(|class| sqlstate.starts_with(class))
            }
            StoreError::Overtaken => false,
            _ => true,
        }
    }

    /// The error for a statement that was sent but got no response in time.
    pub fn no_response(during: &'static str) -> StoreError {
        let source = sqlx::Error::Io(std::io::Error::from(ErrorKind::TimedOut));
        StoreError::OutcomeUnknown { during, source }
    }

    /// The error for a statement that was not sent, because it waited too long for a connection.
    pub fn no_connection() -> StoreError {
        StoreError::Unavailable(sqlx::Error::PoolTimedOut)
    }

    /// Copies the error for one of the requests that shared a statement. Of the driver's error, only the text is kept.
    pub fn duplicate(&self) -> StoreError {
        let source = sqlx::Error::InvalidArgument(self.message());
        match self {
            _ if self.is_outdated() => StoreError::Unavailable(sqlx::Error::Configuration(Outdated.into())),
            StoreError::Unavailable(_) => StoreError::Unavailable(source),
            StoreError::Closed { during, .. } => StoreError::Closed { during, source },
            StoreError::OutcomeUnknown { during, .. } => StoreError::OutcomeUnknown { during, source },
            StoreError::Refused { sqlstate, .. } => StoreError::Refused { sqlstate: sqlstate.clone(), source },
            StoreError::Overtaken => StoreError::Overtaken,
            StoreError::Corrupt { table, what } => StoreError::Corrupt { table, what: what.clone() },
        }
    }

    /// Whether the call can safely be retried, because nothing was committed and the cause is temporary (SQLSTATE
    /// classes 53, 57 and 58, `40001` and `40P01`).
    pub fn is_transient(&self) -> bool {
        match self {
            StoreError::Unavailable(_) | StoreError::Closed { .. } | StoreError::Overtaken => true,
            StoreError::OutcomeUnknown { .. } | StoreError::Corrupt { .. } => false,
            StoreError::Refused { sqlstate, .. } => {
                matches!(sqlstate.as_str(), "40001" | "40P01")
                    || ["53", "57", "58"].iter().any(|class| sqlstate.starts_with(class))
            }
        }
    }

    /// Whether the same operation may succeed later. In addition to transient errors, this covers lost connections, a
    /// read-only server (`25006`) and lock timeouts (`55P03`).
    pub fn may_succeed_later(&self) -> bool {
        let has_state = |states: &[&str]| matches!(self, StoreError::Refused { sqlstate, .. } if states.contains(&sqlstate.as_str()));
        self.is_connection() || self.is_transient() || has_state(&["25006", "55P03"])
    }

    /// Whether the data itself can never be stored: an invalid value, or a name that is too long for an index.
    /// Constraint violations do not count, because the conflicting row may go away.
    pub fn is_bad_data(&self) -> bool {
        matches!(self, StoreError::Refused { sqlstate, .. } if sqlstate.starts_with("22") || sqlstate == "54000")
    }

    /// If PostgreSQL rejected a write because its tenant is moving or has moved to another cell, returns which of the
    /// two applies.
    pub fn fence(&self) -> Option<Fence> {
        match self {
            StoreError::Refused { sqlstate, .. } if sqlstate == "RG429" => Some(Fence::Held),
            StoreError::Refused { sqlstate, .. } if sqlstate == "RG421" => Some(Fence::Moved),
            _ => None,
        }
    }

    /// Whether the server's statement timeout or lock timeout cancelled the statement.
    pub fn is_timeout(&self) -> bool {
        matches!(self, StoreError::Refused { sqlstate, .. } if matches!(sqlstate.as_str(), "57014" | "55P03"))
    }

    /// Whether the statement was rolled back because it waited too long for a lock.
    pub fn is_lock_timeout(&self) -> bool {
        matches!(self, StoreError::Refused { sqlstate, .. } if sqlstate == "55P03")
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, StoreError::Refused { sqlstate, .. } if sqlstate == "53100")
    }

    /// The error text for clients. If the server sent a message, it is returned without the driver's prefix.
    pub fn message(&self) -> String {
        match self {
            StoreError::Refused { source: sqlx::Error::Database(db), .. } => db.message().to_owned(),
            other => other.to_string(),
        }
    }

    /// Whether an immediate retry is likely to succeed: the cause was a conflict with another transaction (`40001`,
    /// `40P01`) or an already closed connection.
    pub fn is_conflict(&self) -> bool {
        match self {
            StoreError::Closed { .. } => true,
            StoreError::Refused { sqlstate, .. } => matches!(sqlstate.as_str(), "40001" | "40P01"),
            _ => false,
        }
    }

    /// Whether PostgreSQL could not be reached. Clients then receive `503` with `Retry-After`.
    pub fn is_connection(&self) -> bool {
        matches!(self, StoreError::Unavailable(_) | StoreError::Closed { .. } | StoreError::OutcomeUnknown { .. })
    }
}

/// Creates and counts the error for stored data that violates an invariant.
pub(crate) fn corrupt(table: &'static str, what: impl Into<String>) -> StoreError {
    StoreError::Corrupt { table, what: what.into() }.counted()
}

/// Why a tenant's requests are refused during or after its move to another cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
#[serde(rename_all = "lowercase")]
pub enum Fence {
    /// The tenant is paused briefly while it is moved to another cell.
    #[error("the tenant is being moved to another cell; send the request again")]
    Held,
    /// The tenant has moved to another cell permanently.
    #[error("the tenant has moved to another cell; send its requests there")]
    Moved,
}

/// The number of database errors since the last call of [`take_errors`].
static ERRORS: AtomicU64 = AtomicU64::new(0);

/// Returns the number of database errors since the last call. Errors caused by invalid input are not counted.
pub fn take_errors() -> u64 {
    ERRORS.swap(0, Ordering::Relaxed)
}

pub type StoreResult<T> = Result<T, StoreError>;

/// Converts a driver error into a [`StoreError`].
pub(crate) trait During<T> {
    /// Classifies and counts the error. `during` names the operation that failed.
    fn during(self, during: &'static str) -> StoreResult<T>;
}

impl<T> During<T> for Result<T, sqlx::Error> {
    fn during(self, during: &'static str) -> StoreResult<T> {
        self.map_err(|error| StoreError::from_sqlx(during, error).counted())
    }
}

/// Measures and traces a round trip to the database.
pub(crate) trait Timed<T>: Future<Output = Result<T, sqlx::Error>> + Sized {
    /// Awaits a database call, records its duration, and converts its error. `during` is the metric label for the call,
    /// and should be listed in `metrics::STATEMENTS`.
    fn timed(self, during: &'static str) -> impl Future<Output = StoreResult<T>> {
        async move {
            let started = Instant::now();
            let span = crate::spans::statement(during);
            let done = self.await;
            span.done(&done);
            let statements = &*STATEMENT_SECONDS;
            if let Some((name, seconds)) = statements.get_key_value(during).or_else(|| statements.get_key_value(OTHER))
            {
                let seconds = seconds.get_or_init(|| histogram!(STATEMENT_SECONDS_TOTAL, "statement" => *name));
                seconds.record(started.elapsed().as_secs_f64());
            }
            done.during(during)
        }
    }
}

impl<T, F: Future<Output = Result<T, sqlx::Error>>> Timed<T> for F {}

/// Each histogram is registered when its statement first runs, because most statements never run on a given broker.
static STATEMENT_SECONDS: LazyLock<HashMap<&'static str, OnceLock<Histogram>>> =
    LazyLock::new(|| STATEMENTS.iter().map(|name| (*name, OnceLock::new())).collect());
