//! Segments and their hashes: appended by pushes, read by pops.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use chrono::{DateTime, SubsecRound, TimeDelta, Utc};
use sqlx::Row;
use sqlx::postgres::PgRow;
use uuid::Uuid;

use crate::ids::{MadeAt, Offset, PartitionId, TenantId, TransactionHash};
use crate::store::catalog::queues::corrupt;
use crate::store::error::{During, StoreError, StoreResult, Timed};
use crate::store::messages::partitions::{self, LockedPartition, LockedRow, NewPartition, PartitionKey, made_at};
use crate::store::retention::age_lists;
use crate::store::{Store, Transaction};

/// A segment about to be stored. Its offsets are allocated: the partition is locked by the same transaction.
#[derive(Clone, Debug)]
pub struct NewSegment {
    /// The partition.
    pub partition: PartitionId,
    /// Offset of its first message.
    pub base_offset: Offset,
    /// Transaction hashes in offset order; their number is the number of messages.
    pub hashes: Vec<TransactionHash>,
    /// When their transaction ids say that they were made.
    pub made: MadeAt,
    /// Id of its last message.
    pub last_id: Uuid,
    /// Whether its commit time must be in a later millisecond than that of the message before it.
    pub needs_later_millisecond: bool,
    /// The frames before sealing, for whoever keeps the newest segments in memory.
    pub body: Bytes,
    /// The sealed frames.
    pub frames: Vec<u8>,
}

/// A segment by its partition and the offset of its first message.
pub type SegmentKey = (PartitionId, Offset);

/// A stored segment.
#[derive(Clone, Debug)]
pub struct SegmentRow {
    /// The partition.
    pub partition: PartitionId,
    /// Offset of its first message.
    pub base_offset: Offset,
    /// Messages in it.
    pub message_count: usize,
    /// Commit time, stamped under the partition lock.
    pub created_at: DateTime<Utc>,
    /// Payload bytes, and those of ids and whatever else is in the frames: there may be more of them.
    pub payload_bytes: usize,
    /// The sealed frames; empty if they were left out.
    pub frames: Vec<u8>,
}

/// A part of one partition to read, both ends inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The partition.
    pub partition: PartitionId,
    /// First wanted offset.
    pub first: Offset,
    /// Last wanted offset.
    pub last: Offset,
}

/// The spans of one reader.
#[derive(Clone, Copy, Debug)]
pub struct Reading<'a> {
    /// In the order in which they are wanted.
    pub spans: &'a [Span],
    /// Payload bytes that may come at once. Segments behind come without their frames.
    pub bytes_max: usize,
}

/// The transaction of one flush that stores messages. Dropping it rolls everything back.
#[derive(Debug)]
pub struct AppendTx {
    pub(in crate::store) tx: Transaction,
    pub(in crate::store) xid: Option<u64>,
    /// [`Store::has_old_versions`] when the transaction began.
    pub(in crate::store) has_old_versions: bool,
    /// See [`AppendTx::lock_names`].
    pub(in crate::store) skipped_tenants: Vec<TenantId>,
    opening: Opening,
    /// Locked partitions that retention does not know of: they hold no segment, or no hashes.
    unlisted: Vec<i64>,
    /// The rows of the locked partitions.
    rows: HashMap<PartitionId, LockedRow>,
    /// Partitions that are made when messages are stored in them.
    new: BTreeMap<PartitionKey, PartitionId>,
}

/// How an [`AppendTx`] begins, and what its statements are called in errors and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opening {
    begin: &'static str,
    commit: &'static str,
    rollback: &'static str,
    /// Longest wait for a row lock, if shorter than the statement timeout.
    lock_timeout: Option<&'static str>,
    /// How long the server bears silence between two statements, if longer than usual.
    idle_timeout: Option<&'static str>,
}

impl Opening {
    /// Of a push flush.
    pub const PUSH: Opening = Opening {
        begin: "begin of push",
        commit: "commit of push",
        rollback: "rollback of push",
        lock_timeout: None,
        idle_timeout: None,
    };
    /// Of a transaction flush.
    pub const TRANSACTION: Opening = Opening {
        begin: "begin of transaction",
        commit: "commit of transaction",
        rollback: "rollback of transaction",
        lock_timeout: None,
        idle_timeout: None,
    };

    /// For whom others are not to wait if somebody holds a row.
    pub fn impatient(self) -> Opening {
        Opening { lock_timeout: Some("1s"), ..self }
    }

