//! Reads the broker's tables directly, and changes rows to simulate events such as the passing of time.

use std::collections::BTreeMap;
use std::time::Instant;

use sqlx::{AssertSqlSafe, FromRow, Postgres, Row, Transaction};

use super::Database;

/// One row of `queen.log_consumers`.
#[derive(Clone, Debug, PartialEq, sqlx::FromRow)]
pub struct Cursor {
    pub committed: i64,
    pub batch_end: Option<i64>,
    pub lease_id: Option<String>,
    pub leased: bool,
    pub batch_retry_count: i32,
    /// Seconds until the lease expires.
    pub lease_left: Option<f64>,
    /// Seconds until `retryDelay` is over.
    pub held_for: Option<f64>,
    /// Messages consumed so far, stored or derived from `committed`.
    pub consumed: i64,
    /// How often the batch that begins at `attempt_start` has been claimed.
    pub attempts: Option<i32>,
    pub attempt_start: Option<i64>,
    pub attempt_end: Option<i64>,
}

/// Asserts that `left` is a plausible remainder of a countdown of `seconds` that started at some moment after `asked`.
#[track_caller]
pub fn assert_left(left: f64, seconds: f64, asked: Instant) {
    // The margin allows for a small adjustment of the database's clock.
    let least = seconds - asked.elapsed().as_secs_f64() - 0.1;
    assert!((least..=seconds).contains(&left), "{left} s left of {seconds} s, at least {least} s expected");
}

/// One row of `queen.dead_letters`.
#[derive(Clone, Debug, PartialEq, sqlx::FromRow)]
pub struct DeadLetter {
    pub queue_name: String,
    pub partition_name: String,
    pub group_name: String,
    pub log_offset: i64,
    pub message_id: String,
    pub transaction_id: String,
    pub payload: String,
    pub reason: String,
    pub retry_count: i32,
    pub message_created_at: String,
}

/// The kinds of rows that retention deletes by age.
#[derive(Clone, Copy, Debug)]
pub enum Aged {
    Segments,
    Hashes,
}

/// Locks the age lists, in which retention looks up the partitions with old rows. Take this lock after the partition
/// locks: pushes lock their partitions first, and retention never waits for a partition while it holds a list.
const STILL: &str = "LOCK TABLE queen.log_age_lists IN EXCLUSIVE MODE";

/// The cursors of the queue `$1`.
const CURSORS: &str = "
SELECT p.name AS partition, g.name AS group, c.committed, c.batch_end, c.worker_id::text AS lease_id, c.batch_retry_count,
       c.worker_id IS NOT NULL AND coalesce(c.lease_expires_at > now(), false) AS leased,
       extract(epoch FROM c.lease_expires_at - now())::float8 AS lease_left,
       extract(epoch FROM c.not_before - now())::float8 AS held_for,
       coalesce(c.total_consumed, c.committed + 1) AS consumed, c.attempts, c.attempt_start, c.attempt_end
  FROM queen.log_consumers c
  JOIN queen.log_partitions p ON p.id = c.partition_id
  JOIN queen.queues q ON q.id = p.queue_id
  JOIN queen.consumer_groups g ON g.id = c.group_id
 WHERE q.name = $1";

impl Database {
    /// The cursor of a group on a partition, if it has one.
    pub async fn find_cursor(&self, queue: &str, partition: &str, group: &str) -> Option<Cursor> {
        let sql = AssertSqlSafe(format!("{CURSORS} AND p.name = $2 AND g.name = $3"));
        sqlx::query_as(sql).bind(queue).bind(partition).bind(group).fetch_optional(&self.pool).await.unwrap()
    }

    /// All cursors of a queue, by partition and group.
    pub async fn cursors(&self, queue: &str) -> BTreeMap<(String, String), Cursor> {
        let rows = sqlx::query(CURSORS).bind(queue).fetch_all(&self.pool).await.unwrap();
        rows.iter().map(|row| ((row.get("partition"), row.get("group")), Cursor::from_row(row).unwrap())).collect()
    }

