//! A periodic scan that repairs `queen.log_age_lists`, the table in which retention finds expired data. Each row lists
//! partitions whose oldest data has a similar age.
//!
//! The scan first loads all partition ids from that table, and merges small rows. It then reads all partitions, and
//! adds any that hold data but are not in the table. If another broker continues the scan, it loads the ids again.
//!
//! If a queue's schedule changes concurrently, an added partition can be checked late, by at most the longer of the
//! retention period and `--retention-interval-ms`.

use chrono::{DateTime, TimeDelta, Utc};
use roaring::RoaringTreemap;

use crate::broker::error::BrokerResult;
use crate::config::RetentionConfig;
use crate::ids::PartitionId;
use crate::store::Store;
use crate::store::retention::age_lists::{AgeList, Aged, LIST_MAX};
use crate::store::retention::age_scan::{LISTS_MAX, ScannedList, ScannedPartition};

/// The number of rows per query when repairing or compacting `queen.log_age_lists`.
const PAGE: i64 = 1000;
/// Decides whether two rows of `queen.log_age_lists` are close enough in age to merge. The time until the older row
/// expires, divided by `NEAR`, is the largest allowed difference.
const NEAR: f64 = 16.0;

/// The progress of the background scan that repairs and compacts `queen.log_age_lists`, which retention uses to find
/// expired data.
#[derive(Debug, Default)]
pub struct AgeScan {
    lists: Option<Lists>,
    /// The last row of `queen.log_age_lists` that [`AgeScan::pack_behind`] has read. Its next call continues there.
    packed: Option<(Aged, AgeList)>,
    /// The number of partitions that retention has put into small lists since the last compaction. Every
    /// `PAGE` partitions allow one page of `queen.log_age_lists` to be compacted.
    stepped: usize,
}

/// The ids of the partitions found so far in `queen.log_age_lists`, retention's index of partitions by age.
#[derive(Debug, Default)]
struct Lists {
    begun_at: DateTime<Utc>,
    after: Option<(Aged, AgeList)>,
    all_read: bool,
    segments: RoaringTreemap,
    hashes: RoaringTreemap,
}

impl AgeScan {
    /// Runs one step of the repair scan, if a scan is due: checks a page of partitions, and adds the missing ones to
    /// `queen.log_age_lists`. Returns the number of partitions checked.
    pub async fn page(&mut self, store: &Store, name: &str, config: &RetentionConfig) -> BrokerResult<u64> {
        let every = config.safety_scan_interval().map(|every| every.as_secs_f64());
        let Some((after, now)) = store.scan_position(name, every).await? else {
            return Ok(0);
        };
        let lists = self.lists.get_or_insert_with(|| Lists { begun_at: now, ..Lists::default() });
        if !lists.all_read {
            // A busy queue lists more than a page of partitions per cycle, so the scan can only reach the end if it
            // does not check those that were listed after its start.
            let young = lists.begun_at..now;
            let mut page = store.page_lists(lists.after, PAGE, Some(&young)).await?;
            lists.read(&page);
            let rows = page.len();
            page.retain(|scanned| !young.contains(&scanned.list.oldest_at));
            let checked: usize = page.iter().map(|scanned| scanned.list.partitions).sum();
            // Such a queue also adds rows between any two pages, so the last page is not empty.
            lists.all_read = rows < LISTS_MAX as usize && checked < PAGE as usize;
            if rows > 0 {
                pack(store, &page).await?;
                return Ok(0);
            }
        }
        let page = store.scan_partitions(after, PAGE, config.partition_age()).await?;
        let missing = lists.missing(&page);
        if !missing.is_empty() {
            let listed = store.list_missing(&missing, lists.begun_at).await?;
            if listed > 0 {
                tracing::info!(target: "regent::broker::retention::age_walk", listed, "added partitions that were missing from the retention index");
            }
        }
        let next = page.last().map(|last| last.id).filter(|_| page.len() as i64 == PAGE);
        store.save_scan_position(name, next).await?;
        if next.is_none() {
            self.lists = None;
        }
        Ok(page.len() as u64)
    }

    /// Adds to the count of partitions that retention has put into small lists. The higher the count, the more
    /// rows of `queen.log_age_lists` [`AgeScan::pack_behind`] may merge.
    pub fn stepped_over(&mut self, partitions: usize) {
        self.stepped += partitions;
    }

    /// Discards the partition ids loaded from `queen.log_age_lists`, because an error may have left them incomplete.
    /// The next step of the scan reloads them.
    pub fn read_again(&mut self) {
        self.lists = None;
    }

    /// Merges rows of `queen.log_age_lists` that have become small as retention deleted data.
    ///
    /// This reads one page of rows for every `PAGE` partitions that retention has put into small lists. It does nothing
    /// while [`AgeScan::page`] is loading the table.
    pub async fn pack_behind(&mut self, store: &Store) -> BrokerResult<()> {
        while self.stepped >= PAGE as usize && self.lists.as_ref().is_none_or(|lists| lists.all_read) {
            let page = store.page_lists(self.packed, PAGE, None).await?;
            pack(store, &page).await?;
            self.packed = page.last().map(|last| (last.what, last.list));
            self.stepped -= PAGE as usize;
        }
        Ok(())
    }
}

impl Lists {
    fn read(&mut self, page: &[ScannedList]) {
        for scanned in page {
            let listed = match scanned.what {
                Aged::Segments => &mut self.segments,
                Aged::Hashes => &mut self.hashes,
            };
            listed.extend(scanned.live.iter().map(|id| id.0.unsigned_abs()));
            self.after = Some((scanned.what, scanned.list));
        }
    }

