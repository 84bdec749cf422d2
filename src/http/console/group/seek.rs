//! The form that previews and runs a seek. A seek loses no more than its button has named, or it asks again.

use chrono::DateTime;
use maud::{Html, html};
use serde_json::json;

use super::{Selection, group_not_found, page};
use crate::broker::admin::groups::{SeekTo, Unread};
use crate::broker::reports::console::SeekPreview;
use crate::http::console::forms::{has_grown, shown_counts, submitted};
use crate::http::console::frame::{PageResult, Visitor};
use crate::http::console::text::{count, counted, curl, escaped, link, time};
use crate::http::error::ApiError;
use crate::http::json::instant;
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::extract::time_of;
use crate::http::state::AppState;

/// The positions that the seek form offers, as pairs of the query parameter `to` and the label shown to the user.
const DESTINATIONS: [(&str, &str); 6] = [
    ("1h", "1 hour ago"),
    ("24h", "24 hours ago"),
    ("start", "The oldest retained message"),
    ("end", "The end (skip all pending messages)"),
    ("time", "A specific time"),
    ("offset", "A specific offset"),
];

pub(super) async fn seek(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let form = submitted(&body)?;
    let selection = Selection::read(&form)?;
    let to = match form.text("timestamp") {
        Some(text) => SeekTo::Timestamp(time_of("timestamp", text)?),
        None if form.text("toEnd") == Some("true") => SeekTo::End,
        None => {
            let why = "Choose the position that the consumer group should seek to.";
            SeekTo::Offset(form.integer("toOffset")?.ok_or_else(|| ApiError::BadRequest(why.to_owned()))?.into())
        }
    };
    let (broker, queue, unread) = (state.broker()?, visitor.caller.queue(&selection.queue), selection.unread(to));
    if !broker.group_admin().exists(&selection.group, queue).await? {
        return group_not_found(&state, &visitor, &selection.queue, &selection.group).await;
    }
    if form.text("shown").is_some()
        && let Some(now) = broker.console().preview_seek(&selection.group, queue, selection.partition(), to).await?
        && has_grown(&form, &losses(now.with(unread)))
    {
        broker.console().forget();
        return page(&state, &visitor, &selection, question(&selection, to, now.with(unread))).await.map(nothing_done);
    }
    let moved = broker.group_admin().seek(&selection.group, queue, selection.partition(), to, unread).await?;
    broker.console().forget();
    let notice = html! {
        p.note.outcome #outcome role="status" {
            @match moved {
                Some(sought) => span.state.ok {
                    "Moved the consumer group to " (goal(to)) " on " (counted(sought.partitions, "partition")) ". "
                    @if sought.skipped > 0 { "Skipped " (counted(sought.skipped, "unread message")) "." } @else { "No unread message was skipped." }
                    @if sought.letters > 0 { " Removed " (counted(sought.letters, "dead letter")) "." }
                },
                None => span.state.bad { "The consumer group was not moved, because the partition does not exist." },
            }
        }
    };
    // Reset the seek form, so that the page does not offer to repeat the seek that just ran.
    page(&state, &visitor, &Selection { goal: String::new(), skips: false, ..selection }, notice).await
}

/// The counts that must not grow between a preview and its seek.
fn losses(preview: SeekPreview) -> [i64; 2] {
    [preview.skipped, preview.letters]
}

/// Asks again after the losses have grown. On a busy queue they never stop growing, so this question has no limit.
fn question(selection: &Selection, to: SeekTo, now: SeekPreview) -> Html {
    let (field, value) = target(to);
    html! {
        form.outcome.question #outcome method="post" action="seek" {
            p.state.warn role="alert" { "Nothing was changed, because more has arrived since the preview. If you confirm now, the seek also covers whatever else arrives until then." }
            (effects(to, now))
            (fields(selection, "outcome"))
            div.acts {
                button.danger name=(field) value=(value) { (label(now)) }
                a href=(link("group", &[("queue", &selection.queue), ("name", &selection.group)])) { "Cancel" }
            }
        }
    }
}

/// The name and value by which a button submits the position.
fn target(to: SeekTo) -> (&'static str, String) {
    match to {
        SeekTo::End => ("toEnd", "true".to_owned()),
        SeekTo::Timestamp(at) => ("timestamp", instant(at)),
        SeekTo::Offset(offset) => ("toOffset", offset.to_string()),
    }
}

fn fields(selection: &Selection, form: &str) -> Html {
    html! {
        @for (key, text) in [("queue", &selection.queue), ("name", &selection.group), ("partition", &selection.partition), ("text", &selection.text), ("range", &selection.range)] {
            input type="hidden" name=(key) value=(text) form=(form);
        }
        @if selection.skips { input type="hidden" name="skip" value="true" form=(form); }
    }
}

