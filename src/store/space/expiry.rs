//! The statements behind `deadLetterRetentionSeconds` and `groupExpirySeconds`.

use std::collections::HashMap;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{GroupId, QUEUE_MODE_GROUP, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

const DURING: &str = "finding due work";
const PAGE_PARTITIONS: i64 = 500;

const QUEUES_WITH_OLD_LETTERS: &str = "SELECT q.id FROM queen.queues q WHERE q.dead_letter_retention_seconds > 0 AND NOT q.fenced \
       AND (SELECT failed_at FROM queen.dead_letters WHERE queue_id = q.id ORDER BY failed_at LIMIT 1) \
         < now() - make_interval(secs => q.dead_letter_retention_seconds) ORDER BY random()";

/// Deletes up to `$2` dead letters, queue by queue in the order of `$1`. It looks past at most 1,000 that are locked,
/// or only seem old because the clock was behind.
const DELETE_OLD_LETTERS: &str = "DELETE FROM queen.dead_letters WHERE ctid = ANY (ARRAY( \
       SELECT d.place FROM unnest($1::int[]) AS u (id), LATERAL ( \
         SELECT now() - make_interval(secs => nullif(dead_letter_retention_seconds, 0)) AS cutoff FROM queen.queues \
         WHERE id = u.id AND NOT fenced OFFSET 0) q, LATERAL ( \
         SELECT ctid AS place, xmin AS version, failed_at FROM queen.dead_letters WHERE queue_id = u.id AND failed_at < q.cutoff \
         ORDER BY failed_at LIMIT $2 + 1000) d, LATERAL ( \
         SELECT FROM queen.dead_letters WHERE ctid = d.place AND (q.cutoff > (SELECT queen.misdated_before(now())) \
           OR queen.corrected_time(d.failed_at, d.version, now()) < q.cutoff) FOR UPDATE SKIP LOCKED) locked \
       LIMIT $2)) RETURNING queue_id";

/// Deletes the rows of groups that are gone, cannot expire now, or may be dated by a wrong clock. Their idle time starts again later.
const FORGET_USES: &str = "DELETE FROM queen.group_uses WHERE group_id = ANY (ARRAY( \
       SELECT group_id FROM queen.group_uses u WHERE greatest(used_at, checked_at) > clock_timestamp() \
       OR used_at < (SELECT greatest(stepped_at, CASE WHEN back_from <= now() THEN back_from END) FROM queen.clock WHERE one) OR ( \
         SELECT q.group_expiry_seconds = u.expiry_seconds AND NOT q.fenced AND q.paused_at IS NULL AND g.name <> ALL (q.paused_groups) \
         FROM queen.consumer_groups g, LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q \
         WHERE g.id = u.group_id) IS NOT TRUE FOR UPDATE SKIP LOCKED))";

const START_USES: &str = "INSERT INTO queen.group_uses (group_id, expiry_seconds, used_at) \
     SELECT g.id, q.group_expiry_seconds, greatest(now(), (SELECT seen_at FROM queen.clock WHERE one)) \
     FROM queen.queues q, LATERAL (SELECT id, name FROM queen.consumer_groups WHERE queue_id = q.id OFFSET 0) g \
     WHERE q.group_expiry_seconds > 0 AND NOT q.fenced AND q.paused_at IS NULL AND g.name <> ALL (q.paused_groups) \
       AND (SELECT 1 FROM queen.group_uses WHERE group_id = g.id) IS NULL \
     ORDER BY g.id ON CONFLICT DO NOTHING";

/// A pop updates the group's row in `queen.group_uses` before it claims, so it either prevents this deletion or finds
/// the group gone. Locked rows are skipped, because they are in use.
const DELETE_IDLE_GROUP: &str = "WITH unused AS MATERIALIZED ( \
       SELECT u.group_id FROM queen.group_uses u, queen.expiring_group(u.group_id, u.expiry_seconds) g \
       WHERE u.group_id = $1 AND u.used_at = $2 AND u.used_at < g.idle_before FOR UPDATE OF u SKIP LOCKED), \
     gone AS (DELETE FROM queen.consumer_groups WHERE id = ( \
       SELECT id FROM queen.consumer_groups WHERE id = (TABLE unused) FOR UPDATE SKIP LOCKED) RETURNING id, queue_id) \
     INSERT INTO queen.removals (group_id, queue_id) TABLE gone";

const RECHECK_RETENTION: &str = "INSERT INTO queen.retention_rechecks (queue_id) \
     SELECT id FROM queen.queues WHERE id = ANY ($1) AND retention_enabled AND completed_retention_seconds > 0 ORDER BY id \
     ON CONFLICT (queue_id) DO UPDATE SET after_at = excluded.after_at, after_id = excluded.after_id, until_id = NULL";

/// Whether any queue lets its dead letters or its groups expire.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Expiring {
    pub letters: bool,
    pub groups: bool,
}

/// A group that has not popped for at least half of its queue's `groupExpirySeconds`.
#[derive(Debug, sqlx::FromRow)]
pub struct IdleGroup {
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    pub queue: String,
    pub name: String,
    id: i32,
    queue_id: i32,
    used_at: DateTime<Utc>,
    /// Whether the whole time has passed.
    is_due: bool,
    deletes_completed: bool,
}

#[derive(Debug, sqlx::FromRow)]
struct Progress {
    group_id: Option<i32>,
    partitions: i64,
    last: Option<String>,
    /// The number of stored messages that the group has finished.
    finished: i64,
    is_leased: bool,
    held_at: Option<DateTime<Utc>>,
}

