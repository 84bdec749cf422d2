//! Remembers for ten minutes which requests have scheduled a timer, so that a repeated request changes nothing.
//!
//! The table's index is not unique. Read and add a timer's requests only while holding that timer's advisory lock.

use std::collections::HashSet;

use uuid::Uuid;

use super::TimerName;
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::segments::AppendTx;

const DURING: &str = "writing timers";

/// A client's request id, together with the timer that the request schedules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, sqlx::FromRow)]
pub struct TimerRequest {
    request_id: Uuid,
    timer: i64,
}

impl TimerRequest {
    pub fn new(request_id: Uuid, tenant: TenantId, name: &TimerName) -> TimerRequest {
        TimerRequest { request_id, timer: name.lock(tenant).number }
    }
}

fn arrays(requests: &[TimerRequest]) -> (Vec<Uuid>, Vec<i64>) {
    requests.iter().map(|request| (request.request_id, request.timer)).unzip()
}

impl AppendTx {
    /// Returns those of `requests` that have already been applied.
    pub async fn find_timer_requests(&mut self, requests: &[TimerRequest]) -> StoreResult<HashSet<TimerRequest>> {
        if requests.is_empty() {
            return Ok(HashSet::new());
        }
        let (ids, timers) = arrays(requests);
        let query = sqlx::query_as(
            "SELECT u.request_id, u.timer FROM unnest($1::uuid[], $2::bigint[]) AS u (request_id, timer), \
             LATERAL (SELECT FROM queen.timer_requests WHERE request_id = u.request_id AND timer = u.timer LIMIT 1) r",
        );
        let found: Vec<TimerRequest> =
            query.bind(ids).bind(timers).fetch_all(&mut *self.tx).timed("locking timers").await?;
        Ok(found.into_iter().collect())
    }

    pub async fn add_timer_requests(&mut self, requests: &[TimerRequest]) -> StoreResult<()> {
        if requests.is_empty() {
            return Ok(());
        }
        let (ids, timers) = arrays(requests);
        let insert =
            "INSERT INTO queen.timer_requests (request_id, timer) SELECT * FROM unnest($1::uuid[], $2::bigint[])";
        sqlx::query(insert).bind(ids).bind(timers).execute(&mut *self.tx).timed(DURING).await.map(drop)
    }
}

impl Store {
    /// Deletes up to `rows_max` old requests, and returns their number.
    pub async fn purge_timer_requests(&self, rows_max: i64) -> StoreResult<u64> {
        let delete = "DELETE FROM queen.timer_requests WHERE ctid = ANY (ARRAY (SELECT ctid FROM queen.timer_requests \
             WHERE accepted_at < now() - interval '10 minutes' ORDER BY accepted_at DESC LIMIT $1 FOR UPDATE SKIP LOCKED))";
        Ok(sqlx::query(delete).bind(rows_max).execute(&self.claims).timed(DURING).await?.rows_affected())
    }
}
