//! Shows the broker's list of problems. The overview adds charts and the errors of dead letters, which are not stored
//! in the list.

mod lagging;

use std::time::Duration;

use maud::{Html, html};

use super::cause::cause_text;
use super::frame::{PageResult, Visitor};
use super::graph::spark;
use super::text::{State, bytes, count, counted, duration, link, mark, moment, seconds_since};
use super::trends::RECENT;
use crate::broker::reports::console::new_letters::NewLetters;
use crate::broker::reports::console::trends::{Subject, TrendPoint};
use crate::broker::reports::inspect::groups::GroupTotals;
use crate::broker::reports::problems::{Kind, Problem, ProblemFilter, omitted};
pub use crate::broker::reports::problems::{TEST_GROUP, group_name};
use crate::http::state::AppState;

/// The overview lists at most this many problems of each kind, and only counts the rest.
pub const NAMED_MAX: i64 = 8;
/// The same limit for the page of a group, and for the overview when it is asked for all problems.
pub const ALL_MAX: i64 = 1_000;
/// Only this many problems get a chart.
const CHARTS_MAX: usize = 50;
/// After this wait for the checks, a page shows the stored list and refreshes soon.
const CHECK_WAIT: Duration = Duration::from_millis(50);

/// The problems that a visitor may see.
pub struct Findings {
    pub problems: Vec<Problem>,
    /// The number of further problems that were left out to keep the list short.
    pub omitted: usize,
    /// False while the checks are still running.
    pub is_complete: bool,
}

/// The number of problems, as both the navigation and the overview's heading show it.
#[derive(Clone, Copy)]
pub struct ProblemCount {
    pub number: usize,
    pub worst: Option<State>,
}

impl Findings {
    pub fn count(&self) -> ProblemCount {
        ProblemCount { number: self.problems.len() + self.omitted, worst: self.problems.iter().map(severity).min() }
    }
}

fn severity(problem: &Problem) -> State {
    if problem.is_critical { State::Bad } else { State::Warn }
}

/// The health state of a consumer group, and its label.
pub fn state_of(group: &GroupTotals) -> (State, &'static str) {
    let worst = group.problems(false).into_iter().min_by_key(severity);
    let (otherwise, label) = match worst.as_ref().and_then(Problem::known_kind) {
        _ if group.group == TEST_GROUP => (State::Unknown, "for testing"),
        _ if group.is_group_paused => (State::Unknown, "group paused"),
        Some(Kind::StuckMessages) if group.is_ordered => (State::Bad, "has stuck partitions"),
        Some(Kind::StuckMessages) => (State::Warn, "has stuck messages"),
        Some(Kind::GroupPaused) => (State::Warn, "has a paused partition"),
        Some(Kind::SlotsHeld) => (State::Warn, "stands still"),
        Some(Kind::LongJob) => (State::Warn, "has a long-running job"),
        Some(Kind::BacklogExpiring) => (State::Warn, "has an expiring backlog"),
        _ if group.is_limited() => (State::Ok, "limited"),
        _ if group.higher_queue.is_some() => (State::Ok, "behind a higher priority"),
        _ if !group.has_consumed && group.lag > 0 => (State::Unknown, "has not consumed yet"),
        Some(_) if worst.as_ref().is_some_and(|problem| problem.is_critical) => (State::Bad, "far behind"),
        Some(_) => (State::Warn, "lagging"),
        None => (State::Ok, "keeping up"),
    };
    (worst.as_ref().map_or(otherwise, severity), label)
}

/// Reads the tenant's problems, and those of the cell if the visitor may see broker-wide statistics.
pub async fn find(state: &AppState, visitor: &Visitor, per_kind: i64) -> PageResult<Findings> {
    let (all, tenant) = (state.broker()?.problems(), visitor.caller.tenant);
    let is_complete = all.freshen(CHECK_WAIT).await;
    let filter =
        if visitor.rights.sees_cell { ProblemFilter::TenantAndCell(tenant) } else { ProblemFilter::Tenant(tenant) };
    let mut problems = all.list(filter, per_kind).await?;
    if visitor.rights.sees_payloads {
        all.add_errors(&mut problems).await?;
    }
    Ok(Findings { omitted: omitted(&problems), problems, is_complete })
}

/// Renders the problems of a queue, with those of one of its groups or of all. Also returns whether the worst is critical.
pub async fn notes(
    state: &AppState,
    visitor: &Visitor,
    queue: &str,
    group: Option<&str>,
) -> PageResult<(Html, Option<bool>)> {
    let all = state.broker()?.problems();
    let is_complete = all.freshen(CHECK_WAIT).await;
    let per_kind = if group.is_some() { ALL_MAX } else { NAMED_MAX };
    let mut problems = all.list(ProblemFilter::Queue(visitor.caller.tenant, queue), per_kind).await?;
    problems.retain(|problem| group.is_none() || problem.group.is_none() || problem.group.as_deref() == group);
    if visitor.rights.sees_payloads {
        all.add_errors(&mut problems).await?;
    }
    let notes = html! {
        div #advice data-live {
            @if !is_complete { span data-soon {} }
            @for problem in &problems {
                p.note {
                    span class={ "state " (severity(problem).into_str()) } {
                        @if let Some(name) = problem.group.as_deref().filter(|_| group.is_none()) { (group_name(name)) ": " }
                        (problem.found)
                    }
                    " " span { (remedy(problem)) }
                }
            }
        }
    };
    Ok((notes, problems.iter().map(|problem| problem.is_critical).max()))
}

