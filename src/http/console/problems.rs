//! Finds the problems that the overview page lists, such as lagging consumer groups and new dead letters.

mod consumers;
mod lagging;
mod storage;
mod unknown_statuses;

use chrono::{DateTime, TimeDelta, Utc};
use maud::{Markup, html};

use super::cause::cause_text;
use super::frame::{PageResult, Visitor};
use super::graph::spark;
use super::history::History;
use super::text::{State, count, counted, duration, link, mark, moment};
use super::trends::RECENT;
use crate::broker::admin::maintenance::Mode;
use crate::broker::console::doctor::vacuum::Blocker;
use crate::broker::console::new_letters::NewLetters;
use crate::broker::console::trends::{Subject, TrendPoint};
use crate::broker::console::{Groups, QUEUES_MAX, QueueOrder, RankedQueue};
use crate::broker::inspect::groups::GroupTotals;
use crate::http::state::AppState;
use crate::ids::QUEUE_MODE_GROUP;

/// The consumer group with which the console receives test messages. Retention ignores this group's cursors, and its
/// SQL repeats this name.
pub const TEST_GROUP: &str = "__console_test__";
/// A consumer group counts as lagging once its oldest unconsumed message has been deliverable for this long.
const BEHIND_SECONDS: i64 = 60;
const FAR_BEHIND_SECONDS: i64 = 300;
/// The overview page warns about database errors that occurred within this many minutes.
const ERROR_MINUTES: usize = 10;
/// The overview page lists at most this many problems of each kind, and only counts the rest.
pub const NAMED_MAX: usize = 8;
/// PostgreSQL is reported as slow if a trivial query takes longer than this.
const SLOW: TimeDelta = TimeDelta::milliseconds(100);
/// The number of new dead letters per hour at which a queue's warning on the overview page becomes critical.
const MANY_LETTERS: i64 = 100;

/// A problem that needs an operator's attention.
pub struct Problem {
    /// The HTML id of the problem's row. `console.js` uses it to match old and new rows when it refreshes the page.
    pub id: String,
    pub state: State,
    title: String,
    why: Markup,
    sparkline: Markup,
    size: (String, String),
    since: Option<DateTime<Utc>>,
    link: (String, &'static str),
}

/// The problems, such as lagging consumer groups, that the health checks for the overview page have found.
#[derive(Default)]
pub struct Findings {
    /// The problems, most severe first.
    pub problems: Vec<Problem>,
    /// The number of further problems that were left out of `problems` to keep the list short.
    pub omitted: usize,
    /// True if a query hit its row limit, so that there may be more problems than were counted.
    pub is_cut: bool,
    /// False while some of the queries that detect problems are still running.
    pub is_complete: bool,
}

/// The number of problems, as both the navigation and the overview's heading show it.
#[derive(Clone, Copy)]
pub struct ProblemCount {
    pub number: usize,
    /// Whether there may be more problems, because a query was cut short or is still running.
    pub is_lower_bound: bool,
    pub worst: Option<State>,
}

impl Findings {
    pub fn count(&self) -> ProblemCount {
        ProblemCount {
            number: self.problems.len() + self.omitted,
            is_lower_bound: self.is_cut || !self.is_complete,
            worst: self.problems.iter().map(|problem| problem.state).min(),
        }
    }

