//! The state of every message for every group, written from `docs/guides/jobs.md`. A pop may deliver any message that is ready: it is
//! due, its partition has a free slot and no pause, and it waits for no earlier message.
//!
//! Time passes in whole hours. Leases and delays end at the half hour, so neither real time nor a clock jump ends one.

use std::collections::{BTreeMap, BTreeSet};

use crate::ack::history::model::Status;
use crate::harness::Message;

pub const GROUPS: [&str; 2] = ["g", "h"];

/// The duration, in seconds, of a lease or delay that has ended once this many hours have passed.
pub fn seconds(hours: i64) -> i64 {
    (hours * 3600 - 1800).max(0)
}

/// The error text that every ack of this delivery carries.
pub fn error_of(message: &Message) -> String {
    format!("{} failed in attempt {}", message.transaction_id, message.delivery_attempt)
}

#[derive(Clone, Debug, Default)]
struct Job {
    is_finished: bool,
    /// The hour in which its lease or retry delay is over.
    due: i64,
    lease: Option<String>,
    attempts: i64,
    failures: i64,
    expiries: i64,
    /// An expiry is counted by the next delivery, so a copy of the queue loses it.
    has_expired: bool,
    last_error: Option<String>,
}

#[derive(Clone, Debug)]
struct Stored {
    partition: usize,
    /// Orders the messages of a partition as their offsets do.
    position: usize,
    /// The transaction id of the first push, which a replay keeps.
    original: String,
    /// For a replay, the group of its dead letter and the position of the first push.
    replays: Option<(usize, usize)>,
    /// Whether it has the header `queen-wait`.
    waits: bool,
    is_removed: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    retry_limit: i64,
    retry_hours: i64,
    /// `maxConcurrencyPerPartition`, or 0.
    slots: usize,
    now: i64,
    /// For each group, by transaction id.
    jobs: [BTreeMap<String, Job>; 2],
    /// The group, transaction id and retry count of each dead letter, sorted.
    letters: Vec<(usize, String, i64)>,
    /// Every message, by transaction id.
    stored: BTreeMap<String, Stored>,
    last_position: usize,
    /// The paused cursors, as (group, partition).
    pub paused: BTreeSet<(usize, usize)>,
}

impl Model {
    pub fn new(retry_limit: i64, retry_hours: i64, slots: usize) -> Model {
        Model { retry_limit, retry_hours, slots, ..Model::default() }
    }

    pub fn push(&mut self, partition: usize, id: &str, waits: bool) {
        self.append(
            id,
            Stored { partition, position: 0, original: id.to_owned(), replays: None, waits, is_removed: false },
            None,
        );
    }

    fn append(&mut self, id: &str, message: Stored, only_group: Option<usize>) {
        self.last_position += 1;
        self.stored.insert(id.to_owned(), Stored { position: self.last_position, ..message });
        for group in (0..GROUPS.len()).filter(|group| only_group.is_none_or(|only| only == *group)) {
            self.jobs[group].insert(id.to_owned(), Job::default());
        }
    }

    fn precedes(&self, earlier: &str, later: &str) -> bool {
        let (earlier, later) = (&self.stored[earlier], &self.stored[later]);
        earlier.partition == later.partition && earlier.position < later.position
    }

    /// Counts the jobs that were first pushed before a follow-up, and whose replay behind it has not succeeded.
    fn replays_behind(&self, group: usize, follow_up: &str) -> usize {
        let own = &self.stored[follow_up];
        let place = own.replays.map_or(own.position, |(_, first)| first);
        let is_open = |id: &String| {
            self.jobs[group].get(id).is_some_and(|job| !job.is_finished)
                || self.letters.iter().any(|(owner, dead, _)| *owner == group && dead == id)
        };
        let behind =
            self.stored.iter().filter(|(id, stored)| !stored.is_removed && self.precedes(follow_up, id) && is_open(id));
        behind
            .filter(|(_, stored)| stored.replays.is_some_and(|(failed, first)| failed == group && first < place))
            .count()
    }

    pub fn is_waiting(&self, group: usize, id: &str) -> bool {
        self.stored.get(id).is_some_and(|message| message.waits)
            && self.jobs[group].iter().any(|(other, job)| !job.is_finished && self.precedes(other, id))
    }

    pub fn free_slots(&self, group: usize, partition: usize) -> usize {
        if self.paused.contains(&(group, partition)) {
            return 0;
        }
        let leased = self.jobs[group].iter().filter(|(_, job)| job.lease.is_some());
        let running = leased.filter(|(id, _)| self.stored[*id].partition == partition).count();
        if self.slots == 0 { usize::MAX } else { self.slots - running }
    }

    pub fn ready(&self, group: usize) -> Vec<String> {
        let due = self.jobs[group].iter().filter(|(_, job)| !job.is_finished && job.due <= self.now);
        let has_slot = |id: &str| self.free_slots(group, self.stored[id].partition) > 0;
        due.map(|(id, _)| id.clone()).filter(|id| has_slot(id) && !self.is_waiting(group, id)).collect()
    }

