//! The statements behind `deadLetterRetentionSeconds` and `groupExpirySeconds`.

use std::time::Duration;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{GroupId, QUEUE_MODE_GROUP, QueueId, QueueName, TenantId};
use crate::store::Store;
use crate::store::catalog::positions::position_of;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partition_pages::descending_page;

const DURING: &str = "finding due work";
const PAGE_PARTITIONS: i64 = 2_000;

const OPTIONS_IN_USE: &str = "SELECT now(), \
       (SELECT min(dead_letter_retention_seconds) FROM queen.queues WHERE dead_letter_retention_seconds > 0) IS NOT NULL AS letters, \
       coalesce((SELECT min(group_expiry_seconds) FROM queen.queues WHERE group_expiry_seconds > 0), \
         (SELECT min(group_id) FROM queen.group_uses WHERE group_id > 0)) IS NOT NULL AS groups";

const QUEUES_WITH_OLD_LETTERS: &str = "SELECT q.id FROM queen.queues q WHERE q.dead_letter_retention_seconds > 0 AND NOT q.fenced \
       AND (SELECT failed_at FROM queen.dead_letters WHERE queue_id = q.id ORDER BY failed_at LIMIT 1) \
         < now() - make_interval(secs => q.dead_letter_retention_seconds) ORDER BY random() LIMIT 1000";

const DELETE_OLD_LETTERS: &str = "DELETE FROM queen.dead_letters WHERE ctid = ANY (ARRAY( \
       SELECT ctid FROM queen.dead_letters WHERE queue_id = $1 AND failed_at < ( \
         SELECT now() - make_interval(secs => nullif(dead_letter_retention_seconds, 0)) FROM queen.queues WHERE id = $1 AND NOT fenced) \
       ORDER BY failed_at LIMIT $2 FOR UPDATE SKIP LOCKED))";

/// To save writes, `used_at` may lag by 1% of the expiry time.
const RECORD_USES: &str = "INSERT INTO queen.group_uses (group_id) \
     SELECT g.id FROM ( \
         SELECT g.id, g.queue_id FROM unnest($1::uuid[], $2::text[], $3::text[]) AS u (tenant, queue, name), \
           LATERAL (SELECT id FROM queen.queues WHERE tenant = u.tenant AND name = u.queue OFFSET 0) q, \
           LATERAL (SELECT id, queue_id FROM queen.consumer_groups WHERE queue_id = q.id AND name = u.name OFFSET 0) g \
         UNION SELECT id, queue_id FROM queen.consumer_groups WHERE id = ANY ($4::int[])) g, \
       LATERAL (SELECT group_expiry_seconds AS seconds FROM queen.queues WHERE id = g.queue_id OFFSET 0) q \
     WHERE q.seconds > 0 AND (SELECT used_at BETWEEN now() - make_interval(secs => q.seconds * 0.01) AND clock_timestamp() \
       FROM queen.group_uses WHERE group_id = g.id) IS NOT TRUE \
     ORDER BY g.id ON CONFLICT (group_id) DO UPDATE SET used_at = excluded.used_at";

/// Deletes the rows of groups that are gone or cannot expire now. Their idle time starts again later.
const FORGET_USES: &str = "DELETE FROM queen.group_uses WHERE group_id = ANY (ARRAY( \
       SELECT group_id FROM queen.group_uses u WHERE greatest(used_at, checked_at) > clock_timestamp() OR ( \
         SELECT q.group_expiry_seconds > 0 AND NOT q.fenced AND q.paused_at IS NULL AND g.name <> ALL (q.paused_groups) \
         FROM queen.consumer_groups g, LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q \
         WHERE g.id = u.group_id) IS NOT TRUE FOR UPDATE SKIP LOCKED))";

const START_USES: &str = "INSERT INTO queen.group_uses (group_id) \
     SELECT g.id FROM queen.queues q, LATERAL (SELECT id, name FROM queen.consumer_groups WHERE queue_id = q.id OFFSET 0) g \
     WHERE q.group_expiry_seconds > 0 AND NOT q.fenced AND q.paused_at IS NULL AND g.name <> ALL (q.paused_groups) \
       AND (SELECT 1 FROM queen.group_uses WHERE group_id = g.id) IS NULL \
     ORDER BY g.id ON CONFLICT DO NOTHING";

