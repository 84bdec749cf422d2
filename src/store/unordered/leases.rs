//! Reads and releases leases on unordered queues, and finishes their messages by offset.

use uuid::Uuid;

use super::DURING;
use super::changes::DeliveryKey;
use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueId};
use crate::store::Store;
use crate::store::ack::advances::{OnLocked, PositionalAdvance};
use crate::store::database::pool::Purpose;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::messages::segments::Span;
use crate::store::statement::sql_file;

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

/// Why messages leave a lease without being named by an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unacked {
    /// No consumer has received them, so the delivery is not counted.
    Undelivered,
    /// The consumer has received a part of the response, so the lease counts as expired.
    Interrupted,
    /// The consumer has reported a failure for another message of the partition, so the delivery is not counted.
    Skipped,
    /// The broker has leased them for a redrive, which is no delivery, and could not move them.
    NotMoved,
}

impl Store {
    /// Returns the unfinished messages of these leases, sorted by partition and offset.
    pub async fn leased_messages(&self, leases: &[LeaseId]) -> StoreResult<Vec<LeasedMessage>> {
        let leases: Vec<Uuid> = leases.iter().map(|lease| lease.0).collect();
        sqlx::query_as(sql_file!("read_leases")).bind(leases).fetch_all(&self.pool).timed(DURING).await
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
        let mut connection = self.pool.checkout_for(Purpose::Acks).await.during("ack flush")?;
        let result: StoreResult<Vec<i32>> = sqlx::query_scalar(sql_file!("finish"))
            .bind(ranges.iter().map(|range| range.partition.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.group.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.lease_id.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.committed.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.batch_end.0).collect::<Vec<_>>())
            .bind(if on_locked == OnLocked::Wait { "0" } else { "100ms" })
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
            .bind(matches!(why, Unacked::Undelivered | Unacked::Skipped))
            .bind(why == Unacked::Interrupted)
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
