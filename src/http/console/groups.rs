//! The page `/console/groups`, which lists the consumer groups of all queues, worst lag first.

use maud::html;

use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::page::Page;
use super::problems::{group_name, row_id, state_of};
use super::queues::page_offset;
use super::text::{LAG_MEANING, State as Health, count, duration, link, search_box};
use crate::broker::reports::inspect::groups::GroupTotals;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[route!(get "/console/groups" ReadOnly Tenant "List consumer groups" => show).page()];

const GROUPS_MAX: usize = 100;

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let (text, from) = (query.name("text")?.unwrap_or_default().trim(), page_offset(&query));
    let all = state.broker()?.console().groups(visitor.caller.tenant).await?;
    let groups: Vec<&GroupTotals> = all.iter().flat_map(|all| all.named(text)).collect();
    let from = usize::try_from(from).unwrap_or(0);
    let page: Vec<&GroupTotals> = groups.iter().copied().skip(from).take(GROUPS_MAX).collect();
    let address = |from: usize| link("groups", &[("text", text), ("from", &from.to_string())]);
    let body = html! {
        form.filters data-state {
            span.find { (search_box(text, "Filter by group or queue name")) }
            noscript { button { "Apply filter" } }
        }
        section.table.first {
            table {
                thead { tr {
                    th.fill { "Consumer group" } th.r2 { "Queue" } th.r3 {} th.n { "Pending" } th.n.r2 title=(LAG_MEANING) { "Lag" } th.n.r3 { "Lagging partitions" }
                } }
                tbody #groups data-live {
                    @for group in &page {
                        @let (state, status_text) = state_of(group);
                        tr id={ "g-" (row_id(&[&group.queue, &group.group])) } {
                            td.fill {
                                a class={ "cut state " (state.into_str()) } title=(group.group) href=(link("group", &[("queue", &group.queue), ("name", &group.group)])) {
                                    (group_name(&group.group)) span.said { ", " (status_text) }
                                }
                                @if let Some(filter) = &group.filter { span.dim.cut title=(filter) { "Only " (filter) } }
                                span.dim.brief { "Queue " (group.queue) }
                            }
                            td.r2 { a.cut.narrow title=(group.queue) href=(link("queue", &[("name", &group.queue), ("group", &group.group)])) { (group.queue) } }
                            td.dim.r3 aria-hidden="true" { (status_text) }
                            td.n { @if matches!(state, Health::Bad | Health::Warn) { b class=(state.into_str()) { (count(group.lag)) } } @else { (count(group.lag)) } }
                            td.n.r2 { (duration(group.lag_seconds as f64)) }
                            td.n.r3 { (count(group.lagging)) " of " (count(group.cursors)) }
                        }
                    }
                }
            }
        }
        p.more #pages data-live {
            @if all.is_none() { span data-soon { "Loading consumer groups…" } }
            @else if groups.is_empty() { "No consumer groups" @if !text.is_empty() { " match this filter" } "." }
            @else {
                "Showing groups " (count(from as i64 + 1)) " to " (count((from + page.len()) as i64)) " of " (count(groups.len() as i64)) ". "
                @if from > 0 { a href=(address(from.saturating_sub(GROUPS_MAX))) { "Previous page" } " " }
                @if from + page.len() < groups.len() { a href=(address(from + GROUPS_MAX)) { "Next page" } }
            }
        }
    };
    Page::new(Tab::Groups, "Consumer groups", body).show(&state, &visitor).await
}
