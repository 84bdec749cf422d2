//! Age lists let retention find expired data without scanning all partitions. Each is a row of `queen.log_age_lists`
//! that names partitions of one queue whose oldest data has about the same age (`docs/internals/decisions/storage.md`).
//!
//! Every non-empty partition is in at least one list. Only `keepLastMessage` makes an exception, for a partition
//! that holds nothing else. Pushes and retention maintain this while they hold the partition's lock. A list never
//! gains members after it is inserted. Lists are always locked with `SKIP LOCKED`, so they are not part of the lock
//! order.

use std::time::Duration;

use chrono::{DateTime, Utc};

use crate::ids::QueueId;
use crate::store::Connection;
use crate::store::error::{StoreResult, Timed};

/// The maximum number of partition ids in one row of `queen.log_age_lists`. Larger rows would save little space, and
/// retention must rewrite a row whenever it processes only some of its partitions.
pub const LIST_MAX: usize = 128;

/// The kind of data that retention deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aged {
    /// Segments. They expire after the queue's `retention_seconds`, `completed_retention_seconds` or
    /// `max_wait_time_seconds`.
    Segments = 0,
    /// The hashes of transaction ids, which are kept separately for deduplication and acks.
    Hashes = 1,
}

impl Aged {
    pub(in crate::store) fn kind(self) -> i16 {
        self as i16
    }
}

/// A queue that may hold expired data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueQueue {
    pub queue: QueueId,
    /// How long ago retention should have checked this queue.
    pub overdue: Duration,
    /// The queue's `check_at` column as it was read, in microseconds. Retention schedules the queue's next check only
    /// if the column still has this value.
    pub(super) token: i64,
}

/// A set of partitions that retention checks together, because their oldest data has about the same age. This is a row
/// of `queen.log_age_lists` without its partition ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, sqlx::FromRow)]
pub struct AgeList {
    #[sqlx(rename = "queue_id", try_from = "i32")]
    pub queue: QueueId,
    /// When the oldest data in these partitions was committed, in most cases. Retention checks the partitions one
    /// retention period after this time.
    pub oldest_at: DateTime<Utc>,
    pub id: i64,
    /// The number of partitions in the list when it was read.
    #[sqlx(try_from = "i32")]
    pub partitions: usize,
}

/// The keys of several rows of `queen.log_age_lists`, as parallel arrays for `unnest`.
#[derive(Debug)]
pub(in crate::store) struct Keys {
    pub queues: Vec<i32>,
    pub oldest_at: Vec<DateTime<Utc>>,
    pub ids: Vec<i64>,
}

impl<'a> FromIterator<&'a AgeList> for Keys {
    fn from_iter<I: IntoIterator<Item = &'a AgeList>>(lists: I) -> Keys {
        let (queues, oldest_at, ids) = lists.into_iter().map(|list| (list.queue.0, list.oldest_at, list.id)).collect();
        Keys { queues, oldest_at, ids }
    }
}

/// An SQL `FROM` clause that reads the partitions with the ids in `$1`. Its alias is `p`, and `p.place` is the `ctid`.
macro_rules! listed_partitions {
    () => {
        concat!(
            " (SELECT DISTINCT unnest($1::bigint[]) AS id ORDER BY 1) ids \
             CROSS JOIN LATERAL (SELECT ctid AS place, * FROM queen.log_partitions WHERE",
            $crate::store::newest!("id", "ids.id"),
            ") p "
        )
    };
}

/// Selects one row for each partition in `$1` that has no segments (kind 0), and one for each that has no hashes (kind
/// 1). The rows hold the values to insert into `queen.log_age_lists`.
macro_rules! of_empty {
    ($columns:literal) => {
        concat!(
            "SELECT k.kind, p.queue_id, statement_timestamp() AS at, ",
            $columns,
            " FROM",
            listed_partitions!(),
            "JOIN (VALUES (0), (1)) AS k (kind) \
               ON p.last_offset < CASE k.kind WHEN 0 THEN p.log_start ELSE p.txns_start END"
        )
    };
}

/// Registers empty partitions in `queen.log_age_lists`, so that retention will find the messages that are about to be
/// stored in them. The caller must have locked the partitions.
pub(in crate::store) async fn list_empty(tx: &mut Connection, partitions: &[i64]) -> StoreResult<()> {
    // For a single partition, grouping would cost time and save no rows.
    let query = match partitions {
        [_] => sqlx::query(concat!(
            "INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids) ",
            of_empty!("ARRAY[p.id]")
        ))
        .bind(partitions),
        _ => sqlx::query(concat!(
            "INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids) \
             SELECT e.kind, e.queue_id, min(e.at), array_agg(e.id) FROM (",
            of_empty!("p.id, (row_number() OVER (PARTITION BY k.kind, p.queue_id ORDER BY p.id) - 1) / $2 AS nth"),
            ") e GROUP BY e.kind, e.queue_id, e.nth"
        ))
        .bind(partitions)
        .bind(LIST_MAX as i64),
    };
    query.execute(tx).timed("listing for retention").await?;
    Ok(())
}
