//! Stores timers, which are messages that will be pushed at a later time.
//!
//! A transaction that schedules or cancels a timer takes an advisory lock on the timer's name, and then locks its row.
//! A transaction that fires a timer locks the row as its last step, so that others wait only for its commit.
//!
//! A pending timer is always updated in place. If its row were deleted and inserted again, a session that was waiting
//! for the row lock would find no row.

mod due;
pub(in crate::store) mod pending;
pub mod requests;
pub mod turns;
mod usage;

use std::collections::HashSet;
use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::{FromRow, Row};
use uuid::Uuid;

use crate::ids::{QueueName, TenantId};
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::messages::segments::AppendTx;
use crate::store::names::NameLock;
use crate::store::statement::sql_file;

/// Identifies a timer within a tenant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, FromRow)]
pub struct TimerName {
    /// The queue to which the timer's message is pushed.
    pub queue: String,
    /// The timer's key, which is unique within its queue.
    pub key: String,
}

impl TimerName {
    pub fn lock(&self, tenant: TenantId) -> NameLock {
        NameLock::of("timer", tenant, [&self.queue, &self.key])
    }
}

/// The message that a timer pushes when it fires.
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
pub struct TimerMessage {
    pub partition: String,
    /// The message's transaction id.
    pub txn: String,
    pub message_id: Uuid,
    /// The `sub` claim of the client that scheduled the timer.
    pub producer_sub: Option<String>,
    /// The payload as the client sent it, or its encrypted form.
    pub payload: Vec<u8>,
    /// Whether the payload is compressed.
    pub is_zstd: bool,
    /// Whether a broker has encrypted the payload, and must decrypt it when the timer fires.
    pub is_encrypted: bool,
    /// Whether the client claimed that it had already encrypted the payload. The broker never decrypts such a payload.
    /// Otherwise a client could submit a stolen ciphertext and receive its plaintext.
    pub came_encrypted: bool,
    /// The schedule of a repeating timer, as JSON.
    pub repeat: Option<String>,
    /// The message's headers, as a JSON object.
    pub headers: Option<String>,
    /// If true, the message is dropped when the timer fires if the partition already has its transaction id. Only
    /// delayed pushes set this.
    pub deduplicates: bool,
}

impl TimerMessage {
    pub fn header_bytes(&self) -> usize {
        self.headers.as_ref().map_or(0, String::len)
    }
}

/// A page of a timer listing ends once the timers' headers add up to more than this many bytes.
pub const PAGE_HEADER_BYTES_MAX: usize = 1 << 20;

/// A pending timer.
#[derive(Clone, Debug, FromRow)]
pub struct TimerRow {
    #[sqlx(flatten)]
    pub name: TimerName,
    /// In listings, the message's payload is empty.
    #[sqlx(flatten)]
    pub message: TimerMessage,
    pub deliver_at: DateTime<Utc>,
    /// How many attempts to push the timer's message have failed.
    pub attempts: i32,
    /// The error of the latest failed attempt.
    pub last_error: Option<String>,
    /// When the timer was first scheduled.
    pub created_at: DateTime<Utc>,
    /// When the timer was last scheduled.
    pub updated_at: DateTime<Utc>,
    /// The database's clock when this was read.
    pub read_at: DateTime<Utc>,
}

/// A change to one timer: its tenant, its name, and its new message and due time, or `None` to delete it. The flag
/// says whether the producer gave a time instead of a delay.
pub type TimerChange<'a> = (TenantId, &'a TimerName, Option<(&'a TimerMessage, DateTime<Utc>, bool)>);

/// Identifies a timer to lock. The `usize` is a payload length: the stored payload is read only if it is that long.
pub type WantedTimer<'a> = (TenantId, &'a TimerName, usize);

/// The database's current time, and the timers that were found and locked.
type LockedTimers = (DateTime<Utc>, Vec<(TenantId, TimerRow)>);

/// A due timer with its tenant.
pub type Due = (TenantId, TimerRow);

/// A due timer and, if it repeats, the id and due time of its next message.
pub type TimerFiring<'a> = (&'a Due, Option<(Uuid, DateTime<Utc>)>);

/// The timers that a transaction has deleted or rescheduled in order to fire them. They are identified by name, because
/// copies of a timer in other queues or tenants can have the same message id.
#[derive(Debug, Default)]
pub struct Taken<'a>(HashSet<(TenantId, &'a TimerName)>);

