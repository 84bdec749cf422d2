//! `GET /console/jump`: suggests queues and consumer groups whose names contain the text typed into the Ctrl+K dialog.

use axum::response::IntoResponse;
use maud::html;

use super::controls::visible_controls;
use super::frame::{PageQuery, PageResult, Visitor, headers};
use super::problems::group_name;
use super::text::link;
use crate::broker::console::QueueOrder;
use crate::http::state::AppState;
use crate::input::case::folded;

/// The search dialog suggests at most this many queues, and at most this many consumer groups.
const NAMES_MAX: usize = 8;

pub async fn jump(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let text = query.name("text")?.unwrap_or_default().trim();
    let (console, tenant) = (state.broker()?.console(), visitor.caller.tenant);
    let order = if text.is_empty() { QueueOrder::Pending } else { QueueOrder::Name };
    let queues = console.queues(tenant, text, order, 0).await?;
    let (is_loaded, queues) = (queues.is_some(), queues.unwrap_or_default());
    let groups = console.groups(tenant).await?.unwrap_or_default();
    let wanted = folded(text);
    let groups =
        groups.named(text).take_while(|_| !text.is_empty()).filter(|group| folded(&group.group).contains(&wanted));
    let list = html! {
        @if !is_loaded { li.dim data-soon { "Searching queues…" } }
        @for queue in queues.iter().take(NAMES_MAX) {
            li { a href=(link("queue", &[("name", &queue.name)])) { (queue.name) " " span.dim { "queue" } } }
        }
        @for group in groups.take(NAMES_MAX) {
            li {
                a href=(link("group", &[("queue", &group.queue), ("name", &group.group)])) {
                    (group_name(&group.group)) " " span.dim { "consumer group of " (group.queue) }
                }
            }
        }
        @if !text.is_empty() {
            li { a href=(link("messages", &[("text", text), ("since", "7d")])) { "Search messages " span.dim { "by id or payload, last 7 days" } } }
            li { a href=(link("dead-letters", &[("text", text)])) { "Search dead letters " span.dim { "by error message" } } }
        }
    };
    Ok((headers(), visible_controls(list)).into_response())
}
