//! The checker, which compares the recorded events of a history with what is stored at its end. It is a pure function,
//! so that `planted.rs` can test that it detects violations. I1 to I15 are the invariants in `docs/internals/architecture.md`.
//!
//! If a response was lost or requests overlapped, the checker accepts every order in which they may have taken effect.

use std::collections::{BTreeMap, BTreeSet};

use super::log::Lane;
use super::plan::{A_LONG_LEASE, BY_LABEL, Fault, GROUPS, Plan, RAISED_OFFSET};
use super::story::{Event, Moment, Pushed, Target, Told, What, short};

/// The tolerance, in microseconds, for clock differences, lock waits and scheduling between a broker's decision and its
/// commit.
const SLACK: Moment = 300_000;
/// How long a broker may keep working on a request after its client has disconnected, in microseconds.
const AFTERMATH: Moment = 3_000_000;

pub struct Judge<'a> {
    pub plan: &'a Plan,
    pub events: &'a [Event],
    pub lanes: &'a [Lane],
    /// The time by which all faults were over. A request without a response has taken effect by then, or never will.
    pub healed: Moment,
}

/// The offsets that one pop delivered from one partition.
struct Delivery<'a> {
    pop: &'a Event,
    offsets: Vec<i64>,
    auto_ack: bool,
    lease: Moment,
}

/// A seek or group deletion, which changes a group's position at some time between `sent` and `until`.
struct Reset {
    sent: Moment,
    until: Moment,
    /// Whether the group is certain to restart at the oldest stored message.
    is_back: bool,
}

