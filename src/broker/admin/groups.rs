//! What an operator does to consumer groups: seek, delete, move the subscription.
//!
//! PostgreSQL is changed first, in one transaction; then everything that this broker remembers of the group is forgotten, and
//! the others are told to do the same. Whoever does not hear of it is only slower: an ack of a stale lease is refused by the
//! row, a claim for a group that is gone says so, and the periodic walk finds what became ready.

use chrono::{DateTime, Utc};

use crate::broker::catalog::late_changes::LateChanges;
use crate::broker::catalog::removal;
use crate::broker::concurrency::detached::to_the_end;
use crate::broker::error::BrokerResult;
use crate::broker::notify::group_memory::GroupMemory;
use crate::broker::notify::peers::Peers;
use crate::ids::{GroupId, QueueName, TenantId};
use crate::input::time;
use crate::store::Store;
pub use crate::store::admin::seeks::SeekTo;
use crate::store::admin::seeks::Sought;

/// The operator's side of the groups of one broker. A cheap clone.
#[derive(Clone, Debug)]
pub struct GroupAdmin {
    store: Store,
    memory: GroupMemory,
    peers: Peers,
    late_changes: LateChanges,
}

impl GroupAdmin {
    /// Over what this broker remembers and whom it tells.
    pub fn new(store: Store, memory: GroupMemory, peers: Peers, late_changes: LateChanges) -> GroupAdmin {
        GroupAdmin { store, memory, peers, late_changes }
    }

    /// Reads a time in a form that only PostgreSQL knows, such as a day of the year or a rare zone abbreviation. Released
    /// versions accepted all of these in a seek. Returns `None` for any other text.
    pub async fn postgres_time(&self, text: &str) -> BrokerResult<Option<DateTime<Utc>>> {
        let is_unknown = time::parse(text).is_err_and(|why| why.is_unknown_form());
        if !is_unknown || text.len() > time::TEXT_BYTES_MAX || text.contains('\0') {
            return Ok(None);
        }
        Ok(self.store.read_timestamp(text).await?)
    }

    /// Moves the group's cursors of a queue, or of one partition of it. Answers how many partitions that names; `None`:
    /// there are none.
    pub async fn seek(
        &self,
        group: &str,
        queue: QueueName<&str>,
        partition: Option<&str>,
        to: SeekTo,
    ) -> BrokerResult<Option<i64>> {
        let (admin, group, queue) = (self.clone(), group.to_owned(), queue.to_owned());
        let partition = partition.map(str::to_owned);
        to_the_end(async move { admin.seek_now(&group, queue.borrow(), partition.as_deref(), to).await }).await
    }

    async fn seek_now(
        &self,
        group: &str,
        queue: QueueName<&str>,
        partition: Option<&str>,
        to: SeekTo,
    ) -> BrokerResult<Option<i64>> {
        let sought = match self.store.seek(queue, partition, group, to).await {
            Ok(None) => return Ok(None),
            Ok(Some(sought)) => sought,
            // Whatever failed: of many partitions the first may have moved.
            Err(error) => {
                self.forget_in_doubt(queue.tenant, group, Some(queue.name)).await;
                return Err(error.into());
            }
        };
        match sought {
            Sought { queue, group, partition: Some(partition), .. } => {
                self.memory.activity.touched(queue);
                self.memory.forget_cursor(queue, group, partition);
                self.peers.cursor_moved(queue, group, partition);
            }
            Sought { queue, group, .. } => {
                self.memory.activity.touched(queue);
                self.forget(&[group]);
            }
        }
        Ok(Some(sought.partitions))
    }

    /// Deletes the group's cursors, of one queue or of all, and with `registration` what it subscribed to. Answers how many
    /// cursors there were. Its next pop is a first contact.
    pub async fn delete(
        &self,
        tenant: TenantId,
        group: &str,
        queue: Option<&str>,
        registration: bool,
    ) -> BrokerResult<i64> {
        let (admin, group, queue) = (self.clone(), group.to_owned(), queue.map(str::to_owned));
        to_the_end(async move { admin.delete_now(tenant, &group, queue.as_deref(), registration).await }).await
    }

    async fn delete_now(
        &self,
        tenant: TenantId,
        group: &str,
        queue: Option<&str>,
        registration: bool,
    ) -> BrokerResult<i64> {
        let deletion = async {
            if registration {
                // First: a queue that is made meanwhile must not begin with the group.
                self.store.unsubscribe(tenant, group, queue).await?;
            }
            self.store.delete_group(tenant, group, queue, registration).await
        };
        match deletion.await {
            Ok(deleted) => {
                self.forget(&deleted.groups.iter().map(|(id, _)| *id).collect::<Vec<_>>());
                self.peers.wait_until_heard().await;
                removal::finish(&self.store, &deleted.removals).await;
                deleted.groups.iter().for_each(|(_, queue)| self.memory.activity.touched(*queue));
                Ok(deleted.cursors)
            }
            Err(error) => {
                self.forget_in_doubt(tenant, group, queue).await;
                Err(error.into())
            }
        }
    }

    /// Moves the instant from which the group reads partitions that it has not met, on every queue. Answers how many
    /// registrations there are.
    pub async fn move_subscription(&self, tenant: TenantId, group: &str, at: DateTime<Utc>) -> BrokerResult<usize> {
        let (admin, group) = (self.clone(), group.to_owned());
        to_the_end(async move {
            match admin.store.move_subscriptions(tenant, &group, at).await {
                Ok(ids) => {
                    admin.forget(&ids);
                    Ok(ids.len())
                }
                Err(error) => {
                    admin.forget_in_doubt(tenant, &group, None).await;
                    Err(error.into())
                }
            }
        })
        .await
    }

    fn forget(&self, ids: &[GroupId]) {
        self.memory.forget_groups(ids);
        self.peers.groups_changed(ids);
    }

    /// A change that failed may have been committed, or a part of it: forgetting costs little. If the groups cannot be found now,
    /// the periodic walk finds what became ready.
    async fn forget_in_doubt(&self, tenant: TenantId, group: &str, queue: Option<&str>) {
        let mut known = self.memory.groups.known(group);
        if let Some(name) = queue
            && let Ok(found) = self.store.find_queues(&[QueueName { tenant, name }.to_owned()]).await
            && let Some(queue) = found.first()
        {
            known.retain(|(of, _)| *of == queue.id);
            if let Ok(Some(row)) = self.store.find_group(queue.id, group).await {
                known.push((queue.id, row.id));
            }
        }
        let ids: Vec<GroupId> = known.into_iter().map(|(_, id)| id).collect();
        let admin = self.clone();
        self.late_changes.invalidate(true, move || admin.forget(&ids));
    }
}
