//! Queries that only the web console needs: ranked queues, their per-minute statistics, a group's partitions, and dead
//! letters by reason. Every read is bounded, and none is on a hot path.

use chrono::{DateTime, Utc};
use futures_util::TryStreamExt;
use uuid::Uuid;

use crate::ids::{PartitionId, QueueId, TenantId, TransactionHash};
use crate::store::Store;
use crate::store::catalog::pauses::Pause;
use crate::store::dead_letters::reasons::{self, ReasonKey, Search};
use crate::store::error::{StoreResult, Timed};
use crate::store::inspect::spellings::{name_pattern, text_pattern};
use crate::store::statement::sql_file;

/// Dead letters are grouped by their error message, of which only this many leading characters are compared.
pub const REASON_CHARS: i32 = 500;

/// A queue with its periodically computed statistics. `is_known` is false until they have first been computed.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct RankedQueue {
    pub name: String,
    pub paused_at: Option<DateTime<Utc>>,
    /// Whether the queue's worst problem is critical, or `None` if it has no problem.
    pub is_critical: Option<bool>,
    pub is_known: bool,
    pub partitions: i64,
    pub pending: i64,
    pub dead_letters: i64,
    pub oldest_pending_at: Option<DateTime<Utc>>,
    /// The number of queues that match the search, including those on other pages.
    pub matches: i64,
}

/// The sort order of the console's queue list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum QueueOrder {
    #[default]
    Pending,
    Name,
    Oldest,
    DeadLetters,
    Partitions,
    Size,
}

/// The activity of one queue during one minute, summed over all brokers.
#[derive(Clone, Debug, Default, PartialEq, sqlx::FromRow)]
pub struct QueueAtMinute {
    pub bucket: DateTime<Utc>,
    pub queue: String,
    pub push_messages: i64,
    pub pop_messages: i64,
    pub pop_empty: i64,
    pub ack_success: i64,
    pub ack_failed: i64,
    pub lag_count: i64,
    pub lag_ms_sum: i64,
    pub lag_ms_max: i64,
    pub parked_sum: i64,
}

/// A consumer group's position and lag in one partition.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct GroupPosition {
    pub partition_id: i64,
    pub name: String,
    pub lag: i64,
    /// How many of the group's uncompleted messages are currently leased to a consumer.
    pub leased: i64,
    pub oldest_at: Option<DateTime<Utc>>,
    #[sqlx(rename = "worker_id")]
    pub lease_id: Option<Uuid>,
    pub lease_expires_at: Option<DateTime<Utc>>,
    /// The number of live leases on single messages, which only an unordered queue has.
    pub message_leases: i64,
    /// The highest failure count among the unfinished messages.
    pub retries: i32,
    /// When the first message that waits for a retry is due.
    pub retry_at: Option<DateTime<Utc>>,
    /// The delivery count of the next message if that message keeps being redelivered, and otherwise 0.
    pub stuck_deliveries: i32,
    /// Whether the partition has no free slot or token under its own limit.
    pub is_full: bool,
    #[sqlx(flatten)]
    pub pause: Pause,
    pub committed: i64,
    pub matches: i64,
}

/// The number of dead letters with the same queue, group, reason and hour.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LetterReason {
    pub queue_name: String,
    pub group_name: String,
    pub reason: String,
    /// If the reason is encrypted, the start of its stored form.
    #[sqlx(skip)]
    pub sealed_start: Option<String>,
    pub hour: DateTime<Utc>,
    pub letters: i64,
    pub latest: DateTime<Utc>,
}

/// A dead letter without its payload.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LetterLine {
    pub id: Uuid,
    pub partition_id: i64,
    pub log_offset: i64,
    pub queue_name: String,
    pub partition_name: String,
    pub group_name: String,
    pub transaction_id: String,
    /// The producer's id, if the message was a replay.
    pub original_id: Option<String>,
    pub reason: String,
    pub retry_count: i32,
    pub failed_at: DateTime<Utc>,
}

/// What tells a dead letter apart for a person.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LetterName {
    pub id: Uuid,
    pub transaction_id: String,
    pub group_name: String,
}

