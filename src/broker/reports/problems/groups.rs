//! The problems of a consumer group that has a backlog.

use chrono::{DateTime, TimeDelta, Utc};

use super::kind::{Kind, counted};
use crate::input::shell_word;
use crate::store::inspect::groups::{GroupTotals, PausedBacklog, TEST_GROUP};
use crate::store::problems::Problem;

/// A group lags once a message has been deliverable for this long.
const BEHIND_SECONDS: i64 = 60;
pub(super) const FAR_BEHIND_SECONDS: i64 = 300;
/// Shorter waits beside a backlog are normal.
const IDLE_SECONDS: i64 = 10;
/// A job that holds up nothing is reported after this time.
const LONG_JOB_SECONDS: i64 = 3_600;
/// A shorter delay of retention is normal for a working group.
const RETENTION_DELAY_SECONDS: f64 = 2.0;
const EXPIRING: &str = "has a backlog that is about to expire";

impl GroupTotals {
    /// The group's problems, causes before their effects.
    pub fn problems(&self, pops_are_paused: bool) -> Vec<Problem> {
        if self.group == TEST_GROUP {
            return self.forgotten_test().into_iter().collect();
        }
        if self.is_group_paused {
            return self.forgotten_pause().into_iter().collect();
        }
        let long_job = self.long_job(pops_are_paused);
        let is_explained = long_job.is_some() && self.is_held_by_job(pops_are_paused);
        let mut problems = Vec::from_iter(self.stuck_messages().or_else(|| self.held_slots()));
        let (has_cause, is_critical) =
            (is_explained || !problems.is_empty(), problems.iter().any(|cause| cause.is_critical));
        problems.extend(long_job);
        let behind = self.behind(pops_are_paused);
        if has_cause {
            // Advice about the effects would mislead, but a warning must hide neither a worse problem nor missing consumers.
            problems.extend(behind.filter(|lag| !is_critical && (lag.is_critical || self.is_unattended())));
        } else {
            problems.extend(
                [behind, self.idle_consumers(), self.large_batches(), self.held_retention()].into_iter().flatten(),
            );
        }
        problems.extend(self.paused_partition());
        problems.extend(self.expiring_backlog());
        problems
    }

    /// Whether the group works off a backlog under a limit. Without consumers, the limit does not explain the backlog.
    pub fn is_limited(&self) -> bool {
        self.is_group_limited() || self.is_partition_limited()
    }

    /// Whether the whole old backlog is in partitions that work at their own limit, which explains no wait in the others.
    fn is_partition_limited(&self) -> bool {
        let is_excused = self.overdue() < self.lag_seconds - i64::from(self.delay_seconds);
        self.limits_partitions && (self.full_partitions > 0 || is_excused) && self.overdue() < BEHIND_SECONDS
    }

    fn is_group_limited(&self) -> bool {
        let has_consumers = self.leases > 0 || self.consumers.waiting > 0 || self.has_used_limit;
        let has_limit = self.max_concurrency > 0 || self.max_messages_per_second > 0;
        has_limit && self.lag > 0 && has_consumers && !self.stands_still()
    }

    /// Whether more consumers could work on the backlog if it were not in leased partitions.
    pub fn is_held_by_order(&self) -> bool {
        let is_at_limit =
            self.max_messages_per_second > 0 || (1..=self.leases).contains(&i64::from(self.max_concurrency));
        let has_other_cause =
            self.is_paused || self.is_group_paused || is_at_limit || self.conflation || self.stuck > 0;
        // Every busy queue has a momentary backlog in leased partitions, so it must be a second old.
        self.is_ordered && !has_other_cause && self.overdue() > 0 && self.leased_backlog > self.leases
    }

    /// Whether hidden SQS messages hold all slots while others wait. SQS cannot tell a backoff from a long job, so this
    /// takes a minute, unless the consumers have put all of those messages off beyond the queue's own timeout.
    fn stands_still(&self) -> bool {
        let is_at_limit = (1..=self.running).contains(&i64::from(self.max_concurrency));
        let threshold = if self.is_put_off { IDLE_SECONDS } else { BEHIND_SECONDS };
        self.is_sqs && is_at_limit && !self.is_paused && self.quiet().min(self.overdue()) >= threshold
    }

    /// Seconds since the group last received a message.
    fn quiet(&self) -> i64 {
        self.delivered_at.map_or(0, |at| (self.at - at).num_seconds())
    }

