//! What needs a person, since when and why, the worst first.

mod unknown_statuses;

use std::collections::BTreeMap;

use chrono::{DateTime, DurationRound, TimeDelta, Utc};
use maud::{Markup, html};

use super::dead_letters::cause_text;
use super::frame::{PageError, Visitor};
use super::graph::spark;
use super::history::{History, pushed, waited};
use super::text::{State, count, counted, duration, link, mark, moment, rate};
use crate::broker::admin::dead_letters::causes::{Cause, Hours, LetterChoice};
use crate::broker::admin::maintenance::Mode;
use crate::broker::console::doctor::vacuum::Blocker;
use crate::broker::console::{Groups, QueueOrder, RankedQueue};
use crate::broker::inspect::groups::GroupTotals;
use crate::http::state::AppState;
use crate::ids::QUEUE_MODE_GROUP;

/// Groups whose oldest unread message is older than this fall behind; much older, and it is bad.
const BEHIND_SECONDS: i64 = 60;
const FAR_BEHIND_SECONDS: i64 = 300;
/// Minutes whose traffic says why.
const LATELY: usize = 10;
/// Groups, and queues with dead letters, that are named; the others are counted.
pub const NAMED_MAX: usize = 8;
/// PostgreSQL answers the simplest question faster than this, unless it is in trouble.
const SLOW: TimeDelta = TimeDelta::milliseconds(100);
/// As many dead letters within an hour are bad.
const MANY_LETTERS: i64 = 100;

