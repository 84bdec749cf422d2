//! Reads and releases leases on unordered queues, and finishes their messages by offset.

use std::sync::LazyLock;

use uuid::Uuid;

use super::DURING;
use super::changes::DeliveryKey;
use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueId, TransactionHash};
use crate::store::Store;
use crate::store::cursors::acks::advances::{OnLocked, PositionalAdvance};
use crate::store::database::pool::Purpose;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::messages::segments::Span;
use crate::store::statement::{compact, sql_file, variant};

/// Reading this many messages that no ack names costs about as much as searching for the named ones.
const UNNAMED_MAX: usize = 64;

static READ_SQL: LazyLock<[String; 2]> = LazyLock::new(|| {
    [false, true].map(|is_named| compact(&variant(include_str!("sql/read_leases.sql"), &[("named", is_named)])))
});

/// An unfinished message of a lease, with the retry options of its queue.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LeasedMessage {
    #[sqlx(flatten)]
    pub key: DeliveryKey,
    pub is_live: bool,
    pub failures: i32,
    /// How many earlier leases on the message have expired.
    pub expiries: i32,
    /// The hash of the transaction id. It is missing or empty if it has been purged.
    pub hash: Option<Vec<u8>>,
    pub group_name: String,
    #[sqlx(rename = "queue_id", try_from = "i32")]
    pub queue: QueueId,
    pub retry_limit: i32,
    pub retry_delay: i32,
    pub retry_backoff: f64,
    pub retry_delay_max: i32,
    pub dead_letters: bool,
    /// Whether other messages may wait for this one: for its slot, its FIFO group, or their own last delivery.
    pub is_awaited: bool,
}

/// What to read of one lease. The result may have more messages.
#[derive(Clone, Debug)]
pub struct LeaseRead {
    pub lease: LeaseId,
    /// One entry per ack. Without a hash it asks for the whole partition, and an empty list asks for the whole lease.
    pub named: Vec<(PartitionId, Option<TransactionHash>)>,
}

impl LeaseRead {
    pub fn whole(lease: LeaseId) -> LeaseRead {
        LeaseRead { lease, named: Vec::new() }
    }

    /// A lease with fewer messages is read whole.
    fn rows_max(&self) -> i64 {
        if self.named.is_empty() { i32::MAX.into() } else { (UNNAMED_MAX + 2 * self.named.len()) as i64 }
    }

    /// Adds what another read of the same lease asks for.
    pub fn merge(&mut self, other: &LeaseRead) {
        if self.named.is_empty() || other.named.is_empty() {
            self.named.clear();
        } else {
            self.named.extend(&other.named);
        }
    }
}

/// Why messages leave a lease without being named by an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unacked {
    /// No consumer has received them, so the delivery is not counted.
    Undelivered,
    /// The consumer has received a part of the response, so the lease counts as expired.
    Interrupted,
    /// The broker has leased them for a redrive, which is no delivery, and could not move them.
    NotMoved,
}

impl Store {
    /// Returns unfinished messages of distinct leases, sorted by partition and offset. If a lease has live messages in a
    /// partition besides the named ones, the lowest of them is included.
    pub async fn leased_messages(&self, reads: &[LeaseRead]) -> StoreResult<Vec<LeasedMessage>> {
        let [whole, named] = &*READ_SQL;
        let (leases, rows_max): (Vec<Uuid>, Vec<i64>) =
            reads.iter().map(|read| (read.lease.0, read.rows_max())).unzip();
        let query = sqlx::query_as(whole.as_str()).bind(&leases).bind(rows_max.iter().sum::<i64>());
        let messages: Vec<LeasedMessage> = query.fetch_all(&self.pool).timed(DURING).await?;
        if !messages.is_empty() {
            return Ok(messages);
        }
        let (mut bounds, mut partitions, mut hashes) = (vec![0_i32], Vec::new(), Vec::new());
        for read in reads {
            partitions.extend(read.named.iter().map(|(partition, _)| partition.0));
            hashes.extend(read.named.iter().map(|(_, hash)| hash.map(TransactionHash::to_bytes)));
            bounds.push(partitions.len() as i32);
        }
        sqlx::query_as(named.as_str())
            .bind(leases)
            .bind(rows_max)
            .bind(&bounds[..reads.len()])
            .bind(&bounds[1..])
            .bind(partitions)
            .bind(hashes)
            .fetch_all(&self.pool)
            .timed(DURING)
            .await
    }

