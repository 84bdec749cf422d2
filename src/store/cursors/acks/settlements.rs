//! The slow path of acks, in which the broker reads the cursor, decides the ack's outcome, and writes the cursor.
//!
//! One statement reads the cursor, the queue's options, and the hashed transaction ids of the messages that the ack can
//! refer to. That range of messages is called a *span*. A second statement updates the cursor, but only if the values
//! in [`Guard`] are unchanged. Otherwise the broker starts over. Each statement serves many cursors.
//!
//! No lock is held between the two statements. The update cannot take effect twice, so it can be repeated if its
//! response was lost.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use sqlx::Postgres;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::Query;
use uuid::Uuid;

use super::advances::OnLocked;
use super::last_errors::LastError;
use super::letters::{FiledLetter, bind_letters};
use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueId, TransactionHash};
use crate::store::Store;
use crate::store::catalog::queues::{Backoff, is_retry_limit_set};
use crate::store::error::{During, StoreError, StoreResult, Timed, corrupt};
use crate::store::messages::segments::Span;
use crate::store::statement::{PositionalRow, by_ordinal, compact, positional_row, sql_file, variant};

/// A row of `queen.log_txns`: the hashes of the transaction ids of consecutive messages, in offset order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashRow {
    /// The offset of the first message.
    pub base: Offset,
    /// The concatenated hashes, 16 bytes per message.
    pub packed: Vec<u8>,
}

impl HashRow {
    /// The offset of the row's last message.
    pub fn last(&self) -> Offset {
        Offset(self.base.0 + (self.packed.len() / TransactionHash::BYTES) as i64 - 1)
    }
}

/// The lease id that a client sent with an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PresentedLease {
    /// The ack has no lease id, so the lease is not checked.
    Absent,
    Id(LeaseId),
    /// The client sent text that is not a valid lease id, so it matches no lease.
    Foreign,
}

/// The lease that a cursor row names, which may have expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowLease {
    pub lease_id: LeaseId,
    /// Whether the lease was unexpired when it was read, by the database's clock.
    pub live: bool,
}

/// The state of a cursor, its partition and its queue, from which the broker decides the outcome of an ack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CursorRow {
    pub group: GroupId,
    pub queue: QueueId,
    /// The last completed offset.
    pub committed: Offset,
    /// The last offset that `lease` covers.
    pub batch_end: Option<Offset>,
    /// The current lease, or an expired one that has not been replaced yet.
    pub lease: Option<RowLease>,
    /// The number of `failed` acks that have counted against `retry_limit`.
    pub retry_count: i32,
    /// The highest offset that is known to have been delivered to the group. It is never below `committed`.
    pub delivered_to: Offset,
    /// Messages below this offset were deleted.
    pub log_start: Offset,
    /// The lowest offset whose transaction id hash is still stored.
    pub txns_start: Offset,
    /// The offset of the partition's newest message.
    pub last_offset: Offset,
    /// Whether the partition is not the default one.
    pub is_named: bool,
    pub retry_limit: i32,
    pub is_retry_limit_set: bool,
    pub retry_delay_ms: i32,
    pub retry_backoff: Backoff,
    /// The upper limit of the retry delay, or 0 for no limit.
    pub retry_delay_max_ms: i32,
    /// Whether a message that has used up its retries becomes a dead letter.
    pub dead_letters: bool,
    pub conflation: bool,
    /// Whether the queue is unordered. Only a lease from before that change may then move the cursor.
    pub is_unordered: bool,
}

impl CursorRow {
    /// Whether any consumer holds a live lease on the cursor.
    pub fn leased(&self) -> bool {
        self.lease.is_some_and(|lease| lease.live)
    }

    /// Whether an ack may change this cursor. An ack with a lease id must match the unexpired lease. An ack without a
    /// lease id is allowed on an ordered queue.
    pub fn admits(&self, claim: PresentedLease) -> bool {
        match claim {
            PresentedLease::Absent => !self.is_unordered,
            PresentedLease::Id(lease_id) => self.lease == Some(RowLease { lease_id, live: true }),
            PresentedLease::Foreign => false,
        }
    }

