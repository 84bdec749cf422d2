//! Histories of an ordered queue that check order per key at the handler. Each partition has one producer, which waits for
//! each event to be confirmed, and sends it over HTTP, from SQL or in a transaction. The workers of two groups send the
//! requests of Regent's clients, some of their handlers keep failing, and an operator rewinds them while the faults strike.

use std::cell::{Cell, RefCell};

use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use reqwest::Method;
use serde_json::{Value, json};
use sqlx::PgPool;

use super::Broken;
use super::plan::{Fault, Plan};
use super::stage::Stage;
use super::story::{Moment, Story};
use crate::harness::crossings::DELIVERY_LIMIT;
use crate::harness::{Client, Message, PATIENCE, Pop, Popped, between_attempts, comes_true, random_pause};

const GROUPS: [&str; 2] = ["g", "h"];
const PARTITIONS: [&str; 3] = ["ann", "bob", "eve"];
const WORKERS_PER_GROUP: u64 = 2;
/// A producer pauses while a group is this many events behind.
const BACKLOG_MAX: u64 = 8;
/// Every event with such a number fails more often than the default `retryLimit` allows.
const STUBBORN_EVERY: u64 = 11;
const STUBBORN_FAILURES: usize = 5;
const REWINDS: usize = 4;

/// One call of a handler.
#[derive(Debug)]
struct Run {
    group: &'static str,
    partition: String,
    event: u64,
    /// When the pop was sent, and when its response arrived.
    asked: Moment,
    received: Moment,
    has_succeeded: bool,
    /// When its completion was confirmed.
    confirmed: Option<Moment>,
}

/// A rewind of one group to the start of the queue.
struct Rewind {
    group: &'static str,
    sent: Moment,
    confirmed: Option<Moment>,
}

struct Load<'a> {
    plan: &'a Plan,
    story: &'a Story,
    brokers: Vec<Client>,
    pool: PgPool,
    queue: String,
    /// The number of confirmed events in each partition.
    pushed: [Cell<u64>; PARTITIONS.len()],
    runs: RefCell<Vec<Run>>,
    rewinds: RefCell<Vec<Rewind>>,
    is_producing: Cell<bool>,
    is_working: Cell<bool>,
}

pub(super) async fn run(stage: &mut Stage, seed: u64) -> Result<(), Broken> {
    stage.set_clocks().await;
    let (mut plan, story) = (Plan::drawn(seed), Story::begin());
    plan.faults.push(Fault::Outage);
    let load = Load {
        plan: &plan,
        story: &story,
        brokers: stage.clients(),
        pool: stage.db.pool.clone(),
        queue: plan.queue(0),
        pushed: Default::default(),
        runs: RefCell::default(),
        rewinds: RefCell::default(),
        is_producing: Cell::new(true),
        is_working: Cell::new(true),
    };
    // A held job would otherwise wait for minutes.
    load.brokers[0].configure(&load.queue, json!({ "retryDelayMax": 20 })).await;
    let disturbances = async {
        let has_passed_a_stubborn_event = async || load.runs.borrow().iter().any(|run| run.event > STUBBORN_EVERY);
        comes_true(DELIVERY_LIMIT, has_passed_a_stubborn_event).await;
        let mut cell = stage.cell();
        tokio::join!(cell.suffer(&plan, &story), load.rewind());
        load.is_producing.set(false);
    };
    let course = async {
        tokio::join!(disturbances, join_all((0..PARTITIONS.len()).map(|partition| load.produce(partition))));
        if !comes_true(12 * PATIENCE, async || load.is_drained().await).await {
            story.is_wrong(format!("stall: not every group has finished {:?} events", load.pushed));
        }
        load.is_working.set(false);
    };
    tokio::join!(course, join_all((0..2 * WORKERS_PER_GROUP).map(|worker| load.work(worker))));

    let mut wrong = story.broken();
    wrong.extend(violations(&load.runs.borrow(), &load.rewinds.borrow()));
    if stage.cell().logs().contains("panicked") {
        wrong.push("a broker panicked".to_owned());
    }
    println!("seed {seed}: {:?} events, {} runs", load.pushed, load.runs.borrow().len());
    match wrong.is_empty() {
        true => Ok(()),
        false => Err(Broken { seed, wrong, story: format!("{:?}\n{}", plan.faults, story.text()) }),
    }
}

