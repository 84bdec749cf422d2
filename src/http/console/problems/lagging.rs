//! Writes the text on the overview page that explains why a consumer group lags, based on its per-minute statistics.

use chrono::{DateTime, TimeDelta, Utc};
use maud::{Html, html};

use crate::broker::reports::console::trends::TrendPoint;
use crate::http::console::cause::cause_text;
use crate::http::console::text::{count, counted, moment};

const MINUTE: TimeDelta = TimeDelta::minutes(1);
/// If a lagging consumer group is still sending acks, the overview page summarizes this many minutes of its activity.
const RECENT_MINUTES: usize = 3;

/// A consumer group's message counts, summed over consecutive minutes.
#[derive(Debug, Default)]
struct Span {
    from: DateTime<Utc>,
    to: DateTime<Utc>,
    pushed: Option<i64>,
    delivered: i64,
    acked: i64,
    failed: i64,
}

impl Span {
    /// Sums per-minute statistics, which must be sorted newest first. Returns `None` if they are empty or incomplete.
    fn of(minutes: &[&TrendPoint]) -> Option<Span> {
        let sum = |value: fn(&TrendPoint) -> Option<f64>| {
            minutes.iter().map(|minute| value(minute).map(|value| value as i64)).sum::<Option<i64>>()
        };
        Some(Span {
            from: minutes.last()?.at,
            to: minutes.first()?.at + MINUTE,
            pushed: sum(|minute| minute.pushed),
            delivered: sum(|minute| minute.delivered)?,
            acked: sum(|minute| minute.acked)?,
            failed: sum(|minute| minute.failed)?,
        })
    }

    fn times(&self) -> Html {
        html! { "From " (moment(self.from)) " to " (moment(self.to)) ", " }
    }
}

/// Describes how many messages the consumer group received and acknowledged in the last minutes that have statistics.
/// `minutes` is sorted oldest first, and `cause` is the error of the group's latest dead letter.
pub(super) fn activity(minutes: &[TrendPoint], cause: Option<&String>) -> Html {
    let mut latest: Vec<&TrendPoint> = Vec::new();
    for minute in minutes.iter().rev().filter(|minute| minute.acked.is_some()) {
        if latest.last().is_some_and(|later| later.at - minute.at > MINUTE) {
            break;
        }
        latest.push(minute);
    }
    let has_no_acks = |minute: &&TrendPoint| minute.acked == Some(0.0) && minute.failed == Some(0.0);
    let without_acks: Vec<&TrendPoint> = latest.iter().copied().take_while(has_no_acks).collect();
    if let Some(span) = Span::of(&without_acks) {
        return html! {
            (span.times())
            @if span.delivered > 0 { "the group received " (counted(span.delivered, "message")) " but sent no acks." }
            @else { "the group received no messages and sent no acks." }
        };
    }
    latest.truncate(RECENT_MINUTES);
    let Some(span) = Span::of(&latest) else {
        return html! { "No statistics have been recorded for this group yet. They are written at the end of each minute." };
    };
    let acks = span.acked + span.failed;
    let is_gaining = latest.first().is_some_and(|minute| minute.acked > minute.pushed);
    html! {
        (span.times())
        @if span.failed * 10 >= acks {
            (count(span.failed)) " of " (counted(acks, "ack")) " reported a failure or were rejected."
            @if let Some(cause) = cause { " Latest dead letter: " code { (cause_text(cause)) } }
        } @else {
            "the group acknowledged " (counted(span.acked, "message"))
            @if let Some(pushed) = span.pushed { " and producers pushed " (count(pushed)) }
            @if is_gaining && span.pushed.is_some_and(|pushed| span.acked > pushed) { ", so it was catching up" }
            "."
        }
    }
}
