//! The console's warnings about queues that grow without a bound, and about a disk that is filling up.

use maud::html;

use super::{Problem, row_id};
use crate::broker::inspect::advice::GrowingQueue;
use crate::broker::limits::DiskSpace;
use crate::http::console::text::{State, bytes, link};

pub(super) fn growing(queue: &GrowingQueue) -> Problem {
    let advice = queue.advice();
    Problem {
        id: format!("growing-{}", row_id(&[&queue.name])),
        state: State::Warn,
        title: format!("Queue {} keeps growing", queue.name),
        why: html! { (advice.found) " " (advice.remedy) " " code { (queue.command()) } },
        sparkline: html! { span.spark {} },
        size: (bytes(queue.bytes_per_day), "per day".to_owned()),
        since: None,
        link: (link("queue", &[("name", &queue.name)]), "View queue"),
    }
}

pub(super) fn disk(space: DiskSpace) -> Option<Problem> {
    let advice = space.advice();
    space.is_low().then(|| Problem {
        id: "disk".to_owned(),
        state: if space.is_full() { State::Bad } else { State::Warn },
        title: "The database's disk is filling up".to_owned(),
        why: html! { (advice.found) " " (advice.remedy) },
        sparkline: html! { span.spark {} },
        size: (bytes(space.free()), "free".to_owned()),
        since: None,
        link: ("queues".to_owned(), "View queues"),
    })
}
