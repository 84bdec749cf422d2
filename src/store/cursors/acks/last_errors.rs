//! The last error of a message that will be retried.
//!
//! It is a column of the message's delivery, or on an ordered queue of the cursor, so the ack that finishes the message
//! removes it without a further write. Like the retry count, a cursor's error is cleared whenever the cursor moves.
//!
//! Every column costs each update of these rows some time, so one `bytea` holds the offset (8 bytes), a tag and a body:
//!
//! | Tag | Body |
//! |---|---|
//! | 0 | The text as a JSON string, or nothing |
//! | 1 | That string, encrypted like a payload |
//! | 2 | A placeholder: the lease id of a nack from SQL, whose text a broker has yet to encrypt |
//!
//! Readers must check the offset, because retention skips locked rows, and earlier releases have left stale errors behind.

use std::collections::HashMap;

use sqlx::PgExecutor;
use uuid::Uuid;

use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueName, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::segments::AppendTx;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastError {
    pub offset: Offset,
    pub is_encrypted: bool,
    pub body: Vec<u8>,
}

impl LastError {
    pub(in crate::store) fn pack(&self) -> Vec<u8> {
        [&self.offset.0.to_be_bytes()[..], &[u8::from(self.is_encrypted)][..], &self.body[..]].concat()
    }

    /// Returns `None` for a placeholder.
    pub(in crate::store) fn unpack(stored: &[u8]) -> Option<LastError> {
        let (offset, rest) = stored.split_first_chunk::<8>()?;
        let (tag, body) = rest.split_first().filter(|(tag, _)| **tag < 2)?;
        Some(LastError { offset: Offset(i64::from_be_bytes(*offset)), is_encrypted: *tag == 1, body: body.to_vec() })
    }
}

/// A last error that is written after the rest of its nack.
#[derive(Clone, Debug)]
pub struct ErrorWrite {
    pub partition: PartitionId,
    pub group: GroupId,
    pub error: LastError,
    /// If set, the error replaces only the placeholder of this lease.
    pub replaces: Option<LeaseId>,
}

/// The queues that encrypt their payloads, by consumer group.
pub type EncryptingQueues = HashMap<GroupId, QueueName>;

impl Store {
    pub async fn queues_encrypting_errors(&self, writes: &[ErrorWrite]) -> StoreResult<EncryptingQueues> {
        encrypting_queues(&self.pool, writes).await
    }

    /// Skips locked rows, and the rows of a tenant that is being moved.
    pub async fn write_errors(&self, writes: &[ErrorWrite]) -> StoreResult<()> {
        write_errors(&self.pool, writes).await
    }
}

impl AppendTx {
    pub async fn queues_encrypting_errors(&mut self, writes: &[ErrorWrite]) -> StoreResult<EncryptingQueues> {
        encrypting_queues(&mut *self.tx, writes).await
    }

    pub async fn write_errors(&mut self, writes: &[ErrorWrite]) -> StoreResult<()> {
        write_errors(&mut *self.tx, writes).await
    }
}

async fn encrypting_queues(executor: impl PgExecutor<'_>, writes: &[ErrorWrite]) -> StoreResult<EncryptingQueues> {
    let rows: Vec<(i32, Uuid, String)> = sqlx::query_as(
        "SELECT g.id, q.tenant, q.name FROM queen.consumer_groups g, \
           LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q WHERE g.id = ANY ($1) AND q.encryption_enabled",
    )
    .bind(writes.iter().map(|write| write.group.0).collect::<Vec<_>>())
    .fetch_all(executor)
    .timed("reading cursors")
    .await?;
    Ok(rows.into_iter().map(|(id, tenant, name)| (GroupId(id), QueueName { tenant: TenantId(tenant), name })).collect())
}

async fn write_errors(executor: impl PgExecutor<'_>, writes: &[ErrorWrite]) -> StoreResult<()> {
    let query = sqlx::query(
        "SELECT queen.set_error(u.part, u.reader, u.error, u.lease) \
         FROM unnest($1::bigint[], $2::int[], $3::bytea[], $4::uuid[]) AS u (part, reader, error, lease) \
         WHERE (SELECT NOT fenced FROM queen.consumer_groups WHERE id = u.reader)",
    )
    .bind(writes.iter().map(|write| write.partition.0).collect::<Vec<_>>())
    .bind(writes.iter().map(|write| write.group.0).collect::<Vec<_>>())
    .bind(writes.iter().map(|write| write.error.pack()).collect::<Vec<_>>())
    .bind(writes.iter().map(|write| write.replaces.map(|lease| lease.0)).collect::<Vec<_>>());
    query.execute(executor).timed("moving cursors").await.map(drop)
}
