//! The guarantees of limits per partition and of waiting jobs, as far as workers can observe them.
//!
//! A broker acts at some moment between a request and its response, and an ack without a confirmation may or may not take effect. Each
//! rule therefore reports only what is wrong for every such moment and outcome. Deliveries whose responses were lost are missing from
//! the record, which can hide a violation but never invents one.

use std::collections::{BTreeMap, BTreeSet};

use super::LEASE_SECONDS;
use crate::fault_histories::story::Moment;

const SECOND: Moment = 1_000_000;
/// Allows for an adjustment of the database's clock, which the test's clock does not follow.
const CLOCK_MARGIN: Moment = SECOND / 20;

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// `maxConcurrencyPerPartition`.
    pub slots: Option<usize>,
    /// `maxRatePerPartition`.
    pub rate: Option<f64>,
}

#[derive(Clone, Debug)]
pub struct Delivery {
    pub group: &'static str,
    pub queue: usize,
    pub partition: String,
    pub offset: i64,
    pub id: String,
    /// Whether the message has the header `queen-wait`.
    pub waits: bool,
    pub dead_letters_before: Option<i64>,
    /// When the pop was sent.
    pub asked: Moment,
    pub received: Moment,
    /// A worker sends at most one ack, which affects no other message.
    pub ack: Option<Ack>,
}

#[derive(Clone, Copy, Debug)]
pub struct Ack {
    pub status: &'static str,
    pub sent: Moment,
    /// When the worker learned that the ack had taken effect.
    pub confirmed: Option<Moment>,
}

impl Ack {
    pub fn finishes(&self) -> bool {
        ["completed", "dlq"].contains(&self.status)
    }
}

impl Delivery {
    pub fn describe(&self) -> String {
        let Delivery { id, queue, partition, offset, group, .. } = self;
        format!("{id}{} at {queue}/{partition}/{offset} in {group}", if self.waits { " (waits)" } else { "" })
    }

    /// Whether the lease was certainly live at this moment.
    fn is_running(&self, at: Moment) -> bool {
        let earliest_expiry = self.asked + LEASE_SECONDS * SECOND - CLOCK_MARGIN;
        (self.received..earliest_expiry).contains(&at) && self.ack.is_none_or(|ack| at < ack.sent)
    }
}

/// `limits` has an element for each queue.
pub fn violations(deliveries: &[Delivery], limits: &[Limits]) -> Vec<String> {
    let mut by_cursor: BTreeMap<(&str, usize, &str), Vec<&Delivery>> = BTreeMap::new();
    for delivery in deliveries {
        by_cursor.entry((delivery.group, delivery.queue, delivery.partition.as_str())).or_default().push(delivery);
    }
    let mut wrong = Vec::new();
    for ((_, queue, _), all) in &by_cursor {
        wrong.extend(limits[*queue].slots.and_then(|slots| too_many_running(all, slots)));
        wrong.extend(limits[*queue].rate.and_then(|rate| too_fast(all, rate)));
        for delivery in all {
            wrong.extend(delivered_after_its_end(all, delivery));
            wrong.extend(delivered_early(all, delivery));
            wrong.extend(wrong_count(all, delivery));
        }
    }
    wrong
}

fn too_many_running(all: &[&Delivery], slots: usize) -> Option<String> {
    all.iter().find_map(|latest| {
        let running: Vec<String> =
            all.iter().filter(|one| one.is_running(latest.received)).map(|one| one.describe()).collect();
        (running.len() > slots).then(|| format!("concurrency: {running:?} ran together, with a limit of {slots}"))
    })
}

/// Checks every period from the sending of one pop to the response of another.
fn too_fast(all: &[&Delivery], rate: f64) -> Option<String> {
    all.iter().find_map(|first| {
        let mut ends: Vec<Moment> = all.iter().filter(|one| one.asked >= first.asked).map(|one| one.received).collect();
        ends.sort_unstable();
        ends.iter().zip(1_u32..).find_map(|(end, count)| {
            let seconds = (end - first.asked + CLOCK_MARGIN) as f64 / SECOND as f64;
            let describe =
                || format!("rate: {count} deliveries in {seconds} s from {} on, at {rate}", first.describe());
            (f64::from(count) > rate.max(1.0) + rate * seconds).then(describe)
        })
    })
}

fn delivered_after_its_end(all: &[&Delivery], delivery: &Delivery) -> Option<String> {
    let mut acks = all.iter().filter(|one| one.offset == delivery.offset).filter_map(|one| one.ack);
    let had_ended = acks.any(|ack| ack.finishes() && ack.confirmed.is_some_and(|at| at < delivery.asked));
    had_ended.then(|| format!("redelivery: {} was already finished", delivery.describe()))
}

