//! The page `/console/queue`: the statistics, consumer groups, partitions and options of one queue.

use chrono::{DateTime, Utc};
use maud::{Html, html};

use super::delete_button::Deletion;
use super::forms::{outcome, required, submitted};
use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::graph::lag_bar;
use super::history::History;
use super::page::{Page, not_found};
use super::problems::{self, group_name, row_id, state_of};
use super::text::{
    LAG_MEANING, State as Health, bytes, count, counted, duration, known, link, moment, rate, search_box,
    seconds_since, time, unknown,
};
use super::trends::Trend;
use super::{erasure, options, overview, profile, switches};
use crate::broker::admin::queues::QueueSwitch;
use crate::broker::catalog::queues::Queue;
use crate::broker::reports::console::GroupPosition;
use crate::broker::reports::console::trends::Subject;
use crate::broker::reports::inspect::QueueSummary;
use crate::broker::reports::inspect::groups::GroupTotals;
use crate::http::admin::queues::history_for;
use crate::http::request::body::CommandBody;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/console/queue" ReadOnly Tenant "Show a queue" => show).page(),
    route!(post "/console/switch-queue" ReadWrite Tenant "Pause or resume a queue, or change its history setting" => switch).page(),
];

const PARTITIONS_MAX: i64 = 50;
const NOTED_GROUPS_MAX: usize = 8;

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    queue_page(&state, &visitor, required(&query, "name")?, &query, html! {}).await
}

pub async fn switch(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let query = submitted(&body)?;
    let name = required(&query, "name")?;
    let (switch, done) = match query.text("act") {
        Some("pause") => (
            QueueSwitch::Paused(true),
            "The queue is paused. Consumers receive no messages, but pushes are still accepted.",
        ),
        Some("resume") => (QueueSwitch::Paused(false), "The queue was resumed."),
        _ => (
            history_for(query.integer("seconds")?)?,
            "The message history setting was changed. It applies to deliveries and acks from now on.",
        ),
    };
    state.broker()?.queue_admin().switch(visitor.caller.queue(name), switch).await?;
    state.broker()?.console().forget();
    queue_page(&state, &visitor, name, &query, outcome(Health::Ok, &html! { (done) })).await
}

pub async fn queue_not_found(state: &AppState, visitor: &Visitor, name: &str) -> PageResult {
    not_found(state, visitor, Tab::Queues, &format!("Queue {name} not found")).await
}

/// Renders the page of a queue. `notice` is shown at the top, and reports the result of an action.
pub async fn queue_page(state: &AppState, visitor: &Visitor, name: &str, query: &Query, notice: Html) -> PageResult {
    let (broker, caller) = (state.broker()?, visitor.caller);
    let Some(queue) = broker.console().queue(caller.queue(name)).await? else {
        return queue_not_found(state, visitor, name).await;
    };
    let figures = broker.console().summary(caller.queue(name)).await?;
    let all = broker.console().groups(caller.tenant).await?;
    let mut groups: Vec<&GroupTotals> = all.iter().flat_map(|all| all.of(name)).collect();
    groups.sort_by(|a, b| b.lag.cmp(&a.lag).then_with(|| a.group.cmp(&b.group)));
    let group = query.name("group")?.or(groups.first().map(|group| group.group.as_str())).unwrap_or_default();
    let text = query.name("text")?.unwrap_or_default();
    let history = History::read(state, visitor, &[name.to_owned()]).await?;
    let subject = Subject { queue: name.to_owned(), group: None };
    let trend = Trend::read(state, visitor, Some(subject), query.text("range").unwrap_or_default()).await?;
    let places = partition_table(state, &queue, group, text, PARTITIONS_MAX, false).await?;
    let mut names: Vec<&str> = groups.iter().map(|group| group.group.as_str()).collect();
    if !names.contains(&group) && !group.is_empty() {
        names.push(group);
    }
    let (notes, is_critical) = problems::notes(state, visitor, name, None).await?;
    let body = html! {
        (notice)
        (facts(name, figures.as_ref(), &history))
        (notes)
        (wait_notes(&groups, true))
        (trend.charts())
        section.table {
            div.bar { h2 { "Consumer groups" } }
            (group_table(&groups, all.is_some()))
        }
        div.split {
            section.table {
                form.bar #selection data-state method="get" action="queue" {
                    input type="hidden" name="name" value=(name);
                    h2 { @if text.is_empty() { "Partitions with the most pending messages" } @else { "Partitions" } }
                    @if !names.is_empty() || all.is_none() {
                        select #choice-group data-live name="group" aria-label="Consumer group" {
                            @for one in &names { option value=(one) selected[*one == group] { (group_name(one)) } }
                        }
                    }
                    span.find.end { (search_box(text, "Filter partitions")) }
                    noscript { button { "Apply filter" } }
                }
                (places)
            }
            section {
                (profile::list(&queue))
                (options::list(&queue, visitor))
                (switches::list(&queue, all.as_ref().map(|_| groups.len()), visitor))
                (erasure::of_queue(visitor, name))
                (Deletion { queue: name, group: None }.button(visitor))
            }
        }
    };
    let (state_now, status_text) = overview::health(name, queue.paused_at.is_some(), is_critical, all.as_deref());
    let head = html! {
        h1 { a href="queues" { "Queues" } " " span.dim { "/" } " " (name) }
        span class={ "state " (state_now.into_str()) } { (status_text) }
        a href=(link("messages", &[("queue", name), ("since", "24h")])) { "Messages" }
        a href=(link("messages", &[("queue", name), ("follow", "1")])) { "Follow new messages" }
        a href=(link("dead-letters", &[("queue", name)])) { "Dead letters" }
        @if visitor.rights.may("send-message") { a.button href=(link("test-queue", &[("name", name)])) { "Send or receive a test message" } }
    };
    Page::new(Tab::Queues, name, body)
        .with_heading(head)
        .with_address(link("queue", &[("name", name)]))
        .show(state, visitor)
        .await
}

