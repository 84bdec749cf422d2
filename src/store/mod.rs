//! The store layer, which contains all SQL. Apart from `app.rs`, no other code uses `sqlx`.
//!
//! # Module order
//!
//! A module may import only from the modules before it: `error`, `check`, `sequences`, `database`, `statement`,
//! `row_addresses`, `old_versions`, `tenant_states`, `catalog`, `retention`, `messages`, `names`, `dead_letters`,
//! `cursors`, `kv`, `kv_quotas`, `limits`, `timers`, `staged`, `staged_timers`, `spool`, `transaction`, `unordered`,
//! `streams`, `removals`, `space`, `statistics`, `problems`, `inspect`, `erasure`, `admin`, `notify`, `transfer`, `clock`, `survey`, `pool_sizes`.
//!
//! # Where SQL is written
//!
//! - A statement of up to ten lines is a literal. A longer one is a file `sql/NAME.sql` beside its module (`sql_file!`),
//!   whose header names its parameters. `tests/tidy/statements.rs` checks this, and lists the few macros that remain.
//! - SQL that statements share is a function in a `functions` folder, which the broker applies when it starts
//!   (`CONTRIBUTING.md`). The planner inlines it if it is `LANGUAGE sql`, `STABLE` or `IMMUTABLE`, and neither `STRICT` nor has a
//!   `SET`. One that reads a table must return a set, and be called in `FROM` with no subquery among its arguments.
//! - If each filter needs another index, write one `UNION ALL` branch for each, with conditions that let only one run.
//!
//! # Lock order
//!
//! To avoid deadlocks, every transaction takes its locks in this order. It locks rows of the same kind in the order of
//! the given key.
//!
//! 1. The tenant's row in `queen.tenant_states` (only imports and tenant moves lock it), or a row of `queen.erasures`
//! 2. Advisory locks on the names of keys, timers and stream shards, by lock number
//! 3. Queues, by id
//! 4. Consumer groups, by id
//! 5. Partitions, by id
//! 6. Messages pushed from SQL (`queen.staged_messages`), by (writer, id)
//! 7. Timers, and then the timer changes made from SQL (`queen.staged_timers`)
//! 8. Cursors, by (partition, group), with their deliveries (`unordered/mod.rs`)
//! 9. Dead letters, by id
//! 10. Partitions that are being created, by (queue, name)
//!
//! The following code departs from the order, and still cannot deadlock:
//!
//! - Creating a cursor locks groups after partitions. Both locks are `FOR KEY SHARE`, which conflicts only with
//!   deletion. A transaction that deletes groups never waits for a partition, and one that deletes partitions skips
//!   locked rows.
//! - A push that creates partitions locks their queues last, with `SKIP LOCKED`. If it also leases messages, it
//!   then waits at most 100 ms for the cursors.
//! - A broker that fires timers locks their rows without locking their names.
//! - Pops, retention, cleanup and removals skip locked rows, so they never wait for one row while they hold another.
//!   The exception is that a removal waits up to 100 ms for a delivery.
//! - An erasure skips locked partitions and cursors, and waits for other rows for at most 500 ms.
//! - A push that stores staged messages locks cursors last, and shares an advisory lock with the registration of groups
//!   (`staged/new_groups.rs`). Both continue without a lock after waiting 500 ms for it.
//! - A claim of a suspect takes an advisory lock on its group after the cursor, but gives up instead of waiting.
//! - The fast paths of pop and ack check that a row is unlocked before they update it. If another transaction locks the
//!   row between those two steps, they time out after 100 ms (`row_addresses.rs`).
//!
//! # Other rules for locks
//!
//! - Hold locks only for milliseconds, because pushes to many queues share one transaction. Split long work into steps
//!   with one transaction each, as retention, seeks and removals do.
//! - An application that calls `queen.ack` keeps the cursor locked until its own transaction ends, which can take long.
//!   Fused acks therefore skip locked cursors, except when they repeat a write whose response was lost. A seek
//!   halves its batch until it is waiting for that cursor alone.
//! - Code that holds row locks on one connection may wait only briefly for locks on a second connection
//!   (`catalog::groups::SeedWait`). PostgreSQL does not know that both belong to one task, and cannot detect a deadlock
//!   between them.
//! - Partitions and cursors have no unique indexes. Insert them only after locking their keys
//!   (`catalog/functions/new_rows.sql`).
//! - Keys, timers and stream shards have no unique indexes either. Insert them only while holding the locks on their
//!   names (`names.rs`).
//!
//! # Rules for queries
//!
//! **Do not trust a value that was read before the lock was taken.** After a lock wait, `READ COMMITTED` reads only the
//! locked row again, and keeps the old values of joined rows and of earlier computations. A pop therefore locks
//! exactly the row version that it read, an ack's write checks every value that its decision used, and a push reads in
//! a separate statement after it has locked.
//!
//! **Use the database's clock.** It alone decides when a lease expires, and it supplies the commit times of segments.
//! It can be wrong, so store every due time with the time of writing, and list it in `clock/repair.rs`.
//!
//! **Write joins so that the planner can only use an index lookup.** Each connection plans a statement once, possibly
//! while the statistics still describe a table as tiny. PostgreSQL would then choose to scan the whole table, and keep
//! that plan after the table has grown. `tests/it/store/plans` checks the plans. To join a table with a list, such as
//! the result of `unnest`:
//!
//! - Write `t.key = ANY (ARRAY[list.key])` instead of `t.key = list.key`. PostgreSQL cannot use this form for a hash or
//!   merge join. Sort by the list's columns instead of the table's.
//! - Compare the later columns of the key with `=`. Take every column from the list, even a constant: add `$1 AS kind`
//!   to a list that is `MATERIALIZED` or ends in `OFFSET 0`. A condition that does not involve the list would let
//!   PostgreSQL scan the table first.
//! - If the key has columns from two lists, look the row up in a `LATERAL (... OFFSET 0)` subquery.
//!
//! **Make each condition fit exactly one index** (`docs/internals/decisions/storage.md`). Write a comparison that is
//! only a filter as `(tenant = $1) IS TRUE`, which no index can serve, and an optional filter by name with
//! `queen.matches_name`. Use `= ANY` only on the first column of an index, because the planner may skip it on a later one.
//!
//! **To add an index,** follow these steps:
//!
//! 1. If conditions for another index also compare one of its columns, make every key `greatest(column)`. Write
//!    `queen.index_key(column)` in the conditions and orders that are meant for it.
//! 2. Build it in a migration. That blocks writes to the table, so the upgrade steps must say so if the table can be
//!    large. An index that the previous release uses must stay for one more release.
//! 3. Run `tests/it/store/plans`, which lists every statement that the new index accepts too.
//!
//! **Look up partitions and cursors with the functions in `functions/lookups.sql`.** A statement that needs `ctid` or a lock,
//! or is on the path of every message, spells them out as `key BETWEEN x AND x ORDER BY key DESC LIMIT 1`.
//!
//! Throughout the SQL, `worker_id` is the id of a lease, and the aliases `place` and `address` stand for a row's
//! `ctid`.

