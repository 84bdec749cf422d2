//! Reads the hashes of transaction ids for deduplication.
//!
//! Most of these queries run after the partitions are locked, so they see every earlier commit. An id is called *dated* if it
//! contains a timestamp that is close to its commit time, as a fresh UUIDv7 does.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::TryStreamExt;
use sqlx::postgres::PgRow;
use sqlx::{FromRow, PgExecutor, Row};

use crate::ids::{Offset, PartitionId, TransactionHash};
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed, corrupt};
use crate::store::messages::segments::{AppendTx, Span};
use crate::store::statement::sql_file;

/// A search reads at most this many offsets per statement, which bounds its duration and its memory.
const SEARCH_STEP: i64 = 1 << 18;

/// The hashed transaction ids of consecutive stored messages, in offset order.
#[derive(Clone, Debug)]
pub struct StoredHashes {
    pub partition: PartitionId,
    /// The offset of the first message.
    pub base_offset: Offset,
    /// The time since the messages were committed.
    pub age: Duration,
    pub hashes: Vec<TransactionHash>,
    /// Whether every transaction id embeds a timestamp that is close to the commit time, as a fresh UUIDv7 does.
    pub is_dated: bool,
}

/// Selects the stored transaction id hashes to read for deduplication, by offset range and commit time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashesSince {
    pub span: Span,
    /// The earliest commit time to read.
    pub since: DateTime<Utc>,
    /// An additional lower bound on the commit time. It applies only to rows whose transaction ids embed their creation
    /// time (UUIDv7).
    pub dated_since: DateTime<Utc>,
}

/// The rows that start in the span of a [`HashesSince`], and were committed recently enough.
#[derive(Clone, Debug)]
pub struct HashesRead {
    /// From the start of the first such row to the end of the last row that starts in or before the span.
    pub offsets: Range<Offset>,
    /// The commit time of the row before `offsets`, if there is one.
    pub earlier_at: Option<DateTime<Utc>>,
    /// In offset order, without the old dated rows.
    pub rows: Vec<StoredHashes>,
}

/// The offsets at which each hash was found.
pub type FoundHashes = HashMap<TransactionHash, Vec<Offset>>;

async fn read_spans(
    executor: impl PgExecutor<'_>,
    reads: &[HashesSince],
    only: Option<TransactionHash>,
) -> StoreResult<Vec<HashesRead>> {
    let of_span = |value: fn(&Span) -> i64| -> Vec<i64> { reads.iter().map(|read| value(&read.span)).collect() };
    let rows = sqlx::query(sql_file!("read_hashes"))
        .bind(of_span(|span| span.partition.0))
        .bind(of_span(|span| span.first.0))
        .bind(of_span(|span| span.last.0))
        .bind(reads.iter().map(|read| read.since).collect::<Vec<_>>())
        .bind(reads.iter().map(|read| read.dated_since).collect::<Vec<_>>())
        .bind(only.map(|hash| hash.to_bytes().to_vec()))
        .fetch_all(executor)
        .timed("deduplication probe")
        .await?;
    let mut found: BTreeMap<i64, HashesRead> = BTreeMap::new();
    for row in rows {
        let (nth, start, end, earlier_at, _, base): (i64, i64, i64, Option<DateTime<Utc>>, i64, Option<i64>) =
            FromRow::from_row(&row).during("deduplication probe")?;
        let read = found.entry(nth).or_insert(HashesRead {
            offsets: Offset(start)..Offset(end),
            earlier_at,
            rows: Vec::new(),
        });
        if base.is_some() {
            read.rows.push(stored_hashes_of(&row)?);
        }
    }
    found.values_mut().for_each(|read| read.rows.sort_unstable_by_key(|row| row.base_offset));
    Ok(found.into_values().collect())
}

/// Searches the newest of `rows`, adds the matches to `found`, and returns the rows that remain. PostgreSQL needs one pass
/// for each hash, so it filters the rows only for a single hash. For several, the broker does.
async fn search_step(
    executor: impl PgExecutor<'_>,
    rows: HashesSince,
    wanted: &foldhash::HashSet<TransactionHash>,
    found: &mut FoundHashes,
) -> StoreResult<Option<HashesSince>> {
    let only = wanted.iter().next().copied().filter(|_| wanted.len() == 1);
    let (mut step, mut rest) = (rows, rows);
    step.span.first = rows.span.first.max(Offset(rows.span.last.0 - SEARCH_STEP));
    rest.span.last = Offset(step.span.first.0 - 1);
    let Some(read) = read_spans(executor, &[step], only).await?.pop() else { return Ok(None) };
    for row in &read.rows {
        for (offset, hash) in (row.base_offset.0..).zip(&row.hashes).filter(|(_, hash)| wanted.contains(*hash)) {
            found.entry(*hash).or_default().push(Offset(offset));
        }
    }
    Ok((rest.span.first <= rest.span.last && read.earlier_at >= Some(rows.since)).then_some(rest))
}

