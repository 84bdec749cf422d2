//! The console's warnings about consumers that are idle beside a backlog, or that acknowledge too late.

use maud::html;

use super::{Problem, TEST_GROUP, group_name, overdue, row_id};
use crate::broker::inspect::advice::Advice;
use crate::broker::inspect::groups::GroupTotals;
use crate::http::console::text::{State, count, link};

/// A younger backlog is explained only on the group's page, because short waits are normal on an ordered queue.
const IDLE_SECONDS: i64 = 10;

pub(super) fn problems(group: &GroupTotals) -> Vec<Problem> {
    if group.group == TEST_GROUP {
        return Vec::new();
    }
    let problem = |advice: Advice, what: &str, number: i64, unit: &str| Problem {
        id: format!("{unit}-{}", row_id(&[&group.queue, &group.group])),
        state: State::Warn,
        title: format!("Consumer group {} {what} on queue {}", group_name(&group.group), group.queue),
        why: html! { (advice.found) " " (advice.remedy) },
        sparkline: html! { span.spark {} },
        size: (count(number), unit.to_owned()),
        since: None,
        link: (link("group", &[("queue", &group.queue), ("name", &group.group)]), "View group"),
    };
    let idle = group.idle_consumers().filter(|_| overdue(group) >= IDLE_SECONDS);
    let idle = idle.map(|advice| problem(advice, "has idle consumers", group.consumers.waiting, "waiting"));
    let late =
        group.late_acks().map(|advice| problem(advice, "sends late acks", group.consumers.late_acks, "rejected"));
    idle.into_iter().chain(late).collect()
}
