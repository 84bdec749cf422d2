//! Chooses how many partitions a pop with `autopilot=true` may lease. This limit is called the *width*.
//!
//! Each consumer group starts with a width of one, and the width is reviewed periodically:
//! - It doubles if at least half of the pops since the last review were *late*. A pop is late if more partitions have
//!   messages than it may lease, and one of them has waited for the target age.
//! - It halves if half the width would have been enough for all of those pops.

use std::time::{Duration, Instant};

use hashlink::LinkedHashMap;
use metrics::{Counter, Histogram, counter, histogram};
use parking_lot::{Mutex, MutexGuard};

use crate::broker::ready::ReadyStats;
use crate::config::AutopilotConfig;
use crate::ids::GroupId;
use crate::metrics as names;

/// The maximum number of partitions per pop with `autopilot=true`. Leasing more would take several statements, and
/// would block other consumers for longer.
const WIDTH_MAX: i64 = 256;
/// A group that has not popped for this long starts again, and frees its entry.
const IDLE: Duration = Duration::from_secs(120);

/// The widths of all groups that have recently popped with `autopilot=true`.
#[derive(Debug)]
pub(super) struct Widths {
    config: AutopilotConfig,
    /// With the time of each group's latest pop, and in that order.
    groups: Mutex<LinkedHashMap<GroupId, (Width, Instant)>>,
    wider: Counter,
    narrower: Counter,
    chosen: Histogram,
}

impl Widths {
    pub(super) fn new(config: AutopilotConfig) -> Widths {
        let [wider, narrower] = ["wider", "narrower"].map(|way| counter!(names::AUTOPILOT_CHANGES, "direction" => way));
        Widths { config, groups: Mutex::default(), wider, narrower, chosen: histogram!(names::AUTOPILOT_WIDTH) }
    }

    pub(super) fn len(&self) -> usize {
        self.active(Instant::now()).len()
    }

    fn active(&self, now: Instant) -> MutexGuard<'_, LinkedHashMap<GroupId, (Width, Instant)>> {
        let mut groups = self.groups.lock();
        while groups.front().is_some_and(|(_, (_, popped_at))| *popped_at + IDLE < now) {
            groups.pop_front();
        }
        groups
    }

    /// Records the backlog that a pop of up to `batch` messages has found, and returns the pop's width.
    pub(super) fn observe(&self, group: GroupId, backlog: ReadyStats, batch: i64, now: Instant) -> i64 {
        let mut groups = self.active(now);
        if groups.len() >= self.config.lanes_max && !groups.contains_key(&group) {
            return 1;
        }
        let (width, popped_at) = groups.entry(group).or_insert((Width::new(now), now));
        *popped_at = now;
        match width.observe(backlog, batch, &self.config, now) {
            Some(Change::Wider) => self.wider.increment(1),
            Some(Change::Narrower) => self.narrower.increment(1),
            None => {}
        }
        if backlog.ready > 0 {
            self.chosen.record(width.width as f64);
        }
        width.width
    }
}

/// Whether the number of partitions per pop was doubled or halved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Wider,
    Narrower,
}

/// Adapts one consumer group's number of partitions per pop (its *width*) to its backlog.
#[derive(Clone, Debug)]
struct Width {
    width: i64,
    decided: Instant,
    pops: u32,
    late: u32,
    ready_most: usize,
}

impl Width {
    /// Starts with one partition per pop.
    fn new(now: Instant) -> Width {
        Width { width: 1, decided: now, pops: 0, late: 0, ready_most: 0 }
    }

