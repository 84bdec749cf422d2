//! Computes each queue's message counts and caches them in `queen.stats`, from which listings read them.

use std::time::Duration;

use chrono::{DateTime, Utc};

use crate::ids::QueueId;
use crate::store::Store;
use crate::store::catalog::columns::consumed;
use crate::store::catalog::positions::{positions, positions_in_queue};
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partition_pages::descending_page;
use crate::store::statistics::backlog::{live, partition_backlog};

/// Totals over some or all partitions of one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct Sums {
    pub partitions: i64,
    /// The number of messages that were ever pushed.
    pub appended: i64,
    /// The number of messages that retention has deleted.
    pub evicted: i64,
    /// Messages that the slowest group has not completed.
    pub pending: i64,
    /// Pending messages that a group has not received yet. On an ordered queue, these are all pending messages.
    pub undelivered: i64,
    /// Messages of an unordered queue that wait for another delivery, summed over all groups.
    pub waiting: i64,
    /// Pending messages that are under a live lease.
    pub processing: i64,
    pub leases: i64,
    /// The number of partitions with a live lease.
    pub leased_partitions: i64,
    /// Consumed messages, summed over all groups.
    pub consumed: i64,
    /// The commit time of the oldest pending segment.
    pub oldest_pending_at: Option<DateTime<Utc>>,
    /// Pending messages of partitions that wait for the end of a pause or of an ordered retry delay. This and the next
    /// field are meaningful only for an ordered queue with one group.
    pub held: i64,
    /// Since when the oldest of the other pending messages has been deliverable.
    pub deliverable_since: Option<DateTime<Utc>>,
    /// The commit time of the newest message.
    pub last_write_at: Option<DateTime<Utc>>,
}

impl Sums {
    /// The number of retained messages.
    pub fn total(&self) -> i64 {
        self.appended - self.evicted
    }

    /// Adds the totals of other partitions of the same queue.
    pub fn add(&mut self, other: &Sums) {
        self.partitions += other.partitions;
        self.appended += other.appended;
        self.evicted += other.evicted;
        self.pending += other.pending;
        self.undelivered += other.undelivered;
        self.waiting += other.waiting;
        self.processing += other.processing;
        self.leases += other.leases;
        self.leased_partitions += other.leased_partitions;
        self.consumed += other.consumed;
        self.oldest_pending_at = [self.oldest_pending_at, other.oldest_pending_at].into_iter().flatten().min();
        self.held += other.held;
        self.deliverable_since = [self.deliverable_since, other.deliverable_since].into_iter().flatten().min();
        self.last_write_at = self.last_write_at.max(other.last_write_at);
    }

    /// Completes totals that were read with [`Skip::deliveries`], from an `earlier` full count.
    pub fn reuse_deliveries(&mut self, earlier: &Sums) {
        self.pending = self.pending.min(self.undelivered + earlier.pending - earlier.undelivered);
        self.processing = earlier.processing.min(self.pending);
        self.leases = if self.processing > 0 { earlier.leases } else { 0 };
        self.leased_partitions = earlier.leased_partitions.min(self.leases);
        self.consumed = earlier.consumed;
    }
}

/// The rows that a recount of a queue does not read, because an earlier count of them is reused.
#[derive(Clone, Copy, Debug, Default)]
pub struct Skip {
    /// The unfinished messages of an unordered queue. [`Sums::pending`] is then an upper bound, and the figures on leases
    /// and consumed messages are incomplete.
    pub deliveries: bool,
    /// The dead letters that the saved statistics already include. Newer ones are added to the saved count.
    pub dead_letters: bool,
}

/// The totals of one page of a queue's partitions.
#[derive(Clone, Debug, Default, sqlx::FromRow)]
pub struct Page {
    #[sqlx(flatten)]
    pub sums: Sums,
    /// The name of the page's last partition, or `None` if the page is empty.
    pub last: Option<String>,
    /// The number of the queue's consumer groups, each of which has a position in every partition.
    pub groups: i64,
}

/// The freshly computed statistics of one queue, to be saved in `queen.stats`.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct NewStats {
    #[sqlx(rename = "queue_id", try_from = "i32")]
    pub queue: QueueId,
    #[sqlx(flatten)]
    pub sums: Sums,
    pub dead_letters: i64,
    /// When the computation of these statistics began, by the database's clock.
    pub at: DateTime<Utc>,
}

/// The result of trying to compute a queue's statistics in one statement.
#[derive(Clone, Debug)]
pub struct QueueSums {
    /// The statistics. They cover only some of the partitions, and no dead letters, if `is_large` is true.
    pub stats: NewStats,
    /// Whether the queue has more partitions than the `partitions_max` passed to [`Store::sum_queues`].
    pub is_large: bool,
}

