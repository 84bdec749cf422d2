//! Lets a program that starts many brokers in one process, as the tests do, pass sessions from one broker to the next.
//!
//! Most of the CPU time of a short-lived broker goes into new sessions, which must load the catalogs and plan every
//! statement again.

use std::time::Duration;

use futures_util::future::BoxFuture;
use sqlx::{Error, PgConnection};

use crate::store::database::connector::Connector;

/// Supplies the sessions of one pool, and takes them back when the pool closes.
pub trait SessionSource: Send + Sync {
    /// Returns a kept session with the same settings, or a new one from `connector`.
    fn open<'a>(
        &'a self,
        connector: &'a Connector,
        statement_timeout: Duration,
    ) -> BoxFuture<'a, Result<PgConnection, Error>>;

    /// Receives the idle sessions of a pool that has closed.
    fn keep(&self, sessions: Vec<PgConnection>);
}
