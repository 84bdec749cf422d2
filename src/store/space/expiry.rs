//! The statements behind `deadLetterRetentionSeconds` and `groupExpirySeconds`.

use std::collections::HashMap;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{GroupId, QUEUE_MODE_GROUP, QueueId, TenantId};
use crate::store::Store;
use crate::store::catalog::positions::{position_of, positions};
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partition_pages::descending_page;

const DURING: &str = "finding due work";
const PAGE_PARTITIONS: i64 = 500;

macro_rules! options_in_use {
    () => {
        "SELECT \
           (SELECT min(dead_letter_retention_seconds) FROM queen.queues WHERE dead_letter_retention_seconds > 0) IS NOT NULL AS letters, \
           coalesce((SELECT min(group_expiry_seconds) FROM queen.queues WHERE group_expiry_seconds > 0), \
             (SELECT min(group_id) FROM queen.group_uses WHERE group_id > 0)) IS NOT NULL AS groups"
    };
}
pub(in crate::store) use options_in_use;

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

/// Marks the groups `$1` as used. To save writes, `used_at` may lag by 1% of the expiry time. It is never before the last
/// reading of the clock, which may be behind for a moment.
macro_rules! record_uses {
    () => {
        "INSERT INTO queen.group_uses (group_id, expiry_seconds, used_at) \
         SELECT g.id, q.seconds, greatest(now(), (SELECT seen_at FROM queen.clock WHERE one)) FROM queen.consumer_groups g, \
           LATERAL (SELECT group_expiry_seconds AS seconds FROM queen.queues WHERE id = g.queue_id OFFSET 0) q \
         WHERE g.id = ANY ($1::int[]) AND q.seconds > 0 \
           AND (SELECT used_at BETWEEN now() - make_interval(secs => q.seconds * 0.01) AND clock_timestamp() \
             FROM queen.group_uses WHERE group_id = g.id) IS NOT TRUE \
         ORDER BY g.id ON CONFLICT (group_id) DO UPDATE SET used_at = excluded.used_at, expiry_seconds = excluded.expiry_seconds"
    };
}

const REPORT_WAITING: &str = concat!(
    "WITH me AS (UPDATE queen.brokers SET uses_reported_at = now(), serving_since = CASE \
       WHEN $3 AND uses_reported_at BETWEEN now() - interval '10 seconds' AND now() THEN serving_since ELSE now() END WHERE id = $2) ",
    record_uses!()
);

/// SQL for the longest `groupExpirySeconds` that can be judged now, or NULL if some broker is not reporting.
///
/// Consumers get the expiry time to return after an interruption, but at most a minute if it affected only some
/// brokers, and ten minutes otherwise. A silent broker counts for as long as a pop can wait on it.
macro_rules! longest_observed {
    () => {
        "(SELECT least(CASE WHEN min(served) < 60 THEN min(served) END, CASE WHEN max(served) < 600 THEN max(served) END, 'infinity') \
          FROM queen.brokers b, LATERAL (SELECT date_part('epoch', now() - b.serving_since) - 2 AS served) s \
          WHERE b.last_seen > now() - interval '10 minutes' \
          HAVING bool_and((b.uses_reported_at BETWEEN now() - interval '3 seconds' AND clock_timestamp()) IS TRUE))"
    };
}

/// A `FROM` list and a condition for the groups `g` that expire if they were last used before `q.idle_before`.
///
/// The margin covers the lag of `used_at`. A pop by label shows only in its subscription, which is renewed each minute.
macro_rules! expiring_groups {
    () => {
        concat!(
            " queen.group_uses u, LATERAL (SELECT * FROM queen.consumer_groups WHERE id = u.group_id OFFSET 0) g, \
               LATERAL (SELECT *, now() - make_interval(secs => group_expiry_seconds * 1.02 + 3) AS idle_before \
                 FROM queen.queues WHERE id = g.queue_id OFFSET 0) q \
             WHERE q.group_expiry_seconds = u.expiry_seconds AND NOT q.fenced AND q.paused_at IS NULL AND g.name <> ALL (q.paused_groups) \
               AND (SELECT 1 FROM queen.label_subscriptions s WHERE s.tenant = q.tenant AND s.group_name = g.name \
                 AND s.namespace IN ('', q.namespace) AND s.task IN ('', q.task) AND s.seen_at > q.idle_before - interval '2 minutes' LIMIT 1) IS NULL \
               AND (SELECT 1 FROM queen.stream_queries s \
                 WHERE s.tenant = q.tenant AND s.source_queue = q.name AND s.consumer_group = g.name LIMIT 1) IS NULL \
               AND u.expiry_seconds <= ",
            longest_observed!()
        )
    };
}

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

