//! The history of deliveries and acks of individual messages, for queues that have it enabled.

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use serde::Serialize;
use uuid::Uuid;

use crate::ids::{LeaseId, PartitionId, TenantId, TransactionHash};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// The usual size of a stored event with its index entries.
const EVENT_BYTES: usize = 256;

/// A partition and the database's time, with the `history_seconds`, `encryption_enabled` and tenant of its queue.
type HistoryOptions = (i64, DateTime<Utc>, Option<i32>, bool, Uuid);

/// What happened to a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, sqlx::Type)]
#[serde(rename_all = "snake_case")]
#[sqlx(type_name = "text", rename_all = "snake_case")]
pub enum EventKind {
    Delivered,
    AutoAcked,
    Completed,
    Retry,
    Failed,
    DeadLetter,
    /// An ack that was rejected and had no effect.
    Refused,
}

/// A delivery or an ack of one message, to be added to the message's history.
#[derive(Clone, Debug)]
pub struct NewEvent {
    pub partition: PartitionId,
    pub hash: TransactionHash,
    pub at: DateTime<Utc>,
    pub kind: EventKind,
    pub group: Arc<str>,
    pub lease: Option<LeaseId>,
    pub by: Option<Arc<str>>,
    pub reason: Option<String>,
}

/// A delivery or an ack of one message, as read from the message's history.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct MessageEvent {
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    pub at: DateTime<Utc>,
    pub kind: EventKind,
    pub group_name: String,
    pub lease: Option<Uuid>,
    /// The `sub` claim of the client's token.
    pub actor: Option<String>,
    pub broker: String,
    pub reason: Option<String>,
}

impl Store {
    /// The tenants that have at least one queue with history enabled.
    pub async fn tenants_with_history(&self) -> StoreResult<Vec<TenantId>> {
        let sql = "SELECT DISTINCT tenant FROM (SELECT tenant FROM queen.queues WHERE history_seconds > 0 OFFSET 0) q";
        let tenants: Vec<Uuid> = sqlx::query_scalar(sql).fetch_all(&self.pool).timed("message history").await?;
        Ok(tenants.into_iter().map(TenantId).collect())
    }

    /// Stores delivery and ack events in the message history. Events of queues with history disabled are dropped,
    /// and so are those of erased messages. `stored_reason` is told whether the queue encrypts.
    pub async fn record_events(
        &self,
        broker: &str,
        mut events: Vec<NewEvent>,
        stored_reason: impl Fn(bool, TenantId, String) -> String,
    ) -> StoreResult<()> {
        let mut partitions: Vec<i64> = events.iter().map(|event| event.partition.0).collect();
        partitions.sort_unstable();
        partitions.dedup();
        let kept: Vec<HistoryOptions> = sqlx::query_as(
            "SELECT u.id, clock_timestamp(), q.* FROM unnest($1::bigint[]) AS u (id), \
               LATERAL (SELECT history_seconds, encryption_enabled, tenant FROM queen.queues \
                 WHERE id = (SELECT p.queue_id FROM queen.log_partitions p WHERE p.id = u.id) OFFSET 0) q",
        )
        .bind(&partitions)
        .fetch_all(&self.pool)
        .timed("message history")
        .await?;
        // Events have the broker's time, and erasures the database's. A slow response makes events seem older, which is safe.
        let clock_offset = kept.last().map_or(TimeDelta::zero(), |(_, now, ..)| *now - Utc::now());
        let kept: std::collections::HashMap<_, _> = kept.into_iter().map(|queue| (queue.0, queue)).collect();
        let seconds = |event: &NewEvent| kept.get(&event.partition.0).and_then(|(_, _, seconds, ..)| *seconds);
        let reason = |event: &NewEvent| {
            let (.., encrypts, tenant) = kept.get(&event.partition.0)?;
            Some(stored_reason(*encrypts, TenantId(*tenant), storable(event.reason.as_deref()?)))
        };
        events.retain(|event| seconds(event).is_some());
        if events.is_empty() {
            return Ok(());
        }
        self.admit_copy(events.len() * EVENT_BYTES)?;
        sqlx::query(
            "WITH erased AS MATERIALIZED (SELECT * FROM queen.erased_history($11, $12)) \
             INSERT INTO queen.message_events (partition_id, hash, at, expires_at, kind, group_name, lease, actor, reason, broker) \
             SELECT id, hash, at, at + make_interval(secs => seconds), kind, group_name, lease, actor, reason, $10 \
             FROM unnest($1::bigint[], $2::bytea[], $3::timestamptz[], $4::int[], $5::text[], $6::text[], $7::uuid[], $8::text[], \
               $9::text[]) AS u (id, hash, at, seconds, kind, group_name, lease, actor, reason) \
             WHERE NOT EXISTS (SELECT FROM erased e WHERE e.part = u.id AND u.at + make_interval(secs => $13) <= e.until \
               AND (e.id_hashes IS NULL OR u.hash = ANY (e.id_hashes)))",
        )
        .bind(column(&events, |event| event.partition.0))
        .bind(column(&events, |event| event.hash.to_bytes()))
        .bind(column(&events, |event| event.at))
        .bind(column(&events, seconds))
        .bind(column(&events, |event| event.kind))
        .bind(column(&events, |event| storable(&event.group)))
        .bind(column(&events, |event| event.lease.map(|lease| lease.0)))
        .bind(column(&events, |event| event.by.as_deref().map(storable)))
        .bind(column(&events, reason))
        .bind(broker)
        .bind(&partitions)
        .bind(events.iter().map(|event| event.at + clock_offset).min())
        .bind(clock_offset.as_seconds_f64())
        .execute(&self.pool)
        .timed("message history")
        .await
        .map(drop)
    }

    /// Returns the latest `limit` deliveries and acks of one message, newest first.
    pub async fn events_of(
        &self,
        partition: PartitionId,
        hash: [u8; 16],
        limit: i64,
    ) -> StoreResult<Vec<MessageEvent>> {
        let sql = "SELECT at, kind, group_name, lease, actor, broker, reason, tenant FROM queen.message_events, \
                     (SELECT tenant FROM queen.queues WHERE id = (SELECT queue_id FROM queen.log_partitions WHERE id = $1 LIMIT 1) OFFSET 0) q \
                   WHERE partition_id = $1 AND hash = $2 ORDER BY at DESC LIMIT $3";
        sqlx::query_as(sql)
            .bind(partition.0)
            .bind(hash)
            .bind(limit)
            .fetch_all(&self.pool)
            .timed("message history")
            .await
    }

    /// Deletes up to `rows_max` expired rows of the message history, and returns how many it deleted.
    pub async fn purge_events(&self, rows_max: i64) -> StoreResult<u64> {
        let sql = "DELETE FROM queen.message_events WHERE ctid = ANY (ARRAY( \
                     SELECT ctid FROM queen.message_events WHERE expires_at < now() LIMIT $1 FOR UPDATE SKIP LOCKED))";
        Ok(sqlx::query(sql).bind(rows_max).execute(&self.pool).timed("message history").await?.rows_affected())
    }
}

fn column<T>(events: &[NewEvent], value: impl Fn(&NewEvent) -> T) -> Vec<T> {
    events.iter().map(value).collect()
}

/// Truncates the text and removes NUL characters, so that one client's input cannot fail the insert for all events.
fn storable(text: &str) -> String {
    text.chars().take(crate::ids::NAME_BYTES_MAX).filter(|c| *c != '\0').collect()
}