impl Taken<'_> {
    pub fn contains(&self, (tenant, timer): &Due) -> bool {
        self.0.contains(&(*tenant, &timer.name))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl AppendTx {
    /// Locks and reads timers. It first applies their changes in `queen.staged_timers`, which SQL functions write. The
    /// caller must hold the timers' advisory locks.
    ///
    /// A stored payload is read only if it has the length given in `names`, and is returned empty otherwise. The caller
    /// only compares it with a new payload of that length, so a larger one need not be loaded.
    pub async fn lock_timers(&mut self, names: &[WantedTimer<'_>]) -> StoreResult<LockedTimers> {
        let (locked, has_staged) = self.lock_timer_rows(names).await?;
        if !has_staged {
            return Ok(locked);
        }
        self.apply_staged_timers(names).await?;
        Ok(self.lock_timer_rows(names).await?.0)
    }

    /// Locks and reads the timers' rows. The flag is true if any has a change waiting in `queen.staged_timers`.
    pub(in crate::store) async fn lock_timer_rows(
        &mut self,
        names: &[WantedTimer<'_>],
    ) -> StoreResult<(LockedTimers, bool)> {
        let rows = sqlx::query(sql_file!("lock_timers"))
            .bind(names.iter().map(|(tenant, ..)| tenant.0).collect::<Vec<_>>())
            .bind(names.iter().map(|(_, name, _)| name.queue.as_str()).collect::<Vec<_>>())
            .bind(names.iter().map(|(_, name, _)| name.key.as_str()).collect::<Vec<_>>())
            .bind(names.iter().map(|(.., bytes)| *bytes as i64).collect::<Vec<_>>())
            .fetch_all(&mut *self.tx)
            .timed("locking timers")
            .await?;
        let read = || {
            let mut found = Vec::new();
            let (mut now, mut has_staged) = (DateTime::UNIX_EPOCH, false);
            for row in &rows {
                (now, has_staged) = (row.try_get("now")?, row.try_get("has_staged")?);
                if let Some(tenant) = row.try_get::<Option<Uuid>, _>("tenant")? {
                    found.push((TenantId(tenant), TimerRow::from_row(row)?));
                }
            }
            Ok::<_, sqlx::Error>(((now, found), has_staged))
        };
        read().during("locking timers")
    }

    /// Inserts, updates or deletes timers. The caller must hold their advisory locks and row locks.
    pub async fn write_timers(&mut self, changes: &[TimerChange<'_>], now: DateTime<Utc>) -> StoreResult<()> {
        let messages = || changes.iter().map(|(.., set)| set.map(|(message, ..)| message));
        let xid: String = sqlx::query_scalar(sql_file!("write_timers"))
            .bind(changes.iter().map(|(tenant, ..)| tenant.0).collect::<Vec<_>>())
            .bind(changes.iter().map(|(_, name, _)| name.queue.as_str()).collect::<Vec<_>>())
            .bind(changes.iter().map(|(_, name, _)| name.key.as_str()).collect::<Vec<_>>())
            .bind(changes.iter().map(|(.., set)| set.map(|(_, at, _)| at)).collect::<Vec<_>>())
            .bind(messages().map(|message| Some(message?.partition.as_str())).collect::<Vec<_>>())
            .bind(messages().map(|message| Some(message?.message_id)).collect::<Vec<_>>())
            .bind(messages().map(|message| Some(message?.is_zstd)).collect::<Vec<_>>())
            .bind(messages().map(|message| Some(message?.is_encrypted)).collect::<Vec<_>>())
            .bind(messages().map(|message| Some(message?.txn.as_str())).collect::<Vec<_>>())
            .bind(messages().map(|message| message?.producer_sub.as_deref()).collect::<Vec<_>>())
            .bind(messages().map(|message| Some(message?.payload.as_slice())).collect::<Vec<_>>())
            .bind(messages().map(|message| message?.repeat.as_deref()).collect::<Vec<_>>())
            .bind(messages().map(|message| Some(message?.came_encrypted)).collect::<Vec<_>>())
            .bind(messages().map(|message| message?.headers.as_deref()).collect::<Vec<_>>())
            .bind(now)
            .bind(self.has_old_versions)
            .bind(messages().map(|message| Some(message?.deduplicates)).collect::<Vec<_>>())
            .bind(changes.iter().map(|(.., set)| set.map(|(.., is_absolute)| is_absolute)).collect::<Vec<_>>())
            .fetch_one(&mut *self.tx)
            .timed("writing timers")
            .await?;
        self.xid = xid.parse().ok().or(self.xid);
        Ok(())
    }

    /// Deletes due timers, or reschedules those that repeat, and returns which ones it took. If the next repetition of a
    /// timer is already overdue, it fires after the other timers that are due now.
    ///
    /// A timer is skipped if it has changed since it was read. It is also skipped if an SQL function has cancelled or
    /// replaced it, even if no broker has applied that change yet.
    ///
    /// The statement waits for locked rows. Skipping one would let later timers of its partition fire first. A
    /// transaction that has just failed may still hold the lock, because PostgreSQL reports an error before it releases the locks.
    pub async fn take_timers<'a>(&mut self, due: &[TimerFiring<'a>]) -> StoreResult<Taken<'a>> {
        let mut taken = Taken::default();
        if !self.try_take_timers(due, &mut taken).await? {
            let missed: Vec<TimerFiring<'a>> = due.iter().copied().filter(|(due, _)| !taken.contains(due)).collect();
            self.try_take_timers(&missed, &mut taken).await?;
        }
        Ok(taken)
    }

    /// One attempt of [`AppendTx::take_timers`]. Returns false if a timer was locked but not fired. That happens
    /// when another session has just updated the row: the statement locks the new version, which its snapshot cannot
    /// see. A second attempt then succeeds, because the row is already locked.
    async fn try_take_timers<'a>(&mut self, due: &[TimerFiring<'a>], taken: &mut Taken<'a>) -> StoreResult<bool> {
        let (positions, locked): (Vec<i64>, i64) = sqlx::query_as(sql_file!("take_timers"))
            .bind(due.iter().map(|((tenant, _), _)| tenant.0).collect::<Vec<_>>())
            .bind(due.iter().map(|((_, timer), _)| timer.name.queue.as_str()).collect::<Vec<_>>())
            .bind(due.iter().map(|((_, timer), _)| timer.name.key.as_str()).collect::<Vec<_>>())
            .bind(due.iter().map(|((_, timer), _)| timer.message.message_id).collect::<Vec<_>>())
            .bind(due.iter().map(|(_, next)| next.map(|(id, _)| id)).collect::<Vec<_>>())
            .bind(due.iter().map(|(_, next)| next.map(|(_, at)| at)).collect::<Vec<_>>())
            .bind(self.has_old_versions)
            // The next due time follows from this reading. If the clock has stepped back since, a repair must find the row.
            .bind(due.iter().map(|((_, timer), _)| timer.read_at).collect::<Vec<_>>())
            .fetch_one(&mut *self.tx)
            .timed("taking timers")
            .await?;
        let fired = positions.iter().filter_map(|nth| due.get(usize::try_from(*nth).ok()?).copied());
        taken.0.extend(fired.map(|((tenant, timer), _)| (*tenant, &timer.name)));
        Ok(positions.len() as i64 == locked)
    }
}