    fn is_unattended(&self) -> bool {
        let is_served = self.delivered_at.is_some() && self.quiet() < IDLE_SECONDS;
        self.leases == 0 && self.consumers.waiting == 0 && !is_served
    }

    /// Whether retry delays explain the lag. A consumer that polls without waiting shows only by leaving no message ready.
    fn is_held_by_retries(&self) -> bool {
        let is_served = self.consumers.waiting > 0 || self.leases == 0 && self.deliverable_seconds < IDLE_SECONDS;
        self.is_ordered && self.retrying > 0 && (self.retrying == self.lagging || is_served)
    }

    /// Whether messages have waited for a minute behind the oldest job: in its partition or FIFO message group, or because
    /// no worker or slot has become free.
    fn is_held_by_job(&self, pops_are_paused: bool) -> bool {
        let keeps_order = self.is_ordered || self.is_sqs && self.consumers.waiting > 0 && !self.is_limited();
        let has_no_worker = self.consumers.waiting == 0 && self.higher_queue.is_none();
        let has_no_capacity = self.quiet() >= BEHIND_SECONDS && (has_no_worker || self.is_limited());
        let job = self.oldest_job.as_ref().filter(|job| job.seconds.min(self.overdue()) >= BEHIND_SECONDS);
        !pops_are_paused && !self.is_paused && job.is_some_and(|job| job.has_backlog && keeps_order || has_no_capacity)
    }

    /// Starts a remedy with the oldest running job. A problem's texts are logged, so they omit its transaction id.
    fn with_oldest_job(&self, remedy: &str) -> String {
        let Some(job) = &self.oldest_job else { return remedy.to_owned() };
        format!("The oldest running job is at offset {} of partition {}. {remedy}", job.offset, job.partition)
    }

    /// Seconds for which the oldest deliverable message has waited, not counting the queue's delivery delay.
    fn overdue(&self) -> i64 {
        // Waiting consumers take whatever the limits per partition allow, so a free slot has only just become free.
        let is_served = self.consumers.waiting > 0 && !self.is_paused && !self.is_group_paused;
        if self.lag == 0 || self.limits_partitions && self.max_concurrency == 0 && is_served {
            return 0;
        }
        // Nothing records when a message's wait for earlier ones ended, but any consumer would have taken it since.
        let released_seconds = if self.is_unattended() { self.released_seconds } else { 0 };
        self.waiting_seconds.max(released_seconds) - i64::from(self.delay_seconds)
    }

    /// This is never before the group was created, even if its backlog is older.
    fn overdue_since(&self) -> DateTime<Utc> {
        let available = self.at - TimeDelta::seconds(self.overdue());
        self.registered_at.map_or(available, |registered| registered.max(available))
    }

    fn problem(&self, kind: Kind, predicate: &str) -> Problem {
        kind.of_group(self.tenant, &self.queue, &self.group, predicate).pending(self.lag)
    }

    fn behind(&self, pops_are_paused: bool) -> Option<Problem> {
        let threshold = if self.has_consumed { BEHIND_SECONDS } else { FAR_BEHIND_SECONDS };
        if self.is_limited() || self.overdue() < threshold {
            return None;
        }
        let check_handlers = self.with_oldest_job("Check whether the handlers are slow or failing, or add consumers.");
        let higher_queue = self.higher_queue.as_ref().filter(|_| !pops_are_paused);
        let (cause, remedy) = if pops_are_paused {
            ("Pop maintenance is on, so the group receives no messages.".to_owned(), "Turn pop maintenance off.")
        } else if self.is_paused {
            ("The queue is paused, so the group receives no messages.".to_owned(), "Resume the queue.")
        } else if self.is_held_by_retries() {
            let cause = format!("A retry delay is holding back {}.", counted(self.retrying, "partition"));
            (cause, "Fix the cause of the failures, and retry the messages from the group's page.")
        } else if let Some(higher) = higher_queue {
            let cause = format!("Its consumers are busy with queue {higher}, which has a higher priority.");
            (cause, "If these messages cannot wait, add consumers, or give this queue consumers of its own.")
        } else if self.is_unattended() {
            ("No consumer is waiting or holds a lease.".to_owned(), "Check that its consumers are running.")
        } else {
            let cause = format!("Its consumers now hold {}.", counted(self.leases, "lease"));
            (cause, check_handlers.as_str())
        };
        let is_critical = self.has_consumed && higher_queue.is_none() && self.overdue() >= FAR_BEHIND_SECONDS;
        let age = if self.overdue() >= FAR_BEHIND_SECONDS { "five minutes" } else { "a minute" };
        let found =
            format!("The group is more than {age} behind, with {}. {cause}", counted(self.lag, "pending message"));
        let problem = self.problem(Kind::GroupLagging, if is_critical { "is far behind" } else { "is lagging" });
        Some(Problem { is_critical, since: Some(self.overdue_since()), ..problem.explained(found, remedy) })
    }