    /// Returns those of `offsets` that the group has finished.
    pub async fn finished_among(
        &self,
        partition: PartitionId,
        group: GroupId,
        offsets: &[i64],
    ) -> StoreResult<Vec<i64>> {
        sqlx::query_scalar(
            "SELECT o FROM unnest($3::bigint[]) AS u (o) WHERE o <= (SELECT coalesce(handed_out, committed) \
               FROM queen.log_consumers WHERE partition_id = $1 AND group_id BETWEEN $2 AND $2 ORDER BY group_id DESC LIMIT 1) \
             AND (SELECT 1 FROM queen.deliveries WHERE partition_id = $1 AND group_id = $2 AND log_offset = o LIMIT 1) IS NULL",
        )
        .bind(partition.0)
        .bind(group.0)
        .bind(offsets)
        .fetch_all(&self.pool)
        .timed(DURING)
        .await
    }

    /// Durably finishes the offsets after `committed` up to `batch_end` of each range. Returns for each whether it was
    /// finished, which requires that its lease is live and covers all of it.
    pub async fn finish_ranges(&self, ranges: &[PositionalAdvance], on_locked: OnLocked) -> StoreResult<Vec<bool>> {
        self.finish(ranges, on_locked, false).await
    }

    /// Finishes messages that no consumer will receive, even if their lease has expired, as that of an SQS receive with
    /// a visibility timeout of 0 always has.
    pub async fn finish_hidden(&self, ranges: &[PositionalAdvance]) -> StoreResult<()> {
        self.finish(ranges, OnLocked::Wait, true).await.map(drop)
    }

    async fn finish(
        &self,
        ranges: &[PositionalAdvance],
        on_locked: OnLocked,
        may_have_expired: bool,
    ) -> StoreResult<Vec<bool>> {
        let mut connection = self.pool.checkout_for(Purpose::Acks).await.during("ack flush")?;
        let result: StoreResult<Vec<i32>> = sqlx::query_scalar(sql_file!("finish"))
            .bind(ranges.iter().map(|range| range.partition.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.group.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.lease_id.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.committed.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.batch_end.0).collect::<Vec<_>>())
            .bind(if on_locked == OnLocked::Wait { "0" } else { "100ms" })
            .bind(may_have_expired)
            .fetch_all(&mut connection)
            .timed("ack flush")
            .await;
        let mut finished = vec![false; ranges.len()];
        if result.as_ref().is_err_and(|error| error.is_lock_timeout()) {
            return Ok(finished);
        }
        for ordinal in result? {
            if let Some(flag) = usize::try_from(ordinal - 1).ok().and_then(|nth| finished.get_mut(nth)) {
                *flag = true;
            }
        }
        Ok(finished)
    }

    /// Returns the `maxRatePerPartition` tokens of leased messages that are about to be finished without a delivery.
    pub async fn refund_rate(
        &self,
        partition: PartitionId,
        group: GroupId,
        lease: LeaseId,
        offsets: &[i64],
    ) -> StoreResult<()> {
        let query = sqlx::query("SELECT queen.refund_rate($1, $2, $3, $4)").bind(partition.0).bind(group.0);
        query.bind(offsets).bind(lease.0).execute(&self.claims).timed(DURING).await.map(drop)
    }

    /// Releases a range of each lease, or the whole lease. Returns the cursors that have messages to deliver again.
    pub async fn release_messages(
        &self,
        parts: &[(LeaseId, Option<Span>)],
        why: Unacked,
    ) -> StoreResult<Vec<(PartitionId, GroupId)>> {
        let column = |value: fn(Span) -> i64| parts.iter().map(|(_, span)| span.map(value)).collect::<Vec<_>>();
        let cursors: Vec<(i64, i32)> = sqlx::query_as(sql_file!("release"))
            .bind(parts.iter().map(|(lease, _)| lease.0).collect::<Vec<_>>())
            .bind(column(|span| span.partition.0))
            .bind(column(|span| span.first.0))
            .bind(column(|span| span.last.0))
            .bind(why == Unacked::Undelivered)
            .bind(why == Unacked::Interrupted)
            .bind(why == Unacked::Undelivered)
            .fetch_all(&self.claims)
            .timed("returning leases")
            .await?;
        Ok(cursors.into_iter().map(|(partition, group)| (PartitionId(partition), GroupId(group))).collect())
    }
}

impl LeasedMessage {
    pub fn offset(&self) -> Offset {
        Offset(self.key.log_offset)
    }
}
