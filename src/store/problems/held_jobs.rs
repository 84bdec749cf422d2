//! Finds the jobs that their partition has long been waiting for (`cursors/acks/held_jobs.rs`).

use uuid::Uuid;

use super::Problem;
use crate::store::Store;
use crate::store::cursors::acks::held_jobs::QUICK_RETRIES;
use crate::store::cursors::acks::last_errors::LastError;
use crate::store::error::{StoreResult, Timed};

/// The census lists partitions with a held job first, so its sample includes one if there is any.
const FIRST_HELD: &str = "SELECT u.ord, h.* FROM unnest($1::uuid[], $2::text[], $3::text[]) WITH ORDINALITY AS u (tenant, queue, name, ord), \
       LATERAL (SELECT id FROM queen.queues WHERE tenant = u.tenant AND name = u.queue OFFSET 0) q, \
       LATERAL (SELECT id FROM queen.consumer_groups WHERE queue_id = q.id AND name = u.name OFFSET 0) g, \
       LATERAL (SELECT p.name AS partition, c.*, count(*) OVER () AS partitions, \
           count(*) FILTER (WHERE c.has_crashed) OVER () AS paused_partitions FROM queen.slowest_partitions(g.id) p, \
           LATERAL (SELECT queen.held_job(c) AS log_offset, batch_retry_count AS failures, queen.has_crash_pause(c) AS has_crashed, \
             last_error FROM queen.cursor_by_key(p.id, g.id) c) c \
         WHERE c.log_offset >= p.log_start AND (c.has_crashed OR c.failures > $4) ORDER BY p.id LIMIT 1) h";

/// One of a group's held jobs.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct HeldJob {
    ord: i64,
    pub partition: String,
    #[sqlx(rename = "log_offset")]
    pub offset: i64,
    pub failures: i32,
    /// Whether its crashes have paused the partition.
    pub has_crashed: bool,
    last_error: Option<Vec<u8>>,
    /// How many partitions of the census's sample have such a job, and how many of those are paused.
    pub partitions: i64,
    pub paused_partitions: i64,
}

impl HeldJob {
    pub fn last_error(&self) -> Option<LastError> {
        LastError::unpack(self.last_error.as_deref()?).filter(|error| error.offset.0 == self.offset)
    }
}

impl Store {
    /// Returns a held job of each problem's group, if it has one that is past its quick retries.
    pub async fn held_jobs(&self, problems: &[&Problem]) -> StoreResult<Vec<Option<HeldJob>>> {
        let mut jobs = vec![None; problems.len()];
        if problems.is_empty() {
            return Ok(jobs);
        }
        let query = sqlx::query_as(FIRST_HELD)
            .bind(problems.iter().map(|problem| problem.tenant).collect::<Vec<Option<Uuid>>>())
            .bind(problems.iter().map(|problem| problem.queue.as_deref()).collect::<Vec<_>>())
            .bind(problems.iter().map(|problem| problem.group.as_deref()).collect::<Vec<_>>())
            .bind(QUICK_RETRIES);
        let rows: Vec<HeldJob> = query.fetch_all(&self.pool).timed("problems").await?;
        for job in rows {
            if let Some(slot) = usize::try_from(job.ord - 1).ok().and_then(|nth| jobs.get_mut(nth)) {
                *slot = Some(job);
            }
        }
        Ok(jobs)
    }
}
