//! Returns the unused space of tables to the operating system.
//!
//! `VACUUM (TRUNCATE)` cuts off the empty pages at the end of a table. It takes its exclusive lock only when no one
//! else uses the table, and releases it when someone waits. A single row at the end prevents that, so the rows of the
//! two log tables are first deleted and inserted again, which puts them into free pages near the start. All code that
//! changes these rows holds their partition's lock, and so does the statement that moves them.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Executor, PgConnection};
use tokio::time::{Instant, sleep, timeout};

use crate::store::Store;
use crate::store::error::{StoreError, StoreResult, Timed};
use crate::store::statement::sql_file;

const DURING: &str = "compacting";
const VACUUM_TIMEOUT: Duration = Duration::from_secs(3_600);
const PAGE_BYTES: i64 = 8_192;
const MEASURE_PAGES: i64 = 2_048;
const MOVE_PAGES: i64 = 16;
/// Rows are moved only if that can return at least this much.
const GAIN_MIN: i64 = 1 << 20;
/// How often a step is repeated while all its partitions are locked.
const BUSY_ATTEMPTS: u32 = 20;
/// The pause grows by this much with each such attempt, so that the attempts outlast a slow commit.
const BUSY_BACKOFF: Duration = Duration::from_millis(10);
/// The total of these pauses in one compaction. A partition that stays locked would otherwise delay every step.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(30);

/// The lock ends with the session.
const BEGIN_SESSION: &str = "SET lock_timeout = '10s'; SET vacuum_cost_delay = 1; SET vacuum_cost_limit = 1000; \
     SELECT pg_advisory_lock(hashtext('queen.compaction'))";

const TABLES: &str = "SELECT relname::text AS name, oid::regclass::text AS sql_name, pg_total_relation_size(oid) AS bytes, \
       pg_has_role(relowner, 'USAGE') AS is_owned \
     FROM pg_class WHERE relnamespace = 'queen'::regnamespace AND relkind = 'r' ORDER BY bytes DESC, name";

const FILE_SIZES: &str = "SELECT pg_relation_size(oid), pg_relation_size(reltoastrelid), pg_current_xact_id()::xid::text \
     FROM pg_class WHERE oid = $1::text::regclass";

/// Sums the live bytes of some pages, in the table itself and in its TOAST table.
const LIVE_BYTES: &str = "SELECT coalesce(sum(90 + CASE WHEN bytes > 8000 THEN 0 ELSE bytes END), 0)::bigint, \
       coalesce(sum(bytes) FILTER (WHERE bytes > 8000), 0)::bigint FROM queen.log_rows($1, $2, $3)";

const HAS_OLDER_SNAPSHOT: &str = "SELECT EXISTS (SELECT FROM ( \
       SELECT backend_xmin FROM pg_stat_activity \
       WHERE coalesce(datname, current_database()) = current_database() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum) \
       UNION ALL SELECT xmin FROM pg_replication_slots) held (xid) WHERE age(xid) > age($1::text::xid))";

#[derive(Clone, Debug, sqlx::FromRow)]
pub struct TableSize {
    pub name: String,
    sql_name: String,
    /// The size on disk, including indexes.
    pub bytes: i64,
    /// Whether the broker's role may vacuum the table.
    pub is_owned: bool,
}

/// The right to compact, which one session of a database has at a time.
#[derive(Debug)]
pub struct Compaction<'a> {
    store: &'a Store,
    /// Not from a pool, because a vacuum can outlast the statement timeout.
    session: PgConnection,
    busy_wait_left: Duration,
}

async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, sqlx::Error>>) -> StoreResult<T> {
    timeout(limit, call.timed(DURING)).await.unwrap_or_else(|_| Err(StoreError::no_response(DURING)))
}

impl Store {
    /// Returns the largest table first.
    pub async fn table_sizes(&self) -> StoreResult<Vec<TableSize>> {
        sqlx::query_as(TABLES).fetch_all(&self.pool).timed(DURING).await
    }

