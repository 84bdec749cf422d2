//! Finds the periods in which deliveries were late, and summarises what the machine and the database did in each.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

/// Late deliveries with less than this many seconds between them belong to one stall.
const GAP_SECONDS: f64 = 2.0;
const SLOW_STATEMENT_SECONDS: f64 = 0.3;
/// A pause of the machine explains a stall if it is at least this share of the worst delay, because a backlog follows it.
const PAUSE_SHARE_MIN: f64 = 1.0 / 3.0;
const LISTED_MAX: usize = 4;

/// A period, in seconds since the long run began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub from: f64,
    pub to: f64,
}

impl Span {
    fn seconds(self) -> f64 {
        self.to - self.from
    }
}

/// A process of PostgreSQL that was not idle at the time `at`.
#[derive(Debug)]
pub(super) struct Session {
    pub at: f64,
    /// Its `backend_type`.
    pub kind: String,
    pub wait: String,
    pub statement: String,
    /// The age of the statement.
    pub seconds: f64,
}

#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// From the scheduled time of a push to its delivery.
    pub deliveries: Vec<Span>,
    pub sleeps: Vec<Span>,
    pub flushes: Vec<Span>,
    pub sessions: Vec<Session>,
}

/// The causes cover the time until the worst delivery. After it, the broker is only catching up.
#[derive(Debug, Serialize)]
pub(super) struct Stall {
    at_second: f64,
    seconds: f64,
    worst_delay_seconds: f64,
    longest_sleep_seconds: f64,
    longest_flush_seconds: f64,
    pub is_pause_of_machine: bool,
    has_checkpoint: bool,
    vacuums: BTreeSet<String>,
    /// The most frequent waits, with their numbers of samples.
    waits: Vec<(String, f64)>,
    /// The slowest statements, with their longest times in seconds.
    slow_statements: Vec<(String, f64)>,
}

impl Evidence {
    /// Returns the periods in which a delivery was under way for more than `limit_seconds`.
    pub(super) fn stalls(&self, limit_seconds: f64) -> Vec<Stall> {
        let mut late: Vec<Span> =
            self.deliveries.iter().copied().filter(|span| span.seconds() > limit_seconds).collect();
        late.sort_by(|a, b| a.from.total_cmp(&b.from));
        let mut periods: Vec<(Span, Span)> = Vec::new();
        for delivery in late {
            match periods.last_mut() {
                Some((period, worst)) if delivery.from < period.to + GAP_SECONDS => {
                    period.to = period.to.max(delivery.to);
                    if delivery.seconds() > worst.seconds() {
                        *worst = delivery;
                    }
                }
                _ => periods.push((delivery, delivery)),
            }
        }
        periods.into_iter().map(|(period, worst)| self.explain(period, worst)).collect()
    }

    fn explain(&self, period: Span, worst: Span) -> Stall {
        let (from, to) = (period.from, worst.to);
        let [sleep, flush] = [&self.sleeps, &self.flushes].map(|spans| {
            spans.iter().filter(|span| span.from < to && span.to > from).map(|span| span.seconds()).fold(0.0, f64::max)
        });
        let (mut waits, mut slow) = (BTreeMap::<String, f64>::new(), BTreeMap::<String, f64>::new());
        let (mut has_checkpoint, mut vacuums) = (false, BTreeSet::new());
        for session in self.sessions.iter().filter(|session| (from..=to).contains(&session.at)) {
            let Session { kind, wait, statement, seconds, .. } = session;
            *waits.entry(format!("{wait} in {}", if statement.is_empty() { kind } else { statement })).or_default() +=
                1.0;
            match kind.as_str() {
                "checkpointer" => has_checkpoint = true,
                "autovacuum worker" => vacuums.extend(statement.strip_prefix("autovacuum: ").map(str::to_owned)),
                "client backend" if *seconds >= SLOW_STATEMENT_SECONDS => {
                    let longest = slow.entry(statement.clone()).or_default();
                    *longest = longest.max(*seconds);
                }
                _ => {}
            }
        }
        Stall {
            at_second: from,
            seconds: period.seconds(),
            worst_delay_seconds: worst.seconds(),
            longest_sleep_seconds: sleep,
            longest_flush_seconds: flush,
            is_pause_of_machine: sleep.max(flush) >= worst.seconds() * PAUSE_SHARE_MIN,
            has_checkpoint,
            vacuums,
            waits: largest(waits),
            slow_statements: largest(slow),
        }
    }
}