/// SQL for the number of dead letters of the queue with the id `$queue`. `$skips` is [`Skip::dead_letters`].
macro_rules! dead_letters {
    ($queue:literal, $skips:literal) => {
        concat!(
            "coalesce((SELECT s.dead_letters + (SELECT count(*) FROM (SELECT FROM queen.dead_letters d WHERE d.queue_id = s.queue_id \
               AND d.failed_at > s.computed_at AND d.failed_at <= statement_timestamp() ORDER BY d.failed_at) newer) \
             FROM queen.stats s WHERE s.queue_id = ",
            $queue,
            " AND ",
            $skips,
            "), (SELECT count(*) FROM queen.dead_letters d WHERE d.queue_id = ",
            $queue,
            "))"
        )
    };
}

/// Builds a query that computes [`Sums`] over the partitions selected by `$partitions`, a `FROM` clause with the alias
/// `p`. The subquery `$positions` lists the groups' positions in `p`.
macro_rules! sums_over {
    ($head:expr, $partitions:expr, $positions:expr, $tail:literal) => {
        concat!(
            $head,
            "count(p.id) AS partitions, coalesce(sum(p.last_offset + 1 - coalesce(p.initial_offset, 0)), 0)::bigint AS appended, \
             coalesce(sum(p.log_start - coalesce(p.initial_offset, 0)), 0)::bigint AS evicted, \
             coalesce(sum(w.pending), 0)::bigint AS pending, \
             coalesce(sum(greatest(p.last_offset - greatest(c.handed, w.done), 0)), 0)::bigint AS undelivered, \
             coalesce(sum(c.waiting), 0)::bigint AS waiting, \
             coalesce(sum(least(c.leased, w.pending)), 0)::bigint AS processing, \
             coalesce(sum(c.leases), 0)::bigint AS leases, count(*) FILTER (WHERE c.leases > 0) AS leased_partitions, \
             coalesce(sum(c.consumed), 0)::bigint AS consumed, min(s.created_at) AS oldest_pending_at, \
             coalesce(sum(w.pending) FILTER (WHERE c.held_until > statement_timestamp()), 0)::bigint AS held, \
             min(greatest(s.created_at, c.held_until)) \
               FILTER (WHERE w.pending > 0 AND (c.held_until > statement_timestamp()) IS NOT TRUE) AS deliverable_since, \
             max(p.last_write_at) FILTER (WHERE p.last_offset >= coalesce(p.initial_offset, 0)) AS last_write_at, min(p.name) AS last ",
            $partitions,
            partition_backlog!(
                concat!(
                    ", count(*) FILTER (WHERE ",
                    live!(),
                    ") + coalesce(sum(c.message_leases), 0) AS leases, coalesce(sum(", consumed!(), "), 0) AS consumed, \
                     min(greatest(c.committed, c.handed_out)) AS handed, sum(c.handed_out - c.net_position - c.leased_messages) AS waiting, \
                     max(c.held_until) AS held_until"
                ),
                $positions
            ),
            "LEFT JOIN LATERAL ( \
               SELECT s.created_at FROM queen.log_segments s \
               WHERE w.pending > 0 AND s.partition_id = p.id AND s.base_offset <= w.done + 1 \
               ORDER BY s.base_offset DESC LIMIT 1) s ON true ",
            $tail
        )
    };
}

impl Store {
    /// Computes the statistics of several queues in one statement, reading about `partitions_max` partitions of each.
    pub async fn sum_queues(&self, queues: &[(QueueId, Skip)], partitions_max: i64) -> StoreResult<Vec<QueueSums>> {
        let ids: Vec<i32> = queues.iter().map(|(queue, _)| queue.0).collect();
        let rows: Vec<NewStats> = sqlx::query_as(sums_over!(
            concat!(
                "SELECT u.queue_id, statement_timestamp() AS at, CASE WHEN count(p.id) < $2 THEN ",
                dead_letters!("u.queue_id", "u.skips_letters"),
                " ELSE 0 END AS dead_letters, "
            ),
            concat!(
                "FROM unnest($1::int[], $4::bool[], $5::bool[]) AS u (queue_id, skips_deliveries, skips_letters) LEFT JOIN LATERAL ",
                descending_page!("u.queue_id", "NULL::text", "$2", "$3"),
                "ON true "
            ),
            positions!("NOT u.skips_deliveries"),
            "GROUP BY u.queue_id, u.skips_letters"
        ))
        .bind(ids)
        .bind(partitions_max + 1)
        .bind(self.has_old_versions())
        .bind(queues.iter().map(|(_, skip)| skip.deliveries).collect::<Vec<_>>())
        .bind(queues.iter().map(|(_, skip)| skip.dead_letters).collect::<Vec<_>>())
        .fetch_all(&self.pool)
        .timed("summing queues")
        .await?;
        let judged = |stats: NewStats| QueueSums { is_large: stats.sums.partitions > partitions_max, stats };
        Ok(rows.into_iter().map(judged).collect())
    }

