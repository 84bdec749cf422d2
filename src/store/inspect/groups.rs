//! Reports the lag of consumer groups. Lag is the difference between a partition's last offset and the group's
//! position, so messages are never counted one by one. Each lagging position costs one more index lookup for its age.

use std::collections::HashMap;
use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use uuid::Uuid;

use crate::ids::{GroupId, QueueId, TenantId};
use crate::store::Store;
use crate::store::catalog::columns::consumed;
use crate::store::catalog::positions::positions_of_queues;
use crate::store::cursors::claims::general::STUCK_DELIVERIES;
use crate::store::error::{StoreResult, Timed};
use crate::store::inspect::waits::{label_pops, limited_cursor};
use crate::store::messages::partition_pages::descending_page;
use crate::store::problems::checks::{Expiry, expiry_columns};
use crate::store::retention::windows::completed_seconds;
use crate::store::statistics::backlog::position_lag;
use crate::store::statistics::consumers::ConsumerCounts;
use crate::store::statistics::lease_acks::last_progress;

/// The group of the console's test page, which retention ignores. Its SQL repeats this name.
pub const TEST_GROUP: &str = "__console_test__";
/// The statement timeout for queries that visit every cursor.
const LONG_READ_MAX: Duration = Duration::from_secs(120);

/// The lag and state of one consumer group, summed over the partitions of one queue.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct GroupTotals {
    group_id: i32,
    #[sqlx(try_from = "i32")]
    pub queue_id: QueueId,
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    /// When these totals were read, by the database's clock.
    pub at: DateTime<Utc>,
    #[sqlx(rename = "group_name")]
    pub group: String,
    #[sqlx(rename = "queue_name")]
    pub queue: String,
    /// The number of partitions in which the group has a position.
    pub cursors: i64,
    /// The number of partitions in which the group has a backlog.
    pub lagging: i64,
    /// The number of partitions whose next message was delivered at least [`STUCK_DELIVERIES`] times.
    pub stuck: i64,
    /// The number of partitions with a backlog that are waiting for a retry delay to end.
    pub retrying: i64,
    /// When the group last received a message.
    pub delivered_at: Option<DateTime<Utc>>,
    /// The number of messages in flight on an unordered queue.
    pub leased_messages: i64,
    /// The number of messages of an unordered queue that wait for another delivery.
    pub returned_messages: i64,
    /// On an unordered queue, the most unfinished messages of one pop that is ten seconds old, by the time in its lease id.
    pub slow_batch: i64,
    pub is_sqs: bool,
    /// On an SQS queue with `maxConcurrency`, whether all messages in flight are hidden for longer than the queue's default.
    pub is_put_off: bool,
    /// The number of pops that hold a live lease.
    pub holders: i64,
    /// The number of live leases, counted once in each of their partitions.
    pub leases: i64,
    /// The number of uncompleted messages in the partitions that are leased as a whole, except for a redelivery.
    pub leased_backlog: i64,
    #[sqlx(skip)]
    pub consumers: ConsumerCounts,
    /// Whether the whole queue is paused.
    pub is_paused: bool,
    pub is_group_paused: bool,
    pub is_ordered: bool,
    pub max_concurrency: i32,
    pub max_messages_per_second: i32,
    /// Whether the group has received messages under one of these limits in the last minute.
    pub has_used_limit: bool,
    /// Whether the queue has `maxConcurrencyPerPartition` or `maxRatePerPartition`.
    pub limits_partitions: bool,
    /// The number of partitions in which these limits hold back a message at this moment.
    pub full_partitions: i64,
    /// The number of partitions in which the group is paused, and their backlog.
    pub paused_partitions: i64,
    pub paused_lag: i64,
    /// The one of them whose backlog is oldest.
    #[sqlx(json(nullable))]
    pub oldest_paused: Option<PausedBacklog>,
    /// The number of messages that a pop has held back, because earlier messages of their partition are unfinished.
    pub waiting_jobs: i64,
    /// The age of the oldest of these messages, or 0.
    pub waiting_job_seconds: i64,
    /// How long a message that was held back may have been deliverable again, at most. It is 0 if there is none.
    pub released_seconds: i64,
    pops_by_label: bool,
    /// A queue with a higher priority, whose backlog the group's pops by namespace or task serve first.
    #[sqlx(skip)]
    pub higher_queue: Option<String>,
    #[sqlx(flatten)]
    pub expiry: Expiry,
    /// The seconds by which the queue's options `delayedProcessing` and `windowBuffer` delay the delivery of a message.
    pub delay_seconds: i32,
    /// The age at which the queue deletes completed messages, if it does.
    pub completed_seconds: Option<f64>,
    /// Whether another group of the queue has a smaller backlog.
    #[sqlx(skip)]
    pub is_behind_others: bool,
    /// The number of messages that the group has not completed.
    pub lag: i64,
    /// The age of the oldest uncompleted message, or 0. On an unordered queue, only the wait of deliverable messages counts.
    pub lag_seconds: i64,
    /// Like `lag_seconds`, but without the first message of an ordered partition if it is running or postponed, and
    /// without the partitions that are paused or work at their limit.
    pub waiting_seconds: i64,
    #[sqlx(json(nullable))]
    pub oldest_job: Option<OldestJob>,
    /// Whether the group has ever completed a message.
    #[sqlx(rename = "consumed")]
    pub has_consumed: bool,
    /// The subscription mode (`all`, `new` or `timestamp`), or `None` if the group has not subscribed yet.
    pub mode: Option<String>,
    /// The start of the subscription: the group reads messages from this time on. An operator can change it.
    pub subscribed_at: Option<DateTime<Utc>>,
    pub registered_at: Option<DateTime<Utc>>,
    /// Whether the group reads only the newest message of each partition.
    pub conflation: bool,
}

