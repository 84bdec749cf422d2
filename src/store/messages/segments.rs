//! Writes and reads segments. [`AppendTx`] is the transaction in which a push locks its partitions and stores messages.
//! Other modules add their own writes to that transaction.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use chrono::{DateTime, SubsecRound, TimeDelta, Utc};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Row, SqlSafeStr};
use uuid::Uuid;

use crate::ids::{IdTimestamps, Offset, PartitionId, TenantId, TransactionHash};
use crate::store::error::{During, StoreError, StoreResult, Timed, corrupt};
use crate::store::messages::partitions::{self, LockedPartition, LockedRow, NewPartition, PartitionKey};
use crate::store::statement::{positional_row, sql_file};
use crate::store::{Store, Transaction};

/// The size of one read of segments while partitions are locked.
const LOCKED_READ_BYTES: usize = 4 << 20;

/// A segment that is about to be stored. Its offsets were assigned while this transaction held the partition's lock.
#[derive(Clone, Debug)]
pub struct NewSegment {
    pub partition: PartitionId,
    /// The offset of the segment's first message.
    pub base_offset: Offset,
    /// The hash of each message's transaction id, in offset order.
    pub hashes: Vec<TransactionHash>,
    /// The range of the timestamps in the segment's UUIDv7 transaction ids.
    pub id_times: IdTimestamps,
    pub last_id: Uuid,
    /// Whether the segment's commit time must be in a later millisecond than that of the preceding message.
    pub needs_later_millisecond: bool,
    /// The encoded messages before compression, for the in-memory cache of recent segments.
    pub body: Bytes,
    /// The encoded messages as they are written to the database.
    pub frames: Vec<u8>,
}

/// Identifies a segment by its partition and the offset of its first message.
pub type SegmentKey = (PartitionId, Offset);

#[derive(Clone, Debug)]
pub struct SegmentRow {
    pub partition: PartitionId,
    /// The offset of the segment's first message.
    pub base_offset: Offset,
    pub message_count: usize,
    /// The commit time, which was taken under the partition's lock.
    pub created_at: DateTime<Utc>,
    /// The size of the encoded messages before compression, including their ids and other metadata.
    pub payload_bytes: usize,
    /// The encoded messages as stored. Empty if the read left them out to stay within its byte limit.
    pub frames: Vec<u8>,
}

/// A range of offsets in one partition. Both ends are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub partition: PartitionId,
    pub first: Offset,
    pub last: Offset,
}

/// The offset ranges that one caller wants to read, and the most bytes that it accepts.
#[derive(Clone, Copy, Debug)]
pub struct SegmentRequest<'a> {
    /// The offset ranges to read. Earlier ranges are served first if not all fit into `bytes_max`.
    pub spans: &'a [Span],
    /// The maximum payload bytes to fetch. For segments beyond this limit, only the metadata is returned.
    pub bytes_max: usize,
}

/// A database transaction that locks partitions and stores messages in them. Dropping it rolls everything back.
#[derive(Debug)]
pub struct AppendTx {
    pub(in crate::store) tx: Transaction,
    pub(in crate::store) xid: Option<u64>,
    pub(in crate::store) has_old_versions: bool,
    pub(in crate::store) skipped_tenants: Vec<TenantId>,
    opening: AppendTxOptions,
    /// The locked partitions that currently hold no segments or no hashes. Storing messages in one of them must also
    /// register it for retention.
    unlisted: Vec<i64>,
    rows: HashMap<PartitionId, LockedRow>,
    /// Partitions that will be created if this transaction stores messages in them, with their initial offsets.
    new: BTreeMap<PartitionKey, (PartitionId, Offset)>,
    with_staged: HashSet<PartitionKey>,
}

/// The timeouts of an [`AppendTx`], and the names of its statements in errors and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendTxOptions {
    begin: &'static str,
    commit: &'static str,
    rollback: &'static str,
    /// The longest wait for a row lock, if it should be shorter than the statement timeout.
    lock_timeout: Option<&'static str>,
    /// How long the session may be idle between two statements, if that should be longer than the default.
    idle_timeout: Option<&'static str>,
    checks_staged: bool,
}

impl AppendTxOptions {
    pub const PUSH: AppendTxOptions = AppendTxOptions {
        begin: "begin of push",
        commit: "commit of push",
        rollback: "rollback of push",
        lock_timeout: None,
        idle_timeout: None,
        checks_staged: false,
    };
    pub const TRANSACTION: AppendTxOptions = AppendTxOptions {
        begin: "begin of transaction",
        commit: "commit of transaction",
        rollback: "rollback of transaction",
        lock_timeout: None,
        idle_timeout: None,
        checks_staged: false,
    };