    /// For a transaction in which the broker may work for several seconds between two statements.
    pub fn slow(self) -> Opening {
        Opening { idle_timeout: Some("30s"), ..self }
    }

    /// How to begin again after `error`. A session that the server has ended for its silence may belong to a broker that was
    /// paused, or to one that had so much to compress: that one would never come to an end. If somebody held a row for a whole
    /// statement timeout, whoever needs it must not keep the others as long again.
    pub fn after(self, error: &StoreError) -> Opening {
        match error {
            StoreError::Closed { .. } => self.slow(),
            error if error.is_timeout() => self.impatient(),
            _ => self,
        }
    }
}

impl Store {
    /// Opens the transaction of one flush.
    pub async fn begin_append(&self, opening: Opening) -> StoreResult<AppendTx> {
        let mut tx = self.pool.begin().timed(opening.begin).await?;
        let settings =
            [("lock_timeout", opening.lock_timeout), ("idle_in_transaction_session_timeout", opening.idle_timeout)];
        for (name, value) in settings.into_iter().filter_map(|(name, value)| Some((name, value?))) {
            sqlx::query("SELECT set_config($1, $2, true)")
                .bind(name)
                .bind(value)
                .execute(&mut *tx)
                .timed(opening.begin)
                .await?;
        }
        Ok(AppendTx {
            tx,
            xid: None,
            has_old_versions: self.has_old_versions(),
            skipped_tenants: Vec::new(),
            opening,
            unlisted: Vec::new(),
            rows: HashMap::new(),
            new: BTreeMap::new(),
        })
    }

    /// The segments that cover each span of every reader, by offset.
    pub async fn read_segments(&self, readings: &[Reading<'_>]) -> StoreResult<Vec<Vec<SegmentRow>>> {
        read_segments(&self.pool, readings).await
    }

    /// The frames of these segments, as far as they are still there.
    pub async fn read_frames(&self, segments: &[SegmentKey]) -> StoreResult<HashMap<SegmentKey, Vec<u8>>> {
        read_frames(&self.pool, segments).await
    }
}

/// The commit time of a segment `n`.
macro_rules! commit_time {
    () => {
        "CASE WHEN n.made THEN n.floor ELSE greatest(statement_timestamp(), n.floor) END + n.lead_ms * interval '1 millisecond'"
    };
}

impl AppendTx {
    /// For what other modules of the store do in the same flush.
    pub(in crate::store) fn connection(&mut self) -> &mut Transaction {
        &mut self.tx
    }

    /// Locks the partitions of these keys that exist, in id order.
    pub async fn lock_partitions(&mut self, keys: &[PartitionKey]) -> StoreResult<Vec<LockedPartition>> {
        let locked = partitions::lock(&mut self.tx, keys).await?;
        let keep = |(partition, row): (LockedPartition, LockedRow)| {
            self.unlisted.extend((!partition.is_listed).then_some(partition.id.0));
            self.rows.insert(partition.id, row);
            partition
        };
        Ok(locked.into_iter().map(keep).collect())
    }

    /// Allots keys to partitions that do not exist: the first messages stored in one make it. `None`: a queue is gone, or
    /// just being deleted or configured.
    pub async fn allot_partitions(&mut self, keys: &[PartitionKey]) -> StoreResult<Option<Vec<LockedPartition>>> {
        let new = partitions::allot(&mut self.tx, keys).await?;
        self.new.extend(new.iter().flatten().map(|p| (p.key.clone(), p.id)));
        Ok(new)
    }

    /// Makes the new partitions that get segments. Returns the commit time of the first segment of each.
    async fn make_partitions(
        &mut self,
        segments: &[NewSegment],
        leads: &[i32],
    ) -> StoreResult<HashMap<PartitionId, DateTime<Utc>>> {
        if self.new.is_empty() {
            return Ok(HashMap::new());
        }
        // Later segments of a partition replace earlier ones.
        let end = |(s, lead): (&NewSegment, &i32)| (s.partition, (s.base_offset.0 + s.hashes.len() as i64 - 1, *lead));
        let ends: HashMap<PartitionId, (i64, i32)> = segments.iter().zip(leads).map(end).collect();
        let rows: Vec<NewPartition> = std::mem::take(&mut self.new)
            .into_iter()
            .filter_map(|(key, id)| {
                ends.get(&id).map(|&(last_offset, lead_ms)| NewPartition { id: id.0, key, last_offset, lead_ms })
            })
            .collect();
        let made = partitions::make(&mut self.tx, &rows).await?;
        Ok(made.into_iter().map(|(id, at)| (PartitionId(id), at)).collect())
    }

