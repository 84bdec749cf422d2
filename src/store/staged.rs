//! Reads the pushes and acks that applications have made with the SQL functions `queen.push` and `queen.ack`. Each is a
//! table row, which a broker deletes when it processes it.
//!
//! A poll finds new rows by comparing their transaction ids with the snapshot of the previous poll. Remembering the
//! last row id would miss rows, because a transaction that began long ago may commit now. Reading the whole table would
//! be slow, because deleted rows stay in the index while an old transaction is open.

pub mod backlog;
pub mod letters;
pub mod new_groups;

use std::io::ErrorKind;
use std::time::Duration;

use chrono::{DateTime, Utc};
use futures_util::TryFutureExt;
use sqlx::postgres::PgRow;
use sqlx::{Connection as _, Error, PgConnection, Row};
use tokio::time::timeout;
use uuid::Uuid;

use crate::ids::{GroupId, LeaseId, PartitionId, QueueName, TenantId};
use crate::store::cursors::acks::last_errors::LastError;
use crate::store::database::connection::is_outcome_unknown;
use crate::store::error::{During, StoreResult, Timed};
pub use crate::store::messages::append_statements::StagedKey;
use crate::store::messages::segments::AppendTx;
use crate::store::{Generation, Store};

/// The advisory lock that a broker holds while it polls for pushes and acks made from SQL. The SQL functions
/// `queen.ring()` and `queen.push()` send a `NOTIFY` only if it is free.
const POLLER_LOCK: i64 = 125_779_851_964_020;
/// How many times a broker tries to take [`POLLER_LOCK`]. An attempt can fail because `queen.push()` holds the lock
/// briefly to check whether it is free.
const POLLER_LOCK_TRIES: u32 = 5;
/// The maximum number of SQL pushes, or of SQL acks, that one poll reads.
pub const ROWS_MAX: usize = 1000;
/// The byte limit for payloads in one poll of `queen.staged_messages`. A larger payload is fetched separately.
pub const POLL_BYTES_MAX: usize = 1 << 20;

/// A message that an application has pushed from SQL.
#[derive(Clone, Debug)]
pub struct StagedMessage {
    pub key: StagedKey,
    pub queue: QueueName,
    pub partition: String,
    pub transaction_id: Option<String>,
    /// The payload as JSON, or `None` if it is so large that it must be fetched with [`StagingConnection::payload`].
    pub payload: Option<String>,
    /// The message's headers, as a JSON object.
    pub headers: Option<String>,
    /// The size of the payload and the headers.
    pub bytes: usize,
    pub staged_at: DateTime<Utc>,
    /// How long the message has been waiting for a broker, by the database's clock.
    pub age: Duration,
}

/// A parsed `pg_snapshot`, which tells which transactions had ended at some moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionSnapshot {
    text: String,
    /// The snapshot's `xmax`. Transactions with this id or a higher one are not visible in the snapshot.
    next: String,
    /// The transactions that were in progress.
    open: Vec<String>,
}

impl TransactionSnapshot {
    /// Parses the text form of a `pg_snapshot`, which is `xmin:xmax:xip,...`.
    pub(in crate::store) fn parse(text: String) -> Option<TransactionSnapshot> {
        let mut parts = text.splitn(3, ':').skip(1);
        let next = parts.next()?.to_owned();
        let open = parts.next()?.split(',').filter(|xid| !xid.is_empty()).map(str::to_owned).collect();
        Some(TransactionSnapshot { text, next, open })
    }

    /// Returns the arguments of `queen.new_writers`. If `since` is `None`, they select all transactions.
    pub(in crate::store) fn parameters(since: Option<&TransactionSnapshot>) -> (&[String], &str) {
        since.map_or((&[], "0"), |since| (&since.open, &since.next))
    }

    /// Whether the transaction `xid` had ended when the snapshot was taken.
    pub fn includes(&self, xid: u64) -> bool {
        self.next.parse().is_ok_and(|next: u64| xid < next) && !self.open.iter().any(|open| open.parse() == Ok(xid))
    }
}

/// The result of one poll for messages that applications have pushed from SQL.
#[derive(Debug)]
pub struct StagedPoll {
    /// The snapshot with which the poll ran.
    pub snapshot: TransactionSnapshot,
    /// The messages, in the order in which they were pushed.
    pub messages: Vec<StagedMessage>,
    /// Whether timers were scheduled or cancelled from SQL since the previous poll.
    pub has_timers: bool,
    /// Whether acks from SQL were committed since the previous poll.
    pub has_acks: bool,
}

impl StagedPoll {
    /// The total size of the messages, including payloads that must be fetched separately.
    pub fn bytes(&self) -> usize {
        self.messages.iter().map(|message| message.bytes).sum()
    }

