//! Subscriptions, which record where a consumer group will start on queues that do not exist yet. A subscription
//! selects queues by name or by label. A label is a value of the queue option `namespace` or `task`, which group
//! queues.
//!
//! When a matching queue is created, a trigger adds the group to it in the same transaction, so the group receives the
//! queue's first messages. A group's first pop writes the subscription, and later pops renew it. Adding a subscription
//! also deletes those that have not been renewed for a week.
//!
//! If a first pop raced with the creation of its queue, neither transaction would see the other. Both therefore take
//! the same advisory lock.

use chrono::{DateTime, Utc};

use crate::ids::{QueueName, TenantId};
use crate::store::catalog::groups::{Registration, StartAt};
use crate::store::catalog::labels::Labels;
use crate::store::catalog::registrations::log_new_groups;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;
use crate::store::{Store, Transaction};

/// A consumer group that is waiting for a queue to be created, with the settings that it asked for.
#[derive(Clone, Debug)]
pub struct QueueSubscription {
    pub queue: QueueName,
    pub group: String,
    pub wanted: Registration,
}

/// A group's start mode, start time and conflation setting, as stored in `queen.label_subscriptions`.
type LabelRow = (String, Option<DateTime<Utc>>, bool);

/// Returns whether any of the given subscriptions must be written. A subscription must be written if it is missing, was
/// last renewed over an hour ago, or has no stored conflation setting although the request gives one.
const NEEDS_WRITE: &str = "SELECT EXISTS ( \
       SELECT 1 FROM unnest($1::uuid[], $2::text[], $3::text[], $4::boolean[]) AS u (tenant, queue_name, group_name, conflation) \
       WHERE (SELECT s.seen_at > clock_timestamp() - interval '1 hour' AND (s.conflation IS NOT NULL OR u.conflation IS NULL) \
         FROM queen.queue_subscriptions s \
         WHERE s.tenant = u.tenant AND s.queue_name = u.queue_name AND s.group_name = u.group_name) IS NOT TRUE)";

const EXPIRE_QUEUE_SUBSCRIPTIONS: &str = "DELETE FROM queen.queue_subscriptions WHERE ctid = ANY (ARRAY( \
       SELECT ctid FROM queen.queue_subscriptions WHERE seen_at < statement_timestamp() - interval '7 days' \
         AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) \
       ORDER BY seen_at LIMIT 5000 FOR UPDATE SKIP LOCKED))";

/// Renews a row of `queen.label_subscriptions` and returns its settings. Such a subscription expires after ten minutes.
/// To leave a margin, the statement does nothing if the last renewal was more than nine minutes ago.
const RENEW_LABEL: &str = "UPDATE queen.label_subscriptions SET seen_at = clock_timestamp() \
     WHERE tenant = $1 AND namespace = $2 AND task = $3 AND group_name = $4 \
       AND seen_at > clock_timestamp() - interval '9 minutes' \
     RETURNING mode, subscribed_at, conflation";

const EXPIRE_LABEL_SUBSCRIPTIONS: &str = "DELETE FROM queen.label_subscriptions WHERE seen_at < clock_timestamp() - interval '7 days' \
         AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants()))";

impl Store {
    /// Records that these groups are waiting for queues that do not exist yet. Returns whether a write was needed. If
    /// so, the caller must look up the queues again, because one may have been created in the meantime.
    pub async fn subscribe_to_queues(&self, subscriptions: &[&QueueSubscription]) -> StoreResult<bool> {
        let tenants: Vec<_> = subscriptions.iter().map(|s| s.queue.tenant.0).collect();
        let queues: Vec<&str> = subscriptions.iter().map(|s| s.queue.name.as_str()).collect();
        let groups: Vec<&str> = subscriptions.iter().map(|s| s.group.as_str()).collect();
        let conflations: Vec<_> = subscriptions.iter().map(|s| s.wanted.conflation).collect();
        let check = sqlx::query_scalar(NEEDS_WRITE).bind(&tenants).bind(&queues).bind(&groups).bind(&conflations);
        let needs_write: bool = check.fetch_one(&self.pool).timed("creating groups").await?;
        if !needs_write {
            return Ok(false);
        }
        let (modes, instants): (Vec<_>, Vec<_>) = subscriptions.iter().map(|s| s.wanted.start.columns()).unzip();
        let mut tx = self.begin_without_new_queues("creating groups").await?;
        let insert = sqlx::query_as(sql_file!("subscribe_to_queues"))
            .bind(&tenants)
            .bind(&queues)
            .bind(&groups)
            .bind(&conflations);
        let written: Vec<(String, String, String, bool)> =
            insert.bind(modes).bind(instants).fetch_all(&mut *tx).timed("creating groups").await?;
        sqlx::query(EXPIRE_QUEUE_SUBSCRIPTIONS).execute(&mut *tx).timed("creating groups").await?;
        tx.commit().timed("creating groups").await?;
        let created = written.into_iter().filter(|(.., is_new)| *is_new);
        log_new_groups(created.filter_map(|(tenant, queue, group, _)| {
            let asked = subscriptions.iter().find(|s| s.queue.name == queue && s.group == group)?;
            Some((tenant, queue, asked.group.as_str(), Some(asked.wanted.start)))
        }));
        Ok(true)
    }

