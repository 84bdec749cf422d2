//! The preview of a replay: how many dead letters it covers, and which consumer groups will receive them.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};

use super::{Selection, Tally};
use crate::broker::dead_letters::causes::Cause;
use crate::http::console::frame::{PageResult, Visitor};
use crate::http::console::problems::group_name;
use crate::http::console::text::counted;
use crate::http::state::AppState;

/// The preview of a dead-letter replay lists the receiving consumer groups for at most this many queues.
const QUEUES_MAX: usize = 10;
const NAMES_MAX: usize = 50;

/// Renders the preview of a replay: how many dead letters are selected, and which consumer groups would receive them.
pub(super) async fn plan(
    state: &AppState,
    visitor: &Visitor,
    selection: &Selection,
    picked: &[&Cause],
    tally: Option<&Tally>,
    lacks_destination: bool,
) -> PageResult<Html> {
    let Some(tally) = tally else {
        return Ok(
            html! { p.dim { "Select one or more causes in the list to replay or delete their dead letters. To select all of one partition, enter its name." } },
        );
    };
    let heading = html! { h2 { "Replay " (tally.bound()) (counted(tally.letters, "dead letter")) (scope(selection)) } };
    if lacks_destination {
        return Ok(
            html! { (heading) p.state.bad role="alert" { "Queue " (selection.to) " does not exist. Check its name, or create it first." } },
        );
    }
    let groups = state.broker()?.console().groups(visitor.caller.tenant).await?;
    // Maps each destination queue of the replay to the consumer groups that failed to process the messages.
    let mut failed: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (queue, group) in picked.iter().flat_map(|cause| cause.by_queue_and_group.keys()) {
        failed.entry(if selection.to.is_empty() { queue } else { &selection.to }).or_default().insert(group);
    }
    Ok(html! {
        (heading)
        ul {
            li { "Replayed messages are removed from the dead-letter queue and appended to their partitions in their original order." }
            @if let Some(groups) = &groups {
                @for (queue, failed) in failed.iter().take(QUEUES_MAX) {
                    @let all: BTreeSet<&str> = groups.of(queue).iter().map(|group| group.group.as_str()).collect();
                    li { @if selection.only_failed_group { (for_failed(queue, failed, &all)) } @else { (for_all(queue, failed, &all)) } }
                }
                @if failed.len() > QUEUES_MAX { li { "The selection covers " (failed.len()) " queues, and only some of them are listed here. Filter by queue to see which consumer groups will receive the messages." } }
            } @else {
                li data-soon { "Looking up the consumer groups that will receive the messages…" }
            }
            li { "Each replayed message gets a new transaction id that starts with " code { "dlq:" } ". Its original id is in the header " code { "queen-original-transaction-id" } "." }
        }
    })
}

/// Names the partition to which the selection is limited, if any.
pub(super) fn scope(selection: &Selection) -> Html {
    html! { @if let Some(partition) = &selection.choice.partition { " of partition " (partition) } }
}

fn for_failed(queue: &str, failed: &BTreeSet<&str>, all: &BTreeSet<&str>) -> Html {
    let missing: Vec<&str> = failed.difference(all).copied().collect();
    html! {
        "In queue " b { (queue) } ", each message will go only to the consumer group that failed to process it: " (group_names(failed.iter().copied())) "."
        @if !missing.is_empty() {
            " " b { "That queue has no consumer group named " (group_names(missing.into_iter())) ", so no current consumer will receive those messages." }
            " Their replay will be refused, unless the queue has no groups yet and the group still exists on the original queue."
        }
    }
}

fn for_all(queue: &str, failed: &BTreeSet<&str>, all: &BTreeSet<&str>) -> Html {
    let others: Vec<&str> = all.difference(failed).copied().collect();
    let names = group_names(all.iter().copied());
    html! {
        @match all.len() {
            0 => { "Queue " b { (queue) } " has no consumer groups yet." }
            1 => { "The only consumer group of " b { (queue) } ", " (names) ", will receive the replayed messages." }
            count => {
                b { @if count == 2 { "Both" } @else { "All " (count) } " consumer groups of " (queue) " will receive the replayed messages" } ": " (names) "."
                @if !others.is_empty() { " Of these, " (group_names(others.into_iter())) " may already have processed the original messages." }
            }
        }
    }
}

/// The names of consumer groups, separated by commas.
pub fn group_names<'a>(groups: impl ExactSizeIterator<Item = &'a str>) -> Html {
    let unnamed = groups.len().saturating_sub(NAMES_MAX);
    html! {
        @for (nth, group) in groups.take(NAMES_MAX).enumerate() { @if nth > 0 { ", " } (group_name(group)) }
        @if unnamed > 0 { " and " (unnamed) " more" }
    }
}
