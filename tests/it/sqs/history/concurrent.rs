//! Producers and workers run concurrently on two brokers, which are killed with requests in flight. A request without a response may
//! have either outcome, so this test checks guarantees instead of exact responses.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::time::Instant;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::harness::crossings::{Deployment, PlainCrossing};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, between_attempts, eventually, seeds};
use crate::sqs::client::{ARN, NO_RESPONSE, Protocol, Refusal, Sqs, bodies, text};

const GROUPS: [char; 3] = ['a', 'b', 'c'];
const MESSAGES_PER_GROUP: usize = 30;
const WORKERS: usize = 3;
const KILLS: usize = 2;

#[derive(Clone, Default)]
struct Log {
    /// The message id of each body whose send was confirmed.
    sent: HashMap<String, String>,
    /// Every delivery's message id and receive count.
    deliveries: HashSet<(String, String)>,
    /// The bodies that a worker has tried to delete.
    finished: HashSet<String>,
    /// When the delete of a message id was confirmed.
    deleted: HashMap<String, Instant>,
}

struct Load {
    brokers: Vec<Sqs>,
    queue: String,
    /// The queue's dead-letter queue, if it has one.
    dead: Option<String>,
    rng: RefCell<StdRng>,
    log: RefCell<Log>,
    is_paused: watch::Sender<bool>,
}

fn connect(clients: &[Client]) -> Vec<Sqs> {
    clients.iter().map(|client| Sqs::new(client.address, Protocol::Json)).collect()
}

impl Load {
    async fn create(clients: &[Client], seed: u64, suffix: &str, rng: &mut StdRng) -> Load {
        let brokers = connect(clients);
        let (queue, dead) =
            (format!("jobs{seed}{suffix}"), rng.random::<bool>().then(|| format!("dead{seed}{suffix}")));
        let mut attributes = json!({});
        if let Some(dead) = &dead {
            brokers[0].create(dead, json!({})).await.unwrap();
            let policy = json!({ "deadLetterTargetArn": format!("{ARN}:{dead}"), "maxReceiveCount": 1 });
            attributes["RedrivePolicy"] = json!(policy.to_string());
        }
        brokers[0].create(&queue, attributes).await.unwrap();
        let rng = RefCell::new(StdRng::from_rng(rng));
        Load { brokers, queue, dead, rng, log: RefCell::default(), is_paused: watch::Sender::new(false) }
    }

    /// Repeats a request on random brokers until one responds, as an SDK does.
    async fn retry<T>(&self, request: impl AsyncFn(&Sqs) -> Result<T, Refusal>) -> Result<T, Refusal> {
        loop {
            let sqs = self.brokers.choose(&mut *self.rng.borrow_mut()).unwrap();
            match request(sqs).await {
                Err(refusal) if [NO_RESPONSE, "ServiceUnavailable"].contains(&refusal.code.as_str()) => {
                    between_attempts().await
                }
                outcome => return outcome,
            }
        }
    }