pub mod error;

pub mod admin;
pub mod catalog;
pub mod check;
pub mod clock;
pub mod cursors;
pub mod database;
pub mod dead_letters;
pub mod erasure;
pub mod inspect;
pub mod kv;
pub mod kv_quotas;
pub mod limits;
pub mod messages;
pub mod names;
pub mod notify;
pub mod old_versions;
mod pool_sizes;
pub mod problems;
pub mod removals;
pub mod retention;
mod row_addresses;
mod sequences;
pub mod space;
pub mod spool;
pub mod staged;
pub mod staged_timers;
mod statement;
pub mod statistics;
pub mod streams;
pub mod survey;
pub mod tenant_states;
#[cfg(test)]
mod tests;
pub mod timers;
pub mod transaction;
pub mod transfer;
pub mod unordered;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::ids::IdSpace;
use crate::store::database::connection::{Connection, Transaction};
pub use crate::store::database::generation::Generation;
use crate::store::database::pool::Pool;
use error::Timed;
pub use error::{StoreError, StoreResult};
use messages::created::CreatedPartitions;
use row_addresses::RowAddresses;
use survey::Survey;

/// The connection pools of one migrated database. Clones share the pools.
#[derive(Clone, Debug)]
pub struct Store {
    /// The pool for all writes that must be durable before the broker responds.
    pub(crate) pool: Pool,
    /// A pool whose connections commit asynchronously, for writes that may be lost in a database crash. Losing a new
    /// lease, for example, only causes a redelivery.
    pub(crate) claims: Pool,
    generation: Generation,
    ids: IdSpace,
    addresses: RowAddresses,
    created: CreatedPartitions,
    has_old_versions: Arc<AtomicBool>,
    latest_survey: watch::Sender<Option<(Instant, Survey)>>,
    wal_budget: Arc<AtomicI64>,
    copy_budget: Arc<AtomicI64>,
}

