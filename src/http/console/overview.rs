//! The console's start page: current problems, traffic, the busiest queues and the brokers.

use axum::response::{IntoResponse, Response};
use maud::{Html, html};

use super::brokers::broker_table;
use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::graph::spark;
use super::history::{History, pushed};
use super::page::Page;
use super::problems::{self, Findings, TEST_GROUP, row_id};
use super::text::{State as Health, count, counted, duration, known, link, rate, seconds_since, shell, unknown};
use super::trends::Trend;
use crate::broker::reports::console::{Groups, RankedQueue};
use crate::broker::reports::inspect::Overview;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/" Public Cell "Redirect to the web console" => enter).page(),
    route!(get "/console" Public Cell "Redirect to the web console" => enter).page(),
    route!(get "/console/" ReadOnly Tenant "Show current problems, traffic and brokers" => show).page(),
];

/// The number of queues in the table of the busiest queues.
const BUSIEST: i64 = 8;

/// Redirects to the console. The URL is relative, because a reverse proxy may serve the broker under a path prefix.
pub async fn enter() -> Response {
    (axum::http::StatusCode::FOUND, [(axum::http::header::LOCATION, "console/")]).into_response()
}

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let (console, tenant) = (state.broker()?.console(), visitor.caller.tenant);
    let lists_all = query.text("problems") == Some("all");
    let found =
        problems::find(&state, &visitor, if lists_all { problems::ALL_MAX } else { problems::NAMED_MAX }).await?;
    let problem_count = found.count();
    let Findings { problems: needs, is_complete: is_whole, omitted } = found;
    let queues = console.busiest(tenant, BUSIEST).await?.unwrap_or_default();
    let names: Vec<String> = queues.iter().map(|queue| queue.name.clone()).collect();
    let history = History::read(&state, &visitor, &names).await?;
    let groups = console.groups(tenant).await?;
    let title = match problem_count.number {
        0 if !is_whole => "Checking for problems…".to_owned(),
        0 => "No problems detected".to_owned(),
        1 => "1 problem needs attention".to_owned(),
        number => format!("{number} problems need attention"),
    };
    let totals = console.overview(tenant).await?;
    let list = problems::list(&state, &visitor, &needs).await?;
    let body = html! {
        (list)
        (others(groups.as_deref().filter(|_| is_whole), totals, omitted, lists_all))
        div #first-steps data-live { @if totals.is_some_and(|totals| totals.queues == 0) { (first_steps(&visitor)) } }
        @if visitor.rights.sees_cell {
            form #selection data-state hidden { @if lists_all { input type="hidden" name="problems" value="all"; } }
            (Trend::read(&state, &visitor, None, query.text("range").unwrap_or_default()).await?.totals())
        }
        div.halves {
            section.table {
                div.bar { h2 { "Busiest queues" } a.end href="queues" { "View all " (known(totals.map(|totals| totals.queues), count)) } }
                (queue_table(&queues, groups.as_deref(), &history))
            }
            @if visitor.rights.sees_cell {
                section.table {
                    div.bar { h2 { "Brokers" } a.end href="brokers" { "View broker details" } }
                    (broker_table(&state, &history).await?)
                }
            }
        }
    };
    Page::new(Tab::Overview, title, body).with_problems(problem_count).show(&state, &visitor).await
}

/// Renders the summary below the overview's problem list: how many problems did not fit, and the total backlog.
fn others(groups: Option<&Groups>, totals: Option<Overview>, omitted: usize, lists_all: bool) -> Html {
    html! {
        p.more #others data-live {
            @if omitted > 0 {
                @let text = format!("The list leaves out {}", counted(omitted as i64, "more problem"));
                @if lists_all { (text) } @else { a href="./?problems=all" { (text) } } ". "
            }
            @if let Some(totals) = totals.filter(|totals| totals.queues > 0) {
                "Pending in all queues: " a href="queues" { (counted(totals.pending, "message")) } ", including "
                (count(totals.processing)) " being processed. "
            }
            @if groups.is_none() || totals.is_none() { span data-soon { "Loading more statistics…" } }
        }
    }
}

fn first_steps(visitor: &Visitor) -> Html {
    let endpoint = &visitor.endpoint;
    let item = r#"{"items":[{"queue":"orders","partition":"customer-42","payload":{"total":19.99}}]}"#;
    html! {
        section {
            h2 { "No queues yet" }
            @if visitor.rights.may("create-queue") {
                p.start { a.button.go href="queue-options" { "Create a queue" } " Then send and receive a test message here in the console." }
            }
            (shell("From a terminal, push a message to create your first queue:", "first-push", endpoint, "POST", "api/v1/push", Some(item)))
            (shell("Then receive the message with a new consumer group:", "first-pop", endpoint, "GET", "api/v1/pop/queue/orders?consumerGroup=billing&subscriptionMode=all", None))
        }
    }
}

/// Returns a queue's health and status text. `is_critical` describes its worst problem, if it has one.
pub fn health(
    queue: &str,
    is_paused: bool,
    is_critical: Option<bool>,
    groups: Option<&Groups>,
) -> (Health, &'static str) {
    let delivery = delivery_health(queue, is_paused, groups);
    let listed = is_critical.map(|is_critical| if is_critical { Health::Bad } else { Health::Warn });
    listed.filter(|state| *state < delivery.0).map_or(delivery, |state| (state, "needs attention"))
}

/// Returns "paused", or else the health of the queue's least healthy consumer group.
fn delivery_health(queue: &str, is_paused: bool, groups: Option<&Groups>) -> (Health, &'static str) {
    if is_paused {
        return (Health::Warn, "paused");
    }
    let Some(groups) = groups else { return (Health::Unknown, "loading status") };
    let own = groups.of(queue).iter().filter(|group| group.group != TEST_GROUP).map(problems::state_of);
    own.min_by_key(|(state, _)| *state).unwrap_or((Health::Unknown, "no consumer groups"))
}

pub fn queue_table(queues: &[RankedQueue], groups: Option<&Groups>, history: &History) -> Html {
    html! {
        table {
            thead { tr {
                th.fill { "Queue" } th.r2 { "Pushes, 3 h" } th.n { "Pushed/s" } th.n.r2 { "Acked/s" } th.n { "Pending" }
                th.n.r2 { "Oldest pending" } th.n.r3 { "Dead letters" } th.n.r3 { "Partitions" }
            } }
            tbody #queues data-live {
                @for queue in queues {
                    @let (state, status_text) = health(&queue.name, queue.paused_at.is_some(), queue.is_critical, groups);
                    @let is_known = |number: i64| queue.is_known.then_some(number);
                    tr id={ "q-" (row_id(&[&queue.name])) } {
                        td.fill {
                            a class={ "cut state " (state.into_str()) } title=(queue.name) href=(link("queue", &[("name", &queue.name)])) {
                                (queue.name) span.said { ", " (status_text) }
                            }
                        }
                        td.r2 { (spark(&history.points(&queue.name, pushed), None)) }
                        td.n { (known(history.rate(&queue.name, |minute| minute.push_messages), rate)) }
                        td.n.r2 { (known(history.rate(&queue.name, |minute| minute.ack_success), rate)) }
                        td.n { (known(is_known(queue.pending), count)) }
                        td.n.r2 {
                            @match queue.oldest_pending_at {
                                Some(at) => (duration(seconds_since(at))),
                                None if queue.is_known => "0 s",
                                None => (unknown()),
                            }
                        }
                        td.n.r3 { (known(is_known(queue.dead_letters), count)) }
                        td.n.r3 { (known(is_known(queue.partitions), count)) }
                    }
                }
            }
        }
    }
}