/// One thing that is wrong.
pub struct Need {
    /// Names its row.
    pub id: String,
    /// How bad.
    pub state: State,
    title: String,
    why: Markup,
    line: Markup,
    size: (String, String),
    since: Option<DateTime<Utc>>,
    leads_to: (String, &'static str),
}

/// A group as people call it.
pub fn group_name(group: &str) -> &str {
    if group == QUEUE_MODE_GROUP { "(default group)" } else { group }
}

/// Whether a group owes messages for longer than it takes to read them.
pub fn is_behind(group: &GroupTotals) -> bool {
    group.lag > 0 && group.lag_seconds >= BEHIND_SECONDS && group.has_consumed
}

/// How a group fares, with a word.
pub fn state_of(group: &GroupTotals) -> (State, &'static str) {
    match group {
        GroupTotals { stuck: 1.., .. } => (State::Bad, "has stuck partitions"),
        GroupTotals { has_consumed: false, lag, .. } if *lag > 0 => (State::Unknown, "has never consumed"),
        group if !is_behind(group) => (State::Ok, "keeping up"),
        GroupTotals { lag_seconds, .. } if *lag_seconds >= FAR_BEHIND_SECONDS => (State::Bad, "far behind"),
        _ => (State::Warn, "lagging"),
    }
}

/// Everything that needs somebody, and whether all was counted that might tell of more.
pub async fn find(state: &AppState, visitor: &Visitor) -> Result<(Vec<Need>, bool), PageError> {
    let (broker, tenant) = (state.broker()?, visitor.caller.tenant);
    let asked = Utc::now();
    broker.ping().await?;
    let answered_in = Utc::now() - asked;
    let groups = broker.console().groups(tenant).await?;
    let behind: Vec<&GroupTotals> = groups
        .iter()
        .flat_map(|all| all.late_by(BEHIND_SECONDS))
        .filter(|g| is_behind(g) && g.stuck == 0)
        .take(NAMED_MAX)
        .collect();
    let oldest = broker.console().queues(tenant, "", QueueOrder::Stalled, 0).await?;
    let causes = broker.console().causes(&LetterChoice { tenant, ..LetterChoice::default() }).await?;
    let is_whole = groups.is_some() && oldest.is_some() && causes.is_some();
    let (causes, oldest) = (causes.as_deref().unwrap_or_default(), oldest.unwrap_or_default());
    let mut queues: Vec<String> = behind.iter().map(|group| group.queue.clone()).collect();
    queues.sort_unstable();
    queues.dedup();
    let history = History::read(state, visitor, &queues).await?;
    let mut needs: Vec<Need> = behind.iter().map(|group| falls_behind(group, &history, causes)).collect();
    needs.extend(groups.iter().flat_map(|all| all.named("")).filter(|g| g.stuck > 0).take(NAMED_MAX).map(stuck));
    needs.extend(oldest.iter().filter_map(|queue| stalled(queue, groups.as_deref())).take(NAMED_MAX));
    needs.extend(growing_letters(causes));
    if visitor.rights.sees_cell {
        needs.extend(database(&history, answered_in));
        let blockers = broker.console().vacuum().look().await?;
        needs.extend(blockers.iter().filter(|one| one.is_problem()).take(NAMED_MAX).map(blocks_vacuum));
        needs.extend(paused(state, broker.maintenance().is_on(Mode::Pop)));
    }
    needs.extend(state.unknown_statuses.of(tenant).iter().map(unknown_statuses::need));
    needs.sort_by_key(|need| need.state);
    Ok((needs, is_whole))
}

fn falls_behind(group: &GroupTotals, history: &History, causes: &[Cause]) -> Need {
    let (queue, since) = (&group.queue, Utc::now() - TimeDelta::seconds(group.lag_seconds));
    let (state, _) = state_of(group);
    let sum = |value: fn(&crate::broker::console::QueueAtMinute) -> i64| history.sum(queue, LATELY, value);
    let asks = sum(|minute| minute.pop_messages + minute.pop_empty + minute.parked_sum);
    let (failed, acked, came) = (sum(|m| m.ack_failed), sum(|m| m.ack_success), sum(|m| m.push_messages));
    let per_second = |messages: i64| rate(messages as f64 / (LATELY * 60) as f64);
    let why = if !history.has_queues {
        html! { span data-soon { "Loading the queue's traffic statistics…" } }
    } else if asks == 0 {
        match history.last(queue, |minute| minute.pop_messages + minute.pop_empty + minute.parked_sum > 0) {
            Some(at) => html! { "No consumer has polled this queue since " (moment(at)) "." },
            None => html! { "No consumer has polled this queue in the last three hours." },
        }
    } else if failed * 10 >= failed + acked && failed > 0 {
        let place = (group.queue.clone(), group.group.clone());
        let cause = causes.iter().filter(|cause| cause.places.contains_key(&place)).max_by_key(|cause| cause.latest);
        let tenths = ((failed * 10) as f64 / (failed + acked) as f64).round().max(1.0);
        html! { "About " (tenths) " in 10 acks report a failure" @if let Some(cause) = cause { ": " code { (cause_text(&cause.text)) } } }
    } else if acked > came {
        html! { "Consumers are catching up: they acknowledge " (per_second(acked)) " messages/s while producers push " (per_second(came)) " messages/s." }
    } else {
        html! { "Producers push " (per_second(came)) " messages/s, and consumers acknowledge " (per_second(acked)) " messages/s." }
    };
    let values = if asks == 0 { history.points(queue, pushed) } else { history.points(queue, waited) };
    Need {
        id: format!("behind-{}", row_id(&[&group.queue, &group.group])),
        state,
        title: format!(
            "Consumer group {} {} on queue {queue}",
            group_name(&group.group),
            if state == State::Bad { "is far behind" } else { "is lagging" }
        ),
        why,
        line: spark(&values, Some((history.point_of(since), state))),
        size: (count(group.lag), "messages pending".to_owned()),
        since: Some(since),
        leads_to: (link("queue", &[("name", queue), ("group", &group.group)]), "View partitions"),
    }
}

/// A group with partitions that deliver the same message again and again.
fn stuck(group: &GroupTotals) -> Need {
    Need {
        id: format!("stuck-{}", row_id(&[&group.queue, &group.group])),
        state: State::Bad,
        title: format!("Consumer group {} has stuck partitions on queue {}", group_name(&group.group), group.queue),
        why: html! { "The same message is redelivered again and again, and blocks the messages after it. It may be crashing its consumer." },
        line: html! { span.spark {} },
        size: (count(group.stuck), "stuck".to_owned()),
        since: None,
        leads_to: (link("group", &[("queue", &group.queue), ("name", &group.group)]), "View partitions"),
    }
}

/// A queue that is paused, or whose messages wait while no group has ever finished one.
fn stalled(queue: &RankedQueue, groups: Option<&Groups>) -> Option<Need> {
    let (since, what, why) = match queue.paused_at {
        Some(at) => {
            (at, "is paused", "Consumers receive no messages until the queue is resumed. Pushes are still accepted.")
        }
        None if groups?.of(&queue.name).iter().any(|group| group.has_consumed || group.stuck > 0) => return None,
        None => {
            let at = queue.oldest_pending_at.filter(|at| (Utc::now() - *at).num_seconds() >= FAR_BEHIND_SECONDS)?;
            (at, "has no consumers", "No consumer group has ever acknowledged a message from this queue.")
        }
    };
    Some(Need {
        id: format!("stalled-{}", row_id(&[&queue.name])),
        state: State::Warn,
        title: format!("Queue {} {what}", queue.name),
        why: html! { (why) },
        line: html! { span.spark {} },
        size: (count(queue.pending), "messages pending".to_owned()),
        since: Some(since),
        leads_to: (link("queue", &[("name", &queue.name)]), "View queue"),
    })
}

/// Queues that got dead letters within the last hour.
fn growing_letters(causes: &[Cause]) -> Vec<Need> {
    let hour = TimeDelta::hours(1);
    let this_hour = Utc::now().duration_trunc(hour).unwrap_or_default();
    // By queue: how many in each hour, and the causes with how many each has lately.
    let mut queues: BTreeMap<&str, (Hours, BTreeMap<&str, i64>)> = BTreeMap::new();
    for cause in causes.iter().filter(|cause| cause.latest >= Utc::now() - hour) {
        for ((queue, _), hours) in &cause.places {
            let (sums, own) = queues.entry(queue).or_default();
            hours.iter().for_each(|(at, letters)| *sums.entry(*at).or_default() += letters);
            let lately: i64 = hours.range(this_hour - hour..).map(|(_, letters)| letters).sum();
            *own.entry(&cause.text).or_default() += lately;
        }
    }
    let mut needs: Vec<(i64, Need)> = Vec::new();
    for (queue, (hours, mut causes)) in queues {
        causes.retain(|_, lately| *lately > 0);
        let Some((commonest, _)) = causes.iter().max_by_key(|(_, lately)| **lately) else { continue };
        let by_hour: Vec<i64> = (0..24).rev().map(|nth| *hours.get(&(this_hour - hour * nth)).unwrap_or(&0)).collect();
        let lately: i64 = by_hour.iter().rev().take(2).sum();
        let state = if lately >= MANY_LETTERS { State::Bad } else { State::Warn };
        // Back to the last hour without any.
        let last = by_hour.iter().rposition(|letters| *letters > 0).unwrap_or(0);
        let begun = by_hour.iter().take(last).rposition(|letters| *letters == 0).map_or(0, |nth| nth + 1);
        let line: Vec<Option<f64>> = by_hour.iter().map(|letters| Some(*letters as f64)).collect();
        let need = Need {
            id: format!("letters-{}", row_id(&[queue])),
            state,
            title: format!("Queue {queue} has new dead letters"),
            why: html! {
                @if causes.len() > 1 { "Most frequent of " (counted(causes.len() as i64, "error")) ": " } @else { "Error: " }
                code { (cause_text(commonest)) }
            },
            line: spark(&line, Some((begun, state))),
            size: (count(lately), "in the last 2 hours".to_owned()),
            since: Some(this_hour - hour * (23 - i32::try_from(begun).unwrap_or(0))),
            leads_to: (link("dead-letters", &[("queue", queue)]), "Replay or delete"),
        };
        needs.push((lately, need));
    }
    needs.sort_by_key(|(lately, _)| std::cmp::Reverse(*lately));
    needs.into_iter().take(NAMED_MAX).map(|(_, need)| need).collect()
}

fn database(history: &History, answered_in: TimeDelta) -> Vec<Need> {
    let errors = history.total(|point| point.totals.db_errors as f64);
    let lately: f64 = errors.iter().rev().take(LATELY).flatten().sum();
    let points: Vec<Option<f64>> =
        errors.chunks(5).map(|five| five.iter().copied().flatten().reduce(f64::max)).collect();
    let mut needs = Vec::new();
    if lately > 0.0 {
        needs.push(Need {
            id: "database-errors".to_owned(),
            state: State::Warn,
            title: "Database queries are failing".to_owned(),
            why: html! { "See the broker logs for details. Each failed query was either retried or reported to the client as an error." },
            line: spark(&points, Some((points.len().saturating_sub(2), State::Warn))),
            size: (count(lately as i64), "errors in 10 min".to_owned()),
            since: None,
            leads_to: ("brokers".to_owned(), "View database"),
        });
    }
    if answered_in > SLOW {
        needs.push(Need {
            id: "database-slow".to_owned(),
            state: State::Warn,
            title: "PostgreSQL is responding slowly".to_owned(),
            why: html! { "A trivial test query was slow. The time shown includes waiting for a database connection." },
            line: html! { span.spark {} },
            size: (duration(answered_in.as_seconds_f64()), "response time".to_owned()),
            since: None,
            leads_to: ("brokers".to_owned(), "View database"),
        });
    }
    needs
}

fn blocks_vacuum(blocker: &Blocker) -> Need {
    Need {
        id: format!("vacuum-{}", row_id(&[&blocker.holder])),
        state: State::Warn,
        title: format!("Vacuum is held back by {}", blocker.holder),
        why: html! {
            "PostgreSQL cannot remove dead rows, so tables grow. Age: " (blocker.age()) ". " (blocker.instruction) " "
            code { (blocker.statement) }
        },
        line: html! { span.spark {} },
        size: (count(blocker.transactions), "transactions old".to_owned()),
        since: blocker.since,
        leads_to: ("brokers".to_owned(), "View database"),
    }
}

fn paused(state: &AppState, pops_are: bool) -> Vec<Need> {
    let spool = state.spool.figures();
    let need = |id: &str, title: &str, why: &str, size: (String, String)| Need {
        id: id.to_owned(),
        state: State::Warn,
        title: title.to_owned(),
        why: html! { (why) },
        line: html! { span.spark {} },
        size,
        since: None,
        leads_to: ("brokers".to_owned(), "View brokers"),
    };
    let mut needs = Vec::new();
    if pops_are {
        let why = "Pop maintenance is on, so consumers receive no messages from any queue.";
        needs.push(need("pops-paused", "Message delivery is paused", why, ("–".to_owned(), String::new())));
    }
    if spool.failed_files > 0 {
        let why = "They were not stored: their queue was deleted, PostgreSQL rejected them, or the disk damaged them. \
                   They are in the failed/ directory of the spool.";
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
        needs.push(need("spooled", "Pushed messages are buffered on disk", why, size));
    }
    needs
}

/// An id for a row that is about something with a name.
pub fn row_id(names: &[&str]) -> String {
    format!("{:x}", xxhash_rust::xxh3::xxh3_64(names.join("\0").as_bytes()))
}

/// The list.
pub fn list(needs: &[Need]) -> Markup {
    html! {
        ol.needs #needs data-live {
            @for need in needs {
                li id=(need.id) {
                    (mark(need.state, if need.state == State::Bad { "Critical" } else { "Warning" }))
                    div { h3 { (need.title) } p { (need.why) } }
                    (need.line)
                    div.n { b { (need.size.0) } " " small { (need.size.1) } }
                    div.n {
                        @if let Some(since) = need.since {
                            (duration((Utc::now() - since).as_seconds_f64())) " " small { "since " (moment(since)) }
                        }
                    }
                    a href=(need.leads_to.0) { (need.leads_to.1) }
                }
            }
        }
    }
}
