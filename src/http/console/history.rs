//! Per-minute statistics of the last three hours, for all brokers and for selected queues. A minute in which no broker
//! ran counts as unknown, not as zero.

use std::collections::{BTreeMap, HashMap};

use chrono::{DateTime, TimeDelta, Utc};

use super::frame::{PageResult, Visitor};
use super::graph::{Axis, fitted_start};
use crate::broker::reports::console::QueueAtMinute;
use crate::broker::reports::console::trends::recorded_until;
use crate::broker::reports::inspect::analytics::BrokerPoint;
use crate::http::state::AppState;

pub const MINUTES: usize = 180;
/// The number of minutes that one point of a sparkline covers.
const SPARK_MINUTES: usize = 5;
/// Brokers store their per-minute statistics with a delay, so the last `LATE_MINUTES` minutes may be incomplete.
const LATE_MINUTES: usize = 3;

/// The statistics of [`MINUTES`] consecutive minutes, which end with the last completed minute.
pub struct History {
    /// The start of the first minute.
    from: DateTime<Utc>,
    /// The resource usage of the brokers, with one entry per broker and minute.
    pub brokers: Vec<BrokerPoint>,
    queues: HashMap<String, BTreeMap<usize, QueueAtMinute>>,
    /// False while the query for the queues' statistics is still running.
    has_queues: bool,
    is_known: Vec<bool>,
    /// The index of the latest minute for which all brokers have written their statistics.
    last: Option<usize>,
}

impl History {
    /// Reads the statistics of all brokers and of the given queues.
    pub async fn read(state: &AppState, visitor: &Visitor, queues: &[String]) -> PageResult<History> {
        let broker = state.broker()?;
        let this_minute = recorded_until();
        let length = TimeDelta::minutes(MINUTES as i64);
        let minutes = broker.console().minutes(visitor.caller.tenant, queues, length, this_minute).await?;
        let has_queues = minutes.is_some();
        // A cached query result may be a minute old, so take the end of the time range from the result.
        let (this_minute, minutes) = minutes.unwrap_or((this_minute, [].into()));
        let from = this_minute - length;
        let brokers = broker.console().broker_minutes(length, this_minute).await?;
        let mut history =
            History { from, brokers, queues: HashMap::new(), has_queues, is_known: Vec::new(), last: None };
        let mut writers = vec![0; MINUTES];
        for point in &history.brokers {
            if let Some(writers) = minute_index(from, point.bucket).and_then(|nth| writers.get_mut(nth)) {
                *writers += 1;
            }
        }
        let recent = MINUTES - LATE_MINUTES..MINUTES;
        let most = writers.get(recent.clone()).into_iter().flatten().copied().max().unwrap_or(0);
        history.last = recent.rev().find(|nth| most > 0 && writers.get(*nth) == Some(&most));
        let end = history.last.map_or(MINUTES, |last| last + 1);
        history.is_known = writers.iter().enumerate().map(|(nth, writers)| *writers > 0 && nth < end).collect();
        for minute in minutes.iter().cloned() {
            if let Some(nth) = minute_index(from, minute.bucket) {
                history.queues.entry(minute.queue.clone()).or_default().insert(nth, minute);
            }
        }
        Ok(history)
    }

    /// The time axis for charts of [`History::total`]. It skips the leading minutes that have no data.
    pub fn axis(&self) -> Axis {
        let skipped = TimeDelta::minutes(fitted_start(self.is_known.iter().copied()) as i64);
        Axis { from: self.from + skipped, step: TimeDelta::minutes(1) }
    }

    /// Sums a value over all brokers for each minute.
    pub fn total(&self, value: impl Fn(&BrokerPoint) -> f64) -> Vec<Option<f64>> {
        let mut sums = self.is_known.iter().map(|known| known.then_some(0.0)).collect::<Vec<Option<f64>>>();
        for point in &self.brokers {
            if let Some(Some(sum)) = minute_index(self.from, point.bucket).and_then(|nth| sums.get_mut(nth)) {
                *sum += value(point);
            }
        }
        sums.split_off(fitted_start(self.is_known.iter().copied()))
    }

    /// The per-second rate of a queue's counter in the latest complete minute, or `None` if that is unknown.
    pub fn rate(&self, queue: &str, value: impl Fn(&QueueAtMinute) -> i64) -> Option<f64> {
        let last = self.last.filter(|_| self.has_queues)?;
        let minute = self.queues.get(queue).and_then(|own| own.get(&last));
        Some(minute.map_or(0, value) as f64 / 60.0)
    }

    /// Returns the values for a sparkline of one queue statistic. Each value is the maximum over five minutes.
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

    /// The index of the sparkline point that covers the time `at`.
    pub fn point_of(&self, at: DateTime<Utc>) -> usize {
        minute_index(self.from, at.max(self.from)).unwrap_or(0).min(MINUTES - 1) / SPARK_MINUTES
    }
}

fn minute_index(from: DateTime<Utc>, at: DateTime<Utc>) -> Option<usize> {
    usize::try_from((at - from).num_minutes()).ok()
}

/// The number of messages pushed to a queue in one minute. A minute without stored statistics counts as 0.
pub fn pushed(minute: Option<&QueueAtMinute>) -> Option<f64> {
    Some(minute.map_or(0.0, |minute| minute.push_messages as f64))
}
