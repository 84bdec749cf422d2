//! Which queues carry a label, and what has changed since somebody asked (discovery).

use sqlx::Row;

use crate::ids::{QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed};

/// A point in the history of labels: everything that committed before it has been read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelPosition(String);

/// The labels that a queue has now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelChange {
    /// The queue.
    pub queue: QueueId,
    /// Whose it is.
    pub tenant: TenantId,
    /// Its namespace.
    pub namespace: String,
    /// Its task.
    pub task: String,
}

impl LabelPosition {
    /// Before everything: whoever reads from here is told of every queue.
    pub fn beginning() -> LabelPosition {
        LabelPosition("0".to_owned())
    }
}

/// What a discovery pop names; at least one label is given.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Labels {
    /// Whose queues.
    pub tenant: TenantId,
    /// Exact namespace.
    pub namespace: Option<String>,
    /// Exact task.
    pub task: Option<String>,
}

impl Labels {
    /// Whether a queue with these labels is meant.
    pub fn matches(&self, labelled: &LabelChange) -> bool {
        let LabelChange { tenant, namespace, task, .. } = labelled;
        self.tenant == *tenant
            && self.namespace.as_ref().is_none_or(|wanted| wanted == namespace)
            && self.task.as_ref().is_none_or(|wanted| wanted == task)
    }
}

impl Store {
    /// Where the history of labels stands.
    pub async fn label_position(&self) -> StoreResult<LabelPosition> {
        let position = sqlx::query_scalar("SELECT pg_snapshot_xmin(pg_current_snapshot())::text")
            .fetch_one(&self.pool)
            .timed("label changes")
            .await?;
        Ok(LabelPosition(position))
    }

    /// The queues that were made or configured since `since`, some of them perhaps again, and the position to ask from
    /// next. A transaction that was under way is at or above that position, so none is passed over. What a restored dump
    /// claims to be of the future is not read.
    pub async fn label_changes(&self, since: &LabelPosition) -> StoreResult<(LabelPosition, Vec<LabelChange>)> {
        let rows = sqlx::query(
            "SELECT pg_snapshot_xmin(pg_current_snapshot())::text AS position, q.id, q.tenant, q.namespace, q.task \
             FROM (SELECT 1) one LEFT JOIN ( \
               SELECT id, tenant, namespace, task FROM queen.queues \
               WHERE labelled_by >= $1::text::xid8 \
                 AND labelled_by < pg_snapshot_xmax(pg_current_snapshot())) q ON true",
        )
        .bind(&since.0)
        .fetch_all(&self.pool)
        .timed("label changes")
        .await?;
        let mut position = since.clone();
        let mut changes = Vec::new();
        for row in &rows {
            position = LabelPosition(row.try_get("position").during("label changes")?);
            let Some(id) = row.try_get::<Option<i32>, _>("id").during("label changes")? else { continue };
            changes.push(LabelChange {
                queue: QueueId(id),
                tenant: TenantId(row.try_get("tenant").during("label changes")?),
                namespace: row.try_get("namespace").during("label changes")?,
                task: row.try_get("task").during("label changes")?,
            });
        }
        Ok((position, changes))
    }

    /// Every queue whose labels match. At least one label is given.
    pub async fn find_queues_by_label(
        &self,
        tenant: TenantId,
        namespace: Option<&str>,
        task: Option<&str>,
    ) -> StoreResult<Vec<QueueId>> {
        // Three statements: one that takes every case would be planned to read the whole index.
        let query = match (namespace, task) {
            (Some(namespace), None) => {
                sqlx::query_scalar("SELECT id FROM queen.queues WHERE tenant = $1 AND namespace = $2")
                    .bind(tenant.0)
                    .bind(namespace)
            }
            (Some(namespace), Some(task)) => {
                sqlx::query_scalar("SELECT id FROM queen.queues WHERE tenant = $1 AND namespace = $2 AND task = $3")
                    .bind(tenant.0)
                    .bind(namespace)
                    .bind(task)
            }
            (None, task) => sqlx::query_scalar("SELECT id FROM queen.queues WHERE tenant = $1 AND task = $2")
                .bind(tenant.0)
                .bind(task),
        };
        let ids: Vec<i32> = query.fetch_all(&self.pool).timed("finding queues by label").await?;
        Ok(ids.into_iter().map(QueueId).collect())
    }
}
