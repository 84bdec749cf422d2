//! The keys that deduplicate sends across all partitions of a queue, for five minutes.
//!
//! Their index is not unique. Read and add a queue's keys only while holding [`lock_of`] that queue.

use std::collections::HashMap;

use uuid::Uuid;

use crate::ids::{Offset, PartitionId, QueueId, QueueName};
use crate::store::Store;
use crate::store::catalog::queues::QueueRow;
use crate::store::error::{StoreError, StoreResult, Timed};
use crate::store::messages::segments::AppendTx;
use crate::store::names::NameLock;

const DURING: &str = "send keys";

/// Where a sent message is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sent {
    pub id: Uuid,
    /// [`Offset::NONE`] if the message is delayed.
    pub offset: Offset,
}

pub fn lock_of(queue: QueueName<&str>) -> NameLock {
    NameLock::of("send keys", queue.tenant, [queue.name, ""])
}

impl AppendTx {
    /// Returns the messages that were sent within the window, by key hash.
    pub async fn find_earlier_sends(&mut self, queue: &QueueRow, hashes: &[Uuid]) -> StoreResult<HashMap<Uuid, Sent>> {
        let name = queue.qualified_name();
        if self.has_skipped_names_of(name.tenant) {
            // An import holds all names of the tenant, but never writes these keys. Waiting now could deadlock.
            let lock = sqlx::query_scalar("SELECT pg_try_advisory_xact_lock($1)").bind(lock_of(name).number);
            let is_locked: bool = lock.fetch_one(&mut *self.tx).timed(DURING).await?;
            if !is_locked {
                return Err(StoreError::Overtaken);
            }
        }
        // `coalesce` keeps the planner from using the index by time.
        let rows: Vec<(Uuid, Uuid, i64)> = sqlx::query_as(
            "SELECT u.hash, k.message_id, k.log_offset FROM unnest($2::uuid[]) AS u (hash), \
             LATERAL (SELECT * FROM queen.send_keys WHERE queue_id = $1 AND key_hash = u.hash \
               AND coalesce(sent_at > statement_timestamp() - interval '5 minutes', false) LIMIT 1) k",
        )
        .bind(queue.id.0)
        .bind(hashes)
        .fetch_all(&mut *self.tx)
        .timed(DURING)
        .await?;
        Ok(rows.into_iter().map(|(hash, id, offset)| (hash, Sent { id, offset: Offset(offset) })).collect())
    }

    /// Stores the keys with ascending times, from which `queen.receive_order` learns the order of their messages.
    pub async fn add_send_keys(&mut self, queue: QueueId, keys: &[(Uuid, PartitionId, Sent)]) -> StoreResult<()> {
        let insert = sqlx::query(
            "INSERT INTO queen.send_keys (queue_id, key_hash, partition_id, log_offset, message_id, sent_at) \
             SELECT $1, hash, partition_id, log_offset, id, statement_timestamp() + nth * interval '1 microsecond' \
             FROM unnest($2::uuid[], $3::bigint[], $4::bigint[], $5::uuid[]) WITH ORDINALITY AS u (hash, partition_id, log_offset, id, nth) \
             ON CONFLICT DO NOTHING",
        )
        .bind(queue.0)
        .bind(keys.iter().map(|(hash, ..)| *hash).collect::<Vec<_>>())
        .bind(keys.iter().map(|(_, partition, _)| partition.0).collect::<Vec<_>>())
        .bind(keys.iter().map(|(.., sent)| sent.offset.0).collect::<Vec<_>>())
        .bind(keys.iter().map(|(.., sent)| sent.id).collect::<Vec<_>>());
        insert.execute(&mut *self.tx).timed(DURING).await.map(drop)
    }
}

impl Store {
    /// Deletes up to `rows_max` expired keys, and returns their number. The keys of a tenant that is being moved stay.
    pub async fn purge_send_keys(&self, rows_max: i64) -> StoreResult<u64> {
        let delete = "DELETE FROM queen.send_keys WHERE ctid = ANY (ARRAY (SELECT ctid FROM queen.send_keys \
             WHERE sent_at < now() - interval '5 minutes' AND (SELECT fenced FROM queen.queues WHERE id = queue_id) IS NOT TRUE \
             ORDER BY sent_at DESC LIMIT $1 FOR UPDATE SKIP LOCKED))";
        Ok(sqlx::query(delete).bind(rows_max).execute(&self.claims).timed(DURING).await?.rows_affected())
    }
}
