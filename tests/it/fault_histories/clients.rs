//! The producers and consumers of a history, which record every request and its response.

use std::cell::Cell;
use std::time::Duration;

use chrono::Utc;
use futures_util::future::{join, join_all};
use rand::RngExt;
use rand::rngs::StdRng;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;
use uuid::Uuid;

use super::plan::{BY_LABEL, GROUPS, Operation, Plan};
use super::story::{Acked, Event, Got, Pushed, Story, Told, What};
use crate::harness::{
    AckResult, Client, Message, Pop, Popped, PushResult, Reply, between_attempts, comes_true, random_pause,
};

/// Every request must get a response within this time, whatever fault is injected.
const ANSWERED_WITHIN: Duration = Duration::from_secs(50);

/// A consumer that waits this long while a message is available has stalled. The limit is generous, for slow machines.
pub const LEFT_WAITING: Duration = Duration::from_secs(25);

/// A long-poll timeout above [`LEFT_WAITING`], so that the poll's final check for messages cannot hide a lost wake-up.
pub const A_LONG_WAIT_MS: i64 = 40_000;

/// The clients of one history.
pub struct Clients<'a> {
    pub plan: &'a Plan,
    pub story: &'a Story,
    /// A client for each broker.
    pub brokers: Vec<Client>,
    /// Whether a `configure` request has failed, so that the options of a queue are uncertain.
    pub doubts_options: Cell<bool>,
}

