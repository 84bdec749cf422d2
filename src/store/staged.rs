//! What applications pushed and acknowledged in their own transactions (`queen.push`, `queen.ack`), until a broker carries it on.
//!
//! A row that exists is pending. Which rows are new is told by the snapshot of an earlier look, not by a position: a transaction that
//! began long ago may commit now, and under an open transaction the dead rows of everything that was carried on stay in the index.

use std::io::ErrorKind;
use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::postgres::PgRow;
use sqlx::{Connection as _, Error, PgConnection, Row};
use tokio::time::timeout;
use uuid::Uuid;

use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueId, QueueName, TenantId};
use crate::store::Store;
use crate::store::admin::dead_letters::{LetterSource, NewDeadLetter};
use crate::store::database::pinned::Pinned;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::messages::segments::AppendTx;

/// The advisory lock of the broker that is awake. Applications ask for it, in `queen.ring()` and `queen.push()`.
const AWAKE: i64 = 125_779_851_964_020;
/// Tries to get it: an application that asks holds it for some microseconds.
const AWAKE_TRIES: u32 = 5;
/// Rows of one look.
pub const ROWS_MAX: usize = 1000;
/// Payload bytes of one look; a larger payload comes alone.
pub const LOOK_BYTES: usize = 1 << 20;

/// Names a staged row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StagedKey {
    /// The application's transaction.
    pub writer: u64,
    /// The call. Messages are stored in this order.
    pub id: i64,
}

/// A message that an application has pushed.
#[derive(Clone, Debug)]
pub struct StagedMessage {
    /// Its row.
    pub key: StagedKey,
    /// Where to.
    pub queue: QueueName,
    /// Partition name.
    pub partition: String,
    /// Deduplication key.
    pub transaction_id: Option<String>,
    /// JSON text; `None`: it is large, and is fetched alone ([`Desk::payload`]).
    pub payload: Option<String>,
    /// Its headers, as a JSON object.
    pub headers: Option<String>,
    /// Length of the payload and the headers.
    pub bytes: usize,
    /// When it was pushed.
    pub staged_at: DateTime<Utc>,
    /// How long ago, by the database's clock.
    pub age: Duration,
}

/// Which transactions a look could see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sight {
    text: String,
    /// All that began later are new.
    next: String,
    /// Those that were under way.
    open: Vec<String>,
}

impl Sight {
    /// Reads `xmin:xmax:xip,…`.
    pub(in crate::store) fn parse(text: String) -> Option<Sight> {
        let mut parts = text.splitn(3, ':').skip(1);
        let next = parts.next()?.to_owned();
        let open = parts.next()?.split(',').filter(|xid| !xid.is_empty()).map(str::to_owned).collect();
        Some(Sight { text, next, open })
    }

    /// The parameters `$1` and `$2` of `new_rows!`. Without a snapshot, every row is new.
    pub(in crate::store) fn parameters(since: Option<&Sight>) -> (&[String], &str) {
        since.map_or((&[], "0"), |since| (&since.open, &since.next))
    }

    /// Whether this transaction had ended when the snapshot was taken.
    pub fn includes(&self, xid: u64) -> bool {
        self.next.parse().is_ok_and(|next: u64| xid < next) && !self.open.iter().any(|open| open.parse() == Ok(xid))
    }
}

/// What a look found.
#[derive(Debug)]
pub struct Look {
    /// What it could see.
    pub sight: Sight,
    /// In order.
    pub messages: Vec<StagedMessage>,
    /// Whether the new transactions have staged changes to timers.
    pub has_timers: bool,
}

impl Look {
    /// Payload bytes, those of large ones too.
    pub fn bytes(&self) -> usize {
        self.messages.iter().map(|message| message.bytes).sum()
    }

    /// Whether there may be more.
    pub fn is_full(&self) -> bool {
        self.messages.len() >= ROWS_MAX || self.bytes() >= LOOK_BYTES
    }
}

/// An acknowledgement that an application has committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StagedAck {
    /// Where.
    pub partition: PartitionId,
    /// Whose cursor.
    pub group: GroupId,
    /// Who held the lease.
    pub worker: LeaseId,
    /// Whether that is over.
    pub is_over: bool,
    /// Whether messages of it come again.
    pub comes_again: bool,
    /// In how long at the earliest.
    pub wait: Option<Duration>,
    /// Messages that were completed.
    pub completed: u64,
}