    /// Returns the first [`NAMED_MAX`] items, and adds the number of remaining items to `self.omitted`.
    fn first<T>(&mut self, mut items: impl Iterator<Item = T>) -> Vec<T> {
        let first = items.by_ref().take(NAMED_MAX).collect();
        self.omitted += items.count();
        first
    }
}

/// The display name of a consumer group.
pub fn group_name(group: &str) -> &str {
    match group {
        QUEUE_MODE_GROUP => "(default group)",
        TEST_GROUP => "(test consumer)",
        other => other,
    }
}

/// Seconds for which the group's oldest pending message has waited, not counting the queue's configured delivery delay.
fn overdue(group: &GroupTotals) -> i64 {
    if group.lag > 0 { group.lag_seconds - i64::from(group.delay_seconds) } else { 0 }
}

/// When the group began to lag. This is never before the group was created, even if its backlog is older.
fn lagging_since(group: &GroupTotals) -> DateTime<Utc> {
    let available = Utc::now() - TimeDelta::seconds(overdue(group));
    group.registered_at.map_or(available, |registered| registered.max(available))
}

/// Whether a consumer group lags enough to report. The threshold is higher until the group first consumes a message.
pub fn is_behind(group: &GroupTotals) -> bool {
    let is_intended = group.group == TEST_GROUP || group.is_group_paused || group.is_limited();
    !is_intended && overdue(group) >= if group.has_consumed { BEHIND_SECONDS } else { FAR_BEHIND_SECONDS }
}

/// The health state of a consumer group, and its label.
pub fn state_of(group: &GroupTotals) -> (State, &'static str) {
    match group {
        group if group.group == TEST_GROUP => (State::Unknown, "for testing"),
        GroupTotals { is_group_paused: true, .. } => (State::Unknown, "group paused"),
        GroupTotals { stuck: 1.., is_ordered: false, .. } => (State::Bad, "has stuck messages"),
        GroupTotals { stuck: 1.., .. } => (State::Bad, "has stuck partitions"),
        group if group.is_limited() => (State::Ok, "limited"),
        GroupTotals { has_consumed: false, lag: 1.., .. } => {
            (if is_behind(group) { State::Warn } else { State::Unknown }, "has not consumed yet")
        }
        group if !is_behind(group) => (State::Ok, "keeping up"),
        group if overdue(group) >= FAR_BEHIND_SECONDS => (State::Bad, "far behind"),
        _ => (State::Warn, "lagging"),
    }
}

/// Runs the health checks for the overview page on the tenant's queues and consumer groups. The database and the spool
/// are checked only for users who may see broker-wide statistics.
pub async fn find(state: &AppState, visitor: &Visitor) -> PageResult<Findings> {
    let (broker, tenant) = (state.broker()?, visitor.caller.tenant);
    let ping_start = Utc::now();
    broker.ping().await?;
    let ping_time = Utc::now() - ping_start;
    let groups = broker.console().groups(tenant).await?;
    let oldest = broker.console().queues(tenant, "", QueueOrder::Stalled, 0).await?;
    let letters = broker.console().new_letters(tenant).await?;
    let mut found =
        Findings { is_complete: groups.is_some() && oldest.is_some() && letters.is_some(), ..Findings::default() };
    let (letters, oldest) = (letters.unwrap_or_default(), oldest.unwrap_or_default());
    let late = || groups.iter().flat_map(|all| all.lagging_by(BEHIND_SECONDS));
    let behind = found.first(late().filter(|group| is_behind(group) && group.stuck == 0));
    let subject = |group: &&GroupTotals| Subject { queue: group.queue.clone(), group: Some(group.group.clone()) };
    let trends = broker.console().trends(Some((tenant, behind.iter().map(subject).collect())), RECENT).await?;
    let pops_are_paused = broker.maintenance().is_on(Mode::Pop);
    let mut needs = Vec::new();
    for (nth, group) in (0..).zip(behind) {
        let minutes: Option<Vec<TrendPoint>> =
            trends.as_ref().map(|trends| trends.points.iter().filter(|point| point.subject == nth).copied().collect());
        needs.push(lagging_group(group, minutes.as_deref(), &letters, pops_are_paused));
    }
    let all = groups.iter().flat_map(|all| all.named(""));
    needs.extend(
        found
            .first(all.filter(|group| group.stuck > 0 && group.group != TEST_GROUP && !group.is_group_paused))
            .into_iter()
            .map(stuck),
    );
    needs.extend(found.first(groups.iter().flat_map(|all| all.all()).flat_map(consumers::problems)));
    let forgotten_before = Utc::now() - TimeDelta::seconds(FAR_BEHIND_SECONDS);
    let tests = late().filter(|group| group.group == TEST_GROUP && lagging_since(group) <= forgotten_before);
    needs.extend(found.first(tests).into_iter().map(forgotten_test));
    needs.extend(found.first(oldest.iter().filter_map(|queue| stalled(queue, groups.as_deref()))));
    found.is_cut = oldest.get(QUEUES_MAX - 1).is_some_and(|last| stalled(last, groups.as_deref()).is_some());
    needs.extend(found.first(letters.iter()).into_iter().map(growing_letters));
    let growing = broker.console().growing(tenant).await?;
    found.is_complete &= growing.is_some();
    needs.extend(found.first(growing.as_deref().unwrap_or_default().iter()).into_iter().map(storage::growing));
    if visitor.rights.sees_cell {
        needs.extend(broker.limits().disk().space().and_then(storage::disk));
        needs.extend(database(&History::read(state, visitor, &[]).await?, ping_time));
        let blockers = broker.console().vacuum().query_blockers().await?;
        needs.extend(found.first(blockers.iter().filter(|one| one.is_problem())).into_iter().map(blocks_vacuum));
        needs.extend(paused(state, pops_are_paused));
    }
    needs.extend(state.unknown_statuses.of(tenant).iter().map(unknown_statuses::problem));
    needs.sort_by_key(|need| need.state);
    Ok(Findings { problems: needs, ..found })
}

/// Builds the overview entry for a lagging group. `minutes` holds its per-minute statistics, or `None` while they load.
fn lagging_group(
    group: &GroupTotals,
    minutes: Option<&[TrendPoint]>,
    letters: &[NewLetters],
    pops_are_paused: bool,
) -> Problem {
    let (queue, since) = (&group.queue, lagging_since(group));
    let (state, _) = state_of(group);
    let cause = letters.iter().find(|new| new.queue == *queue).and_then(|new| new.latest_errors.get(&group.group));
    let why = match minutes {
        _ if pops_are_paused => html! { "Pop maintenance is on, so the group receives no messages." },
        Some(minutes) => lagging::explain(group, minutes, cause),
        None => html! { span data-soon { "Loading the group's statistics…" } },
    };
    let minutes = minutes.unwrap_or_default();
    let lags: Vec<Option<f64>> = minutes.iter().map(|minute| minute.lag).collect();
    Problem {
        id: format!("behind-{}", row_id(&[&group.queue, &group.group])),
        state,
        title: format!(
            "Consumer group {} {} on queue {queue}",
            group_name(&group.group),
            if state == State::Bad { "is far behind" } else { "is lagging" }
        ),
        why,
        sparkline: spark(&lags, Some((minutes.partition_point(|minute| minute.at < since), state))),
        size: pending(group.lag),
        since: Some(since),
        link: (link("group", &[("queue", queue), ("name", &group.group)]), "View group"),
    }
}

fn pending(messages: i64) -> (String, String) {
    (count(messages), if messages == 1 { "message pending" } else { "messages pending" }.to_owned())
}

fn forgotten_test(group: &GroupTotals) -> Problem {
    Problem {
        id: format!("test-{}", row_id(&[&group.queue])),
        state: State::Warn,
        title: format!("The test consumer is still registered on queue {}", group.queue),
        why: html! { "Messages that the console's test consumer has not acknowledged count toward the queue's backlog." },
        sparkline: html! { span.spark {} },
        size: pending(group.lag),
        since: Some(lagging_since(group)),
        link: (link("test-queue", &[("name", &group.queue)]), "Remove it"),
    }
}

/// Describes a consumer group whose partitions redeliver the same message again and again.
fn stuck(group: &GroupTotals) -> Problem {
    Problem {
        id: format!("stuck-{}", row_id(&[&group.queue, &group.group])),
        state: State::Bad,
        title: format!("Consumer group {} {} on queue {}", group_name(&group.group), state_of(group).1, group.queue),
        why: html! { "The same message is redelivered again and again" @if group.is_ordered { ", and blocks the messages after it" } ". Its consumer may need longer than the lease time, crash, or keep asking for a retry." },
        sparkline: html! { span.spark {} },
        size: (
            format!("{}{}", if group.is_ordered { "" } else { "at least " }, count(group.stuck)),
            "stuck".to_owned(),
        ),
        since: None,
        link: (link("group", &[("queue", &group.queue), ("name", &group.group)]), "View partitions"),
    }
}

/// Reports a problem if the queue is paused, or if it has old pending messages and no consumer group.
fn stalled(queue: &RankedQueue, groups: Option<&Groups>) -> Option<Problem> {
    let (since, what, why) = match queue.paused_at {
        Some(at) => {
            (at, "is paused", "Consumers receive no messages until the queue is resumed. Pushes are still accepted.")
        }
        None if !groups?.of(&queue.name).is_empty() => return None,
        None => {
            let at = queue.oldest_pending_at? + TimeDelta::seconds(queue.delay_seconds.into());
            if (Utc::now() - at).num_seconds() < FAR_BEHIND_SECONDS {
                return None;
            }
            (at, "has no consumers", "No consumer group is registered on this queue.")
        }
    };
    Some(Problem {
        id: format!("stalled-{}", row_id(&[&queue.name])),
        state: State::Warn,
        title: format!("Queue {} {what}", queue.name),
        why: html! { (why) },
        sparkline: html! { span.spark {} },
        size: pending(queue.pending),
        since: Some(since),
        link: (link("queue", &[("name", &queue.name)]), "View queue"),
    })
}

fn growing_letters(new: &NewLetters) -> Problem {
    let state = if new.letters >= MANY_LETTERS { State::Bad } else { State::Warn };
    let commonest = new.causes.values().max_by_key(|(letters, _)| *letters).map_or("", |(_, error)| error.as_str());
    let begun = new.by_hour.iter().rposition(|letters| *letters == 0).map_or(0, |nth| nth + 1);
    Problem {
        id: format!("letters-{}", row_id(&[&new.queue])),
        state,
        title: format!("Queue {} has new dead letters", new.queue),
        why: html! {
            @if new.causes.len() > 1 { "Most frequent of " (counted(new.causes.len() as i64, "error")) ": " } @else { "Error: " }
            code { (cause_text(commonest)) }
        },
        sparkline: spark(&new.by_hour.map(|letters| Some(letters as f64)), Some((begun, state))),
        size: (
            format!("{}{}", if new.is_truncated { "at least " } else { "" }, count(new.letters)),
            "in the last hour".to_owned(),
        ),
        since: new.since,
        link: (link("dead-letters", &[("queue", &new.queue)]), "Replay or delete"),
    }
}

fn database(history: &History, ping_time: TimeDelta) -> Vec<Problem> {
    let errors = history.total(|point| point.totals.db_errors as f64);
    let recent_errors: f64 = errors.iter().rev().take(ERROR_MINUTES).flatten().sum();
    let mut needs = Vec::new();
    if recent_errors > 0.0 {
        needs.push(Problem {
            id: "database-errors".to_owned(),
            state: State::Warn,
            title: "Database queries are failing".to_owned(),
            why: html! { "See the broker logs for details. Each failed query was either retried or reported to the client as an error." },
            sparkline: spark(&errors, Some((errors.len().saturating_sub(ERROR_MINUTES), State::Warn))),
            size: (count(recent_errors as i64), "errors in 10 min".to_owned()),
            since: None,
            link: ("brokers".to_owned(), "View database"),
        });
    }
    if ping_time > SLOW {
        needs.push(Problem {
            id: "database-slow".to_owned(),
            state: State::Warn,
            title: "PostgreSQL is responding slowly".to_owned(),
            why: html! { "A trivial test query was slow. The time shown includes waiting for a database connection." },
            sparkline: html! { span.spark {} },
            size: (duration(ping_time.as_seconds_f64()), "response time".to_owned()),
            since: None,
            link: ("brokers".to_owned(), "View database"),
        });
    }
    needs
}

fn blocks_vacuum(blocker: &Blocker) -> Problem {
    Problem {
        id: format!("vacuum-{}", row_id(&[&blocker.holder])),
        state: State::Warn,
        title: format!("Vacuum is held back by {}", blocker.holder),
        why: html! {
            "PostgreSQL cannot remove dead rows, so tables grow. Age of the blocker: " (blocker.age()) ". " (blocker.instruction) " "
            code { (blocker.statement) }
        },
        sparkline: html! { span.spark {} },
        size: (count(blocker.transactions), "transactions old".to_owned()),
        since: blocker.since,
        link: ("brokers".to_owned(), "View database"),
    }
}

fn paused(state: &AppState, pops_are_paused: bool) -> Vec<Problem> {
    let spool = state.spool.stats();
    let need = |id: &str, title: &str, why: &str, size: (String, String)| Problem {
        id: id.to_owned(),
        state: State::Warn,
        title: title.to_owned(),
        why: html! { (why) },
        sparkline: html! { span.spark {} },
        size,
        since: None,
        link: ("brokers".to_owned(), "View brokers"),
    };
    let mut needs = Vec::new();
    if pops_are_paused {
        let why = "Pop maintenance is on, so consumers receive no messages from any queue.";
        needs.push(need("pops-paused", "Message delivery is paused", why, ("–".to_owned(), String::new())));
    }
    if spool.failed_files > 0 {
        let why = "Some messages that were buffered on disk could not be written to PostgreSQL, because their \
                   queue was deleted, PostgreSQL rejected them, or their file was corrupt. \
                   They are in the failed/ folder of the broker's spool directory.";
        let size = (count(i64::try_from(spool.failed_files).unwrap_or(i64::MAX)), "files on this broker".to_owned());
        needs.push(need("quarantined", "Messages are quarantined", why, size));
    }
    if state.spool.maintenance() || spool.pending > 0 {
        let why = if state.spool.maintenance() {
            "The broker buffers new messages on disk until you turn push maintenance off."
        } else {
            "The broker is writing the buffered messages to PostgreSQL in their original order."
        };
        let size = (count(i64::try_from(spool.pending).unwrap_or(i64::MAX)), "on this broker".to_owned());
        let title = if spool.pending > 0 { "Pushed messages are buffered on disk" } else { "Push maintenance is on" };
        needs.push(need("spooled", title, why, size));
    }
    needs
}

/// Hashes arbitrary names into a stable string that is safe to use in the HTML id of a row.
pub fn row_id(names: &[&str]) -> String {
    format!("{:x}", xxhash_rust::xxh3::xxh3_64(names.join("\0").as_bytes()))
}

pub fn list(needs: &[Problem]) -> Markup {
    html! {
        ol.needs #needs data-live {
            @for need in needs {
                li id=(need.id) {
                    (mark(need.state, if need.state == State::Bad { "Critical" } else { "Warning" }))
                    div { h3 { (need.title) } p { (need.why) } }
                    (need.sparkline)
                    div.n { b { (need.size.0) } " " small { (need.size.1) } }
                    div.n {
                        @if let Some(since) = need.since {
                            (duration((Utc::now() - since).as_seconds_f64())) " " small { "since " (moment(since)) }
                        }
                    }
                    a href=(need.link.0) { (need.link.1) }
                }
            }
        }
    }
}
