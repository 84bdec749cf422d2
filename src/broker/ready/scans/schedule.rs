//! Decides when to renew a group's scan mark, and when a wide queue gets its routine scan.
//!
//! The cost of a scan is counted in partitions checked rather than in time, so that a stalled database cannot postpone
//! the next scan.

use std::time::{Duration, Instant};

use super::scan::{PAGE, PENDING_MAX, Reason};

/// How often the schedules are consulted.
pub const SCAN_REVIEW_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest interval between two routine scans.
pub const ROUTINE_INTERVAL: Duration = Duration::from_secs(300);
/// The shortest interval between two marks of a busy group. It is also the delay of an overdue full scan.
const BUSY_INTERVAL: Duration = Duration::from_secs(60);
/// The pause between scans for each partition that they check. It is about 200 times as long as the check takes.
const MICROS_PER_PARTITION: u64 = 1400;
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
    claims_since_scan: u64,
}

impl ScanSchedule {
    pub fn scanned(&mut self, reason: Reason, cost: Option<u64>, is_full_scan_overdue: bool) {
        let now = Instant::now();
        let routine = self.ends.filter(|_| reason != Reason::Routine).map_or(now, |(_, routine)| routine);
        let is_full_scan_overdue = is_full_scan_overdue || self.is_full_scan_overdue && reason != Reason::Routine;
        *self = ScanSchedule { cost, ends: Some((now, routine)), is_full_scan_overdue, claims_since_scan: 0 };
    }

    pub fn skip_routine(&mut self) {
        self.ends = self.ends.map(|(last, _)| (last, Instant::now()));
    }

    /// `claims` counts since the last call. All `wide_groups` share one budget, so each pauses that many times longer.
    pub fn due(&mut self, now: Instant, claims: u64, backlog: usize, wide_groups: u64) -> Option<Reason> {
        self.claims_since_scan += claims;
        let (last, routine) = *self.ends.get_or_insert((now, now));
        let cost = self.cost.unwrap_or(0);
        let pause = Duration::from_micros(cost.saturating_mul(wide_groups).saturating_mul(MICROS_PER_PARTITION));
        let interval = if self.is_full_scan_overdue { BUSY_INTERVAL } else { pause.max(ROUTINE_INTERVAL) };
        if self.cost.is_some() && now >= routine + interval {
            return Some(Reason::Routine);
        }
        let has_gone_quiet = claims < QUIET_CLAIMS && self.claims_since_scan >= cost / COST_PER_CLAIM_MAX;
        let is_useful = self.claims_since_scan >= PAGE && backlog <= PENDING_MAX;
        (is_useful && (has_gone_quiet || now >= last + pause.max(BUSY_INTERVAL))).then_some(Reason::NewMark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first scan that becomes due, and after how many seconds.
    fn next(cost: Option<u64>, groups: u64, backlog: usize, claims: fn(u64) -> u64) -> Option<(u64, Reason)> {
        let mut schedule = ScanSchedule::default();
        schedule.scanned(Reason::First, cost, false);
        let start = Instant::now();
        (0..9_000).find_map(|n| Some((n, schedule.due(start + Duration::from_secs(n), claims(n), backlog, groups)?)))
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