impl GroupTotals {
    /// Adds the group's totals in other partitions, which were read earlier. A lease that spans both counts twice in
    /// `holders`, and only with its larger part in `slow_batch`.
    fn add_earlier(&mut self, earlier: GroupTotals) {
        self.cursors += earlier.cursors;
        self.lagging += earlier.lagging;
        self.stuck += earlier.stuck;
        self.retrying += earlier.retrying;
        self.leased_messages += earlier.leased_messages;
        self.returned_messages += earlier.returned_messages;
        self.holders += earlier.holders;
        self.leases += earlier.leases;
        self.leased_backlog += earlier.leased_backlog;
        self.full_partitions += earlier.full_partitions;
        self.paused_partitions += earlier.paused_partitions;
        self.paused_lag += earlier.paused_lag;
        self.waiting_jobs += earlier.waiting_jobs;
        self.lag += earlier.lag;
        // Ages stay as they were measured, because the group may have worked in those partitions since.
        self.delivered_at = self.delivered_at.max(earlier.delivered_at.map(|at| at + (self.at - earlier.at)));
        self.slow_batch = self.slow_batch.max(earlier.slow_batch);
        self.waiting_job_seconds = self.waiting_job_seconds.max(earlier.waiting_job_seconds);
        self.released_seconds = self.released_seconds.max(earlier.released_seconds);
        self.lag_seconds = self.lag_seconds.max(earlier.lag_seconds);
        self.waiting_seconds = self.waiting_seconds.max(earlier.waiting_seconds);
        self.is_put_off &= earlier.is_put_off;
        self.pops_by_label |= earlier.pops_by_label;
        self.has_consumed |= earlier.has_consumed;
        let paused = self.oldest_paused.take().into_iter().chain(earlier.oldest_paused);
        self.oldest_paused = paused.max_by_key(|backlog| backlog.seconds);
        let jobs = self.oldest_job.take().into_iter().chain(earlier.oldest_job);
        self.oldest_job = jobs.max_by_key(|job| (job.has_backlog, job.seconds));
    }
}

/// The totals of the groups in the pages of a queue's partitions that have been read so far.
#[derive(Debug, Default)]
pub struct TotalsScan {
    before: Option<String>,
    groups: HashMap<i32, GroupTotals>,
}

/// The job that has run longest among those that have blocked their partition for a minute, or else among all.
#[derive(Clone, Debug, serde::Deserialize)]
pub struct OldestJob {
    pub partition: String,
    pub offset: i64,
    /// The time since its delivery, or since the last ack under its lease.
    pub seconds: i64,
    /// Whether another message of its partition has waited for a minute beside it.
    pub has_backlog: bool,
}

#[derive(Clone, Debug, serde::Deserialize)]
pub struct PausedBacklog {
    pub partition: String,
    /// How long its first message has waited.
    pub seconds: i64,
}

