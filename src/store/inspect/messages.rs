//! Queries with which operators browse and search stored messages. They are not on a hot path and have no indexes of
//! their own, so each is a bounded scan of an existing index.

use chrono::{DateTime, Utc};
use sqlx::{FromRow, Row};

use crate::ids::{Offset, PartitionId, TenantId, TransactionHash};
use crate::store::Store;
use crate::store::dead_letters::reasons::{self, ReasonKey};
use crate::store::error::{During, StoreResult, Timed};
use crate::store::messages::segments::Span;
use crate::store::statement::sql_file;

/// A partition, with the attributes of its queue that a message listing shows.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct ListedPartition {
    #[sqlx(rename = "id", try_from = "i64")]
    pub partition: PartitionId,
    #[sqlx(rename = "name")]
    pub partition_name: String,
    pub queue_name: String,
    pub namespace: String,
    pub task: String,
    pub priority: i32,
    /// The commit time of the partition's newest message.
    pub last_write_at: DateTime<Utc>,
}

/// The time range of a message listing, and the limits on how much it reads from each partition.
#[derive(Clone, Copy, Debug)]
pub struct RunWindow {
    /// The earliest commit time, inclusive.
    pub from: DateTime<Utc>,
    /// The latest commit time, exclusive.
    pub to: DateTime<Utc>,
    /// How many messages are needed from each partition, not counting dead letters.
    pub wanted: i64,
    /// The maximum number of dead letters to read per partition.
    pub letters_max: i64,
}

/// The offset range and commit time of one row of `queen.log_txns`, the table of transaction id hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, sqlx::FromRow)]
pub struct HashRun {
    #[sqlx(rename = "partition_id", try_from = "i64")]
    pub partition: PartitionId,
    /// The offset of the first message that this `queen.log_txns` row covers.
    #[sqlx(rename = "base_offset", try_from = "i64")]
    pub base: Offset,
    #[sqlx(try_from = "i32")]
    pub count: i64,
    pub created_at: DateTime<Utc>,
}

/// A segment's metadata, without its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, sqlx::FromRow)]
pub struct SegmentSummary {
    /// The offset of the segment's first message.
    #[sqlx(rename = "base_offset", try_from = "i64")]
    pub base: Offset,
    pub created_at: DateTime<Utc>,
    /// The uncompressed size of the segment.
    #[sqlx(try_from = "i32")]
    pub payload_bytes: usize,
}

/// Selects the partitions that a message listing searches.
#[derive(Clone, Debug, Default)]
pub struct PartitionFilter {
    pub tenant: TenantId,
    /// If set, only the queue with this name is searched. `namespace`, `task` and `partition` must also match exactly.
    pub queue: Option<String>,
    pub namespace: Option<String>,
    pub task: Option<String>,
    pub partition: Option<String>,
    /// Partitions that this broker knows were written recently. They are searched even if a limited scan misses them.
    pub recent: Vec<PartitionId>,
    /// Only partitions that were written at or after this time are included.
    pub from: DateTime<Utc>,
    /// The maximum number of queues to scan.
    pub queues_max: i64,
    /// The maximum number of partitions to scan, over all scanned queues. They are scanned in name order.
    pub candidates_max: i64,
    /// The maximum number of partitions to return. The most recently written ones come first.
    pub results_max: i64,
}

/// The copy of a message that its dead letter holds.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LetterSnapshot {
    pub log_offset: i64,
    pub message_id: uuid::Uuid,
    /// The commit time of the original message.
    pub message_created_at: DateTime<Utc>,
    /// The payload in its stored form, which may be encrypted.
    pub payload: Vec<u8>,
    /// The message's headers, as JSON.
    pub headers: Option<String>,
    /// Whether the payload is an encryption envelope. True for old rows that do not record this.
    pub is_encrypted: bool,
    /// The error that the consumer or the broker reported.
    pub reason: String,
    /// The message's retry count when it became a dead letter.
    pub retry_count: i32,
}

/// A consumer group's dead letter of a message.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct GroupFailure {
    pub id: uuid::Uuid,
    #[sqlx(try_from = "uuid::Uuid")]
    tenant: TenantId,
    pub group_name: String,
    /// The error message, or in a list its start.
    pub reason: String,
    /// The number of failures before the last one.
    pub retry_count: i32,
}

