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
