//! What each group of the watched queues owes. Where the snapshot of a queue says it, it costs nothing; other queues are walked, a page of
//! each in turn and a bounded number of partitions per look. Their figures are replaced when a walk is through.

use std::collections::{HashMap, VecDeque};

use chrono::{DateTime, Utc};

use crate::broker::error::BrokerResult;
use crate::ids::{GroupId, QueueId};
use crate::store::Store;
use crate::store::statistics::watched_queues::{WatchedGroup, WatchedSnapshot};

/// Positions (partitions times groups) of one page.
const PAGE_POSITIONS: usize = 4_000;
/// Positions that one look walks through.
const LOOK_POSITIONS_MAX: usize = 40_000;
/// Groups of one queue with series of their own: those that owe most.
const SHOWN_MAX: usize = 20;

/// What one group owes in one queue.
#[derive(Clone, Debug)]
pub struct GroupLag {
    /// Name of the queue.
    pub queue: String,
    /// Name of the group.
    pub group: String,
    /// Messages that it has not finished.
    pub messages: i64,
    /// Age of the oldest of them at the look; 0 without one.
    pub seconds: f64,
}

/// Messages owed, and the age in seconds of the oldest when it was read.
type Owed = HashMap<GroupId, (i64, f64)>;

#[derive(Debug)]
struct Walk {
    queue: QueueId,
    /// Of the snapshot that caused it.
    computed_at: Option<DateTime<Utc>>,
    after: Option<String>,
    owed: Owed,
}

/// See the module.
#[derive(Debug, Default)]
pub struct GroupLags {
    under_way: VecDeque<Walk>,
    finished: HashMap<QueueId, Walk>,
}

impl GroupLags {
    /// Walks on, and answers what is known. A group that no finished walk has met is left out.
    pub async fn look(
        &mut self,
        store: &Store,
        snapshots: &[WatchedSnapshot],
        groups: &[WatchedGroup],
    ) -> BrokerResult<Vec<GroupLag>> {
        let of = |queue: QueueId| groups.iter().filter(move |group| group.queue == queue);
        let differ = |queue| of(queue).count() > 1 || of(queue).any(|group| !group.is_registered);
        let to_walk: HashMap<QueueId, _> = snapshots
            .iter()
            .filter(|snapshot| snapshot.pending > 0 && differ(QueueId(snapshot.queue_id)))
            .map(|snapshot| (QueueId(snapshot.queue_id), snapshot.computed_at))
            .collect();
        self.finished.retain(|queue, _| to_walk.contains_key(queue));
        self.under_way.retain(|walk| to_walk.contains_key(&walk.queue));
        for (&queue, &computed_at) in &to_walk {
            let is_current = self.finished.get(&queue).is_some_and(|walk| walk.computed_at == computed_at);
            if !is_current && self.under_way.iter().all(|walk| walk.queue != queue) {
                self.under_way.push_back(Walk { queue, computed_at, after: None, owed: Owed::new() });
            }
        }
        self.walk(store, |queue| of(queue).count()).await?;

        let mut lags = Vec::new();
        for snapshot in snapshots {
            let queue = QueueId(snapshot.queue_id);
            let lag = |group: &WatchedGroup| {
                let (messages, seconds) = match to_walk.contains_key(&queue) {
                    true => *self.finished.get(&queue)?.owed.get(&group.id)?,
                    false => (snapshot.pending, snapshot.oldest_pending_age),
                };
                Some(GroupLag { queue: snapshot.name.clone(), group: group.name.clone(), messages, seconds })
            };
            let mut own: Vec<GroupLag> = of(queue).filter_map(lag).collect();
            own.sort_by_key(|lag| std::cmp::Reverse(lag.messages));
            lags.extend(own.into_iter().take(SHOWN_MAX));
        }
        Ok(lags)
    }

    async fn walk(&mut self, store: &Store, groups_of: impl Fn(QueueId) -> usize) -> BrokerResult<()> {
        let mut positions = 0;
        while positions < LOOK_POSITIONS_MAX
            && let Some(mut walk) = self.under_way.pop_front()
        {
            let groups = groups_of(walk.queue).max(1);
            let limit = PAGE_POSITIONS.div_ceil(groups) as i64;
            let page = store.group_lags_page(walk.queue, walk.after.as_deref(), limit).await?;
            for part in &page {
                if let Some(group) = part.group_id {
                    let (messages, seconds) = walk.owed.entry(GroupId(group)).or_default();
                    *messages += part.messages;
                    *seconds = seconds.max(part.seconds);
                }
            }
            let (partitions, last) = page.into_iter().next().map_or((0, None), |part| (part.partitions, part.last));
            positions += partitions as usize * groups;
            walk.after = last;
            if partitions == limit {
                self.under_way.push_back(walk);
            } else {
                self.finished.insert(walk.queue, walk);
            }
        }
        Ok(())
    }
}
