//! The ledger: what was stored, delivered and acknowledged, and every promise that the broker broke.
//!
//! A *lane* is a partition of a queue that this run made; one producer at a time writes to it, so the messages of a
//! lane are numbered 0, 1, 2, … in the order in which the broker must deliver them. That keeps the ledger small: a
//! few numbers per lane and group instead of a set of messages. Only what breaks the sequence is remembered one by
//! one, up to a bound.
//!
//! What is legal and what is not:
//! - A message that was delivered and not acknowledged may come again (counted), a message that was acknowledged may not.
//! - An answer starts at the first message that is not acknowledged, and goes on without a gap.
//! - An ack that was refused did nothing: its messages come again. One without an answer did all or nothing: either its
//!   messages come again, or the cursor is seen past them.
//! - While one lease runs and nothing was sent to end it, the same (lane, group) is not handed out again.
//! - At the end every stored message was delivered to and acknowledged by every group.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::Serialize;

mod reader;
#[cfg(test)]
mod tests;
mod violation;

use reader::{Event, Place, Reader};
pub use violation::Violation;

const SHARDS: usize = 64;
/// Violations of one kind described in words; the rest are only counted.
const NOTES_PER_KIND_MAX: u64 = 5;
/// Single messages remembered as missing; past it they count as lost at once.
const MISSING_MAX: u64 = 1_000_000;
/// With more pairs of lane and group than this, no history is kept of each.
const HISTORIES_MAX: usize = 20_000;
/// Histories of missing messages kept in each shard until the end.
const STORIES_MAX: usize = 4;

/// What an ack did to a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckFate {
    /// Answered with success.
    Done,
    /// No answer, or one that says that the outcome is not known.
    Unknown,
    /// Answered with an error: nothing happened.
    Refused,
}

#[derive(Default, Clone)]
struct Lane {
    /// Numbers given out: the next message has this one.
    sent: u32,
    /// All below are stored.
    stored: u32,
}

#[derive(Default)]
struct Shard {
    lanes: Vec<Lane>,
    /// `groups` entries per lane.
    readers: Vec<Reader>,
    missing: HashMap<(u32, usize), BTreeSet<u32>>,
    /// What had happened when the first message went missing, in words.
    stories: HashMap<(u32, usize), String>,
}

/// The books of one run. Shared by all its workers.
pub struct Ledger {
    shards: Vec<Mutex<Shard>>,
    groups: usize,
    lease_ms: u32,
    check_leases: bool,
    stored: AtomicU64,
    /// Of the stored ones, those acknowledged; over all groups.
    settled: AtomicU64,
    redelivered: AtomicU64,
    /// Of the settled ones, those whose ack had no answer, and was seen at the cursor.
    unanswered: AtomicU64,
    missing: AtomicU64,
    counts: [AtomicU64; Violation::ALL.len()],
    notes: Mutex<Vec<String>>,
}

/// The ledger's judgement at the end.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Verdict {
    /// Messages that the broker took.
    pub stored: u64,
    /// Of them, acknowledged with success; over all groups.
    pub acked: u64,
    /// Their ack had no answer, and the cursor was seen past them: it was carried out.
    pub acked_unanswered: u64,
    /// Deliveries that were repeats of unacknowledged messages: legal.
    pub redelivered: u64,
    /// Broken promises by kind; only those that occurred.
    pub violations: BTreeMap<Violation, u64>,
    /// The first of them in words.
    pub notes: Vec<String>,
}

impl Verdict {
    /// Whether every promise was kept.
    pub fn holds(&self) -> bool {
        self.violations.is_empty()
    }

