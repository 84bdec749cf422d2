//! The time-series charts on the overview, queue and consumer group pages, and the selector for their time range.

use chrono::TimeDelta;
use maud::{Html, html};

use super::frame::{PageResult, Visitor};
use super::graph::{Axis, Series, chart, fitted_start};
use crate::broker::reports::console::trends::{Period, Subject, TrendPoint, recorded_until};
use crate::http::state::AppState;

/// The default time range of the charts: the last three hours, with one point per minute.
pub const RECENT: Period = Period { points: 180, step: 1 };
/// The time ranges that a user can select for the charts, as (value of `?range=`, label, period).
const RANGES: [(&str, &str, Period); 6] = [
    ("", "Fit to data, up to 3 hours", RECENT),
    ("15m", "Last 15 minutes", Period { points: 15, step: 1 }),
    ("1h", "Last hour", Period { points: 60, step: 1 }),
    ("6h", "Last 6 hours", Period { points: 180, step: 2 }),
    ("24h", "Last 24 hours", Period { points: 144, step: 10 }),
    ("7d", "Last 7 days", Period { points: 168, step: 60 }),
];

/// The chart data of a queue, a consumer group or the whole installation in the chosen time range.
pub struct Trend {
    range: &'static str,
    axis: Axis,
    /// One point for each step of the time axis. Where no statistics were recorded, the point's values are `None`.
    points: Vec<TrendPoint>,
    is_loaded: bool,
}

impl Trend {
    /// Loads the chart data of a queue or consumer group, or of the whole installation if `subject` is `None`.
    pub async fn read(state: &AppState, visitor: &Visitor, subject: Option<Subject>, range: &str) -> PageResult<Trend> {
        let (range, _, period) = RANGES.into_iter().find(|(name, ..)| *name == range).unwrap_or(RANGES[0]);
        let subjects = subject.map(|subject| (visitor.caller.tenant, vec![subject]));
        let found = state.broker()?.console().trends(subjects, period).await?;
        let step = TimeDelta::minutes(period.step.into());
        let from = found.as_ref().map_or_else(|| recorded_until() - step * period.points, |found| found.from);
        let recorded = found.as_ref().map(|found| found.points.as_slice()).unwrap_or_default();
        let point_at = |nth: i32| {
            let at = from + step * nth;
            let index = recorded.binary_search_by_key(&at, |point| point.at).ok();
            index.and_then(|index| recorded.get(index)).copied().unwrap_or(TrendPoint { at, ..TrendPoint::default() })
        };
        let mut points: Vec<TrendPoint> = (0..period.points).map(point_at).collect();
        if range.is_empty() {
            points.drain(..fitted_start(points.iter().map(|point| point.pushed.or(point.acked).is_some())));
        }
        let axis = Axis { from: points.first().map_or(from, |point| point.at), step };
        Ok(Trend { range, axis, points, is_loaded: found.is_some() })
    }

    fn series(&self, name: &'static str, value: fn(&TrendPoint) -> Option<f64>) -> Series<'static> {
        Series { name, values: self.points.iter().map(value).collect() }
    }

    /// Renders the heading above the charts, and the time range selector, which submits the form `#selection`.
    fn heading(&self) -> Html {
        html! {
            div.bar {
                h2 { "Activity" }
                span.dim #activity-note data-live {
                    @if !self.is_loaded { span data-soon { "Loading statistics…" } }
                    @else if self.points.iter().all(|point| point.pushed.or(point.acked).is_none()) {
                        "No data yet. Statistics are recorded at the end of each minute."
                    }
                }
                select.end name="range" form="selection" aria-label="Time range of the charts" {
                    @for (value, label, _) in RANGES { option value=(value) selected[value == self.range] { (label) } }
                }
                noscript { button form="selection" { "Apply" } }
            }
        }
    }

    /// Charts push and ack rates in messages per second, or per minute if every value is below one per second.
    fn rates(&self, id: &str, title: &str) -> Html {
        let mut series =
            [self.series("pushed", |point| point.pushed), self.series("acknowledged", |point| point.acked)];
        let is_slow = series.iter().flat_map(|one| one.values.iter().flatten()).all(|per_minute| *per_minute < 60.0);
        if !is_slow {
            series.iter_mut().flat_map(|one| one.values.iter_mut().flatten()).for_each(|value| *value /= 60.0);
        }
        chart(id, title, if is_slow { "messages/min" } else { "messages/s" }, self.axis, &series)
    }

    /// Renders the traffic and delivery latency charts for the whole installation.
    pub fn totals(&self) -> Html {
        let waits = [self.series("all queues", |point| point.wait_ms)];
        html! {
            section {
                (self.heading())
                div.halves {
                    (self.rates("traffic", "Traffic"))
                    (chart("waiting-time", "Time from push to delivery", "average, ms", self.axis, &waits))
                }
            }
        }
    }

    /// Renders the charts of message rate, lag and failed acks for a queue or consumer group.
    pub fn charts(&self) -> Html {
        let mut lag = vec![self.series("pending", |point| point.lag)];
        // Lag per consumer group is not recorded for very large queues, so plot the queue's backlog as an upper bound.
        if self.points.iter().any(|point| point.lag.is_none() && point.backlog.is_some()) {
            lag.push(self.series("whole queue", |point| point.backlog));
        }
        let failures = [self.series("failed or rejected", |point| point.failed)];
        html! {
            section {
                (self.heading())
                div.thirds {
                    (self.rates("rate", "Rate"))
                    (chart("lag", "Pending", "messages", self.axis, &lag))
                    (chart("failures", "Failures", "acks/min", self.axis, &failures))
                }
            }
        }
    }
}