impl Store {
    /// Searches `rows` for the `wanted` hashes, without a lock.
    pub async fn find_hashes(
        &self,
        rows: HashesSince,
        wanted: &foldhash::HashSet<TransactionHash>,
    ) -> StoreResult<FoundHashes> {
        let (mut found, mut rest) = (FoundHashes::new(), Some(rows));
        while let Some(rows) = rest {
            rest = search_step(&self.pool, rows, wanted, &mut found).await?;
        }
        Ok(found)
    }
}

impl AppendTx {
    /// Reads the recent transaction id hashes in the given offset ranges, and returns one result for each. It filters by
    /// commit time because hashes can be kept much longer than the deduplication window.
    pub async fn hashes_since(&mut self, reads: &[HashesSince]) -> StoreResult<Vec<HashesRead>> {
        read_spans(&mut *self.tx, reads, None).await
    }

    /// Searches `rows` for the `wanted` hashes.
    pub async fn find_hashes(
        &mut self,
        rows: HashesSince,
        wanted: &foldhash::HashSet<TransactionHash>,
    ) -> StoreResult<FoundHashes> {
        let (mut found, mut rest) = (FoundHashes::new(), Some(rows));
        while let Some(rows) = rest {
            rest = search_step(&mut *self.tx, rows, wanted, &mut found).await?;
        }
        Ok(found)
    }

    /// Searches for the `wanted` hashes among stored transaction ids that embed their creation time (UUIDv7). Each of
    /// `reads` gives an offset range and an inclusive range of commit times. Returns the rows that contain a match.
    pub async fn dated_between(
        &mut self,
        reads: &[(Span, DateTime<Utc>, DateTime<Utc>)],
        wanted: &HashSet<TransactionHash>,
    ) -> StoreResult<Vec<StoredHashes>> {
        let of_span = |value: fn(&Span) -> i64| -> Vec<i64> { reads.iter().map(|(span, ..)| value(span)).collect() };
        let query = sqlx::query(sql_file!("read_dated_hashes"))
            .bind(of_span(|span| span.partition.0))
            .bind(of_span(|span| span.first.0))
            .bind(of_span(|span| span.last.0))
            .bind(reads.iter().map(|(_, since, _)| *since).collect::<Vec<_>>())
            // The statement's upper bound is exclusive, so add the smallest step of a timestamp.
            .bind(reads.iter().map(|(.., until)| *until + TimeDelta::microseconds(1)).collect::<Vec<_>>());
        let mut found = Vec::new();
        let read = async {
            let mut rows = query.fetch(&mut *self.tx);
            while let Some(row) = rows.try_next().await? {
                let packed: &[u8] = row.try_get("hashes")?;
                let hashes = TransactionHash::unpack(packed);
                if hashes.is_none_or(|mut hashes| hashes.any(|hash| wanted.contains(&hash))) {
                    found.push(row);
                }
            }
            Ok::<_, sqlx::Error>(())
        };
        read.timed("deduplication probe").await?;
        found.iter().map(stored_hashes_of).collect()
    }

    /// Returns the expired rows that overlap `span`, as far as retention has kept them for a spool.
    pub async fn spool_hashes_in(&mut self, span: Span) -> StoreResult<Vec<StoredHashes>> {
        let rows = sqlx::query(
            "SELECT partition_id, base_offset, hashes, false AS dated, extract(epoch FROM clock_timestamp() - created_at)::float8 AS age \
             FROM queen.spool_hashes WHERE partition_id = $1 AND base_offset BETWEEN coalesce((SELECT base_offset FROM queen.spool_hashes \
               WHERE partition_id = $1 AND base_offset <= $2 ORDER BY base_offset DESC LIMIT 1), $2) AND $3",
        )
        .bind(span.partition.0)
        .bind(span.first.0)
        .bind(span.last.0)
        .fetch_all(&mut *self.tx)
        .timed("deduplication probe")
        .await?;
        rows.iter().map(stored_hashes_of).collect()
    }

