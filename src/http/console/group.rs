//! The page `/console/group`: the lag and leases of one consumer group on one queue, and the form that previews and
//! runs a seek.

mod seek;

use chrono::{DateTime, Datelike, DurationRound, FixedOffset, TimeDelta, Utc};
use maud::{Html, html};

use super::delete_button::Deletion;
use super::forms::{outcome, required, submitted};
use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::group_jobs;
use super::page::{Page, not_found};
use super::problems::{self, group_name, state_of};
use super::queue::{partition_table, wait_notes};
use super::switches;
use super::text::{LAG_MEANING, State as Health, count, duration, known, link, moment, search_box};
use super::trends::Trend;
use crate::broker::admin::groups::{PartitionSwitch, SeekTo, Switched, Unread};
use crate::broker::admin::queues::QueueSwitch;
use crate::broker::catalog::queues::Queue;
use crate::broker::reports::console::trends::Subject;
use crate::broker::reports::inspect::groups::{GroupTotals, PartitionStates};
use crate::broker::reports::jobs::JobState;
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::body::CommandBody;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;
use crate::input::time::{Context, parse_in};
use seek::{plan, seek, seek_form};

pub const ROUTES: &[Route] = &[
    route!(get "/console/group" ReadOnly Tenant "Show a consumer group" => show).page(),
    route!(post "/console/seek" ReadWrite Tenant "Seek a consumer group" => seek).page(),
    route!(post "/console/switch-group" ReadWrite Tenant "Pause or resume a consumer group" => switch).page(),
    route!(post "/console/switch-partition" ReadWrite Tenant "Pause or resume a partition" => switch_partition).page(),
    route!(post "/console/change-jobs" ReadWrite Tenant "Retry or dead-letter jobs" => change_jobs).page(),
];

const PARTITIONS_MAX: i64 = 50;

/// The state of the page, read from the query string or a submitted form.
struct Selection {
    queue: String,
    group: String,
    text: String,
    /// The time range of the charts.
    range: String,
    /// The partition to which the seek is limited. If it is empty, the seek covers all partitions.
    partition: String,
    goal: String,
    at: String,
    zone: i64,
    offset: Option<i64>,
    /// Whether the user has asked to skip the unread messages before the position.
    skips: bool,
    /// Where the lists of retrying, running and waiting jobs start.
    retrying: Option<String>,
    running: Option<String>,
    waiting: Option<String>,
}

impl Selection {
    fn read(query: &Query) -> ApiResult<Selection> {
        let name = |key: &str| Ok::<_, ApiError>(query.name(key)?.unwrap_or_default().to_owned());
        let selection = Selection {
            queue: name("queue")?,
            group: name("name")?,
            text: name("text")?,
            range: name("range")?,
            partition: name("partition")?,
            goal: name("to")?,
            at: name("at")?,
            retrying: query.text("retrying").map(str::to_owned),
            running: query.text("running").map(str::to_owned),
            waiting: query.text("waiting").map(str::to_owned),
            offset: query.integer("offset").unwrap_or_default().filter(|offset| *offset >= 0),
            skips: query.boolean("skip")?.unwrap_or(false),
            zone: query.integer("zone").unwrap_or_default().unwrap_or(0).clamp(-1_440, 1_440),
        };
        if selection.queue.is_empty() || selection.group.is_empty() {
            return Err(ApiError::BadRequest(
                "The URL must name a queue and a consumer group: ?queue=…&name=…".to_owned(),
            ));
        }
        Ok(selection)
    }

    /// Returns the position to which the user wants to move the group's cursors, or `None` if the form is incomplete.
    fn to(&self) -> Option<SeekTo> {
        // Round down to the minute, so that repeated previews run the same query and can use its cached result.
        let now = Utc::now().duration_trunc(TimeDelta::minutes(1)).ok()?;
        let ago = |hours: i64| Some(SeekTo::Timestamp(now - TimeDelta::hours(hours)));
        match self.goal.as_str() {
            "1h" => ago(1),
            "24h" => ago(24),
            "start" => Some(SeekTo::Timestamp(DateTime::UNIX_EPOCH)),
            "end" => Some(SeekTo::End),
            "time" => parse_local_time(&self.at, self.zone).map(SeekTo::Timestamp),
            "offset" => self.offset.map(|offset| SeekTo::Offset(offset.into())),
            _ => None,
        }
    }

    fn unread(&self, to: SeekTo) -> Unread {
        if self.skips || to == SeekTo::End { Unread::Skip } else { Unread::Keep }
    }

    fn partition(&self) -> Option<&str> {
        Some(self.partition.as_str()).filter(|name| !name.is_empty())
    }
}