/// A message that `queen.ack` gave up.
#[derive(Debug)]
pub struct StagedLetter {
    /// Its segment, and its names.
    pub source: LetterSource,
    /// Its partition.
    pub partition: PartitionId,
    /// Its offset.
    pub offset: Offset,
    /// The group that gave it up.
    pub group_name: String,
    /// Why.
    pub reason: String,
    /// Failed acks charged before.
    pub retry_count: i32,
}

/// Rows of `$table` that `$1` (transactions that were under way) and `$2` (the next one) say are new.
macro_rules! new_rows {
    ($table:literal, $columns:literal) => {
        concat!(
            "SELECT s.* FROM unnest($1::text[]) AS o (writer) CROSS JOIN LATERAL (SELECT ",
            $columns,
            " FROM ",
            $table,
            " m WHERE m.writer = ANY (ARRAY[o.writer::xid8]) OFFSET 0) s UNION ALL (SELECT ",
            $columns,
            " FROM ",
            $table,
            " m WHERE m.writer >= $2::text::xid8 ORDER BY m.writer OFFSET 0)"
        )
    };
}
pub(in crate::store) use new_rows;

/// In the order of the calls, behind the call `$3` or from the first one that is new, as far as the sight `$4` reaches, without the
/// partitions `$7` to `$9`.
const LOOK: &str = concat!(
    "WITH found AS MATERIALIZED ( \
       SELECT *, sum(bytes) OVER (ORDER BY id) - bytes AS before FROM ( \
         SELECT *, octet_length(payload) + coalesce(octet_length(headers), 0) AS bytes FROM queen.staged_messages c WHERE c.id > coalesce($3::bigint, (SELECT min(id) - 1 FROM (",
    new_rows!("queen.staged_messages", "m.id"),
    ") fresh)) AND ($4::text IS NULL OR pg_visible_in_snapshot(c.writer, $4::text::pg_snapshot)) \
           AND (c.tenant, c.queue, c.partition) NOT IN (SELECT * FROM unnest($7::uuid[], $8::text[], $9::text[])) \
         ORDER BY c.id LIMIT $5) n) \
     SELECT now.sight::text AS sight, now.has_timers, f.headers, f.writer::text AS writer, f.id, f.tenant, f.queue, f.partition, f.transaction_id, \
       CASE WHEN f.bytes <= $6 THEN f.payload END AS payload, f.bytes, f.staged_at, extract(epoch FROM clock_timestamp() - f.staged_at)::float8 AS age \
     FROM (SELECT pg_current_snapshot() AS sight, EXISTS (",
    new_rows!("queen.staged_timers", "m.id"),
    ") AS has_timers) now LEFT JOIN found f ON f.before < $6::bigint ORDER BY f.id"
);

const IS_ANY_NEW: &str = concat!(
    "SELECT pg_current_snapshot()::text, EXISTS (",
    new_rows!("queen.staged_messages", "m.id"),
    ") OR EXISTS (",
    new_rows!("queen.staged_acks", "m.id"),
    ") OR EXISTS (",
    new_rows!("queen.staged_timers", "m.id"),
    ") OR (SELECT true FROM queen.staged_letters ORDER BY id LIMIT 1) IS NOT NULL"
);

const TAKE_ACKS: &str = concat!(
    "WITH found AS MATERIALIZED (",
    new_rows!("queen.staged_acks", "m.ctid AS place"),
    " LIMIT $3) \
     DELETE FROM queen.staged_acks a USING found f WHERE a.ctid = f.place \
     RETURNING a.partition_id, a.group_id, a.worker_id, a.is_over, a.comes_again, a.completed, \
       extract(epoch FROM a.not_before - clock_timestamp())::float8 AS wait"
);

/// A connection for looking at what is staged. It is nobody else's, because it holds a lock while its broker is awake, and because what
/// it has seen counts only as long as it lives: after a crash of the database, the same transaction ids are given out again.
#[derive(Debug)]
pub struct Desk {
    wire: PgConnection,
    answer_max: Duration,
    /// Whether applications may prepare transactions, which those cannot that have to ring.
    never_sleeps: bool,
    server: Pinned,
}

