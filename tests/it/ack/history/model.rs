//! The reference model of a queue. It tracks the state of every message for every group, where the broker stores only a
//! cursor. It is written from the protocol (`docs/reference/protocol/ack.md`) and not from the broker's code.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde_json::Value;

use super::coverage::{Event, Seen};
use super::retries::{Retries, Wait};

mod crossings;
mod erasure;
mod jobs;
mod offsets;
mod replays;
mod suspects;

/// The status of an ack item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    Completed,
    Retry,
    Failed,
    Dlq,
}

impl Status {
    /// Chooses a status from the random byte `kind`. It is `Completed`, except for four in every `of` values.
    pub fn drawn(kind: u8, of: u8) -> Status {
        [Status::Retry, Status::Failed, Status::Failed, Status::Dlq]
            .get(usize::from(kind % of))
            .copied()
            .unwrap_or(Status::Completed)
    }

    /// The name of the status in the protocol.
    pub fn word(self) -> &'static str {
        match self {
            Status::Completed => "completed",
            Status::Retry => "retry",
            Status::Failed => "failed",
            Status::Dlq => "dlq",
        }
    }
}

/// Which lease an ack names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    None,
    /// The lease of the pop with this number.
    Of(usize),
}

/// One ack item.
#[derive(Clone, Debug)]
pub struct Said {
    pub partition: usize,
    pub id: String,
    pub offset: Option<usize>,
    pub claim: Claim,
    pub status: Status,
    pub reason: Option<String>,
    pub delay_ms: Option<u32>,
}

/// The result of an ack item: success or the error text, `leaseReleased`, `dlq` and `noop`.
pub type Told = (Result<(), &'static str>, bool, bool, bool);

/// A cursor row: `committed`, `batch_end`, the number of the pop that took the lease, whether the lease is live, the
/// retry count, and whether a retry delay is running.
pub type Row = (i64, Option<i64>, Option<usize>, bool, i32, bool);

/// The headers of a message as a JSON object, if it has any.
pub type Headers = Option<Value>;

/// A dead letter.
#[derive(Clone, Debug, PartialEq)]
pub struct Letter {
    pub offset: usize,
    pub id: String,
    pub headers: Headers,
    pub reason: String,
    pub retries: i32,
}

pub const NO_CONSUMER: &str = "consumer not found";
pub const STALE: &str = "invalid or expired lease";
pub const PASSED: &str = "already committed: the cursor moved past this message before this ack";
pub const UNRESOLVABLE: &str =
    "unresolvable: transaction not in the ack window (hash purged or never pushed); if leased, the message redelivers";
pub const REJECTED: &str = "dlq rejected: the message was deleted by retention";

/// Queue options.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    pub retry_limit: i32,
    pub dead_letters: bool,
    pub retries: Retries,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Pending,
    Finished,
    Filed,
    Dropped,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    pop: usize,
    end: usize,
    live: bool,
    /// How often its first message had been delivered without an ack before.
    unanswered: usize,
    /// Whether its first message was in the previous delivery.
    is_repeat: bool,
    /// Whether its pop had `details=true`.
    is_detailed: bool,
}

/// The state of one consumer group in one partition.
#[derive(Clone, Debug, Default)]
struct Lane {
    fates: Vec<Fate>,
    lease: Option<Lease>,
    /// The offsets of the latest delivery. They outlive its lease, but not a seek.
    delivered: Range<usize>,
    budget_used: i32,
    /// The retry delay. It lasts until [`Model::release_held`].
    held: Option<Wait>,
    /// By offset: deliveries whose lease expired and was then replaced by another.
    unanswered: BTreeMap<usize, usize>,
    /// The offsets of messages that were removed under a live lease.
    removed_in_flight: Vec<usize>,
}

