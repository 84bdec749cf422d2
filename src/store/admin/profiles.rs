//! Changes the profiles of queues, and lists the queues that have one.

use chrono::{DateTime, Utc};

use crate::ids::{QueueId, QueueName, TenantId};
use crate::store::Store;
use crate::store::catalog::queues::{QueueRow, lock_queue};
use crate::store::error::{StoreResult, Timed};

const DURING: &str = "configure";

#[derive(Debug)]
pub enum ProfileChange<E> {
    Stored(QueueId),
    Unchanged,
    NoQueue,
    Refused(E),
}

/// What a change of a profile gets to know besides the queue.
#[derive(Clone, Copy, Debug)]
pub struct ChangeContext {
    /// The database's time.
    pub now: DateTime<Utc>,
    /// Whether this change has created the queue.
    pub is_new: bool,
}

/// Selects one page of the queues that have a profile, in the order of their names.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProfileFilter<'a> {
    pub prefix: &'a str,
    pub after: &'a str,
    pub dead_letter_queue: Option<&'a str>,
    pub limit: i64,
}

impl Store {
    /// Calls `change` with the locked queue. Stores what it does to the profile, the lease time, the delay, the
    /// retention time and the encryption. If `creates` is set, a missing queue is first created as an unordered one.
    pub async fn change_profile<E>(
        &self,
        name: QueueName<&str>,
        creates: bool,
        change: impl FnOnce(&mut QueueRow, ChangeContext) -> Result<(), E>,
    ) -> StoreResult<ProfileChange<E>> {
        let mut tx = self.pool.begin().timed(DURING).await?;
        let mut is_new = false;
        if creates {
            let sql = "INSERT INTO queen.queues (tenant, name, ordered, was_unordered, encryption_enabled) \
                 SELECT $1, $2, false, true, queen.was_encrypted($1, $2) \
                 WHERE (SELECT 1 FROM queen.queues WHERE tenant = $1 AND name = $2) IS NULL ON CONFLICT (tenant, name) DO NOTHING";
            let insert = sqlx::query(sql).bind(name.tenant.0).bind(name.name);
            is_new = insert.execute(&mut *tx).timed(DURING).await?.rows_affected() > 0;
        }
        let before = lock_queue(&mut tx, name).await?;
        let now: DateTime<Utc> =
            sqlx::query_scalar("SELECT clock_timestamp()").fetch_one(&mut *tx).timed(DURING).await?;
        let mut after = before.clone();
        let outcome = match (after.as_mut().map(|queue| change(queue, ChangeContext { now, is_new })), after) {
            (Some(Err(refusal)), _) => ProfileChange::Refused(refusal),
            (_, None) => ProfileChange::NoQueue,
            (_, Some(queue)) if before.as_ref() == Some(&queue) => ProfileChange::Unchanged,
            (_, Some(queue)) => {
                let sql = "UPDATE queen.queues SET profile = $2, lease_time = $3, delayed_processing = $4, \
                       retention_enabled = $5, retention_seconds = $6, encryption_enabled = $7 WHERE id = $1";
                let query = sqlx::query(sql).bind(queue.id.0).bind(queue.profile.to_json());
                let query = query.bind(queue.options.lease_time).bind(queue.options.delayed_processing);
                let query = query.bind(queue.options.retention_enabled).bind(queue.options.retention_seconds);
                query.bind(queue.options.encryption_enabled).execute(&mut *tx).timed(DURING).await?;
                tx.commit().timed("commit of configure").await?;
                return Ok(ProfileChange::Stored(queue.id));
            }
        };
        tx.rollback().timed(DURING).await?;
        Ok(outcome)
    }

    /// The prefix matches only names that continue in ASCII, which lets it bound the index scan.
    pub async fn names_with_profile(&self, tenant: TenantId, filter: ProfileFilter<'_>) -> StoreResult<Vec<String>> {
        let sql = "SELECT name FROM queen.queues WHERE tenant = $1 AND name > $2 AND name >= $3 AND name < $3 || chr(127) \
               AND profile IS NOT NULL AND NOT ordered AND ($4::text IS NULL OR profile ->> 'deadLetterQueue' = $4) \
             ORDER BY name LIMIT $5";
        let query = sqlx::query_scalar(sql).bind(tenant.0).bind(filter.after).bind(filter.prefix);
        query.bind(filter.dead_letter_queue).bind(filter.limit).fetch_all(&self.pool).timed("finding queues").await
    }
}