    /// Returns `None` if another compaction is running.
    pub async fn begin_compaction(&self) -> StoreResult<Option<Compaction<'_>>> {
        let connector = self.claims.connector().clone().for_long_statements();
        let mut session = within(self.claims.limits().checkout, connector.connect(VACUUM_TIMEOUT)).await?;
        let locked = within(Duration::from_secs(30), session.execute(BEGIN_SESSION)).await;
        match locked {
            Ok(_) => Ok(Some(Compaction { store: self, session, busy_wait_left: BUSY_WAIT_MAX })),
            Err(error) if error.is_lock_timeout() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Compaction<'_> {
    /// Skips a table that stays locked, for example by an index build.
    pub async fn vacuum(&mut self, table: &TableSize) -> StoreResult<()> {
        self.store.limit_wal().await;
        // A parallel vacuum keeps its list of dead rows in /dev/shm, of which a container has only 64 MB.
        let sql = format!("VACUUM (TRUNCATE, INDEX_CLEANUP ON, PARALLEL 0) {}", table.sql_name);
        match within(VACUUM_TIMEOUT, self.session.execute(AssertSqlSafe(sql))).await {
            Err(error) if !error.is_lock_timeout() => Err(error),
            _ => Ok(()),
        }
    }

    /// Moves the rows of a vacuumed table towards its start, if that is possible and worthwhile. Returns whether it was.
    pub async fn move_rows(&mut self, table: &TableSize) -> StoreResult<bool> {
        if !matches!(table.name.as_str(), "log_segments" | "log_txns") {
            return Ok(false);
        }
        let limit = self.store.statement_max();
        let sizes = sqlx::query_as(FILE_SIZES).bind(&table.sql_name).fetch_one(&mut self.session);
        let (heap, toast, began): (i64, i64, String) = within(limit, sizes).await?;
        let (pages, mut live_heap, mut live_toast) = (heap / PAGE_BYTES, 0, 0);
        for first in (0..pages).step_by(MEASURE_PAGES as usize) {
            let query = sqlx::query_as(LIVE_BYTES).bind(&table.name).bind(first).bind(first + MEASURE_PAGES);
            let (inline, toasted): (i64, i64) = within(limit, query.fetch_one(&mut self.session)).await?;
            live_heap += inline;
            live_toast += toasted;
        }
        // Rows of over half a page leave the rest of it empty, so a packed table can be twice as large as its rows.
        let kept_pages = if heap > 2 * live_heap + GAIN_MIN { live_heap / PAGE_BYTES } else { pages };
        // SQL cannot tell where a row's TOAST chunks are, so all rows that have some must move.
        let first_page = if toast > live_toast * 9 / 4 + GAIN_MIN { 0 } else { kept_pages };
        let mut end = pages;
        while end > first_page {
            let larger_than = if end > kept_pages { -1 } else { 8_000 };
            self.move_pages(&table.name, end, larger_than, &began).await?;
            end -= MOVE_PAGES;
        }
        Ok(pages > first_page)
    }

    async fn move_pages(&mut self, table: &str, end: i64, larger_than: i32, began: &str) -> StoreResult<()> {
        let mut attempts = 0;
        while attempts < BUSY_ATTEMPTS {
            let started = Instant::now();
            let query = sqlx::query_as(sql_file!("move_rows")).bind(table).bind((end - MOVE_PAGES).max(0));
            let step = query.bind(end).bind(larger_than).bind(began).fetch_one(&mut self.session);
            let (found, moved): (i64, i64) = within(self.store.statement_max(), step).await?;
            if found > 0 {
                let backoff = self.busy_wait_left.min(BUSY_BACKOFF * attempts);
                self.busy_wait_left -= backoff;
                // Leave the partitions to pushes for at least half of the time.
                sleep(started.elapsed().max(backoff)).await;
                self.store.limit_wal().await;
            }
            if moved == found {
                break;
            }
            attempts = if moved == 0 { attempts + 1 } else { 0 };
        }
        Ok(())
    }

    /// Whether a snapshot from before now still exists after a short wait. Until it ends, vacuum frees nothing that
    /// was deleted since, and moving rows would only enlarge a table.
    pub async fn is_vacuum_blocked(&mut self) -> StoreResult<bool> {
        let limit = self.store.statement_max();
        let now = sqlx::query_scalar("SELECT pg_current_xact_id()::xid::text").fetch_one(&mut self.session);
        let now: String = within(limit, now).await?;
        for _ in 0..30 {
            let query = sqlx::query_scalar(HAS_OLDER_SNAPSHOT).bind(&now).fetch_one(&mut self.session);
            let is_blocked: bool = within(limit, query).await?;
            if !is_blocked {
                return Ok(false);
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(true)
    }
}