    /// Like [`Database::find_cursor`], but fails the test if there is no cursor.
    pub async fn cursor(&self, queue: &str, partition: &str, group: &str) -> Cursor {
        let found = self.find_cursor(queue, partition, group).await;
        found.unwrap_or_else(|| panic!("no cursor of {group} on {queue}/{partition}"))
    }

    /// The last offset of a partition, if the partition exists.
    pub async fn last_offset(&self, queue: &str, partition: &str) -> Option<i64> {
        sqlx::query_scalar(
            "SELECT p.last_offset FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id
              WHERE q.name = $1 AND p.name = $2",
        )
        .bind(queue)
        .bind(partition)
        .fetch_optional(&self.pool)
        .await
        .unwrap()
    }

    /// All dead letters, by offset, then oldest first.
    pub async fn dead_letters(&self) -> Vec<DeadLetter> {
        sqlx::query_as(
            "SELECT queue_name, partition_name, group_name, log_offset, message_id::text AS message_id, transaction_id,
                    convert_from(payload, 'UTF8') AS payload, reason, retry_count,
                    to_char(message_created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')
                        AS message_created_at
               FROM queen.dead_letters ORDER BY partition_id, log_offset, failed_at, id",
        )
        .fetch_all(&self.pool)
        .await
        .unwrap()
    }

    /// The number of unexpired leases in the database.
    pub async fn live_leases(&self) -> i64 {
        let sql = "SELECT count(*) FROM queen.log_consumers WHERE worker_id IS NOT NULL AND lease_expires_at > now()";
        sqlx::query_scalar(sql).fetch_one(&self.pool).await.unwrap()
    }

    /// The names of all queues, sorted.
    pub async fn queue_names(&self) -> Vec<String> {
        sqlx::query_scalar("SELECT name FROM queen.queues ORDER BY name").fetch_all(&self.pool).await.unwrap()
    }

    /// The row count of each table, for tests that check that a request stored nothing. Tables that brokers write on
    /// their own are left out, such as heartbeats, statistics, leases of background tasks and the audit trail.
    pub async fn row_counts(&self) -> BTreeMap<String, i64> {
        let counts = self.per_table(|table| format!("SELECT count(*) FROM queen.{table}")).await;
        counts.into_iter().map(|(table, count)| (table, count.parse().unwrap())).collect()
    }

    /// The result of one query for each of the tables that [`Database::row_counts`] counts, as text.
    pub async fn per_table(&self, query: impl Fn(&str) -> String) -> BTreeMap<String, String> {
        let tables: Vec<String> = sqlx::query_scalar(
            "SELECT tablename::text FROM pg_tables WHERE schemaname = 'queen' AND tablename <> ALL
                ('{migrations,audit_trail,deleted_queues,brokers,broker_words,clock,consumer_reports,lease_acks,problems,unread_expiries,stats,group_stats,censuses,turns,queue_minutes,broker_minutes,group_minutes,lag_minutes,lifetime,loop_leases,retention_queues,retention_rechecks,empty_partitions,undrained_spools}')",
        )
        .fetch_all(&self.pool)
        .await
        .unwrap();
        let queries: Vec<_> =
            tables.iter().map(|table| format!("SELECT '{table}', ({})::text", query(table))).collect();
        let sql = AssertSqlSafe(queries.join(" UNION ALL "));
        sqlx::query_as(sql).fetch_all(&self.pool).await.unwrap().into_iter().collect()
    }

    /// Lets every live lease expire, by moving its expiry into the past.
    pub async fn expire_leases(&self) {
        self.execute(
            "UPDATE queen.log_consumers SET lease_expires_at = now() - interval '1 minute' WHERE worker_id IS NOT NULL",
        )
        .await;
    }

    /// Makes everything pushed so far `seconds` older.
    pub async fn age(&self, seconds: i32) {
        let mut tx = self.pool.begin().await.unwrap();
        // Lock the partitions in the same order as the broker, to avoid deadlocks.
        let lock = "SELECT id FROM queen.log_partitions ORDER BY id FOR NO KEY UPDATE";
        sqlx::query(lock).execute(&mut *tx).await.unwrap();
        sqlx::query(STILL).execute(&mut *tx).await.unwrap();
        for sql in [
            "UPDATE queen.log_segments SET created_at = created_at - make_interval(secs => $1)",
            "UPDATE queen.log_txns SET created_at = created_at - make_interval(secs => $1)",
            "UPDATE queen.log_age_lists SET oldest_at = oldest_at - make_interval(secs => $1)",
            "UPDATE queen.consumer_groups SET subscribed_at = subscribed_at - make_interval(secs => $1)",
        ] {
            sqlx::query(sql).bind(f64::from(seconds)).execute(&mut *tx).await.unwrap();
        }
        tx.commit().await.unwrap();
        // Make retention check every queue again, because more rows may be due now.
        self.execute("UPDATE queen.retention_queues SET check_at = clock_timestamp()").await;
    }

    /// Makes the messages of one queue `seconds` older, in one transaction.
    pub async fn age_queue(&self, queue: &str, seconds: i32) {
        let mut tx = self.pool.begin().await.unwrap();
        let lock = "SELECT p.id FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = $1
                     ORDER BY p.id FOR NO KEY UPDATE OF p";
        sqlx::query(lock).bind(queue).execute(&mut *tx).await.unwrap();
        sqlx::query(STILL).execute(&mut *tx).await.unwrap();
        for sql in [
            "UPDATE queen.log_segments x SET created_at = x.created_at - make_interval(secs => $2)
               FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id
              WHERE q.name = $1 AND x.partition_id = p.id",
            "UPDATE queen.log_txns x SET created_at = x.created_at - make_interval(secs => $2)
               FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id
              WHERE q.name = $1 AND x.partition_id = p.id",
            "UPDATE queen.log_age_lists x SET oldest_at = x.oldest_at - make_interval(secs => $2)
               FROM queen.queues q WHERE q.name = $1 AND x.queue_id = q.id",
        ] {
            sqlx::query(sql).bind(queue).bind(f64::from(seconds)).execute(&mut *tx).await.unwrap();
        }
        let due = "UPDATE queen.retention_queues r SET check_at = clock_timestamp() FROM queen.queues q
                    WHERE q.id = r.queue_id AND q.name = $1";
        sqlx::query(due).bind(queue).execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
    }

    /// Makes retention visit every partition of a queue now, including those that it has postponed.
    pub async fn revisit_queue(&self, queue: &str) {
        let mut tx = self.pool.begin().await.unwrap();
        sqlx::query(STILL).execute(&mut *tx).await.unwrap();
        for sql in [
            "UPDATE queen.log_age_lists l SET oldest_at = l.oldest_at - interval '1 year' FROM queen.queues q
              WHERE q.name = $1 AND l.queue_id = q.id",
            "UPDATE queen.retention_queues r SET check_at = clock_timestamp() FROM queen.queues q
              WHERE q.name = $1 AND r.queue_id = q.id",
        ] {
            sqlx::query(sql).bind(queue).execute(&mut *tx).await.unwrap();
        }
        tx.commit().await.unwrap();
    }

    /// Makes a partition's segments or hashes that start before the offset `below` `seconds` older. Later rows are
    /// unchanged, so commit times stay in offset order.
    pub async fn age_front(&self, queue: &str, partition: &str, what: Aged, below: i64, seconds: i32) {
        let (table, kind) = match what {
            Aged::Segments => ("log_segments", 0i16),
            Aged::Hashes => ("log_txns", 1),
        };
        let mut tx = self.pool.begin().await.unwrap();
        let lock = "SELECT p.id, p.queue_id FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id
                     WHERE q.name = $1 AND p.name = $2 FOR NO KEY UPDATE OF p";
        let found: Option<(i64, i32)> =
            sqlx::query_as(lock).bind(queue).bind(partition).fetch_optional(&mut *tx).await.unwrap();
        let Some((id, queue)) = found else { return };
        sqlx::query(STILL).execute(&mut *tx).await.unwrap();
        let age = format!(
            "WITH aged AS (UPDATE queen.{table} SET created_at = created_at - make_interval(secs => $4)
                 WHERE partition_id = $1 AND base_offset < $3 RETURNING created_at)
             UPDATE queen.log_age_lists a SET oldest_at = oldest_at - make_interval(secs => $4)
              WHERE a.kind = $2 AND a.queue_id = $5 AND $1 = ANY (a.partition_ids) AND EXISTS (SELECT FROM aged)"
        );
        let age = sqlx::query(AssertSqlSafe(age)).bind(id).bind(kind).bind(below).bind(f64::from(seconds)).bind(queue);
        age.execute(&mut *tx).await.unwrap();
        let due = "UPDATE queen.retention_queues SET check_at = clock_timestamp() WHERE queue_id = $1 AND kind = $2";
        sqlx::query(due).bind(queue).bind(kind).execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
    }