    /// Subscribes the group to future queues whose `namespace` and `task` options match `labels`. Returns the group's
    /// stored settings. The caller must then add the group to the matching queues that already exist.
    pub async fn subscribe_to_label(
        &self,
        labels: &Labels,
        group: &str,
        wanted: Registration,
    ) -> StoreResult<Registration> {
        let (namespace, task) = (labels.namespace.as_deref().unwrap_or(""), labels.task.as_deref().unwrap_or(""));
        let keyed = |sql: &'static str| {
            sqlx::query_as::<_, LabelRow>(sql).bind(labels.tenant.0).bind(namespace).bind(task).bind(group)
        };
        if let Some(row) = keyed(RENEW_LABEL).fetch_optional(&self.pool).timed("subscribing to a label").await? {
            return Ok(registration_of(row));
        }
        let (mode, instant) = wanted.start.columns();
        let mut tx = self.begin_without_new_queues("subscribing to a label").await?;
        let insert =
            keyed(sql_file!("subscribe_to_label")).bind(mode).bind(instant).bind(wanted.conflation == Some(true));
        let row = insert.fetch_one(&mut *tx).timed("subscribing to a label").await?;
        sqlx::query(EXPIRE_LABEL_SUBSCRIPTIONS).execute(&mut *tx).timed("subscribing to a label").await?;
        tx.commit().timed("subscribing to a label").await?;
        Ok(registration_of(row))
    }

    /// Whether the group is subscribed to the queues that have the `namespace` and `task` tags in `labels`.
    pub async fn is_subscribed_to_label(&self, labels: &Labels, group: &str) -> StoreResult<bool> {
        sqlx::query_scalar(
            "SELECT EXISTS (SELECT FROM queen.label_subscriptions \
             WHERE tenant = $1 AND namespace = $2 AND task = $3 AND group_name = $4)",
        )
        .bind(labels.tenant.0)
        .bind(labels.namespace.as_deref().unwrap_or(""))
        .bind(labels.task.as_deref().unwrap_or(""))
        .bind(group)
        .fetch_one(&self.pool)
        .timed("finding a group")
        .await
    }

    /// Deletes a consumer group's subscriptions, which store where it starts on queues that are created later.
    ///
    /// If `queue` is given, only the subscriptions that cover that queue are deleted. As an exception, a subscription
    /// that selects queues by their `namespace` or `task` option is kept if its start mode is `new`.
    ///
    /// Returns the names of the missing queues whose subscriptions were deleted.
    pub async fn unsubscribe(&self, tenant: TenantId, group: &str, queue: Option<&str>) -> StoreResult<Vec<String>> {
        let by_name = "DELETE FROM queen.queue_subscriptions \
             WHERE tenant = $1 AND group_name = $2 AND queen.matches_name(queue_name, $3) RETURNING queue_name";
        let by_label = "DELETE FROM queen.label_subscriptions s WHERE tenant = $1 AND group_name = $2 \
               AND ($3::text IS NULL OR mode <> 'new' AND (SELECT s.namespace IN ('', q.namespace) AND s.task IN ('', q.task) \
                 FROM queen.queues q WHERE q.tenant = $1 AND q.name = $3))";
        let delete = |sql: &'static str| {
            let query = sqlx::query_scalar::<_, String>(sql).bind(tenant.0).bind(group).bind(queue);
            query.fetch_all(&self.pool).timed("group delete")
        };
        // In the other order, a failure of the second statement would lose the names, and no waiting pop would be woken.
        delete(by_label).await?;
        delete(by_name).await
    }

    /// Begins a transaction whose advisory lock blocks creating a queue, or changing a queue's `namespace` or `task`
    /// tag.
    async fn begin_without_new_queues(&self, during: &'static str) -> StoreResult<Transaction> {
        let mut tx = self.pool.begin().timed(during).await?;
        let lock = sqlx::query("SELECT pg_advisory_xact_lock(hashtext('queen.subscriptions'))");
        lock.execute(&mut *tx).timed(during).await?;
        Ok(tx)
    }
}

fn registration_of((mode, instant, conflation): LabelRow) -> Registration {
    let start = match (mode.as_str(), instant) {
        ("new", _) => StartAt::End,
        ("timestamp", Some(at)) => StartAt::Timestamp(at),
        _ => StartAt::Beginning,
    };
    Registration { start, conflation: Some(conflation) }
}