/// Every earlier message needs an ack that may have finished it, and must never come again.
fn delivered_early(all: &[&Delivery], follow_up: &Delivery) -> Option<String> {
    let is_unfinished = |offset: &i64| {
        let same = || all.iter().filter(|one| one.offset == *offset);
        !same().filter_map(|one| one.ack).any(|ack| ack.finishes() && ack.sent < follow_up.received)
            || same().any(|one| one.asked > follow_up.received)
    };
    let unfinished = follow_up.waits.then(|| (0..follow_up.offset).find(is_unfinished))??;
    Some(format!("waiting: {} came before offset {unfinished} was finished", follow_up.describe()))
}

fn wrong_count(all: &[&Delivery], delivery: &Delivery) -> Option<String> {
    let letters = |needs_confirmation: bool| {
        let is_dead = |ack: Ack| ack.status == "dlq" && (ack.confirmed.is_some() || !needs_confirmation);
        let dead = all.iter().filter(|one| one.offset < delivery.offset && one.ack.is_some_and(is_dead));
        dead.map(|one| one.offset).collect::<BTreeSet<i64>>().len() as i64
    };
    let (reported, possible) = (delivery.dead_letters_before, letters(true)..=letters(false));
    let is_right =
        if delivery.waits { reported.is_some_and(|count| possible.contains(&count)) } else { reported.is_none() };
    (!is_right).then(|| format!("deadLettersBefore: {reported:?} instead of {possible:?} for {}", delivery.describe()))
}

#[test]
fn each_rule_finds_its_violation_and_accepts_what_is_in_doubt() {
    // Times are in tenths of a second.
    let at = |tenths: i64| tenths * SECOND / 10;
    let job = |offset: i64, asked: i64, received: i64| Delivery {
        group: "g",
        queue: 0,
        partition: "p".to_owned(),
        offset,
        id: format!("m{offset}"),
        waits: false,
        dead_letters_before: None,
        asked: at(asked),
        received: at(received),
        ack: None,
    };
    let acked = |status: &'static str, sent: i64, confirmed: Option<i64>| Delivery {
        ack: Some(Ack { status, sent: at(sent), confirmed: confirmed.map(at) }),
        ..job(0, 0, 1)
    };
    let follow_up = |letters: i64| Delivery { waits: true, dead_letters_before: Some(letters), ..job(1, 2, 5) };
    let none = Limits { slots: None, rate: None };
    let (one_slot, one_per_second) = (Limits { slots: Some(1), ..none }, Limits { rate: Some(1.0), ..none });
    for (limits, deliveries, expected) in [
        (one_slot, vec![acked("completed", 4, None), job(1, 2, 3)], "concurrency"),
        (one_slot, vec![acked("completed", 2, None), job(1, 0, 3)], ""),
        (one_slot, vec![job(0, 0, 29), job(1, 0, 30)], ""),
        (one_slot, vec![job(0, 0, 1), Delivery { group: "h", ..job(1, 0, 1) }], ""),
        (one_per_second, vec![job(0, 0, 1), job(1, 50, 51), job(1, 52, 59)], "rate"),
        (one_per_second, vec![job(0, 0, 10), job(1, 0, 10)], ""),
        (none, vec![acked("completed", 2, Some(3)), job(0, 4, 5)], "redelivery"),
        (none, vec![acked("completed", 2, None), job(0, 4, 5)], ""),
        (none, vec![follow_up(0)], "waiting"),
        (none, vec![acked("completed", 6, Some(7)), follow_up(0)], "waiting"),
        (none, vec![acked("retry", 2, Some(3)), follow_up(0)], "waiting"),
        (none, vec![acked("completed", 2, None), follow_up(0), job(0, 6, 7)], "waiting"),
        (none, vec![acked("dlq", 4, Some(9)), follow_up(0)], "deadLettersBefore"),
        (none, vec![acked("completed", 4, None), follow_up(1)], "deadLettersBefore"),
        (none, vec![acked("dlq", 4, None), follow_up(0)], ""),
        (none, vec![acked("dlq", 4, None), follow_up(1)], ""),
    ] {
        let found = violations(&deliveries, &[limits]);
        let rules: Vec<&str> = found.iter().filter_map(|text| text.split(':').next()).collect();
        assert_eq!(rules.join(" "), expected, "{deliveries:?}");
    }
}
