//! Computes the lag of each consumer group, for the queues that have their own Prometheus time series.
//!
//! If a queue has no backlog, or is ordered and has a single group, its saved statistics already give the lag. For any other queue, the
//! broker scans the partitions. Each metrics refresh reads a limited number of pages, and rotates among the queues. A
//! queue's lag values are updated when its scan completes.
//!
//! The scan of an unordered queue with a single group counts no waiting jobs, because the saved statistics include them. With
//! several groups, it reuses a costly count in the next scans.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};

use super::reuse::Reuse;
use crate::broker::error::BrokerResult;
use crate::ids::{GroupId, QueueId};
use crate::store::Store;
use crate::store::statistics::watched_queues::{WatchedGroup, WatchedMinute, WatchedSnapshot};

/// The number of (partition, group) pairs whose lag one query reads.
const PAGE_POSITIONS: usize = 4_000;
/// The number of (partition, group) pairs whose lag is read each time the metrics are refreshed.
const REFRESH_POSITIONS_MAX: usize = 40_000;
/// Once the scan of an idle queue has read this many pairs, each further pair counts [`LONG_SCAN_WEIGHT`] times against the
/// limit of a refresh. Every broker repeats that scan, so it must stay near 1% of a core.
const LONG_SCAN_POSITIONS: usize = 1_000_000;
const LONG_SCAN_WEIGHT: usize = 5;
/// The lag in seconds grows even in an unchanged queue, whose statistics may not be recomputed for hours. Its scan is repeated after
/// this time, or later if the repetitions of all queues would read more than [`REPEAT_POSITIONS_PER_SECOND`] pairs.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
const REPEAT_POSITIONS_PER_SECOND: usize = 500;
/// Per queue, only this many groups get a metric series, chosen by the largest backlog.
const SHOWN_MAX: usize = 20;

/// The backlog of one consumer group in one queue.
#[derive(Clone, Debug)]
pub struct GroupLag {
    pub id: GroupId,
    pub queue: String,
    pub group: String,
    /// The number of messages that the group has not completed.
    pub messages: i64,
    /// The age of the group's oldest pending message when it was measured, or 0 if there is none.
    pub seconds: f64,
    pub deliverable: Deliverable,
}

/// The part of a backlog that waits only for a consumer, and its longest wait.
#[derive(Clone, Copy, Debug, Default)]
pub struct Deliverable {
    pub messages: i64,
    pub seconds: f64,
}

/// One group's sums of the fields of `PageLag`.
#[derive(Clone, Copy, Debug, Default)]
struct Backlog {
    messages: i64,
    undelivered: i64,
    waiting: i64,
    seconds: f64,
    deliverable: Deliverable,
}

type Backlogs = HashMap<GroupId, Backlog>;

#[derive(Debug)]
struct Scan {
    queue: QueueId,
    /// When the queue's saved statistics were computed. The lag is scanned again once that time changes.
    computed_at: Option<DateTime<Utc>>,
    started: Instant,
    after: Option<String>,
    positions: usize,
    backlogs: Backlogs,
    /// The earlier result whose counts of delivered messages this scan reuses.
    reused: Option<Backlogs>,
}

impl Scan {
    fn new(queue: QueueId, computed_at: Option<DateTime<Utc>>) -> Scan {
        Scan {
            queue,
            computed_at,
            started: Instant::now(),
            after: None,
            positions: 0,
            backlogs: Backlogs::new(),
            reused: None,
        }
    }

    /// Whether the result can still be shown. `queues` is the number of queues that need scans.
    fn is_current(&self, computed_at: Option<DateTime<Utc>>, queues: usize, now: Instant) -> bool {
        let pause = Duration::from_secs((self.positions * queues / REPEAT_POSITIONS_PER_SECOND) as u64);
        self.computed_at == computed_at && now.duration_since(self.started) < pause.max(REPEAT_AFTER)
    }
}

/// The lag scans that are in progress, and the latest completed scan of each queue.
#[derive(Debug, Default)]
pub struct GroupLags {
    in_progress: VecDeque<Scan>,
    finished: HashMap<QueueId, Scan>,
    counts: Reuse<Backlogs>,
}

