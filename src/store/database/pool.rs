//! The connection pool. **Every wait for PostgreSQL has a client-side timeout**, because a server whose host is down or
//! unreachable neither responds nor closes its connections (`docs/internals/decisions/failures.md`).
//!
//! - A caller waits up to [`Limits::checkout`] for a connection, and slightly longer than [`Limits::statement`] for the
//!   result of a statement (`connection.rs`).
//! - A connection returns to the pool once its last statement and its transaction have ended. If its caller was
//!   cancelled before that, a background task finishes them under the same timeout.
//! - A failure to connect is never reported as a failed statement. If the pool has other connections, the caller waits
//!   for one of those. Otherwise the database counts as unavailable, whatever the cause.
//! - A connection that timed out or broke is closed. Connections that were opened before the failure are closed at
//!   their next checkout, because they may lead to the same dead server.
//! - A job gets only connections of the generation to which it is pinned (`pinning.rs`).

use std::fmt;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use sqlx::postgres::{PgQueryResult, PgRow, PgStatement, PgTypeInfo};
use sqlx::{Connection as _, Error, Execute, Executor, PgConnection, Postgres, SqlStr};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::pinning;
use crate::store::database::connection::{Connection, Step, Transaction, prepare_unsupported};
use crate::store::database::connector::{Connector, not_connected, reason};
use crate::store::database::generation::Generation;
pub(in crate::store) use crate::store::database::idle::Purpose;
use crate::store::database::idle::{Idle, IdleConnections, PING_AFTER_IDLE};
use crate::store::database::session_source::SessionSource;
use crate::store::error::Outdated;

/// The first and the longest backoff between attempts to reach a server that is starting.
const CONNECT_BACKOFFS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));
/// After this time, a caller stops waiting for its own attempt to connect. A full session pooler leaves attempts pending.
const CONNECT_STALLED: Duration = Duration::from_secs(1);
/// The shortest interval between two log lines about failed attempts to connect.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long [`Pool::close`] waits for connections that are in use.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The configured maximum number of open connections. [`Pool::resize`] can set a lower one.
    pub connections: u32,
    /// The longest time that a caller waits for a connection.
    pub checkout: Duration,
    /// The `statement_timeout` of the pool's sessions.
    pub statement: Duration,
}

/// Adds the settings that are sent when a connection is opened. `session::configure` applies all others afterwards.
pub fn with_startup_parameters(connector: Connector) -> Connector {
    // A confirmed write must be on disk, whatever the server's default is. The pool that takes leases overrides this.
    connector.options([("synchronous_commit", "on")])
}

/// A pool of connections with the same session settings. Clones share the connections.
#[derive(Clone)]
pub struct Pool(Arc<Inner>);

struct Inner {
    connector: Connector,
    source: Option<Arc<dyn SessionSource>>,
    limits: Limits,
    generation: Generation,
    /// One permit for each connection that may be checked out.
    permits: Arc<Semaphore>,
    /// The total number of permits.
    capacity: AtomicU32,
    /// Each connection that is checked out or being pinged holds a clone, so the reference count gives their number.
    borrowers: Arc<()>,
    /// When a failure to connect was last logged, and its cause.
    failure_logged: Mutex<Option<(Instant, String)>>,
    idle: Arc<IdleConnections>,
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("limits", &self.0.limits).finish_non_exhaustive()
    }
}

impl Pool {
    /// Creates a pool that connects lazily. A new connection increments `generation` if the server has restarted.
    pub fn new(connector: Connector, limits: Limits, generation: Generation) -> Pool {
        Pool::with_source(connector, limits, generation, None)
    }

    /// Like [`Pool::new`], but the sessions come from `source` if there is one.
    pub(crate) fn with_source(
        connector: Connector,
        limits: Limits,
        generation: Generation,
        source: Option<Arc<dyn SessionSource>>,
    ) -> Pool {
        let idle = Arc::new(IdleConnections::new(generation.clone()));
        let permits = Arc::new(Semaphore::new(limits.connections as usize));
        let connector = connector.with_caller_timeout(limits.checkout);
        let (capacity, borrowers, failure_logged) =
            (AtomicU32::new(limits.connections), Arc::default(), Mutex::default());
        let inner = Inner { connector, source, limits, generation, permits, capacity, borrowers, failure_logged, idle };
        Pool(Arc::new(inner))
    }

    pub fn connector(&self) -> &Connector {
        &self.0.connector
    }

    pub fn limits(&self) -> Limits {
        self.0.limits
    }

    /// Returns the number of open connections, and how many of them are idle.
    pub fn size(&self) -> (u32, usize) {
        let idle = self.0.idle.count();
        (u32::try_from(idle + self.borrowed()).unwrap_or(u32::MAX), idle)
    }

    fn borrowed(&self) -> usize {
        Arc::strong_count(&self.0.borrowers) - 1
    }