/// A filter on dead letters, for the console page that groups them by error message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReasonFilter {
    pub tenant: TenantId,
    pub queue: Option<QueueId>,
    pub group: Option<String>,
    /// As returned by [`Store::partitions_with_letters`].
    pub partitions: Option<Vec<i64>>,
    /// The earliest failure time to include.
    pub since: Option<DateTime<Utc>>,
    /// Only dead letters that failed before this time are included.
    pub before: Option<DateTime<Utc>>,
    /// Text that the dead letter's error message must contain, ignoring case. Empty matches everything.
    pub text: String,
}

/// The SQL select list of a [`RankedQueue`], where `q` is `queen.queues` and `s` is `queen.stats`.
macro_rules! ranked_columns {
    () => {
        "q.id, q.name, q.namespace, q.task, q.paused_at, s.queue_id IS NOT NULL AS is_known, \
         (SELECT bool_or(is_critical) FROM queen.problems WHERE tenant = q.tenant AND queue = q.name) AS is_critical, \
         coalesce(s.partitions, 0) AS partitions, coalesce(s.appended - s.evicted, 0) AS total, \
         coalesce(s.pending, 0) AS pending, coalesce(s.processing, 0) AS processing, \
         coalesce(s.dead_letters, 0) AS dead_letters, coalesce(s.retained_bytes, 0) AS retained_bytes, \
         s.oldest_pending_at, count(*) OVER () AS matches"
    };
}

impl Store {
    /// Reads one page of the tenant's queues whose names contain `text`.
    pub async fn ranked_queues(
        &self,
        tenant: TenantId,
        text: &str,
        order: QueueOrder,
        (limit, offset): (i64, i64),
    ) -> StoreResult<Vec<RankedQueue>> {
        let sql = concat!(
            "SELECT ",
            ranked_columns!(),
            " FROM queen.queues q LEFT JOIN LATERAL (SELECT * FROM queen.stats s WHERE s.queue_id = q.id LIMIT 1) s ON true \
             WHERE q.tenant = $1 AND ($2 = '' OR q.name ~ $2) \
             ORDER BY coalesce(CASE $5 WHEN 'pending' THEN s.pending WHEN 'dead_letters' THEN s.dead_letters \
                 WHEN 'partitions' THEN s.partitions WHEN 'size' THEN s.retained_bytes END, 0) DESC, \
               CASE $5 WHEN 'oldest' THEN s.oldest_pending_at END NULLS LAST, q.name LIMIT $3 OFFSET $4"
        );
        sqlx::query_as(sql)
            .bind(tenant.0)
            .bind(name_pattern(text))
            .bind(limit)
            .bind(offset)
            .bind(<&str>::from(order))
            .fetch_all(&self.pool)
            .timed("listing queues")
            .await
    }

    /// The tenant's queues with the most pushed and popped messages since `since`.
    pub async fn busiest_queues(
        &self,
        tenant: TenantId,
        since: DateTime<Utc>,
        limit: i64,
    ) -> StoreResult<Vec<RankedQueue>> {
        sqlx::query_as(concat!(
            "SELECT ",
            ranked_columns!(),
            " FROM (SELECT m.queue_id, sum(m.push_messages + m.pop_messages) AS messages \
               FROM queen.queue_minutes m WHERE m.bucket >= $2 GROUP BY 1) m \
             CROSS JOIN LATERAL (SELECT * FROM queen.queues q WHERE q.id = m.queue_id LIMIT 1) q \
             LEFT JOIN LATERAL (SELECT * FROM queen.stats s WHERE s.queue_id = q.id LIMIT 1) s ON true \
             WHERE q.tenant = $1 AND m.messages > 0 ORDER BY m.messages DESC, q.name LIMIT $3"
        ))
        .bind(tenant.0)
        .bind(since)
        .bind(limit)
        .fetch_all(&self.pool)
        .timed("reading minutes")
        .await
    }

    /// Reads the per-minute statistics of the named queues, oldest first. It takes one index lookup per queue and
    /// minute, regardless of how many other queues exist.
    pub async fn minutes_of_queues(
        &self,
        tenant: TenantId,
        queues: &[String],
        from: DateTime<Utc>,
        to: DateTime<Utc>,
    ) -> StoreResult<Vec<QueueAtMinute>> {
        sqlx::query_as(sql_file!("minutes_of_queues"))
            .bind(queues)
            .bind(from)
            .bind(to)
            .bind(tenant.0)
            .fetch_all(&self.pool)
            .timed("reading minutes")
            .await
    }

