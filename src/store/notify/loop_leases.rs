//! Expiring leases in `queen.loop_leases`, which ensure that a background task runs on only one broker at a time.

use std::time::Duration;

use uuid::Uuid;

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::retention::spool_hashes::HASHES_LEASE;

impl Store {
    /// Stops all brokers from deleting old deduplication hashes for the time `length`. A broker calls this while its
    /// spool holds messages that must still be checked for duplicates.
    pub async fn keep_hashes(&self, length: Duration) -> StoreResult<()> {
        sqlx::query(
            "INSERT INTO queen.loop_leases AS l (name, holder, held_until) \
             VALUES ($1, $2, clock_timestamp() + make_interval(secs => $3)) \
             ON CONFLICT (name) DO UPDATE SET held_until = greatest(l.held_until, excluded.held_until)",
        )
        .bind(HASHES_LEASE)
        .bind(Uuid::nil())
        .bind(length.as_secs_f64())
        .execute(&self.claims)
        .timed("holding a loop")
        .await?;
        Ok(())
    }

    /// Acquires or renews the exclusive right to run the background task `name`, for the duration `length`. Returns
    /// `false` if another broker holds that right. If the other broker's lease ends more than `length` from now, the
    /// clock must have been set back, and the lease is taken over.
    pub async fn hold_loop(&self, name: &str, holder: Uuid, length: Duration) -> StoreResult<bool> {
        let done = sqlx::query(
            "INSERT INTO queen.loop_leases AS l (name, holder, held_until) \
             VALUES ($1, $2, clock_timestamp() + make_interval(secs => $3)) \
             ON CONFLICT (name) DO UPDATE SET holder = excluded.holder, held_until = excluded.held_until \
             WHERE l.holder = excluded.holder \
               OR l.held_until NOT BETWEEN clock_timestamp() AND clock_timestamp() + make_interval(secs => $3)",
        )
        .bind(name)
        .bind(holder)
        .bind(length.as_secs_f64())
        .execute(&self.claims)
        .timed("holding a loop")
        .await?;
        Ok(done.rows_affected() == 1)
    }

    /// Releases the lease on the background task `name`, so that another broker can take over immediately.
    pub async fn release_loop(&self, name: &str, holder: Uuid) -> StoreResult<()> {
        sqlx::query("UPDATE queen.loop_leases SET held_until = '-infinity' WHERE name = $1 AND holder = $2")
            .bind(name)
            .bind(holder)
            .execute(&self.claims)
            .timed("holding a loop")
            .await?;
        Ok(())
    }
}
