//! `GET /console/streams`: the stream queries with their lag and the size of their state.

use maud::{Markup, html};

use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::page::Page;
use super::problems::row_id;
use super::text::{bytes, count, duration, link, unknown};
use crate::broker::console::{Groups, QUEUES_MAX};
use crate::broker::streams::QuerySummary;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[route!(get "/console/streams" ReadOnly Tenant "List stream queries" => show).page()];

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let from = query.name("from")?.unwrap_or_default();
    let (console, tenant) = (state.broker()?.console(), visitor.caller.tenant);
    let (queries, groups) = tokio::try_join!(console.stream_queries(tenant, from), console.groups(tenant))?;
    let listed = queries.as_deref().unwrap_or_default();
    let body = html! {
        section.table.first {
            table {
                thead { tr {
                    th.fill { "Query" } th.r2 { "Source queue" } th.r3 { "Sink queue" } th.n { "Pending" } th.n.r2 { "Oldest pending" }
                    th.n { "State size" } th.n.r3 { "Largest partition" } th.n.r3 { "Keys" } th.n.r3 { "Partitions" }
                } }
                tbody #queries data-live { @for query in listed.iter().take(QUEUES_MAX) { (row(query, groups.as_deref())) } }
            }
        }
        p.more #pages data-live {
            @if queries.is_none() || groups.is_none() { span data-soon { "Loading stream queries…" } }
            @else if listed.is_empty() { "No stream queries. A query appears here when a client starts it." }
            @else { "Pending is the number of messages in the source queue that the query has not processed yet. " }
            @if !from.is_empty() { " " a href="streams" { "First page" } }
            @if let Some(next) = listed.get(QUEUES_MAX) { " " a href=(link("streams", &[("from", &next.name)])) { "Next page" } }
        }
    };
    Page::new(Tab::Streams, "Stream queries", body).show(&state, &visitor).await
}

fn row(query: &QuerySummary, groups: Option<&Groups>) -> Markup {
    let (source, name) = (&query.source_queue, &query.consumer_group);
    let group = groups.and_then(|groups| groups.of(source).iter().find(|group| group.group == *name));
    html! {
        tr id={ "s-" (row_id(&[&query.name])) } {
            td.fill {
                @if group.is_some() { a.cut title=(query.name) href=(link("group", &[("queue", source), ("name", name)])) { (query.name) } }
                @else { span.cut title=(query.name) { (query.name) } }
            }
            td.r2 {
                @if group.is_some() { a.cut.narrow title=(source) href=(link("queue", &[("name", source)])) { (source) } }
                @else { span.cut.narrow title=(source) { (source) } }
            }
            td.r3 { @if let Some(sink) = &query.sink_queue { span.cut.narrow title=(sink) { (sink) } } }
            td.n { @if let Some(group) = group { (count(group.lag)) } @else { (unknown()) } }
            td.n.r2 { @if let Some(group) = group { (duration(group.lag_seconds as f64)) } @else { (unknown()) } }
            td.n { (bytes(query.bytes)) }
            td.n.r3 { (bytes(query.largest_bytes)) }
            td.n.r3 { (count(query.keys)) }
            td.n.r3 { (count(query.partitions)) }
        }
    }
}