impl Store {
    /// Records each timer's error, and schedules a retry after its backoff. Concurrent failures on several brokers
    /// count as one attempt, and locked timers are skipped. Returns the number of postponed timers.
    pub async fn postpone_timers(&self, failed: &[(&Due, &str, Duration)], is_attempt: bool) -> StoreResult<u64> {
        let done = sqlx::query(
            "WITH free AS MATERIALIZED ( \
               SELECT u.*, t.place FROM unnest($1::uuid[], $2::text[], $3::text[], $4::uuid[], $5::int[], $6::text[], $7::float8[]) \
                 AS u (tenant, queue, key, message_id, attempts, error, backoff) \
               CROSS JOIN LATERAL (SELECT ctid AS place \
               FROM queen.timers WHERE tenant = u.tenant AND queue = u.queue AND key = u.key \
                 AND message_id = u.message_id AND attempts = u.attempts \
                 AND row_id > coalesce((SELECT * FROM queen.last_deletion(u.tenant, 'timers', u.queue, u.key)), -1) ORDER BY row_id DESC LIMIT 1 \
               FOR UPDATE SKIP LOCKED) t) \
             UPDATE queen.timers t SET attempts = t.attempts + $8::bool::int, last_error = f.error, fired_at = statement_timestamp(), \
               fire_at = statement_timestamp() + make_interval(secs => f.backoff) FROM free f WHERE t.ctid = f.place",
        )
        .bind(failed.iter().map(|((tenant, _), ..)| tenant.0).collect::<Vec<_>>())
        .bind(failed.iter().map(|((_, timer), ..)| timer.name.queue.as_str()).collect::<Vec<_>>())
        .bind(failed.iter().map(|((_, timer), ..)| timer.name.key.as_str()).collect::<Vec<_>>())
        .bind(failed.iter().map(|((_, timer), ..)| timer.message.message_id).collect::<Vec<_>>())
        .bind(failed.iter().map(|((_, timer), ..)| timer.attempts).collect::<Vec<_>>())
        .bind(failed.iter().map(|(_, error, _)| *error).collect::<Vec<_>>())
        .bind(failed.iter().map(|(.., backoff)| backoff.as_secs_f64()).collect::<Vec<_>>())
        .bind(is_attempt)
        .execute(&self.pool)
        .timed("writing timers")
        .await?;
        Ok(done.rows_affected())
    }