impl Judge<'_> {
    /// Returns every violation.
    pub fn verdict(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        self.pushes(&mut wrong);
        self.order(&mut wrong);
        self.ids(&mut wrong);
        self.deletions(&mut wrong);
        self.births(&mut wrong);
        for group in &GROUPS[..self.plan.groups] {
            let mut missing = Vec::new();
            for lane in self.lanes {
                let deliveries = self.deliveries(group, lane, &mut wrong);
                self.no_return(group, lane, &deliveries, &mut wrong);
                self.leases(group, lane, &deliveries, &mut wrong);
                missing.extend(self.missing(group, lane, &deliveries));
                self.deleted_unread(group, lane, &mut wrong);
            }
            self.losses(group, &missing, &mut wrong);
            self.depths(group, &mut wrong);
        }
        wrong
    }

    fn until(&self, event: &Event) -> Moment {
        if event.is_answered { event.ended } else { self.healed.max(event.ended) }
    }

    /// The latest time at which the queue may have been deleted. Messages that were pushed before it may be gone.
    fn deleted_until(&self, queue: usize) -> Moment {
        let deletions = self.events.iter().filter(|e| matches!(e.what, What::DeleteQueue { queue: q } if q == queue));
        deletions.map(|event| self.until(event)).max().unwrap_or(0)
    }

    /// Like `deleted_until`, but also allows for messages that retention may have deleted.
    fn gone_until(&self, queue: usize) -> Moment {
        if self.plan.retains_unfinished { self.healed } else { self.deleted_until(queue) }
    }

    pub fn pushed(&self) -> impl Iterator<Item = (&Event, &Pushed)> {
        self.events.iter().flat_map(|event| match &event.what {
            What::Push(items) => items.iter().map(|item| (event, item)).collect::<Vec<_>>(),
            _ => Vec::new(),
        })
    }

    /// I8, I9: the status of each pushed message agrees with what is stored.
    fn pushes(&self, wrong: &mut Vec<String>) {
        let mut places: BTreeMap<u64, (&Lane, i64)> = BTreeMap::new();
        for lane in self.lanes {
            for (offset, message) in (lane.first..).zip(&lane.messages) {
                if places.insert(message.n, (lane, offset)).is_some() {
                    wrong.push(format!("I8: #{} is stored twice", message.n));
                }
            }
        }
        let by_number: BTreeMap<u64, &Event> = self.pushed().map(|(event, item)| (item.n, event)).collect();
        for (event, item) in self.pushed() {
            let place = places.get(&item.n);
            let what = format!("#{} ({}) in {}/{}", item.n, item.key, item.queue, item.partition);
            if place.is_some_and(|(lane, _)| (lane.queue, lane.partition) != (item.queue, item.partition)) {
                wrong.push(format!("I8: {what} is stored elsewhere"));
            }
            let may_be_gone = event.sent < self.gone_until(item.queue);
            match (&item.told, place) {
                (Told::Queued(told), Some((_, offset))) if told != offset => {
                    wrong.push(format!("I8: {what} was queued at {told} and is at {offset}"));
                }
                (Told::Queued(_) | Told::Stored, None) if !may_be_gone => {
                    wrong.push(format!("I8: {what} was queued and is lost"))
                }
                (Told::Duplicate | Told::Refused, Some(_)) => {
                    wrong.push(format!("I8: {what} is stored though its producer was told {:?}", item.told));
                }
                (Told::Duplicate | Told::Buffered, None)
                    if !may_be_gone && !self.has_original(event, item, &by_number) =>
                {
                    let told = &item.told;
                    wrong.push(format!("I9: {what} was told {told:?}, is not stored, and there is no original of it"));
                }
                _ => {}
            }
        }
        if self.plan.window > 0 {
            self.repeated(&by_number, wrong);
        }
        self.bundles(&places, wrong);
        self.plain_text(&places, wrong);
    }

    /// I10: a transaction stores all of its messages or none. Items with the same key in one partition count as one.
    fn bundles(&self, places: &BTreeMap<u64, (&Lane, i64)>, wrong: &mut Vec<String>) {
        let acks: BTreeSet<Moment> =
            self.events.iter().filter(|e| matches!(e.what, What::Ack { .. })).map(|event| event.sent).collect();
        for event in self.events.iter().filter(|event| acks.contains(&event.sent)) {
            let What::Push(items) = &event.what else { continue };
            let mut leaders: BTreeMap<(usize, usize, &str), u64> = BTreeMap::new();
            for item in items {
                leaders.entry((item.queue, item.partition, &item.key)).or_insert(item.n);
            }
            let stored = leaders.values().filter(|n| places.contains_key(n)).count();
            let may_be_gone = items.iter().any(|item| event.sent < self.gone_until(item.queue));
            if stored != 0 && stored != leaders.len() && !may_be_gone {
                wrong.push(format!("I10: of a transaction {stored} of {leaders:?} are stored"));
            }
        }
    }

    /// A message is stored encrypted if it was pushed through a broker that had confirmed the queue's encryption.
    fn plain_text(&self, places: &BTreeMap<u64, (&Lane, i64)>, wrong: &mut Vec<String>) {
        let told = self.events.iter().filter(|event| event.is_answered).filter_map(|event| match event.what {
            What::Encrypt { queue } => Some((event, queue)),
            _ => None,
        });
        for (told, queue) in told {
            let after = |event: &&Event| event.broker == told.broker && event.sent > told.ended;
            let pushed = self.pushed().filter(|(event, item)| after(event) && item.queue == queue);
            let plain = pushed.filter(|(_, item)| {
                places.get(&item.n).is_some_and(|(lane, offset)| lane.messages[(offset - lane.first) as usize].is_plain)
            });
            let plain: Vec<u64> = plain.map(|(_, item)| item.n).collect();
            if !plain.is_empty() {
                wrong.push(format!("encryption: {plain:?} lie there in plain text"));
            }
        }
    }

    /// Whether a stored message exists of which this item may be a duplicate.
    fn has_original(&self, event: &Event, item: &Pushed, by_number: &BTreeMap<u64, &Event>) -> bool {
        let window = self.plan.window * 1_000_000;
        let here = |lane: &&Lane| (lane.queue, lane.partition) == (item.queue, item.partition);
        let stored = self.lanes.iter().filter(here).flat_map(|lane| &lane.messages);
        stored.filter(|stored| stored.key == item.key && stored.n != item.n).any(|stored| {
            let Some(other) = by_number.get(&stored.n) else { return false };
            // For a spooled message, the window starts when the original was accepted, even if the original was stored
            // much later.
            let since = match item.told == Told::Buffered && other.is_answered {
                true => stored.committed.min(other.ended),
                false => stored.committed,
            };
            let apart = (event.sent - since).max(other.sent - event.ended);
            // Within one request, a repeated key is a duplicate whatever the window.
            other.sent == event.sent || window > 0 && apart < window + SLACK
        })
    }

    /// I9: no key is stored twice within the window.
    fn repeated(&self, by_number: &BTreeMap<u64, &Event>, wrong: &mut Vec<String>) {
        for lane in self.lanes {
            let mut last: BTreeMap<&str, (u64, Moment, Moment)> = BTreeMap::new();
            for stored in &lane.messages {
                let Some(event) = by_number.get(&stored.n) else { continue };
                let until = stored.committed.max(event.ended);
                if let Some((n, sent, _)) = last.insert(&stored.key, (stored.n, event.sent, until))
                    && until - sent.min(event.sent) < self.plan.window * 1_000_000 - SLACK
                {
                    let (key, place) = (&stored.key, (lane.queue, lane.partition));
                    wrong
                        .push(format!("I9: {key} is stored twice in {place:?} within its window: #{n}, #{}", stored.n));
                }
            }
        }
    }

    /// I7, I8: a push that returned before another was sent is stored before it. Unless both were `queued`, this holds
    /// only for pushes through the same broker, because each broker has its own spool.
    fn order(&self, wrong: &mut Vec<String>) {
        let events: BTreeMap<u64, (&Event, &Told)> = self.pushed().map(|(e, item)| (item.n, (e, &item.told))).collect();
        for lane in self.lanes {
            let stored: Vec<_> = lane.messages.iter().filter_map(|m| Some((m.n, events.get(&m.n)?))).collect();
            for (nth, (later, (event, told))) in stored.iter().enumerate() {
                let overtaken = stored[nth + 1..].iter().find(|(_, (before, told_before))| {
                    let is_direct = matches!((told, told_before), (Told::Queued(_), Told::Queued(_)));
                    let is_certain = !matches!(told_before, Told::Nothing) && !matches!(told, Told::Nothing);
                    before.ended < event.sent && (is_direct || is_certain && before.broker == event.broker)
                });
                if let Some((before, _)) = overtaken {
                    wrong.push(format!("I7: #{before} was answered before #{later} was sent, and stands behind it"));
                }
            }
        }
    }

    /// A group that was polling a label before a queue was created again starts at the new queue's first messages.
    fn births(&self, wrong: &mut Vec<String>) {
        let is_lost = |event: &Event| !event.is_answered && matches!(event.what, What::Pop { group: BY_LABEL, .. });
        if self.plan.retains_unfinished || self.events.iter().any(is_lost) {
            return;
        }
        for lane in self.lanes.iter().filter(|lane| self.deleted_until(lane.queue) > 0) {
            let first = self.deliveries(BY_LABEL, lane, wrong).first().map(|delivery| delivery.offsets[0]);
            if let Some(first) = first.filter(|first| ![0, RAISED_OFFSET].contains(first)) {
                wrong.push(format!("birth: who waited by label began at {first} of {}", short(&lane.id)));
            }
        }
    }

    /// Returns a group's deliveries from one partition, and checks that each batch has consecutive offsets.
    fn deliveries(&self, group: &str, lane: &Lane, wrong: &mut Vec<String>) -> Vec<Delivery<'_>> {
        let offsets: BTreeMap<u64, i64> = lane.messages.iter().map(|m| m.n).zip(lane.first..).collect();
        let mut deliveries = Vec::new();
        for pop in self.events {
            let What::Pop { group: of, got, auto_ack, lease_seconds, .. } = &pop.what else { continue };
            let offsets: Vec<i64> =
                got.iter().filter(|m| m.lane == lane.id).filter_map(|m| offsets.get(&m.n).copied()).collect();
            if *of != group || offsets.is_empty() {
                continue;
            }
            // A pop that takes longer than its lease may claim a partition a second time.
            let lease = lease_seconds * 1_000_000;
            if pop.ended - pop.sent < lease && offsets.windows(2).any(|pair| pair[1] != pair[0] + 1) {
                wrong.push(format!("I11: {group} got {offsets:?} of {} in one batch", short(&lane.id)));
            }
            deliveries.push(Delivery { pop, offsets, auto_ack: *auto_ack, lease });
        }
        deliveries
    }

    /// The seeks and group deletions that may have changed a group's position in a queue.
    fn resets(&self, group: &str, queue: usize) -> Vec<Reset> {
        let reset = |event: &Event| {
            let is_back = match &event.what {
                What::Seek { group: g, queue: q, to } if *g == group && *q == queue => *to == Target::Beginning,
                What::DeleteGroup { group: g, queue: q } if *g == group && *q == queue => group != "new",
                _ => return None,
            };
            Some(Reset { sent: event.sent, until: self.until(event), is_back: is_back && event.is_answered })
        };
        self.events.iter().filter_map(reset).collect()
    }

    /// I1, I3, I11: a completed message is not delivered again, unless a seek or group deletion has reset the group.
    fn no_return(&self, group: &str, lane: &Lane, deliveries: &[Delivery<'_>], wrong: &mut Vec<String>) {
        let offsets: BTreeMap<u64, i64> = lane.messages.iter().map(|m| m.n).zip(lane.first..).collect();
        let mut finished: Vec<(&Event, i64)> = Vec::new();
        for event in self.events.iter().filter(|event| event.is_answered) {
            let What::Ack { group: of, items } = &event.what else { continue };
            let mine: Vec<_> = items.iter().filter(|item| *of == group && item.lane == lane.id).collect();
            if mine.iter().all(|item| item.status == "completed" && item.success == Some(true) && item.has_lease) {
                let last = mine.iter().filter_map(|item| offsets.get(&item.n)).max();
                finished.extend(last.map(|last| (event, *last)));
            }
        }
        finished.extend(deliveries.iter().filter(|d| d.auto_ack).map(|d| (d.pop, d.offsets[d.offsets.len() - 1])));
        let resets = self.resets(group, lane.queue);
        for Delivery { pop, offsets, .. } in deliveries {
            let came_back = finished.iter().find(|(end, last)| {
                let moved = resets.iter().any(|reset| reset.until > end.sent && reset.sent < pop.ended);
                end.ended < pop.sent && offsets[0] <= *last && !moved
            });
            if let Some((_, last)) = came_back {
                let (id, from) = (short(&lane.id), offsets[0]);
                wrong.push(format!("I3: {group} had finished {id} up to {last}, and got {from} again"));
            }
        }
    }

    /// I2: no consumer receives messages from a partition while another consumer of its group holds the lease.
    fn leases(&self, group: &str, lane: &Lane, deliveries: &[Delivery<'_>], wrong: &mut Vec<String>) {
        if self.plan.faults.contains(&Fault::CrashServer) {
            return; // A database crash may undo a claim, which only causes a redelivery.
        }
        let resets = self.resets(group, lane.queue);
        for held in deliveries.iter().filter(|delivery| !delivery.auto_ack) {
            let held_until = held.pop.sent + held.lease - SLACK;
            for other in deliveries.iter().filter(|o| o.pop.sent > held.pop.ended && o.pop.ended < held_until) {
                let (from, to) = (held.pop.sent, other.pop.ended);
                let may_be_released = self.events.iter().any(|event| {
                    let What::Ack { group: of, items } = &event.what else {
                        return matches!(event.what, What::EndLeases) && event.sent < to && event.ended > from;
                    };
                    *of == group
                        && event.sent < to
                        && self.until(event) > from
                        && items.iter().any(|i| i.lane == lane.id)
                });
                if !may_be_released && !resets.iter().any(|reset| reset.sent < to && reset.until > from) {
                    wrong.push(format!("I2: {group} got {} twice within one lease", short(&lane.id)));
                }
            }
        }
    }

    /// The number and commit time of each message that a group should have received and did not.
    fn missing(&self, group: &str, lane: &Lane, deliveries: &[Delivery<'_>]) -> Vec<(u64, Moment)> {
        let resets = self.resets(group, lane.queue);
        let last = resets.last();
        let is_clear = last.is_none_or(|last| resets[..resets.len() - 1].iter().all(|other| other.until < last.sent));
        // Messages that were pushed after `from` must be delivered, and only deliveries that ended after `since` count.
        let (mut from, since) = match last {
            None => (0, 0),
            Some(last) if is_clear && last.is_back => (0, last.sent),
            Some(_) => (resets.iter().map(|reset| reset.until).max().unwrap_or(0), 0),
        };
        // A seek does not outlive its queue: the queue's deletion also deletes the group.
        let is_back = last.is_some_and(|last| is_clear && last.is_back && last.sent >= self.deleted_until(lane.queue));
        if group == "new" && !is_back {
            let registered = self.events.iter().filter(|event| {
                let born = self.deleted_until(lane.queue).max(from);
                let What::Pop { group: of, registers, .. } = &event.what else { return false };
                *of == group && *registers == Some(lane.queue) && event.is_answered && event.sent > born
            });
            from = registered.map(|event| event.ended).min().unwrap_or(Moment::MAX);
        }
        // An ack without a lease id completes all earlier offsets, including those that a seek has just made pending
        // again.
        let leap = self.last_without_lease(group, lane, since);
        let counts = |pop: &Event, offset: i64| pop.ended > since || offset <= leap;
        let offsets = deliveries.iter().flat_map(|d| d.offsets.iter().map(|offset| (d.pop, *offset)));
        let got: BTreeSet<i64> = offsets.filter(|(pop, offset)| counts(pop, *offset)).map(|(_, o)| o).collect();
        let pushed: BTreeMap<u64, Moment> = self.pushed().map(|(event, item)| (item.n, event.sent)).collect();
        let owed = (lane.first..).zip(&lane.messages).filter(|(offset, message)| {
            !got.contains(offset) && pushed.get(&message.n).is_some_and(|sent| *sent > from)
        });
        owed.map(|(_, message)| (message.n, message.committed)).collect()
    }

    /// I12: `completedRetentionSeconds` never deletes a message that a registered group has not received.
    fn deleted_unread(&self, group: &str, lane: &Lane, wrong: &mut Vec<String>) {
        let resets = self.resets(group, lane.queue);
        if !self.plan.retains_unfinished || !resets.is_empty() || self.deleted_until(lane.queue) > 0 {
            return;
        }
        let mine = |event: &&Event| matches!(&event.what, What::Pop { group: of, .. } if *of == group);
        let registered = self.events.iter().filter(mine).filter(|event| {
            event.is_answered && matches!(event.what, What::Pop { registers, .. } if registers == Some(lane.queue))
        });
        let Some(registered) = registered.map(|event| event.ended).min() else { return };
        let got = self.events.iter().filter(mine).flat_map(|event| match &event.what {
            What::Pop { got, .. } => got.iter().map(|message| message.n).collect::<Vec<_>>(),
            _ => Vec::new(),
        });
        let got: BTreeSet<u64> = got.collect();
        let may_be_lost = self
            .events
            .iter()
            .filter(mine)
            .any(|event| !event.is_answered && matches!(event.what, What::Pop { auto_ack: true, .. }));
        let unread = self.pushed().filter(|(event, item)| {
            let here = (item.queue, item.partition) == (lane.queue, lane.partition);
            here && matches!(item.told, Told::Queued(offset) if offset < lane.first) && event.sent > registered
        });
        let unread: Vec<u64> = unread.map(|(_, item)| item.n).filter(|n| !got.contains(n)).collect();
        if !unread.is_empty() && !may_be_lost {
            wrong.push(format!("I12: retention deleted {unread:?}, which {group} had not read"));
        }
    }

    /// The highest offset to which acks without a lease id may have moved a group after `since`, or -1.
    fn last_without_lease(&self, group: &str, lane: &Lane, since: Moment) -> i64 {
        let offsets: BTreeMap<u64, i64> = lane.messages.iter().map(|m| m.n).zip(lane.first..).collect();
        let acks = self.events.iter().filter(|event| self.until(event) > since).filter_map(|event| match &event.what {
            What::Ack { group: of, items } if *of == group => Some(items),
            _ => None,
        });
        let items = acks.flatten().filter(|item| !item.has_lease && item.lane == lane.id);
        items.filter_map(|item| offsets.get(&item.n)).max().copied().unwrap_or(-1)
    }

    /// A group's reported backlog equals the number of messages that it then receives, up to the next push or seek.
    fn depths(&self, group: &str, wrong: &mut Vec<String>) {
        let queues: BTreeMap<&str, usize> = self.lanes.iter().map(|lane| (lane.id.as_str(), lane.queue)).collect();
        for asked in self.events {
            let What::Depth { group: of, queue, pending } = asked.what else { continue };
            let later = self.events.iter().filter(|event| event.sent > asked.ended);
            let is_end = |event: &&Event| match &event.what {
                What::Push(_) => true,
                What::Seek { group: of, .. } => *of == group,
                _ => false,
            };
            let until = later.clone().find(is_end).map_or(Moment::MAX, |event| event.sent);
            let got: BTreeSet<u64> = later
                .filter(|event| event.sent < until)
                .flat_map(|event| match &event.what {
                    What::Pop { group: of, got, .. } if *of == group => got.as_slice(),
                    _ => &[],
                })
                .filter(|message| queues.get(message.lane.as_str()) == Some(&queue))
                .map(|message| message.n)
                .collect();
            if of == group && self.plan.lease_seconds != A_LONG_LEASE && got.len() as i64 != pending {
                wrong.push(format!(
                    "depth: {group} was said to owe {pending} messages of queue {queue} and got {got:?}"
                ));
            }
        }
    }

    /// I11: each `autoAck` pop without a response may have lost one batch. No other message may be lost.
    fn losses(&self, group: &str, missing: &[(u64, Moment)], wrong: &mut Vec<String>) {
        let lost = self.events.iter().filter_map(|event| match &event.what {
            What::Pop { group: of, batch, auto_ack: true, .. } if *of == group && !event.is_answered => {
                Some((event.ended + AFTERMATH, *batch))
            }
            _ => None,
        });
        let lost: Vec<(Moment, usize)> = lost.collect();
        let taken: usize = lost.iter().map(|(_, batch)| batch).sum();
        let late = missing.iter().any(|(_, committed)| lost.iter().all(|(until, _)| until < committed));
        if missing.len() > taken || late {
            let numbers: Vec<u64> = missing.iter().map(|(n, _)| *n).collect();
            wrong.push(format!("I11: {group} never got {numbers:?}; lost answers may have taken {taken}"));
        }
    }
}