    /// How many of the ready messages can be leased together.
    pub fn deliverable(&self, group: usize) -> usize {
        let mut by_partition: BTreeMap<usize, usize> = BTreeMap::new();
        self.ready(group).iter().for_each(|id| *by_partition.entry(self.stored[id].partition).or_default() += 1);
        by_partition.into_iter().map(|(partition, ready)| ready.min(self.free_slots(group, partition))).sum()
    }

    /// Checks a delivered message, and leases it for an hour.
    pub fn deliver(&mut self, group: usize, message: &Message, batch: usize) {
        let id = &message.transaction_id;
        assert!(!self.is_waiting(group, id), "group {group} received {id} before it had finished the earlier messages");
        assert_ne!(
            self.stored.get(id).map(|stored| self.free_slots(group, stored.partition)),
            Some(0),
            "slots for {id}"
        );
        assert!(self.ready(group).contains(id), "group {group} received {id}, which is {:?}", self.jobs[group].get(id));
        let letters = self.letters.iter().filter(|(owner, dead, _)| *owner == group && self.precedes(dead, id));
        let expected = self.stored[id].waits.then(|| (letters.count() + self.replays_behind(group, id)) as i64);
        assert_eq!(message.dead_letters_before, expected, "deadLettersBefore of {id}");
        let job = self.jobs[group].get_mut(id).unwrap();
        job.expiries += i64::from(std::mem::take(&mut job.has_expired));
        let goes_alone = job.failures + job.expiries >= 2 || job.attempts > 0 && job.failures >= self.retry_limit;
        assert!(batch == 1 || !goes_alone, "{id} came in a batch of {batch}: {job:?}");
        (job.due, job.lease, job.attempts) = (self.now + 1, Some(message.lease_id.clone()), job.attempts + 1);
        assert_eq!(message.delivery_attempt, job.attempts, "deliveryAttempt of {id}");
    }

    /// Whether the message is still under the lease with which it was delivered.
    pub fn is_leased(&self, group: usize, message: &Message) -> bool {
        self.jobs[group].get(&message.transaction_id).is_some_and(|job| job.lease.as_ref() == Some(&message.lease_id))
    }

    /// Applies one request, whose messages are all under the same live lease.
    pub fn ack(&mut self, group: usize, acks: &[(Message, Status)], delay_hours: Option<i64>, keeps_lease: bool) {
        for (message, status) in acks {
            let job = self.jobs[group].get_mut(&message.transaction_id).unwrap();
            job.lease = None;
            job.last_error = Some(error_of(message));
            match status {
                Status::Completed => job.is_finished = true,
                Status::Retry => job.due = self.now + delay_hours.unwrap_or(0),
                Status::Failed if job.failures < self.retry_limit => {
                    job.due = self.now + delay_hours.unwrap_or(self.retry_hours);
                    job.failures += 1;
                }
                Status::Failed | Status::Dlq => {
                    job.is_finished = true;
                    self.letters.push((group, message.transaction_id.clone(), job.failures));
                }
            }
        }
        self.letters.sort();
        for (message, _) in acks.iter().filter(|(_, status)| *status != Status::Completed && !keeps_lease) {
            let partition = self.stored[&message.transaction_id].partition;
            for (id, job) in &mut self.jobs[group] {
                if job.lease.as_ref() == Some(&message.lease_id) && self.stored[id].partition == partition {
                    (job.lease, job.due, job.attempts) = (None, 0, job.attempts - 1);
                }
            }
        }
        self.forget_erased();
    }

    /// Extends a lease to two hours, and returns whether it was live.
    pub fn extend(&mut self, group: usize, lease: &str) -> bool {
        let mut is_live = false;
        for job in self.jobs[group].values_mut().filter(|job| job.lease.as_deref() == Some(lease)) {
            (job.due, is_live) = (self.now + 2, true);
        }
        is_live
    }

    pub fn pass_hour(&mut self) {
        self.now += 1;
        let now = self.now;
        self.all_jobs().for_each(|job| job.has_expired |= job.lease.is_some() && job.due <= now);
        self.release(|job| job.due <= now);
    }

    pub fn drop_leases(&mut self) {
        self.all_jobs().for_each(|job| job.has_expired = false);
        self.release(|job| job.lease.is_some());
    }

    fn all_jobs(&mut self) -> impl Iterator<Item = &mut Job> {
        self.jobs.iter_mut().flat_map(|jobs| jobs.values_mut())
    }

    fn release(&mut self, is_released: impl Fn(&Job) -> bool) {
        for job in self.all_jobs() {
            if is_released(job) {
                (job.lease, job.due) = (None, 0);
            }
        }
        self.forget_erased();
    }

    pub fn seek(&mut self, group: usize, to_end: bool) {
        self.jobs[group].values_mut().for_each(|job| *job = Job { is_finished: to_end, ..Job::default() });
        self.forget_erased();
    }

