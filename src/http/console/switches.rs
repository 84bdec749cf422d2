//! The pause of a queue and the history of its messages, on its page.

use maud::{Markup, html};

use super::frame::Visitor;
use super::text::{counted, curl, duration, escaped, moment};
use crate::broker::catalog::queues::Queue;

/// What the button keeps a history for: a week.
const HISTORY_SECONDS: i32 = 604_800;

/// Each says what it would do to a queue with so many groups.
pub fn list(queue: &Queue, groups: Option<usize>, visitor: &Visitor) -> Markup {
    if !visitor.rights.may("switch-queue") {
        return html! {};
    }
    let who = groups.map_or("its groups".to_owned(), |groups| counted(groups as i64, "group"));
    let form = |act: &str, seconds: Option<i32>, button: &str| {
        let path = format!("api/v1/resources/queues/{}/{act}", escaped(&queue.name));
        let body = seconds.map(|seconds| format!(r#"{{"seconds":{seconds}}}"#));
        html! {
            form.acts method="post" action="switch-queue" {
                input type="hidden" name="name" value=(queue.name);
                @if let Some(seconds) = seconds { input type="hidden" name="seconds" value=(seconds); }
                button.go name="act" value=(act) { (button) }
            }
            (curl(&format!("{act}-line"), &visitor.host, "POST", &path, body.as_deref()))
        }
    };
    html! {
        div.switches {
            details #pause open[queue.paused_at.is_some()] {
                @if let Some(at) = queue.paused_at {
                    summary { "Paused since " (moment(at)) }
                    p { "When it is resumed, all that waits goes to " (who) "." }
                    (form("resume", None, "Resume"))
                } @else {
                    summary { "Pause this queue" }
                    p { "Pops of " (who) " wait. Pushes and retention go on, and what is leased can be acknowledged." }
                    (form("pause", None, "Pause"))
                }
            }
            details #history {
                @if let Some(seconds) = queue.history_seconds {
                    summary { "The history of messages is kept for " (duration(seconds.into())) }
                    p { "If you stop, what is written stays until its time is over." }
                    (form("history", Some(0), "Stop keeping it"))
                } @else {
                    summary { "Keep the history of messages" }
                    p { "Each delivery to " (who) " and each ack becomes a row in PostgreSQL: when, by whom, with what result. That costs more than the message itself." }
                    (form("history", Some(HISTORY_SECONDS), "Keep it for a week"))
                }
            }
        }
    }
}
