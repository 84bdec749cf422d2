//! A connection that is checked out of a pool, and a transaction on such a connection.
//!
//! The broker waits for the result of a statement for the server's statement timeout plus five seconds. It then closes
//! the connection, and the outcome of the statement counts as unknown.

use std::fmt;
use std::io::ErrorKind;
use std::ops::{Deref, DerefMut};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use pin_project_lite::pin_project;
use sqlx::postgres::{PgArguments, PgDatabaseError, PgQueryResult, PgRow, PgSeverity, PgStatement, PgTypeInfo};
use sqlx::{Connection as _, Either, Error, Execute, Executor, PgConnection, Postgres, SqlStr};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep, timeout};

use crate::store::database::idle::{IdleConnections, Purpose};
use crate::store::database::row_meter::RowMeter;

/// How much longer than the server's statement timeout the broker waits for a response.
const RESPONSE_GRACE: Duration = Duration::from_secs(5);
/// A connection to a read-only server is reused until it is this old. Closing it right away would open a new connection
/// to a standby for every statement.
const READ_ONLY_MAX: Duration = Duration::from_secs(1);

/// A statement that returns once the synchronous standby has every commit that is visible now.
///
/// A commit whose wait for the standby was interrupted, for example by a restart, is visible although a failover can
/// still lose it. A row lock writes to the log, so this statement's commit waits for all that precedes it there.
macro_rules! await_standby {
    () => {
        "SELECT FROM queen.meta WHERE one FOR KEY SHARE"
    };
}
pub(in crate::store) use await_standby;

/// The outcome of the last statement, which decides whether the connection can be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The server has responded to every statement.
    Idle,
    /// A statement is running, or its caller was cancelled before it finished.
    Busy,
    /// The session is read-only. It should be replaced, because a new connection may reach a writable server.
    ReadOnly,
    /// The connection was closed, or the server violated the protocol.
    Broken,
    Unresponsive,
}

impl State {
    fn after(error: &Error) -> State {
        match error {
            Error::Database(error) => {
                match error.try_downcast_ref::<PgDatabaseError>().map(PgDatabaseError::severity) {
                    Some(PgSeverity::Fatal | PgSeverity::Panic) => State::Broken,
                    _ if error.code().as_deref() == Some("25006") => State::ReadOnly,
                    // A pooler has lost its server.
                    _ if error.code().is_some_and(|code| code.starts_with("08")) => State::Broken,
                    _ => State::Idle,
                }
            }
            Error::Io(error) if error.kind() == ErrorKind::TimedOut => State::Unresponsive,
            Error::Io(_) | Error::Tls(_) | Error::Protocol(_) => State::Broken,
            _ => State::Busy,
        }
    }
}

/// Whether a statement that has failed with this error may commit nevertheless.
pub(in crate::store) fn is_outcome_unknown(error: &Error) -> bool {
    matches!(State::after(error), State::Broken | State::Unresponsive)
}

/// A pooled connection. When dropped, it returns to the pool if it can be reused.
pub struct Connection {
    /// `None` only during `drop`.
    raw: Option<PgConnection>,
    opened: Instant,
    purpose: Purpose,
    state: State,
    in_transaction: bool,
    is_committing: bool,
    response_timeout: Duration,
    pool: Arc<IdleConnections>,
    /// The pool's permit, and the reference by which the pool counts this connection.
    permit: Option<(OwnedSemaphorePermit, Arc<()>)>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("state", &self.state).finish_non_exhaustive()
    }
}

impl Connection {
    pub(super) fn new(
        raw: PgConnection,
        opened: Instant,
        purpose: Purpose,
        pool: Arc<IdleConnections>,
        statement_timeout: Duration,
        permit: (OwnedSemaphorePermit, Arc<()>),
    ) -> Connection {
        let response_timeout = statement_timeout + RESPONSE_GRACE;
        let (raw, permit) = (Some(raw), Some(permit));
        Connection {
            raw,
            opened,
            purpose,
            state: State::Idle,
            in_transaction: false,
            is_committing: false,
            response_timeout,
            pool,
            permit,
        }
    }

