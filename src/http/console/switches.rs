//! The controls that pause a queue, one of its consumer groups or one partition, and turn message history on or off.

use maud::{Html, html};

use super::frame::Visitor;
use super::text::{counted, curl, duration, escaped, moment};
use crate::broker::catalog::queues::Queue;
use crate::broker::reports::console::GroupPosition;

/// How long deliveries and acks stay on record (one week) when a user turns on message history in the console.
const HISTORY_SECONDS: i32 = 604_800;

/// Renders the buttons that pause or resume a queue and turn its message history on or off. `groups` is the number of
/// the queue's consumer groups, if it is known.
pub fn list(queue: &Queue, groups: Option<usize>, visitor: &Visitor) -> Html {
    if !visitor.rights.may("switch-queue") {
        return html! {};
    }
    let who = groups.map_or("consumer groups".to_owned(), |groups| counted(groups as i64, "consumer group"));
    let form = |act: &str, seconds: Option<i32>, button: &str| {
        let path = format!("api/v1/resources/queues/{}/{act}", escaped(&queue.name));
        let body = seconds.map(|seconds| format!(r#"{{"seconds":{seconds}}}"#));
        html! {
            form.acts method="post" action="switch-queue" {
                input type="hidden" name="name" value=(queue.name);
                @if let Some(seconds) = seconds { input type="hidden" name="seconds" value=(seconds); }
                button.go name="act" value=(act) { (button) }
            }
            (curl(&format!("{act}-line"), &visitor.endpoint, "POST", &path, body.as_deref()))
        }
    };
    html! {
        div.switches {
            details #pause open[queue.paused_at.is_some()] {
                @if let Some(at) = queue.paused_at {
                    summary { "Paused since " (moment(at)) }
                    p { "When you resume the queue, pending messages are delivered to its " (who) " again." }
                    (form("resume", None, "Resume queue"))
                } @else {
                    summary { "Pause this queue" }
                    p { "Pausing the queue stops delivery to its " (who) ". Pushes and retention continue, and messages that were already delivered can still be acknowledged." }
                    (form("pause", None, "Pause queue"))
                }
            }
            details #history {
                @if let Some(seconds) = queue.history_seconds {
                    summary { "Message history is kept for " (duration(seconds.into())) }
                    p { "If you stop recording message history, existing entries are kept until they expire." }
                    (form("history", Some(0), "Stop recording history"))
                } @else {
                    summary { "Record message history" }
                    p { "Message history records the time, consumer and result of every delivery and ack for this queue's " (who) ". Each event adds a row in PostgreSQL, which costs more than storing the message itself." }
                    (form("history", Some(HISTORY_SECONDS), "Record history and keep it for 7 days"))
                }
            }
        }
    }
}

/// Renders the button that pauses or resumes one consumer group.
pub fn of_group(queue: &str, group: &str, is_paused: bool, visitor: &Visitor) -> Html {
    if !visitor.rights.may("switch-group") {
        return html! {};
    }
    let (act, verb) = if is_paused { ("resume", "Resume") } else { ("pause", "Pause") };
    let path = format!("api/v1/consumer-groups/{}/queues/{}/{act}", escaped(group), escaped(queue));
    html! {
        div.switches {
            details #pause open[is_paused] {
                summary { (verb) " this consumer group" }
                p { "A paused group receives no messages from this queue, but can acknowledge those that it holds. Other groups are not affected." }
                form.acts method="post" action="switch-group" {
                    input type="hidden" name="queue" value=(queue);
                    input type="hidden" name="name" value=(group);
                    button.go name="act" value=(act) { (verb) " group" }
                }
                (curl("pause-line", &visitor.endpoint, "POST", &path, None))
            }
        }
    }
}

/// Renders the hidden form that the buttons of [`of_partition`] submit, and a form for partitions that have no row yet.
/// `text` is the filter of their table.
pub fn of_partitions(queue: &str, group: &str, text: &str) -> Html {
    let fields = || {
        html! {
            @for (key, value) in [("queue", queue), ("name", group), ("text", text)] { input type="hidden" name=(key) value=(value); }
        }
    };
    html! {
        form #pauses hidden method="post" action="switch-partition" { (fields()) }
        div.switches {
            details #pause-by-name {
                summary { "Pause a partition by its name" }
                p { "A partition can be paused before its first message. Other partitions and groups are not affected." }
                form.acts method="post" action="switch-partition" {
                    (fields())
                    input type="text" name="pause" required placeholder="Partition" aria-label="Partition to pause";
                    button.go { "Pause partition" }
                }
            }
        }
    }
}

/// Renders the buttons that pause or resume a group in one partition. A timed pause can also be made indefinite.
pub fn of_partition(place: &GroupPosition) -> Html {
    let button = |act: &str, verb: &str| {
        html! { button.plain form="pauses" name=(act) value=(place.name) aria-label={ (verb) " partition " (place.name) } { (verb) } }
    };
    html! {
        @if !place.pause.is_paused || place.pause.pause_ends_at.is_some() { (button("pause", "Pause")) " " }
        @if place.pause.is_paused { (button("resume", "Resume")) }
    }
}