    /// Makes segments `seconds` older without the locks of [`Database::age`], for use while another transaction has
    /// partitions locked.
    pub async fn age_beside_locks(&self, seconds: i32) {
        for sql in [
            "UPDATE queen.log_segments SET created_at = created_at - make_interval(secs => $1)",
            "UPDATE queen.log_age_lists SET oldest_at = oldest_at - make_interval(secs => $1)",
        ] {
            sqlx::query(sql).bind(f64::from(seconds)).execute(&self.pool).await.unwrap();
        }
        self.execute("UPDATE queen.retention_queues SET check_at = clock_timestamp()").await;
    }

    /// Moves every timestamp that keeps an empty partition from being removed back by a year, including the time of its
    /// next check. The statement `but` runs in the same transaction, so that the broker sees both changes together.
    pub async fn grow_old(&self, but: Option<&'static str>) {
        let mut tx = self.pool.begin().await.unwrap();
        for sql in [
            "UPDATE queen.log_partitions SET created_at = created_at - interval '1 year', last_write_at = last_write_at - interval '1 year'",
            "UPDATE queen.consumer_groups SET created_at = created_at - interval '1 year'",
            "UPDATE queen.log_consumers SET lease_acquired_at = lease_acquired_at - interval '1 year'",
            "UPDATE queen.empty_partitions SET look_at = look_at - interval '1 year'",
        ]
        .into_iter()
        .chain(but)
        {
            sqlx::query(sql).execute(&mut *tx).await.unwrap();
        }
        tx.commit().await.unwrap();
    }