/// Parses the value of a `datetime-local` input. `zone` is the number of minutes by which the browser's time zone is
/// behind UTC.
pub fn parse_local_time(text: &str, zone: i64) -> Option<DateTime<Utc>> {
    let zone = FixedOffset::west_opt(i32::try_from(zone).ok()?.checked_mul(60)?)?;
    let at = parse_in(text, Context { zone, ..Context::default() }).ok()?;
    (1970..10_000).contains(&at.year()).then_some(at)
}

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let selection = Selection::read(&query)?;
    page(&state, &visitor, &selection, html! {}).await
}

pub async fn switch(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let form = submitted(&body)?;
    let selection = Selection::read(&form)?;
    let (is_paused, done) = match required(&form, "act")? {
        "pause" => (true, "The consumer group is paused."),
        "resume" => (false, "The consumer group was resumed."),
        _ => return Err(ApiError::BadRequest("The parameter act must be pause or resume.".to_owned()).into()),
    };
    let (broker, switch) = (state.broker()?, QueueSwitch::GroupPaused(selection.group.clone(), is_paused));
    let notice = if broker.queue_admin().switch(visitor.caller.queue(&selection.queue), switch).await? {
        outcome(Health::Ok, &html! { (done) })
    } else {
        outcome(Health::Bad, &html! { "Nothing was changed, because this queue has no such consumer group." })
    };
    broker.console().forget();
    page(&state, &visitor, &selection, notice).await
}

pub async fn switch_partition(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let form = submitted(&body)?;
    let selection = Selection::read(&form)?;
    let (partition, switch, done) = match (form.name("pause")?, form.name("resume")?) {
        (Some(partition), None) => (partition, PartitionSwitch::Pause(None), " is paused for this consumer group."),
        (None, Some(partition)) => (partition, PartitionSwitch::Resume, " was resumed."),
        _ => return Err(ApiError::BadRequest("Either pause or resume must name a partition.".to_owned()).into()),
    };
    let (broker, queue) = (state.broker()?, visitor.caller.queue(&selection.queue));
    let notice = match broker.group_admin().switch_partition(&selection.group, queue, partition, switch, true).await? {
        Switched::Done(_) => outcome(Health::Ok, &html! { "Partition " (partition) (done) }),
        Switched::Created(_) => outcome(
            Health::Warn,
            &html! { "Partition " (partition) (done) " The partition is new: the queue has no messages for it yet. If you expected some, check its name." },
        ),
        Switched::NoGroup => {
            outcome(Health::Bad, &html! { "Nothing was changed, because this queue has no such consumer group." })
        }
        Switched::NoPartition => {
            outcome(Health::Bad, &html! { "Nothing was changed, because this queue has no such partition." })
        }
    };
    broker.console().forget();
    page(&state, &visitor, &selection, notice).await
}

pub async fn change_jobs(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let form = submitted(&body)?;
    let selection = Selection::read(&form)?;
    let notice = group_jobs::apply(&state, &visitor, &form).await?;
    page(&state, &visitor, &selection, notice).await
}

pub async fn group_not_found(state: &AppState, visitor: &Visitor, queue: &str, group: &str) -> PageResult {
    not_found(state, visitor, Tab::Groups, &format!("Consumer group {} not found on queue {queue}", group_name(group)))
        .await
}