fn facts(name: &str, figures: Option<&QueueSummary>, history: &History) -> Html {
    let figure = |value: fn(&QueueSummary) -> i64, show: fn(i64) -> String| known(figures.map(value), show);
    let per_second = |per_second: f64| format!("{}/s", rate(per_second));
    html! {
        dl.facts #facts data-live {
            div { dt { "Pushed" } dd { (known(history.rate(name, |minute| minute.push_messages), per_second)) } }
            div { dt { "Acknowledged" } dd { (known(history.rate(name, |minute| minute.ack_success), per_second)) } }
            div { dt { "Pending" } dd { (figure(|queue| queue.pending, count)) } }
            div { dt { "Processing" } dd { (figure(|queue| queue.processing, count)) } }
            div { dt { "Dead letters" } dd { (figure(|queue| queue.dead_letters, count)) } }
            div { dt { "Partitions" } dd { (figure(|queue| queue.partitions, count)) } }
            div { dt { "Stored messages" } dd { (figure(|queue| queue.total, count)) } }
            // The queue's size is updated less often than its counts, so 0 may mean "not computed yet". Show a dash.
            div { dt { "Size" } dd { (known(figures.map(|queue| queue.retained_bytes).filter(|size| *size > 0), bytes)) } }
        }
    }
}

/// Says why messages of these groups wait as designed.
pub fn wait_notes(groups: &[&GroupTotals], names_groups: bool) -> Html {
    let waits = |group: &&&GroupTotals| {
        group.full_partitions + group.paused_partitions + group.waiting_jobs > 0 || group.higher_queue.is_some()
    };
    html! {
        div #waits data-live {
            @for group in groups.iter().filter(waits).take(NOTED_GROUPS_MAX) {
                p.note {
                    span {
                        @if names_groups { (group_name(&group.group)) ": " }
                        @if group.full_partitions > 0 {
                            "The limit per partition holds back messages in " (counted(group.full_partitions, "partition")) ". "
                        }
                        @if group.paused_partitions > 0 {
                            "The group is paused in "
                            a href=(link("group", &[("queue", &group.queue), ("name", &group.group)])) { (counted(group.paused_partitions, "partition")) } ". "
                        }
                        @if group.waiting_jobs > 0 {
                            "Earlier jobs hold back "
                            a href=(link("jobs", &[("queue", &group.queue), ("group", &group.group), ("state", "waiting")])) { (counted(group.waiting_jobs, "waiting job")) } ". "
                        }
                        @if let Some(higher) = &group.higher_queue {
                            "Messages wait for queue " a href=(link("queue", &[("name", higher)])) { (higher) } ", which has a higher priority."
                        }
                    }
                }
            }
        }
    }
}

/// Describes where a consumer group starts in a partition for which it has no cursor yet.
fn start_position(group: &GroupTotals) -> Html {
    match (group.mode.as_deref(), group.subscribed_at) {
        (Some("all"), _) => html! { "the oldest message" },
        (Some(_), Some(at)) => html! { (moment(at)) },
        (Some("new"), None) => html! { "new messages only" },
        _ => unknown(),
    }
}

/// Renders a table of consumer groups. `is_loaded` is false while the query for them is still running.
pub fn group_table(groups: &[&GroupTotals], is_loaded: bool) -> Html {
    html! {
        table {
            thead { tr {
                th.fill { "Group" } th.r3 {} th.n { "Pending" } th.n title=(LAG_MEANING) { "Lag" } th.n.r2 { "Lagging partitions" } th.r3 { "Started from" } th.r2 {}
            } }
            tbody #groups data-live {
                @for group in groups {
                    @let (state, status_text) = state_of(group);
                    @let address = link("group", &[("queue", &group.queue), ("name", &group.group)]);
                    tr id={ "g-" (row_id(&[&group.queue, &group.group])) } {
                        td.fill {
                            a class={ "cut state " (state.into_str()) } title=(group.group) href=(address) {
                                (group_name(&group.group)) span.said { ", " (status_text) }
                            }
                        }
                        td.dim.r3 aria-hidden="true" { (status_text) }
                        td.n { (highlighted(state, &count(group.lag))) }
                        td.n { (highlighted(state, &duration(group.lag_seconds as f64))) }
                        td.n.r2 { (count(group.lagging)) " of " (count(group.cursors)) }
                        td.r3 { (start_position(group)) }
                        td.n.r2 { a href=(address) { "Seek…" } }
                    }
                }
            }
        }
        div #groups-seen data-live {
            @if groups.is_empty() { p.more { @if is_loaded { "No consumer group has polled this queue yet." } @else { span data-soon { "Loading consumer groups…" } } } }
        }
    }
}