impl Store {
    /// The newest dead letter that each group has for the message at this offset.
    pub async fn group_failures(
        &self,
        key: &dyn ReasonKey,
        partition: PartitionId,
        offset: Offset,
    ) -> StoreResult<Vec<GroupFailure>> {
        let mut failures: Vec<GroupFailure> = sqlx::query_as(
            "SELECT DISTINCT ON (group_name) id, tenant, group_name, queen.reason_start(reason, 300) AS reason, retry_count \
             FROM queen.dead_letters WHERE partition_id = $1 AND log_offset = $2 ORDER BY group_name, failed_at DESC, id DESC",
        )
        .bind(partition.0)
        .bind(offset.0)
        .fetch_all(&self.pool)
        .timed("finding a dead letter")
        .await?;
        failures.iter_mut().for_each(|failure| reasons::open_start(key, failure.tenant, &mut failure.reason, 300));
        Ok(failures)
    }

    /// The dead letter of a message that has this id, or without an id its newest.
    pub async fn group_failure(
        &self,
        key: &dyn ReasonKey,
        tenant: TenantId,
        (partition, transaction): (PartitionId, &str),
        id: Option<uuid::Uuid>,
    ) -> StoreResult<Option<GroupFailure>> {
        let query = sqlx::query_as(
            "SELECT id, tenant, group_name, reason, retry_count FROM queen.dead_letters \
             WHERE (tenant = $1) IS TRUE AND queen.index_key(partition_id) = $2 AND queen.index_key(transaction_id) = $3 \
               AND (id = $4::uuid) IS NOT FALSE ORDER BY failed_at DESC, id DESC LIMIT 1",
        );
        let query = query.bind(tenant.0).bind(partition.0).bind(transaction).bind(id);
        let mut failure: Option<GroupFailure> = query.fetch_optional(&self.pool).timed("finding a dead letter").await?;
        failure.iter_mut().for_each(|failure| reasons::open(key, tenant, &mut failure.reason));
        Ok(failure)
    }

    /// The newest dead letter of one message, from any group.
    pub async fn letter_snapshot(
        &self,
        tenant: TenantId,
        partition: PartitionId,
        transaction: &str,
    ) -> StoreResult<Option<LetterSnapshot>> {
        sqlx::query_as(
            "SELECT log_offset, message_id, message_created_at, payload, coalesce(is_encrypted, true) AS is_encrypted, reason, \
               retry_count, headers FROM queen.dead_letters \
             WHERE (tenant = $1) IS TRUE AND queen.index_key(partition_id) = $2 AND queen.index_key(transaction_id) = $3 \
             ORDER BY failed_at DESC, id DESC LIMIT 1",
        )
        .bind(tenant.0)
        .bind(partition.0)
        .bind(transaction)
        .fetch_optional(&self.pool)
        .timed("finding a dead letter")
        .await
    }

    /// Lists the partitions that were written since `filter.from`, most recent first. The returned flag is true if the
    /// search stopped at `filter.queues_max` or `filter.candidates_max`.
    pub async fn recently_written_partitions(
        &self,
        filter: &PartitionFilter,
    ) -> StoreResult<(Vec<ListedPartition>, bool)> {
        let recent: Vec<i64> = filter.recent.iter().map(|id| id.0).collect();
        let rows = sqlx::query(sql_file!("recently_written"))
            .bind(&filter.queue)
            .bind(&filter.namespace)
            .bind(&filter.task)
            .bind(&filter.partition)
            .bind(recent)
            .bind(filter.from)
            .bind(filter.queues_max)
            .bind(filter.results_max)
            .bind(filter.candidates_max)
            .bind(filter.tenant.0)
            .fetch_all(&self.pool)
            .timed("finding recent partitions")
            .await?;
        let read = || {
            let is_cut = rows.first().map(|row| row.try_get("reached")).transpose()?.unwrap_or(false);
            Ok((rows.iter().map(ListedPartition::from_row).collect::<Result<_, _>>()?, is_cut))
        };
        read().during("finding recent partitions")
    }