    /// Sums the message counts over one page of up to `limit` partitions. Pages run in descending name order, and
    /// `after` is the last name of the previous page.
    pub async fn sum_page(&self, queue: QueueId, after: Option<&str>, limit: i64, skip: Skip) -> StoreResult<Page> {
        let sql = sums_over!(
            "SELECT (SELECT count(*) FROM queen.consumer_groups WHERE queue_id = $1) AS groups, ",
            concat!("FROM ", descending_page!("$1", "$2::text", "$3", "$4")),
            positions_in_queue!("$1", "NOT $5"),
            ""
        );
        sqlx::query_as(sql)
            .bind(queue.0)
            .bind(after)
            .bind(limit)
            .bind(self.has_old_versions())
            .bind(skip.deliveries)
            .fetch_one(&self.pool)
            .timed("summing a queue")
            .await
    }

    /// Counts a queue's dead letters, and also returns the database's clock.
    pub async fn count_dead_letters(&self, queue: QueueId, skip: Skip) -> StoreResult<(i64, DateTime<Utc>)> {
        sqlx::query_as(concat!("SELECT ", dead_letters!("$1", "$2"), ", statement_timestamp()"))
            .bind(queue.0)
            .bind(skip.dead_letters)
            .fetch_one(&self.pool)
            .timed("counting dead letters")
            .await
    }

    /// Saves queue statistics, skipping queues that are deleted or write-protected for a tenant move. Older statistics
    /// never replace newer ones, unless the stored time is in the future because the clock was set back.
    ///
    /// Until a queue's size is measured again, it is scaled with the number of messages.
    pub async fn save_stats(&self, stats: &[NewStats]) -> StoreResult<()> {
        let mut stats: Vec<&NewStats> = stats.iter().collect();
        stats.sort_unstable_by_key(|stats| stats.queue);
        let column = |value: fn(&NewStats) -> i64| stats.iter().map(|s| value(s)).collect::<Vec<i64>>();
        let instant =
            |value: fn(&NewStats) -> Option<DateTime<Utc>>| stats.iter().map(|s| value(s)).collect::<Vec<_>>();
        sqlx::query(
            "INSERT INTO queen.stats AS s (queue_id, partitions, appended, evicted, pending, processing, leases, \
               leased_partitions, consumed, dead_letters, oldest_pending_at, last_write_at, computed_at, held, deliverable_since, \
               recent_messages, recent_seconds) \
             SELECT u.queue_id, u.partitions, u.appended, u.evicted, u.pending, u.processing, u.leases, \
               u.leased_partitions, u.consumed, u.dead_letters, u.oldest_pending_at, u.last_write_at, u.computed_at, \
               u.held, u.deliverable_since, u.appended * least(86400 / q.age, 1), least(q.age, 86400) \
             FROM unnest($1::int[], $2::bigint[], $3::bigint[], $4::bigint[], $5::bigint[], $6::bigint[], $7::bigint[], \
               $8::bigint[], $9::bigint[], $10::bigint[], $11::timestamptz[], $12::timestamptz[], $13::timestamptz[], \
               $14::bigint[], $15::timestamptz[]) \
               WITH ORDINALITY AS u (queue_id, partitions, appended, evicted, pending, processing, leases, \
               leased_partitions, consumed, dead_letters, oldest_pending_at, last_write_at, computed_at, held, deliverable_since, ord) \
             CROSS JOIN LATERAL (SELECT greatest(date_part('epoch', u.computed_at - q.created_at), 1) AS age \
               FROM queen.queues q WHERE q.id = u.queue_id AND NOT q.fenced LIMIT 1) q ORDER BY u.ord \
             ON CONFLICT (queue_id) DO UPDATE SET (partitions, appended, evicted, pending, processing, leases, \
               leased_partitions, consumed, dead_letters, oldest_pending_at, last_write_at, computed_at, held, deliverable_since) \
               = ROW (excluded.partitions, excluded.appended, excluded.evicted, excluded.pending, excluded.processing, \
               excluded.leases, excluded.leased_partitions, excluded.consumed, excluded.dead_letters, \
               excluded.oldest_pending_at, excluded.last_write_at, excluded.computed_at, excluded.held, excluded.deliverable_since), \
               (segments, retained_bytes, segment_messages) = (SELECT ceil(s.segments * scale), s.retained_bytes * scale, total \
                 FROM (SELECT excluded.appended - excluded.evicted AS total) t, \
                   LATERAL (SELECT total::float8 / greatest(s.segment_messages, 1) AS scale) f), \
               (recent_messages, recent_seconds) = ( \
                 SELECT greatest(s.recent_messages * kept, 1e-9) + greatest(excluded.appended - s.appended, 0), s.recent_seconds * kept + seconds \
                 FROM (SELECT greatest(date_part('epoch', excluded.computed_at - s.computed_at), 0) AS seconds) t, \
                   LATERAL (SELECT 86400 / (86400 + seconds) AS kept) f) \
             WHERE s.computed_at <= excluded.computed_at OR s.computed_at > clock_timestamp()",
        )
        .bind(stats.iter().map(|s| s.queue.0).collect::<Vec<_>>())
        .bind(column(|s| s.sums.partitions))
        .bind(column(|s| s.sums.appended))
        .bind(column(|s| s.sums.evicted))
        .bind(column(|s| s.sums.pending))
        .bind(column(|s| s.sums.processing))
        .bind(column(|s| s.sums.leases))
        .bind(column(|s| s.sums.leased_partitions))
        .bind(column(|s| s.sums.consumed))
        .bind(column(|s| s.dead_letters))
        .bind(instant(|s| s.sums.oldest_pending_at))
        .bind(instant(|s| s.sums.last_write_at))
        .bind(instant(|s| Some(s.at)))
        .bind(column(|s| s.sums.held))
        .bind(instant(|s| s.sums.deliverable_since))
        .execute(&self.pool)
        .timed("saving statistics")
        .await?;
        self.sample_sizes(stats.iter().map(|s| s.queue.0).collect()).await
    }