/// An SQL join that adds `g`: the consumer group with the id `$key`, with some columns of its queue. `LATERAL` forces
/// an index lookup, regardless of the table statistics.
macro_rules! group_of {
    ($key:literal) => {
        concat!(
            " CROSS JOIN LATERAL (SELECT g.*, q.name AS queue_name, q.tenant, q.lease_time AS visibility_seconds, q.profile IS NOT NULL AS is_sqs, \
                  q.paused_at IS NOT NULL AS is_paused, \
                  g.name = ANY (q.paused_groups) AS is_group_paused, q.ordered, q.max_concurrency, q.max_messages_per_second, \
                  q.namespace, q.task, q.max_concurrency_per_partition, q.max_rate_per_partition, \
                  greatest(q.delayed_processing, q.window_buffer, 0) AS delay_seconds, ",
            expiry_columns!(),
            ", ",
            completed_seconds!(),
            " AS completed_seconds FROM queen.consumer_groups g \
                CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q \
                WHERE g.id = ",
            $key,
            " LIMIT 1) g "
        )
    };
}
pub(super) use group_of;

/// SQL joins for what the position `c` waits for by design.
///
/// A partition at its limit can deliver again briefly after each ack or new token, which must not make its old
/// backlog overdue. `r.is_paced` therefore includes a partition that has recently run out of tokens. `r.free_slots` is set
/// for one that has recently delivered, and the totals excuse those partitions while the group uses about half of its slots.
///
/// `f` describes the messages that wait for earlier ones. The lowest unfinished message waits only for the next pop.
macro_rules! designed_waits {
    () => {
        concat!(
            limited_cursor!("q", "s.created_at IS NOT NULL"),
            "CROSS JOIN LATERAL (SELECT CASE WHEN k.is_full THEN true WHEN k.rate_at IS NULL OR q.max_rate_per_partition = 0 THEN false \
               ELSE statement_timestamp() - queen.next_token_at(k.rate_at, q.max_rate_per_partition) \
                 BETWEEN '0' AND CASE WHEN c.leased_messages > 0 THEN interval '0.5 s' ELSE interval '10 s' END END AS is_paced, \
               CASE WHEN k.running IS NOT NULL AND c.lease_acquired_at > statement_timestamp() - interval '10 s' \
               AND q.max_concurrency_per_partition > 0 \
               THEN least(q.max_concurrency_per_partition, w.lag) - c.leased_messages END AS free_slots OFFSET 0) r \
             LEFT JOIN LATERAL (SELECT count(*) FILTER (WHERE log_offset > w.first) AS jobs, bool_or(log_offset = w.first) AS is_released, \
                 queen.stored_at(c.partition_id, min(log_offset)) AS stored_at \
               FROM queen.deliveries WHERE c.handed_out IS NOT NULL AND c.not_before IS NOT NULL AND queen.index_key(group_id) = c.group_id \
                 AND queen.index_key(partition_id) = c.partition_id \
                 AND queen.index_key(due_at) > statement_timestamp() AND log_offset + 0 >= w.first \
                 AND is_waiting HAVING count(*) > 0) f ON true "
        )
    };
}

/// SQL joins for the position `c`. `b.waiting_at` is the time since which a message has waited, and `j` is the oldest
/// running job, by the last progress of its lease. An SQS consumer also hides a message to postpone it, so there a message counts
/// as running only if its timeout was extended long after the receive. A conflating group runs only the last message
/// of its lease, and the others do not wait.
macro_rules! oldest_job {
    () => {
        concat!(" CROSS JOIN LATERAL (SELECT CASE WHEN r.is_paced OR c.paused_until > statement_timestamp() THEN NULL \
            WHEN c.handed_out IS NULL AND (c.is_postponed OR c.lease_expires_at > statement_timestamp()) \
            THEN queen.waiting_since(c.partition_id, job + 1, p.last_offset, 0) ELSE s.created_at END AS waiting_at \
            FROM (SELECT CASE WHEN c.batch_end > w.first AND (SELECT conflation FROM queen.consumer_groups WHERE id = c.group_id) \
              THEN c.batch_end ELSE w.first END AS job OFFSET 0) held OFFSET 0) b \
          LEFT JOIN LATERAL ( \
            SELECT ", last_progress!("c.worker_id"), " AS began, w.first AS log_offset \
            WHERE c.lease_expires_at > statement_timestamp() AND c.handed_out IS NULL AND w.lag > 0 \
            UNION ALL SELECT * FROM (SELECT ", last_progress!("deliveries.lease_id"), ", log_offset FROM queen.deliveries \
              WHERE queen.index_key(group_id) = c.group_id AND queen.index_key(partition_id) = c.partition_id \
                AND queen.index_key(due_at) > statement_timestamp() \
                AND num_nonnulls(lease_id) = 1 AND log_offset + 0 >= w.first \
                AND (first_at IS NULL OR started_at > queen.lease_began(lease_id) + interval '1 minute') \
              ORDER BY 1, 2 LIMIT 1) d WHERE c.message_leases > 0) j ON true ")
    };
}

