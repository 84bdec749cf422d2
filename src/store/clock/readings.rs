//! Reads and writes `queen.clock`, in which all brokers share what they have seen of the database's clock.

use chrono::{DateTime, TimeDelta, Utc};

use super::TOLERANCE;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

const WATCHING: &str = "watching the clock";

/// The row of `queen.clock`, and the database's time when it was read.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Readings {
    pub now: DateTime<Utc>,
    /// The latest saved reading. `None` in a new database.
    pub seen_at: Option<DateTime<Utc>>,
    /// The sum of the recent steps in both directions, and the first reading after the last one.
    pub ahead_seconds: i64,
    pub stepped_at: Option<DateTime<Utc>>,
    /// The readings before and after the last step back.
    pub back_from: Option<DateTime<Utc>>,
    pub back_to: Option<DateTime<Utc>>,
    /// Whether that step undid a jump forward, or an operator has since asked for a repair.
    pub is_trusted: bool,
    pub repair_at: Option<DateTime<Utc>>,
    /// The number of finished repairs.
    pub repairs: i64,
}

impl Readings {
    /// The readings before and after the last step back, unless the clock has caught up by `time`.
    pub fn step_back_at(&self, time: DateTime<Utc>) -> Option<(DateTime<Utc>, DateTime<Utc>)> {
        self.back_from.zip(self.back_to).filter(|(from, _)| time < *from)
    }
}

impl Store {
    /// Reads the clock and its row. If the row is due for a new reading and nothing else needs to change, the same statement
    /// saves the reading. `seen_at` then equals `now`.
    pub async fn clock_readings(&self, save_interval: TimeDelta) -> StoreResult<Readings> {
        sqlx::query_as(
            "WITH t AS MATERIALIZED (SELECT clock_timestamp() AS now), \
             saved AS (UPDATE queen.clock SET seen_at = t.now FROM t WHERE one AND t.now - seen_at BETWEEN $1 AND $2 \
               AND repair_at IS NULL AND (back_from > seen_at) IS NOT TRUE RETURNING seen_at) \
             SELECT t.now, coalesce((TABLE saved), seen_at) AS seen_at, stepped_at, back_from, back_to, repair_at, \
               coalesce(ahead_seconds, 0) AS ahead_seconds, (trusted_to = back_to) IS TRUE AS is_trusted, \
               coalesce(repairs, 0) AS repairs FROM t LEFT JOIN queen.clock c ON c.one",
        )
        .bind(save_interval)
        .bind(TOLERANCE)
        .fetch_one(&self.claims)
        .timed(WATCHING)
        .await
    }

    /// Replaces `old` with `new`. Returns `false` if another session has changed the row since `old` was read.
    pub async fn save_clock_readings(&self, old: &Readings, new: &Readings) -> StoreResult<bool> {
        let done = sqlx::query(
            "INSERT INTO queen.clock AS c (seen_at) VALUES ($1) ON CONFLICT (one) DO UPDATE SET seen_at = $1, \
               ahead_seconds = $2, stepped_at = $3, back_from = $4, back_to = $5, repair_at = $6, trusted_to = $9 \
             WHERE c.seen_at = $7 AND c.repair_at IS NOT DISTINCT FROM $8",
        )
        .bind(new.now)
        .bind(new.ahead_seconds)
        .bind(new.stepped_at)
        .bind(new.back_from)
        .bind(new.back_to)
        .bind(new.repair_at)
        .bind(old.seen_at)
        .bind(old.repair_at)
        .bind(new.back_to.filter(|_| new.is_trusted))
        .execute(&self.claims)
        .timed(WATCHING)
        .await?;
        Ok(done.rows_affected() == 1)
    }

    /// Makes all brokers discard the times that they have cached.
    pub async fn announce_repair(&self) -> StoreResult<()> {
        let sql = "UPDATE queen.clock SET repairs = repairs + 1 WHERE one";
        sqlx::query(sql).execute(&self.claims).timed(WATCHING).await.map(drop)
    }

    /// Records the current transaction id with the time, for `queen.aged_from`. Marks are at least a thousandth of the
    /// time since the step apart, so a year needs only about 11,000 of them.
    pub async fn add_clock_mark(&self, stepped_to: DateTime<Utc>) -> StoreResult<()> {
        let sql = "INSERT INTO queen.clock_marks (writer, at) SELECT pg_current_xact_id(), now() WHERE now() >= $1 \
               AND (SELECT at BETWEEN now() - (now() - $1) / 1000 AND now() FROM queen.clock_marks \
                 ORDER BY writer DESC LIMIT 1) IS NOT TRUE ON CONFLICT DO NOTHING";
        sqlx::query(sql).bind(stepped_to).execute(&self.claims).timed(WATCHING).await.map(drop)
    }

    pub async fn delete_clock_marks(&self) -> StoreResult<()> {
        sqlx::query("DELETE FROM queen.clock_marks").execute(&self.claims).timed(WATCHING).await.map(drop)
    }
}