/// `runs` are in the order in which the handlers were called.
fn violations(runs: &[Run], rewinds: &[Rewind]) -> Vec<String> {
    let mut wrong = Vec::new();
    for (nth, run) in runs.iter().enumerate() {
        let earlier = || runs[..nth].iter().filter(|one| one.group == run.group && one.partition == run.partition);
        let rewinds = || rewinds.iter().filter(|rewind| rewind.group == run.group);

        // What was completed before a rewind must run again.
        let rewound = rewinds()
            .filter(|rewind| rewind.confirmed.is_some_and(|at| at < run.asked))
            .map(|rewind| rewind.sent)
            .max();
        let counts =
            |one: &Run| one.has_succeeded && one.confirmed.zip(rewound).is_none_or(|(at, rewound)| at > rewound);
        if run.event > 0 && !earlier().any(|one| one.event + 1 == run.event && counts(one)) {
            wrong.push(format!("order: {run:?} started before the previous event had succeeded"));
        }

        let may_be_rewound = |one: &Run| {
            rewinds().any(|rewind| rewind.sent < run.received && rewind.confirmed.is_none_or(|at| at > one.asked))
        };
        let is_completed = |one: &&Run| one.event >= run.event && one.confirmed.is_some_and(|at| at < run.asked);
        if let Some(later) = earlier().filter(is_completed).find(|one| !may_be_rewound(one)) {
            wrong.push(format!("repeat: {run:?} started after the completion of {later:?}"));
        }
    }
    wrong
}

