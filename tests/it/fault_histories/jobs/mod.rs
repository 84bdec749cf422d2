//! Histories of unordered queues with limits per partition, priorities, and jobs that wait for earlier ones. A producer keeps a small
//! backlog in two queues, and the workers of two groups pop it from random brokers while the faults strike. `rules.rs` then checks what
//! the workers have seen.

mod rules;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Instant;

use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use reqwest::Method;
use serde_json::{Value, json};
use sqlx::PgPool;

use super::Broken;
use super::plan::Plan;
use super::stage::Stage;
use super::story::Story;
use crate::harness::crossings::DELIVERY_LIMIT;
use crate::harness::{Client, Message, PATIENCE, Pop, Popped, between_attempts, comes_true, random_pause};
use crate::unordered::{follow_up, job};
use rules::{Ack, Delivery, Limits};

const GROUPS: [&str; 2] = ["g", "h"];
const URGENT: usize = 0;
const BULK: usize = 1;
const PARTITIONS: [&str; 2] = ["ann", "bob"];
/// More than the slots of a partition, so that the limit is what stops them.
const WORKERS_PER_GROUP: u64 = 4;
/// The producer pauses while a group has this many unfinished messages.
const BACKLOG_MAX: usize = 16;
const LEASE_SECONDS: i64 = 3;

struct Load<'a> {
    plan: &'a Plan,
    story: &'a Story,
    brokers: Vec<Client>,
    pool: PgPool,
    /// The limits of each queue.
    limits: [Limits; 2],
    /// The transaction ids that a broker has accepted.
    pushed: RefCell<Vec<String>>,
    deliveries: RefCell<Vec<Delivery>>,
    is_producing: Cell<bool>,
    is_working: Cell<bool>,
}

pub(super) async fn run(stage: &mut Stage, seed: u64) -> Result<(), Broken> {
    stage.set_clocks().await;
    let (plan, story) = (Plan::drawn(seed), Story::begin());
    let mut rng = plan.chance(0);
    let load = Load {
        plan: &plan,
        story: &story,
        brokers: stage.clients(),
        pool: stage.db.pool.clone(),
        limits: [
            Limits { slots: Some(rng.random_range(1..4)), rate: None },
            Limits { slots: rng.random_bool(0.5).then_some(2), rate: Some(rng.random_range(3.0..8.0)) },
        ],
        pushed: RefCell::default(),
        deliveries: RefCell::default(),
        is_producing: Cell::new(true),
        is_working: Cell::new(true),
    };
    load.create_queues().await;
    let faults = async {
        // A fault can then strike jobs that are running, waiting or held by a limit.
        comes_true(DELIVERY_LIMIT, async || load.deliveries.borrow().len() >= BACKLOG_MAX).await;
        stage.cell().suffer(&plan, &story).await;
        load.is_producing.set(false);
    };
    let course = async {
        tokio::join!(faults, load.produce());
        load.drain().await;
        load.is_working.set(false);
    };
    tokio::join!(course, join_all((0..2 * WORKERS_PER_GROUP).map(|worker| load.work(worker))));
    if story.broken().is_empty() {
        load.check_priorities().await;
    }

    let mut wrong = story.broken();
    wrong.extend(rules::violations(&load.deliveries.borrow(), &load.limits));
    if stage.cell().logs().contains("panicked") {
        wrong.push("a broker panicked".to_owned());
    }
    println!("seed {seed}: {} messages, {} deliveries", load.pushed.borrow().len(), load.deliveries.borrow().len());
    match wrong.is_empty() {
        true => Ok(()),
        false => Err(Broken { seed, wrong, story: format!("{:?}, {:?}\n{}", load.limits, plan.faults, story.text()) }),
    }
}

