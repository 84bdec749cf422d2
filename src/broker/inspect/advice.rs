//! Explains problems with consumers and storage. The console and the command line show the same texts.

use crate::broker::limits::DiskSpace;
use crate::broker::statistics::consumers::LATE_ACK_REMEDY;
use crate::input::{shell_word, size};
use crate::store::inspect::groups::GroupTotals;
pub use crate::store::statistics::growth::GrowingQueue;

const IDLE_REMEDY: &str = "A partition is delivered to one consumer at a time. If the messages need no order, set the queue \
    option ordered=false. Otherwise, push them to more partitions.";

const RETENTION_REMEDY: &str = "If the group is no longer used, delete it: regent group NAME --queue QUEUE --delete. The queue \
    option groupExpirySeconds deletes unused groups automatically.";
/// A shorter delay of retention is normal for a working group.
const RETENTION_DELAY_SECONDS: f64 = 2.0;

#[derive(Clone, Debug)]
pub struct Advice {
    pub found: String,
    pub remedy: &'static str,
}

fn counted(number: i64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

impl GroupTotals {
    /// Whether the group works off a backlog under a limit. Without consumers, the limit does not explain the backlog.
    pub fn is_limited(&self) -> bool {
        let has_consumers = self.leases > 0 || self.consumers.waiting > 0 || self.has_used_limit;
        (self.max_concurrency > 0 || self.max_messages_per_second > 0) && self.lag > 0 && has_consumers
    }

    /// Whether more consumers could work on the backlog if it were not in leased partitions.
    pub fn is_held_by_order(&self) -> bool {
        let is_at_limit =
            self.max_messages_per_second > 0 || (1..=self.leases).contains(&i64::from(self.max_concurrency));
        let has_other_cause = self.is_paused || self.is_group_paused || is_at_limit || self.conflation;
        // Every busy queue has a momentary backlog in leased partitions, so it must be a second old.
        let is_overdue = self.lag_seconds > i64::from(self.delay_seconds);
        self.is_ordered && !has_other_cause && is_overdue && self.leased_backlog > self.leases
    }

    pub fn idle_consumers(&self) -> Option<Advice> {
        (self.consumers.waiting > 0 && self.is_held_by_order()).then(|| Advice {
            found: format!(
                "The group has {}, while {} messages are pending in {}.",
                counted(self.consumers.waiting, "waiting consumer"),
                self.leased_backlog,
                counted(self.leases, "leased partition")
            ),
            remedy: IDLE_REMEDY,
        })
    }

    pub fn late_acks(&self) -> Option<Advice> {
        (self.consumers.late_acks > 0).then(|| Advice {
            found: format!(
                "In the last 10 minutes, {} arrived after the lease had ended.",
                counted(self.consumers.late_acks, "ack")
            ),
            remedy: LATE_ACK_REMEDY,
        })
    }

    /// Set if this group has not finished messages that are old enough for deletion, while another group is ahead.
    pub fn held_retention(&self) -> Option<Advice> {
        let due = self.completed_seconds?.max(self.delay_seconds.into());
        (self.is_behind_others && self.lag_seconds as f64 > due + RETENTION_DELAY_SECONDS).then(|| Advice {
            found: format!(
                "The group holds back retention: it has {}, and the oldest is past completedRetentionSeconds.",
                counted(self.lag, "unfinished message")
            ),
            remedy: RETENTION_REMEDY,
        })
    }

    pub fn advice(&self) -> Vec<Advice> {
        self.idle_consumers().into_iter().chain(self.late_acks()).chain(self.held_retention()).collect()
    }
}

impl GrowingQueue {
    /// The remedy continues with [`GrowingQueue::command`].
    pub fn advice(&self) -> Advice {
        let (stored, growth) = (size::format(self.bytes), size::format(self.bytes_per_day));
        Advice {
            found: format!(
                "The queue has no retention. It stores {stored}, and at its recent rate grows by {growth} per day."
            ),
            remedy: "To delete consumed messages after a week, run:",
        }
    }

    pub fn command(&self) -> String {
        let (name, options) =
            (shell_word(&self.name), "--set retentionEnabled=true --set completedRetentionSeconds=7d");
        if self.name.starts_with('-') {
            format!("regent queue {options} -- {name}")
        } else {
            format!("regent queue {name} {options}")
        }
    }
}

impl DiskSpace {
    pub fn advice(&self) -> Advice {
        let [free, total, reserve] = [self.free(), self.total, self.reserve()].map(size::format);
        let when = if self.is_full() { "now".to_owned() } else { format!("below {reserve}") };
        Advice {
            found: format!("{free} of {total} are free. Pushes are refused {when}."),
            remedy: "Delete queues or messages, set retention, or enlarge the disk.",
        }
    }
}
