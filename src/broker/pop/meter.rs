//! Counts pops, both in Prometheus metrics and in the per-queue statistics. The help texts are in `metrics.rs`.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use metrics::{Counter, Histogram, counter, histogram};

use super::delivery::Delivered;
use super::request::{PopRequest, Scope};
use super::response::{PopDelivery, Popped};
use crate::broker::activity::counters::Activity;
use crate::broker::activity::totals::Count;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::error::BrokerResult;
use crate::ids::GroupId;
use crate::metrics as names;
use crate::store::cursors::claims::general::{ClaimOutcome, STUCK_DELIVERIES};

/// A partition counts as stuck once its messages were delivered this many times, even if `retryLimit` is higher.
const ALWAYS_STUCK_DELIVERIES: i32 = 25;

static METER: LazyLock<PopMeter> = LazyLock::new(PopMeter::new);

/// Returns the process-wide pop metrics. The metrics recorder must be installed before the first call.
pub fn meter() -> &'static PopMeter {
    &METER
}

/// The metric handles of the pop path, cached to avoid a registry lookup on every pop.
pub struct PopMeter {
    requests: Counter,
    messages: Counter,
    targeted: Counter,
    wildcard: Counter,
    /// Counts pops. The first index is the target (queue, partition, or queue filter), and the second is the result
    /// (messages, empty, or error).
    pops: [[Counter; 3]; 3],
    delivered_first: Counter,
    delivered_again: Counter,
    delivered_postponed: Counter,
    delivered_stuck: Counter,
    delivery_age: Histogram,
    pub filtered: Counter,
    fill_waits: Counter,
    fill_wait_microseconds: Counter,
    pub claim_seconds: Histogram,
    claims: [Counter; 7],
    /// A histogram of how many pops share one statement for taking their leases.
    pub claim_flush_pops: Histogram,
    /// Counts the queues on which a consumer group was registered by a pop with a `namespace` or `task` filter.
    pub queues_registered: Counter,
    /// Counts the queues that pops with a `namespace` or `task` filter have checked for messages.
    pub queues_visited: Counter,
}

impl PopMeter {
    fn new() -> PopMeter {
        let attempt = |value| counter!(names::POP_DELIVERIES, "attempt" => value);
        let pops = |scope| {
            ["messages", "empty", "error"].map(|result| counter!(names::POPS, "scope" => scope, "result" => result))
        };
        PopMeter {
            requests: counter!(names::POP_REQUESTS),
            messages: counter!(names::POP_MESSAGES),
            targeted: counter!(names::POP_TARGETED),
            wildcard: counter!(names::POP_WILDCARD),
            pops: ["queue", "partition", "labels"].map(pops),
            delivered_first: attempt("first"),
            delivered_again: attempt("again"),
            delivered_postponed: attempt("postponed"),
            delivered_stuck: counter!(names::POP_STUCK_DELIVERIES),
            delivery_age: histogram!(names::POP_DELIVERY_AGE),
            filtered: counter!(names::POP_FILTERED),
            fill_waits: counter!(names::POP_FILL_WAITS),
            fill_wait_microseconds: counter!(names::POP_FILL_WAIT_MICROSECONDS),
            claim_seconds: histogram!(names::POP_CLAIM_SECONDS),
            claim_flush_pops: histogram!(names::POP_CLAIM_FLUSH_POPS),
            claims: ["claimed", "empty", "not_yet", "left_over", "gone", "unmet", "emptied"]
                .map(|outcome| counter!(names::POP_CLAIMS, "outcome" => outcome)),
            queues_registered: counter!(names::DISCOVERY_MET),
            queues_visited: counter!(names::DISCOVERY_VISITED),
        }
    }

    /// Counts a finished pop and the messages that it delivered.
    pub fn popped(&self, request: &PopRequest, popped: &BrokerResult<Popped>) {
        self.requests.increment(1);
        let scope = match request.scope {
            Scope::Queue(_) => 0,
            Scope::Partition(..) => 1,
            Scope::Labels(_) => 2,
        };
        let by_scope = if scope == 1 { &self.targeted } else { &self.wildcard };
        by_scope.increment(1);
        let result = match popped {
            Ok(Popped { delivery: Some(answer), .. }) => {
                self.delivered(&answer.delivered);
                0
            }
            Ok(Popped { delivery: None, .. }) => 1,
            Err(_) => 2,
        };
        self.pops[scope][result].increment(1);
    }