    /// Inserts the rows of `query` as age lists. Its columns are kind, queue id, oldest time and partition ids.
    pub async fn add_age_lists(&self, query: &str) {
        let sql = format!("INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids) {query}");
        sqlx::query(AssertSqlSafe(sql)).execute(&self.pool).await.unwrap();
    }

    /// Replaces all age lists of segments with the rows of `query`. Its columns are queue id, oldest time and partition
    /// ids.
    pub async fn list_segments_by_hand(&self, query: &str) {
        self.execute("DELETE FROM queen.log_age_lists WHERE kind = 0").await;
        self.add_age_lists(&format!("SELECT 0, l.* FROM ({query}) l")).await;
    }

    /// Whether retention has checked a queue since the last change of its options or of the age of its rows, and since
    /// the last deletion of a group.
    pub async fn is_queue_swept(&self, queue: &str) -> bool {
        let sql = "SELECT count(*) FROM queen.queues WHERE name = $1 AND id IN (
                     SELECT queue_id FROM queen.retention_queues WHERE check_at <= clock_timestamp()
                     UNION ALL SELECT queue_id FROM queen.retention_rechecks)";
        sqlx::query_scalar::<_, i64>(sql).bind(queue).fetch_one(&self.pool).await.unwrap() == 0
    }

    /// Like [`Database::is_queue_swept`], for all queues.
    pub async fn is_swept(&self) -> bool {
        let sql = "SELECT count(*) FROM queen.retention_queues WHERE check_at <= clock_timestamp()";
        sqlx::query_scalar::<_, i64>(sql).fetch_one(&self.pool).await.unwrap() == 0
    }

    /// The number of statements that match this `LIKE` pattern and are waiting for a lock.
    pub async fn lock_waits(&self, like: &str) -> i64 {
        let sql = "SELECT count(*) FROM pg_stat_activity
                    WHERE datname = current_database() AND wait_event_type = 'Lock' AND query LIKE $1";
        sqlx::query_scalar(sql).bind(like).fetch_one(&self.pool).await.unwrap()
    }

    /// The number of pop statements that are waiting for a lock. All of them begin with `WITH`.
    pub async fn claim_waits(&self) -> i64 {
        self.lock_waits("WITH %").await
    }

    /// Waits until retention has finished its first scan of the partitions. Rows that a test changes during the scan
    /// may end up in two age lists.
    pub async fn walked(&self) {
        let sql = "SELECT EXISTS (SELECT FROM queen.loop_leases
                    WHERE name = 'age_lists' AND walked_at IS NOT NULL AND walk_after IS NULL)";
        // By default the scan reads one page per second, and a large fixture has several.
        super::eventually(3 * super::PATIENCE, async || sqlx::query_scalar(sql).fetch_one(&self.pool).await.unwrap())
            .await;
    }

    /// A partition's first stored offset, first offset with a stored hash, and last offset.
    pub async fn log_bounds(&self, queue: &str, partition: &str) -> Option<(i64, i64, i64)> {
        sqlx::query_as(
            "SELECT p.log_start, p.txns_start, p.last_offset
               FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = $1 AND p.name = $2",
        )
        .bind(queue)
        .bind(partition)
        .fetch_optional(&self.pool)
        .await
        .unwrap()
    }

    /// Waits until a broker has run `LISTEN`. At that point the broker reloads what it had cached before.
    pub async fn listened_to(&self) {
        let sql = "SELECT EXISTS (SELECT 1 FROM pg_stat_activity \
                   WHERE datname = current_database() AND state = 'idle' AND query ILIKE 'LISTEN%')";
        super::eventually(super::PATIENCE, async || sqlx::query_scalar(sql).fetch_one(&self.pool).await.unwrap()).await;
    }

    /// Transactions committed in this database, as far as their sessions have reported them.
    pub async fn commits(&self) -> i64 {
        let sql = "SELECT xact_commit FROM pg_stat_database WHERE datname = current_database()";
        sqlx::query_scalar(sql).fetch_one(&self.pool).await.unwrap()
    }

    /// Deadlocks of this database since the server started.
    pub async fn deadlocks(&self) -> i64 {
        let sql = "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()";
        sqlx::query_scalar(sql).fetch_one(&self.pool).await.unwrap()
    }

    /// Simulates a seek of every cursor to `committed`, which also clears its lease, retry count and retry delay.
    pub async fn seek(&self, committed: i64) {
        sqlx::query(
            "UPDATE queen.log_consumers SET committed = $1, worker_id = NULL, batch_end = NULL,
                    lease_expires_at = NULL, batch_retry_count = 0, not_before = NULL",
        )
        .bind(committed)
        .execute(&self.pool)
        .await
        .unwrap();
    }

    /// Blocks every cursor update that matches `when`, a trigger condition on `OLD` and `NEW`, until the returned
    /// transaction ends. A blocked update keeps its row locked.
    pub async fn hold_cursors(&self, when: &str) -> Transaction<'static, Postgres> {
        let gate = "CREATE FUNCTION queen.gate() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS \
                    $$ BEGIN PERFORM pg_advisory_xact_lock_shared(7); RETURN NEW; END $$";
        let hold = format!(
            "CREATE TRIGGER gate BEFORE UPDATE ON queen.log_consumers FOR EACH ROW WHEN ({when}) EXECUTE FUNCTION queen.gate()"
        );
        for sql in [gate.to_owned(), hold] {
            sqlx::query(AssertSqlSafe(sql)).execute(&self.pool).await.unwrap();
        }
        let mut held = self.pool.begin().await.unwrap();
        sqlx::query("SELECT pg_advisory_xact_lock(7)").execute(&mut *held).await.unwrap();
        held
    }
}
