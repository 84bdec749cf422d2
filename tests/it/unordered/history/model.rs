//! The state of every message for every group, written from `docs/guides/jobs.md`. A pop may deliver any message that is ready.
//!
//! Time passes in whole hours. Leases and delays end at the half hour, so neither real time nor a clock jump ends one.

use std::collections::BTreeMap;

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

#[derive(Clone, Debug, Default)]
pub struct Model {
    retry_limit: i64,
    retry_hours: i64,
    now: i64,
    /// For each group, by transaction id.
    jobs: [BTreeMap<String, Job>; 2],
    /// The group, transaction id and retry count of each dead letter, sorted.
    letters: Vec<(usize, String, i64)>,
    /// The partition and the original transaction id of every message, and whether it was removed.
    stored: BTreeMap<String, (usize, String, bool)>,
}

impl Model {
    pub fn new(retry_limit: i64, retry_hours: i64) -> Model {
        Model { retry_limit, retry_hours, ..Model::default() }
    }

    pub fn push(&mut self, partition: usize, id: &str) {
        self.stored.insert(id.to_owned(), (partition, id.to_owned(), false));
        for jobs in &mut self.jobs {
            jobs.insert(id.to_owned(), Job::default());
        }
    }

    pub fn ready(&self, group: usize) -> Vec<String> {
        let ready = self.jobs[group].iter().filter(|(_, job)| !job.is_finished && job.due <= self.now);
        ready.map(|(id, _)| id.clone()).collect()
    }

    /// Checks a delivered message, and leases it for an hour.
    pub fn deliver(&mut self, group: usize, message: &Message, batch: usize) {
        let id = &message.transaction_id;
        assert!(self.ready(group).contains(id), "group {group} received {id}, which is {:?}", self.jobs[group].get(id));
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
            let partition = self.stored[&message.transaction_id].0;
            for (id, job) in &mut self.jobs[group] {
                if job.lease.as_ref() == Some(&message.lease_id) && self.stored[id].0 == partition {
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

    pub fn replay(&mut self, nth: usize, id: &str, is_for_one: bool) {
        let (group, source, _) = self.letters.remove(nth);
        let origin = self.stored[&source].clone();
        if is_for_one {
            self.jobs[group].insert(id.to_owned(), Job::default());
        } else {
            self.push(origin.0, id);
        }
        self.stored.insert(id.to_owned(), origin);
    }

    pub fn erase(&mut self, only: Option<usize>) {
        self.stored.retain(|_, (partition, ..)| only.is_some_and(|only| only != *partition));
        self.forget_erased();
    }

    /// Removes a message with its replayed copies, and returns its partition and id.
    pub fn remove(&mut self, nth: usize) -> Option<(usize, String)> {
        let (partition, id, _) = self.stored.values().filter(|(.., is_removed)| !is_removed).cycle().nth(nth)?.clone();
        self.stored.values_mut().for_each(|(_, original, is_removed)| *is_removed |= *original == id);
        self.forget_erased();
        Some((partition, id))
    }

    /// A removed message stays with its consumer until the lease ends.
    fn forget_erased(&mut self) {
        let is_kept =
            |id: &String, is_leased: bool| self.stored.get(id).is_some_and(|(.., is_removed)| !is_removed || is_leased);
        self.jobs.iter_mut().for_each(|jobs| jobs.retain(|id, job| is_kept(id, job.lease.is_some())));
        self.letters.retain(|(_, id, _)| is_kept(id, false));
    }

    /// The messages that are running or have an error, each with whether it is running and its last error.
    pub fn listed(&self, group: usize) -> BTreeMap<String, (bool, Option<String>)> {
        let open = self.jobs[group].iter().filter(|(id, job)| !job.is_finished && !self.stored[*id].2);
        let listed = open.filter(|(_, job)| job.lease.is_some() || job.last_error.is_some());
        listed.map(|(id, job)| (id.clone(), (job.lease.is_some(), job.last_error.clone()))).collect()
    }

    /// Retries or dead-letters a message that is running or delayed, and returns its partition and id.
    pub fn change_job(&mut self, group: usize, nth: usize, gives_up: bool) -> Option<(usize, String)> {
        let id = self.listed(group).keys().filter(|id| self.jobs[group][*id].due > self.now).cycle().nth(nth)?.clone();
        let job = self.jobs[group].get_mut(&id).unwrap();
        let lease = job.lease.take();
        (job.due, job.is_finished) = (0, gives_up);
        if gives_up {
            self.letters.push((group, id.clone(), (job.failures - i64::from(lease.is_none())).max(0)));
            self.letters.sort();
        }
        Some((self.stored[&id].0, id))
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