    /// Copies the values that decide an ack's outcome. The ack is written only if the row still has these values.
    pub fn guard(&self, partition: PartitionId) -> Guard {
        Guard {
            partition,
            group: self.group,
            committed: self.committed,
            batch_end: self.batch_end,
            lease: self.lease,
            retry_count: self.retry_count,
        }
    }
}

/// A cursor, and the hashed transaction ids of the messages that follow it. An ack uses the hashes to find the offsets
/// of the messages that it names.
#[derive(Clone, Debug)]
pub struct SpanRead {
    pub row: CursorRow,
    /// The first page of hashed transaction ids, starting at `from`. Empty if the ack's lease id did not match.
    pub hashes: Vec<HashRow>,
    /// The first offset that can be acknowledged.
    pub from: Offset,
    /// The last offset that `hashes` covers.
    pub read_to: Offset,
}

/// Identifies a cursor, and holds the values on which an ack's outcome was based. The write is skipped if any of them
/// has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Guard {
    pub partition: PartitionId,
    pub group: GroupId,
    pub committed: Offset,
    pub batch_end: Option<Offset>,
    pub lease: Option<RowLease>,
    pub retry_count: i32,
}

/// How an ack changes the time before which a failed message is not redelivered (`retryDelay`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotBefore {
    Keep,
    Clear,
    /// Allows the next delivery after this delay.
    After(Duration),
}

impl NotBefore {
    /// The SQL parameter: the delay in seconds, or `NULL` to keep the stored value.
    fn seconds(self) -> Option<f64> {
        match self {
            NotBefore::Keep => None,
            NotBefore::Clear => Some(0.0),
            NotBefore::After(delay) => Some(delay.as_secs_f64()),
        }
    }
}

/// The new values of a cursor row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CursorWrite {
    pub committed: Offset,
    /// The number of `failed` acks that have counted against the queue's retry limit.
    pub retry_count: i32,
    /// The retry count to record in a dead letter that is stored with this write.
    pub letter_retry_count: i32,
    /// Whether the write releases the lease.
    pub release: bool,
    pub not_before: NotBefore,
    /// Whether this delivery is left out of the attempts of the message after `committed`.
    pub is_next_unstarted: bool,
    /// The job that has failed without a retry limit.
    pub held: Option<Offset>,
}

/// Appends the seven arrays that follow the addresses among the parameters of `queen.write_cursors`.
pub(in crate::store) fn bind_writes<'q, 'w>(
    query: Query<'q, Postgres, PgArguments>,
    writes: impl Iterator<Item = (&'w CursorWrite, Option<&'w LastError>)> + Clone,
) -> Query<'q, Postgres, PgArguments> {
    let each = || writes.clone().map(|(write, _)| write);
    query
        .bind(each().map(|write| write.committed.0).collect::<Vec<_>>())
        .bind(each().map(|write| write.retry_count).collect::<Vec<_>>())
        .bind(each().map(|write| write.release).collect::<Vec<_>>())
        .bind(each().map(|write| write.not_before.seconds()).collect::<Vec<_>>())
        .bind(writes.clone().map(|(_, error)| error.map(LastError::pack)).collect::<Vec<_>>())
        .bind(each().map(|write| write.is_next_unstarted).collect::<Vec<_>>())
        .bind(each().map(|write| write.held.map(|offset| offset.0)).collect::<Vec<_>>())
}

/// Names a cursor to read. Its hashes are read only if the cursor admits `lease`.
#[derive(Clone, Debug)]
pub struct SpanRequest {
    pub partition: PartitionId,
    pub group: Arc<str>,
    pub lease: PresentedLease,
}

/// A compare-and-set of one cursor, with the dead letter to store if it succeeds.
#[derive(Debug)]
pub struct Settlement {
    pub guard: Guard,
    pub write: CursorWrite,
    pub letter: Option<FiledLetter>,
    pub error: Option<LastError>,
}