    /// A wait by design is no problem until it puts messages at risk.
    fn expiring_backlog(&self) -> Option<Problem> {
        let problem = || self.problem(Kind::BacklogExpiring, EXPIRING);
        let paused_seconds = self.oldest_paused.as_ref().map_or(0, |backlog| backlog.seconds);
        let paused = problem().expiring(self.expiry, paused_seconds, "the end of a pause", "Resume their partition.");
        let backlog = if paused.is_some() {
            paused
        } else if self.is_limited() {
            problem().expiring(self.expiry, self.lag_seconds, "a limit", "Raise the limit, or push less.")
        } else {
            self.higher_queue.as_ref().and_then(|higher| {
                let cause = format!("the higher priority of queue {higher}");
                problem().expiring(self.expiry, self.lag_seconds, &cause, "Add consumers.")
            })
        };
        if backlog.is_some() || self.waiting_jobs == 0 {
            return backlog;
        }
        let remedy = "Retry or dead-letter the earlier jobs from the group's page.";
        problem().expiring(self.expiry, self.waiting_job_seconds, "earlier jobs", remedy)
    }

    fn forgotten_pause(&self) -> Option<Problem> {
        (self.overdue() >= BEHIND_SECONDS).then(|| {
            let found = format!("The group is paused, and has {}.", counted(self.lag, "pending message"));
            let problem = self.problem(Kind::GroupPaused, "is paused");
            problem.explained(found, "To resume it, run:").with_group_command("--resume")
        })
    }

    fn paused_partition(&self) -> Option<Problem> {
        let is_overdue = |backlog: &&PausedBacklog| backlog.seconds - i64::from(self.delay_seconds) >= BEHIND_SECONDS;
        let partition = &self.oldest_paused.as_ref().filter(is_overdue)?.partition;
        let others = match self.paused_partitions - 1 {
            0 => String::new(),
            others => format!(" and {}", counted(others, "other partition")),
        };
        let found = format!(
            "The group is paused in partition {partition}{others}, with {}.",
            counted(self.paused_lag, "pending message")
        );
        let problem = self.problem(Kind::GroupPaused, "has a paused partition").pending(self.paused_lag);
        let options = format!("--partition={} --resume", shell_word(partition));
        Some(problem.explained(found, "If the cause of the pause is gone, run:").with_group_command(&options))
    }

    fn forgotten_test(&self) -> Option<Problem> {
        ((self.at - self.overdue_since()).num_seconds() >= FAR_BEHIND_SECONDS).then(|| {
            let found =
                "Messages that the console's test consumer has not acknowledged count toward the queue's backlog.";
            let problem = self.problem(Kind::TestConsumer, "").explained(found, "To remove it, run:");
            let title = format!("The test consumer is still registered on queue {}", self.queue);
            Problem { title, since: Some(self.overdue_since()), ..problem.with_group_command("--delete") }
        })
    }

    fn stuck_messages(&self) -> Option<Problem> {
        (self.stuck > 0).then(|| {
            let (predicate, effect, unit) = if self.is_ordered {
                ("has stuck partitions", ", and blocks the messages after it", "stuck")
            } else {
                ("has stuck messages", "", "or more stuck")
            };
            let found = format!(
                "The same message is redelivered again and again{effect}. Its consumer may need longer than the lease \
                 time, crash, or keep asking for a retry without a delay."
            );
            let problem = self.problem(Kind::StuckMessages, predicate).sized(self.stuck, unit);
            let problem = Problem { is_critical: self.is_ordered, ..problem };
            if self.is_sqs {
                return problem.explained(found, "Fix the consumer, raise VisibilityTimeout, or set a RedrivePolicy.");
            }
            let fix = "Fix the consumer, or raise its lease: leaseSeconds in Regent's workers, and otherwise the queue's \
                       leaseTime.";
            if self.is_ordered {
                // No command is offered, because it would give up the order of every partition.
                let remedy = format!(
                    "{fix} Regent's workers pause a named partition after five crashes, until you retry the job. A dead \
                     letter, or setting maxDeliveries, lets the later messages run without this one."
                );
                return problem.explained(found, remedy);
            }
            let remedy = format!("{fix} To dead-letter messages whose leases keep expiring, run:");
            problem.explained(found, remedy).with_queue_command("--set maxDeliveries=5")
        })
    }