/// Selects the [`GroupTotals`] over `$positions`, which comes from `positions_of_queues!`.
macro_rules! totals {
    ($positions:expr) => {
        concat!(
            "SELECT g.name AS group_name, g.queue_name, a.group_id, a.cursors, a.lagging, a.stuck, a.retrying, a.leases, \
               g.queue_id, g.tenant, g.is_sqs, statement_timestamp() AS at, a.delivered_at, a.leased_messages, a.returned_messages, \
               g.is_sqs AND g.max_concurrency > 0 AND NOT EXISTS (SELECT FROM unnest(a.shared_partitions) AS u (id), \
                 LATERAL (SELECT FROM queen.deliveries WHERE queen.index_key(group_id) = a.group_id AND queen.index_key(partition_id) = u.id \
                   AND queen.index_key(due_at) BETWEEN statement_timestamp() \
                   AND statement_timestamp() + make_interval(secs => greatest(g.visibility_seconds, 60)) LIMIT 1) d) AS is_put_off, \
               greatest(floor(extract(epoch FROM statement_timestamp() - \
                 CASE WHEN a.free_slots <= a.leased_messages + 3 THEN a.unserved_at ELSE a.waiting_at END)), 0)::bigint AS waiting_seconds, \
               g.max_concurrency_per_partition > 0 OR g.max_rate_per_partition > 0 AS limits_partitions, a.full_partitions, \
               a.waiting_jobs, g.expiry_seconds, g.is_max_wait, \
               greatest(floor(extract(epoch FROM statement_timestamp() - a.waiting_job_at)), 0)::bigint AS waiting_job_seconds, \
               greatest(floor(extract(epoch FROM statement_timestamp() - a.released_at)), 0)::bigint AS released_seconds, \
               a.waiting_at IS NOT NULL AND EXISTS ",
            label_pops!("g"),
            " AS pops_by_label, \
               (SELECT jsonb_build_object('has_backlog', a.job[1] = 1, 'seconds', greatest(a.job[2], 0), 'partition', name, \
                  'offset', coalesce(CASE WHEN g.conflation THEN a.job[5] END, a.job[4])) \
                FROM queen.log_partitions WHERE id BETWEEN a.job[3] AND a.job[3] ORDER BY id DESC LIMIT 1) AS oldest_job, \
               (SELECT jsonb_build_object('seconds', a.paused[1], 'partition', name) FROM queen.log_partitions \
                WHERE id BETWEEN a.paused[2] AND a.paused[2] ORDER BY id DESC LIMIT 1) AS oldest_paused, a.paused_partitions, a.paused_lag, \
               a.leased_backlog, a.lag, a.consumed, \
               (SELECT count(DISTINCT id) FROM (SELECT unnest(a.lease_ids) AS id UNION ALL \
                  SELECT d.lease_id FROM unnest(a.shared_partitions) AS u (id), LATERAL (SELECT lease_id FROM queen.deliveries \
                    WHERE queen.index_key(group_id) = a.group_id AND queen.index_key(partition_id) = u.id \
                      AND queen.index_key(due_at) > statement_timestamp() OFFSET 0) d) l) AS holders, \
               coalesce((SELECT count(*) FROM unnest(a.shared_partitions) AS u (id), LATERAL (SELECT lease_id FROM queen.deliveries \
                   WHERE queen.index_key(group_id) = a.group_id AND queen.index_key(partition_id) = u.id \
                     AND queen.index_key(due_at) > statement_timestamp() OFFSET 0) d \
                 WHERE substr(uuid_send(d.lease_id), 1, 6) < substr(int8send((date_part('epoch', statement_timestamp()) * 1000)::bigint - 10000), 3) \
                 GROUP BY d.lease_id ORDER BY 1 DESC LIMIT 1), 0) AS slow_batch, \
               g.mode, g.subscribed_at, g.registered_at, g.conflation, g.is_paused, g.delay_seconds, g.completed_seconds, \
               g.is_group_paused, g.ordered AS is_ordered, g.max_concurrency, g.max_messages_per_second, \
               (SELECT refilled_at > statement_timestamp() - interval '1 minute' FROM queen.group_allowances \
                WHERE group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) IS TRUE AS has_used_limit, \
               coalesce(greatest(floor(extract(epoch FROM statement_timestamp() - a.oldest_at)), 0), 0)::bigint AS lag_seconds \
             FROM (SELECT c.group_id, count(*) AS cursors, count(*) FILTER (WHERE w.lag > 0) AS lagging, \
                     count(*) FILTER (WHERE w.lag > 0 AND c.uncharged_attempts >= $2) AS stuck, \
                     count(*) FILTER (WHERE w.lag > 0 AND c.not_before > statement_timestamp()) AS retrying, \
                     max(least(c.lease_acquired_at, CASE WHEN c.handed_out IS NULL THEN j.began END)) AS delivered_at, \
                     coalesce(sum(c.leased_messages), 0)::bigint AS leased_messages, \
                     coalesce(sum(c.handed_out - c.net_position - c.leased_messages), 0)::bigint AS returned_messages, \
                     count(*) FILTER (WHERE c.worker_id IS NOT NULL AND c.lease_expires_at > statement_timestamp()) \
                   + coalesce(sum(c.message_leases), 0)::bigint AS leases, \
                     coalesce(sum(w.lag) FILTER (WHERE c.worker_id IS NOT NULL AND c.lease_expires_at > statement_timestamp() \
                       AND coalesce(c.uncharged_attempts, 0) <= 1), 0)::bigint AS leased_backlog, \
                     array_agg(c.worker_id) FILTER (WHERE c.lease_expires_at > statement_timestamp()) AS lease_ids, \
                     array_agg(c.partition_id) FILTER (WHERE c.message_leases > 0) AS shared_partitions, \
                     min(greatest(b.waiting_at, c.paused_until)) FILTER (WHERE b.waiting_at IS NOT NULL) AS waiting_at, \
                     min(greatest(b.waiting_at, c.paused_until)) FILTER (WHERE b.waiting_at IS NOT NULL AND r.free_slots IS NULL) AS unserved_at, \
                     count(*) FILTER (WHERE c.paused_until > statement_timestamp()) AS paused_partitions, \
                     coalesce(sum(w.lag) FILTER (WHERE c.paused_until > statement_timestamp()), 0)::bigint AS paused_lag, \
                     max(ARRAY[floor(date_part('epoch', statement_timestamp() - s.created_at))::bigint, c.partition_id]) \
                       FILTER (WHERE c.paused_until > statement_timestamp() AND s.created_at IS NOT NULL) AS paused, \
                     sum(r.free_slots) FILTER (WHERE NOT r.is_paced) AS free_slots, count(*) FILTER (WHERE k.is_full) AS full_partitions, \
                     coalesce(sum(f.jobs), 0)::bigint AS waiting_jobs, min(f.stored_at) FILTER (WHERE f.jobs > 0) AS waiting_job_at, \
                     min(greatest(f.stored_at, c.lease_acquired_at, least(coalesce(c.paused_until, f.stored_at), statement_timestamp()))) \
                       FILTER (WHERE f.is_released) AS released_at, \
                     max(ARRAY[(b.waiting_at IS NOT NULL AND greatest(b.waiting_at, j.began) < statement_timestamp() - interval '1 minute')::int, \
                       floor(date_part('epoch', statement_timestamp() - j.began))::bigint, c.partition_id, j.log_offset, c.batch_end]) \
                       FILTER (WHERE j.began IS NOT NULL) AS job, \
                     sum(w.lag)::bigint AS lag, bool_or(",
            consumed!(),
            " > 0) AS consumed, min(s.created_at) AS oldest_at \
                   FROM ",
            $positions,
            position_lag!(),
            designed_waits!(),
            oldest_job!(),
            "GROUP BY c.group_id) a",
            group_of!("a.group_id"),
            "ORDER BY g.name, g.queue_name"
        )
    };
}

