//! Explains why a group's consumers are idle or repeat work. The console and the command line show the same texts.

use crate::broker::statistics::consumers::LATE_ACK_REMEDY;
use crate::store::inspect::groups::GroupTotals;

const IDLE_REMEDY: &str = "A partition is delivered to one consumer at a time. If the messages need no order, set the queue \
    option ordered=false. Otherwise, push them to more partitions.";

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

    pub fn advice(&self) -> Vec<Advice> {
        self.idle_consumers().into_iter().chain(self.late_acks()).collect()
    }
}