    /// Returns the sorted names of a queue's consumer groups, even if the queue has no partitions.
    pub async fn group_names(&self, queue: QueueId) -> StoreResult<Vec<String>> {
        sqlx::query_scalar("SELECT name FROM queen.consumer_groups WHERE queue_id = $1 ORDER BY name")
            .bind(queue.0)
            .fetch_all(&self.pool)
            .timed("listing groups")
            .await
    }

    /// Lists a group's position in the partitions where it lags most. If `text` is not empty, lists the partitions
    /// whose names contain it instead. For a missing group, all retained messages count as lag. The query scans all
    /// partitions of the queue, except that a wide queue's slowest partitions are those of its last census.
    pub async fn positions_of_group(
        &self,
        queue: QueueId,
        group: &str,
        text: &str,
        limit: i64,
    ) -> StoreResult<Vec<GroupPosition>> {
        sqlx::query_as(sql_file!("positions_of_group"))
            .bind(queue.0)
            .bind(group)
            .bind(name_pattern(text))
            .bind(limit)
            .bind(crate::store::cursors::claims::general::STUCK_DELIVERIES)
            .fetch_all(&self.pool)
            .timed("listing partitions")
            .await
    }

    /// Finds the partitions that contain a message whose transaction id has this hash. Reads at most `rows_max` rows of
    /// `queen.log_txns`, recently written partitions first. The returned flag is true if that limit was reached.
    pub async fn partitions_with(
        &self,
        tenant: TenantId,
        queue: Option<&str>,
        hash: TransactionHash,
        since: DateTime<Utc>,
        rows_max: i64,
    ) -> StoreResult<(Vec<PartitionId>, bool)> {
        let (ids, rows): (Vec<i64>, i64) = sqlx::query_as(
            "SELECT coalesce(array_agg(DISTINCT t.partition_id) FILTER (WHERE position($3 IN t.hashes) > 0), '{}'), count(*) \
             FROM (SELECT t.partition_id, t.hashes \
                   FROM (SELECT p.id FROM queen.queues q JOIN queen.log_partitions p ON p.queue_id = q.id \
                         WHERE q.tenant = $1 AND queen.matches_name(q.name, $2) AND p.last_write_at >= $4 \
                         ORDER BY p.last_write_at DESC LIMIT $5) p \
                   CROSS JOIN LATERAL (SELECT t.partition_id, t.hashes, t.created_at FROM queen.log_txns t \
                     WHERE t.partition_id = p.id ORDER BY t.base_offset DESC LIMIT $5) t \
                   WHERE t.created_at >= $4 LIMIT $5) t",
        )
        .bind(tenant.0)
        .bind(queue)
        .bind(hash.to_bytes().to_vec())
        .bind(since)
        .bind(rows_max)
        .fetch_one(&self.pool)
        .timed("finding a message")
        .await?;
        Ok((ids.into_iter().map(PartitionId).collect(), rows >= rows_max))
    }