impl Store {
    /// Returns the lag of each of the tenant's consumer groups on each queue, sorted by group and queue name. This
    /// reads every cursor of the tenant once.
    pub async fn group_totals(&self, tenant: TenantId) -> StoreResult<Vec<GroupTotals>> {
        self.read_totals(sqlx::query_as(totals!(positions_of_queues!("tenant = $1"))).bind(tenant.0)).await
    }

    /// Like [`Store::group_totals`], for some queues of any tenants.
    pub async fn group_totals_of_queues(&self, queues: &[QueueId]) -> StoreResult<Vec<GroupTotals>> {
        let ids: Vec<i32> = queues.iter().map(|queue| queue.0).collect();
        self.read_totals(sqlx::query_as(totals!(positions_of_queues!("id = ANY ($1::int[])"))).bind(ids)).await
    }

    /// Adds the next `limit` partitions of a queue to `scan`. Returns the number of partitions read, and after the last page
    /// also the totals.
    pub async fn scan_group_totals(
        &self,
        queue: QueueId,
        scan: &mut TotalsScan,
        limit: i64,
    ) -> StoreResult<(i64, Option<Vec<GroupTotals>>)> {
        // The totals have no row for partitions in which no group has a position, so they cannot tell where the page ends.
        let sql = concat!("SELECT count(*), min(p.name) FROM ", descending_page!("$1", "$2::text", "$3", "$4"));
        let query = sqlx::query_as(sql).bind(queue.0).bind(&scan.before).bind(limit).bind(self.has_old_versions());
        let (partitions, last): (i64, Option<String>) = query.fetch_one(&self.pool).timed("listing groups").await?;
        let sql = totals!(positions_of_queues!("id = $1", descending_page!("$1", "$3::text", "$4", "$5")));
        let query = sqlx::query_as(sql).bind(queue.0).bind(STUCK_DELIVERIES);
        let query = query.bind(scan.before.clone()).bind(limit).bind(self.has_old_versions());
        for mut group in self.read_with_long_timeout::<GroupTotals>(query, "listing groups").await? {
            if let Some(earlier) = scan.groups.remove(&group.group_id) {
                group.add_earlier(earlier);
            }
            scan.groups.insert(group.group_id, group);
        }
        scan.before = last;
        if partitions == limit {
            return Ok((partitions, None));
        }
        let totals = std::mem::take(&mut scan.groups).into_values().collect();
        Ok((partitions, Some(self.complete_totals(totals).await?)))
    }