    /// Whether the poll reached one of its limits, so that more messages may be waiting.
    pub fn is_full(&self) -> bool {
        self.messages.len() >= ROWS_MAX || self.bytes() >= POLL_BYTES_MAX
    }
}

/// An ack that an application has committed from SQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagedAck {
    pub partition: PartitionId,
    pub group: GroupId,
    /// The id of the lease that was acknowledged.
    pub lease_id: LeaseId,
    /// Whether the ack has ended the lease.
    pub is_over: bool,
    /// Whether some of the lease's messages will be redelivered.
    pub redelivers: bool,
    /// The number of messages that the ack completed.
    pub completed: u64,
    /// The error of a nack on an encrypted queue, which the broker must encrypt and store.
    pub error: Option<LastError>,
}

const POLL_ALL: &str = "SELECT *, extract(epoch FROM clock_timestamp() - staged_at)::float8 AS age FROM queen.poll_staged($1, $2, $3, $4, $5)";
const POLL_FILTERED: &str = "SELECT *, extract(epoch FROM clock_timestamp() - staged_at)::float8 AS age \
     FROM queen.poll_staged($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";

const TAKE_ACKS: &str = "WITH found AS MATERIALIZED (SELECT s.* FROM queen.new_writers($1, $2) w, \
       LATERAL (SELECT ctid AS place FROM queen.staged_acks WHERE writer BETWEEN w.low AND w.high ORDER BY writer OFFSET 0) s LIMIT $3) \
     DELETE FROM queen.staged_acks a USING found f WHERE a.ctid = f.place \
     RETURNING a.partition_id, a.group_id, a.worker_id, a.is_over, a.comes_again, a.completed, a.last_error";

/// The dedicated connection that polls for pushes, acks and timer changes made from SQL.
///
/// It is outside the pools, because it holds a session lock while this broker polls. Its snapshots are valid only while
/// the connection lives, because PostgreSQL can reuse transaction ids after a crash.
#[derive(Debug)]
pub struct StagingConnection {
    session: PgConnection,
    response_timeout: Duration,
    /// Whether the broker must poll even while idle. This is so if PostgreSQL allows prepared transactions, because
    /// those cannot send `NOTIFY`.
    never_sleeps: bool,
    is_polling: bool,
    generation: Generation,
    opened_in: u64,
}

impl Store {
    pub async fn open_staging_connection(&self) -> StoreResult<StagingConnection> {
        let (limits, generation, opened_in) =
            (self.claims.limits(), self.generation.clone(), self.generation.current());
        let opening = async {
            let mut session = self.claims.connector().connect(limits.statement).await?;
            let prepared: String = sqlx::query_scalar("SELECT current_setting('max_prepared_transactions')")
                .fetch_one(&mut session)
                .await?;
            Ok::<_, Error>((session, prepared != "0"))
        };
        let (session, never_sleeps) =
            with_timeout(limits.checkout, opening).timed("looking for staged messages").await?;
        let response_timeout = limits.statement;
        Ok(StagingConnection { session, response_timeout, never_sleeps, is_polling: false, generation, opened_in })
    }
}

impl StagingConnection {
    /// Whether this broker must poll for SQL pushes even while idle, because it cannot rely on `NOTIFY`.
    pub fn never_sleeps(&self) -> bool {
        self.never_sleeps
    }

    /// Whether this connection holds [`POLLER_LOCK`].
    pub fn is_polling(&self) -> bool {
        self.is_polling
    }

