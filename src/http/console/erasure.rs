//! Forms that empty a queue, erase a partition or remove a message. Unless the request confirms with `sure=1`, they only
//! show what would be lost.

use maud::{Html, html};

use super::forms::{is_confirmed, outcome, question_limit, required, submitted};
use super::frame::{PageResult, Tab, Visitor};
use super::page::{Page, not_found};
use super::problems::group_name;
use super::text::{State as Health, counted, curl, escaped, link};
use crate::broker::erasure::{Erased, Extent};
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(post "/console/empty-queue" Admin Tenant "Empty a queue" => empty_queue).page(),
    route!(post "/console/erase-partition" Admin Tenant "Erase a partition" => erase_partition).page(),
    route!(post "/console/remove-message" Admin Tenant "Remove a message" => remove_message).page(),
];

/// Returns the address that the form posts to, and the label of its button.
fn action_of(extent: Extent<'_>) -> (&'static str, &'static str) {
    match extent {
        Extent::Queue => ("empty-queue", "Empty queue"),
        Extent::Partition(_) => ("erase-partition", "Erase partition"),
        Extent::Message(..) => ("remove-message", "Remove message"),
    }
}

fn fields(queue: &str, extent: Extent<'_>) -> Html {
    html! {
        input type="hidden" name="queue" value=(queue);
        @if let Some(partition) = extent.partition() { input type="hidden" name="partition" value=(partition); }
        @if let Some(id) = extent.transaction_id() { input type="hidden" name="id" value=(id); }
    }
}

/// The button that opens the preview. It is omitted if the visitor lacks permission.
pub fn button(visitor: &Visitor, queue: &str, extent: Extent<'_>) -> Html {
    let (action, label) = action_of(extent);
    html! { @if visitor.rights.may(action) {
        form.deletion method="post" action=(action) { (fields(queue, extent)) button.risky { (label) "…" } }
    } }
}

/// The forms on a queue's page.
pub fn of_queue(visitor: &Visitor, queue: &str) -> Html {
    html! {
        @if visitor.rights.may("erase-partition") {
            form.deletion method="post" action="erase-partition" {
                (fields(queue, Extent::Queue))
                input type="text" name="partition" required placeholder="Partition" aria-label="Partition to erase" autocomplete="off";
                " " button.risky { "Erase partition…" }
            }
        }
        (button(visitor, queue, Extent::Queue))
    }
}

async fn empty_queue(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let form = submitted(&body)?;
    submit(&state, &visitor, &form, Extent::Queue).await
}

async fn erase_partition(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let form = submitted(&body)?;
    let (queue, mut name) = (visitor.caller.queue(required(&form, "queue")?), required(&form, "partition")?);
    // Spaces around a name usually come from pasting, but can be part of it. A confirmation has the name of its question.
    if form.text("sure").is_none() && name != name.trim() && !name.trim().is_empty() {
        let exact = state.broker()?.eraser().preview(queue, Extent::Partition(name)).await?;
        if exact.is_some_and(|exact| exact.counts.partitions == 0 && counts_of(&exact) == [0; 3]) {
            name = name.trim();
        }
    }
    submit(&state, &visitor, &form, Extent::Partition(name)).await
}

async fn remove_message(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let form = submitted(&body)?;
    submit(&state, &visitor, &form, Extent::Message(required(&form, "partition")?, required(&form, "id")?)).await
}

async fn submit(state: &AppState, visitor: &Visitor, form: &Query, extent: Extent<'_>) -> PageResult {
    let (broker, name) = (state.broker()?, required(form, "queue")?);
    let (queue, mut is_sure) = (visitor.caller.queue(name), form.text("sure") == Some("1"));
    let mut erased = None;
    if !is_sure || form.text("shown").is_some() {
        erased = broker.eraser().preview(queue, extent).await?;
        is_sure = erased.as_ref().is_some_and(|preview| is_confirmed(form, &counts_of(preview)));
    }
    if is_sure {
        erased = broker.eraser().erase(queue, extent).await?;
    }
    let Some(erased) = erased else {
        let missing = extent.transaction_id().map_or_else(|| format!("Queue {name}"), |id| format!("Message {id}"));
        return not_found(state, visitor, Tab::Queues, &format!("{missing} not found")).await;
    };
    let title = format!("{} “{}”", action_of(extent).1, extent.transaction_id().or(extent.partition()).unwrap_or(name));
    if !is_sure {
        let page = Page::new(Tab::Queues, format!("{title}?"), question(visitor, form, name, extent, &erased));
        return Page { is_static: true, ..page }.show(state, visitor).await.map(nothing_done);
    }
    broker.console().forget();
    let body = html! {
        (outcome(if erased.is_complete { Health::Ok } else { Health::Warn }, &html! {
            "Deleted " (summary(extent, &erased)) @if !erased.is_complete { " The rest is being deleted in the background." }
        }))
        p { a href=(link("queue", &[("name", name)])) { "Back to the queue" } }
    };
    Page { is_static: true, ..Page::new(Tab::Queues, title, body) }.show(state, visitor).await
}

fn counts_of(erased: &Erased) -> [i64; 3] {
    [erased.counts.messages, erased.counts.dead_letters, erased.counts.timers]
}

fn summary(extent: Extent<'_>, erased: &Erased) -> Html {
    let counts = erased.counts;
    let groups: Vec<&str> = erased.received_by.iter().map(|group| group_name(group)).collect();
    html! {
        @if erased.is_truncated { "at least " }
        b { (counted(counts.messages, "message")) } ", " b { (counted(counts.dead_letters, "dead letter")) }
        " and " b { (counted(counts.timers, "timer")) } "."
        @if !groups.is_empty() { " Already received by: " (groups.join(", ")) "." }
        @else if extent.transaction_id().is_some() && erased.is_complete { " No consumer group has received the message." }
        @else if extent.partition().is_some() && counts.partitions == 0 && erased.is_complete { " The queue has no partition of this name." }
    }
}

fn question(visitor: &Visitor, form: &Query, queue: &str, extent: Extent<'_>, erased: &Erased) -> Html {
    let (action, label) = action_of(extent);
    let rest = match extent {
        Extent::Queue => "messages".to_owned(),
        Extent::Partition(name) => format!("partitions/{}", escaped(name)),
        Extent::Message(name, id) => format!("partitions/{}/messages/{}", escaped(name), escaped(id)),
    };
    let path = format!("api/v1/resources/queues/{}/{rest}", escaped(queue));
    html! {
        form.outcome.question #outcome method="post" action=(action) {
            (fields(queue, extent))
            // A truncated preview only names lower bounds.
            @if !erased.is_truncated || form.text("shown").is_some() { (question_limit(form, &counts_of(erased))) }
            p { "In the queue " (queue) ", this permanently deletes " (summary(extent, erased)) }
            @if extent.transaction_id().is_none() {
                p { "Stream state and deduplication ids are deleted too, and acks of leased messages will be rejected. The queue keeps its options and consumer groups." }
            }
            @if !erased.is_complete { p { "An earlier erasure is still running in the background." } }
            div { (curl("deletion", &visitor.endpoint, "DELETE", &path, None)) }
            div.acts { button.danger name="sure" value="1" { (label) } a href=(link("queue", &[("name", queue)])) { "Cancel" } }
        }
    }
}
