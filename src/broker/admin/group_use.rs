//! Finds out whether a consumer group has consumers on any broker. Deleting such a group makes their next pop create it
//! again, after which they repeat or skip the stored messages.

use std::collections::HashSet;
use std::time::Duration;

use crate::broker::activity::consumers::REPORT_INTERVAL;
use crate::broker::activity::recent_pops::{PopKey, RECENT};
use crate::broker::error::BrokerResult;
use crate::broker::notify::group_caches::GroupCaches;
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::admin::group_use::{GroupOnQueue, RecentDelivery};

/// After this time, every broker has reported the pops that came before it.
const REPORT_DELAY: Duration = REPORT_INTERVAL.saturating_add(Duration::from_secs(1));

/// Why a group counts as in use. The text completes the words "The group is in use: ".
#[derive(Debug, thiserror::Error)]
pub enum GroupUse {
    #[error("a consumer holds a lease on queue {0}")]
    Lease(String),
    #[error("a consumer has polled queue {queue} in the last {seconds} seconds", seconds = RECENT.as_secs())]
    Pop { queue: String },
}

/// How recent the reports of other brokers must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reports {
    /// Their latest reports suffice, which can miss a consumer that has started two seconds ago.
    Latest,
    /// If the group seems unused, the check waits for their next reports.
    Next,
}

pub(super) struct UseCheck<'a> {
    pub(super) store: &'a Store,
    pub(super) memory: &'a GroupCaches,
    pub(super) tenant: TenantId,
    pub(super) group: &'a str,
}

impl UseCheck<'_> {
    /// Checks one queue, or all of the tenant's queues.
    pub(super) async fn run(&self, queue: Option<&str>, reports: Reports) -> BrokerResult<Option<GroupUse>> {
        let groups = self.store.group_on_queues(self.tenant, self.group, queue).await?;
        if groups.is_empty() {
            return Ok(None);
        }
        if let Some(RecentDelivery { queue, is_leased }) = self.store.recent_delivery(&groups, RECENT).await? {
            return Ok(Some(if is_leased { GroupUse::Lease(queue) } else { GroupUse::Pop { queue } }));
        }
        match self.find_pop(&groups).await? {
            (None, brokers) if brokers > 1 && reports == Reports::Next => {
                tokio::time::sleep(REPORT_DELAY).await;
                Ok(self.find_pop(&groups).await?.0)
            }
            (found, _) => Ok(found),
        }
    }

    /// Looks for a recent or waiting pop. Also returns the number of brokers.
    async fn find_pop(&self, groups: &[GroupOnQueue]) -> BrokerResult<(Option<GroupUse>, i64)> {
        let ids: Vec<i32> = groups.iter().map(|group| group.id.0).collect();
        let keys: Vec<i64> = groups.iter().flat_map(|group| self.pop_keys(group)).map(|key| key.0).collect();
        let reported = self.store.reported_use(&ids, &keys, RECENT).await?;
        let waiting_here = self.memory.ready.waiting_by_group().into_iter().map(|(group, _)| group.0);
        let waiting: HashSet<i32> = waiting_here.chain(reported.waiting).collect();
        let popped: HashSet<i64> = reported.pop_keys.into_iter().collect();
        let is_recent = |key: PopKey| popped.contains(&key.0) || self.memory.activity.recent_pops().contains(key);
        let used = groups
            .iter()
            .find(|group| waiting.contains(&group.id.0) || self.pop_keys(group).into_iter().any(is_recent));
        Ok((used.map(|group| GroupUse::Pop { queue: group.queue.clone() }), reported.brokers))
    }

    /// The keys of all pops that read from this queue.
    fn pop_keys(&self, on: &GroupOnQueue) -> [PopKey; 4] {
        let of_labels = |namespace: &str, task: &str| PopKey::of_labels(self.tenant, self.group, namespace, task);
        [
            PopKey::of_queue(self.tenant, self.group, &on.queue),
            of_labels(&on.namespace, ""),
            of_labels("", &on.task),
            of_labels(&on.namespace, &on.task),
        ]
    }
}