impl Store {
    /// Opens the store on a migrated database. `generation` must be the restart counter that both pools were created
    /// with.
    pub async fn open(pool: Pool, claims: Pool, generation: Generation) -> StoreResult<Store> {
        generation.require_checked_sequences();
        let (tag, secret): (i64, i64) = sqlx::query_as("SELECT id_tag, id_secret FROM queen.meta")
            .fetch_one(&pool)
            .timed("reading queen.meta")
            .await?;
        Ok(Store {
            pool,
            claims,
            generation,
            ids: IdSpace::new(tag, secret),
            addresses: RowAddresses::default(),
            created: CreatedPartitions::default(),
            has_old_versions: Arc::default(),
            latest_survey: watch::Sender::default(),
            wal_budget: Arc::default(),
            copy_budget: Arc::new(AtomicI64::new(i64::MAX)),
        })
    }

    /// A store for unit tests, whose connections go to a port without a PostgreSQL server.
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
            addresses: RowAddresses::default(),
            created: CreatedPartitions::default(),
            has_old_versions: Arc::default(),
            latest_survey: watch::Sender::default(),
            wal_budget: Arc::default(),
            copy_budget: Arc::new(AtomicI64::new(i64::MAX)),
        }
    }

    /// The counter that increases whenever PostgreSQL restarts or fails over.
    pub fn generation(&self) -> &Generation {
        &self.generation
    }

    /// Converts between this database's internal ids and the ids that clients see.
    pub fn ids(&self) -> IdSpace {
        self.ids
    }

    /// Runs `SELECT 1` for health checks. It uses the pool's short checkout timeout, because a health probe cannot wait
    /// for a full statement timeout.
    pub async fn ping(&self) -> StoreResult<()> {
        let response = sqlx::query("SELECT 1").execute(&self.pool).timed("ping");
        let response = tokio::time::timeout(self.pool.limits().checkout, response).await;
        response.unwrap_or_else(|_| Err(StoreError::no_response("ping"))).map(drop)
    }

    /// Explains a failure to reach PostgreSQL. The error of a statement often says only that no connection was available.
    pub fn cause_of(&self, error: &StoreError) -> String {
        self.pool.recent_failure().unwrap_or_else(|| error.to_string())
    }

    /// Returns why the database accepts no writes, or `None` if it does.
    pub async fn unavailable_because(&self) -> Option<String> {
        match self.check().await {
            Ok(database) => database.read_only_reason().map(str::to_owned),
            Err(error) => (!error.is_outdated()).then(|| self.cause_of(&error)),
        }
    }

    /// The numbers of open and of idle connections in both pools.
    pub fn pool_size(&self) -> (u32, usize) {
        let ((open, idle), (of_claims, idle_of_claims)) = (self.pool.size(), self.claims.size());
        (open + of_claims, idle + idle_of_claims)
    }

    /// The current maximum number of connections in both pools together.
    pub fn pool_max(&self) -> u32 {
        self.durable_max() + self.claims.capacity()
    }

    /// The current maximum number of connections in the pool for durable writes.
    pub fn durable_max(&self) -> u32 {
        self.pool.capacity()
    }

    /// The server's statement timeout, which applies even after the broker has stopped waiting for the result.
    pub fn statement_max(&self) -> Duration {
        self.pool.limits().statement
    }

    pub async fn close(&self) {
        self.claims.close().await;
        self.pool.close().await;
    }
}