    pub(super) fn age(&self) -> Duration {
        self.opened.elapsed()
    }

    /// Waits until the server has responded to everything that was sent on this connection.
    pub(in crate::store) async fn ping(&mut self) -> Result<(), Error> {
        let Some(raw) = &mut self.raw else { return Err(Error::PoolClosed) };
        self.state = State::Busy;
        let result = timeout(self.response_timeout, raw.ping()).await.unwrap_or_else(|_| Err(timed_out()));
        self.state = result.as_ref().err().map_or(State::Idle, State::after);
        result
    }
}

fn timed_out() -> Error {
    Error::Io(ErrorKind::TimedOut.into())
}

impl Drop for Connection {
    fn drop(&mut self) {
        let Some(mut raw) = self.raw.take() else { return };
        if matches!(self.state, State::Broken | State::Unresponsive) && (self.is_committing || !self.in_transaction) {
            self.pool.generation.lost_commits().report();
        }
        match self.state {
            State::ReadOnly if self.opened.elapsed() > READ_ONLY_MAX => {}
            State::Idle | State::ReadOnly if !self.in_transaction => self.pool.put(raw, self.opened, self.purpose),
            State::Idle | State::ReadOnly | State::Busy => {
                let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
                let (pool, opened, in_transaction) = (self.pool.clone(), self.opened, self.in_transaction);
                let (response_timeout, purpose, permit) = (self.response_timeout, self.purpose, self.permit.take());
                runtime.spawn(async move {
                    let end = async {
                        if in_transaction { raw.execute("ROLLBACK").await.map(drop) } else { raw.ping().await }
                    };
                    match timeout(response_timeout, end).await {
                        Ok(Ok(())) => pool.put(raw, opened, purpose),
                        Ok(Err(error)) => tracing::debug!(%error, "closing a connection that could not be reset after an abandoned statement"),
                        Err(_) => pool.report_timeout(opened),
                    }
                    drop(permit);
                });
            }
            State::Broken => self.pool.generation.retire_connections(self.age()),
            State::Unresponsive => self.pool.report_timeout(self.opened),
        }
    }
}

/// A database transaction. Dropping it rolls it back in the background.
#[derive(Debug)]
pub struct Transaction(Connection);

impl Transaction {
    /// `sql` is `BEGIN`, which statements that set up the transaction may follow.
    pub(in crate::store) async fn begin(mut connection: Connection, sql: SqlStr) -> Result<Transaction, Error> {
        // Set the flag first: if the caller is cancelled during `BEGIN`, the transaction may exist and needs a
        // rollback.
        connection.in_transaction = true;
        connection.execute(sql).await?;
        Ok(Transaction(connection))
    }

    /// Changes the statement timeout for the rest of this transaction.
    pub(in crate::store) async fn set_statement_timeout(&mut self, limit: Duration) -> Result<(), Error> {
        let text = limit.as_millis().to_string();
        let setting = sqlx::query("SELECT set_config('statement_timeout', $1, true)").bind(text);
        setting.execute(&mut self.0).await?;
        self.0.response_timeout = limit + RESPONSE_GRACE;
        Ok(())
    }

    pub(in crate::store) async fn commit(mut self) -> Result<(), Error> {
        self.0.is_committing = true;
        self.end("COMMIT").await
    }

    /// Rolls back, and waits until the server has released the transaction's locks.
    pub(in crate::store) async fn rollback(self) -> Result<(), Error> {
        self.end("ROLLBACK").await
    }

    /// Rolls back, and waits until a failover to the synchronous standby cannot lose what the transaction has read.
    pub(in crate::store) async fn confirm_reads(self) -> Result<(), Error> {
        let has_standby = self.0.pool.generation.has_synchronous_standby();
        self.end(if has_standby { concat!("ROLLBACK; ", await_standby!()) } else { "ROLLBACK" }).await
    }

