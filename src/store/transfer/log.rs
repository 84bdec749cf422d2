//! Writes the partitions, segments and deduplication hashes that an import or a tenant move brings in.
//!
//! While a partition is being copied, its `last_offset` is the last offset that has arrived, not the source's. Its
//! checksum therefore differs from the source's until all of its messages have arrived.

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use sqlx::AssertSqlSafe;

use super::WRITING;
use super::digests::Filter;
use super::kinds::PARTITION;
use super::statements::{PARTITION_OF, QUEUE_OF, QUEUES, partition_bucket, partitions};
use super::writer::Writer;
use crate::store::error::{StoreResult, Timed};
use crate::store::retention::age_lists::LIST_MAX;
use crate::store::statement::sql_file;

/// The offsets of a partition that a tenant move has yet to copy to the target. Times are Unix microseconds.
#[derive(Clone, Debug, Serialize, Deserialize, sqlx::FromRow)]
pub struct Span {
    pub queue: String,
    pub partition: String,
    /// When the partition was created.
    pub created: i64,
    /// The first offset that remains to be copied. It is greater than `last` if nothing remains.
    pub first: i64,
    /// The last offset that remains to be copied.
    pub last: i64,
    /// The commit time of offset `first - 1` in the target cell. If the source cell has a different time for that
    /// offset, it has lost commits in a failover.
    pub previous: Option<i64>,
}

/// Consecutive messages to import into one partition, which share a commit time.
#[derive(Debug, Default)]
pub struct Run {
    /// An index into the `partitions` argument of [`Writer::append`].
    pub partition: usize,
    /// The offset of the first message.
    pub base_offset: i64,
    pub created_at: DateTime<Utc>,
    /// The hashes of the transaction ids, 16 bytes each.
    pub hashes: Vec<u8>,
    /// Whether the timestamps in the transaction ids are close to the commit time (`queen.log_txns.dated`).
    pub is_dated: bool,
    /// The segment's uncompressed size and encoded messages. `None` if retention has left only the hashes.
    pub frames: Option<(i32, Vec<u8>)>,
}

/// Deletes the segments and hashes of the partitions in the CTE `doomed`, so that they are copied again.
const RESET: &str = "ids AS MATERIALIZED (SELECT ARRAY(SELECT id FROM doomed) AS ids), \
     no_segments AS (DELETE FROM queen.log_segments WHERE partition_id = ANY ((SELECT ids FROM ids)::bigint[])), \
     no_hashes AS (DELETE FROM queen.log_txns WHERE partition_id = ANY ((SELECT ids FROM ids)::bigint[])) \
     UPDATE queen.log_partitions SET last_offset = least(log_start, txns_start) - 1 WHERE id = ANY ((SELECT ids FROM ids)::bigint[])";

#[derive(Clone, Copy, Debug, sqlx::FromRow)]
struct Stored {
    place: i64,
    id: i64,
    queue_id: i32,
    last_offset: i64,
    log_start: i64,
    txns_start: i64,
}

impl Writer {
    /// Inserts or updates the partitions in the JSON array `records`, and deletes messages that the source no longer
    /// retains. Returns the offsets that remain to be copied for each partition.
    pub async fn write_partitions(&mut self, records: &str) -> StoreResult<Vec<Span>> {
        let sql = format!("{}, {}", PARTITION.placed(), sql_file!("write_partitions"));
        sqlx::query_as(AssertSqlSafe(sql))
            .bind(self.tenant.0)
            .bind(records)
            .fetch_all(&mut *self.tx)
            .timed(WRITING)
            .await
    }

    /// Deletes the messages of one partition.
    pub async fn reset(&mut self, queue: &str, partition: &str) -> StoreResult<()> {
        let sql = format!(
            "WITH doomed AS (SELECT p.id FROM (SELECT $2::text AS queue, $3::text AS partition) r, {QUEUE_OF}, {PARTITION_OF}), {RESET}"
        );
        let query = sqlx::query(AssertSqlSafe(sql)).bind(self.tenant.0).bind(queue).bind(partition);
        query.execute(&mut *self.tx).timed(WRITING).await.map(drop)
    }