impl GroupLags {
    /// Continues measuring consumer lag, and returns the latest results. Groups that are not measured yet are omitted.
    pub async fn refresh(
        &mut self,
        store: &Store,
        snapshots: &[WatchedSnapshot],
        groups: &[WatchedGroup],
        minutes: &[WatchedMinute],
    ) -> BrokerResult<Vec<GroupLag>> {
        let of = |queue: QueueId| groups.iter().filter(move |group| group.queue == queue);
        let differ = |queue| of(queue).count() > 1 || of(queue).any(|group| !group.is_registered);
        let to_scan: HashMap<QueueId, _> = snapshots
            .iter()
            .filter(|snapshot| snapshot.pending > 0 && (snapshot.is_unordered || differ(QueueId(snapshot.queue_id))))
            .map(|snapshot| (QueueId(snapshot.queue_id), snapshot.computed_at))
            .collect();
        let due = self.counts.next_interval();
        self.finished.retain(|queue, _| to_scan.contains_key(queue));
        self.in_progress.retain(|scan| to_scan.contains_key(&scan.queue));
        for (&queue, &computed_at) in &to_scan {
            let is_current = self
                .finished
                .get(&queue)
                .is_some_and(|scan| scan.is_current(computed_at, to_scan.len(), Instant::now()));
            if (!is_current || due.contains(&queue)) && self.in_progress.iter().all(|scan| scan.queue != queue) {
                let reused = if differ(queue) { self.counts.get(queue).cloned() } else { Some(Backlogs::new()) };
                self.in_progress.push_back(Scan { reused, ..Scan::new(queue, computed_at) });
            }
        }
        self.scan(store, minutes, |queue| of(queue).count()).await?;

        let mut lags = Vec::new();
        for snapshot in snapshots {
            let queue = QueueId(snapshot.queue_id);
            let lag = |group: &WatchedGroup| {
                let (messages, seconds, deliverable) = match to_scan.contains_key(&queue) {
                    true => {
                        let backlog = self.finished.get(&queue)?.backlogs.get(&group.id)?;
                        (
                            if differ(queue) { backlog.messages } else { snapshot.pending },
                            backlog.seconds,
                            backlog.deliverable,
                        )
                    }
                    false => {
                        let deliverable =
                            Deliverable { messages: snapshot.deliverable, seconds: snapshot.deliverable_age };
                        (snapshot.pending, snapshot.oldest_pending_age, deliverable)
                    }
                };
                let deliverable = if group.is_held || messages == 0 { Deliverable::default() } else { deliverable };
                Some(GroupLag {
                    id: group.id,
                    queue: snapshot.name.clone(),
                    group: group.name.clone(),
                    messages,
                    seconds,
                    deliverable,
                })
            };
            let mut own: Vec<GroupLag> = of(queue).filter_map(lag).collect();
            own.sort_by_key(|lag| std::cmp::Reverse(lag.messages));
            lags.extend(own.into_iter().take(SHOWN_MAX));
        }
        Ok(lags)
    }

    async fn scan(
        &mut self,
        store: &Store,
        minutes: &[WatchedMinute],
        groups_of: impl Fn(QueueId) -> usize,
    ) -> BrokerResult<()> {
        let mut positions = 0;
        while positions < REFRESH_POSITIONS_MAX
            && let Some(mut scan) = self.in_progress.pop_front()
        {
            let groups = groups_of(scan.queue).max(1);
            let limit = PAGE_POSITIONS.div_ceil(groups) as i64;
            let page = store.group_lags_page(scan.queue, scan.after.as_deref(), limit, scan.reused.is_none()).await?;
            for part in &page {
                if let Some(group) = part.group_id {
                    let backlog = scan.backlogs.entry(GroupId(group)).or_default();
                    backlog.messages += part.messages;
                    backlog.undelivered += part.undelivered;
                    backlog.waiting += part.waiting;
                    backlog.seconds = backlog.seconds.max(part.seconds);
                    backlog.deliverable.messages += part.deliverable;
                    backlog.deliverable.seconds = backlog.deliverable.seconds.max(part.deliverable_seconds);
                }
            }
            let (partitions, last) = page.into_iter().next().map_or((0, None), |part| (part.partitions, part.last));
            let read = partitions as usize * groups;
            positions += read * self.weight(&scan, minutes);
            scan.positions += read;
            scan.after = last;
            if partitions == limit {
                self.in_progress.push_back(scan);
            } else {
                self.finish(scan);
            }
        }
        Ok(())
    }

    fn finish(&mut self, mut scan: Scan) {
        if let Some(reused) = scan.reused.take() {
            for (group, earlier) in reused {
                scan.backlogs.entry(group).and_modify(|backlog| {
                    backlog.messages =
                        backlog.messages.min(backlog.undelivered + earlier.messages - earlier.undelivered);
                });
            }
        } else {
            let waiting = scan.backlogs.values().map(|backlog| backlog.waiting).sum();
            self.counts.offer(scan.queue, waiting, scan.positions as i64, scan.backlogs.clone());
        }
        self.finished.insert(scan.queue, scan);
    }

    /// How many times a pair of `scan` counts against the limit of a refresh. Alerts and autoscalers depend on the lag, so
    /// nothing slows down while a queue with traffic is being scanned.
    fn weight(&self, scan: &Scan, minutes: &[WatchedMinute]) -> usize {
        let is_busy = |scan: &Scan| {
            minutes
                .iter()
                .any(|minute| minute.queue_id == scan.queue.0 && minute.push_messages + minute.pop_messages > 0)
        };
        if scan.positions < LONG_SCAN_POSITIONS || is_busy(scan) || self.in_progress.iter().any(is_busy) {
            1
        } else {
            LONG_SCAN_WEIGHT
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_queue_is_scanned_again_unless_that_is_too_costly() {
        let is_current = |(positions, queues, seconds)| {
            let scan = Scan { positions, ..Scan::new(QueueId(1), None) };
            scan.is_current(None, queues, scan.started + Duration::from_secs(seconds))
        };
        let cases = [(1_000, 1, 59), (1_000, 1, 60), (1_000, 100, 60), (1_000_000, 1, 60)];
        assert_eq!(cases.map(is_current), [true, false, true, true]);
    }

    #[test]
    fn a_long_scan_slows_down_only_while_all_scanned_queues_are_idle() {
        let scan = |queue| Scan { positions: LONG_SCAN_POSITIONS, ..Scan::new(QueueId(queue), None) };
        let lags = GroupLags { in_progress: VecDeque::from([scan(2)]), ..GroupLags::default() };
        let weight = |queue_id| {
            lags.weight(&scan(1), &[WatchedMinute { queue_id, push_messages: 1, ..WatchedMinute::default() }])
        };
        assert_eq!([1, 2, 3].map(weight), [1, 1, LONG_SCAN_WEIGHT]);
    }
}
