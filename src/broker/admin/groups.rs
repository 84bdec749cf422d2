//! Administrative operations on consumer groups: seeking, pausing a partition, changing the filter, deleting, and changing the subscription time.
//!
//! Each operation changes PostgreSQL first, and then tells all brokers to discard their cached state of the group. A
//! missed notification only causes a delay. PostgreSQL rejects acks of stale leases and pops of deleted groups, and
//! each broker periodically queries for partitions with unread messages.

use chrono::{DateTime, Utc};

use crate::broker::admin::group_use::{GroupUse, Reports, UseCheck};
use crate::broker::catalog::filter::{Filter, FilterError};
use crate::broker::catalog::groups::Subscriber;
use crate::broker::catalog::{removal, staged_wait};
use crate::broker::concurrency::detached::run_to_completion;
use crate::broker::error::BrokerResult;
use crate::broker::notify::group_caches::GroupCaches;
use crate::broker::notify::peers::Peers;
use crate::ids::{GroupId, QueueId, QueueName, TenantId};
pub use crate::store::admin::pauses::PartitionSwitch;
pub use crate::store::admin::seeks::{SeekResult, SeekTo, Unread};
use crate::store::catalog::pauses::Pause;
use crate::store::space::expiry::IdleGroup;
use crate::store::staged::backlog::StagedScope;
use crate::store::{Store, StoreResult};

/// The result of pausing or resuming a partition.
#[derive(Clone, Copy, Debug)]
pub enum Switched {
    Done(Pause),
    /// The pause has created the partition, whose name may therefore be mistyped.
    Created(Pause),
    NoGroup,
    NoPartition,
}

#[derive(Clone, Debug)]
pub struct GroupAdmin {
    store: Store,
    memory: GroupCaches,
    peers: Peers,
}

impl GroupAdmin {
    pub fn new(store: Store, memory: GroupCaches, peers: Peers) -> GroupAdmin {
        GroupAdmin { store, memory, peers }
    }

    pub async fn exists(&self, group: &str, queue: QueueName<&str>) -> BrokerResult<bool> {
        Ok(!self.store.group_on_queues(queue.tenant, group, Some(queue.name)).await?.is_empty())
    }

    /// Returns why the group counts as in use on this queue, or on any queue.
    pub async fn find_use(
        &self,
        tenant: TenantId,
        group: &str,
        queue: Option<&str>,
        reports: Reports,
    ) -> BrokerResult<Option<GroupUse>> {
        UseCheck { store: &self.store, memory: &self.memory, tenant, group }.run(queue, reports).await
    }

    /// Moves the group's cursors in a queue, or in one of its partitions, and creates the group if it is missing. Returns
    /// `None` if there is no such partition.
    pub async fn seek(
        &self,
        group: &str,
        queue: QueueName<&str>,
        partition: Option<&str>,
        to: SeekTo,
        unread: Unread,
    ) -> BrokerResult<Option<SeekResult>> {
        if to == SeekTo::End {
            let scope = StagedScope { tenant: queue.tenant, queue: Some(queue.name), partition };
            staged_wait::before_seek(&self.store, scope).await?;
        }
        let (admin, group, queue) = (self.clone(), group.to_owned(), queue.to_owned());
        let partition = partition.map(str::to_owned);
        run_to_completion(async move {
            let sought = match admin.store.seek(queue.borrow(), partition.as_deref(), &group, to, unread).await {
                Ok(None) => return Ok(None),
                Ok(Some(sought)) => sought,
                // A seek commits in batches, so some cursors may have moved despite the error.
                Err(error) => {
                    admin.invalidate_after_error(queue.tenant, &group, Some(queue.name.as_str())).await;
                    return Err(error.into());
                }
            };
            admin.memory.activity.edited(sought.queue);
            if let Some(partition) = sought.partition {
                admin.memory.forget_cursor(sought.group, partition);
                admin.peers.cursor_moved(sought.queue, sought.group, partition);
            } else {
                admin.forget(queue.tenant, &group, &[sought.group]);
            }
            // The seek may have ended a delay that kept the group from expiring.
            if let Err(error) = admin.store.record_group_use(sought.group).await {
                tracing::debug!(%error, "the seek did not restart the group's idle time");
            }
            Ok(Some(sought))
        })
        .await
    }

    /// Pauses or resumes the group in one partition, which a pause adds if `creates` is set. A pause needs no
    /// notification, because every claim reads it.
    pub async fn switch_partition(
        &self,
        group: &str,
        queue: QueueName<&str>,
        partition: &str,
        switch: PartitionSwitch,
        creates: bool,
    ) -> BrokerResult<Switched> {
        let target = self.store.pause_target(queue, group, partition).await?;
        let Some((queue, group)) = target.group() else { return Ok(Switched::NoGroup) };
        let (found, done): (_, fn(Pause) -> Switched) = match (target.partition(), switch) {
            (None, PartitionSwitch::Pause(_)) if creates => {
                (self.store.create_empty_partition(queue, partition).await?, Switched::Created)
            }
            (found, _) => (found, Switched::Done),
        };
        let Some(partition) = found else { return Ok(Switched::NoPartition) };
        // A resume erases the pause that kept the group from expiring, and a pause may come just before the expiry.
        if target.expires_groups {
            self.store.record_group_use(group).await?;
        }
        let admin = self.clone();
        run_to_completion(async move {
            let pause = admin.store.switch_partition(group, partition, switch).await;
            admin.memory.activity.edited(queue);
            // A resume that has failed may still have committed.
            if switch == PartitionSwitch::Resume {
                admin.memory.forget_cursor(group, partition);
                admin.peers.cursor_moved(queue, group, partition);
            }
            Ok(pause?.map_or(Switched::NoPartition, done))
        })
        .await
    }