    /// Limits lock waits to one second, so that one locked row cannot stall all requests that share the transaction.
    pub fn with_lock_timeout(self) -> AppendTxOptions {
        AppendTxOptions { lock_timeout: Some("1s"), ..self }
    }

    /// Sets whether locking the partitions also looks for their staged messages, which [`AppendTx::has_staged`] needs.
    pub fn checking_staged(self, checks_staged: bool) -> AppendTxOptions {
        AppendTxOptions { checks_staged, ..self }
    }

    /// Lets the transaction stay idle for 30 seconds, for when the broker has slow work to do between two statements.
    pub fn with_long_idle_timeout(self) -> AppendTxOptions {
        AppendTxOptions { idle_timeout: Some("30s"), ..self }
    }

    /// Adjusts the timeouts for retrying a transaction that failed with `error`.
    ///
    /// A closed connection leads to a longer idle timeout, because the session may have timed out while the broker was
    /// compressing messages. A statement timeout or lock timeout leads to a short lock timeout, so that the same locked
    /// row cannot stall the retry.
    pub fn for_retry_after(self, error: &StoreError) -> AppendTxOptions {
        match error {
            StoreError::Closed { .. } => self.with_long_idle_timeout(),
            error if error.is_timeout() => self.with_lock_timeout(),
            _ => self,
        }
    }
}

impl Store {
    pub async fn begin_append(&self, opening: AppendTxOptions) -> StoreResult<AppendTx> {
        let settings =
            [("lock_timeout", opening.lock_timeout), ("idle_in_transaction_session_timeout", opening.idle_timeout)];
        let mut sql = "BEGIN".to_owned();
        sql.extend(settings.into_iter().filter_map(|(name, value)| Some(format!("; SET LOCAL {name} = '{}'", value?))));
        let begin = async { Transaction::begin(self.pool.checkout().await?, AssertSqlSafe(sql).into_sql_str()).await };
        let tx = begin.timed(opening.begin).await?;
        Ok(AppendTx {
            tx,
            xid: None,
            has_old_versions: self.has_old_versions(),
            skipped_tenants: Vec::new(),
            opening,
            unlisted: Vec::new(),
            rows: HashMap::new(),
            new: BTreeMap::new(),
            with_staged: HashSet::new(),
        })
    }

    /// Reads the segments that cover the requested offset ranges. Returns one list per range, in offset order.
    pub async fn read_segments(&self, readings: &[SegmentRequest<'_>]) -> StoreResult<Vec<Vec<SegmentRow>>> {
        read_segments(&self.pool, readings).await
    }

    /// Reads the encoded messages of the given segments. Deleted segments are missing from the result.
    pub async fn read_frames(&self, segments: &[SegmentKey]) -> StoreResult<HashMap<SegmentKey, Vec<u8>>> {
        read_frames(&self.pool, segments).await
    }
}

positional_row! {
    /// The result of inserting segments: the number of updated partitions, the database's time, and PostgreSQL's
    /// transaction id.
    struct InsertSummary {
        updated: i64,
        clock: DateTime<Utc>,
        xid: String,
    }
}

impl AppendTx {
    /// Locks those of the partitions that exist, in id order.
    pub async fn lock_partitions(&mut self, keys: &[PartitionKey]) -> StoreResult<Vec<LockedPartition>> {
        let locked = partitions::lock(&mut self.tx, keys, self.opening.checks_staged).await?;
        let keep = |(partition, row): (LockedPartition, LockedRow)| {
            self.unlisted.extend((!partition.is_listed).then_some(partition.id.0));
            self.with_staged.extend(row.has_staged.then(|| partition.key.clone()));
            self.rows.insert(partition.id, row);
            partition
        };
        Ok(locked.into_iter().map(keep).collect())
    }

    /// Allocates ids for partitions that do not exist. Each is created when messages are stored in it. Returns `None`
    /// if a queue has been deleted, or is locked by a concurrent change.
    pub async fn allocate_partitions(&mut self, keys: &[PartitionKey]) -> StoreResult<Option<Vec<LockedPartition>>> {
        let new = partitions::allot(&mut self.tx, keys, self.opening.checks_staged).await?;
        let keep = |(partition, has_staged): (LockedPartition, bool)| {
            self.with_staged.extend(has_staged.then(|| partition.key.clone()));
            self.new.insert(partition.key.clone(), (partition.id, partition.last_offset.next()));
            partition
        };
        Ok(new.map(|new| new.into_iter().map(keep).collect()))
    }

