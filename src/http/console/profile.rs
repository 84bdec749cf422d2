//! The part of a queue's page that shows what SQS clients have stored with the queue.

use maud::{Html, html};

use super::text::{counted, link};
use crate::broker::catalog::queues::Queue;

pub(super) fn list(queue: &Queue) -> Html {
    let Some(profile) = &queue.profile.0 else { return html! {} };
    html! {
        div.bar { h2 { @if profile.fifo { "SQS FIFO queue" } @else { "SQS standard queue" } } }
        @if queue.options.ordered {
            p.more { span.state.warn { "SQS clients cannot see this queue while it is ordered." } }
        }
        @if let Some(target) = &profile.dead_letter_queue {
            p.more {
                "After " (counted(i64::from(profile.receives_max), "receive")) ", a message moves to "
                a href=(link("queue", &[("name", target.as_str())])) { (target) } "."
            }
        }
        p.more { "The retention period" @if profile.fifo { " and the delay are" } @else { " is" } " among the options below." }
        dl.options {
            @for (name, value) in &profile.attributes { div { dt { (name) } dd.n {} dd { code { (value) } } } }
            @for (name, value) in &profile.tags { div { dt { "Tag " code { (name) } } dd.n {} dd { (value) } } }
        }
    }
}
