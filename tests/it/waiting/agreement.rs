//! Compares the check with a real claim after random histories. A wrong "wait" would strand a message, and a wrong "due"
//! would bring polling back.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use regent::ids::{GroupId, PartitionId};
use regent::store::Store;
use regent::store::unordered::checks::{Checked, CheckedCursor, Purpose};
use serde_json::{Value, json};

use super::{HOUR_SECONDS, nack};
use crate::admin::partition_pause::switch;
use crate::harness::{Message, Pop, TestBroker, seeds};
use crate::unordered::{follow_up, job};

const STEPS: usize = 40;
const NEARLY_OVER: Duration = Duration::from_secs(5);
/// Makes `$2` seconds pass for one queue, by moving its stored times back.
const PASS_TIME: &str = "
    WITH p AS (SELECT p.id, make_interval(secs => $2) AS by FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = $1),
    s AS (UPDATE queen.log_segments SET created_at = created_at - by FROM p WHERE partition_id = p.id),
    d AS (UPDATE queen.deliveries SET started_at = started_at - by, due_at = due_at - by FROM p WHERE partition_id = p.id)
    UPDATE queen.log_consumers SET lease_acquired_at = lease_acquired_at - by, lease_expires_at = lease_expires_at - by,
        not_before = not_before - by, handed_at = handed_at - by, next_due = next_due - by, rate_at = rate_at - by, due_marks = NULL,
        paused_until = paused_until - by
    FROM p WHERE partition_id = p.id";

fn option_sets() -> [Value; 8] {
    [
        json!({}),
        json!({ "delayedProcessing": HOUR_SECONDS }),
        json!({ "windowBuffer": HOUR_SECONDS }),
        json!({ "ordered": false }),
        json!({ "ordered": false, "delayedProcessing": HOUR_SECONDS }),
        json!({ "ordered": false, "maxConcurrencyPerPartition": 2 }),
        json!({ "ordered": false, "maxRatePerPartition": 1.0 / 3600.0 }),
        json!({ "ordered": false, "maxConcurrencyPerPartition": 1, "maxRatePerPartition": 1.0 / 3600.0 }),
    ]
}

struct History<'a> {
    broker: &'a TestBroker,
    store: &'a Store,
    queue: String,
    rng: StdRng,
    pushed: usize,
    running: Vec<Message>,
    /// The follow-ups that no pop has seen. A claim leases such a message, but the pop may then hold it back.
    has_unseen_follow_ups: bool,
    log: Vec<String>,
}

