//! Stores the filters of consumer groups.

use crate::ids::{GroupId, QueueId, QueueName};
use crate::store::Store;
use crate::store::catalog::groups::{GroupRow, Registration};
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// A group's row, with its filter.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct StoredGroup {
    #[sqlx(flatten)]
    pub row: GroupRow,
    /// The filter as canonical JSON.
    pub filter: Option<String>,
    /// Identifies the filter in the statements that apply it.
    pub filter_key: Option<i64>,
    /// Whether the next pop decides about the filter, because a subscription or a seek has created the group.
    pub filter_open: bool,
}

impl StoredGroup {
    /// Whether a pop that asks for the settings `wanted` has nothing to write to this row.
    pub fn is_settled_for(&self, wanted: Registration) -> bool {
        self.row.is_settled_for(wanted) && !self.filter_open
    }
}

/// A group as it was before [`Store::set_filter`].
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct FilterTarget {
    #[sqlx(try_from = "i32")]
    pub id: GroupId,
    #[sqlx(try_from = "i32")]
    pub queue: QueueId,
    pub conflation: bool,
    /// Whether this is the default group of an SQS queue.
    pub serves_sqs: bool,
    /// Whether its filter differed from the new one.
    pub differs: bool,
}

impl Store {
    /// Sets or removes a group's filter. It sets none on a group that has `conflation` or `serves_sqs`.
    pub async fn set_filter(
        &self,
        queue: QueueName<&str>,
        group: &str,
        filter: Option<&str>,
    ) -> StoreResult<Option<FilterTarget>> {
        let query = sqlx::query_as(sql_file!("set_filter")).bind(queue.tenant.0).bind(queue.name).bind(group);
        query.bind(filter).fetch_optional(&self.pool).timed("registering groups").await
    }
}