/// If a cursor has no lease, an ack's first query searches this many messages for the acked transaction ids.
pub const OPEN_PAGE_OFFSETS: i64 = 1024;
/// The maximum number of transaction id hashes that one query asks for. The query can return more, because it reads
/// whole rows of `queen.log_txns`.
pub const PAGE_OFFSETS_MAX: i64 = 16_384;

positional_row! {
    /// The columns of `read_span.sql`.
    struct SpanColumns {
        group_id: i32,
        queue_id: i32,
        committed: i64,
        batch_end: Option<i64>,
        worker_id: Option<Uuid>,
        live: bool,
        batch_retry_count: i32,
        log_start: i64,
        txns_start: i64,
        last_offset: i64,
        is_named: bool,
        retry_limit: i32,
        declared_retry_limit: Option<i32>,
        retry_delay: i32,
        retry_backoff: f64,
        retry_delay_max: i32,
        delivered_to: i64,
        dead_letters: bool,
        conflation: bool,
        is_unordered: bool,
        lo: i64,
        hi: i64,
        bases: Option<Vec<i64>>,
        hashes: Option<Vec<Vec<u8>>>,
    }
}

const READ_PAGES: &str = "SELECT u.ord, t.base_offset, t.hashes \
    FROM unnest($1::bigint[], $2::bigint[], $3::bigint[]) WITH ORDINALITY AS u (id, first, last, ord), \
    LATERAL (SELECT base_offset, hashes FROM queen.log_txns \
      WHERE partition_id = u.id AND base_offset <= u.last AND base_offset >= coalesce( \
        (SELECT max(f.base_offset) FROM queen.log_txns f WHERE f.partition_id = u.id AND f.base_offset <= u.first), u.first) \
      OFFSET 0) t";

fn settle_sql(waits: bool, has_letters: bool) -> &'static str {
    static VARIANTS: LazyLock<[[String; 2]; 2]> = LazyLock::new(|| {
        let sql = |waits, has_letters| {
            compact(&variant(include_str!("sql/settle.sql"), &[("waits", waits), ("has_letters", has_letters)]))
        };
        [false, true].map(|waits| [sql(waits, false), sql(waits, true)])
    });
    &VARIANTS[usize::from(waits)][usize::from(has_letters)]
}

impl Store {
    /// Reads each cursor, and the first page of hashed transaction ids of the messages after it. A result is `None` if
    /// the group has no cursor in the partition.
    pub async fn read_spans(&self, requests: &[SpanRequest]) -> StoreResult<Vec<Option<SpanRead>>> {
        let lease_id = |request: &SpanRequest| match request.lease {
            PresentedLease::Absent => None,
            PresentedLease::Id(id) => Some(id.0),
            PresentedLease::Foreign => Some(Uuid::nil()),
        };
        let rows = sqlx::query(sql_file!("read_span"))
            .bind(requests.iter().map(|request| request.partition.0).collect::<Vec<_>>())
            .bind(requests.iter().map(|request| &*request.group).collect::<Vec<_>>())
            .bind(requests.iter().map(lease_id).collect::<Vec<_>>())
            .fetch_all(&self.pool)
            .timed("reading a cursor")
            .await?;
        by_ordinal(rows, requests.len(), decode_span).during("reading a cursor")
    }

    /// Reads the hashed transaction ids of the messages in each range, in offset order.
    pub async fn read_hashes(&self, ranges: &[Span]) -> StoreResult<Vec<Vec<HashRow>>> {
        let rows: Vec<(i64, i64, Vec<u8>)> = sqlx::query_as(READ_PAGES)
            .bind(ranges.iter().map(|range| range.partition.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.first.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.last.0).collect::<Vec<_>>())
            .fetch_all(&self.pool)
            .timed("reading transaction ids")
            .await?;
        let mut pages: Vec<Vec<HashRow>> = vec![Vec::new(); ranges.len()];
        for (ordinal, base, packed) in rows {
            if let Some(page) = usize::try_from(ordinal - 1).ok().and_then(|nth| pages.get_mut(nth)) {
                page.push(HashRow { base: Offset(base), packed });
            }
        }
        pages.iter_mut().for_each(|page| page.sort_unstable_by_key(|row| row.base));
        Ok(pages)
    }