    async fn read_totals(
        &self,
        query: QueryAs<'_, Postgres, GroupTotals, PgArguments>,
    ) -> StoreResult<Vec<GroupTotals>> {
        let query = query.bind(STUCK_DELIVERIES);
        self.complete_totals(self.read_with_long_timeout(query, "listing groups").await?).await
    }

    /// Fills in the fields that do not come from a group's own cursors.
    async fn complete_totals(&self, mut totals: Vec<GroupTotals>) -> StoreResult<Vec<GroupTotals>> {
        let counts = self.consumer_counts(totals.iter().map(|group| group.group_id).collect()).await?;
        let mut least_lags: HashMap<QueueId, i64> = HashMap::new();
        for group in totals.iter().filter(|group| group.completed_seconds.is_some() && group.group != TEST_GROUP) {
            let least = least_lags.entry(group.queue_id).or_insert(group.lag);
            *least = group.lag.min(*least);
        }
        for group in &mut totals {
            group.is_behind_others =
                group.group != TEST_GROUP && least_lags.get(&group.queue_id).is_some_and(|least| *least < group.lag);
            group.consumers = counts.get(&GroupId(group.group_id)).copied().unwrap_or_default();
        }
        let by_label = totals.iter().filter(|group| group.pops_by_label).map(|group| group.group_id);
        let mut higher = self.higher_queues(by_label.collect()).await?;
        for group in &mut totals {
            group.higher_queue = higher.remove(&group.group_id);
        }
        Ok(totals)
    }

    /// Runs a query with a longer statement timeout, because it may visit a million rows.
    pub(super) async fn read_with_long_timeout<T: for<'r> FromRow<'r, PgRow> + Send + Unpin>(
        &self,
        query: QueryAs<'_, Postgres, T, PgArguments>,
        during: &'static str,
    ) -> StoreResult<Vec<T>> {
        let mut tx = self.pool.begin().timed(during).await?;
        tx.set_statement_timeout(LONG_READ_MAX).timed(during).await?;
        let rows = query.fetch_all(&mut *tx).timed(during).await?;
        tx.commit().timed(during).await?;
        Ok(rows)
    }
}