    /// Returns the newest rows of `queen.log_txns` (the transaction id hashes) in each offset range, until they cover
    /// `window.wanted` messages.
    pub async fn newest_runs(&self, spans: &[Span], window: &RunWindow) -> StoreResult<Vec<HashRun>> {
        self.runs(spans, window, false).await
    }

    /// Returns the `queen.log_txns` rows that cover the newest dead-lettered messages of each offset range.
    pub async fn newest_dead_runs(&self, spans: &[Span], window: &RunWindow) -> StoreResult<Vec<HashRun>> {
        self.runs(spans, window, true).await
    }

    /// Returns the rows newest first within each partition. Duplicates are removed,
    /// because one row can cover several of the offset ranges or dead letters.
    async fn runs(&self, spans: &[Span], window: &RunWindow, only_dead: bool) -> StoreResult<Vec<HashRun>> {
        let mut runs: Vec<HashRun> = sqlx::query_as(sql_file!("hash_runs"))
            .bind(spans.iter().map(|span| span.partition.0).collect::<Vec<_>>())
            .bind(spans.iter().map(|span| span.first.0).collect::<Vec<_>>())
            .bind(spans.iter().map(|span| span.last.0).collect::<Vec<_>>())
            .bind(window.from)
            .bind(window.to)
            .bind(window.wanted)
            .bind(window.letters_max)
            .bind(only_dead)
            .fetch_all(&self.pool)
            .timed("listing messages")
            .await?;
        runs.sort_unstable_by_key(|run| (run.partition, std::cmp::Reverse(run.base)));
        runs.dedup_by_key(|run| (run.partition, run.base));
        Ok(runs)
    }

    /// The offsets within these ranges that any group has dead-lettered.
    pub async fn dead_offsets(
        &self,
        spans: &[(PartitionId, Offset, Offset)],
    ) -> StoreResult<Vec<(PartitionId, Offset)>> {
        let rows: Vec<(i64, i64)> = sqlx::query_as(
            "SELECT DISTINCT d.partition_id, d.log_offset \
             FROM unnest($1::bigint[], $2::bigint[], $3::bigint[]) AS u (id, first_offset, last_offset) \
             CROSS JOIN LATERAL (SELECT * FROM queen.dead_letters d WHERE d.partition_id = u.id \
               AND d.log_offset BETWEEN u.first_offset AND u.last_offset OFFSET 0) d",
        )
        .bind(spans.iter().map(|(id, ..)| id.0).collect::<Vec<_>>())
        .bind(spans.iter().map(|(_, first, _)| first.0).collect::<Vec<_>>())
        .bind(spans.iter().map(|(.., last)| last.0).collect::<Vec<_>>())
        .fetch_all(&self.pool)
        .timed("finding dead offsets")
        .await?;
        Ok(rows.into_iter().map(|(partition, offset)| (PartitionId(partition), Offset(offset))).collect())
    }

    /// The offsets within these ranges whose messages were removed.
    pub async fn removed_offsets(
        &self,
        spans: &[(PartitionId, Offset, Offset)],
    ) -> StoreResult<Vec<(PartitionId, Offset)>> {
        let rows: Vec<(i64, i64)> = sqlx::query_as(
            "SELECT u.id, r.log_offset FROM unnest($1::bigint[], $2::bigint[], $3::bigint[]) AS u (id, first_offset, last_offset) \
             CROSS JOIN LATERAL (SELECT log_offset FROM queen.group_replays WHERE partition_id = u.id \
               AND log_offset BETWEEN u.first_offset AND u.last_offset AND group_name = '' OFFSET 0) r",
        )
        .bind(spans.iter().map(|(id, ..)| id.0).collect::<Vec<_>>())
        .bind(spans.iter().map(|(_, first, _)| first.0).collect::<Vec<_>>())
        .bind(spans.iter().map(|(.., last)| last.0).collect::<Vec<_>>())
        .fetch_all(&self.pool)
        .timed("listing messages")
        .await?;
        Ok(rows.into_iter().map(|(partition, offset)| (PartitionId(partition), Offset(offset))).collect())
    }