fn label(SeekPreview { again, skipped, .. }: SeekPreview) -> String {
    match (again, skipped) {
        (0, 0) => "Seek".to_owned(),
        (_, 0) => format!("Seek and redeliver {}", counted(again, "message")),
        (0, _) => format!("Seek and skip {}", counted(skipped, "message")),
        _ => format!("Seek, redeliver {} and skip {}", count(again), counted(skipped, "message")),
    }
}

fn effects(to: SeekTo, preview: SeekPreview) -> Html {
    let SeekPreview { partitions, again, skipped, unread, leases, letters, is_cut, .. } = preview;
    html! {
        ul {
            li { "The consumer group will move to " (goal(to)) " on " @if is_cut { "more than " } (counted(partitions, "partition")) "." }
            @if again > 0 { li { b { (counted(again, "message")) } " will be delivered again." } }
            @if letters > 0 { li { b { (counted(letters, "dead letter")) } " will be removed, because the group receives those messages again." } }
            @if skipped > 0 { li { b { (counted(skipped, "message")) } " that the group has not acknowledged will be skipped." } }
            @if unread > 0 { li { "The group keeps " (counted(unread, "unread message")) " before this position, because this seek only moves backwards." } }
            @if again == 0 && skipped == 0 && unread == 0 { li { "The group is already at this position, so no messages will be redelivered or skipped." } }
            @if leases > 0 { li { (counted(leases, "active lease")) " will be released. Acks for messages that are still being processed will be rejected." } }
            li { "Other consumer groups are not affected." }
        }
    }
}

fn goal(to: SeekTo) -> Html {
    match to {
        SeekTo::End => html! { "the end" },
        SeekTo::Offset(offset) => html! { "offset " (count(offset.0)) },
        SeekTo::Timestamp(at) if at == DateTime::UNIX_EPOCH => html! { "the oldest retained message" },
        SeekTo::Timestamp(at) => time(at, "exact"),
    }
}

pub(super) fn seek_form(selection: &Selection) -> Html {
    html! {
        h2 { "Seek: move this consumer group to" }
        fieldset {
            legend.said { "New position" }
            @for (value, shown) in DESTINATIONS {
                label {
                    input type="radio" name="to" value=(value) checked[selection.goal == value];
                    " " (shown)
                    @if value == "offset" {
                        " " input type="number" name="offset" value=[selection.offset] min="0" data-means="offset" aria-label="Offset";
                    }
                    @if value == "time" {
                        " " input type="datetime-local" name="at" value=(selection.at) step="1" data-means="time" aria-label="Time";
                        input type="hidden" name="zone" value=(selection.zone) data-zone;
                    }
                }
            }
            label { "Limit to partition " input type="text" name="partition" value=(selection.partition) placeholder="All partitions" aria-label="Limit to partition"; }
            label { input type="checkbox" name="skip" value="true" checked[selection.skips]; " Also skip the unread messages before this position" }
        }
        noscript { button { "Preview the seek" } }
    }
}

/// The preview of the selected seek, and the button that runs it.
pub(super) async fn plan(state: &AppState, visitor: &Visitor, selection: &Selection) -> PageResult<Html> {
    let Some(to) = selection.to() else {
        let needs_time = selection.goal == "time";
        return Ok(html! {
            p.dim { @if needs_time { "Enter the time to seek to." } @else if selection.goal == "offset" { "Enter the offset to seek to." } @else { "Choose a position to preview how many messages would be redelivered or skipped." } }
        });
    };
    let queue = visitor.caller.queue(&selection.queue);
    let Some(found) =
        state.broker()?.console().preview_seek_cached(&selection.group, queue, selection.partition(), to).await?
    else {
        return Ok(html! { p.dim data-soon { "Counting the messages that this seek affects…" } });
    };
    let Some(preview) = found.map(|found| found.with(selection.unread(to))) else {
        return Ok(html! { p { span.state.bad { "This queue has no partition with that name." } } });
    };
    let mut body = match to {
        SeekTo::End => json!({"toEnd": true}),
        SeekTo::Timestamp(at) => json!({"timestamp": instant(at)}),
        SeekTo::Offset(offset) => json!({"offset": offset.0}),
    };
    if selection.unread(to) == Unread::Keep {
        body["rewindOnly"] = true.into();
    }
    let (group, queue) = (escaped(&selection.group), escaped(&selection.queue));
    let path = match selection.partition() {
        Some(partition) => {
            format!("api/v1/consumer-groups/{group}/queues/{queue}/partitions/{}/seek", escaped(partition))
        }
        None => format!("api/v1/consumer-groups/{group}/queues/{queue}/seek"),
    };
    let (field, value) = target(to);
    Ok(html! {
        (effects(to, preview))
        @if visitor.rights.may("seek") {
            div.acts {
                (fields(selection, "planned"))
                (shown_counts(&losses(preview), Some("planned")))
                button.go form="planned" formmethod="post" formaction="seek" name=(field) value=(value) { (label(preview)) }
            }
        }
        div { (curl("line", &visitor.endpoint, "POST", &path, Some(&body.to_string()))) }
    })
}
