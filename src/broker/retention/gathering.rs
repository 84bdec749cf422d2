//! Makes the steps of a busy, wide queue cheaper, by letting each visit partitions that share their pages.
//!
//! Pushes list partitions in the order of arrival. Such a queue therefore *gathers* its due lists for a while, and then has
//! them merged in the order of the partitions' ids. Each of the following steps takes one range of those ids.

use std::collections::BTreeMap;

use crate::ids::QueueId;
use crate::store::retention::age_lists::{AgeList, Aged, DueQueue};
use crate::store::{Store, StoreResult};

/// A queue gathers for this many retention intervals.
pub const INTERVALS: u32 = 6;
/// A queue gathers if one step has this many of its partitions.
const PARTITIONS_MIN: usize = 2_000;
/// The most partitions that one statement sorts. Among a million, more would bring them no closer than their pages.
const SORTED_MAX: usize = 100_000;

/// Returns the queues that should gather after a step with these `lists`, and sorts their due lists if necessary.
pub async fn after_step(
    store: &Store,
    what: Aged,
    queues: &[DueQueue],
    lists: &[AgeList],
) -> StoreResult<Vec<QueueId>> {
    let wide = wide_queues(lists);
    let unsorted: Vec<DueQueue> = queues.iter().filter(|due| wide.get(&due.queue) == Some(&false)).copied().collect();
    if !unsorted.is_empty() {
        store.sort_due_lists(what, &unsorted, SORTED_MAX).await?;
    }
    Ok(wide.into_keys().collect())
}

/// Returns the queues with many partitions in `lists`, and whether each began with sorted lists. Those share one time.
fn wide_queues(lists: &[AgeList]) -> BTreeMap<QueueId, bool> {
    let mut lists = lists.to_vec();
    lists.sort_unstable();
    let are_many = |lists: &[AgeList]| lists.iter().map(|list| list.partitions).sum::<usize>() >= PARTITIONS_MIN;
    let wide = lists.chunk_by(|one, next| one.queue == next.queue).filter(|of_queue| are_many(of_queue));
    let oldest = wide.filter_map(|of_queue| of_queue.chunk_by(|one, next| one.oldest_at == next.oldest_at).next());
    oldest.map(|oldest| (oldest[0].queue, are_many(oldest))).collect()
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;

    use super::*;

    #[test]
    fn a_wide_queue_is_sorted_if_many_partitions_share_its_oldest_time() {
        let list = |queue, second, partitions| AgeList {
            queue: QueueId(queue),
            oldest_at: DateTime::from_timestamp(second, 0).unwrap(),
            id: 0,
            partitions,
        };
        let narrow = [list(1, 0, 1_999)];
        let unsorted = [list(2, 0, 1_000), list(2, 1, 1_000)];
        let sorted = [list(3, 5, 1), list(3, 0, 1_000), list(3, 0, 1_000)];
        let lists = [&sorted[..], &narrow, &unsorted].concat();
        assert_eq!(wide_queues(&lists), BTreeMap::from([(QueueId(2), false), (QueueId(3), true)]));
    }
}