/// Takes the group that has been idle longest. Setting `checked_at` keeps other brokers away from it for a while.
///
/// Pops are reported within three seconds. A pop by label shows only in its subscription, which is renewed each minute.
const TAKE_IDLE_GROUP: &str = "WITH idle AS MATERIALIZED ( \
       SELECT g.id, g.name, g.queue_id, q.tenant, q.name AS queue, u.used_at, \
         q.retention_enabled AND q.completed_retention_seconds > 0 AS deletes_completed \
       FROM queen.group_uses u, LATERAL (SELECT * FROM queen.consumer_groups WHERE id = u.group_id OFFSET 0) g, \
         LATERAL (SELECT *, now() - make_interval(secs => group_expiry_seconds * 1.01 + 3) AS idle_before \
           FROM queen.queues WHERE id = g.queue_id OFFSET 0) q \
       WHERE q.group_expiry_seconds > 0 AND least(q.group_expiry_seconds, 600) + 3 <= $1::float8 AND g.name <> $2 \
         AND NOT q.fenced AND q.paused_at IS NULL AND g.name <> ALL (q.paused_groups) \
         AND u.used_at < q.idle_before AND u.checked_at < greatest(q.idle_before, now() - interval '1 hour') \
         AND NOT EXISTS (SELECT FROM queen.label_subscriptions s WHERE s.tenant = q.tenant AND s.group_name = g.name \
           AND s.namespace IN ('', q.namespace) AND s.task IN ('', q.task) AND s.seen_at > q.idle_before - interval '2 minutes') \
         AND NOT EXISTS (SELECT FROM queen.stream_queries s \
           WHERE s.tenant = q.tenant AND s.source_queue = q.name AND s.consumer_group = g.name) \
       ORDER BY u.used_at, u.group_id LIMIT 1 FOR UPDATE OF u SKIP LOCKED) \
     UPDATE queen.group_uses u SET checked_at = now() FROM idle i WHERE u.group_id = ANY (ARRAY[i.id]) \
     RETURNING i.id, i.name, i.queue_id, i.tenant, i.queue, i.used_at, i.deletes_completed AND NOT EXISTS ( \
       SELECT FROM queen.consumer_groups o WHERE o.queue_id = i.queue_id \
         AND (SELECT (used_at, group_id) > (i.used_at, i.id) FROM queen.group_uses WHERE group_id = o.id)) AS is_last_reader";

const NEEDED_IN_PAGE: &str = concat!(
    "SELECT count(*), min(p.name), bool_or(c.lease_expires_at > now() AND c.worker_id IS NOT NULL OR c.message_leases > 0 \
       OR $6 AND c.committed >= p.log_start) IS TRUE FROM ",
    descending_page!("$1", "$2::text", "$3", "$4"),
    "LEFT JOIN LATERAL ",
    position_of!("$5"),
    " c ON true"
);

const IS_UNUSED: &str = "SELECT EXISTS (SELECT FROM queen.group_uses WHERE group_id = $1 AND used_at = $2) \
     AND EXISTS (SELECT FROM queen.consumer_groups WHERE id = $1)";

const RECHECK_RETENTION: &str = "INSERT INTO queen.retention_rechecks (queue_id) \
     SELECT id FROM queen.queues WHERE id = ANY ($1) AND retention_enabled AND completed_retention_seconds > 0 ORDER BY id \
     ON CONFLICT (queue_id) DO UPDATE SET after_at = excluded.after_at, after_id = excluded.after_id";

/// Whether any queue lets its dead letters or its groups expire.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Expiring {
    pub now: DateTime<Utc>,
    pub letters: bool,
    pub groups: bool,
}