impl Clients<'_> {
    /// Creates the queues, and registers the groups that must exist before the first message.
    pub async fn begin(&self) {
        self.configure(true).await;
        self.pop(0, BY_LABEL, Pop::discover().set("namespace", self.plan.label()), None, 1, true, None).await;
        if self.plan.polls_by_name {
            // No partition exists yet. Only this pop keeps the group from missing the first messages.
            self.pop(self.brokers.len() - 1, "new", Pop::partition(&self.plan.queue(0), "p0"), Some(0), 1, false, None)
                .await;
        }
        let Some(group) = self.plan.absent() else { return };
        let is_known = comes_true(ANSWERED_WITHIN, async || {
            self.register(0, group).await;
            self.story.events().iter().rev().take(self.plan.queues).all(|event| event.is_answered)
        });
        if !is_known.await {
            self.story.is_wrong("a group cannot register any more".to_owned());
        }
    }

    /// Creates the queues, or resets their options to those of the plan.
    pub async fn configure(&self, is_beginning: bool) {
        for nth in 0..self.plan.queues {
            let retains_unfinished = is_beginning && self.plan.retains_unfinished;
            let encrypts = !is_beginning && self.plan.operations.contains(&Operation::Encrypt);
            // No history reaches the storage limits, so no fault may make them refuse or delete anything.
            let options = json!({ "retentionEnabled": retains_unfinished, "completedRetentionSeconds": 1,
                                  "encryptionEnabled": encrypts, "maxStoredBytes": "1GB", "groupExpirySeconds": "1d",
                                  "deadLetterRetentionSeconds": "1d" });
            let is_done = comes_true(ANSWERED_WITHIN, async || self.set(0, nth, options.clone()).await);
            if !is_done.await {
                self.story.is_wrong("a queue cannot be configured any more".to_owned());
            }
        }
    }

    /// Configures a queue with these options and the plan's deduplication window. Returns whether the broker confirmed
    /// it.
    pub async fn set(&self, broker: usize, queue: usize, mut options: Value) -> bool {
        options["dedupWindowSeconds"] = json!(self.plan.window);
        let body = json!({ "queue": self.plan.queue(queue), "namespace": self.plan.label(), "options": options });
        let reply = self.ask(broker, Method::POST, "/api/v1/configure", Some(body), None).await;
        self.story.fault(broker, format!("configure {queue} {options}: {:?}", reply.as_ref().map(|r| r.status)));
        let is_certain = reply.is_some_and(|reply| reply.status == 200);
        self.doubts_options.set(self.doubts_options.get() || !is_certain);
        is_certain
    }

    /// Runs the producers, the consumers and the operator concurrently.
    pub async fn work(&self) {
        let producers = join_all((0..2).map(|nth| self.produce(self.plan.chance(nth))));
        let consumers = join_all((0..self.plan.groups * 2).map(|nth| {
            let group = GROUPS[nth / 2];
            self.consume(self.plan.chance(10 + nth as u64), group)
        }));
        join(join(producers, consumers), self.operate(self.plan.chance(3))).await;
    }

    /// Sends one request, and disconnects after `gives_up` if that is set. `None` means that the outcome is unknown.
    pub async fn ask(
        &self,
        broker: usize,
        method: Method,
        target: &str,
        body: Option<Value>,
        gives_up: Option<Duration>,
    ) -> Option<Reply> {
        let body = body.map(|body| body.to_string().into());
        let request = self.brokers[broker].try_send(method, target, body);
        match timeout(gives_up.unwrap_or(ANSWERED_WITHIN), request).await {
            Ok(reply) => reply.ok(),
            Err(_) => {
                if gives_up.is_none() {
                    self.story
                        .is_wrong(format!("I15: no answer within {ANSWERED_WITHIN:?} of broker {broker} to {target}"));
                }
                None
            }
        }
    }

    /// Decides at random whether the client abandons its next request, and after how long.
    fn hang_up(&self, rng: &mut StdRng) -> Option<Duration> {
        let wait = Duration::from_millis(rng.random_range(0..60));
        (rng.random_range(0..100) < self.plan.hang_ups).then_some(wait)
    }

    async fn produce(&self, mut rng: StdRng) {
        for _ in 0..self.plan.steps {
            random_pause(&mut rng, 0..40).await;
            let broker = rng.random_range(0..self.brokers.len());
            let items = self.new_items(&mut rng);
            let gives_up = self.hang_up(&mut rng);
            self.push(broker, items, gives_up).await;
        }
    }

    /// Generates one to three messages. Some of their transaction ids repeat earlier ones.
    pub fn new_items(&self, rng: &mut StdRng) -> Vec<Pushed> {
        let count = rng.random_range(1..4);
        let item = |_| {
            let n = self.story.next_message();
            let key = match rng.random_range(0..10) {
                0..2 => format!("k{}", rng.random_range(0..2)),
                2..4 => made_lately(rng.random_range(0..2)),
                4..7 => Uuid::now_v7().to_string(),
                _ => format!("u{n}"),
            };
            // Partitions are created one after the other, so that pops by name keep finding some missing.
            let created = if self.plan.polls_by_name { 1 + n as usize / 8 } else { usize::MAX };
            let partition = rng.random_range(0..self.plan.partitions.min(created));
            let queue = rng.random_range(0..self.plan.queues);
            Pushed { queue, partition, key, n, id: None, told: Told::Nothing }
        };
        (0..count).map(item).collect()
    }

    fn body(&self, item: &Pushed) -> Value {
        json!({ "queue": self.plan.queue(item.queue), "partition": format!("p{}", item.partition),
                "transactionId": item.key, "payload": item.n })
    }

    /// Pushes the items, records the request, and returns the outcome of each item.
    pub async fn push(&self, broker: usize, mut items: Vec<Pushed>, gives_up: Option<Duration>) -> Vec<Told> {
        let body = json!({ "items": items.iter().map(|item| self.body(item)).collect::<Vec<_>>() });
        let sent = self.story.now();
        let reply = self.ask(broker, Method::POST, "/api/v1/push", Some(body), gives_up).await;
        let ended = self.story.now();
        let is_answered = reply.is_some();
        if let Some(reply) = reply {
            let results = serde_json::from_str::<Vec<PushResult>>(&reply.text).ok();
            if results.is_none() {
                self.story.fault(broker, format!("a push is refused whole: {} {}", reply.status, reply.text));
            }
            for (nth, item) in items.iter_mut().enumerate() {
                item.id = results.as_ref().map(|results| results[nth].message_id.clone());
                item.told = match results.as_ref().map(|results| &results[nth]) {
                    None => Told::Refused,
                    Some(result) => match result.status.as_str() {
                        "queued" => Told::Queued(result.offset.unwrap()),
                        "duplicate" => Told::Duplicate,
                        "buffered" => Told::Buffered,
                        _ => Told::Refused,
                    },
                };
            }
        }
        let told = items.iter().map(|item| item.told.clone()).collect();
        self.story.tell(Event { broker, sent, ended, is_answered, what: What::Push(items) });
        told
    }

    async fn consume(&self, mut rng: StdRng, group: &'static str) {
        if self.plan.absent() == Some(group) {
            return;
        }
        if group == "late" {
            random_pause(&mut rng, 0..400).await;
        }
        for _ in 0..self.plan.steps {
            let broker = rng.random_range(0..self.brokers.len());
            let batch = rng.random_range(1..12);
            let nth = rng.random_range(0..self.plan.queues);
            let queue = self.plan.queue(nth);
            let kinds = if self.plan.polls_by_name && group == "new" { 2 } else { 10 };
            let (pop, registers) = match rng.random_range(0..kinds) {
                0..2 => {
                    let partition = format!("p{}", rng.random_range(0..self.plan.partitions));
                    (Pop::partition(&queue, &partition), Some(nth))
                }
                2 => (Pop::discover().set("namespace", self.plan.label()).partitions(3), None),
                _ => match rng.random_range(0..4) {
                    // The rules do not expect a dead letter from expired leases, so that limit is out of reach.
                    2.. => (Pop::queue(&queue).offering(batch as i64, 1_000), Some(nth)),
                    partitions => (Pop::queue(&queue).partitions(partitions), Some(nth)),
                },
            };
            let pop = if rng.random_bool(0.7) { pop.wait_ms(rng.random_range(1..600)) } else { pop };
            let auto_ack = rng.random_ratio(1, 6);
            let gives_up = self.hang_up(&mut rng);
            let popped = self.pop(broker, group, pop, registers, batch, auto_ack, gives_up).await;
            if !auto_ack && !popped.is_empty() {
                self.settle(&mut rng, broker, group, popped).await;
            }
        }
    }

    #[allow(clippy::too_many_arguments, reason = "one request, in the order of its parameters")]
    pub async fn pop(
        &self,
        broker: usize,
        group: &'static str,
        pop: Pop,
        registers: Option<usize>,
        batch: usize,
        auto_ack: bool,
        gives_up: Option<Duration>,
    ) -> Vec<Message> {
        let lease_seconds = self.plan.lease_seconds;
        let mut pop = pop.group(group).batch(batch as i64).lease(lease_seconds);
        pop = pop.set("subscriptionMode", if group.starts_with("new") { "new" } else { "all" });
        if auto_ack {
            pop = pop.auto_ack();
        }
        let sent = self.story.now();
        let reply = self.ask(broker, Method::GET, &pop.target(), None, gives_up).await;
        let ended = self.story.now();
        // A failed pop may still have taken a batch, so its outcome counts as unknown.
        let is_answered = reply.as_ref().is_some_and(|reply| matches!(reply.status, 200 | 204));
        let messages = match reply {
            Some(reply) if reply.status == 200 => reply.decode::<Popped>().messages,
            _ => Vec::new(),
        };
        let got = |m: &Message| Got {
            lane: m.partition_id.clone(),
            n: m.data.as_u64().unwrap(),
            attempt: m.delivery_attempt,
        };
        let got = messages.iter().map(got).collect();
        let what = What::Pop { group, batch, auto_ack, lease_seconds, registers, got };
        self.story.tell(Event { broker, sent, ended, is_answered, what });
        messages
    }

    /// Handles a batch in a random way: acks all or part of it, nacks a message, acks it twice or in a transaction, or
    /// abandons it.
    async fn settle(&self, rng: &mut StdRng, broker: usize, group: &'static str, messages: Vec<Message>) {
        let longest = [1, 1, 10, 200][rng.random_range(0..4)];
        random_pause(rng, 0..longest).await;
        let elsewhere = rng.random_range(0..self.brokers.len());
        let broker = if rng.random_ratio(1, 5) { elsewhere } else { broker };
        let mut statuses = vec!["completed"; messages.len()];
        let mut count = messages.len();
        let mut has_lease = true;
        match rng.random_range(0..23) {
            0..12 => {}
            12..14 => count = rng.random_range(1..=count),
            // Keep the lease id if a transaction id may be stored twice. Without it, the ack could match an undelivered
            // copy.
            14 => has_lease = messages.iter().any(|message| message.transaction_id.starts_with('k')),
            15..18 => statuses[rng.random_range(0..count)] = ["failed", "retry", "dlq"][rng.random_range(0..3)],
            18 => {
                self.ack(broker, group, &messages, &statuses, true, None).await;
            }
            19..22 => return self.forward(rng, broker, group, &messages).await,
            _ => return, // Abandon the batch, and let its lease expire.
        }
        let gives_up = self.hang_up(rng);
        self.ack(broker, group, &messages[..count], &statuses, has_lease, gives_up).await;
    }

    /// Acks a batch and pushes new messages in one transaction.
    async fn forward(&self, rng: &mut StdRng, broker: usize, group: &'static str, messages: &[Message]) {
        let mut items = self.new_items(rng);
        let pushes = json!({ "type": "push", "items": items.iter().map(|item| self.body(item)).collect::<Vec<_>>() });
        let mut operations = vec![pushes];
        operations.extend(messages.iter().map(|message| {
            let mut ack = message.item("completed");
            (ack["type"], ack["consumerGroup"]) = (json!("ack"), json!(group));
            ack
        }));
        let sent = self.story.now();
        let body = json!({ "operations": operations });
        let reply = self.ask(broker, Method::POST, "/api/v1/transaction", Some(body), self.hang_up(rng)).await;
        let ended = self.story.now();
        let answer = reply.filter(|reply| reply.status == 200).map(|reply| reply.json());
        let success = answer.as_ref().map(|answer| answer["success"] == true);
        // After a database error the outcome is unknown. A client would have to retry to find out.
        let is_answered = answer.as_ref().is_some_and(|answer| answer["reason"] != "db_error");
        items[0].id = answer.as_ref().and_then(|answer| Some(answer["results"][0]["messageId"].as_str()?.to_owned()));
        let is_duplicate = items.len() == 1 && answer.is_some_and(|answer| answer["reason"] == "duplicate");
        for (nth, item) in items.iter_mut().enumerate() {
            item.told = match success {
                _ if !is_answered => Told::Nothing,
                // A transaction stores only the first item with each key, so only the very first item is certain to be
                // stored.
                Some(true) if nth == 0 => Told::Stored,
                Some(true) => Told::Nothing,
                _ if is_duplicate => Told::Duplicate,
                _ => Told::Refused,
            };
        }
        self.story.tell(Event { broker, sent, ended, is_answered, what: What::Push(items) });
        let acked = |message: &Message| Acked {
            lane: message.partition_id.clone(),
            n: message.data.as_u64().unwrap(),
            status: "completed",
            success: success.filter(|_| is_answered),
            is_noop: false,
            has_lease: true,
        };
        let what = What::Ack { group, items: messages.iter().map(acked).collect() };
        self.story.tell(Event { broker, sent, ended, is_answered, what });
    }

    /// Sends and records an ack. Returns whether every item succeeded.
    pub async fn ack(
        &self,
        broker: usize,
        group: &'static str,
        messages: &[Message],
        statuses: &[&'static str],
        has_lease: bool,
        gives_up: Option<Duration>,
    ) -> bool {
        let item = |(message, status): (&Message, &&str)| match has_lease {
            true => message.item(status),
            false => message.leaseless(status),
        };
        let items: Vec<Value> = messages.iter().zip(statuses).map(item).collect();
        let body = json!({ "consumerGroup": group, "acknowledgments": items });
        let sent = self.story.now();
        let reply = self.ask(broker, Method::POST, "/api/v1/ack/batch", Some(body), gives_up).await;
        let ended = self.story.now();
        let results: Option<Vec<AckResult>> = reply.filter(|reply| reply.status == 200).map(|reply| reply.decode());
        let is_answered = results.is_some();
        let items = messages.iter().zip(statuses).enumerate().map(|(nth, (message, status))| Acked {
            lane: message.partition_id.clone(),
            n: message.data.as_u64().unwrap(),
            status,
            success: results.as_ref().map(|results| results[nth].success),
            is_noop: results.as_ref().is_some_and(|results| results[nth].noop),
            has_lease,
        });
        let what = What::Ack { group, items: items.collect() };
        self.story.tell(Event { broker, sent, ended, is_answered, what });
        results.is_some_and(|results| results.iter().all(|result| result.success))
    }

    /// Long-polls continuously by queue, partition or label, as `way` selects, until a poll returns messages after
    /// `last_push` has become true. Every partition then gets a new message, so a consumer that receives nothing has
    /// stalled.
    pub async fn wait(&self, way: usize, last_push: &watch::Sender<bool>) {
        let broker = way % self.brokers.len();
        let queue = self.plan.queue(0);
        let (group, pop, registers) = match way {
            0 => ("waits for a queue", Pop::queue(&queue), Some(0)),
            1 => ("waits for a partition", Pop::partition(&queue, "p0"), None),
            _ => (BY_LABEL, Pop::discover().set("namespace", self.plan.label()), None),
        };
        let mut pushed = last_push.subscribe();
        let served = async {
            loop {
                let is_last = *last_push.borrow();
                let messages =
                    self.pop(broker, group, pop.clone().wait_ms(A_LONG_WAIT_MS), registers, 100, true, None).await;
                match messages.is_empty() {
                    true => between_attempts().await,
                    false if is_last || *last_push.borrow() => return,
                    false => {}
                }
            }
        };
        tokio::pin!(served);
        tokio::select! {
            () = &mut served => return,
            _ = pushed.wait_for(|pushed| *pushed) => {}
        }
        if tokio::time::timeout(LEFT_WAITING, served).await.is_err() {
            self.story.is_wrong(format!("a consumer that {group} at broker {broker} gets nothing"));
        }
    }
}

/// Returns one of two UUIDv7 ids with a timestamp from the last twenty seconds. The ids change every twenty seconds.
fn made_lately(nth: u8) -> String {
    const EACH_MS: u64 = 20_000;
    let now_ms = Utc::now().timestamp_millis().unsigned_abs();
    uuid::Builder::from_unix_timestamp_millis(now_ms / EACH_MS * EACH_MS, &[nth; 10]).into_uuid().to_string()
}
