//! The last three hours by minute: of all brokers, and of some queues. A minute in which no broker ran is unknown, not empty.

use std::collections::{BTreeMap, HashMap};

use chrono::{DateTime, TimeDelta, Utc};

use super::frame::{PageError, Visitor};
use super::graph::{Axis, fitted_start};
use crate::broker::console::QueueAtMinute;
use crate::broker::console::trends::recorded_until;
use crate::broker::inspect::analytics::BrokerPoint;
use crate::http::state::AppState;

/// Minutes that are shown.
pub const MINUTES: usize = 180;
/// Minutes that a point of a small line stands for.
const SPARK_MINUTES: usize = 5;
/// Brokers write within a minute what they did in the last one.
const LATE_MINUTES: usize = 3;

/// See the module. The last minute is the last one that is whole.
pub struct History {
    /// Its first minute.
    from: DateTime<Utc>,
    /// What each broker did, by minute and name.
    pub brokers: Vec<BrokerPoint>,
    queues: HashMap<String, BTreeMap<usize, QueueAtMinute>>,
    /// Whether the minutes of the queues have been read yet.
    has_queues: bool,
    is_known: Vec<bool>,
    /// The last minute that all brokers have written down.
    last: Option<usize>,
}

impl History {
    /// Reads it, with the minutes of these queues.
    pub async fn read(state: &AppState, visitor: &Visitor, queues: &[String]) -> Result<History, PageError> {
        let broker = state.broker()?;
        let this_minute = recorded_until();
        let length = TimeDelta::minutes(MINUTES as i64);
        let minutes = broker.console().minutes(visitor.caller.tenant, queues, length, this_minute).await?;
        let has_queues = minutes.is_some();
        // They may have been read in the minute before.
        let (this_minute, minutes) = minutes.unwrap_or((this_minute, [].into()));
        let from = this_minute - length;
        let brokers = broker.console().broker_minutes(length, this_minute).await?;
        let mut history =
            History { from, brokers, queues: HashMap::new(), has_queues, is_known: Vec::new(), last: None };
        let mut writers = vec![0; MINUTES];
        for point in &history.brokers {
            if let Some(writers) = place(from, point.bucket).and_then(|nth| writers.get_mut(nth)) {
                *writers += 1;
            }
        }
        let lately = MINUTES - LATE_MINUTES..MINUTES;
        let most = writers.get(lately.clone()).into_iter().flatten().copied().max().unwrap_or(0);
        history.last = lately.rev().find(|nth| most > 0 && writers.get(*nth) == Some(&most));
        let end = history.last.map_or(MINUTES, |last| last + 1);
        history.is_known = writers.iter().enumerate().map(|(nth, writers)| *writers > 0 && nth < end).collect();
        for minute in minutes.iter().cloned() {
            if let Some(nth) = place(from, minute.bucket) {
                history.queues.entry(minute.queue.clone()).or_default().insert(nth, minute);
            }
        }
        Ok(history)
    }

    /// The axis of [`History::total`], which starts where the data starts.
    pub fn axis(&self) -> Axis {
        let skipped = TimeDelta::minutes(fitted_start(self.is_known.iter().copied()) as i64);
        Axis { from: self.from + skipped, step: TimeDelta::minutes(1) }
    }

    /// A figure of all brokers, by minute.
    pub fn total(&self, value: impl Fn(&BrokerPoint) -> f64) -> Vec<Option<f64>> {
        let mut sums = self.is_known.iter().map(|known| known.then_some(0.0)).collect::<Vec<Option<f64>>>();
        for point in &self.brokers {
            if let Some(Some(sum)) = place(self.from, point.bucket).and_then(|nth| sums.get_mut(nth)) {
                *sum += value(point);
            }
        }
        sums.split_off(fitted_start(self.is_known.iter().copied()))
    }

    /// A figure of one queue per second, in the last minute that is known; unknown if no broker ran.
    pub fn rate(&self, queue: &str, value: impl Fn(&QueueAtMinute) -> i64) -> Option<f64> {
        let last = self.last.filter(|_| self.has_queues)?;
        let minute = self.queues.get(queue).and_then(|own| own.get(&last));
        Some(minute.map_or(0, value) as f64 / 60.0)
    }

    /// A figure of one queue for a small line: the most within five minutes each.
    pub fn points(&self, queue: &str, value: impl Fn(Option<&QueueAtMinute>) -> Option<f64>) -> Vec<Option<f64>> {
        let own = self.queues.get(queue);
        let at = |nth: usize| own.and_then(|own| own.get(&nth));
        let known = |nth: usize| self.has_queues && self.is_known.get(nth).copied().unwrap_or_default();
        let point = |first: usize| {
            let values = (first..first + SPARK_MINUTES).filter(|nth| known(*nth)).filter_map(|nth| value(at(nth)));
            values.fold(None, |most: Option<f64>, value| Some(most.map_or(value, |most| most.max(value))))
        };
        (0..MINUTES).step_by(SPARK_MINUTES).map(point).collect()
    }

    /// The point of a small line in which an instant lies.
    pub fn point_of(&self, at: DateTime<Utc>) -> usize {
        place(self.from, at.max(self.from)).unwrap_or(0).min(MINUTES - 1) / SPARK_MINUTES
    }
}

fn place(from: DateTime<Utc>, at: DateTime<Utc>) -> Option<usize> {
    usize::try_from((at - from).num_minutes()).ok()
}

/// Messages pushed within a minute.
pub fn pushed(minute: Option<&QueueAtMinute>) -> Option<f64> {
    Some(minute.map_or(0.0, |minute| minute.push_messages as f64))
}