impl Load<'_> {
    /// The body of a successful response from a random broker. Otherwise the outcome of the request is unknown.
    async fn send(&self, rng: &mut StdRng, target: &str, body: Option<Value>) -> Option<Value> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let broker = &self.brokers[rng.random_range(0..self.brokers.len())];
        let reply = broker.try_send(method, target, body.map(|body| body.to_string().into())).await.ok()?;
        [200, 201].contains(&reply.status).then(|| reply.json())
    }

    /// The number of a partition's events that have succeeded in the slowest group.
    fn handled(&self, partition: &str) -> u64 {
        let runs = self.runs.borrow();
        let of = |group| {
            runs.iter().filter(move |run| run.group == group && run.partition == partition && run.has_succeeded)
        };
        GROUPS.map(|group| of(group).map(|run| run.event + 1).max().unwrap_or(0)).into_iter().min().unwrap()
    }

    async fn produce(&self, nth: usize) {
        let (mut rng, partition, pushed) = (self.plan.chance(20 + nth as u64), PARTITIONS[nth], &self.pushed[nth]);
        while self.is_producing.get() {
            if pushed.get() >= self.handled(partition) + BACKLOG_MAX {
                between_attempts().await;
            } else if comes_true(6 * PATIENCE, async || self.push(&mut rng, partition, pushed.get()).await).await {
                pushed.set(pushed.get() + 1);
            } else {
                return self
                    .story
                    .is_wrong(format!("stall: the event {} of {partition} was never confirmed", pushed.get()));
            }
        }
    }

    /// Sends an event once, and returns whether it was confirmed. Deduplication makes a repetition harmless.
    async fn push(&self, rng: &mut StdRng, partition: &str, event: u64) -> bool {
        let id = format!("{partition}-{event}");
        let items = json!([{ "queue": self.queue, "partition": partition, "transactionId": id, "payload": event }]);
        let (via, is_confirmed) = match rng.random_range(0..5) {
            0 | 1 => {
                let push = sqlx::query("SELECT queen.push($1, $2, $3::text, $4)");
                let push = push.bind(&self.queue).bind(partition).bind(event.to_string()).bind(&id);
                ("SQL", push.execute(&self.pool).await.is_ok())
            }
            2 => {
                let body = json!({ "operations": [{ "type": "push", "items": items }] });
                let response = self.send(rng, "/api/v1/transaction", Some(body)).await;
                ("a transaction", response.is_some_and(|response| response["success"] == true))
            }
            _ => {
                let results =
                    self.send(rng, "/api/v1/push", Some(json!({ "items": items, "spoolOrdered": false }))).await;
                ("HTTP", results.is_some_and(|results| results[0]["status"] != "failed"))
            }
        };
        self.story.fault(0, format!("pushed {partition} {event} through {via}, confirmed: {is_confirmed}"));
        is_confirmed
    }

    async fn work(&self, worker: u64) {
        let (mut rng, group) = (self.plan.chance(10 + worker), GROUPS[(worker / WORKERS_PER_GROUP) as usize]);
        while self.is_working.get() {
            let pop = Pop::queue(&self.queue).group(group).all().offering(rng.random_range(1..6), 1_000);
            let target = pop.set("keepOrder", true).lease(3).wait_ms(300).target();
            let asked = self.story.now();
            let Some(response) = self.send(&mut rng, &target, None).await else {
                between_attempts().await;
                continue;
            };
            let (received, popped) = (self.story.now(), serde_json::from_value::<Popped>(response).unwrap());
            let batches: Vec<_> = popped.messages.chunk_by(|one, next| one.partition == next.partition).collect();
            let handled: Vec<_> =
                batches.iter().map(|batch| self.handle(&mut rng, group, batch, asked, received)).collect();
            for (batch, runs) in batches.into_iter().zip(handled) {
                self.settle(&mut rng, batch, runs).await;
            }
        }
    }

    /// Calls the handler until it fails, and returns the positions of its calls in `runs`.
    fn handle(
        &self,
        rng: &mut StdRng,
        group: &'static str,
        batch: &[Message],
        asked: Moment,
        received: Moment,
    ) -> Vec<usize> {
        let (mut runs, mut positions) = (self.runs.borrow_mut(), Vec::new());
        for message in batch {
            let (partition, event) =
                (message.partition.clone(), message.transaction_id.rsplit('-').next().unwrap().parse::<u64>().unwrap());
            let calls =
                runs.iter().filter(|run| (run.group, &run.partition, run.event) == (group, &partition, event)).count();
            let is_stubborn = event.is_multiple_of(STUBBORN_EVERY) && calls < STUBBORN_FAILURES;
            let has_succeeded = !is_stubborn && !rng.random_ratio(1, 12);
            self.story.fault(0, format!("{group} ran {partition} {event}, succeeded: {has_succeeded}"));
            positions.push(runs.len());
            runs.push(Run { group, partition, event, asked, received, has_succeeded, confirmed: None });
            if !has_succeeded {
                break;
            }
        }
        positions
    }

    async fn settle(&self, rng: &mut StdRng, batch: &[Message], positions: Vec<usize>) {
        for (message, position) in batch.iter().zip(positions) {
            let has_succeeded = self.runs.borrow()[position].has_succeeded;
            let is_confirmed = if has_succeeded && rng.random_ratio(1, 3) {
                let ack = sqlx::query("SELECT queen.ack($1, $2, 'completed')");
                ack.bind(&message.lease_id).bind(&message.transaction_id).execute(&self.pool).await.is_ok()
            } else {
                let mut item = message.item(if has_succeeded { "completed" } else { "failed" });
                (item["consumerGroup"], item["keepOrder"]) = (json!(message.consumer_group), json!(true));
                self.send(rng, "/api/v1/ack", Some(item)).await.is_some_and(|results| results[0]["success"] == true)
            };
            self.runs.borrow_mut()[position].confirmed = (has_succeeded && is_confirmed).then(|| self.story.now());
        }
    }

    async fn rewind(&self) {
        let mut rng = self.plan.chance(2);
        for _ in 0..REWINDS {
            random_pause(&mut rng, 50..800).await;
            let (group, sent) = (GROUPS[rng.random_range(0..GROUPS.len())], self.story.now());
            let target = format!("/api/v1/consumer-groups/{group}/queues/{}/seek", self.queue);
            let response = self.send(&mut rng, &target, Some(json!({ "offset": 0, "rewindOnly": true }))).await;
            self.story.fault(0, format!("rewound {group}: {response:?}"));
            self.rewinds.borrow_mut().push(Rewind { group, sent, confirmed: response.map(|_| self.story.now()) });
        }
    }

    /// Only the brokers know whether a rewind without a response has left events to read again.
    async fn is_drained(&self) -> bool {
        let mut is_drained =
            PARTITIONS.iter().zip(&self.pushed).all(|(partition, pushed)| self.handled(partition) >= pushed.get());
        for group in GROUPS {
            let target = format!("/api/v1/resources/queues/{}/depth?group={group}", self.queue);
            is_drained = is_drained
                && self.send(&mut self.plan.chance(3), &target, None).await.unwrap_or_default()["pending"] == 0;
        }
        is_drained
    }
}

#[test]
fn the_checker_finds_a_skipped_event_a_repeated_one_and_a_rewind_without_effect() {
    let run = |event, asked: Moment| {
        let partition = "ann".to_owned();
        Run {
            group: "g",
            partition,
            event,
            asked,
            received: asked + 1,
            has_succeeded: true,
            confirmed: Some(asked + 2),
        }
    };
    let kinds = |runs: &[Run], rewinds: &[Rewind]| {
        Vec::from_iter(violations(runs, rewinds).iter().map(|text| text[..5].to_owned()))
    };
    let rewind = [Rewind { group: "g", sent: 15, confirmed: Some(16) }];
    assert_eq!(kinds(&[run(0, 0), run(2, 10)], &[]), ["order"]);
    assert_eq!(kinds(&[run(0, 0), run(1, 10), run(0, 20)], &[]), ["repea"]);
    assert_eq!(kinds(&[run(0, 0), run(1, 10), run(2, 20)], &rewind), ["order"]);
    assert_eq!(kinds(&[run(0, 0), run(1, 10), run(0, 20), run(1, 30)], &rewind), [""; 0]);
}
