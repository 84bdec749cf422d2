//! Decides when to renew a group's scan mark, and when a wide queue gets its routine scan.
//!
//! The cost of a scan is counted in partitions checked rather than in time, so that a stalled database cannot postpone
//! the next scan. A scan checks every partition that was written since the mark, so traffic that spreads over very many
//! partitions makes scans rare. Its marks would be outdated within a minute anyway.

use std::time::{Duration, Instant};

use super::scan::{PAGE, PENDING_MAX, Reason};
use crate::broker::ready::index::claims::Claims;

/// How often the schedules are consulted.
pub const SCAN_REVIEW_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest interval between two routine scans.
pub const ROUTINE_INTERVAL: Duration = Duration::from_secs(300);
/// The shortest interval between two marks of a busy group. It is also the delay of an overdue full scan.
const BUSY_INTERVAL: Duration = Duration::from_secs(60);
/// The pause between scans for each partition that they check. It is about 200 times as long as the check takes.
const MICROS_PER_PARTITION: u64 = 1400;
/// Traffic delays a scan by at most this, although a growing queue becomes ever more expensive to scan.
const TRAFFIC_PAUSE_MAX: Duration = Duration::from_mins(30);
/// A group with fewer claims in one `SCAN_REVIEW_INTERVAL` has gone quiet.
const QUIET_CLAIMS: u64 = 50;
/// A group that has gone quiet gets a new mark at once, if that checks at most this many partitions for each claim
/// since the last mark.
const COST_PER_CLAIM_MAX: u64 = 4;

#[derive(Debug, Default)]
pub struct ScanSchedule {
    /// The expected cost of the next scan, if the queue is wide.
    pub cost: Option<u64>,
    /// The ends of the last scan, and of the last scan that was the first or a routine one.
    ends: Option<(Instant, Instant)>,
    is_full_scan_overdue: bool,
    since_scan: Claims,
}

impl ScanSchedule {
    pub fn scanned(&mut self, reason: Reason, cost: Option<u64>, is_full_scan_overdue: bool) {
        let now = Instant::now();
        let routine = self.ends.filter(|_| reason != Reason::Routine).map_or(now, |(_, routine)| routine);
        let is_full_scan_overdue = is_full_scan_overdue || self.is_full_scan_overdue && reason != Reason::Routine;
        *self = ScanSchedule { cost, ends: Some((now, routine)), is_full_scan_overdue, since_scan: Claims::default() };
    }

    pub fn skip_routine(&mut self) {
        self.ends = self.ends.map(|(last, _)| (last, Instant::now()));
        self.since_scan = Claims::default();
    }

    /// `claims` counts since the last call. All `wide_groups` share one budget, so each pauses that many times longer.
    pub fn due(&mut self, now: Instant, claims: Claims, backlog: usize, wide_groups: u64) -> Option<Reason> {
        let is_quiet = claims.count < QUIET_CLAIMS;
        self.since_scan.add(claims);
        let (last, routine) = *self.ends.get_or_insert((now, now));
        let pause_for = |cost: u64| Duration::from_micros(cost.saturating_mul(wide_groups * MICROS_PER_PARTITION));
        let traffic_pause = pause_for(self.since_scan.partitions()).min(TRAFFIC_PAUSE_MAX);
        let pause = self.cost.map_or(Duration::ZERO, |cost| pause_for(cost).max(traffic_pause));
        let interval = if self.is_full_scan_overdue { BUSY_INTERVAL } else { pause.max(ROUTINE_INTERVAL) };
        if self.cost.is_some() && now >= routine + interval {
            return Some(Reason::Routine);
        }
        let has_gone_quiet = is_quiet && self.since_scan.count >= self.cost.unwrap_or(0) / COST_PER_CLAIM_MAX;
        // With a longer pause, the routine scans renew the mark just as often.
        let is_renewal_due = pause < ROUTINE_INTERVAL && now >= last + pause.max(BUSY_INTERVAL);
        let is_useful = self.since_scan.count >= PAGE && backlog <= PENDING_MAX;
        (is_useful && (has_gone_quiet || is_renewal_due)).then_some(Reason::NewMark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PartitionId;

    /// Returns the first scan that becomes due, and after how many seconds. The claims go to the `partitions` in turn.
    fn next_among(
        partitions: u64,
        cost: Option<u64>,
        groups: u64,
        backlog: usize,
        rate: fn(u64) -> u64,
    ) -> Option<(u64, Reason)> {
        let mut schedule = ScanSchedule::default();
        schedule.scanned(Reason::First, cost, false);
        let (start, mut ids) = (Instant::now(), (0..partitions).cycle());
        (0..9_000).find_map(|n| {
            let mut claims = Claims::default();
            ids.by_ref().take(rate(n) as usize).for_each(|id| claims.note(PartitionId(2 * id.cast_signed())));
            Some((n, schedule.due(start + Duration::from_secs(n), claims, backlog, groups)?))
        })
    }

    fn next(cost: Option<u64>, groups: u64, backlog: usize, rate: fn(u64) -> u64) -> Option<(u64, Reason)> {
        next_among(1_000, cost, groups, backlog, rate)
    }

    #[test]
    fn traffic_to_very_many_partitions_makes_scans_rare() {
        let (seconds, reason) = next_among(1_000_000, Some(25_000), 1, 0, |_| 4_000).unwrap();
        assert!((1_350..1_450).contains(&seconds) && reason == Reason::Routine, "{seconds} s, {reason:?}");
        assert_eq!(next_among(1 << 40, Some(25_000), 1, 0, |_| 1_000), Some((1_800, Reason::Routine)));
    }

    #[test]
    fn idle_groups_share_one_budget() {
        assert_eq!(next(None, 0, 0, |_| 0), None);
        assert_eq!(next(Some(25_000), 1, 0, |_| 0), Some((300, Reason::Routine)));
        assert_eq!(next(Some(250_000), 1, 0, |_| 0), Some((350, Reason::Routine)));
        assert_eq!(next(Some(250_000), 10, 0, |_| 0), Some((3500, Reason::Routine)));
    }

    #[test]
    fn a_group_that_keeps_up_gets_new_marks() {
        assert_eq!(next(Some(25_000), 1, 500, |_| 5_000), Some((60, Reason::NewMark)));
        assert_eq!(next(None, 0, 0, |n| if n < 3 { 5_000 } else { 0 }), Some((3, Reason::NewMark)));
        assert_eq!(next(Some(25_000), 1, 900_000, |_| 5_000), Some((300, Reason::Routine)));
    }
}