#[derive(Clone, Debug, Default)]
struct Log {
    ids: Vec<String>,
    headers: Vec<Headers>,
    /// By offset: the group of a message that was replayed with `onlyFailedGroup`.
    only_for: BTreeMap<usize, usize>,
    /// By offset: the original of a replay in its own partition.
    originals: BTreeMap<usize, usize>,
    /// The replays that a deletion has hidden, as (group, offset).
    hidden: BTreeSet<(usize, usize)>,
    stored_from: usize,
    hashes_from: usize,
}

/// The model of one queue.
#[derive(Clone, Debug)]
pub struct Model {
    options: Options,
    logs: Vec<Log>,
    lanes: BTreeMap<(usize, usize), Lane>,
    letters: BTreeMap<(usize, usize), Vec<Letter>>,
    /// The paused cursors, as (partition, group).
    pub paused: BTreeSet<(usize, usize)>,
    pub seen: Seen,
}

impl Log {
    fn letter(&self, offset: usize, reason: String, retries: i32) -> Letter {
        Letter { offset, id: self.ids[offset].clone(), headers: self.headers[offset].clone(), reason, retries }
    }
}

impl Lane {
    /// The offset of the first pending message.
    fn next(&self) -> usize {
        self.fates.iter().position(|fate| *fate == Fate::Pending).unwrap_or(self.fates.len())
    }

    fn unanswered(&self, offset: usize) -> usize {
        self.unanswered.get(&offset).copied().unwrap_or(0)
    }

    /// Moves the cursor to `end`. The retry budget belongs to the message at the cursor, so it starts over.
    fn finish_to(&mut self, end: usize) {
        self.budget_used = 0;
        for fate in self.fates.iter_mut().take(end).filter(|fate| **fate == Fate::Pending) {
            *fate = Fate::Finished;
        }
    }
}

impl Model {
    pub fn new(options: Options, partitions: usize) -> Model {
        let logs = vec![Log::default(); partitions];
        let (lanes, letters, paused) = Default::default();
        Model { options, logs, lanes, letters, paused, seen: Seen::default() }
    }

    pub fn push(&mut self, partition: usize, ids: &[String]) {
        ids.iter().for_each(|id| self.push_with(partition, id.clone(), None));
    }

    pub fn push_with(&mut self, partition: usize, id: String, headers: Headers) {
        self.logs[partition].ids.push(id);
        self.logs[partition].headers.push(headers);
        let count = self.logs[partition].ids.len();
        for (_, lane) in self.lanes.iter_mut().filter(|((p, _), _)| *p == partition) {
            lane.fates.resize(count, Fate::Pending);
        }
    }

    /// The number of messages ever pushed to a partition.
    pub fn count(&self, partition: usize) -> usize {
        self.logs[partition].ids.len()
    }

    /// Where the stored messages of a partition start, where its hashes start, and its last offset.
    pub fn bounds(&self, partition: usize) -> Option<(i64, i64, i64)> {
        let log = &self.logs[partition];
        let bounds = (log.stored_from as i64, log.hashes_from as i64, log.ids.len() as i64 - 1);
        (!log.ids.is_empty()).then_some(bounds)
    }