fn highlighted(state: Health, figure: &str) -> Html {
    match state {
        Health::Bad | Health::Warn => html! { b class=(state.into_str()) { (figure) } },
        _ => html! { (figure) },
    }
}

/// Renders the partitions on which a group has the most lag, or those whose name contains `text`. With
/// `has_switches`, each row gets a button for the form of [`switches::of_partitions`].
pub async fn partition_table(
    state: &AppState,
    queue: &Queue,
    group: &str,
    text: &str,
    limit: i64,
    has_switches: bool,
) -> PageResult<Html> {
    let broker = state.broker()?;
    let places = broker.console().group_partitions(queue.id, group, text.trim(), limit).await?;
    let is_loaded = places.is_some();
    let places = places.unwrap_or_default();
    let most = places.iter().map(|place| place.lag).max().unwrap_or(0);
    let matches = places.first().map_or(0, |place| place.matches);
    Ok(html! {
        table {
            thead { tr {
                th.fill { "Partition" } th.r2 { "Leased share" } th.n { "Pending" } th.n { "Oldest pending" } th.r2 { "Active lease" } th.n.r3 { "Failures" }
                th.n.r3 { "Committed offset" } @if has_switches { th { span.said { "Pause" } } }
            } }
            tbody #partitions data-live {
                @for place in places.iter() {
                    tr id={ "p-" (place.partition_id) } {
                        td.fill { a.cut title=(place.name) href=(link("messages", &[("queue", &queue.name), ("partition", &place.name), ("since", "7d")])) { (place.name) }
                            @if place.stuck_deliveries > 0 { span.state.bad { "Stuck: delivered " (count(place.stuck_deliveries.into())) " times" } }
                            @if place.pause.is_paused {
                                span.state.warn { "Paused" @if let Some(end) = place.pause.pause_ends_at { " until " (time(end, "exact")) } }
                            }
                            @if let Some(at) = place.retry_at.filter(|_| place.lag > 0) {
                                span.state.warn.line { "Retrying, next attempt in " (duration((at - Utc::now()).as_seconds_f64().max(0.0).ceil())) }
                            }
                            @if place.is_full { span.state.ok { "At its limit" } }
                        }
                        td.r2 { (lag_bar(place.leased, place.lag, most)) }
                        td.n { (count(place.lag)) }
                        td.n { @match place.oldest_at { Some(at) => (duration(seconds_since(at))), None => "0 s", } }
                        td.r2 { (lease_cell(place)) }
                        td.n.r3 { (place.retries) }
                        td.n.r3 { @if place.committed < 0 { "none" } @else { (count(place.committed)) } }
                        @if has_switches { td.n { (switches::of_partition(place)) } }
                    }
                }
            }
        }
        p.more #partitions-seen data-live {
            @if places.iter().any(|place| place.stuck_deliveries > 0) {
                @if queue.options.ordered { "A stuck partition delivers the same message again and again. " }
                @else { "A stuck message is delivered again and again, but holds up no other message. " }
                "First check whether the consumer needs longer than the lease time, "
                "so that its acks are rejected as expired. If so, raise " code { "leaseSeconds" } " in Regent's workers. "
                "For other consumers, raise the queue's " code { "leaseTime" } ", pop smaller batches or extend the lease. "
                @if queue.options.max_deliveries == 0 {
                    "Only if the message crashes its consumer, set " code { "maxDeliveries" }
                    " to make it a dead letter. That option would also make dead letters of slow jobs that succeed. "
                    @if queue.options.ordered { "The later messages of their partition then run without them. " }
                }
            }
            @if !is_loaded { span data-soon { "Loading partitions…" } }
            @else if matches > places.len() as i64 {
                "Showing " (count(places.len() as i64)) " of " (count(matches)) @if text.is_empty() { " lagging partitions." } @else { " matching partitions." }
            }
            @else if places.is_empty() && text.is_empty() { "No partition has pending messages." }
            @else { (counted(matches, "partition")) "." }
        }
    })
}

fn lease_cell(place: &GroupPosition) -> Html {
    let left = |until: DateTime<Utc>| (until - Utc::now()).as_seconds_f64().max(0.0);
    match (place.lease_id, place.lease_expires_at) {
        (Some(lease_id), Some(until)) => html! {
            // Show only the last digits of the lease id. It is a UUIDv7, so its first digits are a timestamp that looks
            // the same for all recent leases.
            code title=(lease_id.to_string()) { (lease_id.to_string().split_off(24)) } " " span.dim { (duration(left(until).ceil())) " left" }
        },
        _ if place.message_leases > 0 => {
            html! { (counted(place.message_leases, "lease")) " on " (counted(place.leased, "message")) }
        }
        _ => html! { span.dim { "none" } },
    }
}