    /// Durably updates cursors after acks, and stores their dead letters. Returns for each whether it was written, which
    /// requires that the cursor still has the values in its guard.
    ///
    /// Use [`OnLocked::Wait`] only for a single cursor. Without it, the cursors of a moving tenant are skipped too.
    pub async fn settle(&self, rows: &[Arc<Settlement>], on_locked: OnLocked) -> StoreResult<Vec<bool>> {
        let letters: Vec<&FiledLetter> = rows.iter().filter_map(|row| row.letter.as_ref()).collect();
        let query = sqlx::query(settle_sql(on_locked == OnLocked::Wait, !letters.is_empty()))
            .bind(rows.iter().map(|row| row.guard.partition.0).collect::<Vec<_>>())
            .bind(rows.iter().map(|row| row.guard.group.0).collect::<Vec<_>>())
            .bind(rows.iter().map(|row| row.guard.committed.0).collect::<Vec<_>>())
            .bind(rows.iter().map(|row| row.guard.retry_count).collect::<Vec<_>>())
            .bind(rows.iter().map(|row| row.guard.batch_end.map(|end| end.0)).collect::<Vec<_>>())
            .bind(rows.iter().map(|row| row.guard.lease.map(|lease| lease.lease_id.0)).collect::<Vec<_>>())
            .bind(rows.iter().map(|row| row.guard.lease.is_some_and(|lease| lease.live)).collect::<Vec<_>>());
        let mut query = bind_writes(query, rows.iter().map(|row| (&row.write, row.error.as_ref())));
        if !letters.is_empty() {
            let ids: Vec<_> = rows.iter().map(|row| row.letter.as_ref().map(|filed| filed.letter.id)).collect();
            query = bind_letters(query.bind(ids), &letters);
        }
        let settled = query.fetch_all(&self.pool).timed("ack").await?;
        let settled = by_ordinal(settled, rows.len(), |_| Ok(())).during("ack")?;
        let filed = rows.iter().zip(&settled).filter(|(row, settled)| row.letter.is_some() && settled.is_some());
        metrics::counter!(crate::metrics::DEAD_LETTERS).increment(filed.count() as u64);
        Ok(settled.iter().map(Option::is_some).collect())
    }
}

/// Decodes a row that ends with the columns of `read_span.sql`.
pub(in crate::store) fn decode_span(row: &PgRow) -> Result<SpanRead, sqlx::Error> {
    let row = SpanColumns::decode_last(row)?;
    Ok(SpanRead {
        row: CursorRow {
            group: GroupId(row.group_id),
            queue: QueueId(row.queue_id),
            committed: Offset(row.committed),
            batch_end: row.batch_end.map(Offset),
            lease: row.worker_id.map(|lease_id| RowLease { lease_id: LeaseId(lease_id), live: row.live }),
            retry_count: row.batch_retry_count,
            delivered_to: Offset(row.delivered_to),
            log_start: Offset(row.log_start),
            txns_start: Offset(row.txns_start),
            last_offset: Offset(row.last_offset),
            is_named: row.is_named,
            retry_limit: row.retry_limit,
            is_retry_limit_set: is_retry_limit_set(row.retry_limit, row.declared_retry_limit),
            retry_delay_ms: row.retry_delay,
            retry_backoff: Backoff(row.retry_backoff),
            retry_delay_max_ms: row.retry_delay_max,
            dead_letters: row.dead_letters,
            conflation: row.conflation,
            is_unordered: row.is_unordered,
        },
        hashes: row
            .bases
            .unwrap_or_default()
            .into_iter()
            .zip(row.hashes.unwrap_or_default())
            .map(|(base, packed)| HashRow { base: Offset(base), packed })
            .collect(),
        from: Offset(row.lo),
        read_to: Offset(row.hi),
    })
}

/// Returns the error for a corrupt row of `queen.log_txns`, whose length is not a multiple of the 16-byte hash size.
pub fn torn_hashes(partition: PartitionId, base: Offset) -> StoreError {
    corrupt("log_txns", format!("length of the row {partition}/{base}"))
}