    /// Sets or removes the group's filter, and returns whether that changed it. Returns `None` if the queue has no such group.
    ///
    /// Leases keep their messages. Forgetting the group wakes its waiting pops, which then compare their filters again.
    pub async fn set_filter(
        &self,
        group: &str,
        queue: QueueName<&str>,
        filter: Option<&Filter>,
    ) -> BrokerResult<Option<bool>> {
        let (admin, group, queue) = (self.clone(), group.to_owned(), queue.to_owned());
        let filter = filter.map(|filter| filter.to_value().to_string());
        run_to_completion(async move {
            let target = match admin.store.set_filter(queue.borrow(), &group, filter.as_deref()).await {
                Ok(None) => return Ok(None),
                Ok(Some(target)) => target,
                Err(error) => {
                    admin.invalidate_after_error(queue.tenant, &group, Some(queue.name.as_str())).await;
                    return Err(error.into());
                }
            };
            if filter.is_some() && target.conflation {
                return Err(FilterError::Conflation.into());
            } else if filter.is_some() && target.serves_sqs {
                return Err(FilterError::SqsGroup.into());
            }
            if target.differs {
                admin.memory.activity.edited(target.queue);
                admin.forget(queue.tenant, &group, &[target.id]);
                admin.peers.wait_until_received().await;
            }
            Ok(Some(target.differs))
        })
        .await
    }

    /// Deletes the group's cursors in one queue or in all queues, and returns their number. If `registration` is set,
    /// the group itself and its subscriptions are deleted too, so its next pop starts as a new group.
    pub async fn delete(
        &self,
        tenant: TenantId,
        group: &str,
        queue: Option<&str>,
        registration: bool,
    ) -> BrokerResult<i64> {
        let (admin, group, queue) = (self.clone(), group.to_owned(), queue.map(str::to_owned));
        run_to_completion(async move {
            let (group, queue) = (group.as_str(), queue.as_deref());
            let deletion = async {
                // Unsubscribe first, so that a queue that is created concurrently does not register the group.
                if registration {
                    admin.unsubscribe(tenant, group, queue).await?;
                }
                admin.store.delete_group(tenant, group, queue, registration).await
            };
            match deletion.await {
                Ok(deleted) => {
                    admin.forget(tenant, group, &deleted.groups.iter().map(|(id, _)| *id).collect::<Vec<_>>());
                    admin.peers.wait_until_received().await;
                    removal::finish(&admin.store, &deleted.removals).await;
                    admin.recheck_queues(&deleted.groups).await;
                    Ok(deleted.cursors)
                }
                Err(error) => {
                    admin.invalidate_after_error(tenant, group, queue).await;
                    Err(error.into())
                }
            }
        })
        .await
    }

    /// Deletes the group's subscriptions, and wakes the pops that wait for those of its queues that do not exist yet. They
    /// must store their subscription again.
    async fn unsubscribe(&self, tenant: TenantId, group: &str, queue: Option<&str>) -> StoreResult<()> {
        for name in self.store.unsubscribe(tenant, group, queue).await? {
            let missing = QueueName { tenant, name: name.as_str() };
            self.memory.ready.keyed.wake_named(missing);
            // On other brokers, this notification has the same effect.
            self.peers.configured(missing, None, true);
        }
        Ok(())
    }

    /// Deletes the group if it has expired, and returns whether it did. Its cursors are removed in the background.
    pub async fn expire(&self, group: &IdleGroup) -> BrokerResult<bool> {
        match self.store.expire_group(group).await {
            Ok(None) => Ok(false),
            Ok(Some((id, queue))) => {
                self.forget(group.tenant, &group.name, &[id]);
                self.recheck_queues(&[(id, queue)]).await;
                Ok(true)
            }
            Err(error) => {
                self.invalidate_after_error(group.tenant, &group.name, Some(group.queue.as_str())).await;
                Err(error.into())
            }
        }
    }

    /// Makes statistics and retention notice that these groups were deleted.
    async fn recheck_queues(&self, groups: &[(GroupId, QueueId)]) {
        let queues: Vec<QueueId> = groups.iter().map(|(_, queue)| *queue).collect();
        queues.iter().for_each(|queue| self.memory.activity.edited(*queue));
        if let Err(error) = self.store.recheck_retention(&queues).await {
            tracing::debug!(%error, "retention will notice the deleted group at its next regular check");
        }
    }

    /// Sets the time from which the group starts reading partitions where it has no cursor yet, in every queue. Returns
    /// the number of queues in which the group was updated.
    pub async fn move_subscription(&self, tenant: TenantId, group: &str, at: DateTime<Utc>) -> BrokerResult<usize> {
        let (admin, group) = (self.clone(), group.to_owned());
        run_to_completion(async move {
            match admin.store.move_subscriptions(tenant, &group, at).await {
                Ok(ids) => {
                    admin.forget(tenant, &group, &ids);
                    Ok(ids.len())
                }
                Err(error) => {
                    admin.invalidate_after_error(tenant, &group, None).await;
                    Err(error.into())
                }
            }
        })
        .await
    }

    fn forget(&self, tenant: TenantId, name: &str, ids: &[GroupId]) {
        let subscriber = Subscriber::of(tenant, name);
        self.memory.groups.forget_subscriptions_of(subscriber);
        self.memory.forget_groups(ids);
        self.peers.groups_changed(ids, Some(subscriber));
    }

    /// Discards the cached state of a group after a failed change, which may still have committed. This is best effort,
    /// because brokers also query periodically for partitions with unread messages.
    async fn invalidate_after_error(&self, tenant: TenantId, group: &str, queue: Option<&str>) {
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
        self.forget(tenant, group, &ids);
    }
}
