//! Reads the timers that were scheduled or fired while the clock was ahead, and stores their new due times.

use chrono::{DateTime, Utc};
use sqlx::AssertSqlSafe;
use uuid::Uuid;

use super::pages::{IN_PAGES, Pages};
use super::{REPAIRING, is_future};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// When a timer's due time was computed from the clock.
pub(super) const WRITTEN_AT: &str = "coalesce(fired_at, CASE WHEN NOT is_absolute THEN updated_at END)";

#[derive(Debug, sqlx::FromRow)]
pub struct FutureTimer {
    place: String,
    version: String,
    pub message_id: Uuid,
    pub deliver_at: DateTime<Utc>,
    pub updated_at: DateTime<Utc>,
    /// Whether a broker has fired the timer, or tried to.
    pub has_fired: bool,
    pub is_absolute: bool,
    pub repeat: Option<String>,
    pub now: DateTime<Utc>,
}

impl Store {
    pub async fn future_timers(&self, pages: Pages) -> StoreResult<Vec<FutureTimer>> {
        let sql = format!(
            "SELECT ctid::text AS place, xmin::text AS version, message_id, deliver_at, updated_at, \
               fired_at IS NOT NULL AS has_fired, is_absolute, repeat, now() \
             FROM queen.timers t WHERE {IN_PAGES} AND {} AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants()))",
            is_future(WRITTEN_AT)
        );
        let query = sqlx::query_as(AssertSqlSafe(sql)).bind(pages.start()).bind(pages.end());
        query.fetch_all(&self.pool).timed(REPAIRING).await
    }

    /// Stores each timer's `deliver_at` and `message_id`, unless its row is locked or has changed.
    pub async fn move_timers(&self, timers: &[FutureTimer]) -> StoreResult<()> {
        sqlx::query(
            "WITH unchanged AS MATERIALIZED ( \
               SELECT u.* FROM unnest($1::text[]::tid[], $2::text[], $3::uuid[], $4::timestamptz[]) AS u (place, version, id, at) \
               CROSS JOIN LATERAL (SELECT FROM queen.timers WHERE ctid = u.place AND xmin::text = u.version \
                 FOR UPDATE SKIP LOCKED) t) \
             UPDATE queen.timers t SET deliver_at = u.at, fire_at = u.at, message_id = u.id, \
               updated_at = least(updated_at, now()), fired_at = CASE WHEN fired_at IS NOT NULL THEN now() END \
             FROM unchanged u WHERE t.ctid = u.place",
        )
        .bind(timers.iter().map(|timer| timer.place.as_str()).collect::<Vec<_>>())
        .bind(timers.iter().map(|timer| timer.version.as_str()).collect::<Vec<_>>())
        .bind(timers.iter().map(|timer| timer.message_id).collect::<Vec<_>>())
        .bind(timers.iter().map(|timer| timer.deliver_at).collect::<Vec<_>>())
        .execute(&self.claims)
        .timed(REPAIRING)
        .await?;
        Ok(())
    }
}