    fn long_job(&self, pops_are_paused: bool) -> Option<Problem> {
        let is_blocking = self.is_held_by_job(pops_are_paused);
        let job = self.oldest_job.as_ref().filter(|job| is_blocking || job.seconds >= LONG_JOB_SECONDS)?;
        let (minutes, effect) =
            (job.seconds / 60, if is_blocking { ", and other messages wait behind it" } else { "" });
        let found = format!("A consumer has held a job for {}{effect}.", counted(minutes, "minute"));
        let remedy = self.with_oldest_job("If its handler hangs, restart that worker, or deliver the job again:");
        let options = format!("--retry --running --partition={} --offset={}", shell_word(&job.partition), job.offset);
        let problem = self.problem(Kind::LongJob, "has a long-running job").sized(minutes, "min running");
        let since = Some(self.at - TimeDelta::seconds(job.seconds));
        Some(Problem { since, ..problem.explained(found, remedy).with_group_command(&options) })
    }

    fn held_slots(&self) -> Option<Problem> {
        self.stands_still().then(|| {
            let found = format!(
                "Hidden messages hold every slot of maxConcurrency {}, which blocks {}. An SQS message keeps its slot \
                 until it is deleted or its visibility timeout ends.",
                self.max_concurrency,
                counted(self.lag - self.running, "other message")
            );
            let remedy = "Unless those jobs are still running, use shorter visibility timeouts, or raise the limit:";
            let problem = self.problem(Kind::SlotsHeld, "stands still").explained(found, remedy);
            let options = format!("--set maxConcurrency={}", self.running * 2);
            Problem { since: self.delivered_at, ..problem.with_queue_command(&options) }
        })
    }

    fn idle_consumers(&self) -> Option<Problem> {
        (self.consumers.waiting > 0 && self.is_held_by_order() && self.overdue() >= IDLE_SECONDS).then(|| {
            let found = format!(
                "The group has {}, while {} messages are pending in {}.",
                counted(self.consumers.waiting, "waiting consumer"),
                self.leased_backlog,
                counted(self.leases, "leased partition")
            );
            // No command is offered, because none frees a partition whose handler hangs without repeating that job.
            let remedy = self.with_oldest_job(
                "A partition is delivered to one consumer at a time, so check that this job ends. If it does, push to \
                 more partitions, or set ordered=false if the messages need no order. Neither frees a leased partition.",
            );
            let problem = self.problem(Kind::IdleConsumers, "has idle consumers").explained(found, remedy);
            problem.sized(self.consumers.waiting, "waiting")
        })
    }

    /// SQS consumers choose their small batches themselves, and usually run them in parallel.
    fn large_batches(&self) -> Option<Problem> {
        (self.consumers.waiting > 0 && self.slow_batch > 1 && !self.is_paused && !self.is_sqs).then(|| {
            let found = format!(
                "The group has {}, while one consumer has held a batch of {} messages for over ten seconds.",
                counted(self.consumers.waiting, "waiting consumer"),
                self.slow_batch
            );
            let remedy =
                "Unless it runs them in parallel, pop with batch=1 or autopilot=true. The default batch is 200.";
            let problem = self.problem(Kind::LargeBatches, "has batches that leave consumers idle");
            problem.explained(found, remedy).sized(self.consumers.waiting, "waiting")
        })
    }

    /// Set if this group has not finished messages that are old enough for deletion, while another group is ahead.
    fn held_retention(&self) -> Option<Problem> {
        let due = self.completed_seconds?.max(self.delay_seconds.into());
        let is_unused = self.leases == 0 && self.consumers.waiting == 0 && !self.is_partition_limited();
        let is_late = self.lag_seconds as f64 > due + RETENTION_DELAY_SECONDS;
        (self.is_behind_others && is_late && (is_unused || self.overdue() >= BEHIND_SECONDS)).then(|| {
            let found = format!(
                "The group holds back retention: it has {}, and the oldest is past completedRetentionSeconds.",
                counted(self.lag, "unfinished message")
            );
            let remedy =
                "The queue option groupExpirySeconds deletes unused groups. If this one is no longer used, run:";
            let problem = self.problem(Kind::RetentionHeld, "holds back retention");
            problem.explained(found, remedy).with_group_command("--delete")
        })
    }
}
