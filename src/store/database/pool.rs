//! The connections to PostgreSQL, and one rule for everybody who waits for it: **every wait ends on our side.** A server whose host
//! is gone, or cut off, answers nothing and closes nothing.
//!
//! - For a connection a caller waits [`Limits::checkout`], for the answer to a statement a little longer than the server lets that
//!   run (`connection.rs`). No answer is an unknown outcome.
//! - A connection comes back when all that was asked on it is answered and its transaction has ended. What its user has left
//!   behind is ended in the background, under the same limit.
//! - One that gave no answer, or broke, is closed. So is, at its next turn, each that was opened before that: it may lead to the
//!   same dead end.

use std::collections::VecDeque;
use std::fmt;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sqlx::{Connection as _, Error, PgConnection};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::store::database::connection::{Connection, Transaction};
use crate::store::database::connector::Connector;
use crate::store::database::generation::Generation;

/// A connection that rested longer is asked whether it still lives before it is used.
const PING_AFTER_REST: Duration = Duration::from_secs(1);
/// One that rested longer is closed.
const REST_MAX: Duration = Duration::from_secs(600);
/// Pauses between two tries to reach a server that is starting.
const CONNECT_PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));
/// How long [`Pool::close`] waits for connections that are in use.
const CLOSE_PATIENCE: Duration = Duration::from_secs(2);

/// How many connections, and how long anybody waits for them.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Open at once.
    pub connections: u32,
    /// Longest wait for one.
    pub checkout: Duration,
    /// After which the server gives a statement up.
    pub statement: Duration,
}

/// What a connection is used for. Each connection plans a statement separately, and runs it faster if it has just run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Purpose {
    Pushes,
    Acks,
    Other,
}

/// The startup parameters. All other settings are applied after connecting, by [`session::configure`].
pub fn session(connector: Connector) -> Connector {
    // Whatever the server does by default: what is answered is on its disk. Claims need not be, and say so.
    connector.options([("synchronous_commit", "on")])
}

/// Connections with the same session settings. A cheap clone.
#[derive(Clone)]
pub struct Pool(Arc<Inner>);

struct Inner {
    connector: Connector,
    limits: Limits,
    generation: Generation,
    /// One permit for each connection that may be in use.
    room: Arc<Semaphore>,
    /// The one used last is at the back.
    resting: Mutex<VecDeque<Resting>>,
}

struct Resting {
    wire: PgConnection,
    opened: Instant,
    since: Instant,
    purpose: Purpose,
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("limits", &self.0.limits).finish_non_exhaustive()
    }
}

impl Pool {
    /// Opens nothing yet. `generation` hears of every connection.
    pub fn new(connector: Connector, limits: Limits, generation: Generation) -> Pool {
        let room = Arc::new(Semaphore::new(limits.connections as usize));
        let connector = connector.for_callers_that_wait(limits.checkout);
        Pool(Arc::new(Inner { connector, limits, generation, room, resting: Mutex::default() }))
    }

    /// How to reach the server.
    pub fn options(&self) -> &Connector {
        &self.0.connector
    }

    /// The bounds.
    pub fn limits(&self) -> Limits {
        self.0.limits
    }

    /// Connections now: (open, resting).
    pub fn size(&self) -> (u32, usize) {
        let resting = self.0.resting.lock().len();
        let used = (self.0.limits.connections as usize).saturating_sub(self.0.room.available_permits());
        (u32::try_from(resting + used).unwrap_or(u32::MAX), resting)
    }

    /// A connection for one user.
    pub(in crate::store) async fn checkout(&self) -> Result<Connection, Error> {
        self.checkout_for(Purpose::Other).await
    }

    /// Like [`Pool::checkout`], and prefers a connection that has just served the same purpose.
    pub(in crate::store) async fn checkout_for(&self, purpose: Purpose) -> Result<Connection, Error> {
        timeout(self.0.limits.checkout, self.find(purpose)).await.unwrap_or(Err(Error::PoolTimedOut))
    }

    /// Begins a transaction.
    pub(in crate::store) async fn begin(&self) -> Result<Transaction, Error> {
        Transaction::begin(self.checkout().await?).await
    }

    /// Waits for the connections in use, two seconds at most, and closes all. Who asks for one from then on gets none.
    pub async fn close(&self) {
        let all = timeout(CLOSE_PATIENCE, self.0.room.acquire_many(self.0.limits.connections)).await;
        if all.is_err() {
            tracing::warn!("some PostgreSQL connections are still in use; each will be closed when it is released");
        }
        self.0.room.close();
        let closed = std::mem::take(&mut *self.0.resting.lock());
        drop(closed);
    }