impl History<'_> {
    async fn check(&self) -> Checked {
        let sql =
            "SELECT g.id, p.id FROM queen.queues q JOIN queen.consumer_groups g ON g.queue_id = q.id AND g.name = 'g'
                   JOIN queen.log_partitions p ON p.queue_id = q.id WHERE q.name = $1";
        let (group, partition) = sqlx::query_as(sql).bind(&self.queue).fetch_one(&self.broker.db.pool).await.unwrap();
        let cursor = CheckedCursor { group: GroupId(group), partition: PartitionId(partition), ignores_order: true };
        self.store.check_cursors(&[cursor], Purpose::Scan).await.unwrap()[0]
    }

    /// A pop of a named partition always asks the database.
    async fn claim(&mut self, batch: i64) -> usize {
        let seconds = HOUR_SECONDS * self.rng.random_range(1..3);
        let popped =
            self.broker.pop(&Pop::partition(&self.queue, "p").group("g").all().batch(batch).lease(seconds)).await;
        let count = popped.messages.len();
        self.running.extend(popped.messages);
        count
    }

    async fn pass(&mut self, seconds: f64) {
        self.log.push(format!("pass {seconds}"));
        sqlx::query(PASS_TIME).bind(&self.queue).bind(seconds).execute(&self.broker.db.pool).await.unwrap();
    }

    async fn push(&mut self, count: usize, is_follow_up: bool) {
        let item = |nth| (if is_follow_up { follow_up } else { job })(&self.queue, "p", &format!("m{nth}"));
        self.broker.push((self.pushed..self.pushed + count).map(item).collect()).await;
        self.pushed += count;
        self.has_unseen_follow_ups |= is_follow_up;
        self.log.push(format!("push {count}, follow-up: {is_follow_up}"));
    }

    async fn switch(&mut self, act: &str, body: Value) {
        self.log.push(format!("{act} {body}"));
        switch(self.broker, ("g", &self.queue, "p"), act, body).await.expect(200);
    }

    /// Ends a random part of the running messages. Some of their leases have expired.
    async fn settle(&mut self) {
        let share = self.rng.random_range(0.3..1.2_f64).min(1.0);
        let ended: Vec<_> = self.running.extract_if(.., |_| self.rng.random_bool(share)).collect();
        let mut items = Vec::new();
        for message in &ended {
            let mut item = match self.rng.random_range(0..4 + ended.len()) {
                0 => nack(message, 0),
                1 | 2 => nack(message, HOUR_SECONDS * 1000),
                _ => message.item("completed"),
            };
            item["keepLease"] = true.into();
            self.log.push(format!("{} {} {}", message.transaction_id, item["status"], item["delayMs"]));
            items.push(item);
        }
        if !items.is_empty() {
            self.broker.ack("g", items).await;
        }
    }

    /// Compares the check with a claim, and returns the name of the check's result.
    async fn compare(&mut self) -> &'static str {
        let mut checked = self.check().await;
        // A wait that is nearly over could end between the check and the claim, so let it end before both.
        if matches!(checked, Checked::Waits(wait) if wait.duration < NEARLY_OVER) {
            self.pass(NEARLY_OVER.as_secs_f64()).await;
            checked = self.check().await;
        }
        let batch = *[1, 2, 200].choose(&mut self.rng).unwrap();
        let count = self.claim(batch).await;
        self.log.push(format!("{checked:?}, claimed {count} of {batch}"));
        let is_excused = checked == Checked::Due && self.has_unseen_follow_ups;
        assert!((checked == Checked::Due) == (count > 0) || is_excused, "{}: {:#?}", self.queue, self.log);
        let Checked::Waits(wait) = checked else { return if count > 0 { "due" } else { "finished" } };
        // All waits are far apart, and a wide cursor looks only as far ahead as it has been quiet.
        let seconds = wait.duration.as_secs_f64();
        if seconds > 120.0 && self.rng.random_bool(0.3) {
            self.pass(seconds - 60.0).await;
            assert_eq!(self.claim(1).await, 0, "{} delivers early: {:#?}", self.queue, self.log);
            self.pass(61.0).await;
            let is_promised = wait.ends_with_message && !self.has_unseen_follow_ups;
            let count = self.claim(1).await;
            let is_limited = matches!(self.check().await, Checked::Waits(wait) if !wait.admits_new);
            assert!(count > 0 || !is_promised || is_limited, "{} delivers late: {:#?}", self.queue, self.log);
        }
        "waits"
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_agrees_with_a_claim() {
    let broker = TestBroker::start().await;
    let store = broker.db.store().await;
    let mut results = BTreeSet::new();
    for seed in seeds(2) {
        for (nth, mut options) in option_sets().into_iter().enumerate() {
            let (queue, rng) = (format!("seed-{seed}-{nth}"), StdRng::seed_from_u64(seed * 10 + nth as u64));
            options["retryLimit"] = 1000.into();
            let uses_follow_ups = options["ordered"] == false && seed % 2 == 0;
            broker.configure(&queue, options).await;
            let (broker, store, running, log) = (&broker, &store, Vec::new(), Vec::new());
            let mut history =
                History { broker, store, queue, rng, pushed: 0, running, has_unseen_follow_ups: false, log };
            history.push(1, false).await;
            history.claim(1).await;
            for _ in 0..STEPS {
                match history.rng.random_range(0..23) {
                    0 => history.push(120, false).await,
                    1..=4 => history.push(1, false).await,
                    5..=6 if uses_follow_ups => history.push(1, true).await,
                    7..=9 => history.pass(1700.0).await,
                    10 => history.switch("pause", json!({ "delayMs": 2_500_000 })).await,
                    11..=12 => history.switch("resume", json!({})).await,
                    _ => history.settle().await,
                }
                results.insert(history.compare().await);
            }
        }
    }
    assert!(results.contains("due") && results.contains("waits"), "{results:?}");
    store.close().await;
}