    fn delivered(&self, delivered: &[Delivered]) {
        let now = chrono::Utc::now();
        let (mut first, mut again, mut postponed) = (0, 0, 0);
        for part in delivered {
            // An `autoAck` pop delivers at most once, so its attempt number never exceeds 1.
            let total = match part.span.claimed.attempt {
                ..=1 => &mut first,
                attempt if attempt - part.span.claimed.excused_attempts <= 1 => &mut postponed,
                _ => &mut again,
            };
            *total += part.hashes.len() as u64;
            if is_stuck(part) {
                self.delivered_stuck.increment(1);
            }
            if let Some(run) = part.runs.first() {
                let age = now - run.created_at;
                self.delivery_age.record(age.to_std().unwrap_or_default().as_secs_f64());
            }
        }
        self.messages.increment(first + again + postponed);
        self.delivered_first.increment(first);
        self.delivered_again.increment(again);
        self.delivered_postponed.increment(postponed);
    }

    /// Counts the outcome for each partition that a pop tried to lease.
    pub fn claimed<P>(&self, outcomes: &[(P, ClaimOutcome)]) {
        for (_, outcome) in outcomes {
            let nth = match outcome {
                ClaimOutcome::Claimed(..) => 0,
                ClaimOutcome::Empty => 1,
                ClaimOutcome::NotYet(_) | ClaimOutcome::Exhausted(_) | ClaimOutcome::SuspectBlocked => 2,
                ClaimOutcome::LeftOver | ClaimOutcome::SuspectNext => 3,
                ClaimOutcome::Gone => 4,
                ClaimOutcome::NoCursor => 5,
                ClaimOutcome::Emptied => 6,
            };
            self.claims[nth].increment(1);
        }
    }

    /// Counts a lease that a push took on behalf of a waiting pop, as if the pop had taken it.
    pub(super) fn handed_over(&self) {
        self.claims[0].increment(1);
    }

    /// Records how long a pop waited for a fuller batch because of `minPopWaitTime`.
    pub fn fill_waited(&self, took: Duration) {
        self.fill_waits.increment(1);
        self.fill_wait_microseconds.increment(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }
}

/// Whether the cursor has stayed in place for more deliveries than `retryLimit` explains, not counting postponements. The last
/// deliveries that `maxDeliveries` allows are exempt, because the broker is about to move the cursor itself.
fn is_stuck(part: &Delivered) -> bool {
    let (claimed, options) = (&part.span.claimed, &part.span.queue.options);
    // Only a worker's own limit, or none, allows more failures than the queue's.
    let allowed_by_worker = part.failures_at(part.span.deliver_from()).saturating_sub(options.retry_limit).max(0);
    // On an ordered queue, a message may also have been delivered once behind another that failed.
    let first_unexplained = options
        .retry_limit
        .saturating_add(2 + i32::from(options.ordered))
        .clamp(STUCK_DELIVERIES, ALWAYS_STUCK_DELIVERIES);
    claimed.attempt - claimed.excused_attempts - allowed_by_worker >= first_unexplained
        && !(claimed.is_suspect && claimed.attempt <= options.max_deliveries)
}

/// Adds a finished pop to the per-queue statistics.
pub fn count_by_queue(
    activity: &Activity,
    known: &QueueDirectory,
    request: &PopRequest,
    popped: &BrokerResult<Popped>,
) {
    activity.count(Count::PopRequests, 1);
    match (popped, &request.scope) {
        (Ok(Popped { delivery: Some(answer), .. }), _) => {
            let now = chrono::Utc::now();
            for part in &answer.delivered {
                let lag = part.runs.first().map(|run| (now - run.created_at).num_milliseconds().max(0).unsigned_abs());
                activity.delivered(part.span.queue.id, part.span.group, part.hashes.len() as u64, lag);
            }
            if request.auto_ack {
                count_automatic_acks(activity, answer);
            }
        }
        (Ok(Popped { delivery: None, .. }), Scope::Queue(name) | Scope::Partition(name, _)) => {
            if let Some(queue) = known.last_id(name.borrow()) {
                activity.popped_nothing(queue);
            }
        }
        _ => {}
    }
}

/// Counts the messages of an `autoAck` pop as acknowledged.
fn count_automatic_acks(activity: &Activity, answer: &PopDelivery) {
    let mut groups: BTreeMap<GroupId, u64> = BTreeMap::new();
    for part in &answer.delivered {
        *groups.entry(part.span.group).or_default() += part.hashes.len() as u64;
    }
    activity.count(Count::AckRequests, 1);
    activity.count(Count::AckSuccess, groups.values().sum());
    groups.into_iter().for_each(|(group, count)| activity.acked(group, count, 0));
}