    /// Takes [`POLLER_LOCK`], so that pushes and acks from SQL stop sending `NOTIFY`. Returns `false` if another broker
    /// holds the lock.
    pub async fn start_polling(&mut self) -> StoreResult<bool> {
        self.generation.check(self.opened_in).during("looking for staged messages")?;
        if self.is_polling {
            return Ok(true);
        }
        for _ in 0..POLLER_LOCK_TRIES {
            let taken =
                sqlx::query_scalar("SELECT pg_try_advisory_lock($1)").bind(POLLER_LOCK).fetch_one(&mut self.session);
            if with_timeout(self.response_timeout, taken).timed("looking for staged messages").await? {
                self.is_polling = true;
                return Ok(true);
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(false)
    }

    /// Releases the polling lock. Applications then announce their SQL pushes and acks with `NOTIFY`.
    pub async fn stop_polling(&mut self) -> StoreResult<()> {
        let unlock = sqlx::query("SELECT pg_advisory_unlock($1)").bind(POLLER_LOCK).execute(&mut self.session);
        with_timeout(self.response_timeout, unlock).timed("looking for staged messages").await?;
        self.is_polling = false;
        Ok(())
    }

    /// Returns the virtual ids of the open transactions that have made a push, ack or timer change from SQL. Such a
    /// transaction sends no `NOTIFY` if it saw that a broker was polling.
    pub async fn open_writers(&mut self) -> StoreResult<Vec<String>> {
        let open = sqlx::query_scalar(
            "SELECT virtualtransaction FROM pg_locks WHERE locktype = 'relation' AND mode = 'RowExclusiveLock' \
               AND relation IN ('queen.staged_messages'::regclass, 'queen.staged_acks'::regclass, 'queen.staged_timers'::regclass) \
               AND database = (SELECT datid FROM pg_stat_get_activity(pg_backend_pid()))",
        )
        .fetch_all(&mut self.session);
        with_timeout(self.response_timeout, open).timed("looking for staged messages").await
    }

    /// Whether a commit waits for the lock that PostgreSQL holds during each commit with a `NOTIFY`.
    pub async fn are_commits_queued(&mut self) -> StoreResult<bool> {
        let queued = sqlx::query_scalar::<_, bool>(
            "SELECT EXISTS (SELECT FROM pg_locks \
               WHERE locktype = 'object' AND classid = 'pg_database'::regclass AND objid = 0 AND NOT granted)",
        )
        .fetch_one(&mut self.session);
        with_timeout(self.response_timeout, queued).timed("looking for staged messages").await
    }

    /// Keeps an idle connection from being closed by a proxy, and finds a broken one before a push has to wait for it.
    pub async fn ping(&mut self) -> StoreResult<()> {
        with_timeout(self.response_timeout, self.session.ping()).timed("ping").await
    }

    /// Returns the id of the oldest row in each of `queen.staged_messages`, `staged_acks` and `staged_letters`.
    pub async fn oldest_rows(&mut self) -> StoreResult<Vec<String>> {
        let firsts = sqlx::query_scalar::<_, String>(
            "(SELECT 'message ' || id FROM queen.staged_messages WHERE id > 0 ORDER BY id LIMIT 1) UNION ALL \
             (SELECT 'ack ' || id FROM queen.staged_acks WHERE writer > '0'::xid8 ORDER BY writer, id LIMIT 1) UNION ALL \
             (SELECT 'letter ' || id FROM queen.staged_letters ORDER BY id LIMIT 1)",
        )
        .fetch_all(&mut self.session);
        with_timeout(self.response_timeout, firsts).timed("looking for staged messages").await
    }

    /// Reads the payload of a message pushed from SQL. Returns `None` if another broker has already stored it.
    pub async fn payload(&mut self, key: StagedKey) -> StoreResult<Option<String>> {
        let payload =
            sqlx::query_scalar("SELECT payload FROM queen.staged_messages WHERE writer::text = $1 AND id = $2")
                .bind(key.writer.to_string())
                .bind(key.id)
                .fetch_optional(&mut self.session);
        with_timeout(self.response_timeout, payload).timed("looking for staged messages").await
    }

    /// Reads the next messages that were pushed from SQL, skipping the `excluded` partitions and the `busy` queues.
    ///
    /// The read starts after the key `after`. If that is `None`, it starts at the first message that was committed
    /// after the snapshot `since`. If the snapshot `within` is given, only messages that are visible in it are
    /// returned.
    pub async fn poll_messages(
        &mut self,
        since: Option<&TransactionSnapshot>,
        within: Option<&TransactionSnapshot>,
        after: Option<StagedKey>,
        excluded: &[(QueueName, String)],
        busy: &[QueueName],
    ) -> StoreResult<StagedPoll> {
        self.generation.check(self.opened_in).during("looking for staged messages")?;
        // On the first poll every row is new, so start at id 0 instead of searching for the first new row.
        let after = after.map(|key| key.id).or(since.is_none().then_some(0));
        let (open, next) = TransactionSnapshot::parameters(since);
        let is_filtered = within.is_some() || !excluded.is_empty() || !busy.is_empty();
        let mut query = sqlx::query(if is_filtered { POLL_FILTERED } else { POLL_ALL })
            .bind(open)
            .bind(next)
            .bind(after)
            .bind(ROWS_MAX as i64)
            .bind(POLL_BYTES_MAX as i64);
        if is_filtered {
            query = query
                .bind(within.map(|within| within.text.as_str()))
                .bind(excluded.iter().map(|(queue, _)| queue.tenant.0).collect::<Vec<Uuid>>())
                .bind(excluded.iter().map(|(queue, _)| queue.name.clone()).collect::<Vec<String>>())
                .bind(excluded.iter().map(|(_, partition)| partition.clone()).collect::<Vec<String>>())
                .bind(busy.iter().map(|queue| queue.tenant.0).collect::<Vec<Uuid>>())
                .bind(busy.iter().map(|queue| queue.name.clone()).collect::<Vec<String>>());
        }
        let rows = query.fetch_all(&mut self.session);
        let rows = with_timeout(self.response_timeout, rows).timed("looking for staged messages").await?;
        decode_poll(&rows).during("looking for staged messages")
    }

    /// Deletes and returns the acks made from SQL that were committed after the snapshot `since`. The SQL function
    /// `queen.ack` has already moved the cursors. If the response is lost, or this broker dies, a scan finds their partitions.
    pub async fn take_acks(&mut self, since: Option<&TransactionSnapshot>) -> StoreResult<Vec<StagedAck>> {
        let (open, next) = TransactionSnapshot::parameters(since);
        let rows = sqlx::query(TAKE_ACKS).bind(open).bind(next).bind(ROWS_MAX as i64).fetch_all(&mut self.session);
        let lost = self.generation.lost_commits();
        let response = with_timeout(self.response_timeout, rows).inspect_err(|error| {
            if is_outcome_unknown(error) {
                lost.report();
            }
        });
        let rows = response.timed("taking staged acks").await?;
        rows.iter().map(ack_of).collect::<Result<_, _>>().during("taking staged acks")
    }

    /// Closes the connection, which also releases the polling lock.
    pub async fn close(self) {
        let _ = timeout(Duration::from_secs(1), self.session.close()).await;
    }
}

impl AppendTx {
    /// Deletes from `queen.staged_messages` the SQL pushes that this transaction is about to store. Returns the keys
    /// that still existed; the others were already stored by another transaction. `keys` must be sorted.
    pub async fn take_staged(&mut self, keys: &[StagedKey]) -> StoreResult<Vec<StagedKey>> {
        let rows: Vec<(i64, String)> = sqlx::query_as(
            "DELETE FROM queen.staged_messages s USING ( \
               SELECT u.writer, u.id FROM unnest($1::text[], $2::bigint[]) WITH ORDINALITY AS u (writer, id, nth) \
               ORDER BY u.nth OFFSET 0) u \
             WHERE s.id = ANY (ARRAY[u.id]) AND s.writer::text = u.writer RETURNING s.id, s.writer::text",
        )
        .bind(keys.iter().map(|key| key.writer.to_string()).collect::<Vec<_>>())
        .bind(keys.iter().map(|key| key.id).collect::<Vec<_>>())
        .fetch_all(&mut *self.tx)
        .timed("taking staged messages")
        .await?;
        rows.into_iter()
            .map(|(id, writer)| key_of(&writer, id))
            .collect::<Result<_, _>>()
            .during("taking staged messages")
    }
}

/// Applies a timeout to a query on the polling connection, which is outside the pools and so lacks their timeout.
/// Without it, a query to an unreachable server could hang forever.
async fn with_timeout<T>(longest: Duration, response: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    timeout(longest, response).await.unwrap_or_else(|_| Err(Error::Io(ErrorKind::TimedOut.into())))
}

fn key_of(writer: &str, id: i64) -> Result<StagedKey, Error> {
    let writer = writer.parse().map_err(|_| Error::Protocol(format!("{writer:?} is not a transaction id")))?;
    Ok(StagedKey { writer, id })
}

fn decode_poll(rows: &[PgRow]) -> Result<StagedPoll, Error> {
    let sight = rows.first().map(|row| row.try_get("sight")).transpose()?.and_then(TransactionSnapshot::parse);
    let sight = sight.ok_or_else(|| Error::Protocol("the query for staged messages returned no snapshot".into()))?;
    let mut messages = Vec::with_capacity(rows.len());
    for row in rows {
        // If there are no messages, the query returns one row that holds only the snapshot.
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
    let flag = |name: &str| rows.first().map_or(Ok(false), |row| row.try_get(name));
    Ok(StagedPoll { snapshot: sight, messages, has_timers: flag("has_timers")?, has_acks: flag("has_acks")? })
}

fn ack_of(row: &PgRow) -> Result<StagedAck, Error> {
    Ok(StagedAck {
        partition: PartitionId(row.try_get("partition_id")?),
        group: GroupId(row.try_get("group_id")?),
        lease_id: LeaseId(row.try_get("worker_id")?),
        is_over: row.try_get("is_over")?,
        redelivers: row.try_get("comes_again")?,
        completed: row.try_get::<i64, _>("completed")?.unsigned_abs(),
        error: row.try_get::<Option<&[u8]>, _>("last_error")?.and_then(LastError::unpack),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_names_what_was_open() {
        let sight =
            |text: &str| TransactionSnapshot::parse(text.to_owned()).map(|sight| (sight.next, sight.open.join(" ")));
        assert_eq!(sight("10:20:10,14"), Some(("20".into(), "10 14".into())));
        assert_eq!(sight("20:20:"), Some(("20".into(), String::new())));
        assert_eq!(sight(""), None);
    }
}