    /// Returns the queues among `queues` that have no pending timer.
    pub async fn queues_without_timers(&self, queues: &[QueueName<&str>]) -> StoreResult<Vec<(TenantId, String)>> {
        let found: Vec<(Uuid, String)> = sqlx::query_as(
            "SELECT u.tenant, u.queue FROM unnest($1::uuid[], $2::text[]) AS u (tenant, queue) \
             WHERE (SELECT t.key FROM queen.timers t WHERE t.tenant = u.tenant AND t.queue = u.queue ORDER BY t.key DESC LIMIT 1) IS NULL",
        )
        .bind(queues.iter().map(|queue| queue.tenant.0).collect::<Vec<_>>())
        .bind(queues.iter().map(|queue| queue.name).collect::<Vec<_>>())
        .fetch_all(&self.claims)
        .timed("finding due timers")
        .await?;
        Ok(found.into_iter().map(|(tenant, queue)| (TenantId(tenant), queue)).collect())
    }

    /// Deletes a queue's timers and their staged changes, `rows_max` per transaction. Returns whether any was pending.
    pub async fn delete_timers(&self, tenant: TenantId, queue: &str, rows_max: i64) -> StoreResult<bool> {
        let had_timers = !self.list_timers(tenant, queue, "", "", 1).await?.is_empty();
        let full = rows_max.unsigned_abs();
        // Timers go first, because a cancelled timer could fire once its staged cancellation is deleted.
        while self.delete_timer_rows(tenant, queue, rows_max).await? == full {}
        while self.delete_staged_timers(tenant, queue, rows_max).await? == full {}
        // A broker may have applied staged changes in the meantime.
        while self.delete_timer_rows(tenant, queue, rows_max).await? == full {}
        Ok(had_timers)
    }

    /// Deletes a timer, unless its queue exists.
    pub async fn delete_timer_without_queue(&self, tenant: TenantId, name: &TimerName) -> StoreResult<()> {
        let sql = "DELETE FROM queen.timers WHERE tenant = $1 AND queue = $2 AND key = $3 \
             AND (SELECT 1 FROM queen.queues WHERE tenant = $1 AND name = $2) IS NULL";
        let delete = sqlx::query(sql).bind(tenant.0).bind(&name.queue).bind(&name.key);
        delete.execute(&self.pool).timed("queue delete").await.map(drop)
    }

    async fn delete_timer_rows(&self, tenant: TenantId, queue: &str, rows_max: i64) -> StoreResult<u64> {
        let done = sqlx::query(
            "WITH gone AS MATERIALIZED ( \
               SELECT tenant, queue, key FROM queen.timers WHERE tenant = $1 AND queue = $2 ORDER BY key LIMIT $3 FOR UPDATE) \
             DELETE FROM queen.timers t USING gone g WHERE t.tenant = ANY (ARRAY[g.tenant]) AND t.queue = g.queue AND t.key = g.key",
        )
        .bind(tenant.0)
        .bind(queue)
        .bind(rows_max)
        .execute(&self.pool)
        .timed("queue delete")
        .await?;
        Ok(done.rows_affected())
    }
}