    /// The current maximum number of open connections.
    pub(in crate::store) fn capacity(&self) -> u32 {
        self.0.capacity.load(Ordering::Relaxed)
    }

    /// Changes the capacity, unless the surplus connections stay in use for too long. Calls must not overlap. Behind a
    /// pooler, it also closes the connections that have not been needed recently.
    pub(in crate::store) async fn resize(&self, wanted: u32) {
        if self.0.connector.has_pooler() {
            self.0.idle.release_pooler_slots();
        }
        let capacity = self.capacity();
        if wanted < capacity {
            let surplus = timeout(self.0.limits.checkout, self.0.permits.acquire_many(capacity - wanted)).await;
            let Ok(Ok(surplus)) = surplus else { return };
            surplus.forget();
        } else {
            self.0.permits.add_permits((wanted - capacity) as usize);
        }
        self.0.capacity.store(wanted, Ordering::Relaxed);
        // Also if the capacity is unchanged, because the previous call could not count connections that were being opened.
        self.0.idle.truncate((wanted as usize).saturating_sub(self.borrowed()));
    }

    pub(in crate::store) async fn checkout(&self) -> Result<Connection, Error> {
        self.checkout_for(Purpose::Other).await
    }

    /// Checks out a connection, preferring one that was just used for the same kind of work.
    pub(in crate::store) async fn checkout_for(&self, purpose: Purpose) -> Result<Connection, Error> {
        let generation = &self.0.generation;
        let checkout = async {
            loop {
                let connection = self.acquire(purpose).await?;
                // Read the counter first. If the connection is still current afterwards, it is of this generation.
                let current = generation.current();
                if generation.is_current(connection.age()) {
                    let is_valid = pinning::pin(current) == current;
                    return if is_valid { Ok(connection) } else { Err(Error::Configuration(Outdated.into())) };
                }
            }
        };
        timeout(self.0.limits.checkout, checkout).await.unwrap_or(Err(Error::PoolTimedOut))
    }

    pub(in crate::store) async fn begin(&self) -> Result<Transaction, Error> {
        Transaction::begin(self.checkout().await?, SqlStr::from_static("BEGIN")).await
    }

    /// Waits up to two seconds for the connections in use, and closes all connections. Later checkouts fail. Returns
    /// whether none is in use any more.
    pub async fn close(&self) -> bool {
        let all = timeout(CLOSE_TIMEOUT, self.0.permits.acquire_many(self.capacity())).await;
        if all.is_err() {
            tracing::warn!("some PostgreSQL connections are still in use; each will be closed when it is released");
        }
        self.0.permits.close();
        let sessions = self.0.idle.close();
        if let Some(source) = &self.0.source {
            source.keep(sessions);
        }
        all.is_ok()
    }

    async fn acquire(&self, purpose: Purpose) -> Result<Connection, Error> {
        let (mut backoff, longest) = CONNECT_BACKOFFS;
        loop {
            let permit = self.0.permits.clone().acquire_owned().await.map_err(|_| Error::PoolClosed)?;
            while let Some(mut idle) = self.0.idle.take(purpose) {
                let borrower = self.0.borrowers.clone();
                if self.is_alive(&mut idle).await {
                    return Ok(self.lend(idle.raw, idle.opened, purpose, (permit, borrower)));
                }
            }
            // Boxed, because connecting is rare and its future would enlarge the future of every statement.
            if let Some(connection) = Box::pin(self.grow(purpose, permit, backoff)).await? {
                return Ok(connection);
            }
            backoff = (backoff * 2).min(longest);
        }
    }

    fn lend(
        &self,
        raw: PgConnection,
        opened: Instant,
        purpose: Purpose,
        permit: (OwnedSemaphorePermit, Arc<()>),
    ) -> Connection {
        Connection::new(raw, opened, purpose, self.0.idle.clone(), self.0.limits.statement, permit)
    }

    /// Tries once to open a connection. Returns `None` if the caller should wait for a permit again.
    async fn grow(
        &self,
        purpose: Purpose,
        permit: OwnedSemaphorePermit,
        backoff: Duration,
    ) -> Result<Option<Connection>, Error> {
        let attempt = self.spawn_connect(purpose, permit);
        let Ok(Ok(outcome)) = timeout(CONNECT_STALLED, attempt).await else { return Ok(None) };
        let (error, permit) = match outcome {
            Ok(connection) => return Ok(Some(connection)),
            Err(failure) => failure,
        };
        if self.size().0 > 0 {
            // Withhold the permit for a while, so that callers queue for the connections that exist.
            tokio::spawn(async move {
                sleep(CONNECT_BACKOFFS.1).await;
                drop(permit);
            });
        } else if is_starting(&error) {
            sleep(backoff).await;
        } else {
            return Err(not_connected(error));
        }
        Ok(None)
    }

