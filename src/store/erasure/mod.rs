//! Erases a partition or empties a queue, in short transactions that any broker can run (`docs/internals/decisions/administration.md`).
//!
//! A row of `queen.erasures` holds the cutoff and the progress. Each step locks that row first.

pub mod messages;
pub mod sqs_groups;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{PartitionId, QueueName};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

const DURING: &str = "erasing";
/// A preview reads at most this many rows of each table.
const PREVIEW_ROWS_MAX: i64 = 200_000;

/// The part of a queue to erase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent<'a> {
    Queue,
    Partition(&'a str),
    /// A partition name and a transaction id.
    Message(&'a str, &'a str),
}

impl<'a> Extent<'a> {
    pub fn partition(self) -> Option<&'a str> {
        match self {
            Extent::Queue => None,
            Extent::Partition(name) | Extent::Message(name, _) => Some(name),
        }
    }

    pub fn transaction_id(self) -> Option<&'a str> {
        if let Extent::Message(_, id) = self { Some(id) } else { None }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct Counts {
    #[sqlx(default)]
    pub partitions: i64,
    pub messages: i64,
    pub dead_letters: i64,
    pub timers: i64,
}

/// What an erasure would delete. For a single message, it omits the log, which only the broker can search.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Preview {
    #[sqlx(flatten)]
    pub counts: Counts,
    /// Whether counting stopped at `PREVIEW_ROWS_MAX`.
    pub is_truncated: bool,
    /// Whether an earlier erasure of these messages is unfinished.
    pub is_running: bool,
}

/// The state of an erasure after a step. The default value starts or resumes one.
#[derive(Debug, Default, sqlx::FromRow)]
pub struct Progress {
    /// The totals of all steps so far.
    #[sqlx(flatten)]
    pub counts: Counts,
    pub is_done: bool,
    /// False if other transactions have locked all the rows that are left.
    pub has_progressed: bool,
    pub queue_id: Option<i32>,
    /// The cursors whose lease or retry delay this step has ended, as parallel arrays.
    pub released_partitions: Vec<i64>,
    pub released_groups: Vec<i32>,
    /// All groups of the queue, once the whole queue is emptied.
    pub emptied_groups: Vec<i32>,
    pending: Vec<i64>,
}

/// An erasure whose request has ended before it was finished.
#[derive(Debug, sqlx::FromRow)]
pub struct Adopted {
    pub id: Uuid,
    pub tenant: Uuid,
    pub queue: String,
    pub partition: Option<String>,
    /// The transaction id, if a single message is being removed.
    pub txn: Option<String>,
}

impl Store {
    /// Whether the queue exists, has left traces behind, or has timers or pushes from SQL that will create it.
    pub async fn is_queue_in_use(&self, queue: QueueName<&str>) -> StoreResult<bool> {
        let sql = "SELECT EXISTS (SELECT FROM queen.queues WHERE tenant = $1 AND name = $2) \
            OR EXISTS (SELECT FROM queen.former_partitions WHERE tenant = $1 AND queue = $2) \
            OR EXISTS (SELECT FROM queen.timers WHERE tenant = $1 AND queue = $2) \
            OR EXISTS (SELECT FROM queen.staged_timers WHERE tenant = $1 AND queue = $2) \
            OR EXISTS (SELECT FROM queen.staged_messages WHERE tenant = $1 AND queue = $2)";
        sqlx::query_scalar(sql).bind(queue.tenant.0).bind(queue.name).fetch_one(&self.pool).timed(DURING).await
    }

    pub async fn preview_erasure(&self, queue: QueueName<&str>, extent: Extent<'_>) -> StoreResult<Preview> {
        let query = sqlx::query_as(sql_file!("preview")).bind(queue.tenant.0).bind(queue.name);
        let query = query.bind(extent.partition()).bind(extent.transaction_id()).bind(PREVIEW_ROWS_MAX);
        query.fetch_one(&self.pool).timed(DURING).await
    }

    /// Records an erasure. From here on, some broker will finish it.
    pub async fn begin_erasure(&self, id: Uuid, queue: QueueName<&str>, extent: Extent<'_>) -> StoreResult<()> {
        let query = sqlx::query("SELECT queen.begin_erasure($1, $2, $3, $4, $5)").bind(id).bind(queue.tenant.0);
        let query = query.bind(queue.name).bind(extent.partition()).bind(extent.transaction_id());
        query.execute(&self.pool).timed(DURING).await.map(drop)
    }

    /// Runs the step after `previous`. `is_awaited` says that the erasure's request has not been answered yet.
    pub async fn step_erasure(&self, id: Uuid, is_awaited: bool, previous: &Progress) -> StoreResult<Progress> {
        let wire_ids: Vec<Uuid> = previous.pending.iter().map(|id| self.ids().partition(PartitionId(*id))).collect();
        let query = sqlx::query_as(sql_file!("step")).bind(id).bind(is_awaited).bind(&previous.pending);
        query.bind(wire_ids).fetch_one(&self.pool).timed(DURING).await
    }

    /// Takes over the unfinished erasure that has gone longest without a step. The five seconds exceed the time for
    /// which a removal waits for other brokers.
    pub async fn adopt_erasure(&self) -> StoreResult<Option<Adopted>> {
        let sql = "UPDATE queen.erasures SET stepped_at = clock_timestamp() WHERE id = ( \
               SELECT id FROM queen.erasures WHERE phase IN ('sources', 'log', 'message') \
                 AND queen.precedes(stepped_at, now() - interval '5 seconds') \
                   AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) \
                 ORDER BY stepped_at LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id, tenant, queue, partition, txn";
        sqlx::query_as(sql).fetch_optional(&self.claims).timed(DURING).await
    }

    /// Orders all brokers to evict the cached segments that were committed up to `until`, or up to now. They read the
    /// order with [`Store::switches`].
    pub async fn order_eviction(&self, until: Option<DateTime<Utc>>) -> StoreResult<()> {
        let sql = "INSERT INTO queen.system_state AS s (key, value) \
            VALUES ('segments_evicted_to', to_jsonb((extract(epoch FROM coalesce($1::timestamptz, now())) * 1000000)::bigint)) \
            ON CONFLICT (key) DO UPDATE SET value = to_jsonb(greatest(s.value::bigint + 1, excluded.value::bigint)), updated_at = now()";
        sqlx::query(sql).bind(until).execute(&self.pool).timed(DURING).await.map(drop)
    }
}
