//! The problems of queues that can be found without reading cursors.

use super::groups::FAR_BEHIND_SECONDS;
use super::kind::{Kind, counted};
use crate::broker::activity::consumers::LATE_ACK_REMEDY;
use crate::broker::error::BrokerResult;
use crate::input::size;
use crate::store::Store;
use crate::store::inspect::groups::TEST_GROUP;
use crate::store::problems::Problem;
use crate::store::problems::checks::{Backlog, LETTERS_MAX, Symptom};
use crate::store::space::queue_usage::LimitedQueue;
use crate::store::statistics::growth::GrowingQueue;

pub(super) async fn check(store: &Store) -> BrokerResult<Vec<Problem>> {
    let expired = store.count_unread_expiries().await?;
    metrics::counter!(crate::metrics::EXPIRED_UNREAD).increment(expired.unsigned_abs());
    let mut problems: Vec<Problem> = store.symptoms().await?.iter().filter_map(diagnose).collect();
    problems.extend(store.limited_queues().await?.iter().filter_map(full));
    problems.extend(store.growing_queues().await?.iter().map(growing));
    Ok(problems)
}

/// The problem of a queue with a backlog, apart from those of its groups.
pub(super) fn of_backlog(queue: &Backlog) -> Option<Problem> {
    let Some(redriven_at) = queue.redriven_at else { return unread_backlog(queue) };
    ((queue.at - redriven_at).num_hours() < 1).then(|| {
        let found = format!("This SQS dead-letter queue holds {}.", counted(queue.pending, "message"));
        let remedy = "Fix the cause, and then move them back with StartMessageMoveTask, or purge the queue.";
        let problem = Kind::DeadLetters.of_queue(queue.tenant, &queue.name, "has new dead letters");
        problem.explained(found, remedy).pending(queue.pending)
    })
}

fn unread_backlog(queue: &Backlog) -> Option<Problem> {
    let is_old = (queue.at - queue.deliverable_at?).num_seconds() >= FAR_BEHIND_SECONDS;
    (is_old && queue.groups == 0 && !queue.is_paused).then(|| {
        let problem = Kind::NoConsumers.of_queue(queue.tenant, &queue.name, "has no consumers").explained(
            "No consumer group is registered on this queue.",
            "Start a consumer, or check that the producers use the right queue name.",
        );
        Problem { since: queue.deliverable_at, ..problem.pending(queue.pending) }
    })
}

fn diagnose(symptom: &Symptom) -> Option<Problem> {
    let (kind, amount) = (symptom.kind.parse::<Kind>().ok()?, symptom.amount);
    let of_queue = |predicate: &str| kind.of_queue(symptom.tenant, &symptom.queue, predicate);
    let problem = match kind {
        Kind::QueuePaused => {
            let found = "Consumers receive no messages while the queue is paused. Pushes are still accepted.";
            of_queue("is paused").explained(found, "To resume it, run:").with_queue_command("--resume").pending(amount)
        }
        Kind::DeadLetters => {
            let is_critical = amount >= LETTERS_MAX;
            let (bound, unit) =
                if is_critical { ("at least ", "or more in the last hour") } else { ("", "in the last hour") };
            let found = format!("The queue got {bound}{} within an hour.", counted(amount, "dead letter"));
            let problem = of_queue("has new dead letters");
            let tenant = problem.tenant_option();
            let remedy = format!(
                "Fix the cause, and then replay or delete them, in the console or with regent dlq{tenant}. \
                         A replay runs after the later messages of its partition."
            );
            Problem { is_critical, ..problem.explained(found, remedy).sized(amount, unit) }
        }
        Kind::ExpiredUnread => {
            let (option, seconds) = (&symptom.option, symptom.seconds?);
            let found =
                format!("{} expired before being consumed, because {option} is {seconds}.", counted(amount, "message"));
            let remedy = "Check that the consumers are running and keep up. To keep messages for longer, run:";
            let options = format!("--set {option}={}s", (seconds * 2).clamp(60, i32::MAX.into()));
            of_queue("lost unread messages")
                .explained(found, remedy)
                .with_queue_command(&options)
                .sized(amount, "expired")
        }
        Kind::LateAcks => {
            let group = symptom.group_name.as_deref().filter(|group| *group != TEST_GROUP)?;
            let found =
                format!("In the last 10 minutes, {} arrived after the lease had ended.", counted(amount, "ack"));
            let problem = kind.of_group(symptom.tenant, &symptom.queue, group, "sends late acks");
            problem.explained(found, LATE_ACK_REMEDY).sized(amount, "late")
        }
        _ => return None,
    };
    Some(Problem { since: symptom.since, ..problem })
}

fn full(queue: &LimitedQueue) -> Option<Problem> {
    (queue.bytes >= queue.max_stored_bytes).then(|| {
        let [stored, limit] = [queue.bytes, queue.max_stored_bytes].map(size::format);
        let found = format!("The queue refuses pushes, because it stores {stored} and its maxStoredBytes is {limit}.");
        let remedy = "Consumed messages count until retention deletes them, so a shorter retention can help. With \
            keepLastMessage, each partition's newest segment always stays, and may fill the queue alone. To raise the limit:";
        let options = format!("--set maxStoredBytes={}MiB", (queue.bytes >> 19) + 1);
        let problem = Kind::QueueFull.of_queue(queue.tenant, &queue.name, "is full").explained(found, remedy);
        Problem { is_critical: true, ..problem.with_queue_command(&options).sized(queue.bytes, "bytes stored") }
    })
}

fn growing(queue: &GrowingQueue) -> Problem {
    let [stored, growth] = [queue.bytes, queue.bytes_per_day].map(size::format);
    let found =
        format!("The queue has no retention. It stores {stored}, and at its recent rate grows by {growth} per day.");
    Kind::QueueGrowing
        .of_queue(queue.tenant, &queue.name, "keeps growing")
        .explained(found, "To delete consumed messages after a week, run:")
        .with_queue_command("--set retentionEnabled=true --set completedRetentionSeconds=7d")
        .sized(queue.bytes_per_day, "bytes per day")
}