    /// Counts the newest `sample` dead letters by queue, group, error message and hour. `filter.text` is applied only
    /// to that sample, so that searching for a rare text does not scan all dead letters.
    pub async fn letter_reasons(
        &self,
        key: &dyn ReasonKey,
        filter: &ReasonFilter,
        sample: i64,
    ) -> StoreResult<Vec<LetterReason>> {
        let (pattern, chars) = (text_pattern(&filter.text), REASON_CHARS as usize);
        let search = Search::new(key, filter.tenant, pattern.as_deref());
        // Each row is shortened as it arrives, because a search reads encrypted reasons whole.
        let open = |row: LetterReason| {
            let sealed_start = reasons::envelopes(&row.reason).map(|_| reasons::start(&row.reason, chars).to_owned());
            let found = search.matching(row.reason, chars);
            std::future::ready(found.map(|found| found.map(|reason| LetterReason { reason, sealed_start, ..row })))
        };
        sqlx::query_as(
            "SELECT queue_name, group_name, queen.reason_start(reason, $5, $7) AS reason, date_trunc('hour', failed_at, 'UTC') AS hour, \
               count(*) AS letters, max(failed_at) AS latest \
             FROM (SELECT queue_name, group_name, reason, failed_at FROM queen.newest_letters($1, $2, $9) d \
               WHERE ($3::text IS NULL OR d.group_name = $3) AND d.failed_at >= coalesce($4::timestamptz, '-infinity') \
               AND d.failed_at < coalesce($8::timestamptz, 'infinity') AND (SELECT 1 FROM queen.queues q WHERE q.id = d.queue_id) IS NOT NULL LIMIT $6) d \
             WHERE $7::text IS NULL OR d.reason ~ $7 GROUP BY 1, 2, 3, 4 ORDER BY 6 DESC",
        )
        .bind(filter.tenant.0)
        .bind(filter.queue.map(|queue| queue.0))
        .bind(&filter.group)
        .bind(filter.since)
        .bind(REASON_CHARS)
        .bind(sample)
        .bind(pattern.as_deref().map(reasons::or_sealed))
        .bind(filter.before)
        .bind(&filter.partitions)
        .fetch(&self.pool)
        .try_filter_map(open)
        .try_collect::<Vec<_>>()
        .timed("sampling dead letters")
        .await
    }

    /// Lists the newest dead letters that have one of these reasons, as returned by [`Store::letter_reasons`].
    pub async fn newest_with_reasons(
        &self,
        filter: &ReasonFilter,
        reasons: &[String],
        (limit, offset): (i64, i64),
    ) -> StoreResult<Vec<LetterLine>> {
        sqlx::query_as(
            "SELECT id, partition_id, log_offset, queue_name, partition_name, group_name, transaction_id, retry_count, failed_at, \
               queen.reason_start(reason, $5) AS reason, queen.original_id(headers) AS original_id \
             FROM queen.newest_letters($1, $2, $9) d \
             WHERE ($3::text IS NULL OR d.group_name = $3) AND d.failed_at >= coalesce($4::timestamptz, '-infinity') \
               AND d.failed_at < coalesce($10::timestamptz, 'infinity') AND (SELECT 1 FROM queen.queues q WHERE q.id = d.queue_id) IS NOT NULL \
               AND left(d.reason, $5) = ANY ($6) AND ($8::text IS NULL OR d.reason ~ $8) LIMIT $7 OFFSET $11",
        )
        .bind(filter.tenant.0)
        .bind(filter.queue.map(|queue| queue.0))
        .bind(&filter.group)
        .bind(filter.since)
        .bind(REASON_CHARS)
        .bind(reasons)
        .bind(limit)
        .bind(text_pattern(&filter.text).map(|pattern| reasons::or_sealed(&pattern)))
        .bind(&filter.partitions)
        .bind(filter.before)
        .bind(offset)
        .fetch_all(&self.pool)
        .timed("listing dead letters")
        .await
    }

    /// Returns the names of those of these dead letters that exist, in any order.
    pub async fn letter_names(&self, tenant: TenantId, ids: &[Uuid]) -> StoreResult<Vec<LetterName>> {
        let sql = "SELECT id, transaction_id, group_name FROM queen.dead_letters WHERE (tenant = $1) IS TRUE AND id = ANY ($2)";
        sqlx::query_as(sql).bind(tenant.0).bind(ids).fetch_all(&self.pool).timed("listing dead letters").await
    }

    /// Deletes dead letters by id. Returns the queue of each one that existed.
    pub async fn delete_dead_letters(&self, tenant: TenantId, ids: &[Uuid]) -> StoreResult<Vec<QueueId>> {
        let queues: Vec<i32> = sqlx::query_scalar(
            "DELETE FROM queen.dead_letters WHERE id = ANY (ARRAY( \
               SELECT id FROM queen.dead_letters WHERE (tenant = $1) IS TRUE AND id = ANY ($2) ORDER BY id FOR UPDATE)) \
             RETURNING queue_id",
        )
        .bind(tenant.0)
        .bind(ids)
        .fetch_all(&self.pool)
        .timed("deleting dead letters")
        .await?;
        Ok(queues.into_iter().map(QueueId).collect())
    }
}