impl Store {
    pub async fn expiring(&self) -> StoreResult<Expiring> {
        sqlx::query_as("SELECT * FROM queen.expiry_in_use()").fetch_one(&self.claims).timed(DURING).await
    }

    pub async fn queues_with_old_letters(&self) -> StoreResult<Vec<QueueId>> {
        let ids: Vec<i32> = sqlx::query_scalar(QUEUES_WITH_OLD_LETTERS).fetch_all(&self.claims).timed(DURING).await?;
        Ok(ids.into_iter().map(QueueId).collect())
    }

    /// Deletes up to `rows_max` expired dead letters, and returns the queue of each. It finishes one queue before it starts
    /// on the next.
    pub async fn delete_old_letters(&self, queues: &[QueueId], rows_max: usize) -> StoreResult<Vec<QueueId>> {
        self.limit_wal().await;
        let ids: Vec<i32> = queues.iter().map(|queue| queue.0).collect();
        let deletion = sqlx::query_scalar(DELETE_OLD_LETTERS).bind(ids).bind(rows_max as i64).fetch_all(&self.claims);
        let ids: Vec<i32> = deletion.timed("deleting dead letters").await?;
        Ok(ids.into_iter().map(QueueId).collect())
    }

    pub async fn record_group_use(&self, group: GroupId) -> StoreResult<()> {
        let query = sqlx::query(sql_file!("record_group_uses")).bind(vec![group.0]).bind(None::<Uuid>).bind(false);
        query.execute(&self.claims).timed(DURING).await.map(drop)
    }

    /// Marks the groups with waiting pops as used, and records that this broker has reported them.
    pub async fn report_waiting_groups(&self, broker: Uuid, waiting: &[GroupId], is_serving: bool) -> StoreResult<()> {
        let waiting: Vec<i32> = waiting.iter().map(|group| group.0).collect();
        let query = sqlx::query(sql_file!("record_group_uses")).bind(waiting).bind(broker).bind(is_serving);
        query.execute(&self.claims).timed(DURING).await.map(drop)
    }

    /// Starts the idle time of the groups that can now expire, and forgets that of the others.
    pub async fn track_expiring_groups(&self) -> StoreResult<()> {
        for sql in [FORGET_USES, START_USES] {
            sqlx::query(sql).execute(&self.claims).timed(DURING).await?;
        }
        Ok(())
    }

    pub async fn take_idle_group(&self) -> StoreResult<Option<IdleGroup>> {
        sqlx::query_as(sql_file!("take_idle_group"))
            .bind(QUEUE_MODE_GROUP)
            .fetch_optional(&self.claims)
            .timed(DURING)
            .await
    }

    /// Deletes the group if it has expired and is still unused, and then returns its ids.
    pub async fn expire_group(&self, group: &IdleGroup) -> StoreResult<Option<(GroupId, QueueId)>> {
        if self.is_group_needed(group).await? || !group.is_due {
            return Ok(None);
        }
        let deletion = sqlx::query(DELETE_IDLE_GROUP).bind(group.id).bind(group.used_at).execute(&self.pool);
        let is_deleted = deletion.timed("group delete").await?.rows_affected() > 0;
        Ok(is_deleted.then_some((GroupId(group.id), QueueId(group.queue_id))))
    }

    /// A lease is recorded as a use, and so are a paused partition and a delayed retry, up to their end. The group that is
    /// ahead of all others is needed until its completed messages are deleted, because without it they would no longer
    /// count as completed, and could stay forever.
    async fn is_group_needed(&self, group: &IdleGroup) -> StoreResult<bool> {
        let compares = group.is_due && group.deletes_completed;
        let mut finished: HashMap<i32, i64> = HashMap::new();
        let (mut before, mut held_at) = (None::<String>, None);
        loop {
            let query =
                sqlx::query_as(sql_file!("group_progress")).bind(group.queue_id).bind(before).bind(PAGE_PARTITIONS);
            let query = query.bind(self.has_old_versions()).bind(group.id).bind(compares);
            let rows: Vec<Progress> = query.fetch_all(&self.pool).timed(DURING).await?;
            if rows.iter().any(|row| row.is_leased) {
                return self.record_group_use(GroupId(group.id)).await.map(|()| true);
            }
            held_at = rows.iter().map(|row| row.held_at).fold(held_at, Ord::max);
            for (id, messages) in rows.iter().filter_map(|row| Some((row.group_id?, row.finished))) {
                *finished.entry(id).or_default() += messages;
            }
            before = rows.into_iter().find(|row| row.partitions == PAGE_PARTITIONS).and_then(|row| row.last);
            if before.is_none() {
                break;
            }
        }
        if held_at > Some(group.used_at) {
            let sql = "UPDATE queen.group_uses SET used_at = greatest(used_at, $2) WHERE group_id = $1";
            sqlx::query(sql).bind(group.id).bind(held_at).execute(&self.claims).timed(DURING).await?;
            return Ok(true);
        }
        let own = finished.remove(&group.id).unwrap_or(0);
        Ok(compares && own > finished.into_values().max().unwrap_or(0))
    }

    /// Makes retention look again at the partitions that it has postponed because a group was behind.
    pub async fn recheck_retention(&self, queues: &[QueueId]) -> StoreResult<()> {
        let ids: Vec<i32> = queues.iter().map(|queue| queue.0).collect();
        sqlx::query(RECHECK_RETENTION).bind(ids).execute(&self.claims).timed(DURING).await.map(drop)
    }
}
