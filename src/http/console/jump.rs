//! `GET /console/jump`: suggests queues and consumer groups whose names contain the text typed into the Ctrl+K dialog.

use axum::response::IntoResponse;
use maud::html;

use super::controls::visible_controls;
use super::frame::{PageQuery, PageResult, Visitor, headers};
use super::problems::group_name;
use super::text::link;
use crate::broker::reports::console::QueueOrder;
use crate::http::state::AppState;
use crate::input::case::folded;

/// The search dialog suggests at most this many queues, and at most this many consumer groups.
const NAMES_MAX: usize = 8;

pub async fn jump(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let text = query.name("text")?.unwrap_or_default().trim();
    let (console, tenant) = (state.broker()?.console(), visitor.caller.tenant);
    let order = if text.is_empty() { QueueOrder::Pending } else { QueueOrder::Name };
    let queues = console.queues(tenant, text, order, 0).await?;
    let groups = console.groups(tenant).await?;
    let is_loaded = queues.is_some() && groups.is_some();
    let (queues, groups) = (queues.unwrap_or_default(), groups.unwrap_or_default());
    let wanted = folded(text);
    // Enter opens the first suggestion. False sorts first.
    let rank = |name: &str| (name != text, folded(name) != wanted, !folded(name).starts_with(&wanted));
    // The page of queues is sorted by name, and may end before the one that was typed.
    let exact = if text.is_empty() { None } else { console.queue(visitor.caller.queue(text)).await? };
    let others = queues.iter().map(|queue| queue.name.as_str()).filter(|name| *name != text);
    let mut queues: Vec<&str> = exact.iter().map(|_| text).chain(others).collect();
    queues.sort_by_cached_key(|name| rank(name));
    let groups = groups.named(text).take_while(|_| !text.is_empty());
    let mut groups: Vec<_> = groups.filter(|group| folded(&group.group).contains(&wanted)).collect();
    groups.sort_by_cached_key(|group| rank(&group.group));
    let queues = queues.into_iter().take(NAMES_MAX).map(|name| {
        (rank(name), html! { a href=(link("queue", &[("name", name)])) { (name) " " span.dim { "queue" } } })
    });
    let groups = groups.into_iter().take(NAMES_MAX).map(|group| {
        let address = link("group", &[("queue", &group.queue), ("name", &group.group)]);
        let words = html! { (group_name(&group.group)) " " span.dim { "consumer group of " (group.queue) } };
        (rank(&group.group), html! { a href=(address) { (words) } })
    });
    let mut places: Vec<_> = queues.chain(groups).collect();
    places.sort_by_key(|(rank, _)| *rank);
    let list = html! {
        @if !is_loaded { li.dim data-soon { "Searching queues…" } }
        @for (_, place) in &places { li { (place) } }
        @if !text.is_empty() {
            li { a href=(link("messages", &[("text", text), ("since", "7d")])) { "Search messages " span.dim { "by id or payload, last 7 days" } } }
            @if visitor.rights.sees_payloads { li { a href=(link("dead-letters", &[("text", text)])) { "Search dead letters " span.dim { "by error message" } } } }
        }
    };
    Ok((headers(), visible_controls(list)).into_response())
}