impl Store {
    /// Opens one.
    pub async fn open_desk(&self) -> StoreResult<Desk> {
        let (limits, server) = (self.claims.limits(), Pinned::to(self.generation()));
        let opening = async {
            let mut wire = self.claims.options().connect(limits.statement).await?;
            let prepared: String =
                sqlx::query_scalar("SELECT current_setting('max_prepared_transactions')").fetch_one(&mut wire).await?;
            Ok::<_, Error>((wire, prepared != "0"))
        };
        let (wire, never_sleeps) = in_time(limits.checkout, opening).timed("looking for staged messages").await?;
        Ok(Desk { wire, answer_max: limits.statement, never_sleeps, server })
    }

    /// Dead letters that are to be filed, with the payload bytes of their segments.
    pub async fn staged_letters(&self) -> StoreResult<Vec<(Uuid, usize)>> {
        let rows: Vec<(Uuid, i32)> =
            sqlx::query_as("SELECT id, payload_bytes FROM queen.staged_letters ORDER BY id LIMIT 100")
                .fetch_all(&self.pool)
                .timed("filing dead letters")
                .await?;
        Ok(rows.into_iter().map(|(id, bytes)| (id, usize::try_from(bytes).unwrap_or(0))).collect())
    }

    /// One of them; `None`: another broker has filed it.
    pub async fn staged_letter(&self, id: Uuid) -> StoreResult<Option<StagedLetter>> {
        let row = sqlx::query("SELECT * FROM queen.staged_letters WHERE id = $1")
            .bind(id)
            .fetch_optional(&self.pool)
            .timed("filing dead letters")
            .await?;
        row.as_ref().map(letter_of).transpose().during("filing dead letters")
    }

    /// Files one, unless another broker has.
    pub async fn file_staged_letter(
        &self,
        id: Uuid,
        staged: (PartitionId, i32),
        letter: &NewDeadLetter,
    ) -> StoreResult<bool> {
        let query = sqlx::query(
            "WITH gone AS (DELETE FROM queen.staged_letters WHERE id = $1 RETURNING 1) \
             INSERT INTO queen.dead_letters (id, tenant, queue_id, partition_id, log_offset, group_name, queue_name, \
               partition_name, message_id, transaction_id, payload, reason, retry_count, message_created_at, is_encrypted, headers) \
             SELECT $4, $5, $6, $2, $7, $8, $9, $10, $11, $12, $13, $14, $3, $15, $16, $17 FROM gone",
        );
        let (partition, retry_count) = staged;
        let query = letter.bind(query.bind(id).bind(partition.0).bind(retry_count));
        let filed = query.execute(&self.pool).timed("filing dead letters").await?.rows_affected() == 1;
        if filed {
            metrics::counter!(crate::metrics::DEAD_LETTERS).increment(1);
        }
        Ok(filed)
    }
}

impl Desk {
    /// Whether this broker may not fall asleep.
    pub fn never_sleeps(&self) -> bool {
        self.never_sleeps
    }