    /// Makes this message and the later ones of its partition new again. Returns the partition, unless the message is erased.
    /// The group has not reached the `unreached` messages before it either, so their dead letters and replays go too.
    pub fn rewind(&mut self, group: usize, id: &str, unreached: usize) -> Option<usize> {
        let first = self.stored.get(id)?.clone();
        for (id, job) in &mut self.jobs[group] {
            if self.stored[id].partition == first.partition && self.stored[id].position >= first.position {
                *job = Job::default();
            }
        }
        let own = self.stored.values().filter(|message| message.partition == first.partition);
        let mut earlier: Vec<usize> = own.map(|message| message.position).filter(|at| *at <= first.position).collect();
        earlier.sort_unstable();
        let from = earlier[earlier.len().saturating_sub(unreached + 1)];
        let stored = &self.stored;
        let comes_again = |id: &String, position: usize| stored[id].partition == first.partition && position >= from;
        self.letters.retain(|(owner, id, _)| *owner != group || !comes_again(id, stored[id].position));
        self.jobs[group].retain(|id, _| !stored[id].replays.is_some_and(|(_, original)| comes_again(id, original)));
        self.forget_erased();
        Some(first.partition)
    }

    pub fn replay(&mut self, nth: usize, id: &str, is_for_one: bool) {
        let (group, source, _) = self.letters.remove(nth);
        let source = self.stored[&source].clone();
        let first = source.replays.map_or(source.position, |(_, first)| first);
        self.append(id, Stored { replays: Some((group, first)), ..source }, is_for_one.then_some(group));
    }

    pub fn erase(&mut self, only: Option<usize>) {
        self.stored.retain(|_, message| only.is_some_and(|only| only != message.partition));
        self.forget_erased();
    }

    /// Removes a message with its replayed copies, and returns its partition and id.
    pub fn remove(&mut self, nth: usize) -> Option<(usize, String)> {
        let chosen = self.stored.values().filter(|message| !message.is_removed).cycle().nth(nth)?.clone();
        self.stored.values_mut().for_each(|message| message.is_removed |= message.original == chosen.original);
        self.forget_erased();
        Some((chosen.partition, chosen.original))
    }

    /// A removed message stays with its consumer until the lease ends.
    fn forget_erased(&mut self) {
        let is_kept =
            |id: &String, is_leased: bool| self.stored.get(id).is_some_and(|message| !message.is_removed || is_leased);
        self.jobs.iter_mut().for_each(|jobs| jobs.retain(|id, job| is_kept(id, job.lease.is_some())));
        self.letters.retain(|(_, id, _)| is_kept(id, false));
    }

    /// The messages that are running or have an error, each with whether it is running and its last error.
    pub fn listed(&self, group: usize) -> BTreeMap<String, (bool, Option<String>)> {
        let open = self.jobs[group].iter().filter(|(id, job)| !job.is_finished && !self.stored[*id].is_removed);
        let listed = open.filter(|(_, job)| job.lease.is_some() || job.last_error.is_some());
        listed.map(|(id, job)| (id.clone(), (job.lease.is_some(), job.last_error.clone()))).collect()
    }

    /// Whether the group has an unfinished replay of this message, which its id names too.
    pub fn has_open_replay(&self, group: usize, id: &str) -> bool {
        let mut open = self.jobs[group].iter().filter(|(other, job)| *other != id && !job.is_finished);
        open.any(|(other, _)| self.stored[other].original == id)
    }

    /// Retries or dead-letters a message that is running, delayed or expired, and returns its partition and id.
    pub fn change_job(&mut self, group: usize, nth: usize, gives_up: bool) -> Option<(usize, String)> {
        let listed = self.listed(group);
        let is_changeable = |(id, job): &(&String, &Job)| match job.has_expired {
            true => !job.is_finished && !self.stored[*id].is_removed,
            false => listed.contains_key(*id) && job.due > self.now,
        };
        let id = self.jobs[group].iter().filter(is_changeable).cycle().nth(nth)?.0.clone();
        let job = self.jobs[group].get_mut(&id).unwrap();
        let has_expired = std::mem::take(&mut job.has_expired);
        let had_lease = job.lease.take().is_some() || has_expired;
        (job.due, job.is_finished, job.expiries) = (0, gives_up, job.expiries + i64::from(has_expired));
        if gives_up {
            self.letters.push((group, id.clone(), (job.failures - i64::from(!had_lease)).max(0)));
            self.letters.sort();
        }
        Some((self.stored[&id].partition, id))
    }

    pub fn letters(&self) -> &[(usize, String, i64)] {
        &self.letters
    }

    pub fn leased(&self, group: usize) -> usize {
        self.jobs[group].values().filter(|job| job.lease.is_some()).count()
    }

    /// The range of valid lags. A message that is removed or meant for another group counts until this group has
    /// skipped it.
    pub fn lag(&self, group: usize) -> std::ops::RangeInclusive<usize> {
        let unfinished = self.jobs[group].values().filter(|job| !job.is_finished).count();
        let foreign = self.stored.keys().filter(|id| !self.jobs[group].contains_key(*id)).count();
        unfinished..=unfinished + foreign
    }
}