fn remedy(problem: &Problem) -> Html {
    html! { (problem.remedy) @if !problem.command.is_empty() { " " code.command { (problem.command) } } }
}

/// Hashes arbitrary names into a stable string that is safe to use in the HTML id of a row.
pub fn row_id(names: &[&str]) -> String {
    format!("{:x}", xxhash_rust::xxh3::xxh3_64(names.join("\0").as_bytes()))
}

/// The group whose chart belongs to a problem.
fn charted(problem: &Problem) -> Option<Subject> {
    let queue = problem.queue.clone().filter(|_| problem.known_kind() == Some(Kind::GroupLagging))?;
    Some(Subject { queue, group: Some(problem.group.clone()?) })
}

pub async fn list(state: &AppState, visitor: &Visitor, problems: &[Problem]) -> PageResult<Html> {
    let (console, tenant) = (state.broker()?.console(), visitor.caller.tenant);
    let subjects: Vec<Subject> = problems.iter().filter_map(charted).take(CHARTS_MAX).collect();
    let trends = console.trends(Some((tenant, subjects.clone())), RECENT).await?;
    let letters = console.new_letters(tenant).await?;
    let details = |problem: &Problem| {
        let (Some(trends), Some(letters)) = (&trends, &letters) else {
            return (html! { span data-soon {} }, html! { span.spark {} });
        };
        let letters = letters.iter().find(|new| Some(&new.queue) == problem.queue.as_ref());
        if let Some(nth) = charted(problem).and_then(|own| subjects.iter().position(|subject| *subject == own)) {
            let minutes: Vec<TrendPoint> =
                trends.points.iter().filter(|point| point.subject == nth as i64).copied().collect();
            return lag_details(problem, &minutes, letters.filter(|_| visitor.rights.sees_payloads));
        }
        match letters.filter(|_| problem.known_kind() == Some(Kind::DeadLetters)) {
            Some(letters) => letter_details(visitor, problem, letters),
            None => (html! {}, html! { span.spark {} }),
        }
    };
    Ok(html! { ol.needs #needs data-live { @for problem in problems { (row(problem, details(problem))) } } })
}

fn lag_details(problem: &Problem, minutes: &[TrendPoint], letters: Option<&NewLetters>) -> (Html, Html) {
    let cause = letters.zip(problem.group.as_ref()).and_then(|(new, group)| new.latest_errors.get(group));
    let lags: Vec<Option<f64>> = minutes.iter().map(|minute| minute.lag).collect();
    let begun = minutes.partition_point(|minute| Some(minute.at) < problem.since);
    (lagging::activity(minutes, cause), spark(&lags, Some((begun, severity(problem)))))
}

fn letter_details(visitor: &Visitor, problem: &Problem, new: &NewLetters) -> (Html, Html) {
    let commonest = new.causes.values().max_by_key(|(letters, _)| *letters).map_or("", |(_, error)| error.as_str());
    let begun = new.by_hour.iter().rposition(|letters| *letters == 0).map_or(0, |nth| nth + 1);
    let text = html! {
        @if new.causes.len() > 1 { "Most frequent of " (counted(new.causes.len() as i64, "error")) ": " } @else { "Error: " }
        (visitor.rights.payload(|| html! { code { (cause_text(commonest)) } }))
    };
    (text, spark(&new.by_hour.map(|letters| Some(letters as f64)), Some((begun, severity(problem)))))
}

fn row(problem: &Problem, (details, sparkline): (Html, Html)) -> Html {
    let (address, label) = destination(problem);
    let (amount, unit) = match problem.unit.strip_prefix("bytes ") {
        Some(unit) => (bytes(problem.amount), unit),
        None => (count(problem.amount), problem.unit.as_str()),
    };
    html! {
        li id={ (problem.kind) "-" (problem.id.simple().to_string()) } {
            (mark(severity(problem), if problem.is_critical { "Critical" } else { "Warning" }))
            div { h3 { (problem.title) } p { (problem.found) " " (details) } p { (remedy(problem)) } }
            (sparkline)
            div.n { @if !unit.is_empty() { b { (amount) } " " small { (unit) } } }
            div.n { @if let Some(since) = problem.since { (duration(seconds_since(since))) " " small { "since " (moment(since)) } } }
            a href=(address) { (label) }
        }
    }
}

/// The page on which an operator can act, and the label of the link to it.
fn destination(problem: &Problem) -> (String, &'static str) {
    match (problem.known_kind(), problem.queue.as_deref(), problem.group.as_deref()) {
        // The dead letters of SQS are pending messages of an ordinary queue.
        (Some(Kind::DeadLetters), Some(queue), _) if !problem.unit.ends_with("pending") => {
            (link("dead-letters", &[("queue", queue)]), "Replay or delete")
        }
        (Some(Kind::TestConsumer), Some(queue), _) => (link("test-queue", &[("name", queue)]), "Remove it"),
        (Some(Kind::LongJob), Some(queue), Some(group)) => {
            (link("jobs", &[("queue", queue), ("group", group), ("state", "running")]), "View jobs")
        }
        (Some(Kind::UnknownStatus), ..) => (link("dead-letters", &[]), "View dead letters"),
        (Some(Kind::DiskFilling | Kind::TenantFull), ..) => (link("queues", &[]), "View queues"),
        (_, Some(queue), Some(group)) => (link("group", &[("queue", queue), ("name", group)]), "View group"),
        (_, Some(queue), None) => (link("queue", &[("name", queue)]), "View queue"),
        _ => (link("brokers", &[]), "View brokers"),
    }
}