    /// Empties the partitions whose stored segments do not match their offset range, so that they are copied again.
    /// Normally the check counts all messages of a partition. If `filter.buckets` is set, it reads only the newest
    /// segment.
    pub async fn reset_damaged(&mut self, filter: Filter<'_>) -> StoreResult<u64> {
        let is_damaged = match filter.buckets {
            None => "$3::bytea IS NULL AND (SELECT coalesce(sum(message_count), 0) FROM queen.log_segments WHERE partition_id = p.id) \
                 <> greatest(p.last_offset + 1 - p.log_start, 0)"
                .to_owned(),
            Some(_) => format!(
                "CASE WHEN get_bit($3, {}) = 1 AND p.last_offset >= p.log_start \
                 THEN (SELECT base_offset + message_count - 1 FROM queen.log_segments WHERE partition_id = p.id \
                   ORDER BY base_offset DESC LIMIT 1) IS DISTINCT FROM p.last_offset END",
                partition_bucket()
            ),
        };
        let sql =
            format!("WITH doomed AS (SELECT p.id FROM {QUEUES}, {} WHERE {is_damaged}), {RESET}", partitions(filter));
        let query = sqlx::query(AssertSqlSafe(sql)).bind(self.tenant.0).bind(None::<&str>).bind(filter.bitmap());
        Ok(query.bind(filter.names()).execute(&mut *self.tx).timed(WRITING).await?.rows_affected())
    }

    /// Appends the imported messages in `runs` to their partitions. `partitions` lists the distinct (queue, partition)
    /// names. A run is skipped if it does not start at its partition's next offset. Returns the index of the first
    /// skipped run.
    pub async fn append(&mut self, partitions: &[(String, String)], runs: &[Run]) -> StoreResult<Option<usize>> {
        let mut stored = self.find_partitions(partitions).await?;
        let (mut accepted, mut rejected) = (Vec::with_capacity(runs.len()), None);
        for (position, run) in runs.iter().enumerate() {
            let end = run.base_offset.saturating_add(run.hashes.len() as i64 / 16);
            let fits = |partition: &&mut Stored| {
                let is_in_range = match run.frames {
                    Some(_) => run.base_offset >= partition.log_start,
                    None => end <= partition.log_start,
                };
                is_in_range && run.base_offset == partition.last_offset + 1
            };
            match stored.get_mut(run.partition).and_then(Option::as_mut).filter(fits) {
                Some(partition) => {
                    partition.last_offset = end - 1;
                    accepted.push((*partition, run));
                }
                None => rejected = rejected.or(Some(position)),
            }
        }
        let rows = || accepted.iter();
        sqlx::query(sql_file!("append_log"))
            .bind(rows().map(|(partition, _)| partition.id).collect::<Vec<_>>())
            .bind(rows().map(|(partition, _)| partition.queue_id).collect::<Vec<_>>())
            .bind(rows().map(|(_, run)| run.base_offset).collect::<Vec<_>>())
            .bind(rows().map(|(_, run)| run.created_at).collect::<Vec<_>>())
            .bind(rows().map(|(_, run)| run.hashes.as_slice()).collect::<Vec<_>>())
            .bind(rows().map(|(_, run)| run.is_dated).collect::<Vec<_>>())
            .bind(rows().map(|(_, run)| run.frames.as_ref().map(|(bytes, _)| *bytes)).collect::<Vec<_>>())
            .bind(rows().map(|(_, run)| run.frames.as_ref().map(|(_, frames)| frames.as_slice())).collect::<Vec<_>>())
            .bind(rows().map(|(partition, _)| partition.log_start).collect::<Vec<_>>())
            .bind(rows().map(|(partition, _)| partition.txns_start).collect::<Vec<_>>())
            .bind(LIST_MAX as i64)
            .execute(&mut *self.tx)
            .timed(WRITING)
            .await?;
        Ok(rejected)
    }

    async fn find_partitions(&mut self, names: &[(String, String)]) -> StoreResult<Vec<Option<Stored>>> {
        let sql = format!(
            "SELECT r.place - 1 AS place, p.id, p.queue_id, p.last_offset, p.log_start, p.txns_start \
             FROM unnest($2::text[], $3::text[]) WITH ORDINALITY AS r (queue, partition, place), {QUEUE_OF}, {PARTITION_OF}"
        );
        let (queues, partitions): (Vec<&str>, Vec<&str>) = names.iter().map(|(q, p)| (q.as_str(), p.as_str())).unzip();
        let query = sqlx::query_as(AssertSqlSafe(sql)).bind(self.tenant.0).bind(queues).bind(partitions);
        let found: Vec<Stored> = query.fetch_all(&mut *self.tx).timed(WRITING).await?;
        let mut stored = vec![None; names.len()];
        for partition in found {
            if let Some(slot) = stored.get_mut(partition.place as usize) {
                *slot = Some(partition);
            }
        }
        Ok(stored)
    }
}
