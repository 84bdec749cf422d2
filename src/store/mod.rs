//! The only place with SQL, and (with `app.rs`) the only one that names `sqlx`.
//!
//! **Lock order**, everywhere; several rows of one kind are sorted by their key first: names of keys, timers and stream shards by number, queues by id,
//! groups by id, partitions by id, staged messages by (writer, id), timers, their staged changes, cursors by (partition, group), dead letters by id, new
//! partitions by (queue, name).
//!
//! - Partitions and cursors have no unique indexes. Insert them only through `catalog/new_rows.rs`, which first locks their keys, in
//!   the order of their hashes.
//! - Keys, timers and stream shards have none either. Insert them only under the locks of their names (`names.rs`).
//! - A broker that fires timers locks their rows without their names. Its search for due timers skips rows that are being changed.
//! - First claims come to groups after partitions. Both locks are `FOR KEY SHARE`, which waits for deletions only: whoever deletes
//!   groups waits for no partition, whoever deletes partitions waits for nothing.
//! - A flush that makes partitions comes to their queues last, by `SKIP LOCKED`.
//! - Claims, retention, clean-up and removals skip what is locked: they wait for no row while they have one.
//! - Guarded claims and fused acks can meet a lock that was taken just after their check. They give up after 100 ms (`places.rs`).
//! - An application may hold a cursor for long (`queen.ack`). So shared flushes skip locked cursors, but for the repetition of one whose
//!   answer was lost, and a seek halves its step until it waits for that one alone.
//! - Whoever has a row locked waits a moment at most for another connection that locks rows (`groups::SeedWait`): PostgreSQL sees no
//!   circle over two of them.
//! - Locks last milliseconds, for pushes of many queues share a transaction. What takes long goes in steps, each a transaction of its
//!   own: retention, seeks, and the removal of what is deleted.
//!
//! **What was read before a lock is not trusted under it.** `READ COMMITTED` looks again at the locked row only, not at what was joined
//! with it or computed from it before. So a claim takes only the row version that it has read, an ack writes under a guard that names
//! all that it was decided by, and flushes read in a statement after the one that locks.
//!
//! `now` is `clock_timestamp()` of the database: it alone judges leases and stamps segments.
//!
//! **Joins of lists with tables** say `key = ANY (ARRAY[list.key])`, not `key = list.key`, and sort by the list's columns:
//! plans are made once per connection, and while statistics call a table small PostgreSQL would read the whole of it in
//! index order and compare it with the list. For the same reason every column of the key comes from the list, constants too
//! (`$1 AS kind` in a list that is `MATERIALIZED` or ends in `OFFSET 0`): what does not come from it is a condition by itself, by
//! which a scan of the table is made before the list. Where a key has columns of two lists, a `LATERAL (… OFFSET 0)` looks it up.
//! By these forms a table can only be entered by its key (tests/it/store/plans).

pub mod error;

pub mod ack;
pub mod admin;
pub mod catalog;
pub mod database;
pub mod inspect;
pub mod kv;
pub mod kv_quotas;
mod leasing;
pub mod limits;
pub mod messages;
pub mod names;
pub mod notify;
pub mod old_versions;
mod places;
pub mod pop;
pub mod retention;
pub mod spool;
pub mod staged;
pub mod staged_timers;
pub mod statistics;
pub mod streams;
pub mod tenant_states;
pub mod timers;
pub mod transaction;
pub mod transfer;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::ids::IdSpace;
use crate::store::database::connection::{Connection, Transaction};
pub use crate::store::database::generation::Generation;
use crate::store::database::pool::Pool;
use error::Timed;
pub use error::{StoreError, StoreResult};
use places::Places;

/// Ends the lookup of one row by a key whose last column is this, for rows that change all the time. While any transaction of the
/// database is open their old versions stay, and `=` reads them all. A backward scan begins with the version that lies last in the
/// table, which is usually the newest (docs/adr/schema-and-hot-statements.md).
macro_rules! newest {
    ($column:literal, $value:literal) => {
        concat!(" ", $column, " BETWEEN ", $value, " AND ", $value, " ORDER BY ", $column, " DESC LIMIT 1 ")
    };
}
use newest;

/// The connections to one migrated database. A cheap clone.
#[derive(Clone, Debug)]
pub struct Store {
    /// Everything that must be durable when it is answered.
    pub(crate) pool: Pool,
    /// Lease claims only: these connections commit asynchronously, because a claim lost in a database crash only
    /// redelivers.
    pub(crate) claims: Pool,
    generation: Generation,
    ids: IdSpace,
    places: Places,
    /// See [`Store::has_old_versions`].
    has_old_versions: Arc<AtomicBool>,
}

impl Store {
    /// Opens the store over a database whose schema has been applied. The pools tell `generation` of every connection.
    pub async fn open(pool: Pool, claims: Pool, generation: Generation) -> StoreResult<Store> {
        let (tag, secret): (i64, i64) = sqlx::query_as("SELECT id_tag, id_secret FROM queen.meta")
            .fetch_one(&pool)
            .timed("reading queen.meta")
            .await?;
        Ok(Store {
            pool,
            claims,
            generation,
            ids: IdSpace::new(tag, secret),
            places: Places::default(),
            has_old_versions: Arc::default(),
        })
    }

    /// A store whose connections lead to a port where nobody answers.
    #[cfg(test)]
    pub(crate) fn unreachable(port: u16, checkout_timeout: Duration) -> Store {
        #[allow(clippy::unwrap_used)]
        let address = format!("host=127.0.0.1 port={port}").parse().unwrap();
        let limits =
            database::pool::Limits { connections: 10, checkout: checkout_timeout, statement: checkout_timeout };
        let generation = Generation::default();
        let pool = Pool::new(address, limits, generation.clone());
        Store {
            claims: pool.clone(),
            pool,
            generation,
            ids: IdSpace::new(0, 0),
            places: Places::default(),
            has_old_versions: Arc::default(),
        }
    }

    /// Which incarnation of the database this is.
    pub fn generation(&self) -> &Generation {
        &self.generation
    }

    /// The ids of this database on the wire.
    pub fn ids(&self) -> IdSpace {
        self.ids
    }

    /// A real round trip, for health checks: who asks will not wait for as long as a statement may take.
    pub async fn ping(&self) -> StoreResult<()> {
        let answer = sqlx::query("SELECT 1").execute(&self.pool).timed("ping");
        let answer = tokio::time::timeout(self.pool.limits().checkout, answer).await;
        answer.unwrap_or_else(|_| Err(StoreError::no_answer("ping"))).map(drop)
    }

    /// Pooled connections now: (open, idle).
    pub fn pool_size(&self) -> (u32, usize) {
        let ((open, idle), (of_claims, idle_of_claims)) = (self.pool.size(), self.claims.size());
        (open + of_claims, idle + idle_of_claims)
    }

    /// Pooled connections that may be open.
    pub fn pool_max(&self) -> u32 {
        self.durable_max() + self.claims.limits().connections
    }

    /// Connections that may be open for what must be durable when it is answered.
    pub fn durable_max(&self) -> u32 {
        self.pool.limits().connections
    }

    /// After which the server gives a statement up, whether or not anybody still waits for it.
    pub fn statement_max(&self) -> Duration {
        self.pool.limits().statement
    }

    /// Closes both pools, see [`Pool::close`].
    pub async fn close(&self) {
        self.claims.close().await;
        self.pool.close().await;
    }
}