    /// Records that this broker starts the periodic task `name`, and returns the position where its last run stopped.
    /// Returns `None` if any broker started the task in the last `every_ms`. A start time in the future is ignored,
    /// because the clock must have been set back.
    pub async fn begin_job_run(&self, name: &str, every_ms: i64) -> StoreResult<Option<i32>> {
        sqlx::query_scalar(
            "INSERT INTO queen.turns AS t (name, taken_at) VALUES ($1, clock_timestamp()) \
             ON CONFLICT (name) DO UPDATE SET taken_at = excluded.taken_at \
             WHERE t.taken_at <= excluded.taken_at - make_interval(secs => $2 / 1000.0) \
               OR t.taken_at > clock_timestamp() RETURNING reached",
        )
        .bind(name)
        .bind(every_ms as f64)
        .fetch_optional(&self.pool)
        .timed("taking a turn")
        .await
    }

    /// Records how far the periodic task `name` got, so that its next run continues from there.
    pub async fn end_job_run(&self, name: &str, reached: i32) -> StoreResult<()> {
        sqlx::query("UPDATE queen.turns SET reached = $2 WHERE name = $1")
            .bind(name)
            .bind(reached)
            .execute(&self.pool)
            .timed("taking a turn")
            .await?;
        Ok(())
    }

    /// Returns up to `limit` queue ids above `after`, in order. Queues that are write-protected for a tenant move are
    /// left out, because the data of an unfinished import has not been validated yet.
    pub async fn queues_after(&self, after: i32, limit: i64) -> StoreResult<Vec<QueueId>> {
        let sql = "SELECT id FROM queen.queues WHERE id > $1 AND NOT fenced ORDER BY id LIMIT $2";
        let ids: Vec<i32> =
            sqlx::query_scalar(sql).bind(after).bind(limit).fetch_all(&self.pool).timed("paging queues").await?;
        Ok(ids.into_iter().map(QueueId).collect())
    }

    /// Returns those of the queues that have more than `partitions_min` partitions, and were counted within `age`.
    pub async fn recently_counted(
        &self,
        queues: &[QueueId],
        partitions_min: i64,
        age: Duration,
    ) -> StoreResult<Vec<QueueId>> {
        let ids: Vec<i32> = sqlx::query_scalar(
            "SELECT u.id FROM unnest($1::int[]) AS u (id), \
             LATERAL (SELECT partitions, computed_at FROM queen.stats WHERE queue_id = u.id OFFSET 0) s \
             WHERE s.partitions > $2 AND s.computed_at BETWEEN now() - make_interval(secs => $3) AND now()",
        )
        .bind(queues.iter().map(|queue| queue.0).collect::<Vec<_>>())
        .bind(partitions_min)
        .bind(age.as_secs_f64())
        .fetch_all(&self.pool)
        .timed("paging queues")
        .await?;
        Ok(ids.into_iter().map(QueueId).collect())
    }

    /// Returns the distinct queues to which these consumer groups belong.
    pub async fn queues_of_groups(&self, groups: &[i32]) -> StoreResult<Vec<QueueId>> {
        let ids: Vec<i32> =
            sqlx::query_scalar("WITH g AS MATERIALIZED (SELECT queue_id FROM queen.consumer_groups WHERE id = ANY($1)) SELECT DISTINCT queue_id FROM g")
                .bind(groups)
                .fetch_all(&self.pool)
                .timed("finding queues of groups")
                .await?;
        Ok(ids.into_iter().map(QueueId).collect())
    }
}
