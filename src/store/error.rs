//! What can go wrong between the broker and PostgreSQL, sorted by what the caller may do about it.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use metrics::{Histogram, histogram};
use thiserror::Error;

use crate::metrics::{OTHER, STATEMENT_SECONDS_TOTAL, STATEMENTS, STORE_ERRORS};
use crate::store::tenant_states::Fence;

/// A failed statement, commit or checkout.
#[derive(Debug, Error)]
pub enum StoreError {
    /// No connection: refused, lost before anything was sent, or no pooled one within the checkout timeout.
    /// Nothing happened.
    #[error("no database connection")]
    Unavailable(#[source] sqlx::Error),
    /// The connection had been closed when this was to be sent, and with it a transaction that was open on it: the server
    /// restarts, or has ended a session that held locks and said nothing. Nothing was committed.
    #[error("connection closed before {during}")]
    Closed {
        /// What was to be sent.
        during: &'static str,
        /// The transport's or the server's error.
        #[source]
        source: sqlx::Error,
    },
    /// The connection broke, or gave no answer, while a statement or commit was under way: it may have happened or not.
    #[error("connection lost during {during}")]
    OutcomeUnknown {
        /// What was sent.
        during: &'static str,
        /// The transport's error.
        #[source]
        source: sqlx::Error,
    },
    /// PostgreSQL refused the statement; the transaction was rolled back.
    #[error("{source}")]
    Refused {
        /// SQLSTATE, five characters, empty if none was given.
        sqlstate: String,
        /// The server's error.
        #[source]
        source: sqlx::Error,
    },
    /// Somebody else made a partition that this transaction was about to make with its messages. It was rolled back.
    #[error("another transaction created the partition concurrently")]
    Overtaken,
    /// A stored row breaks an invariant (a torn hash column, a frame that does not decode).
    #[error("corrupt row in {table}: {what}")]
    Corrupt {
        /// The table.
        table: &'static str,
        /// Which rule it breaks, with the key.
        what: String,
    },
}

impl StoreError {
    /// Classifies a driver error met while doing `during`.
    pub fn from_sqlx(during: &'static str, error: sqlx::Error) -> StoreError {
        match error {
            sqlx::Error::Database(ref db) => {
                let sqlstate = db.code().map(|c| c.into_owned()).unwrap_or_default();
                // 57P01-57P03: the server went away under the statement. 53300: too many connections.
                match sqlstate.as_str() {
                    // Said to a session that was idle, before it was asked anything more.
                    "25P03" | "57P05" => StoreError::Closed { during, source: error },
                    "57P01" | "57P02" => StoreError::OutcomeUnknown { during, source: error },
                    "57P03" | "53300" => StoreError::Unavailable(error),
                    // A connection pooler in between says so when the server has gone in the middle of something.
                    state if state.starts_with("08") => StoreError::OutcomeUnknown { during, source: error },
                    _ => StoreError::Refused { sqlstate, source: error },
                }
            }
            sqlx::Error::PoolTimedOut | sqlx::Error::PoolClosed | sqlx::Error::Configuration(_) => {
                StoreError::Unavailable(error)
            }
            // Writing failed, so the end of the statement never left.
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

    /// Counts it by kind, where it is made.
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

    /// Whether it is a sign of trouble in the database. A healthy PostgreSQL also rejects invalid values (SQLSTATE class 22), rows
    /// that violate a constraint (23) oversized input (54) and fenced tenants (RG), and lets only one of two transactions create a partition.
    fn is_database_fault(&self) -> bool {
        match self {
            StoreError::Refused { sqlstate, .. } => {
                !["22", "23", "54", "RG"].iter().any(|class| sqlstate.starts_with(class))
            }
            StoreError::Overtaken => false,
            _ => true,
        }
    }

    /// A statement that was sent and never answered.
    pub fn no_answer(during: &'static str) -> StoreError {
        let source = sqlx::Error::Io(std::io::Error::from(ErrorKind::TimedOut));
        StoreError::OutcomeUnknown { during, source }
    }

    /// Whether the same call may simply be sent again: nothing was committed and the cause is passing
    /// (SQLSTATE classes 53, 57, 58 and `40001`, `40P01`).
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

    /// Whether what was asked for may go well later, unchanged: no connection, no room, a server that only reads, somebody else's
    /// lock.
    pub fn may_pass(&self) -> bool {
        let has_state = |states: &[&str]| matches!(self, StoreError::Refused { sqlstate, .. } if states.contains(&sqlstate.as_str()));
        self.is_connection() || self.is_transient() || has_state(&["25006", "55P03"])
    }

    /// Whether it is data that no column takes, or a name that no index takes. What clashes with other rows need not do so for ever.
    pub fn is_bad_data(&self) -> bool {
        matches!(self, StoreError::Refused { sqlstate, .. } if sqlstate.starts_with("22") || sqlstate == "54000")
    }

    /// Why the tenant may not write, if that is what PostgreSQL refused the statement for (migrations/0081_fence_tenants.sql).
    pub fn fence(&self) -> Option<Fence> {
        match self {
            StoreError::Refused { sqlstate, .. } if sqlstate == "RG429" => Some(Fence::Held),
            StoreError::Refused { sqlstate, .. } if sqlstate == "RG421" => Some(Fence::Moved),
            _ => None,
        }
    }

    /// Whether it was cancelled by the server's statement or lock timeout.
    pub fn is_timeout(&self) -> bool {
        matches!(self, StoreError::Refused { sqlstate, .. } if matches!(sqlstate.as_str(), "57014" | "55P03"))
    }

    /// Whether the statement was rolled back because it waited too long for a lock.
    pub fn is_lock_timeout(&self) -> bool {
        matches!(self, StoreError::Refused { sqlstate, .. } if sqlstate == "55P03")
    }

    /// What to show a client: the server's own words where it spoke, without the driver's.
    pub fn message(&self) -> String {
        match self {
            StoreError::Refused { source: sqlx::Error::Database(db), .. } => db.message().to_owned(),
            other => other.to_string(),
        }
    }

    /// Whether the same call, sent again, would find what was in its way gone: another transaction (`40001`, `40P01`), or a
    /// connection that had been closed.
    pub fn is_conflict(&self) -> bool {
        match self {
            StoreError::Closed { .. } => true,
            StoreError::Refused { sqlstate, .. } => matches!(sqlstate.as_str(), "40001" | "40P01"),
            _ => false,
        }
    }

    /// Whether PostgreSQL could not be reached (`503` and `Retry-After` on the wire).
    pub fn is_connection(&self) -> bool {
        matches!(self, StoreError::Unavailable(_) | StoreError::Closed { .. } | StoreError::OutcomeUnknown { .. })
    }
}

/// Database faults since the last call of [`take_errors`].
static ERRORS: AtomicU64 = AtomicU64::new(0);

/// Returns the number of statements that failed for a reason other than their data, and resets it.
pub fn take_errors() -> u64 {
    ERRORS.swap(0, Ordering::Relaxed)
}

/// Shorthand of every store function.
pub type StoreResult<T> = Result<T, StoreError>;

/// Adds what was being done to a driver error.
pub(crate) trait During<T> {
    /// Classifies the error as one met while doing `during`.
    fn during(self, during: &'static str) -> StoreResult<T>;
}

impl<T> During<T> for Result<T, sqlx::Error> {
    fn during(self, during: &'static str) -> StoreResult<T> {
        self.map_err(|error| StoreError::from_sqlx(during, error).counted())
    }
}

/// Adds to a round trip what it does, and how long it takes to the histogram of that.
pub(crate) trait Timed<T>: Future<Output = Result<T, sqlx::Error>> + Sized {
    /// Runs the round trip; classifies its error as one met while doing `during`, one of `metrics::STATEMENTS`.
    fn timed(self, during: &'static str) -> impl Future<Output = StoreResult<T>> {
        async move {
            let started = Instant::now();
            let span = crate::spans::statement(during);
            let done = self.await;
            span.done(&done);
            let statements = &*STATEMENT_SECONDS;
            if let Some(seconds) = statements.get(during).or_else(|| statements.get(OTHER)) {
                seconds.record(started.elapsed().as_secs_f64());
            }
            done.during(during)
        }
    }
}

impl<T, F: Future<Output = Result<T, sqlx::Error>>> Timed<T> for F {}

static STATEMENT_SECONDS: LazyLock<HashMap<&'static str, Histogram>> = LazyLock::new(|| {
    let handle = |name: &&'static str| (*name, histogram!(STATEMENT_SECONDS_TOTAL, "statement" => *name));
    STATEMENTS.iter().map(handle).collect()
});
