//! Reads the messages that acks turn into dead letters, and passes the dead letters to statements.

use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{FromRow, PgExecutor, Postgres};

use crate::ids::{Offset, PartitionId};
use crate::store::Store;
use crate::store::dead_letters::{LetterSource, NewDeadLetter};
use crate::store::error::{During, StoreResult, Timed};
use crate::store::messages::segments::AppendTx;
use crate::store::statement::by_ordinal;

/// Asks for the segment that contains `offset`.
#[derive(Clone, Copy, Debug)]
pub struct SourceRequest {
    pub partition: PartitionId,
    pub offset: Offset,
    /// A larger segment is returned without its messages.
    pub bytes_max: usize,
}

/// A dead letter to store together with its ack.
#[derive(Clone, Debug)]
pub struct FiledLetter {
    pub partition: PartitionId,
    /// The message's retry count when it became a dead letter.
    pub retry_count: i32,
    pub letter: NewDeadLetter,
}

impl Store {
    /// Reads one segment per request. A result is `None` if retention has deleted the message.
    pub async fn letter_sources(&self, requests: &[SourceRequest]) -> StoreResult<Vec<Option<LetterSource>>> {
        letter_sources(&self.pool, requests).await
    }
}

impl AppendTx {
    /// Like [`Store::letter_sources`], but within this transaction.
    pub async fn letter_sources(&mut self, requests: &[SourceRequest]) -> StoreResult<Vec<Option<LetterSource>>> {
        letter_sources(&mut *self.tx, requests).await
    }
}

async fn letter_sources(
    executor: impl PgExecutor<'_>,
    requests: &[SourceRequest],
) -> StoreResult<Vec<Option<LetterSource>>> {
    let rows = sqlx::query(
        "SELECT u.ord, s.base_offset, s.created_at, s.payload_bytes, \
           CASE WHEN s.payload_bytes > u.bytes_max THEN ''::bytea ELSE s.frames END AS frames, q.tenant, p.queue_id, \
           q.name AS queue_name, p.name AS partition_name, q.encryption_enabled AS encrypts \
         FROM unnest($1::bigint[], $2::bigint[], $3::bigint[]) WITH ORDINALITY AS u (id, log_offset, bytes_max, ord), \
           queen.partition_by_id(u.id) p, LATERAL (SELECT * FROM queen.queues WHERE id = p.queue_id OFFSET 0) q, \
           LATERAL (SELECT * FROM queen.log_segments WHERE partition_id = u.id AND base_offset <= u.log_offset \
             ORDER BY base_offset DESC LIMIT 1) s \
         WHERE p.log_start <= u.log_offset AND s.base_offset + s.message_count > u.log_offset",
    )
    .bind(requests.iter().map(|request| request.partition.0).collect::<Vec<_>>())
    .bind(requests.iter().map(|request| request.offset.0).collect::<Vec<_>>())
    .bind(requests.iter().map(|request| i64::try_from(request.bytes_max).unwrap_or(i64::MAX)).collect::<Vec<_>>())
    .fetch_all(executor)
    .timed("reading a message")
    .await?;
    by_ordinal(rows, requests.len(), |row| LetterSource::from_row(row)).during("reading a message")
}

/// Appends 16 arrays to the parameters, one for each column that `sql/settle.sql` inserts into `queen.dead_letters`.
pub(in crate::store) fn bind_letters<'q>(
    query: Query<'q, Postgres, PgArguments>,
    letters: &[&FiledLetter],
) -> Query<'q, Postgres, PgArguments> {
    query
        .bind(letters.iter().map(|l| l.letter.id).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.tenant.0).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.queue.0).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.partition.0).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.offset.0).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.group_name.as_str()).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.queue_name.as_str()).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.partition_name.as_str()).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.message_id).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.transaction_id.as_str()).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.payload.as_slice()).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.reason.as_str()).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.retry_count).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.message_created_at).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.is_encrypted).collect::<Vec<_>>())
        .bind(letters.iter().map(|l| l.letter.headers.as_deref()).collect::<Vec<_>>())
}
