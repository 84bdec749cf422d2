//! How many segments and bytes a queue stores.
//!
//! Measuring that reads every segment, and one partition can have millions. Each statement therefore reads a limited
//! number of them, so that it neither times out nor occupies the disk for long.

use crate::ids::QueueId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// The number of partitions that are measured together.
const PAGE_PARTITIONS: i64 = 500;
/// The maximum number of segments that one statement reads.
const STEP_SEGMENTS: i64 = 5_000;

/// A queue's measured storage size. `appended` and `evicted` are kept to detect when it must be measured again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// The number of messages that were ever pushed.
    pub appended: i64,
    /// The number of messages that retention has deleted.
    pub evicted: i64,
    pub segments: i64,
    /// The number of messages in the segments.
    pub messages: i64,
    /// The size of the segments with their overhead (`queen.stored_bytes`).
    pub bytes: i64,
}

/// The offset range of a partition whose segments have yet to be measured. `last_offset` is read only once, so that the
/// measurement finishes even while pushes continue.
#[derive(Debug)]
struct Unread {
    partition: i64,
    first_offset: i64,
    last_offset: i64,
}

/// Measures the storage size of one queue, a limited number of segments at a time.
#[derive(Debug)]
pub struct SizeScan {
    queue: QueueId,
    sizes: Sizes,
    /// Partitions are read in descending name order. This is the last name read, where the next page continues.
    before: Option<String>,
    is_last_page: bool,
    unread: Vec<Unread>,
}

impl SizeScan {
    pub fn new(queue: QueueId) -> SizeScan {
        SizeScan { queue, sizes: Sizes::default(), before: None, is_last_page: false, unread: Vec::new() }
    }

    /// Measures the next batch of segments. Returns the queue's totals once all segments have been measured.
    pub async fn step(&mut self, store: &Store) -> StoreResult<Option<Sizes>> {
        if self.unread.is_empty() && !self.is_last_page {
            self.read_partitions(store).await?;
        }
        if !self.unread.is_empty() {
            self.read_segments(store).await?;
        }
        Ok((self.unread.is_empty() && self.is_last_page).then_some(self.sizes))
    }

    /// Runs the remaining steps without a pause.
    pub async fn finish(mut self, store: &Store) -> StoreResult<Sizes> {
        loop {
            if let Some(sizes) = self.step(store).await? {
                return Ok(sizes);
            }
        }
    }

    async fn read_partitions(&mut self, store: &Store) -> StoreResult<()> {
        let page: Vec<(i64, String, i64, i64, i64)> = sqlx::query_as(
            "SELECT id, name, coalesce(initial_offset, 0), log_start, last_offset \
             FROM queen.descending_page($1, $2, $3, $4) ORDER BY name DESC",
        )
        .bind(self.queue.0)
        .bind(self.before.as_deref())
        .bind(PAGE_PARTITIONS)
        .bind(store.has_old_versions())
        .fetch_all(&store.pool)
        .timed("summing sizes")
        .await?;
        self.is_last_page = (page.len() as i64) < PAGE_PARTITIONS;
        for (partition, name, initial_offset, log_start, last_offset) in page {
            self.sizes.appended += last_offset + 1 - initial_offset;
            self.sizes.evicted += log_start - initial_offset;
            self.before = Some(name);
            // Measure from `log_start`, the first retained offset. While a long transaction is open, the index can
            // hold any number of deleted segments below it, and `LIMIT` does not bound the work of skipping them.
            if log_start <= last_offset {
                self.unread.push(Unread { partition, first_offset: log_start, last_offset });
            }
        }
        Ok(())
    }

    /// Adds up to [`STEP_SEGMENTS`] more segments to the totals, an equal share from each unfinished partition.
    async fn read_segments(&mut self, store: &Store) -> StoreResult<()> {
        let each = STEP_SEGMENTS / self.unread.len() as i64;
        let column = |value: fn(&Unread) -> i64| self.unread.iter().map(value).collect::<Vec<i64>>();
        let read: Vec<(i64, i64, i64, i64, i64, i64)> = sqlx::query_as(
            "SELECT u.id, s.next_offset, u.last_offset, s.segments, s.messages, s.bytes \
             FROM unnest($1::bigint[], $2::bigint[], $3::bigint[]) AS u (id, first_offset, last_offset) \
             CROSS JOIN LATERAL ( \
               SELECT max(base_offset) + 1 AS next_offset, count(*) AS segments, sum(message_count)::bigint AS messages, \
                 queen.stored_bytes(sum(bytes), count(*), count(*) FILTER (WHERE base_offset + message_count > u.last_offset)) AS bytes \
               FROM (SELECT base_offset, message_count, octet_length(frames) AS bytes FROM queen.log_segments \
                     WHERE partition_id = u.id AND base_offset BETWEEN u.first_offset AND u.last_offset \
                     ORDER BY base_offset LIMIT $4) s) s \
             WHERE s.segments > 0",
        )
        .bind(column(|unread| unread.partition))
        .bind(column(|unread| unread.first_offset))
        .bind(column(|unread| unread.last_offset))
        .bind(each)
        .fetch_all(&store.pool)
        .timed("summing sizes")
        .await?;
        self.unread.clear();
        for (partition, first_offset, last_offset, segments, messages, bytes) in read {
            self.sizes.segments += segments;
            self.sizes.messages += messages;
            self.sizes.bytes += bytes;
            if segments == each {
                self.unread.push(Unread { partition, first_offset, last_offset });
            }
        }
        Ok(())
    }
}

impl Store {
    /// Returns the first queue with an id above `after` whose size in `queen.stats` is out of date.
    pub async fn next_stale_sizes(&self, after: i32) -> StoreResult<Option<QueueId>> {
        let id: Option<i32> = sqlx::query_scalar(
            "SELECT queue_id FROM queen.stats WHERE queue_id > $1 \
               AND (bytes_appended <> appended OR bytes_evicted <> evicted) ORDER BY queue_id LIMIT 1",
        )
        .bind(after)
        .fetch_optional(&self.pool)
        .timed("finding changed sizes")
        .await?;
        Ok(id.map(QueueId))
    }

    /// Saves a queue's measured storage size in `queen.stats`.
    pub async fn save_sizes(&self, queue: QueueId, sizes: &Sizes) -> StoreResult<()> {
        sqlx::query(
            "UPDATE queen.stats SET segments = $2, segment_messages = $3, retained_bytes = $4, bytes_appended = $5, \
               bytes_evicted = $6 WHERE queue_id = $1",
        )
        .bind(queue.0)
        .bind(sizes.segments)
        .bind(sizes.messages)
        .bind(sizes.bytes)
        .bind(sizes.appended)
        .bind(sizes.evicted)
        .execute(&self.pool)
        .timed("saving statistics")
        .await?;
        Ok(())
    }
}
