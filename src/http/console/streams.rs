//! `GET /console/streams`: the stream queries with their lag and the size of their state.

use maud::{Html, html};

use super::forms::{is_confirmed, outcome, question_limit, required, submitted};
use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::page::{Page, not_found};
use super::problems::row_id;
use super::text::{LAG_MEANING, State, bytes, count, counted, duration, link, unknown};
use crate::broker::admin::group_use::Reports;
use crate::broker::reports::console::{Groups, QUEUES_MAX};
use crate::broker::streams::QuerySummary;
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/console/streams" ReadOnly Tenant "List stream queries" => show).page(),
    route!(post "/console/delete-query" Admin Tenant "Delete a stream query" => delete).page(),
];

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    list(&state, &visitor, query.name("from")?.unwrap_or_default(), None).await
}

/// Without `sure=1`, this only shows what would be lost.
pub async fn delete(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let (form, broker, tenant) = (submitted(&body)?, state.broker()?, visitor.caller.tenant);
    let name = required(&form, "name")?;
    let Some(query) = broker.streams().list(tenant, name, 1).await?.pop().filter(|query| query.name == name) else {
        return not_found(&state, &visitor, Tab::Streams, &format!("Stream query {name} not found")).await;
    };
    let in_use = broker
        .group_admin()
        .find_use(tenant, &query.consumer_group, Some(&query.source_queue), Reports::Latest)
        .await?;
    if is_confirmed(&form, &[query.keys]) && (in_use.is_none() || form.text("force") == Some("1")) {
        broker.delete_stream_query(tenant, name).await?;
        let notice = outcome(State::Ok, &html! { "The stream query " (name) " was deleted." });
        return list(&state, &visitor, "", Some(notice)).await;
    }
    let body = html! {
        form.outcome.question #outcome method="post" action="delete-query" {
            input type="hidden" name="name" value=(name);
            (question_limit(&form, &[query.keys]))
            p { "This permanently deletes " b { (counted(query.keys, "state key")) } " and the consumer group " b { (query.consumer_group) } "." }
            p { "Its queues keep their messages." }
            @if let Some(why) = &in_use {
                p { span.state.bad { "The query is in use: " (why.to_string()) "." } " Stop its workers first, or they will repeat or skip the stored messages." }
                p { label { input type="checkbox" name="force" value="1" required; " Delete the query although it is in use" } }
            }
            div.acts { button.danger name="sure" value="1" { "Delete stream query" } a href="streams" { "Cancel" } }
        }
    };
    let page = Page::new(Tab::Streams, format!("Delete stream query “{name}”?"), body);
    Page { is_static: true, ..page }.show(&state, &visitor).await.map(nothing_done)
}

async fn list(state: &AppState, visitor: &Visitor, from: &str, notice: Option<Html>) -> PageResult {
    let may_delete = visitor.rights.may("delete-query");
    let (console, tenant) = (state.broker()?.console(), visitor.caller.tenant);
    let (queries, groups) = tokio::try_join!(console.stream_queries(tenant, from), console.groups(tenant))?;
    let listed = queries.as_deref().unwrap_or_default();
    let body = html! {
        @if let Some(notice) = &notice { (notice) }
        section.table.first {
            table {
                thead { tr {
                    th.fill { "Query" } th.r2 { "Source queue" } th.r3 { "Sink queue" } th.n { "Pending" } th.n.r2 title=(LAG_MEANING) { "Lag" }
                    th.n { "State size" } th.n.r3 { "Largest partition" } th.n.r3 { "Keys" } th.n.r3 { "Partitions" }
                    @if may_delete { th.r2 {} }
                } }
                tbody #queries data-live { @for query in listed.iter().take(QUEUES_MAX) { (row(query, groups.as_deref(), may_delete)) } }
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
    let address = notice.map(|_| "streams".to_owned());
    Page { address, ..Page::new(Tab::Streams, "Stream queries", body) }.show(state, visitor).await
}

fn row(query: &QuerySummary, groups: Option<&Groups>, may_delete: bool) -> Html {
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
            @if may_delete {
                td.n.r2 { form method="post" action="delete-query" { button.plain name="name" value=(query.name) { "Delete…" } } }
            }
        }
    }
}
