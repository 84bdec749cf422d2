//! Code shared by the console's pages for the key-value store and for timers. Each has three views: a list of
//! namespaces (or queues), the keys (or timers) in one of them, and a single key (or timer).

pub mod keys;
pub mod timers;

use maud::{Html, html};

use super::frame::{PageResult, Visitor};
use super::payload;
use super::problems::row_id;
use super::text::{State, bytes, count, link, moment, shell, unknown};
use crate::broker::kv::locks::NAMESPACE;
use crate::broker::reports::console::{QUEUES_MAX, Tallied};
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::extract::Query;
use crate::http::state::AppState;

/// The maximum number of keys or timers on one page.
const ROWS_MAX: usize = 50;

fn required(query: &Query, key: &str) -> ApiResult<String> {
    query.name(key)?.map(str::to_owned).ok_or_else(|| ApiError::BadRequest(format!("The parameter {key} is required.")))
}

/// A notice with a plain text, which reports the result of an action.
fn outcome(state: State, text: &str) -> Html {
    super::forms::outcome(state, &html! { (text) })
}

/// Renders the search box that filters keys or timers by prefix. `scope` is the name and value of a query parameter
/// (the current namespace or queue) that is submitted along with the prefix.
fn filter(label: &str, prefix: &str, scope: Option<(&str, &str)>) -> Html {
    html! {
        form.filters data-state {
            @if let Some((name, value)) = scope { input type="hidden" name=(name) value=(value); }
            span.find { input type="search" name="prefix" value=(prefix) placeholder=(label) aria-label=(label); kbd { "/" } }
            noscript { button { "Apply filter" } }
        }
    }
}

/// Renders the "First page" and "Next page" links of a list. `after` and `next` are the names at which the current and
/// the next page start, and `selected` holds the query parameters to keep.
fn pages(page: &str, selected: [(&str, &str); 2], after: &str, next: Option<&str>) -> Html {
    html! {
        @if !after.is_empty() { a href=(link(page, &selected)) { "First page" } " " }
        @if let Some(next) = next { a href=(link(page, &[selected[0], selected[1], ("after", next)])) { "Next page" } }
    }
}

/// Renders JSON as a tree, with the raw text in a collapsed section.
fn content(visitor: &Visitor, json: &[u8]) -> Html {
    visitor.rights.payload(|| match payload::folded(json) {
        Some(tree) => html! { (tree) details { summary { "Raw JSON" } (payload::raw(json)) } },
        None => payload::raw(json),
    })
}

/// Renders the list of namespaces that have keys, or of queues that have timers.
async fn summary_table(state: &AppState, visitor: &Visitor, of: Tallied, query: &Query) -> PageResult<Html> {
    let (prefix, from) = (query.name("prefix")?.unwrap_or_default(), query.name("after")?.unwrap_or_default());
    let found = state.broker()?.console().tallies(of, visitor.caller.tenant, from.max(prefix)).await?;
    let tallies: Vec<_> =
        found.iter().flat_map(|all| all.iter()).filter(|tally| tally.name.starts_with(prefix)).collect();
    let (page, key, [place, things, when], route, example) = match of {
        Tallied::Keys => ("keys", "ns", ["Namespace", "Keys", "Last updated"], "api/v1/kv", keys::EXAMPLE),
        Tallied::Timers => ("timers", "queue", ["Queue", "Timers", "Next due"], "api/v1/timers", timers::EXAMPLE),
    };
    Ok(html! {
        (filter(&format!("Filter by {} prefix", place.to_lowercase()), prefix, None))
        section.table.first #tallies data-live {
            @if !tallies.is_empty() {
                table {
                    thead { tr { th.fill { (place) } th.n { (things) } th.n.r3 { "Size" } th.n.r2 { (when) } } }
                    tbody {
                        @for tally in tallies.iter().take(QUEUES_MAX) {
                            tr id={ "place-" (row_id(&[&tally.name])) } {
                                td.fill { span.cut title=(tally.name) {
                                    a href=(link(page, &[(key, &tally.name)])) { (tally.name) }
                                    @if of == Tallied::Keys && tally.name == NAMESPACE { " " span.dim { "locks and semaphores" } }
                                    @if tally.failing > 0 { " " span.state.bad { (count(tally.failing)) " failing" } }
                                } }
                                td.n { (count(tally.rows)) @if tally.is_cut { " or more" } }
                                td.n.r3 { @if tally.is_cut { (unknown()) } @else { (bytes(tally.bytes)) } }
                                td.n.r2 {
                                    @if tally.is_cut { (unknown()) }
                                    @else if of == Tallied::Timers { (timers::due(tally.at, tally.read_at)) }
                                    @else { (moment(tally.at)) }
                                }
                            }
                        }
                    }
                }
            } @else if found.is_none() {
                p.more { span data-soon { "Loading " (page) "…" } }
            } @else if prefix.is_empty() {
                p.more { "There are no " (page) " yet. Applications create " (page) " through the HTTP API, either directly or as part of a transaction." }
                (shell("Create an example with curl", "example", &visitor.endpoint, "POST", route, Some(example)))
            } @else {
                p.more { "No " (place.to_lowercase()) " name starts with " b { (prefix) } "." }
            }
        }
        p.more #pages data-live { (pages(page, [(key, ""), ("prefix", prefix)], from, tallies.get(QUEUES_MAX).map(|next| next.name.as_str()))) }
    })
}