    /// Records the backlog that a pop has found. It may then double or halve the limit on partitions per pop. `batch`
    /// is the pop's message limit; a pop cannot use more partitions than that.
    fn observe(
        &mut self,
        ready_stats: ReadyStats,
        batch: i64,
        config: &AutopilotConfig,
        now: Instant,
    ) -> Option<Change> {
        if ready_stats.ready == 0 {
            return None;
        }
        let ready = i64::try_from(ready_stats.ready).unwrap_or(i64::MAX);
        self.pops = self.pops.saturating_add(1);
        self.ready_most = self.ready_most.max(ready_stats.ready);
        if ready_stats.oldest >= config.target_age() && ready > self.width && batch > self.width {
            self.late += 1;
        }
        let dwell = Duration::from_millis(config.dwell_ms);
        if self.pops < config.dwell_pops.max(1) || now.saturating_duration_since(self.decided) < dwell {
            return None;
        }
        let wider = (self.width * 2).min(WIDTH_MAX);
        let change = if self.late * 2 >= self.pops && wider > self.width {
            self.width = wider;
            Some(Change::Wider)
        } else if self.width > 1 && i64::try_from(self.ready_most).unwrap_or(i64::MAX) <= self.width / 2 {
            self.width /= 2;
            Some(Change::Narrower)
        } else {
            None
        };
        (self.decided, self.pops, self.late, self.ready_most) = (now, 0, 0, 0);
        change
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CONFIG: AutopilotConfig = AutopilotConfig {
        mode: crate::config::PopAutopilot::On,
        batch: 100,
        target_age_ms: 25.0,
        dwell_ms: 500,
        dwell_pops: 16,
        lanes_max: 1,
    };

    fn ready_stats(ready: usize, oldest_ms: u64) -> ReadyStats {
        ReadyStats { ready, oldest: Duration::from_millis(oldest_ms) }
    }

    /// Simulates `pops` pops, `every_ms` milliseconds apart. Returns the limit on partitions after each pop, and the
    /// end time.
    fn run(width: &mut Width, start: Instant, pops: u64, every_ms: u64, seen: ReadyStats) -> (Vec<i64>, Instant) {
        let mut now = start;
        let mut widths = Vec::new();
        for _ in 0..pops {
            now += Duration::from_millis(every_ms);
            width.observe(seen, 10_000, &CONFIG, now);
            widths.push(width.width);
        }
        (widths, now)
    }

    #[test]
    fn a_group_starts_at_one_and_stays_there_until_both_dwells_are_over() {
        let start = Instant::now();
        let mut width = Width::new(start);
        let (widths, _) = run(&mut width, start, 15, 1_000, ready_stats(5, 10_000));
        assert!(widths.iter().all(|width| *width == 1), "15 pops are not enough, however long they take");
        let mut width = Width::new(start);
        let (widths, _) = run(&mut width, start, 499, 1, ready_stats(5, 10_000));
        assert!(widths.iter().all(|width| *width == 1), "499 ms are not enough, however many pops");
    }

    #[test]
    fn a_flood_widens_by_doubling_and_quiet_brings_it_back() {
        let start = Instant::now();
        let mut width = Width::new(start);
        let (widths, now) = run(&mut width, start, 16 * 8, 50, ready_stats(1_000, 30));
        assert_eq!(widths.iter().step_by(16).skip(1).copied().collect::<Vec<_>>(), [2, 4, 8, 16, 32, 64, 128]);
        let (widths, _) = run(&mut width, now, 16 * 12, 50, ready_stats(1, 0));
        assert_eq!(widths.last(), Some(&1));
    }

    #[test]
    fn what_is_served_in_time_changes_nothing() {
        let start = Instant::now();
        let mut width = Width::new(start);
        let (widths, _) = run(&mut width, start, 500, 50, ready_stats(1_000, 24));
        assert!(widths.iter().all(|width| *width == 1), "many are ready, none waits too long");
        let (widths, _) = run(&mut width, start, 500, 50, ready_stats(1, 500));
        assert!(widths.iter().all(|width| *width == 1), "one that waits long is not served sooner by a wider pop");
        let mut width = Width::new(start);
        let (widths, now) = run(&mut width, start, 64, 50, ready_stats(1_000, 30));
        let before = widths[63];
        let (widths, _) = run(&mut width, now, 500, 50, ready_stats(1_000, 5));
        assert!(before > 1 && widths.iter().all(|width| *width == before), "in time thanks to the width");
    }

    #[test]
    fn a_pop_of_few_messages_is_no_evidence_for_more_partitions() {
        let start = Instant::now();
        let mut width = Width::new(start);
        for n in 1..200_u32 {
            width.observe(ready_stats(1_000, 900), 2, &CONFIG, start + n * Duration::from_millis(50));
        }
        assert_eq!(width.width, 2);
    }

    #[test]
    fn an_idle_group_leaves_its_room_to_another() {
        let (widths, start) = (Widths::new(CONFIG), Instant::now());
        let widest = |group, from: Instant| {
            let pop = |n| widths.observe(GroupId(group), ready_stats(9, 30), 9, from + Duration::from_secs(n));
            (0..20).map(pop).max()
        };
        assert_eq!([widest(1, start), widest(2, start), widest(2, start + 2 * IDLE)], [2, 1, 2].map(Some));
    }

    proptest! {
        /// The limit on partitions per pop stays in range, only doubles or halves, and does not change too often. It
        /// grows only if partitions waited too long, and shrinks only if half of it is enough.
        #[test]
        fn changes_are_paced_and_have_a_reason(
            pops in proptest::collection::vec((0_usize..400, 0_u64..100, 0_u64..200, 1_i64..500), 1..600),
        ) {
            let start = Instant::now();
            let mut width = Width::new(start);
            let (mut now, mut changed_at, mut since, mut late) = (start, start, 0_u32, false);
            for (ready, oldest, pause, batch) in pops {
                now += Duration::from_millis(pause);
                let before = width.width;
                let change = width.observe(ready_stats(ready, oldest), batch, &CONFIG, now);
                if ready > 0 {
                    since += 1;
                    late |= oldest >= 25 && ready as i64 > before && batch > before;
                }
                prop_assert!((1..=WIDTH_MAX).contains(&width.width));
                match change {
                    None => prop_assert_eq!(width.width, before),
                    Some(Change::Wider) => prop_assert!(late && width.width == before * 2),
                    Some(Change::Narrower) => prop_assert_eq!(width.width, before / 2),
                }
                if change.is_some() {
                    prop_assert!(now - changed_at >= Duration::from_millis(CONFIG.dwell_ms) && since >= CONFIG.dwell_pops);
                    (changed_at, since, late) = (now, 0, false);
                }
            }
        }
    }
}