async fn page(state: &AppState, visitor: &Visitor, selection: &Selection, notice: Html) -> PageResult {
    let (broker, caller) = (state.broker()?, visitor.caller);
    let (name, group) = (selection.queue.as_str(), selection.group.as_str());
    let Some(queue) = broker.console().queue(caller.queue(name)).await? else {
        return not_found(state, visitor, Tab::Groups, &format!("Queue {name} not found")).await;
    };
    if !broker.group_admin().exists(group, caller.queue(name)).await? {
        return group_not_found(state, visitor, name, group).await;
    }
    let groups = broker.console().groups(caller.tenant).await?;
    let totals = groups.iter().flat_map(|all| all.of(name)).find(|one| one.group == group);
    let (health, status_text) = totals
        .map_or((Health::Unknown, if groups.is_some() { "has not consumed yet" } else { "loading status" }), state_of);
    let is_paused = queue.paused_groups.iter().any(|paused| paused == group);
    let subject = Subject { queue: name.to_owned(), group: Some(group.to_owned()) };
    let trend = Trend::read(state, visitor, Some(subject), &selection.range).await?;
    let (notes, _) = problems::notes(state, visitor, name, Some(group)).await?;
    let (retrying, running) = tokio::join!(
        group_jobs::section(state, visitor, &queue, group, JobState::Retrying, selection.retrying.as_deref()),
        group_jobs::section(state, visitor, &queue, group, JobState::Running, selection.running.as_deref()),
    );
    let (retrying, running) = (retrying?, running?);
    let waiting = if totals.is_some_and(|group| group.waiting_jobs > 0) {
        group_jobs::section(state, visitor, &queue, group, JobState::Waiting, selection.waiting.as_deref()).await?
    } else {
        // A live update can only fill an element that the page already has.
        html! { section.table.jobs #waiting data-live {} }
    };
    let may_pause = visitor.rights.may("switch-partition");
    let body = html! {
        (notice)
        (facts(&queue, totals))
        (notes)
        (wait_notes(totals.as_slice(), false))
        (trend.charts())
        (retrying)
        (running)
        (waiting)
        form.split #selection data-state method="get" action="group" {
            input type="hidden" name="queue" value=(name);
            input type="hidden" name="name" value=(group);
            section.table.first {
                div.bar {
                    h2 { "Partitions and leases" }
                    span.find.end { (search_box(&selection.text, "Filter partitions")) }
                }
                (partition_table(state, &queue, group, &selection.text, PARTITIONS_MAX, may_pause).await?)
            }
            aside.panel #act { (seek_form(selection)) div #plan data-live { (plan(state, visitor, selection).await?) } }
        }
        // The Seek button submits this hidden form, which holds exactly the previewed position. Because the form is
        // separate, pressing Enter in a filter field does not run the seek.
        form #planned hidden {}
        @if may_pause { (switches::of_partitions(name, group, &selection.text)) }
        (switches::of_group(name, group, is_paused, visitor))
        (Deletion { queue: name, group: Some(group) }.button(visitor))
    };
    let head = html! {
        h1 { a href="groups" { "Consumer groups" } " " span.dim { "/" } " " (group_name(group)) }
        span class={ "state " (health.into_str()) } { (status_text) }
        span { "on queue " a href=(link("queue", &[("name", name), ("group", group)])) { (name) } }
    };
    // A form on a message's page also leads here.
    let Selection { text, range, partition, .. } = selection;
    let address = link(
        "group",
        &[
            ("queue", name),
            ("name", group),
            ("text", text.as_str()),
            ("range", range.as_str()),
            ("partition", partition.as_str()),
        ],
    );
    Page::new(Tab::Groups, format!("{} on queue {name}", group_name(group)), body)
        .with_heading(head)
        .with_address(address)
        .show(state, visitor)
        .await
}

fn facts(queue: &Queue, totals: Option<&GroupTotals>) -> Html {
    let (slots, per_second) = (queue.options.max_concurrency_per_partition, queue.options.max_rate_per_partition.0);
    html! {
        dl.facts #facts data-live {
            div { dt { "Pending" } dd { (known(totals.map(|group| group.lag), count)) } }
            div { dt title=(LAG_MEANING) { "Lag" } dd { (known(totals.map(|group| group.lag_seconds as f64), duration)) } }
            div { dt { "Lagging partitions" } dd { (known(totals, |group| format!("{} of {}", count(group.lagging), count(group.cursors)))) } }
            div { dt { "Partitions by state" } dd #states { (known(totals, |group| states(group.partitions))) } }
            div { dt { "Running" } dd { (known(totals.map(|group| group.running), count)) } }
            @if let Some(age) = totals.map(|group| group.age_seconds).filter(|age| *age > 0) {
                div { dt { "Counted" } dd { (duration(age as f64)) " ago" } }
            }
            div { dt { "Waiting consumers" } dd { (known(totals.map(|group| group.consumers.waiting), count)) } }
            div { dt { "Holding leases" } dd { (known(totals.map(|group| group.holders), count)) } }
            @if queue.options.max_concurrency > 0 { div { dt { "Concurrency limit" } dd { (count(queue.options.max_concurrency.into())) } } }
            @if queue.options.max_messages_per_second > 0 { div { dt { "Rate limit" } dd { (count(queue.options.max_messages_per_second.into())) "/s" } } }
            @if slots > 0 { div { dt { "Concurrency per partition" } dd { (slots) } } }
            @if per_second > 0.0 { div { dt { "Rate per partition" } dd { (per_second) "/s" } } }
            @if let Some(filter) = totals.and_then(|group| group.filter.as_deref()) {
                div { dt title="The group receives only the messages with these headers." { "Filter" } dd #filter { (filter) } }
            }
            div { dt { "Registered" } dd { @match totals.and_then(|group| group.registered_at) { Some(at) => (moment(at)), None => span.none { "–" }, } } }
        }
    }
}

fn states(partitions: PartitionStates) -> String {
    let used = partitions.by_name().into_iter().filter(|(_, partitions)| *partitions > 0);
    let parts: Vec<String> = used.map(|(state, partitions)| format!("{} {state}", count(partitions))).collect();
    if parts.is_empty() { "none behind".to_owned() } else { parts.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::json::instant;

    #[test]
    fn a_time_is_read_in_the_browsers_zone() {
        let at = |text: &str, zone| parse_local_time(text, zone).map(instant);
        assert_eq!(at("2026-12-17T14:32", -60), Some("2026-12-17T13:32:00.000Z".to_owned()));
        assert_eq!(at("2026-12-17T14:32:05", 300), Some("2026-12-17T19:32:05.000Z".to_owned()));
        assert_eq!(at("someday", 0), None);
    }
}