fn largest(values: BTreeMap<String, f64>) -> Vec<(String, f64)> {
    let mut values = Vec::from_iter(values);
    values.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    values.truncate(LISTED_MAX);
    values
}

impl fmt::Display for Stall {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, seconds, worst) = (self.at_second, self.seconds, self.worst_delay_seconds);
        let cause = if self.is_pause_of_machine { "the machine or its disk paused" } else { "no pause of the machine" };
        writeln!(out, "stall at {at:.0} s for {seconds:.1} s, with a delay of up to {worst:.1} s: {cause}")?;
        let (sleep, flush) = (self.longest_sleep_seconds, self.longest_flush_seconds);
        write!(out, "  longest sleep {sleep:.2} s, longest flush {flush:.2} s")?;
        if self.has_checkpoint {
            write!(out, "\n  during a checkpoint")?;
        }
        self.vacuums.iter().try_for_each(|vacuum| write!(out, "\n  during {vacuum}"))?;
        self.waits.iter().try_for_each(|(wait, samples)| write!(out, "\n  {samples} samples of {wait}"))?;
        self.slow_statements.iter().try_for_each(|(text, seconds)| write!(out, "\n  {seconds:.1} s for {text}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spans(bounds: &[(f64, f64)]) -> Vec<Span> {
        bounds.iter().map(|&(from, to)| Span { from, to }).collect()
    }

    fn session(at: f64, kind: &str, wait: &str, statement: &str, seconds: f64) -> Session {
        Session { at, kind: kind.to_owned(), wait: wait.to_owned(), statement: statement.to_owned(), seconds }
    }

    #[test]
    fn each_stall_has_the_causes_up_to_its_worst_delivery() {
        let evidence = Evidence {
            deliveries: spans(&[(1.0, 1.5), (10.0, 12.0), (11.0, 17.0), (18.0, 20.0), (60.0, 63.0)]),
            sleeps: spans(&[(12.0, 12.1), (18.0, 20.5)]),
            flushes: spans(&[(11.0, 11.2), (59.5, 62.0)]),
            sessions: vec![
                session(11.0, "client backend", "transactionid", "UPDATE a", 1.0),
                session(12.0, "client backend", "transactionid", "UPDATE a", 2.0),
                session(12.0, "autovacuum worker", "CPU", "autovacuum: VACUUM queen.a", 9.0),
                session(19.0, "client backend", "CPU", "SELECT b", 1.0),
                session(61.0, "checkpointer", "DataFileSync", "", 0.0),
            ],
        };
        let texts: Vec<String> = evidence.stalls(1.0).iter().map(Stall::to_string).collect();
        let expected = [
            "stall at 10 s for 10.0 s, with a delay of up to 6.0 s: no pause of the machine\n  \
             longest sleep 0.10 s, longest flush 0.20 s\n  during VACUUM queen.a\n  2 samples of transactionid in UPDATE a\n  \
             1 samples of CPU in autovacuum: VACUUM queen.a\n  2.0 s for UPDATE a",
            "stall at 60 s for 3.0 s, with a delay of up to 3.0 s: the machine or its disk paused\n  \
             longest sleep 0.00 s, longest flush 2.50 s\n  during a checkpoint\n  1 samples of DataFileSync in checkpointer",
        ];
        assert_eq!(texts, expected);
        assert!(evidence.stalls(6.0).is_empty());
    }
}