impl Load<'_> {
    async fn create_queues(&self) {
        for (nth, limits) in self.limits.iter().enumerate() {
            let options = json!({
                "ordered": false,
                "namespace": self.plan.label(),
                "priority": if nth == URGENT { 10 } else { 0 },
                "maxConcurrencyPerPartition": limits.slots.unwrap_or(0),
                "maxRatePerPartition": limits.rate.unwrap_or(0.0),
                // Only a `dlq` ack makes a dead letter, so the workers know of every one that may exist.
                "retryLimit": 1000,
            });
            self.brokers[0].configure(&self.plan.queue(nth), options).await;
        }
    }

    /// The body of a successful response. Otherwise the outcome of the request is unknown.
    async fn send(&self, broker: usize, target: &str, body: Option<&Value>) -> Option<Value> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let reply =
            self.brokers[broker].try_send(method, target, body.map(|body| body.to_string().into())).await.ok()?;
        [200, 201].contains(&reply.status).then(|| reply.json())
    }

    /// Repeats a push until a broker accepts all of its items. Deduplication stores each of them once.
    async fn push(&self, items: &[Value], mut choose_broker: impl FnMut() -> usize) {
        let body = json!({ "items": items });
        let is_accepted = async || {
            let results = self.send(choose_broker(), "/api/v1/push", Some(&body)).await;
            results.is_some_and(|results| results.as_array().unwrap().iter().all(|item| item["status"] != "failed"))
        };
        if !comes_true(6 * PATIENCE, is_accepted).await {
            self.story.is_wrong(format!("stall: no broker accepted {body}"));
        }
    }

    async fn produce(&self) {
        let mut rng = self.plan.chance(1);
        while self.is_producing.get() {
            if GROUPS.iter().any(|group| self.unfinished(group).len() >= BACKLOG_MAX) {
                between_attempts().await;
                continue;
            }
            let (queue, partition) = (self.plan.queue(rng.random_range(0..2)), *PARTITIONS.choose(&mut rng).unwrap());
            let ids: Vec<String> =
                (0..rng.random_range(1..7)).map(|_| format!("m{}", self.story.next_message())).collect();
            let item = |id: &String| match rng.random_ratio(1, 5) {
                true => follow_up(&queue, partition, id),
                false => job(&queue, partition, id),
            };
            let items: Vec<Value> = ids.iter().map(item).collect();
            self.push(&items, || rng.random_range(0..self.brokers.len())).await;
            self.pushed.borrow_mut().extend(ids);
        }
    }

    /// The accepted messages that no worker of the group has tried to finish.
    fn unfinished(&self, group: &str) -> Vec<String> {
        let deliveries = self.deliveries.borrow();
        let ended = deliveries.iter().filter(|one| one.group == group && one.ack.is_some_and(|ack| ack.finishes()));
        let ended: BTreeSet<&String> = ended.map(|one| &one.id).collect();
        self.pushed.borrow().iter().filter(|id| !ended.contains(id)).cloned().collect()
    }

    async fn work(&self, worker: u64) {
        let (mut rng, group) = (self.plan.chance(10 + worker), GROUPS[(worker / WORKERS_PER_GROUP) as usize]);
        while self.is_working.get() {
            let (broker, named) = (rng.random_range(0..self.brokers.len()), rng.random_range(0..2));
            let pop = match rng.random_range(0..5) {
                0 => Pop::queue(&self.plan.queue(named)),
                1 => Pop::partition(&self.plan.queue(named), PARTITIONS.choose(&mut rng).unwrap()),
                _ => Pop::discover().set("namespace", self.plan.label()),
            };
            let pop = pop.group(group).all().offering(rng.random_range(1..5), 1_000).lease(LEASE_SECONDS);
            let asked = self.story.now();
            let Some(response) = self.send(broker, &pop.wait_ms(300).target(), None).await else {
                between_attempts().await;
                continue;
            };
            let (received, popped) = (self.story.now(), serde_json::from_value::<Popped>(response).unwrap());
            let queue_of = |message: &Message| match &message.queue {
                Some(name) => (0..2).find(|nth| self.plan.queue(*nth) == *name).unwrap(),
                None => named,
            };
            if popped.messages.iter().any(|message| queue_of(message) != queue_of(&popped.messages[0])) {
                self.story.is_wrong(format!("priority: one pop mixed priorities in {:?}", popped.ids()));
            }
            let first = self.deliveries.borrow().len();
            for message in &popped.messages {
                let delivery = Delivery {
                    group,
                    queue: queue_of(message),
                    partition: message.partition.clone(),
                    offset: message.offset.unwrap(),
                    id: message.transaction_id.clone(),
                    waits: message.headers.as_ref().is_some_and(|headers| headers["queen-wait"] == "earlier"),
                    dead_letters_before: message.dead_letters_before,
                    asked,
                    received,
                    ack: None,
                };
                self.story.fault(broker, format!("received {}", delivery.describe()));
                self.deliveries.borrow_mut().push(delivery);
            }
            for (nth, message) in popped.messages.iter().enumerate() {
                random_pause(&mut rng, 10..120).await;
                // A few jobs keep their slots until their leases expire.
                if !(self.is_producing.get() && rng.random_ratio(1, 60)) {
                    self.settle(&mut rng, first + nth, message).await;
                }
            }
        }
    }

    /// Sends one ack for the delivery with this index.
    async fn settle(&self, rng: &mut StdRng, delivery: usize, message: &Message) {
        let status = *["retry", "failed", "dlq"].get(rng.random_range(0..10_usize)).unwrap_or(&"completed");
        let (broker, delay_ms) = (rng.random_range(0..self.brokers.len()), rng.random_range(0..200_i64));
        let ack = Ack { status, sent: self.story.now(), confirmed: None };
        self.deliveries.borrow_mut()[delivery].ack = Some(ack);
        let mut item = message.item(status);
        (item["consumerGroup"], item["keepLease"]) = (json!(message.consumer_group), json!(true));
        item["delayMs"] = delay_ms.into();
        let (via, is_confirmed) = match rng.random_range(0..5) {
            0 => {
                let ack = sqlx::query("SELECT queen.ack($1, $2, $3, delay_ms => $4, keep_lease => true)");
                let ack = ack.bind(&message.lease_id).bind(&message.transaction_id).bind(status).bind(delay_ms);
                ("SQL", ack.execute(&self.pool).await.is_ok())
            }
            1 => {
                item["type"] = "ack".into();
                let response = self.send(broker, "/api/v1/transaction", Some(&json!({ "operations": [item] }))).await;
                ("a transaction", response.is_some_and(|response| response["success"] == true))
            }
            _ => {
                let results = self.send(broker, "/api/v1/ack", Some(&item)).await;
                ("HTTP", results.is_some_and(|results| results[0]["success"] == true && results[0]["noop"] == false))
            }
        };
        self.deliveries.borrow_mut()[delivery].ack =
            Some(Ack { confirmed: is_confirmed.then(|| self.story.now()), ..ack });
        let (id, group) = (&message.transaction_id, &message.consumer_group);
        self.story.fault(broker, format!("{status} for {id} of {group} through {via}, confirmed: {is_confirmed}"));
    }

    /// Waits until every group has finished every message. Limits and waiting may slow that down, but deliveries must not stop.
    async fn drain(&self) {
        let (began, mut progress) = (Instant::now(), (Instant::now(), 0));
        while let Some(backlog) = self.backlog().await {
            let deliveries = self.deliveries.borrow().len();
            if deliveries > progress.1 {
                progress = (Instant::now(), deliveries);
            }
            if progress.0.elapsed() > DELIVERY_LIMIT + PATIENCE || began.elapsed() > 18 * PATIENCE {
                return self.story.is_wrong(format!("stall: {backlog}"));
            }
            between_attempts().await;
        }
    }

    /// Describes a backlog that remains. Only the brokers know whether an ack without a response has finished its message.
    async fn backlog(&self) -> Option<String> {
        if let Some(group) = GROUPS.iter().find(|group| !self.unfinished(group).is_empty()) {
            return Some(format!("{group} has not finished {:?}", self.unfinished(group)));
        }
        for (group, queue) in GROUPS.iter().flat_map(|group| [(group, URGENT), (group, BULK)]) {
            let target = format!("/api/v1/resources/queues/{}/depth?group={group}", self.plan.queue(queue));
            let depth = self.send(0, &target, None).await.unwrap_or_default();
            if depth["pending"] != 0 {
                return Some(format!("{target} returns {depth}"));
            }
        }
        None
    }

    /// While notifications are lost, no single pop can be shown to be wrong. But each broker, restarted or not, must come to serve an
    /// urgent job before an older bulk job, several times in a row. Taking turns would serve the bulk job first.
    async fn check_priorities(&self) {
        let pop = Pop::discover().set("namespace", self.plan.label()).group(GROUPS[0]).all().batch(1);
        let target = pop.auto_ack().wait_ms(DELIVERY_LIMIT.as_millis() as i64).target();
        for broker in 0..self.brokers.len() {
            let mut in_a_row = 0;
            let serves_urgent_first = async || {
                let (partition, mut order) = (format!("new{}", self.story.next_message()), Vec::new());
                for (queue, id) in [(BULK, "bulk"), (URGENT, "urgent")] {
                    self.push(&[job(&self.plan.queue(queue), &partition, id)], || broker).await;
                }
                for _ in 0..2 {
                    let response = self.send(broker, &target, None).await.unwrap_or_default();
                    order.push(response["messages"][0]["transactionId"].clone());
                }
                in_a_row = if order == ["urgent", "bulk"] { in_a_row + 1 } else { 0 };
                in_a_row == 3
            };
            if !comes_true(4 * DELIVERY_LIMIT, serves_urgent_first).await {
                self.story.is_wrong(format!("priority: broker {broker} does not serve urgent jobs first"));
            }
        }
    }
}