    /// The segments that cover these places, in their order; `None` where one is gone. As many as come in one read, one at least.
    pub async fn segments_at(&mut self, places: &[SegmentKey]) -> StoreResult<Vec<Option<SegmentRow>>> {
        const BYTES_MAX: usize = 4 << 20;
        let span = |(partition, at): &SegmentKey| Span { partition: *partition, first: *at, last: *at };
        let spans: Vec<Span> = places.iter().map(span).collect();
        let mut read = read_segments(&mut *self.tx, &[Reading { spans: &spans, bytes_max: BYTES_MAX }]).await?;
        let left_out = read.iter().position(|segments| segments.iter().any(|segment| segment.frames.is_empty()));
        read.truncate(left_out.unwrap_or(read.len()));
        if let (true, Some(first)) = (read.is_empty(), spans.get(..1)) {
            // It is larger than that.
            read = read_segments(&mut *self.tx, &[Reading { spans: first, bytes_max: usize::MAX }]).await?;
        }
        Ok(read.into_iter().map(|mut segments| segments.pop()).collect())
    }

    /// Stores the segments and their hashes, and advances the partition rows. The segments of one partition must be adjacent and in
    /// offset order. Returns the commit time of each segment.
    ///
    /// The commit time is taken under the partition lock and is never before that of the partition's previous segment (I7):
    /// `statement_timestamp()` is one instant for the whole statement, which starts after the locks were granted. All segments of a
    /// partition get the same time, except where one needs a later millisecond.
    ///
    /// New partitions are created first, and partitions that were empty are registered for retention.
    /// [`StoreError::Overtaken`] means that another transaction created one of the new partitions.
    pub async fn insert_segments(&mut self, segments: &[NewSegment]) -> StoreResult<Vec<DateTime<Utc>>> {
        let ids: Vec<i64> = segments.iter().map(|s| s.partition.0).collect();
        let by_partition = || segments.chunk_by(|one, next| one.partition == next.partition);
        let leads: Vec<i32> = by_partition().flat_map(leads_ms).collect();
        let created = self.make_partitions(segments, &leads).await?;
        self.list_for_retention(&ids).await?;
        let bases: Vec<i64> = segments.iter().map(|s| s.base_offset.0).collect();
        let counts: Vec<i32> = segments.iter().map(|s| s.hashes.len() as i32).collect();
        let bytes: Vec<i32> = segments.iter().map(|s| i32::try_from(s.body.len()).unwrap_or(i32::MAX)).collect();
        let hashes: Vec<Vec<u8>> = segments.iter().map(|s| pack_hashes(&s.hashes)).collect();
        let dated: Vec<_> = segments.iter().map(|s| s.made.span()).collect();
        let frames: Vec<&[u8]> = segments.iter().map(|s| s.frames.as_slice()).collect();
        let made: Vec<bool> = segments.iter().map(|s| created.contains_key(&s.partition)).collect();
        // A floor is the exact commit time of a new partition, and the earliest allowed commit time of an existing one.
        let (mut floors, mut places) = (Vec::with_capacity(segments.len()), Vec::with_capacity(segments.len()));
        for of_partition in by_partition() {
            let Some((first, rest)) = of_partition.split_first() else { continue };
            let row = self.rows.get(&first.partition);
            let floor = match (created.get(&first.partition), row) {
                (Some(at), _) => *at,
                (None, Some(row)) if first.needs_later_millisecond => next_millisecond(row.last_write_at),
                (None, Some(row)) => row.last_write_at,
                (None, None) => return Err(corrupt("log_partitions", format!("{} is not locked", first.partition))),
            };
            floors.extend(of_partition.iter().map(|_| floor));
            // Only the last segment of a partition updates its row.
            places.extend(rest.iter().map(|_| None).chain([row.map(|row| row.place.as_str())]));
        }
        let existing = places.iter().flatten().count();
        // Whole rows are found by their place: the lock statement has read them, and nobody can have moved them since.
        let (moved, now, xid): (i64, DateTime<Utc>, String) = sqlx::query_as(concat!(
            "WITH segments AS ( \
               INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames) \
               SELECT id, base, ", commit_time!(), ", count, bytes, frames \
               FROM (SELECT unnest($1::bigint[]), unnest($2::bigint[]), unnest($3::int[]), unnest($4::int[]), unnest($6::bytea[]), \
                 unnest($7::boolean[]), unnest($8::timestamptz[]), unnest($13::int[])) \
                 AS n (id, base, count, bytes, frames, made, floor, lead_ms)), \
             txns AS ( \
               INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated) \
               SELECT id, base, at, hashes, dated_from IS NOT NULL AND at BETWEEN dated_from AND dated_until \
               FROM (SELECT unnest($1), unnest($2), unnest($5::bytea[]), unnest($7), unnest($8), unnest($13), unnest($11::timestamptz[]), \
                   unnest($12::timestamptz[])) AS n (id, base, hashes, made, floor, lead_ms, dated_from, dated_until), \
                 LATERAL (SELECT ", commit_time!(), ") AS t (at)), \
             moved AS ( \
               UPDATE queen.log_partitions p SET last_offset = n.last_offset, last_id = n.last_id, \
                 last_write_at = ", commit_time!(), ", created_at = ", made_at!(), " \
               FROM (SELECT unnest($9::text[])::tid, unnest($2) + unnest($3) - 1, unnest($10::uuid[]), false, unnest($8), unnest($13)) \
                 AS n (place, last_offset, last_id, made, floor, lead_ms) \
               WHERE p.ctid = n.place AND p.last_offset < n.last_offset RETURNING 1) \
             SELECT count(*), statement_timestamp(), pg_current_xact_id()::text FROM moved",
        ))
        .bind(&ids)
        .bind(bases)
        .bind(counts)
        .bind(bytes)
        .bind(hashes)
        .bind(frames)
        .bind(&made)
        .bind(&floors)
        .bind(places)
        .bind(segments.iter().map(|s| s.last_id).collect::<Vec<_>>())
        .bind(dated.iter().map(|span| span.map(|(from, _)| from)).collect::<Vec<_>>())
        .bind(dated.iter().map(|span| span.map(|(_, until)| until)).collect::<Vec<_>>())
        .bind(&leads)
        .fetch_one(&mut *self.tx)
        .timed("storing segments")
        .await?;
        self.xid = xid.parse().ok();
        if moved != existing as i64 {
            return Err(corrupt("log_partitions", format!("{moved} of {existing} partition rows were updated")));
        }
        let firsts = floors.into_iter().zip(made).map(|(floor, is_new)| if is_new { floor } else { floor.max(now) });
        Ok(firsts.zip(leads).map(|(first, lead)| first + TimeDelta::milliseconds(lead.into())).collect())
    }