    /// Whether the partition had messages from `queen.push` that were not stored yet, when this transaction locked it.
    pub fn has_staged(&self, key: &PartitionKey) -> bool {
        self.with_staged.contains(key)
    }

    /// Creates the partitions that `segments` go to, if they do not exist yet. Returns each one's first commit time.
    async fn create_new_partitions(
        &mut self,
        segments: &[NewSegment],
        leads: &[i32],
    ) -> StoreResult<HashMap<PartitionId, DateTime<Utc>>> {
        if self.new.is_empty() {
            return Ok(HashMap::new());
        }
        // The map keeps the last segment of each partition.
        let end = |(s, lead): (&NewSegment, &i32)| (s.partition, (s.base_offset.0 + s.hashes.len() as i64 - 1, *lead));
        let ends: HashMap<PartitionId, (i64, i32)> = segments.iter().zip(leads).map(end).collect();
        let rows: Vec<NewPartition> = std::mem::take(&mut self.new)
            .into_iter()
            .filter_map(|(key, (id, initial_offset))| {
                ends.get(&id).map(|&(last_offset, lead_ms)| NewPartition {
                    id: id.0,
                    key,
                    initial_offset,
                    last_offset,
                    lead_ms,
                })
            })
            .collect();
        partitions::create(&mut self.tx, &rows).await
    }

    /// Reads the segment that contains each offset, or `None` where it has been deleted. It stops after about 4 MiB, so
    /// the result may be shorter than `offsets`, but it always covers the first offset.
    pub async fn segments_at(&mut self, offsets: &[SegmentKey]) -> StoreResult<Vec<Option<SegmentRow>>> {
        let span = |(partition, at): &SegmentKey| Span { partition: *partition, first: *at, last: *at };
        let spans: Vec<Span> = offsets.iter().map(span).collect();
        let mut read =
            read_segments(&mut *self.tx, &[SegmentRequest { spans: &spans, bytes_max: LOCKED_READ_BYTES }]).await?;
        let left_out = read.iter().position(|segments| segments.iter().any(|segment| segment.frames.is_empty()));
        read.truncate(left_out.unwrap_or(read.len()));
        if let (true, Some(first)) = (read.is_empty(), spans.get(..1)) {
            // The first segment alone exceeds the byte limit.
            read = read_segments(&mut *self.tx, &[SegmentRequest { spans: first, bytes_max: usize::MAX }]).await?;
        }
        Ok(read.into_iter().map(|mut segments| segments.pop()).collect())
    }

    /// Reads about 4 MiB of segments from the start of `span`. The result is empty only if the span has none left.
    pub async fn first_segments_in(&mut self, span: Span) -> StoreResult<Vec<SegmentRow>> {
        let request = SegmentRequest { spans: &[span], bytes_max: LOCKED_READ_BYTES };
        let mut segments = read_segments(&mut *self.tx, &[request]).await?.pop().unwrap_or_default();
        if let Some(large) = segments.first().filter(|segment| segment.frames.is_empty()) {
            return Ok(self.segments_at(&[(span.partition, large.base_offset)]).await?.into_iter().flatten().collect());
        }
        segments.retain(|segment| !segment.frames.is_empty());
        Ok(segments)
    }