/// A group that has not popped for its queue's `groupExpirySeconds`.
#[derive(Debug, sqlx::FromRow)]
pub struct IdleGroup {
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    pub queue: String,
    pub name: String,
    id: i32,
    queue_id: i32,
    used_at: DateTime<Utc>,
    /// Whether the queue deletes completed messages, and no other group has popped later.
    is_last_reader: bool,
}

impl Store {
    pub async fn expiring(&self) -> StoreResult<Expiring> {
        sqlx::query_as(OPTIONS_IN_USE).fetch_one(&self.claims).timed(DURING).await
    }

    pub async fn queues_with_old_letters(&self) -> StoreResult<Vec<QueueId>> {
        let ids: Vec<i32> = sqlx::query_scalar(QUEUES_WITH_OLD_LETTERS).fetch_all(&self.claims).timed(DURING).await?;
        Ok(ids.into_iter().map(QueueId).collect())
    }

    /// Deletes a batch of expired dead letters, and returns whether more may remain.
    pub async fn delete_old_letters(&self, queue: QueueId) -> StoreResult<bool> {
        const ROWS_MAX: i64 = 250;
        self.limit_wal().await;
        let deletion = sqlx::query(DELETE_OLD_LETTERS).bind(queue.0).bind(ROWS_MAX).execute(&self.claims);
        Ok(deletion.timed("deleting dead letters").await?.rows_affected() == ROWS_MAX.unsigned_abs())
    }

    pub async fn record_group_uses(&self, popped: &[(QueueName, String)], waiting: &[GroupId]) -> StoreResult<()> {
        let (tenants, queues): (Vec<Uuid>, Vec<&str>) =
            popped.iter().map(|(queue, _)| (queue.tenant.0, queue.name.as_str())).unzip();
        let groups: Vec<&str> = popped.iter().map(|(_, group)| group.as_str()).collect();
        let waiting: Vec<i32> = waiting.iter().map(|group| group.0).collect();
        let query = sqlx::query(RECORD_USES).bind(tenants).bind(queues).bind(groups).bind(waiting);
        query.execute(&self.pool).timed(DURING).await.map(drop)
    }

    /// Starts the idle time of the groups that can now expire, and forgets that of the others.
    pub async fn track_expiring_groups(&self) -> StoreResult<()> {
        for sql in [FORGET_USES, START_USES] {
            sqlx::query(sql).execute(&self.claims).timed(DURING).await?;
        }
        Ok(())
    }

    /// `served` is how long consumers have been able to pop without interruption.
    pub async fn take_idle_group(&self, served: Duration) -> StoreResult<Option<IdleGroup>> {
        let query = sqlx::query_as(TAKE_IDLE_GROUP).bind(served.as_secs_f64()).bind(QUEUE_MODE_GROUP);
        query.fetch_optional(&self.claims).timed(DURING).await
    }

    /// A group stays while it holds a lease. The last reader also stays until its completed messages are deleted,
    /// because a queue without groups has no completed messages, and would keep them forever.
    pub async fn may_expire(&self, group: &IdleGroup) -> StoreResult<bool> {
        let mut before: Option<String> = None;
        loop {
            let query = sqlx::query_as(NEEDED_IN_PAGE).bind(group.queue_id).bind(before).bind(PAGE_PARTITIONS);
            let query = query.bind(self.has_old_versions()).bind(group.id).bind(group.is_last_reader);
            let (partitions, last, is_needed): (i64, Option<String>, bool) =
                query.fetch_one(&self.pool).timed(DURING).await?;
            if is_needed {
                return Ok(false);
            }
            if partitions < PAGE_PARTITIONS {
                break;
            }
            before = last;
        }
        sqlx::query_scalar(IS_UNUSED).bind(group.id).bind(group.used_at).fetch_one(&self.pool).timed(DURING).await
    }

    /// Makes retention look again at the partitions that it has postponed because a group was behind.
    pub async fn recheck_retention(&self, queues: &[QueueId]) -> StoreResult<()> {
        let ids: Vec<i32> = queues.iter().map(|queue| queue.0).collect();
        sqlx::query(RECHECK_RETENTION).bind(ids).execute(&self.claims).timed(DURING).await.map(drop)
    }
}