    /// Adds the judgement of a run that this one fed.
    pub fn and(mut self, other: Self) -> Self {
        for (kind, count) in other.violations {
            *self.violations.entry(kind).or_default() += count;
        }
        self.notes.extend(other.notes);
        self.redelivered += other.redelivered;
        self
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Ledger {
    /// Books for `lanes` lanes that `groups` groups read. `lease_seconds` is what every pop asks for. Without
    /// `check_leases` an early end of a lease is legal: a crash of the database may lose one.
    pub fn new(lanes: u32, groups: usize, lease_seconds: u32, check_leases: bool) -> Self {
        let reader = Reader::new(lanes as usize * groups <= HISTORIES_MAX);
        let shards = (0..SHARDS)
            .map(|shard| {
                let count = (lanes as usize + SHARDS - 1 - shard) / SHARDS;
                Mutex::new(Shard {
                    lanes: vec![Lane::default(); count],
                    readers: vec![reader.clone(); count * groups],
                    ..Shard::default()
                })
            })
            .collect();
        Self {
            shards,
            groups,
            lease_ms: lease_seconds * 1000,
            check_leases,
            stored: AtomicU64::new(0),
            settled: AtomicU64::new(0),
            redelivered: AtomicU64::new(0),
            unanswered: AtomicU64::new(0),
            missing: AtomicU64::new(0),
            counts: Default::default(),
            notes: Mutex::new(Vec::new()),
        }
    }

    fn shard(&self, lane: u32) -> Option<(MutexGuard<'_, Shard>, usize)> {
        let (shard, at) = (lane as usize % SHARDS, lane as usize / SHARDS);
        let guard = lock(&self.shards[shard]);
        (at < guard.lanes.len()).then_some((guard, at))
    }

    /// Records a broken promise; `what` is asked for words only while there is room for them.
    pub fn violation(&self, kind: Violation, count: u64, what: impl FnOnce() -> String) {
        // Kinds that come by the thousand must not crowd out the words of the others.
        if self.counts[kind as usize].fetch_add(count, Relaxed) < NOTES_PER_KIND_MAX {
            lock(&self.notes).push(format!("{kind:?}: {}", what()));
        }
    }

    /// Whether leases are judged.
    pub fn checks_leases(&self) -> bool {
        self.check_leases
    }

    /// Gives out the next `count` numbers of a lane, and answers the first. The caller is the lane's only producer.
    pub fn take_numbers(&self, lane: u32, count: u32) -> u32 {
        let Some((mut shard, at)) = self.shard(lane) else { return 0 };
        let first = shard.lanes[at].sent;
        shard.lanes[at].sent += count;
        first
    }

    /// The broker took all messages of the lane below `upto`. Forwarding may report out of turn: never moves back.
    pub fn stored(&self, lane: u32, upto: u32) {
        let Some((mut shard, at)) = self.shard(lane) else { return };
        let lane = &mut shard.lanes[at];
        lane.sent = lane.sent.max(upto);
        if upto <= lane.stored {
            return;
        }
        let before = lane.stored;
        lane.stored = upto;
        self.stored.fetch_add(u64::from(upto - before), Relaxed);
        // An ack can overtake the answer of the push: it counts as settled from here on.
        let readers = &shard.readers[at * self.groups..(at + 1) * self.groups];
        let ahead: u64 = readers.iter().map(|reader| u64::from(reader.acked.clamp(before, upto) - before)).sum();
        self.settled.fetch_add(ahead, Relaxed);
    }

    /// Messages below `upto` are about to be sent by someone who numbers them himself (a relay).
    pub fn announce(&self, lane: u32, upto: u32) {
        if let Some((mut shard, at)) = self.shard(lane) {
            shard.lanes[at].sent = shard.lanes[at].sent.max(upto);
        }
    }

    /// One answer's messages of one lane, in their order. `asked_ms` is when the pop was sent, `now_ms` when it was
    /// answered: the lease began somewhere between.
    pub fn delivered(&self, group: usize, lane: u32, seqs: &[u32], asked_ms: u32, now_ms: u32) {
        let groups = self.groups;
        let Some((mut guard, at)) = self.shard(lane) else {
            self.violation(Violation::Phantom, seqs.len() as u64, || format!("lane {lane} does not exist"));
            return;
        };
        let shard = &mut *guard;
        let (sent, stored) = (shard.lanes[at].sent, shard.lanes[at].stored);
        let reader = &mut shard.readers[at * groups + group];
        let (lowest, highest) = (seqs.iter().min().copied(), seqs.iter().max().copied());
        reader.note(now_ms, Event::Delivered, lowest.unwrap_or(0), highest.map_or(0, |seq| seq.saturating_add(1)));
        // An answer may be on its way for longer than its lease, say while its broker is stopped. Then others may have
        // been given the same messages, and have acknowledged them.
        let overtaken = !self.check_leases || now_ms.saturating_sub(asked_ms) >= self.lease_ms;
        let first = seqs.iter().copied().find(|&seq| seq >= reader.acked && seq < sent);
        if !overtaken && reader.leased_until_ms > now_ms {
            if !reader.awaits_answer() {
                let left = reader.leased_until_ms - now_ms;
                let story = reader.story();
                self.violation(Violation::LeasedTwice, 1, || {
                    format!("lane {lane} group {group} came again {left} ms before its lease ended{story}")
                });
            } else if let Some(first) = first.filter(|&first| first < reader.maybe_acked()) {
                reader.again_from = reader.again_from.min(first);
            }
        }
        reader.leased_until_ms = asked_ms.saturating_add(self.lease_ms);
        let mut expected = reader.acked;
        if let Some(first) = first {
            match reader.place(first) {
                Place::Known | Place::Impossible => {}
                Place::AwaitsAnswer => expected = first,
                Place::ShowsAck => {
                    self.settle(reader, stored, first, now_ms, false);
                    expected = first;
                }
            }
        }
        for (place, &seq) in seqs.iter().enumerate() {
            let what = |text: &str| format!("lane {lane} group {group} message {seq}: {text}");
            if seq >= sent {
                self.violation(Violation::Phantom, 1, || what("was never sent"));
                continue;
            }
            if seqs[..place].last().is_some_and(|&last| seq <= last) {
                let twice = seqs[..place].contains(&seq);
                let kind = if twice { Violation::Duplicated } else { Violation::OutOfOrder };
                self.violation(kind, 1, || what(&format!("place {place} of an answer, after {}", seqs[place - 1])));
                forget_missing(&mut shard.missing, lane, group, seq);
                continue;
            }
            if forget_missing(&mut shard.missing, lane, group, seq) {
                self.violation(Violation::OutOfOrder, 1, || what("came after a later one") + &reader.story());
            } else if seq < reader.acked {
                if overtaken && asked_ms <= reader.acked_ms {
                    self.redelivered.fetch_add(1, Relaxed);
                } else {
                    self.violation(Violation::AckedThenRedelivered, 1, || {
                        what(&format!("all below {} were acknowledged", reader.acked)) + &reader.story()
                    });
                }
                continue;
            } else if seq > expected {
                self.note_missing(&mut shard.missing, &mut shard.stories, (lane, group), expected..seq, reader);
            }
            if seq < reader.next {
                self.redelivered.fetch_add(1, Relaxed);
            }
            reader.next = reader.next.max(seq + 1);
            expected = expected.max(seq + 1);
        }
    }

    fn note_missing(
        &self,
        missing: &mut HashMap<(u32, usize), BTreeSet<u32>>,
        stories: &mut HashMap<(u32, usize), String>,
        (lane, group): (u32, usize),
        range: Range<u32>,
        reader: &Reader,
    ) {
        let count = u64::from(range.end - range.start);
        if self.missing.fetch_add(count, Relaxed) + count > MISSING_MAX {
            self.violation(Violation::Lost, count, || {
                format!("lane {lane} group {group}: {} to {}{}", range.start, range.end - 1, reader.story())
            });
            return;
        }
        if stories.len() < STORIES_MAX {
            stories.entry((lane, group)).or_insert_with(|| reader.story());
        }
        missing.entry((lane, group)).or_default().extend(range);
    }

    /// An ack of all up to `last` of the lane is about to be sent.
    pub fn ack_sent(&self, group: usize, lane: u32, last: u32, now_ms: u32) {
        if let Some((mut shard, at)) = self.shard(lane) {
            let reader = &mut shard.readers[at * self.groups + group];
            reader.note(now_ms, Event::AckSent, reader.acked, last + 1);
            reader.ack_sent(last + 1);
        }
    }

    /// What became of the ack that was sent for all up to `last`. The cursor is one number, so success there means
    /// success for all below.
    pub fn ack_ended(&self, group: usize, lane: u32, last: u32, fate: AckFate, now_ms: u32) {
        let Some((mut guard, at)) = self.shard(lane) else { return };
        let shard = &mut *guard;
        let stored = shard.lanes[at].stored;
        let reader = &mut shard.readers[at * self.groups + group];
        let again_from = std::mem::replace(&mut reader.again_from, u32::MAX);
        reader.leased_until_ms = 0;
        match fate {
            AckFate::Done => {
                reader.note(now_ms, Event::Acked, reader.acked, last + 1);
                if again_from <= last {
                    self.violation(Violation::AckedThenRedelivered, 1, || {
                        let story = reader.story();
                        format!("lane {lane} group {group} message {again_from}: came again under a running lease, and was acked{story}")
                    });
                }
                self.settle(reader, stored, last + 1, now_ms, true);
            }
            AckFate::Unknown => {
                reader.note(now_ms, Event::AckUnanswered, reader.acked, last + 1);
                if reader.ack_unanswered(last + 1) {
                    self.settle(reader, stored, last + 1, now_ms, false);
                }
            }
            AckFate::Refused => {
                reader.note(now_ms, Event::AckRefused, reader.acked, last + 1);
                if let Some(range) = reader.ack_refused(last + 1) {
                    self.note_missing(&mut shard.missing, &mut shard.stories, (lane, group), range, reader);
                }
            }
        }
    }

    /// All below `end` are acknowledged: an answer says so, or the cursor.
    fn settle(&self, reader: &mut Reader, stored: u32, end: u32, now_ms: u32, answered: bool) {
        if end > reader.acked {
            let count = u64::from(end.min(stored) - reader.acked.min(stored));
            self.settled.fetch_add(count, Relaxed);
            if !answered {
                self.unanswered.fetch_add(count, Relaxed);
            }
            reader.acked_ms = now_ms;
        }
        reader.settle(end);
    }

    /// Whether an ack of this group had no answer, and nothing has shown yet what became of it.
    pub fn is_in_doubt(&self, group: usize) -> bool {
        let is_open = |shard: &Mutex<Shard>| {
            lock(shard)
                .readers
                .iter()
                .skip(group)
                .step_by(self.groups)
                .any(|reader| reader.maybe_acked() > reader.acked)
        };
        self.shards.iter().any(is_open)
    }

    /// The group's cursor leaves `lag` stored messages of the lane to be read: settles what had no answer. No lag: the
    /// broker does not tell, and the benefit of the doubt is given.
    pub fn cursor_seen(&self, group: usize, lane: u32, lag: Option<u32>, now_ms: u32) {
        let Some((mut shard, at)) = self.shard(lane) else { return };
        let stored = shard.lanes[at].stored;
        let reader = &mut shard.readers[at * self.groups + group];
        // Messages whose push had no answer may be stored too.
        let cursor = stored.max(reader.next).saturating_sub(lag.unwrap_or(0));
        reader.note(now_ms, Event::CursorSeen, cursor, cursor);
        let end = reader.maybe_acked().min(cursor);
        self.settle(reader, stored, end, now_ms, false);
    }

    /// Messages stored and not yet acknowledged, averaged over the groups.
    pub fn backlog(&self) -> u64 {
        self.stored.load(Relaxed).saturating_sub(self.settled.load(Relaxed) / self.groups as u64)
    }

    /// Messages that the broker took so far.
    pub fn stored_total(&self) -> u64 {
        self.stored.load(Relaxed)
    }

    /// Whether every stored message was acknowledged by every group.
    pub fn is_settled(&self) -> bool {
        self.settled.load(Relaxed) >= self.stored.load(Relaxed) * self.groups as u64
    }

    /// Violations so far, for the progress line.
    pub fn violations_so_far(&self) -> u64 {
        self.counts.iter().map(|count| count.load(Relaxed)).sum()
    }

    /// Numbers up to which the lane is stored.
    pub fn stored_of(&self, lane: u32) -> u32 {
        self.shard(lane).map_or(0, |(shard, at)| shard.lanes[at].stored)
    }

    /// Closes the books. Ask for the cursors first, where an ack is in doubt.
    pub fn close(&self) -> Verdict {
        for (index, shard) in self.shards.iter().enumerate() {
            let shard = lock(shard);
            for (at, state) in shard.lanes.iter().enumerate() {
                let lane = (at * SHARDS + index) as u32;
                for group in 0..self.groups {
                    self.close_reader(&shard, lane, group, state, &shard.readers[at * self.groups + group]);
                }
            }
        }
        let violations = Violation::ALL
            .iter()
            .map(|&kind| (kind, self.counts[kind as usize].load(Relaxed)))
            .filter(|(_, count)| *count > 0)
            .collect();
        Verdict {
            stored: self.stored.load(Relaxed),
            acked: self.settled.load(Relaxed),
            acked_unanswered: self.unanswered.load(Relaxed),
            redelivered: self.redelivered.load(Relaxed),
            violations,
            notes: lock(&self.notes).clone(),
        }
    }

    fn close_reader(&self, shard: &Shard, lane: u32, group: usize, state: &Lane, reader: &Reader) {
        let missing = shard.missing.get(&(lane, group));
        let skipped = missing.map_or(0, |set| set.range(..state.stored).count() as u64);
        let never = u64::from(state.stored.saturating_sub(reader.next));
        if skipped + never > 0 {
            self.violation(Violation::Lost, skipped + never, || {
                let first = missing.and_then(|set| set.first().copied()).unwrap_or(reader.next);
                let story = shard.stories.get(&(lane, group)).cloned().unwrap_or_else(|| reader.story());
                format!("lane {lane} group {group}: {} of {}, first {first}{story}", skipped + never, state.stored)
            });
        }
        let unsettled = state.stored.min(reader.next).saturating_sub(reader.acked);
        if unsettled > 0 {
            self.violation(Violation::Unsettled, u64::from(unsettled), || {
                let last = state.stored.min(reader.next) - 1;
                format!("lane {lane} group {group}: {} to {last}{}", reader.acked, reader.story())
            });
        }
    }
}

fn forget_missing(missing: &mut HashMap<(u32, usize), BTreeSet<u32>>, lane: u32, group: usize, seq: u32) -> bool {
    missing.get_mut(&(lane, group)).is_some_and(|set| set.remove(&seq))
}