    async fn end(mut self, statement: &'static str) -> Result<(), Error> {
        self.0.execute(statement).await?;
        self.0.in_transaction = false;
        Ok(())
    }
}

impl Deref for Transaction {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.0
    }
}

impl DerefMut for Transaction {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.0
    }
}

/// A row, or the end of a statement's results.
pub(super) type Step = Either<PgQueryResult, PgRow>;

pin_project! {
    /// The results of one statement. The stream fails when the response timeout expires.
    struct Results<'e> {
        steps: BoxStream<'e, Result<Step, Error>>,
        #[pin]
        deadline: Sleep,
        state: &'e mut State,
        meter: RowMeter,
    }
}

impl Stream for Results<'_> {
    type Item = Result<Step, Error>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        ready!(RowMeter::poll_reserved(cx));
        let this = self.project();
        let step = match this.steps.as_mut().poll_next(cx) {
            Poll::Ready(step) => step,
            Poll::Pending => {
                ready!(this.deadline.poll(cx));
                Some(Err(timed_out()))
            }
        };
        match &step {
            Some(Ok(Either::Right(row))) => this.meter.add(row),
            Some(Ok(Either::Left(_))) => {}
            Some(Err(error)) => **this.state = State::after(error),
            None => **this.state = State::Idle,
        }
        Poll::Ready(step)
    }
}

impl Connection {
    fn results<'e, 'q: 'e>(&'e mut self, query: impl Execute<'q, Postgres> + 'q) -> Result<Results<'e>, Error> {
        let raw = match (&mut self.raw, self.state) {
            (Some(raw), State::Idle | State::ReadOnly | State::Busy) => raw,
            // Fail immediately, so that a rollback on a lost connection does not wait for a second timeout.
            _ => return Err(Error::Io(ErrorKind::NotConnected.into())),
        };
        self.state = State::Busy;
        let meter = RowMeter::default();
        Ok(Results {
            steps: raw.fetch_many(query),
            deadline: sleep(self.response_timeout),
            state: &mut self.state,
            meter,
        })
    }

    /// Runs a statement and decodes its rows. `query_as` does the same through several more boxed streams.
    pub(in crate::store) async fn fetch_decoded<T>(
        &mut self,
        sql: &'static str,
        arguments: PgArguments,
        decode: impl Fn(&PgRow) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let mut results = pin!(self.results(sqlx::query_with::<Postgres, _>(sql, arguments))?);
        let mut rows = Vec::new();
        while let Some(step) = results.next().await {
            if let Either::Right(row) = step? {
                rows.push(decode(&row)?);
            }
        }
        Ok(rows)
    }
}

impl<'c> Executor<'c> for &'c mut Connection {
    type Database = Postgres;

    fn fetch_many<'e, 'q: 'e, E>(self, query: E) -> BoxStream<'e, Result<Step, Error>>
    where
        'c: 'e,
        E: 'q + Execute<'q, Postgres>,
    {
        match self.results(query) {
            Ok(results) => results.boxed(),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    fn fetch_optional<'e, 'q: 'e, E>(self, query: E) -> BoxFuture<'e, Result<Option<PgRow>, Error>>
    where
        'c: 'e,
        E: 'q + Execute<'q, Postgres>,
    {
        Box::pin(async move {
            let (mut results, mut found) = (self.fetch_many(query), None);
            // Read to the end, because a statement may fail after its first row.
            while let Some(step) = results.try_next().await? {
                found = found.or(step.right());
            }
            Ok(found)
        })
    }

    fn prepare_with<'e>(self, _: SqlStr, _: &'e [PgTypeInfo]) -> BoxFuture<'e, Result<PgStatement, Error>>
    where
        'c: 'e,
    {
        prepare_unsupported()
    }
}

/// The broker never prepares a statement explicitly: sqlx prepares each one when it first runs.
pub(super) fn prepare_unsupported<'e, T: Send + 'e>() -> BoxFuture<'e, Result<T, Error>> {
    Box::pin(std::future::ready(Err(Error::Protocol("a statement is prepared by running it".into()))))
}