    /// Applies a pop with `subscriptionMode=all`, and returns the ids and headers that it delivers. `pop` is the pop's
    /// number.
    pub fn pop(&mut self, partition: usize, group: usize, pop: usize, batch: usize) -> Vec<(String, Headers)> {
        let log = &self.logs[partition];
        if log.ids.is_empty() {
            return Vec::new(); // no such partition yet
        }
        let rival = self.most_unanswered_in_flight(group);
        let met = self.lanes.contains_key(&(partition, group));
        let lane = self.lanes.entry((partition, group)).or_default();
        if !met {
            lane.fates = vec![Fate::Finished; log.stored_from];
        }
        lane.fates.resize(log.ids.len(), Fate::Pending);
        let first = lane.next().max(log.stored_from);
        let end = (first + batch).min(log.ids.len());
        if lane.lease.is_some_and(|lease| lease.live) {
            return Vec::new();
        }
        if first >= end {
            // If retention has deleted every message, the pop moves the cursor to the end of the partition.
            if log.stored_from == log.ids.len() && lane.next() < log.ids.len() {
                lane.finish_to(log.ids.len());
                lane.lease = None;
            }
            return Vec::new();
        }
        if lane.held.is_some() || self.paused.contains(&(partition, group)) {
            return Vec::new();
        }
        if log.excludes(group, first) {
            lane.skip(first);
            self.seen.note(Event::SkippedByOtherGroup);
            return self.pop(partition, group, pop, batch);
        }
        // A batch omits the messages for other groups, and ends with its last delivered message.
        let end = (first..end).rfind(|offset| !log.excludes(group, *offset)).map_or(end, |last| last + 1);
        let unanswered = lane.unanswered(first) + usize::from(lane.lease.is_some_and(|expired| expired.end > first));
        let was_alone = lane.lease.is_some() && lane.delivered == (first..first + 1);
        if let Some(reason) = self.options.retries.gives_up(unanswered, was_alone) {
            lane.count_expiry(first);
            self.seen.note(Event::MaxDeliveriesReached);
            if self.options.dead_letters {
                let letter = log.letter(first, reason, lane.budget_used);
                self.letters.entry((partition, group)).or_default().push(letter);
            }
            lane.finish_to(first + 1);
            lane.fates[first] = if self.options.dead_letters { Fate::Filed } else { Fate::Dropped };
            return self.pop(partition, group, pop, batch);
        }
        if suspects::exclude_each_other(self.options.retries, unanswered, rival) {
            return Vec::new();
        }
        lane.count_expiry(first);
        let end = if self.options.retries.isolates(unanswered) { first + 1 } else { end };
        if first > lane.next().max(lane.delivered.start) {
            // Retention deleted the message that the failures were charged to.
            lane.budget_used = 0;
        }
        let is_repeat = lane.delivered.contains(&first);
        lane.lease = Some(Lease { pop, end, live: true, unanswered, is_repeat, is_detailed: false });
        lane.delivered = first..end;
        if log.headers[first..end].iter().any(Option::is_some) {
            self.seen.note(Event::HeadersDelivered);
        }
        if log.only_for.range(first..end).any(|(_, only)| *only == group) {
            self.seen.note(Event::DeliveredToOnlyGroup);
        }
        let delivered = (first..end).filter(|offset| !log.excludes(group, *offset));
        delivered.map(|offset| (log.ids[offset].clone(), log.headers[offset].clone())).collect()
    }

    /// Expires every lease.
    pub fn expire(&mut self) {
        self.lanes.values_mut().filter_map(|lane| lane.lease.as_mut()).for_each(|lease| lease.live = false);
    }

    /// Ends every retry delay.
    pub fn release_held(&mut self) {
        self.lanes.values_mut().for_each(|lane| lane.held = None);
    }

    /// Moves the group's cursor so that `next` is its next offset, or the first retained offset if that is later. This
    /// clears the lease, the retry count and the retry delay (invariant I13).
    pub fn seek(&mut self, partition: usize, group: usize, next: usize) {
        let log = &self.logs[partition];
        if log.ids.is_empty() {
            return; // no such partition yet
        }
        let next = next.max(log.stored_from);
        let lane = self.lanes.entry((partition, group)).or_default();
        lane.fates = (0..log.ids.len()).map(|at| if at < next { Fate::Finished } else { Fate::Pending }).collect();
        (lane.lease, lane.delivered, lane.budget_used, lane.held) = (None, 0..0, 0, None);
        lane.unanswered.clear();
    }

    /// Deletes a group, and returns how many cursors it had.
    pub fn delete_group(&mut self, group: usize) -> usize {
        let before = self.lanes.len();
        self.lanes.retain(|(_, of), _| *of != group);
        self.paused.retain(|(_, of)| *of != group);
        before - self.lanes.len()
    }

    /// Deletes the hashes before the offset `to`.
    pub fn purge(&mut self, partition: usize, to: usize) {
        let log = &mut self.logs[partition];
        log.hashes_from = log.hashes_from.max(to);
    }