    fn queues(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.queue).chain(&self.dead)
    }

    /// Sends until the group has `total` messages.
    async fn produce(&self, group: char, total: usize) {
        let sent = self.log.borrow().sent.keys().filter(|body| body.starts_with(group)).count();
        for body in (sent..total).map(|nth| format!("{group}{nth}")) {
            let response = self.retry(async |sqs| sqs.send(&self.queue, &body).await).await.unwrap();
            self.log.borrow_mut().sent.insert(body, text(&response["MessageId"]).to_owned());
        }
    }

    async fn work(&self, queue: &str) {
        let mut is_paused = self.is_paused.subscribe();
        loop {
            let (asked, maximum) = (Instant::now(), self.rng.borrow_mut().random_range(1..=10));
            let parameters = json!({ "MaxNumberOfMessages": maximum, "VisibilityTimeout": 2, "WaitTimeSeconds": 20 });
            let receive = self.retry(async |sqs| sqs.receive(queue, parameters.clone()).await);
            let mut messages = tokio::select! {
                messages = receive => messages.unwrap(),
                _ = is_paused.wait_for(|is_paused| *is_paused) => return,
            };
            self.check_delivery(&messages, asked);
            messages.shuffle(&mut *self.rng.borrow_mut());
            for message in &messages {
                self.settle(queue, message).await;
            }
        }
    }

    fn check_delivery(&self, messages: &[Value], asked: Instant) {
        let (mut log, bodies) = (self.log.borrow_mut(), bodies(messages));
        for (position, message) in messages.iter().enumerate() {
            let (id, count) = (text(&message["MessageId"]), text(&message["Attributes"]["ApproximateReceiveCount"]));
            assert!(
                log.deliveries.insert((id.to_owned(), count.to_owned())),
                "one receive went to two workers: {message}"
            );
            // With a dead-letter queue, a delete also succeeds if the message was redriven, and a redrive unblocks the group.
            if self.dead.is_some() {
                continue;
            }
            assert!(log.deleted.get(id).is_none_or(|deleted| *deleted > asked), "received after its delete: {message}");
            if self.queue.ends_with(".fifo") {
                let (group, nth) = bodies[position].split_at(1);
                for earlier in (0..nth.parse::<usize>().unwrap()).map(|nth| format!("{group}{nth}")) {
                    let is_ahead = log.finished.contains(&earlier) || bodies[..position].contains(&earlier.as_str());
                    assert!(is_ahead, "{bodies:?} overtook {earlier}");
                }
            }
        }
    }

    async fn settle(&self, queue: &str, message: &Value) {
        let (handle, releases) = (text(&message["ReceiptHandle"]), self.rng.borrow_mut().random_ratio(1, 4));
        let outcome = if releases {
            self.retry(async |sqs| sqs.hide(queue, handle, 0).await).await
        } else {
            self.log.borrow_mut().finished.insert(text(&message["Body"]).to_owned());
            self.retry(async |sqs| sqs.delete(queue, handle).await).await
        };
        match outcome {
            Ok(_) if releases => {}
            Ok(_) => {
                self.log
                    .borrow_mut()
                    .deleted
                    .entry(text(&message["MessageId"]).to_owned())
                    .or_insert_with(Instant::now);
            }
            Err(refusal) => assert_eq!(refusal.code, "InvalidParameterValue", "{refusal:?}"),
        }
    }

    /// Works until each group has `total` messages, while a broker is killed. The last messages remain as a backlog.
    async fn run_phase(&self, deployment: &Deployment, total: usize) {
        let workers = join_all(self.queues().flat_map(|queue| [queue; WORKERS]).map(|queue| self.work(queue)));
        let produce = |total: usize| join_all(GROUPS.map(|group| self.produce(group, total)));
        let producers = async {
            produce(total - 6).await;
            let victim = self.rng.borrow_mut().random_range(0..2);
            tokio::join!(produce(total - 3), deployment.kill_broker(victim));
            self.is_paused.send_replace(true);
            produce(total).await;
        };
        tokio::join!(workers, producers);
        self.is_paused.send_replace(false);
    }

    /// Works until every confirmed message has been deleted and the queues are empty.
    async fn run(&self) {
        let workers = join_all(self.queues().flat_map(|queue| [queue; WORKERS]).map(|queue| self.work(queue)));
        let drained = async {
            join_all(GROUPS.map(|group| self.produce(group, MESSAGES_PER_GROUP))).await;
            eventually(6 * PATIENCE, async || {
                let log = self.log.borrow();
                log.sent.values().all(|id| log.deleted.contains_key(id))
            })
            .await;
            for queue in self.queues() {
                eventually(3 * PATIENCE, async || self.brokers[0].counts(queue).await == Ok([0; 3])).await;
            }
        };
        tokio::select! {
            _ = workers => {}
            () = drained => {}
        }
        if self.queue.ends_with(".fifo") {
            let log = self.log.borrow();
            let ids: HashSet<&String> = log.deliveries.iter().map(|(id, _)| id).collect();
            assert_eq!(ids.len(), log.sent.len(), "a repeated send was stored twice");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_brokers_under_load_loses_and_reorders_nothing() {
    let db = Database::migrated().await;
    let mut processes = [BrokerProcess::on(&db.url).await, BrokerProcess::on(&db.url).await];
    let clients = processes.each_ref().map(BrokerProcess::client);
    for seed in seeds(1) {
        println!("REGENT_IT_SEED={seed}");
        let (mut rng, mut loads) = (StdRng::seed_from_u64(seed), Vec::new());
        for suffix in ["", ".fifo"] {
            loads.push(Load::create(&clients, seed, suffix, &mut rng).await);
        }
        let kills = async {
            for kill in 0..KILLS {
                let progress = kill * MESSAGES_PER_GROUP + rng.random_range(1..MESSAGES_PER_GROUP);
                eventually(6 * PATIENCE, async || loads[1].log.borrow().sent.len() >= progress).await;
                let process = &mut processes[rng.random_range(0..2)];
                process.kill();
                process.restart().await;
            }
        };
        let load = tokio::time::timeout(18 * PATIENCE, join_all(loads.iter().map(|load| load.run())));
        tokio::join!(load, kills).0.expect("the load ends");
    }
}

async fn run_with_crossing(deployment: &Deployment, seed: u64) -> Result<(), String> {
    let (crossing, mut rng) = (PlainCrossing::of(seed), StdRng::seed_from_u64(seed));
    let suffix = if rng.random_bool(0.5) { ".fifo" } else { "" };
    let mut load = Load::create(deployment.clients(), seed, suffix, &mut rng).await;
    load.run_phase(deployment, MESSAGES_PER_GROUP / 3).await;
    let replicated = load.log.clone();
    let queues: Vec<&str> = load.queues().map(String::as_str).collect();
    deployment.cross(crossing, &queues, load.run_phase(deployment, 2 * MESSAGES_PER_GROUP / 3)).await;
    if crossing.loses_steps() {
        load.log = replicated;
    }
    load.brokers = connect(deployment.clients());
    tokio::time::timeout(18 * PATIENCE, load.run()).await.map_err(|_| "the load did not end".to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/randomized runs it"]
async fn killing_brokers_around_a_crossing_loses_and_reorders_nothing() {
    Deployment::run_histories(seeds(5), run_with_crossing).await;
}