    async fn find(&self, purpose: Purpose) -> Result<Connection, Error> {
        let permit = self.0.room.clone().acquire_owned().await.map_err(|_| Error::PoolClosed)?;
        while let Some(mut rested) = self.take_resting(purpose) {
            if self.is_alive(&mut rested).await {
                return Ok(Connection::new(rested.wire, rested.opened, purpose, self.clone(), permit));
            }
        }
        // In a box: it is rare, and would make the future of every statement larger.
        let wire = Box::pin(self.connect()).await?;
        Ok(Connection::new(wire, Instant::now(), purpose, self.clone(), permit))
    }

    fn take_resting(&self, purpose: Purpose) -> Option<Resting> {
        let now = Instant::now();
        let mut resting = self.0.resting.lock();
        let newest_first = resting.iter().rev().map(|rested| (rested.purpose, now.duration_since(rested.since)));
        let index = resting.len().checked_sub(1 + preferred(newest_first, purpose))?;
        resting.remove(index)
    }

    async fn is_alive(&self, rested: &mut Resting) -> bool {
        if !self.0.generation.is_current(rested.opened.elapsed()) {
            return false;
        }
        if rested.since.elapsed() <= PING_AFTER_REST {
            return true;
        }
        // Half of the wait is left for a new one.
        match timeout(self.0.limits.checkout / 2, rested.wire.ping()).await {
            Ok(answer) => answer.is_ok(),
            Err(_) => {
                self.fell_silent(rested.opened);
                false
            }
        }
    }

    /// Opens a connection, and waits for a server that is starting.
    async fn connect(&self) -> Result<PgConnection, Error> {
        let (mut pause, longest) = CONNECT_PAUSES;
        loop {
            match self.0.connector.connect(self.0.limits.statement).await {
                Ok(mut wire) => {
                    self.0.generation.opened(&mut wire).await?;
                    metrics::counter!(crate::metrics::CONNECTIONS_OPENED).increment(1);
                    return Ok(wire);
                }
                Err(error) if is_starting(&error) => tokio::time::sleep(pause).await,
                Err(error) => return Err(error),
            }
            pause = (pause * 2).min(longest);
        }
    }

    /// Takes a connection back that can be used again.
    pub(in crate::store) fn rest(&self, wire: PgConnection, opened: Instant, purpose: Purpose) {
        if self.0.room.is_closed() {
            return;
        }
        let since = Instant::now();
        let mut resting = self.0.resting.lock();
        resting.push_back(Resting { wire, opened, since, purpose });
        let unneeded = resting.pop_front_if(|oldest| since.duration_since(oldest.since) > REST_MAX);
        drop(resting);
        drop(unneeded);
    }

    /// A connection that was opened then gives no answer.
    pub(in crate::store) fn fell_silent(&self, opened: Instant) {
        tracing::warn!("a PostgreSQL connection is not responding; replacing it and all connections opened before now");
        self.broke(opened);
    }

    /// A connection that was opened then is of no use any more.
    pub(in crate::store) fn broke(&self, opened: Instant) {
        self.0.generation.distrust(opened.elapsed());
    }
}

/// Chooses among the resting connections, given the last purpose of each and how long it has rested. A preference never costs a ping
/// or a new connection.
fn preferred(newest_first: impl Iterator<Item = (Purpose, Duration)> + Clone, wanted: Purpose) -> usize {
    let recent = newest_first.take_while(|(_, rested)| *rested <= PING_AFTER_REST);
    let used_for = |wanted| recent.clone().position(|(purpose, _)| purpose == wanted);
    used_for(wanted).or_else(|| used_for(Purpose::Other)).unwrap_or(0)
}

/// Whether a server is about to accept connections, or has no room for one now.
fn is_starting(error: &Error) -> bool {
    match error {
        Error::Io(error) => error.kind() == ErrorKind::ConnectionRefused,
        Error::Database(error) => matches!(error.code().as_deref(), Some("57P03" | "53300")),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::Purpose::{Acks, Other, Pushes};
    use super::*;

    const RECENT: Duration = Duration::ZERO;

    #[test]
    fn pushes_and_acks_keep_their_connections() {
        let resting = [(Acks, RECENT), (Other, RECENT), (Pushes, RECENT), (Pushes, RECENT)];
        assert_eq!([Acks, Other, Pushes].map(|wanted| preferred(resting.into_iter(), wanted)), [0, 1, 2]);
        assert_eq!(preferred(resting[..2].iter().copied(), Pushes), 1);
    }

    #[test]
    fn a_connection_that_needs_a_ping_is_never_preferred() {
        let resting = [(Acks, RECENT), (Pushes, REST_MAX), (Other, REST_MAX)];
        assert_eq!([Other, Pushes].map(|wanted| preferred(resting.into_iter(), wanted)), [0, 0]);
    }
}