    /// Stores the segments and their hashes, and advances the partition rows. The segments of one partition must be
    /// adjacent and in offset order. Returns the commit time of each segment.
    ///
    /// Commit times never decrease within a partition, because they are taken while the partition is locked. The
    /// segments of one partition get the same time, unless `needs_later_millisecond` is set.
    ///
    /// New partitions are created first, and partitions that were empty are registered for retention.
    /// [`StoreError::Overtaken`] means that another transaction created one of the new partitions.
    pub async fn insert_segments(&mut self, segments: &[NewSegment]) -> StoreResult<Vec<DateTime<Utc>>> {
        let ids: Vec<i64> = segments.iter().map(|s| s.partition.0).collect();
        let by_partition = || segments.chunk_by(|one, next| one.partition == next.partition);
        let leads: Vec<i32> = by_partition().flat_map(leads_ms).collect();
        let created = self.create_new_partitions(segments, &leads).await?;
        self.list_for_retention(&ids).await?;
        let bases: Vec<i64> = segments.iter().map(|s| s.base_offset.0).collect();
        let counts: Vec<i32> = segments.iter().map(|s| s.hashes.len() as i32).collect();
        let bytes: Vec<i32> = segments.iter().map(|s| i32::try_from(s.body.len()).unwrap_or(i32::MAX)).collect();
        let hashes: Vec<Vec<u8>> = segments.iter().map(|s| pack_hashes(&s.hashes)).collect();
        let dated: Vec<_> = segments.iter().map(|s| s.id_times.span()).collect();
        let frames: Vec<&[u8]> = segments.iter().map(|s| s.frames.as_slice()).collect();
        let are_new: Vec<bool> = segments.iter().map(|s| created.contains_key(&s.partition)).collect();
        // `floors` holds the earliest allowed commit time of each segment. A new partition uses exactly that time.
        let (mut floors, mut addresses) = (Vec::with_capacity(segments.len()), Vec::with_capacity(segments.len()));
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
            addresses.extend(rest.iter().map(|_| None).chain([row.map(|row| row.address.as_str())]));
        }
        let existing = addresses.iter().flatten().count();
        let InsertSummary { updated, clock, xid } = sqlx::query_as(sql_file!("insert_segments"))
            .bind(&ids)
            .bind(bases)
            .bind(counts)
            .bind(bytes)
            .bind(hashes)
            .bind(frames)
            .bind(&are_new)
            .bind(&floors)
            .bind(addresses)
            .bind(segments.iter().map(|s| s.last_id).collect::<Vec<_>>())
            .bind(dated.iter().map(|span| span.map(|(from, _)| from)).collect::<Vec<_>>())
            .bind(dated.iter().map(|span| span.map(|(_, until)| until)).collect::<Vec<_>>())
            .bind(&leads)
            .fetch_one(&mut *self.tx)
            .timed("storing segments")
            .await?;
        self.xid = xid.parse().ok();
        if updated != existing as i64 {
            return Err(corrupt("log_partitions", format!("{updated} of {existing} partition rows were updated")));
        }
        let firsts =
            floors.into_iter().zip(are_new).map(|(floor, is_new)| if is_new { floor } else { floor.max(clock) });
        Ok(firsts.zip(leads).map(|(first, lead)| first + TimeDelta::milliseconds(lead.into())).collect())
    }

    /// Registers previously empty partitions for retention. This is a separate statement because most pushes skip it.
    async fn list_for_retention(&mut self, ids: &[i64]) -> StoreResult<()> {
        self.unlisted.retain(|id| ids.contains(id));
        if self.unlisted.is_empty() {
            return Ok(());
        }
        let query = sqlx::query(
            "SELECT queen.list_by_age(array_agg(p), array_agg(p.last_offset + 1)) \
             FROM unnest($1::bigint[]) AS u (id), queen.partition_by_id(u.id) p",
        );
        query.bind(std::mem::take(&mut self.unlisted)).execute(&mut *self.tx).timed("listing for retention").await?;
        Ok(())
    }

    pub async fn commit(self) -> StoreResult<()> {
        self.tx.commit().timed(self.opening.commit).await
    }

    /// Ends a transaction without writes whose findings, such as duplicates, are reported as stored.
    pub async fn confirm_reads(self) -> StoreResult<()> {
        self.tx.confirm_reads().timed(self.opening.rollback).await
    }

    pub async fn rollback(self) -> StoreResult<()> {
        self.tx.rollback().timed(self.opening.rollback).await
    }
}

/// Returns, for each segment, how many milliseconds its commit time is later than the first segment's. All segments
/// must belong to one partition.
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

/// Implements [`Store::read_segments`] for any executor, so that a push can read inside its transaction.
async fn read_segments<'e>(
    executor: impl sqlx::PgExecutor<'e>,
    readings: &[SegmentRequest<'_>],
) -> StoreResult<Vec<Vec<SegmentRow>>> {
    let spans = || readings.iter().flat_map(|reading| reading.spans);
    let of_reading = |value: fn(usize, &SegmentRequest<'_>) -> i64| -> Vec<i64> {
        let values = readings.iter().enumerate();
        values.flat_map(|(nth, reading)| std::iter::repeat_n(value(nth, reading), reading.spans.len())).collect()
    };
    let rows = sqlx::query(sql_file!("read_segments"))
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
