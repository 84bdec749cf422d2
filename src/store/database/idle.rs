//! The idle connections of a pool. The pool takes connections from here, and a dropped connection puts itself back.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sqlx::PgConnection;

use crate::store::database::generation::Generation;

/// A connection that has been idle for longer than this is pinged before it is used.
pub(super) const PING_AFTER_IDLE: Duration = Duration::from_secs(1);
/// A connection that has been idle for longer than this is closed.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// Replaces [`IDLE_MAX`] behind a pooler, where every open connection takes a slot that another broker may be waiting for.
const POOLED_IDLE_MAX: Duration = Duration::from_secs(5);

/// The kind of work for which a connection is checked out. The pool prefers to reuse a connection for the same work,
/// because each backend has its own plan cache and runs a statement faster if it has just run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Purpose {
    Pushes,
    Acks,
    Other,
}

pub(super) struct Idle {
    pub(super) raw: PgConnection,
    pub(super) opened: Instant,
    pub(super) since: Instant,
    purpose: Purpose,
}

pub(super) struct IdleConnections {
    /// The most recently used connection is at the back.
    connections: Mutex<VecDeque<Idle>>,
    is_closed: AtomicBool,
    pub(super) generation: Generation,
}

impl IdleConnections {
    pub(super) fn new(generation: Generation) -> IdleConnections {
        IdleConnections { connections: Mutex::default(), is_closed: AtomicBool::new(false), generation }
    }

    pub(super) fn count(&self) -> usize {
        self.connections.lock().len()
    }

    pub(super) fn take(&self, purpose: Purpose) -> Option<Idle> {
        let now = Instant::now();
        let mut connections = self.connections.lock();
        let newest_first = connections.iter().rev().map(|idle| (idle.purpose, now.duration_since(idle.since)));
        let index = connections.len().checked_sub(1 + preferred(newest_first, purpose))?;
        connections.remove(index)
    }

    /// Adds a reusable connection, and closes the least recently used one if it has been idle for too long.
    pub(super) fn put(&self, raw: PgConnection, opened: Instant, purpose: Purpose) {
        if self.is_closed.load(Ordering::Acquire) {
            return;
        }
        self.generation.silence().end();
        let since = Instant::now();
        let mut connections = self.connections.lock();
        connections.push_back(Idle { raw, opened, since, purpose });
        let expired = connections.pop_front_if(|oldest| since.duration_since(oldest.since) > IDLE_MAX);
        drop(connections);
        drop(expired);
    }

    /// Removes and returns the idle connections. Every connection that is returned later is closed.
    pub(super) fn close(&self) -> Vec<PgConnection> {
        self.is_closed.store(true, Ordering::Release);
        self.connections.lock().drain(..).map(|idle| idle.raw).collect()
    }

    /// Closes all but the `kept` most recently used connections.
    pub(super) fn truncate(&self, kept: usize) {
        let mut connections = self.connections.lock();
        let surplus = connections.len().saturating_sub(kept);
        let closed: Vec<Idle> = connections.drain(..surplus).collect();
        drop(connections);
        drop(closed);
    }

    /// Closes the connections that have been idle for [`POOLED_IDLE_MAX`], except for the most recently used one.
    pub(super) fn release_pooler_slots(&self) {
        let recent = self.connections.lock().iter().filter(|idle| idle.since.elapsed() <= POOLED_IDLE_MAX).count();
        self.truncate(recent.max(1));
    }

    /// Logs that a connection stopped responding, and makes the pool replace all of its existing connections.
    pub(super) fn report_timeout(&self, opened: Instant) {
        tracing::warn!(
            target: "regent::store::database::pool",
            "a PostgreSQL connection is not responding; replacing it and all connections opened before now"
        );
        self.generation.retire_connections(opened.elapsed());
    }
}

/// Picks an idle connection, and returns its index in `newest_first`. Prefers one that was last used for the same kind
/// of work, unless it has been idle for so long that it needs a ping.
fn preferred(newest_first: impl Iterator<Item = (Purpose, Duration)> + Clone, wanted: Purpose) -> usize {
    let recent = newest_first.take_while(|(_, idle_for)| *idle_for <= PING_AFTER_IDLE);
    let used_for = |wanted| recent.clone().position(|(purpose, _)| purpose == wanted);
    used_for(wanted).or_else(|| used_for(Purpose::Other)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::Purpose::{Acks, Other, Pushes};
    use super::*;

    const RECENT: Duration = Duration::ZERO;

    #[test]
    fn pushes_and_acks_keep_their_connections() {
        let idle = [(Acks, RECENT), (Other, RECENT), (Pushes, RECENT), (Pushes, RECENT)];
        assert_eq!([Acks, Other, Pushes].map(|wanted| preferred(idle.into_iter(), wanted)), [0, 1, 2]);
        assert_eq!(preferred(idle[..2].iter().copied(), Pushes), 1);
    }

    #[test]
    fn a_connection_that_needs_a_ping_is_never_preferred() {
        let idle = [(Acks, RECENT), (Pushes, IDLE_MAX), (Other, IDLE_MAX)];
        assert_eq!([Other, Pushes].map(|wanted| preferred(idle.into_iter(), wanted)), [0, 0]);
    }
}