    /// Returns the partitions that hold segments or deduplication hashes, but are missing from `queen.log_age_lists`.
    fn missing(&self, page: &[ScannedPartition]) -> Vec<(Aged, PartitionId)> {
        let mut missing = Vec::new();
        for scanned in page {
            let id = scanned.id.0.unsigned_abs();
            if scanned.has_segments && !self.segments.contains(id) {
                missing.push((Aged::Segments, scanned.id));
            }
            if scanned.has_hashes && !self.hashes.contains(id) {
                missing.push((Aged::Hashes, scanned.id));
            }
        }
        missing
    }
}

/// Merges small neighbouring rows of `queen.log_age_lists`, and removes stale partition ids from them.
async fn pack(store: &Store, page: &[ScannedList]) -> BrokerResult<()> {
    for what in [Aged::Segments, Aged::Hashes] {
        let of_kind: Vec<&ScannedList> = page.iter().filter(|scanned| scanned.what == what).collect();
        let groups = groups_of(&of_kind);
        if groups.is_empty() {
            continue;
        }
        let stale: Vec<PartitionId> = of_kind.iter().flat_map(|scanned| scanned.stale.iter().copied()).collect();
        store.pack_lists(what, &groups, &stale).await?;
    }
    Ok(())
}

/// Returns the groups of `queen.log_age_lists` rows that are worth rewriting: those that fit into fewer rows or contain
/// stale partition ids. Rows whose data has expired are skipped.
///
/// `page` must be sorted, and all its rows must be of the same [`Aged`] kind.
fn groups_of(page: &[&ScannedList]) -> Vec<Vec<AgeList>> {
    let mut groups: Vec<Vec<&ScannedList>> = Vec::new();
    for scanned in page {
        let is_full = scanned.live.len() >= LIST_MAX && scanned.stale.is_empty();
        if is_full || scanned.left.is_some_and(|left| left <= 0.0) {
            continue;
        }
        match groups.last_mut() {
            Some(group) if group.first().is_some_and(|first| are_near(first, scanned)) => group.push(scanned),
            _ => groups.push(vec![scanned]),
        }
    }
    groups.retain(|group| {
        let live: usize = group.iter().map(|scanned| scanned.live.len()).sum();
        live.div_ceil(LIST_MAX) < group.len() || group.iter().any(|scanned| !scanned.stale.is_empty())
    });
    groups.into_iter().map(|group| group.into_iter().map(|scanned| scanned.list).collect()).collect()
}

fn are_near(first: &ScannedList, other: &ScannedList) -> bool {
    let apart = other.list.oldest_at - first.list.oldest_at;
    let is_near = |left: f64| TimeDelta::try_seconds((left / NEAR) as i64).is_none_or(|most| apart <= most);
    first.list.queue == other.list.queue && first.left.is_none_or(is_near)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::QueueId;

    fn list(queue: i32, at: i64, live: usize, stale: usize, left: Option<f64>) -> ScannedList {
        let oldest_at = DateTime::UNIX_EPOCH + TimeDelta::seconds(at);
        let ids = |from: usize, n: usize| (from..from + n).map(|id| PartitionId(id as i64)).collect();
        ScannedList {
            what: Aged::Segments,
            list: AgeList { queue: QueueId(queue), oldest_at, id: at, partitions: live + stale },
            live: ids(0, live),
            stale: ids(live, stale),
            left,
        }
    }

    /// Returns the ids of the `queen.log_age_lists` rows that would be merged, one `Vec` per merge.
    fn packed(lists: &[ScannedList]) -> Vec<Vec<i64>> {
        let groups = groups_of(&lists.iter().collect::<Vec<_>>());
        groups.into_iter().map(|group| group.into_iter().map(|list| list.id).collect()).collect()
    }

    #[test]
    fn neighbours_of_one_queue_that_need_fewer_lists_are_packed() {
        let alone = |queue, at| list(queue, at, 1, 0, None);
        assert_eq!(packed(&[alone(1, 1), alone(1, 9_000), alone(2, 3)]), [vec![1, 9_000]]);
        // A full list of partitions is left alone, even if its neighbours are merged.
        assert_eq!(packed(&[alone(1, 1), list(1, 2, LIST_MAX, 0, None), alone(1, 3)]), [vec![1, 3]]);
        // Merging two lists that do not fit into one gains nothing, but merging three into two does.
        let large = |at| list(1, at, LIST_MAX * 5 / 8, 0, None);
        assert_eq!(packed(&[large(1), large(2)]), Vec::<Vec<i64>>::new());
        assert_eq!(packed(&[large(1), large(2), large(3)]), [vec![1, 2, 3]]);
    }

    #[test]
    fn only_lists_that_are_due_at_about_the_same_time_are_packed() {
        let due_in = |at: i64| list(1, at, 1, 0, Some(1_600.0 + at as f64));
        assert_eq!(packed(&[due_in(0), due_in(100), due_in(101)]), [vec![0, 100]]);
        assert_eq!(packed(&[list(1, 0, 1, 0, Some(0.0)), list(1, 1, 1, 0, Some(-3.0))]), Vec::<Vec<i64>>::new());
    }

    #[test]
    fn a_list_with_stale_members_is_written_anew() {
        assert_eq!(packed(&[list(1, 1, 5, 1, None)]), [vec![1]]);
        assert_eq!(packed(&[list(1, 1, 0, 32, Some(10.0))]), [vec![1]]);
        assert_eq!(packed(&[list(1, 1, 5, 0, None)]), Vec::<Vec<i64>>::new());
    }
}
