//! The kinds of problems, and the helpers with which checks describe one.

use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_128;

use crate::ids::{QUEUE_MODE_GROUP, TenantId};
use crate::input::shell_word;
use crate::store::inspect::groups::TEST_GROUP;
use crate::store::problems::Problem;
use crate::store::problems::checks::Expiry;

pub const DEFAULT_GROUP_LABEL: &str = "(default group)";

/// A new kind also needs an entry in `metrics::PROBLEM_KINDS`, in `docs/runbooks.md` and in `tests/problems/cases.py`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum Kind {
    GroupLagging,
    GroupPaused,
    BacklogExpiring,
    HeldJob,
    StuckMessages,
    SlotsHeld,
    LongJob,
    IdleConsumers,
    LargeBatches,
    LateAcks,
    RetentionHeld,
    TestConsumer,
    UnknownStatus,
    NoConsumers,
    QueuePaused,
    QueueFull,
    QueueGrowing,
    KeyMissing,
    DeadLetters,
    ExpiredUnread,
    TenantFull,
    TokensRefused,
    MoveStuck,
    Maintenance,
    Spooled,
    SpoolStranded,
    Quarantined,
    DiskFilling,
    VacuumBlocked,
    DatabaseErrors,
    DatabaseSlow,
    DatabaseUnavailable,
}

impl Kind {
    /// Starts a warning about the cell. `subject` distinguishes it from others of this kind.
    pub fn of_cell(self, subject: &str, title: impl Into<String>) -> Problem {
        let id = Uuid::from_u128(xxh3_128(format!("{}\0{subject}", self.into_str()).as_bytes()));
        Problem { id, kind: self.into_str().to_owned(), title: title.into(), ..Problem::default() }
    }

    pub fn of_tenant(self, tenant: TenantId, subject: &str, title: impl Into<String>) -> Problem {
        Problem { tenant: Some(tenant.0), ..self.of_cell(&format!("{}\0{subject}", tenant.0), title) }
    }

    /// `predicate` completes the title, as in "is paused".
    pub fn of_queue(self, tenant: TenantId, queue: &str, predicate: &str) -> Problem {
        Problem { queue: Some(queue.to_owned()), ..self.of_tenant(tenant, queue, format!("Queue {queue} {predicate}")) }
    }

    pub fn of_group(self, tenant: TenantId, queue: &str, group: &str, predicate: &str) -> Problem {
        let title = format!("Consumer group {} {predicate} on queue {queue}", group_name(group));
        let problem = self.of_tenant(tenant, &format!("{queue}\0{group}"), title);
        Problem { queue: Some(queue.to_owned()), group: Some(group.to_owned()), ..problem }
    }
}

impl Problem {
    pub fn explained(self, found: impl Into<String>, remedy: impl Into<String>) -> Problem {
        Problem { found: found.into(), remedy: remedy.into(), ..self }
    }

    pub fn sized(self, amount: i64, unit: &str) -> Problem {
        Problem { amount, unit: unit.to_owned(), ..self }
    }

    pub(super) fn pending(self, messages: i64) -> Problem {
        self.sized(messages, if messages == 1 { "message pending" } else { "messages pending" })
    }

    /// Explains that messages of this age will soon be deleted, or returns `None` if they have used less than 80% of
    /// their time. `cause` says what they wait for, and `remedy` how to shorten that wait.
    pub(super) fn expiring(self, expiry: Expiry, age_seconds: i64, cause: &str, remedy: &str) -> Option<Problem> {
        let seconds = expiry.seconds.filter(|seconds| age_seconds as f64 >= 0.8 * seconds)? as i64;
        let option = if expiry.is_max_wait { "maxWaitTimeSeconds" } else { "retentionSeconds" };
        let found =
            format!("Messages that wait for {cause} will soon be deleted unread, because {option} is {seconds}.");
        let problem = self.explained(found, format!("{remedy} To keep messages for longer, run:"));
        Some(problem.with_queue_command(&format!("--set {option}={}s", (seconds * 2).clamp(60, i32::MAX.into()))))
    }

    /// Ends the remedy with a `regent queue` command for the problem's queue.
    pub fn with_queue_command(self, options: &str) -> Problem {
        Problem { command: self.command_line("queue", self.queue.as_deref().unwrap_or_default(), options), ..self }
    }

    pub(super) fn with_group_command(self, option: &str) -> Problem {
        let options = format!("--queue={} {option}", shell_word(self.queue.as_deref().unwrap_or_default()));
        let command = match self.group.as_deref().unwrap_or_default() {
            // The command would take this name for the default group.
            DEFAULT_GROUP_LABEL => String::new(),
            group => self.command_line("group", group_argument(group), &options),
        };
        Problem { command, ..self }
    }

    /// What a command needs in order to act on the problem's tenant.
    pub(super) fn tenant_option(&self) -> String {
        let tenant = self.tenant.filter(|tenant| *tenant != TenantId::DEFAULT.0);
        tenant.map(|tenant| format!(" --tenant {tenant}")).unwrap_or_default()
    }

    fn command_line(&self, noun: &str, name: &str, options: &str) -> String {
        let (word, tenant) = (shell_word(name), self.tenant_option());
        if name.starts_with('-') {
            format!("regent {noun}{tenant} {options} -- {word}")
        } else {
            format!("regent {noun} {word}{tenant} {options}")
        }
    }

    /// `None` for a kind that only a newer broker knows.
    pub fn known_kind(&self) -> Option<Kind> {
        self.kind.parse().ok()
    }

    pub fn severity(&self) -> &'static str {
        if self.is_critical { "critical" } else { "warning" }
    }

    /// The remedy with its command.
    pub fn advice(&self) -> String {
        if self.command.is_empty() { self.remedy.clone() } else { format!("{} {}", self.remedy, self.command) }
    }
}

/// The name of a consumer group as the commands print and accept it.
pub fn group_argument(group: &str) -> &str {
    if group == QUEUE_MODE_GROUP { DEFAULT_GROUP_LABEL } else { group }
}

/// The display name of a consumer group.
pub fn group_name(group: &str) -> &str {
    match group {
        QUEUE_MODE_GROUP => DEFAULT_GROUP_LABEL,
        TEST_GROUP => "(test consumer)",
        other => other,
    }
}

pub(super) fn counted(number: i64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use strum::VariantNames;

    use super::*;

    #[test]
    fn the_metric_declares_every_kind() {
        assert_eq!(Kind::VARIANTS, crate::metrics::PROBLEM_KINDS);
    }

    #[test]
    fn a_command_quotes_names_and_keeps_them_apart_from_options() {
        let problem = Kind::GroupPaused.of_group(TenantId::DEFAULT, "-a b", "-g", "").with_group_command("--resume");
        assert_eq!(problem.command, "regent group --queue='-a b' --resume -- -g");
    }
}
