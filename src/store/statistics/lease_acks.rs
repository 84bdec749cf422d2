//! Stores when a consumer last acknowledged a part of a batch that it has held for long. This time tells a job that hangs
//! from a consumer that works through its batch, and no cursor or delivery has it.

use chrono::{TimeDelta, Utc};
use uuid::Uuid;

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// Without its row, a job counts from the start of its lease. After this time, it is a long job either way.
const KEPT_HOURS: i32 = 2;

impl Store {
    /// Records that these distinct leases have just had an ack. It leaves out unordered leases that hold no more messages.
    pub async fn record_lease_acks(&self, leases: &[Uuid]) -> StoreResult<()> {
        let query = sqlx::query(
            "INSERT INTO queen.lease_acks (lease_id, acked_at) SELECT u.id, now() FROM unnest($1::uuid[]) AS u (id) \
             WHERE NOT queen.is_unordered_lease(u.id::text) OR (SELECT true FROM queen.deliveries WHERE lease_id = u.id LIMIT 1) \
             ORDER BY u.id ON CONFLICT (lease_id) DO UPDATE SET acked_at = excluded.acked_at",
        );
        query.bind(leases).execute(&self.pool).timed("heartbeat").await.map(drop)
    }

    /// Deletes up to `rows_max` old rows, and returns their number.
    pub async fn purge_lease_acks(&self, rows_max: i64) -> StoreResult<u64> {
        // Lease ids start with a timestamp, so the index finds the old ones.
        let began_ms = (Utc::now() - TimeDelta::hours(KEPT_HOURS.into())).timestamp_millis();
        let id_max = Uuid::from_u128(u128::try_from(began_ms).unwrap_or(0) << 80);
        let query = sqlx::query(
            "DELETE FROM queen.lease_acks WHERE ctid = ANY (ARRAY (SELECT ctid FROM queen.lease_acks WHERE lease_id < $1 \
               AND acked_at NOT BETWEEN now() - make_interval(hours => $2) AND now() + interval '1 minute' \
               ORDER BY lease_id LIMIT $3 FOR UPDATE SKIP LOCKED))",
        );
        let query = query.bind(id_max).bind(KEPT_HOURS).bind(rows_max);
        Ok(query.execute(&self.pool).timed("purging leases").await?.rows_affected())
    }
}
