//! Lets one broker in each interval run a periodic task.

use std::time::Duration;

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

impl Store {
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

    /// Takes the turn `name` if its rest has ended, and keeps other brokers from it for `hold`. Its column `reached` has
    /// the milliseconds from the start of one run to that of the next.
    pub async fn begin_paced_run(&self, name: &str, hold: Duration) -> StoreResult<bool> {
        let query = sqlx::query(
            "INSERT INTO queen.turns AS t (name, taken_at, reached) VALUES ($1, clock_timestamp(), $2) \
             ON CONFLICT (name) DO UPDATE SET taken_at = excluded.taken_at, reached = greatest(t.reached, $2) \
             WHERE t.taken_at + t.reached * interval '1 ms' <= excluded.taken_at OR t.taken_at > clock_timestamp()",
        );
        let query = query.bind(name).bind(millis(hold));
        Ok(query.execute(&self.pool).timed("taking a turn").await?.rows_affected() == 1)
    }

    /// Lets the next run begin `period` after the start of this one.
    pub async fn end_paced_run(&self, name: &str, period: Duration) -> StoreResult<()> {
        self.end_job_run(name, millis(period)).await
    }
}

fn millis(span: Duration) -> i32 {
    i32::try_from(span.as_millis()).unwrap_or(i32::MAX)
}