    /// Enters the partitions that were empty where retention looks for its work. A statement of its own: most flushes
    /// find no such partition, and pay nothing.
    async fn list_for_retention(&mut self, ids: &[i64]) -> StoreResult<()> {
        self.unlisted.retain(|id| ids.contains(id));
        if self.unlisted.is_empty() {
            return Ok(());
        }
        age_lists::list_empty(&mut self.tx, &std::mem::take(&mut self.unlisted)).await
    }

    /// Makes the flush durable.
    pub async fn commit(self) -> StoreResult<()> {
        self.tx.commit().timed(self.opening.commit).await
    }

    /// Gives the flush up.
    pub async fn rollback(self) -> StoreResult<()> {
        self.tx.rollback().timed(self.opening.rollback).await
    }
}

/// For each segment of one partition, how many milliseconds its commit time is after that of the first.
fn leads_ms(segments: &[NewSegment]) -> impl Iterator<Item = i32> {
    segments.iter().enumerate().scan(0, |lead, (nth, segment)| {
        *lead += i32::from(nth > 0 && segment.needs_later_millisecond);
        Some(*lead)
    })
}

/// The start of the millisecond that follows `at`.
pub fn next_millisecond(at: DateTime<Utc>) -> DateTime<Utc> {
    at.trunc_subsecs(3) + TimeDelta::milliseconds(1)
}

pub(super) fn pack_hashes(hashes: &[TransactionHash]) -> Vec<u8> {
    hashes.iter().flat_map(|hash| hash.to_bytes()).collect()
}

/// See [`Store::read_segments`]; also run inside transactions that read what they settle.
pub(in crate::store) async fn read_segments<'e>(
    executor: impl sqlx::PgExecutor<'e>,
    readings: &[Reading<'_>],
) -> StoreResult<Vec<Vec<SegmentRow>>> {
    let spans = || readings.iter().flat_map(|reading| reading.spans);
    let of_reading = |value: fn(usize, &Reading<'_>) -> i64| -> Vec<i64> {
        let values = readings.iter().enumerate();
        values.flat_map(|(nth, reading)| std::iter::repeat_n(value(nth, reading), reading.spans.len())).collect()
    };
    // The window sums sizes before a frame is fetched from its TOAST table: what is left out costs nothing.
    let rows = sqlx::query(
        "SELECT u.ord, s.partition_id, s.base_offset, s.message_count, s.created_at, s.payload_bytes, \
           CASE WHEN sum(s.payload_bytes) OVER (PARTITION BY u.reading ORDER BY u.ord, s.base_offset) <= u.bytes_max \
             THEN s.frames END AS frames \
         FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bigint[], $5::bigint[]) WITH ORDINALITY \
           AS u (partition_id, first_offset, last_offset, reading, bytes_max, ord) \
         CROSS JOIN LATERAL ( \
           SELECT * FROM queen.log_segments s \
           WHERE s.partition_id = u.partition_id AND s.base_offset <= u.last_offset \
             AND s.base_offset >= coalesce(( \
               SELECT h.base_offset FROM queen.log_segments h \
               WHERE h.partition_id = u.partition_id AND h.base_offset <= u.first_offset \
               ORDER BY h.base_offset DESC LIMIT 1), u.first_offset)) s \
         WHERE s.base_offset + s.message_count > u.first_offset \
         ORDER BY u.reading, u.ord, s.base_offset",
    )
    .bind(spans().map(|span| span.partition.0).collect::<Vec<_>>())
    .bind(spans().map(|span| span.first.0).collect::<Vec<_>>())
    .bind(spans().map(|span| span.last.0).collect::<Vec<_>>())
    .bind(of_reading(|nth, _| nth as i64))
    .bind(of_reading(|_, reading| i64::try_from(reading.bytes_max).unwrap_or(i64::MAX)))
    .fetch_all(executor)
    .timed("reading segments")
    .await?;
    let mut segments: Vec<Vec<SegmentRow>> = spans().map(|_| Vec::new()).collect();
    for row in &rows {
        let (ord, segment) = segment_of(row).during("reading segments")?;
        if let Some(of_span) = usize::try_from(ord - 1).ok().and_then(|nth| segments.get_mut(nth)) {
            of_span.push(segment);
        }
    }
    Ok(segments)
}

/// See [`Store::read_frames`].
pub(in crate::store) async fn read_frames<'e>(
    executor: impl sqlx::PgExecutor<'e>,
    segments: &[SegmentKey],
) -> StoreResult<HashMap<SegmentKey, Vec<u8>>> {
    let rows: Vec<(i64, i64, Vec<u8>)> = sqlx::query_as(
        "SELECT s.partition_id, s.base_offset, s.frames FROM unnest($1::bigint[], $2::bigint[]) AS u (id, base) \
         CROSS JOIN LATERAL ( \
           SELECT * FROM queen.log_segments s WHERE s.partition_id = u.id AND s.base_offset = u.base LIMIT 1) s",
    )
    .bind(segments.iter().map(|(partition, _)| partition.0).collect::<Vec<_>>())
    .bind(segments.iter().map(|(_, base)| base.0).collect::<Vec<_>>())
    .fetch_all(executor)
    .timed("reading segments")
    .await?;
    Ok(rows.into_iter().map(|(partition, base, frames)| ((PartitionId(partition), Offset(base)), frames)).collect())
}

fn segment_of(row: &PgRow) -> Result<(i64, SegmentRow), sqlx::Error> {
    let count: i32 = row.try_get("message_count")?;
    let segment = SegmentRow {
        partition: PartitionId(row.try_get("partition_id")?),
        base_offset: Offset(row.try_get("base_offset")?),
        message_count: usize::try_from(count).unwrap_or(0),
        created_at: row.try_get("created_at")?,
        payload_bytes: usize::try_from(row.try_get::<i32, _>("payload_bytes")?).unwrap_or(0),
        frames: row.try_get::<Option<_>, _>("frames")?.unwrap_or_default(),
    };
    Ok((row.try_get("ord")?, segment))
}
