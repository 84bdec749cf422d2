//! Registers a consumer group whose start a seek has set, before its first pop.

use super::registrations::log_new_groups;
use crate::ids::GroupId;
use crate::store::Transaction;
use crate::store::error::{StoreResult, Timed};

/// Registers a group that has never popped, once a seek has given it a cursor in every partition. A partition without a
/// cursor is newer than the seek, so the group reads it from the start, and it counts toward the group's lag. The first pop
/// still chooses `conflation` and the filter.
pub(in crate::store) async fn register_sought(tx: &mut Transaction, group: GroupId) -> StoreResult<()> {
    let query = sqlx::query_as(
        "UPDATE queen.consumer_groups g SET mode = 'all', subscribed_at = statement_timestamp(), \
           registered_at = statement_timestamp(), conflation_open = g.filter IS NULL, filter_open = g.filter IS NULL \
         WHERE id = $1 AND (mode IS NULL) IS TRUE \
         RETURNING name, (SELECT ARRAY[tenant::text, q.name] FROM queen.queues q WHERE q.id = g.queue_id)",
    );
    let registered: Option<(String, [String; 2])> = query.bind(group.0).fetch_optional(&mut **tx).timed("seek").await?;
    if let Some((name, [tenant, queue])) = registered {
        log_new_groups(std::iter::once((tenant, queue, name.as_str(), None)));
    }
    Ok(())
}
