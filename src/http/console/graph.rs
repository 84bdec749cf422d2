//! Renders charts, sparklines and bars as SVG. A chart's path coordinates are in the units of its data, so that
//! `console.js` can read the values back from them.

use chrono::{DateTime, DurationRound, TimeDelta, Utc};
use maud::{Html, html};

use super::text::{State, count};
use crate::http::json::instant;

/// The height of a sparkline in SVG units.
const SPARKLINE_HEIGHT: f64 = 100.0;
/// When a chart drops leading points that have no data, it keeps at least this many points.
const POINTS_MIN: usize = 3;
/// The maximum number of intervals between the labels of a time axis.
const TICKS_MAX: i64 = 4;

/// Renders a sparkline, with gaps for unknown values. If `since` is `(index, state)`, the line has the colour of that
/// health state from `index` on.
pub fn spark(values: &[Option<f64>], since: Option<(usize, State)>) -> Html {
    let most = values.iter().flatten().fold(0.0_f64, |most, value| most.max(*value)).max(f64::MIN_POSITIVE);
    // Leave 5 % of the height above the highest point, so that its stroke is not clipped.
    let height = |value: f64| (SPARKLINE_HEIGHT - value / most * 0.95 * SPARKLINE_HEIGHT).round();
    // Start the coloured part of the line one point early, so that it includes the rise or fall into the new state.
    let since = since.map(|(change_index, state)| (change_index.saturating_sub(1), state));
    let change_index = since.map_or(values.len(), |(change_index, _)| change_index);
    let path = |from: usize, to: usize| line(values.get(from..to.min(values.len())).unwrap_or_default(), from, height);
    let box_of = format!("0 0 {} {SPARKLINE_HEIGHT}", values.len().saturating_sub(1).max(1));
    html! {
        svg.spark viewBox=(box_of) preserveAspectRatio="none" aria-hidden="true" {
            path.past d=(path(0, change_index + 1)) {}
            @if let Some((change_index, state)) = since { path class=(state.into_str()) d=(path(change_index, values.len())) {} }
        }
    }
}

fn line(values: &[Option<f64>], first: usize, height: impl Fn(f64) -> f64) -> String {
    let (mut path, mut pen) = (String::new(), 'M');
    for (nth, value) in values.iter().enumerate() {
        match value {
            // Draw an isolated point as a zero-length line, which the style sheet displays as a dot.
            Some(value) if pen == 'M' && values.get(nth + 1).is_none_or(Option::is_none) => {
                path.push_str(&format!("M{} {}h0", first + nth, height(*value)));
            }
            Some(value) => path.push_str(&format!("{pen}{} {}", first + nth, height(*value))),
            None => {}
        }
        pen = if value.is_some() { 'L' } else { 'M' };
    }
    path
}

/// A small bar chart of counts in equal time intervals.
pub fn bars(values: &[i64]) -> Html {
    let most = values.iter().copied().max().unwrap_or(0).max(1) as f64;
    let bar = |(nth, value): (usize, &i64)| match value {
        0 => String::new(),
        value => format!("M{nth} 100V{}h.7V100z", (100.0 - *value as f64 / most * 100.0).round().min(96.0)),
    };
    let path: String = values.iter().enumerate().map(bar).collect();
    html! {
        svg.bars viewBox=(format!("0 0 {} 100", values.len().max(1))) preserveAspectRatio="none" aria-hidden="true" {
            path d=(path) {}
        }
    }
}

/// Renders a bar that splits a consumer group's lag on a partition into leased and waiting messages. `most` is the lag
/// that fills the whole width.
pub fn lag_bar(leased: i64, lag: i64, most: i64) -> Html {
    let share = |part: i64| format!("{:.1}%", part as f64 / most.max(1) as f64 * 100.0);
    let waiting = (lag - leased).max(0);
    html! {
        svg.lane role="img" aria-label={ (count(leased)) " leased of " (count(lag)) " pending" } {
            rect.waiting x=(share(leased)) width=(share(waiting)) {}
            rect width=(share(leased)) {}
        }
    }
}

/// One line of a chart.
pub struct Series<'a> {
    pub name: &'a str,
    /// One value for each step of the time axis, or `None` where the value is unknown.
    pub values: Vec<Option<f64>>,
}

/// The time axis of a chart.
#[derive(Clone, Copy, Debug)]
pub struct Axis {
    /// The time of the first value.
    pub from: DateTime<Utc>,
    /// The time between two values.
    pub step: TimeDelta,
}

/// Returns how many points at the start of a chart have no data and can be dropped, leaving at least `POINTS_MIN`.
pub fn fitted_start(mut is_known: impl ExactSizeIterator<Item = bool>) -> usize {
    let latest = is_known.len().saturating_sub(POINTS_MIN);
    is_known.position(|is_known| is_known).map_or(latest, |first| first.min(latest))
}