    /// Returns, for each partition, the offset below which both the messages and their hashes are deleted.
    pub async fn forgotten_below(&mut self, partitions: &[PartitionId]) -> StoreResult<Vec<Offset>> {
        let sql = "SELECT coalesce((SELECT least(log_start, txns_start, (SELECT k.base_offset FROM queen.spool_hashes k \
               WHERE k.partition_id = u.partition_id ORDER BY k.base_offset LIMIT 1)) FROM queen.partition_by_id(u.partition_id)), 0) \
             FROM unnest($1::bigint[]) WITH ORDINALITY AS u (partition_id, nth) ORDER BY u.nth";
        let ids: Vec<i64> = partitions.iter().map(|id| id.0).collect();
        let starts: Vec<i64> =
            sqlx::query_scalar(sql).bind(ids).fetch_all(&mut *self.tx).timed("deduplication probe").await?;
        Ok(starts.into_iter().map(Offset).collect())
    }

    /// Returns the shift (`shared.rs`) of each row that has one, and whose messages retention has deleted.
    pub async fn shifts_of_deleted(&mut self, rows: &[StoredHashes]) -> StoreResult<Vec<Option<i64>>> {
        sqlx::query_scalar(
            "SELECT CASE WHEN u.base < (SELECT p.log_start FROM queen.log_partitions p WHERE p.id = u.id) THEN coalesce( \
               (SELECT t.shifted_by FROM queen.log_txns t WHERE t.partition_id = u.id AND t.base_offset = u.base), \
               (SELECT k.shifted_by FROM queen.spool_hashes k WHERE k.partition_id = u.id AND k.base_offset = u.base))::bigint END \
             FROM unnest($1::bigint[], $2::bigint[]) WITH ORDINALITY AS u (id, base, nth) ORDER BY u.nth",
        )
        .bind(rows.iter().map(|row| row.partition.0).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.base_offset.0).collect::<Vec<_>>())
        .fetch_all(&mut *self.tx)
        .timed("deduplication probe")
        .await
    }

    /// For each (partition, offset, maximum age), reads the row of transaction id hashes that covers the offset. A row
    /// that is older than its maximum age is omitted.
    pub async fn hashes_at(&mut self, positions: &[(PartitionId, Offset, Duration)]) -> StoreResult<Vec<StoredHashes>> {
        let ids: Vec<i64> = positions.iter().map(|(id, ..)| id.0).collect();
        let offsets: Vec<i64> = positions.iter().map(|(_, at, _)| at.0).collect();
        let windows: Vec<f64> = positions.iter().map(|(.., back)| back.as_secs_f64()).collect();
        let rows = sqlx::query(
            "SELECT DISTINCT ON (t.partition_id, t.base_offset) t.partition_id, t.base_offset, t.hashes, t.dated, \
               extract(epoch FROM clock_timestamp() - t.created_at)::float8 AS age \
             FROM unnest($1::bigint[], $2::bigint[], $3::float8[]) AS u (partition_id, at_offset, back) \
             CROSS JOIN LATERAL ( \
               SELECT * FROM queen.log_txns t \
               WHERE t.partition_id = u.partition_id AND t.base_offset <= u.at_offset \
               ORDER BY t.base_offset DESC LIMIT 1) t \
             WHERE t.created_at >= clock_timestamp() - make_interval(secs => u.back) \
             ORDER BY t.partition_id, t.base_offset",
        )
        .bind(ids)
        .bind(offsets)
        .bind(windows)
        .fetch_all(&mut *self.tx)
        .timed("deduplication probe")
        .await?;
        rows.iter().map(stored_hashes_of).collect()
    }
}

fn stored_hashes_of(row: &PgRow) -> StoreResult<StoredHashes> {
    let packed: &[u8] = row.try_get("hashes").during("deduplication probe")?;
    let hashes = TransactionHash::unpack(packed)
        .ok_or_else(|| corrupt("log_txns", "the length of the hash column is not a multiple of 16 bytes"))?
        .collect();
    let age: f64 = row.try_get("age").during("deduplication probe")?;
    Ok(StoredHashes {
        partition: PartitionId(row.try_get("partition_id").during("deduplication probe")?),
        base_offset: Offset(row.try_get("base_offset").during("deduplication probe")?),
        age: Duration::try_from_secs_f64(age).unwrap_or_default(),
        hashes,
        is_dated: row.try_get("dated").during("deduplication probe")?,
    })
}