    /// Says to applications that this broker looks by itself. `false`: another one does.
    pub async fn wake(&mut self) -> StoreResult<bool> {
        self.server.check().during("looking for staged messages")?;
        for _ in 0..AWAKE_TRIES {
            let taken = sqlx::query_scalar("SELECT pg_try_advisory_lock($1)").bind(AWAKE).fetch_one(&mut self.wire);
            if in_time(self.answer_max, taken).timed("looking for staged messages").await? {
                return Ok(true);
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(false)
    }

    /// From now on they ring.
    pub async fn sleep(&mut self) -> StoreResult<()> {
        let let_go = sqlx::query("SELECT pg_advisory_unlock($1)").bind(AWAKE).execute(&mut self.wire);
        in_time(self.answer_max, let_go).timed("looking for staged messages").await?;
        Ok(())
    }

    /// Whether a transaction is open that has staged something, and perhaps did not ring because this broker was awake.
    pub async fn is_written(&mut self) -> StoreResult<bool> {
        let open = sqlx::query_scalar(
            "SELECT EXISTS (SELECT 1 FROM pg_locks WHERE locktype = 'relation' AND mode = 'RowExclusiveLock' \
               AND relation IN ('queen.staged_messages'::regclass, 'queen.staged_acks'::regclass, 'queen.staged_timers'::regclass) \
               AND database = (SELECT datid FROM pg_stat_get_activity(pg_backend_pid())))",
        )
        .fetch_one(&mut self.wire);
        in_time(self.answer_max, open).timed("looking for staged messages").await
    }

    /// The current snapshot, if no dead letter waits and nothing has been staged since the snapshot `since`.
    pub async fn sight_if_unchanged(&mut self, since: &Sight) -> StoreResult<Option<Sight>> {
        self.server.check().during("looking for staged messages")?;
        let row = sqlx::query_as(IS_ANY_NEW).bind(&since.open).bind(&since.next).fetch_one(&mut self.wire);
        let (sight, is_any_new): (String, bool) =
            in_time(self.answer_max, row).timed("looking for staged messages").await?;
        Ok(Sight::parse(sight).filter(|_| !is_any_new))
    }

    /// Names of the first message, the first acknowledgement and the first dead letter, as far as there are any.
    pub async fn firsts(&mut self) -> StoreResult<Vec<String>> {
        let firsts = sqlx::query_scalar::<_, String>(
            "(SELECT 'message ' || id FROM queen.staged_messages WHERE id > 0 ORDER BY id LIMIT 1) UNION ALL \
             (SELECT 'ack ' || id FROM queen.staged_acks WHERE writer > '0'::xid8 ORDER BY writer, id LIMIT 1) UNION ALL \
             (SELECT 'letter ' || id FROM queen.staged_letters ORDER BY id LIMIT 1)",
        )
        .fetch_all(&mut self.wire);
        in_time(self.answer_max, firsts).timed("looking for staged messages").await
    }

    /// The payload of one message; `None`: another broker has stored it.
    pub async fn payload(&mut self, key: StagedKey) -> StoreResult<Option<String>> {
        let payload =
            sqlx::query_scalar("SELECT payload FROM queen.staged_messages WHERE writer::text = $1 AND id = $2")
                .bind(key.writer.to_string())
                .bind(key.id)
                .fetch_optional(&mut self.wire);
        in_time(self.answer_max, payload).timed("looking for staged messages").await
    }

    /// The first messages behind `after`, or from the first that is new since `since`, as far as `within` reaches, of all partitions
    /// `but` these.
    pub async fn look(
        &mut self,
        since: Option<&Sight>,
        within: Option<&Sight>,
        after: Option<StagedKey>,
        but: &[(QueueName, String)],
    ) -> StoreResult<Look> {
        self.server.check().during("looking for staged messages")?;
        // Where everything is new, there is no need to go through it for the first.
        let after = after.map(|key| key.id).or(since.is_none().then_some(0));
        let (open, next) = Sight::parameters(since);
        let rows = sqlx::query(LOOK)
            .bind(open)
            .bind(next)
            .bind(after)
            .bind(within.map(|within| within.text.as_str()))
            .bind(ROWS_MAX as i64)
            .bind(LOOK_BYTES as i64)
            .bind(but.iter().map(|(queue, _)| queue.tenant.0).collect::<Vec<Uuid>>())
            .bind(but.iter().map(|(queue, _)| queue.name.clone()).collect::<Vec<String>>())
            .bind(but.iter().map(|(_, partition)| partition.clone()).collect::<Vec<String>>())
            .fetch_all(&mut self.wire);
        let rows = in_time(self.answer_max, rows).timed("looking for staged messages").await?;
        look_of(&rows).during("looking for staged messages")
    }

    /// Takes acknowledgements that are new since `since`. Who dies with them in hand leaves others to find out by themselves.
    pub async fn take_acks(&mut self, since: Option<&Sight>) -> StoreResult<Vec<StagedAck>> {
        let (open, next) = Sight::parameters(since);
        let rows = sqlx::query(TAKE_ACKS).bind(open).bind(next).bind(ROWS_MAX as i64).fetch_all(&mut self.wire);
        let rows = in_time(self.answer_max, rows).timed("taking staged acks").await?;
        rows.iter().map(ack_of).collect::<Result<_, _>>().during("taking staged acks")
    }

    /// Ends it, and with it whatever it holds.
    pub async fn close(self) {
        let _ = timeout(Duration::from_secs(1), self.wire.close()).await;
    }
}

impl AppendTx {
    /// Takes staged rows whose messages this flush stores, and answers which were there: the others were stored by another flush.
    /// `keys` come sorted.
    pub async fn take_staged(&mut self, keys: &[StagedKey]) -> StoreResult<Vec<StagedKey>> {
        let rows: Vec<(i64, String)> = sqlx::query_as(
            "DELETE FROM queen.staged_messages s USING ( \
               SELECT u.writer, u.id FROM unnest($1::text[], $2::bigint[]) WITH ORDINALITY AS u (writer, id, nth) \
               ORDER BY u.nth OFFSET 0) u \
             WHERE s.id = ANY (ARRAY[u.id]) AND s.writer::text = u.writer RETURNING s.id, s.writer::text",
        )
        .bind(keys.iter().map(|key| key.writer.to_string()).collect::<Vec<_>>())
        .bind(keys.iter().map(|key| key.id).collect::<Vec<_>>())
        .fetch_all(&mut **self.connection())
        .timed("taking staged messages")
        .await?;
        rows.into_iter()
            .map(|(id, writer)| key_of(&writer, id))
            .collect::<Result<_, _>>()
            .during("taking staged messages")
    }
}

/// No wait for the database is without end (`pool.rs`).
async fn in_time<T>(longest: Duration, answer: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    timeout(longest, answer).await.unwrap_or_else(|_| Err(Error::Io(ErrorKind::TimedOut.into())))
}

fn key_of(writer: &str, id: i64) -> Result<StagedKey, Error> {
    let writer = writer.parse().map_err(|_| Error::Protocol(format!("{writer:?} is not a transaction id")))?;
    Ok(StagedKey { writer, id })
}

fn look_of(rows: &[PgRow]) -> Result<Look, Error> {
    let sight = rows.first().map(|row| row.try_get("sight")).transpose()?.and_then(Sight::parse);
    let sight = sight.ok_or_else(|| Error::Protocol("the query for staged messages returned no snapshot".into()))?;
    let mut messages = Vec::with_capacity(rows.len());
    for row in rows {
        // Without any, there is one row that says so.
        let Some(writer) = row.try_get::<Option<String>, _>("writer")? else { continue };
        messages.push(StagedMessage {
            key: key_of(&writer, row.try_get("id")?)?,
            queue: QueueName { tenant: TenantId(row.try_get("tenant")?), name: row.try_get("queue")? },
            partition: row.try_get("partition")?,
            transaction_id: row.try_get("transaction_id")?,
            payload: row.try_get("payload")?,
            headers: row.try_get("headers")?,
            bytes: usize::try_from(row.try_get::<i32, _>("bytes")?).unwrap_or(0),
            staged_at: row.try_get("staged_at")?,
            age: Duration::try_from_secs_f64(row.try_get("age")?).unwrap_or_default(),
        });
    }
    let has_timers = rows.first().map(|row| row.try_get("has_timers")).transpose()?.unwrap_or(false);
    Ok(Look { sight, messages, has_timers })
}

fn ack_of(row: &PgRow) -> Result<StagedAck, Error> {
    let wait: Option<f64> = row.try_get("wait")?;
    Ok(StagedAck {
        partition: PartitionId(row.try_get("partition_id")?),
        group: GroupId(row.try_get("group_id")?),
        worker: LeaseId(row.try_get("worker_id")?),
        is_over: row.try_get("is_over")?,
        comes_again: row.try_get("comes_again")?,
        wait: wait.and_then(|wait| Duration::try_from_secs_f64(wait).ok()),
        completed: row.try_get::<i64, _>("completed")?.unsigned_abs(),
    })
}

fn letter_of(row: &PgRow) -> Result<StagedLetter, Error> {
    Ok(StagedLetter {
        source: LetterSource {
            base: Offset(row.try_get("base_offset")?),
            payload_bytes: usize::try_from(row.try_get::<i32, _>("payload_bytes")?).unwrap_or(0),
            frames: row.try_get("frames")?,
            created_at: row.try_get("created_at")?,
            tenant: TenantId(row.try_get("tenant")?),
            queue: QueueId(row.try_get("queue_id")?),
            queue_name: row.try_get("queue_name")?,
            partition_name: row.try_get("partition_name")?,
        },
        partition: PartitionId(row.try_get("partition_id")?),
        offset: Offset(row.try_get("log_offset")?),
        group_name: row.try_get("group_name")?,
        reason: row.try_get("reason")?,
        retry_count: row.try_get("retry_count")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_names_what_was_open() {
        let sight = |text: &str| Sight::parse(text.to_owned()).map(|sight| (sight.next, sight.open.join(" ")));
        assert_eq!(sight("10:20:10,14"), Some(("20".into(), "10 14".into())));
        assert_eq!(sight("20:20:"), Some(("20".into(), String::new())));
        assert_eq!(sight(""), None);
    }
}
