//! The page `/console/queues`: a sortable list of all queues, with a filter by name.

use maud::{Html, html};

use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::history::History;
use super::overview::queue_table;
use super::page::Page;
use super::text::{count, link, search_box};
use crate::broker::reports::console::{QUEUES_MAX, QueueOrder};
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[route!(get "/console/queues" ReadOnly Tenant "List queues" => show).page()];

const ORDERS: [(&str, &str, QueueOrder); 6] = [
    ("", "Most pending messages", QueueOrder::Pending),
    ("oldest", "Oldest pending message", QueueOrder::Oldest),
    ("letters", "Most dead letters", QueueOrder::DeadLetters),
    ("size", "Largest size", QueueOrder::Size),
    ("partitions", "Most partitions", QueueOrder::Partitions),
    ("name", "Name, A to Z", QueueOrder::Name),
];

/// Renders a drop-down list of `(value, label)` options.
pub fn choice(name: &str, label: &str, chosen: &str, options: &[(&str, &str)]) -> Html {
    html! {
        select id={ "choice-" (name) } data-live name=(name) aria-label=(label) {
            @for (value, shown) in options { option value=(value) selected[*value == chosen] { (shown) } }
        }
    }
}

/// Reads the parameter `from`, which is the index of the first row on a page of a list.
pub fn page_offset(query: &Query) -> i64 {
    query.integer("from").unwrap_or_default().unwrap_or(0).clamp(0, 1_000_000_000)
}

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    queues_page(&state, &visitor, &query, html! {}).await
}

/// Renders the list of queues. `notice` is shown at the top, and reports the result of an action.
pub async fn queues_page(state: &AppState, visitor: &Visitor, query: &Query, notice: Html) -> PageResult {
    let (text, from) = (query.name("text")?.unwrap_or_default().trim(), page_offset(query));
    let chosen = query.text("order").unwrap_or_default();
    let order = ORDERS.iter().find(|(name, ..)| *name == chosen).map(|(.., order)| *order).unwrap_or_default();
    let (console, tenant) = (state.broker()?.console(), visitor.caller.tenant);
    let queues = console.queues(tenant, text, order, from).await?;
    let groups = console.groups(tenant).await?;
    let names: Vec<String> = queues.iter().flat_map(|queues| queues.iter()).map(|queue| queue.name.clone()).collect();
    let history = History::read(state, visitor, &names).await?;
    let matches = queues.as_ref().map(|queues| queues.first().map_or(0, |queue| queue.matches));
    let page = |from: i64| link("queues", &[("text", text), ("order", chosen), ("from", &from.to_string())]);
    let body = html! {
        (notice)
        form.filters data-state {
            span.find { (search_box(text, "Filter queues")) }
            (choice("order", "Sort by", chosen, &ORDERS.map(|(name, shown, _)| (name, shown))))
            noscript { button { "Apply filter" } }
            @if visitor.rights.may("create-queue") { a.button.go.end href="queue-options" { "Create a queue" } }
        }
        section.table.first { (queue_table(&queues.unwrap_or_default(), groups.as_deref(), &history)) }
        p.more #pages data-live {
            @match matches {
                None => { span data-soon { "Loading queues…" } }
                Some(0) if text.is_empty() => { "No queues yet. A queue is created automatically when you first push a message to it." }
                Some(0) => { "No queue name contains " b { (text) } "." }
                Some(matches) => {
                    "Showing queues " (count(from + 1)) " to " (count(from + names.len() as i64)) " of " (count(matches)) ". "
                    @if from > 0 { a href=(page((from - QUEUES_MAX as i64).max(0))) { "Previous page" } " " }
                    @if from + (names.len() as i64) < matches { a href=(page(from + QUEUES_MAX as i64)) { "Next page" } }
                }
            }
        }
    };
    Page::new(Tab::Queues, "Queues", body).with_address("queues".to_owned()).show(state, visitor).await
}