    /// Deletes the messages before the offset `to`.
    pub fn retain(&mut self, partition: usize, to: usize) {
        let log = &mut self.logs[partition];
        log.stored_from = log.stored_from.max(to);
    }

    /// Applies one ack request, and returns the expected result of each item.
    pub fn ack(&mut self, group: usize, group_name: &str, said: &[Said]) -> Vec<Told> {
        let mut groups: Vec<((usize, Claim), Vec<usize>)> = Vec::new();
        for (nth, item) in said.iter().enumerate() {
            match groups.iter_mut().find(|(key, _)| *key == (item.partition, item.claim)) {
                Some((_, members)) => members.push(nth),
                None => groups.push(((item.partition, item.claim), vec![nth])),
            }
        }
        let mut told = vec![(Ok(()), false, false, false); said.len()];
        for ((partition, claim), members) in groups {
            let items: Vec<&Said> = members.iter().map(|nth| &said[*nth]).collect();
            let answers = self.ack_group(partition, (group, group_name), claim, &items);
            members.into_iter().zip(answers).for_each(|(nth, answer)| told[nth] = answer);
        }
        told
    }

    fn ack_group(&mut self, partition: usize, group: (usize, &str), claim: Claim, said: &[&Said]) -> Vec<Told> {
        let refuse = |error| vec![(Err(error), false, false, false); said.len()];
        let (options, log) = (self.options, &self.logs[partition]);
        let Some(lane) = self.lanes.get_mut(&(partition, group.0)) else { return refuse(NO_CONSUMER) };
        let live = lane.lease.filter(|lease| lease.live);
        match claim {
            Claim::None => {}
            Claim::Of(pop) if live.is_some_and(|lease| lease.pop == pop) => {}
            Claim::Of(_) => return refuse(STALE),
        }
        let next = lane.next();
        let leased_end = lane.lease.map_or(0, |lease| lease.end);
        let delivered_end = lane.delivered.end;
        // The broker can resolve an id while either its hash or its message is stored.
        let known_from = log.hashes_from.min(log.stored_from);
        // The offsets that an id may refer to: all matches in the leased range. If there are none and no lease is live,
        // the first match after that range.
        let candidates = |id: &str| -> Vec<usize> {
            let from = next.max(known_from);
            let hits = |range: Range<usize>| range.filter(|o| log.ids[*o] == id).collect::<Vec<_>>();
            let spanned = hits(from.min(leased_end)..leased_end);
            if !spanned.is_empty() || live.is_some() {
                return spanned;
            }
            hits(from.max(leased_end).min(log.ids.len())..log.ids.len()).into_iter().take(1).collect()
        };
        // An ack of a finished message must not reach a later message with the same id that nobody has received.
        let is_repeated = |id: &str| {
            candidates(id).first().is_some_and(|offset| *offset >= delivered_end)
                && (known_from..next).any(|offset| log.ids[offset] == id)
        };
        let is_detailed = lane.lease.is_some_and(|lease| lease.is_detailed);
        let meant = |item: &Said| match log.named_offset(item, is_detailed) {
            Some(at) if at >= next.max(known_from) && (live.is_none() || at < leased_end) => vec![at],
            None if !is_repeated(&item.id) => candidates(&item.id),
            _ => Vec::new(),
        };
        let behind = |item: &Said| match log.named_offset(item, is_detailed) {
            Some(at) => at < next,
            None => is_repeated(&item.id) || (log.hashes_from..next).any(|offset| log.ids[offset] == item.id),
        };

        let mut completed = vec![false; log.ids.len()];
        let mut signals: Vec<Option<Status>> = vec![None; log.ids.len()];
        for item in said {
            let offsets = meant(item);
            match (item.status, offsets.first(), offsets.last()) {
                (Status::Completed, _, Some(last)) => completed[*last] = true,
                (signal, Some(first), _) => signals[*first] = signals[*first].max(Some(signal)),
                _ => {}
            }
        }
        let poison = signals.iter().enumerate().find_map(|(at, signal)| signal.map(|signal| (at, signal)));
        let ceiling = poison.map_or(log.ids.len(), |(at, _)| at);
        let prefix = (next..ceiling).rev().find(|offset| completed[*offset]);
        let (mut ended, mut filed, mut rejected) = (false, None, None);
        if let Some(last) = prefix {
            lane.finish_to(last + 1);
            ended = poison.is_none() && lane.lease.is_some_and(|lease| last + 1 >= lease.end);
        }
        if ended {
            (lane.budget_used, lane.held) = (0, None);
        }
        if let Some((at, signal)) = poison {
            ended = true;
            let deciding = said.iter().filter(|i| i.status == signal && meant(i).first() == Some(&at));
            let asked = deciding.filter_map(|i| i.delay_ms).max();
            if signal == Status::Retry {
                lane.held = asked.map_or(lane.held, Wait::asked);
            } else if signal == Status::Failed && lane.budget_used < options.retry_limit {
                lane.held = asked.map_or(options.retries.wait(lane.budget_used).or(lane.held), Wait::asked);
                if asked.is_none() && options.retries.backs_off(lane.budget_used) {
                    self.seen.note(Event::BackedOff);
                }
                lane.budget_used += 1;
            } else {
                let (keep, retries) = (signal == Status::Dlq || options.dead_letters, lane.budget_used);
                if keep && at < log.stored_from {
                    rejected = Some(at);
                } else {
                    lane.finish_to(at + 1);
                    lane.fates[at] = if keep { Fate::Filed } else { Fate::Dropped };
                }
                if keep && rejected.is_none() {
                    filed = Some(at);
                    let nacks = || said.iter().filter(|i| i.status != Status::Completed && i.reason.is_some());
                    let own = nacks().find(|i| meant(i).first() == Some(&at)).or_else(|| nacks().next());
                    let reason = own.and_then(|i| i.reason.clone()).unwrap_or_else(|| "Retries exhausted".to_owned());
                    let letter = log.letter(at, reason, retries);
                    if !log.is_removed(at) {
                        self.letters.entry((partition, group.0)).or_default().push(letter);
                    }
                }
                (lane.budget_used, lane.held) = (0, None);
            }
        }
        let released = ended && live.is_some();
        let answer = |item: &&Said| -> Told {
            let offsets = meant(item);
            let nacked = if item.status == Status::Completed { None } else { offsets.first().copied() };
            match (offsets.is_empty(), behind(item), item.status) {
                (false, _, _) if nacked.is_some() && nacked == rejected => (Err(REJECTED), released, false, false),
                (false, _, _) => (Ok(()), released, nacked.is_some() && nacked == filed, false),
                (true, false, _) => (Err(UNRESOLVABLE), false, false, false),
                (true, true, Status::Completed) => (Ok(()), released, false, true),
                (true, true, _) => (Err(PASSED), released, false, false),
            }
        };
        let told = said.iter().map(answer).collect();
        if said.iter().any(|item| log.named_offset(item, is_detailed).is_some()) {
            self.seen.note(Event::AckedByOffset);
        }
        if ended {
            lane.lease = None;
        }
        told
    }

    /// The expected cursor rows, by (partition, group).
    pub fn rows(&self) -> BTreeMap<(usize, usize), Row> {
        let row = |lane: &Lane| {
            let lease = lane.lease;
            (
                lane.next() as i64 - 1,
                lease.map(|lease| lease.end as i64 - 1),
                lease.map(|lease| lease.pop),
                lease.is_some_and(|lease| lease.live),
                lane.budget_used,
                lane.held.is_some(),
            )
        };
        self.lanes.iter().map(|(key, lane)| (*key, row(lane))).collect()
    }

    /// The retry delay of a group on a partition.
    pub fn wait(&self, partition: usize, group: usize) -> Option<Wait> {
        self.lanes.get(&(partition, group))?.held
    }

    /// The expected dead letters by (partition, group), oldest first.
    pub fn letters(&self) -> &BTreeMap<(usize, usize), Vec<Letter>> {
        &self.letters
    }
}