/// Renders a line chart. The first series is the main one, and is drawn on top.
pub fn chart(id: &str, title: &str, unit: &str, axis: Axis, series: &[Series<'_>]) -> Html {
    let most = series.iter().flat_map(|one| one.values.iter().flatten()).fold(0.0_f64, |most, value| most.max(*value));
    let (step, top) = scale(most);
    let steps = series.iter().map(|one| one.values.len()).max().unwrap_or(0).saturating_sub(1).max(1);
    let last = |one: &Series<'_>| one.values.iter().rev().flatten().next().copied();
    let latest_values: Vec<String> = series
        .iter()
        .map(|one| format!("{} {}", one.name, last(one).map_or("unknown".to_owned(), |value| figure(value, top))))
        .collect();
    let lines = (0..=(top / step).round() as i64).map(|nth| nth as f64 * step);
    let length = axis.step * i32::try_from(steps).unwrap_or(1);
    let (shape, format) = if length > TimeDelta::days(2) { ("date", "%-d %b") } else { ("minute", "%H:%M") };
    let key = |nth: usize| if nth == 0 { "key" } else { "key second" };
    html! {
        figure id=(id) data-live {
            figcaption {
                h2 { (title) " " span.dim { (unit) } }
                @for (nth, one) in series.iter().enumerate() {
                    " " span class=(key(nth)) { (one.name) " " output { (last(one).map_or("–".to_owned(), |value| figure(value, top))) } }
                }
            }
            svg.chart data-top=(top) data-steps=(steps) role="img" aria-label={ (title) ", latest values: " (latest_values.join(", ")) "." } {
                @for value in lines {
                    @let y = format!("{:.2}%", 100.0 - value / top * 100.0);
                    line x2="100%" y1=(y) y2=(y) {}
                    text.y x="-8" y=(y) { (figure(value, top)) }
                }
                @for (share, at) in ticks(axis.from, length) {
                    text class=(if share > 94.0 { "x last" } else { "x" }) x=(format!("{share:.2}%")) y="100%" dy="18" datetime=(instant(at)) data-shape=(shape) {
                        (at.format(format).to_string())
                    }
                }
                svg viewBox=(format!("0 0 {steps} {top}")) preserveAspectRatio="none" {
                    @for (nth, one) in series.iter().enumerate().rev() {
                        @let drawn = line(&one.values, 0, |value| round(top - value));
                        @for dot in drawn.split('M').filter(|part| part.ends_with("h0")) { path.dot.other[nth > 0] d={ "M" (dot) } {} }
                        path class=[(nth > 0).then_some("second")] data-line=(nth) d=(drawn) {}
                    }
                }
                line.cross y2="100%" visibility="hidden" {}
            }
        }
    }
}

fn round(value: f64) -> f64 {
    (value * 1_000.0).round() / 1_000.0
}

fn figure(value: f64, top: f64) -> String {
    if top < 5.0 && value.fract() != 0.0 { format!("{value:.1}") } else { count(value.round() as i64) }
}

/// Returns the spacing of a chart's horizontal grid lines and the top of its y-axis, both as round numbers.
fn scale(most: f64) -> (f64, f64) {
    if most <= 1.0 {
        return (1.0, 1.0);
    }
    let ten = 10.0_f64.powf((most / 3.0).log10().floor());
    let step = [1.0, 2.0, 5.0, 10.0].map(|times| times * ten).into_iter().find(|step| most / step <= 3.0);
    let step = step.unwrap_or(10.0 * ten).max(1.0);
    (step, (most / step).ceil() * step)
}

/// Returns the labels of a time axis: round times from `from` to `from + length`, each with its position in percent.
fn ticks(from: DateTime<Utc>, length: TimeDelta) -> Vec<(f64, DateTime<Utc>)> {
    let minutes = length.num_minutes().max(1);
    let intervals = [1, 2, 5, 10, 15, 30, 60, 120, 360, 720, 1_440];
    let interval = TimeDelta::minutes(intervals.into_iter().find(|one| one * TICKS_MAX >= minutes).unwrap_or(2_880));
    let Ok(first) = from.duration_trunc(interval) else { return Vec::new() };
    let position_of = |at: DateTime<Utc>| (at - from).num_minutes() as f64 / minutes as f64 * 100.0;
    let all = (0..).map(|nth| first + interval * nth).map(|at| (position_of(at), at));
    all.skip_while(|(share, _)| *share < 0.0).take_while(|(share, _)| *share <= 100.0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grid_lines_are_round_and_few() {
        let scales = [0.0, 1.0, 4.0, 5_200.0, 190_000.0].map(scale);
        assert_eq!(scales, [(1.0, 1.0), (1.0, 1.0), (2.0, 4.0), (2_000.0, 6_000.0), (100_000.0, 200_000.0)]);
        for most in 2..10_000 {
            let (step, top) = scale(f64::from(most));
            assert!(top >= f64::from(most) && (1.0..=4.0).contains(&(top / step)), "{most}: {step} {top}");
        }
    }

    #[test]
    fn unknown_values_leave_a_gap() {
        let path = line(&[Some(1.0), Some(2.0), None, Some(3.0)], 4, |value| value);
        assert_eq!(path, "M4 1L5 2M7 3h0");
    }

    #[test]
    fn ticks_are_at_round_times() {
        let from = DateTime::from_timestamp(20 * 60, 0).unwrap_or_default();
        let places: Vec<(f64, i64)> =
            ticks(from, TimeDelta::minutes(100)).into_iter().map(|(share, at)| (share, at.timestamp() / 60)).collect();
        assert_eq!(places, [(10.0, 30), (40.0, 60), (70.0, 90), (100.0, 120)]);
    }
}