    /// Reads the transaction id hashes stored in the `queen.log_txns` rows with these partitions and base offsets.
    pub async fn hashes_of_runs(
        &self,
        runs: &[(PartitionId, Offset)],
    ) -> StoreResult<Vec<(PartitionId, Offset, Vec<u8>)>> {
        let rows: Vec<(i64, i64, Vec<u8>)> = sqlx::query_as(
            "SELECT t.partition_id, t.base_offset, t.hashes FROM unnest($1::bigint[], $2::bigint[]) AS u (id, base) \
             CROSS JOIN LATERAL (SELECT * FROM queen.log_txns t WHERE t.partition_id = u.id AND t.base_offset = u.base LIMIT 1) t",
        )
        .bind(runs.iter().map(|(id, _)| id.0).collect::<Vec<_>>())
        .bind(runs.iter().map(|(_, base)| base.0).collect::<Vec<_>>())
        .fetch_all(&self.pool)
        .timed("reading transaction ids")
        .await?;
        Ok(rows.into_iter().map(|(id, base, hashes)| (PartitionId(id), Offset(base), hashes)).collect())
    }

    /// Searches up to `rows_max` rows of `queen.log_txns` for a transaction id hash, backwards from the offset `below`.
    /// Returns the rows that may contain the hash, and the offset at which to continue (`None` if no rows were left).
    pub async fn find_hash(
        &self,
        partition: PartitionId,
        hash: TransactionHash,
        below: i64,
        rows_max: i64,
    ) -> StoreResult<(Vec<(Offset, Vec<u8>)>, Option<i64>)> {
        let rows: Vec<(i64, Option<Vec<u8>>)> = sqlx::query_as(
            "SELECT t.base_offset, CASE WHEN position($2 IN t.hashes) > 0 THEN t.hashes END \
             FROM (SELECT base_offset, hashes FROM queen.log_txns WHERE partition_id = $1 AND base_offset < $3 \
                   ORDER BY base_offset DESC LIMIT $4) t ORDER BY t.base_offset DESC",
        )
        .bind(partition.0)
        .bind(hash.to_bytes().to_vec())
        .bind(below)
        .bind(rows_max)
        .fetch_all(&self.pool)
        .timed("finding a message")
        .await?;
        let end = rows.last().map(|(base, _)| *base);
        let hits = rows.into_iter().filter_map(|(base, hashes)| Some((Offset(base), hashes?))).collect();
        Ok((hits, end))
    }

    /// Lists one page of a partition's segments below the offset `below`, newest first. The page stays within
    /// `bytes_max`, but always includes its first segment.
    pub async fn segments_below(
        &self,
        partition: PartitionId,
        below: i64,
        limit: i64,
        bytes_max: usize,
    ) -> StoreResult<Vec<SegmentSummary>> {
        let mut segments: Vec<SegmentSummary> = sqlx::query_as(
            "SELECT base_offset, created_at, payload_bytes FROM queen.log_segments \
             WHERE partition_id = $1 AND base_offset < $2 ORDER BY base_offset DESC LIMIT $3",
        )
        .bind(partition.0)
        .bind(below)
        .bind(limit)
        .fetch_all(&self.pool)
        .timed("finding a message")
        .await?;
        let mut bytes = 0;
        let fitting = segments.iter().take_while(|segment| {
            bytes += segment.payload_bytes;
            bytes <= bytes_max
        });
        let count = fitting.count().max(1);
        segments.truncate(count);
        Ok(segments)
    }

    /// Looks up one partition of the tenant for a message listing.
    pub async fn listed_partition(
        &self,
        tenant: TenantId,
        partition: PartitionId,
    ) -> StoreResult<Option<ListedPartition>> {
        sqlx::query_as(
            "SELECT p.id, p.name, q.name AS queue_name, q.namespace, q.task, q.priority, p.last_write_at \
             FROM queen.log_partitions p JOIN queen.queues q ON q.id = ANY (ARRAY[p.queue_id]) \
             WHERE p.id = $1 AND (q.tenant = $2) IS TRUE",
        )
        .bind(partition.0)
        .bind(tenant.0)
        .fetch_optional(&self.pool)
        .timed("finding a message")
        .await
    }
}