/// Takes the group that has been idle longest. Setting `checked_at` keeps other brokers away from it for a while.
///
/// A group is first taken after half of its time, to look for leases. Otherwise a consumer that has worked on one batch
/// for the whole time could lose its group between the ack and the next pop.
const TAKE_IDLE_GROUP: &str = concat!(
    "WITH idle AS MATERIALIZED (SELECT g.id, g.name, g.queue_id, q.tenant, q.name AS queue, u.used_at, \
       u.checked_at > u.used_at AS is_due, q.retention_enabled AND q.completed_retention_seconds > 0 AS deletes_completed FROM",
    expiring_groups!(),
    " AND g.name <> $1 AND u.used_at < now() - make_interval(secs => u.expiry_seconds / 2 + 2) \
         AND (u.checked_at <= u.used_at OR u.used_at < q.idle_before \
           AND u.checked_at < now() - make_interval(secs => least(u.expiry_seconds / 2 + 1, 3600))) \
       ORDER BY u.used_at, u.group_id LIMIT 1 FOR UPDATE OF u SKIP LOCKED) \
     UPDATE queen.group_uses u SET checked_at = now() FROM idle i WHERE u.group_id = ANY (ARRAY[i.id]) RETURNING i.*"
);

/// One row for the group `$5`, or for each group if `$6` is true, and one without a group for the whole page.
/// `held_at` is the latest time up to now at which the group `$5` had a paused partition or a delayed retry.
const PROGRESS_IN_PAGE: &str = concat!(
    "SELECT c.group_id, count(DISTINCT p.id) AS partitions, min(p.name) AS last, \
       coalesce(sum(greatest(c.committed + 1 - p.log_start, 0)), 0)::bigint AS finished, \
       bool_or(c.group_id = $5 AND (c.lease_expires_at > now() AND c.worker_id IS NOT NULL OR c.message_leases > 0)) IS TRUE AS is_leased, \
       max(least(h.until, now())) FILTER (WHERE h.until IS NOT NULL) AS held_at FROM ",
    descending_page!("$1", "$2::text", "$3", "$4"),
    "LEFT JOIN LATERAL (SELECT * FROM ",
    position_of!("$5"),
    " c WHERE NOT $6 UNION ALL SELECT * FROM ",
    positions!(),
    " c WHERE $6) c ON true \
     LEFT JOIN LATERAL (SELECT greatest(c.paused_until, CASE WHEN c.handed_out IS NULL THEN c.not_before ELSE ( \
         SELECT max(due_at) FILTER (WHERE lease_id IS NULL AND is_waiting IS NOT TRUE) FROM queen.deliveries \
         WHERE partition_id = c.partition_id AND group_id = c.group_id AND log_offset > greatest(c.committed, p.log_start - 1)) END) AS until \
       WHERE c.group_id = $5 OFFSET 0) h ON true GROUP BY ROLLUP (c.group_id)"
);

/// A pop updates the group's row in `queen.group_uses` before it claims, so it either prevents this deletion or finds
/// the group gone. Locked rows are skipped, because they are in use.
const DELETE_IDLE_GROUP: &str = concat!(
    "WITH unused AS MATERIALIZED (SELECT u.group_id FROM",
    expiring_groups!(),
    " AND u.group_id = $1 AND u.used_at = $2 AND u.used_at < q.idle_before FOR UPDATE OF u SKIP LOCKED), \
     gone AS (DELETE FROM queen.consumer_groups WHERE id = ( \
       SELECT id FROM queen.consumer_groups WHERE id = (TABLE unused) FOR UPDATE SKIP LOCKED) RETURNING id, queue_id) \
     INSERT INTO queen.removals (group_id, queue_id) TABLE gone"
);

const RECHECK_RETENTION: &str = "INSERT INTO queen.retention_rechecks (queue_id) \
     SELECT id FROM queen.queues WHERE id = ANY ($1) AND retention_enabled AND completed_retention_seconds > 0 ORDER BY id \
     ON CONFLICT (queue_id) DO UPDATE SET after_at = excluded.after_at, after_id = excluded.after_id";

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
        sqlx::query_as(options_in_use!()).fetch_one(&self.claims).timed(DURING).await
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
        sqlx::query(record_uses!()).bind(vec![group.0]).execute(&self.claims).timed(DURING).await.map(drop)
    }

    /// Marks the groups with waiting pops as used, and records that this broker has reported them.
    pub async fn report_waiting_groups(&self, broker: Uuid, waiting: &[GroupId], is_serving: bool) -> StoreResult<()> {
        let waiting: Vec<i32> = waiting.iter().map(|group| group.0).collect();
        let query = sqlx::query(REPORT_WAITING).bind(waiting).bind(broker).bind(is_serving);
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
        sqlx::query_as(TAKE_IDLE_GROUP).bind(QUEUE_MODE_GROUP).fetch_optional(&self.claims).timed(DURING).await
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
            let query = sqlx::query_as(PROGRESS_IN_PAGE).bind(group.queue_id).bind(before).bind(PAGE_PARTITIONS);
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