    /// Connects in a task, so that the connection joins the pool even if the caller has stopped waiting for it. Not
    /// `async`, because every codegen unit that runs a statement would then compile its own copy of the handshake.
    fn spawn_connect(
        &self,
        purpose: Purpose,
        permit: OwnedSemaphorePermit,
    ) -> JoinHandle<Result<Connection, (Error, OwnedSemaphorePermit)>> {
        let pool = self.clone();
        tokio::spawn(async move {
            match pool.connect().await {
                Ok((raw, opened)) => Ok(pool.lend(raw, opened, purpose, (permit, pool.0.borrowers.clone()))),
                Err(error) => {
                    pool.log_failure(&error);
                    Err((error, permit))
                }
            }
        })
    }

    async fn is_alive(&self, idle: &mut Idle) -> bool {
        if !self.0.generation.is_current(idle.opened.elapsed()) {
            return false;
        }
        if idle.since.elapsed() <= PING_AFTER_IDLE {
            return true;
        }
        // Keep half of the checkout timeout for opening a new connection.
        match Box::pin(timeout(self.0.limits.checkout / 2, idle.raw.ping())).await {
            Ok(result) => result.is_ok(),
            Err(_) => {
                self.0.idle.report_timeout(idle.opened);
                false
            }
        }
    }

    /// Opens a connection, and also returns the time at which it identified its server.
    async fn connect(&self) -> Result<(PgConnection, Instant), Error> {
        let opening = async {
            let mut raw = match &self.0.source {
                Some(source) => source.open(&self.0.connector, self.0.limits.statement).await?,
                None => self.0.connector.open(self.0.limits.statement).await?,
            };
            let generation = self.0.generation.observe_connection(&mut raw).await?;
            Ok::<_, Error>((raw, generation, Instant::now()))
        };
        let (mut raw, generation, opened) =
            timeout(self.0.limits.checkout, opening).await.unwrap_or(Err(Error::PoolTimedOut))?;
        self.0.generation.sequences().check(&mut raw, generation).await?;
        metrics::counter!(crate::metrics::CONNECTIONS_OPENED).increment(1);
        Ok((raw, opened))
    }

    /// Why connections currently fail to open.
    pub(in crate::store) fn recent_failure(&self) -> Option<String> {
        let (at, cause) = self.0.failure_logged.lock().clone()?;
        (at.elapsed() < FAILURE_LOG_INTERVAL + self.0.limits.checkout).then_some(cause)
    }

    fn log_failure(&self, error: &Error) {
        let mut logged = self.0.failure_logged.lock();
        if logged.as_ref().is_none_or(|(at, _)| at.elapsed() >= FAILURE_LOG_INTERVAL) {
            *logged = Some((Instant::now(), reason(error)));
            tracing::warn!(cause = reason(error), "could not open a connection to PostgreSQL");
        }
    }
}

/// Runs each statement on a connection that is checked out for that statement alone.
impl<'p> Executor<'p> for &'_ Pool {
    type Database = Postgres;

    fn execute<'e, 'q: 'e, E>(self, query: E) -> BoxFuture<'e, Result<PgQueryResult, Error>>
    where
        'p: 'e,
        E: 'q + Execute<'q, Postgres>,
    {
        let pool = self.clone();
        Box::pin(async move { pool.checkout().await?.execute(query).await })
    }

    fn fetch_many<'e, 'q: 'e, E>(self, query: E) -> BoxStream<'e, Result<Step, Error>>
    where
        'p: 'e,
        E: 'q + Execute<'q, Postgres>,
    {
        let pool = self.clone();
        let steps = async move {
            let steps: Vec<Step> = pool.checkout().await?.fetch_many(query).try_collect().await?;
            Ok::<_, Error>(stream::iter(steps.into_iter().map(Ok)))
        };
        stream::once(steps).try_flatten().boxed()
    }

    fn fetch_all<'e, 'q: 'e, E>(self, query: E) -> BoxFuture<'e, Result<Vec<PgRow>, Error>>
    where
        'p: 'e,
        E: 'q + Execute<'q, Postgres>,
    {
        let pool = self.clone();
        Box::pin(async move { pool.checkout().await?.fetch_all(query).await })
    }

    fn fetch_optional<'e, 'q: 'e, E>(self, query: E) -> BoxFuture<'e, Result<Option<PgRow>, Error>>
    where
        'p: 'e,
        E: 'q + Execute<'q, Postgres>,
    {
        let pool = self.clone();
        Box::pin(async move { pool.checkout().await?.fetch_optional(query).await })
    }

    fn prepare_with<'e>(self, _: SqlStr, _: &'e [PgTypeInfo]) -> BoxFuture<'e, Result<PgStatement, Error>>
    where
        'p: 'e,
    {
        prepare_unsupported()
    }
}

/// Whether the error means that the server is not accepting connections yet, or has no free connection slot.
fn is_starting(error: &Error) -> bool {
    match error {
        Error::Io(error) => error.kind() == ErrorKind::ConnectionRefused,
        Error::Database(error) => matches!(error.code().as_deref(), Some("57P03" | "53300")),
        _ => false,
    }
}
