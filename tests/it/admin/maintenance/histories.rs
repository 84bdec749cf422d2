//! Random histories of one producer with database outages, maintenance mode, lost responses, client disconnects and
//! broker restarts. A message with the status `queued` or `buffered` must be stored exactly once, in order, and with
//! the returned id. A message with any other status must not be stored (invariants I7, I8 and I9).
//!
//! A failure prints its seed. `REGENT_IT_SEED=<seed>` runs only that history, and `REGENT_IT_HISTORIES=<n>` sets the
//! number of histories.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{drained, push, read};
use crate::harness::crossings::{Deployment, PlainCrossing};
use crate::harness::{Broker, Client, Cut, Database, PATIENCE, Proxy, Road, eventually, number, open, seeds};

const HISTORIES: u64 = 8;
const STEPS: usize = 14;
const PARTITIONS: usize = 3;

struct History {
    rng: StdRng,
    seed: u64,
    /// Whether the queue deduplicates.
    deduplicates: bool,
    is_away: bool,
    next: usize,
    /// For each partition, the message id and transaction id of every message that must be stored, in order.
    told: BTreeMap<String, Vec<(String, String)>>,
    story: Vec<String>,
}

impl History {
    async fn begin(seed: u64, broker: &Client) -> History {
        let mut rng = StdRng::seed_from_u64(seed);
        let deduplicates = rng.random_bool(0.5);
        let options = json!({ "dedupWindowSeconds": if deduplicates { 3600 } else { 0 } });
        post_until_accepted(broker, "/api/v1/configure", json!({ "queue": "q", "options": options })).await;
        History { rng, seed, deduplicates, is_away: false, next: 0, told: BTreeMap::new(), story: Vec::new() }
    }

    async fn push(&mut self, broker: &Client) {
        let partition = format!("p{}", self.rng.random_range(0..PARTITIONS));
        let told = self.told.entry(partition.clone()).or_default();
        let mut ids = Vec::new();
        for _ in 0..self.rng.random_range(1..6) {
            // Sometimes repeat a transaction id that was accepted before.
            let again =
                self.rng.random_bool(0.2).then(|| told.get(self.rng.random_range(0..told.len().max(1)))).flatten();
            let id = again.map_or_else(|| format!("m{}", self.next), |(_, id)| id.clone());
            self.next += 1;
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        let results = push(broker, &partition, &ids).await;
        let statuses: Vec<&str> = results.iter().map(|result| result.status.as_str()).collect();
        self.story.push(format!("push {partition} {ids:?}: {statuses:?}"));
        for result in results {
            let is_known = self.deduplicates && told.iter().any(|(_, id)| *id == result.transaction_id);
            if ["queued", "buffered"].contains(&result.status.as_str()) && !is_known {
                told.push((result.message_id, result.transaction_id));
            }
        }
    }

    /// Sends a push and disconnects. Its message may be stored at any time, or never.
    async fn hang_up(&mut self, broker: &Client) {
        let item =
            json!({ "queue": "q", "partition": "p0", "transactionId": format!("maybe{}", self.next), "payload": 1 });
        self.next += 1;
        let body = json!({ "items": [item] }).to_string();
        let head = format!("POST /api/v1/push HTTP/1.1\r\nHost: regent\r\nContent-Length: {}\r\n\r\n", body.len());
        drop(open(broker.address, format!("{head}{body}").as_bytes()).await);
    }

    /// Takes a random step. Returns whether the caller must restart the broker.
    async fn step(&mut self, broker: &Client, proxy: &Proxy) -> bool {
        match self.rng.random_range(0..14) {
            0 if self.is_away => {
                self.story.push("the database comes back".into());
                proxy.come_back();
                eventually(PATIENCE, || broker.is_healthy()).await;
                self.is_away = false;
            }
            0 => {
                self.story.push("the database goes away".into());
                proxy.go_down();
                self.is_away = true;
            }
            1 | 2 if !self.is_away => {
                let on = self.rng.random_bool(0.5);
                self.story.push(format!("maintenance {on}"));
                push_mode(broker, on).await;
            }
            3 => {
                self.story.push("the broker is started again".into());
                return true;
            }
            4 if !self.is_away && !proxy.is_armed() => {
                self.story.push("the next commit's answer is lost".into());
                proxy.arm(Cut::After, b"COMMIT");
            }
            5 => self.hang_up(broker).await,
            _ => self.push(broker).await,
        }
        false
    }

    /// Ends the outage and the maintenance mode, pushes until a pending fault has fired, and waits until the spool is empty.
    async fn recover(&mut self, broker: &Client, proxy: &Proxy) {
        proxy.come_back();
        self.is_away = false;
        eventually(PATIENCE, || broker.is_healthy()).await;
        push_mode(broker, false).await;
        drained(broker).await;
        eventually(3 * PATIENCE, async || {
            if proxy.is_armed() {
                self.push(broker).await;
            }
            !proxy.is_armed()
        })
        .await;
        drained(broker).await;
    }

    async fn check(&self, reader: &Client) {
        let History { seed, deduplicates, story, .. } = self;
        for partition in (0..PARTITIONS).map(|nth| format!("p{nth}")) {
            let mut stored = read(reader, &partition).await;
            stored.retain(|(_, id)| !id.starts_with("maybe"));
            let told = self.told.get(&partition).cloned().unwrap_or_default();
            assert_eq!(stored, told, "REGENT_IT_SEED={seed} {partition}, deduplicates: {deduplicates}\n{story:#?}");
        }
    }

    /// Takes random steps on the deployment's first broker, and checks the result through its last.
    async fn run_phase(&mut self, deployment: &Deployment) {
        self.story.push("a phase begins".into());
        let (broker, mut nodes) = (&deployment.clients()[0], deployment.nodes().await);
        let node = &mut nodes[0];
        for _ in 0..STEPS {
            // A restart waits until the process is healthy, which needs the database.
            if self.step(broker, &node.proxy).await && !self.is_away {
                node.process.terminate();
                node.restart().await;
            }
        }
        self.recover(broker, &node.proxy).await;
        deployment.wait_until_served().await;
        self.check(deployment.clients().last().unwrap()).await;
    }
}

/// The broker's short timeouts can fail any request on a loaded machine.
async fn post_until_accepted(broker: &Client, target: &str, body: Value) {
    eventually(3 * PATIENCE, async || broker.post_json(target, &body).await.status == 200).await;
}

async fn push_mode(broker: &Client, on: bool) {
    post_until_accepted(broker, "/api/v1/system/maintenance", json!({ "enabled": on })).await;
}

async fn start_broker(proxy: &Proxy, dir: &TempDir) -> Broker {
    Broker::tuned(&proxy.url, |config| {
        config.postgres.pool_checkout_timeout_ms = 1_500;
        config.postgres.statement_timeout_ms = 1_500;
        config.spool.file_buffer_dir = Some(dir.path().to_owned());
        config.spool.records_per_file = 7;
    })
    .await
}

async fn tell(seed: u64) {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let mut broker = start_broker(&proxy, &dir).await;
    let mut history = History::begin(seed, &broker).await;
    for _ in 0..STEPS {
        if history.step(&broker, &proxy).await {
            broker.stop().await;
            broker = start_broker(&proxy, &dir).await;
        }
    }
    history.recover(&broker, &proxy).await;
    // Read through a new broker, because the first one's pool may still hold connections that an outage has broken.
    let reader = Broker::start(&db.url, Road::Fused).await;
    history.check(&reader).await;
    broker.stop().await;
    reader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_answered_is_there_once_and_in_order_after_any_outage() {
    if let Some(seed) = number("REGENT_IT_SEED") {
        return tell(seed).await;
    }
    let histories = number("REGENT_IT_HISTORIES").unwrap_or(HISTORIES);
    for _ in 0..histories.div_ceil(4) {
        join_all((0..4).map(|_| tell(rand::random()))).await;
    }
}

async fn run_with_crossing(deployment: &Deployment, seed: u64) -> Result<(), String> {
    let (crossing, broker) = (PlainCrossing::of(seed), &deployment.clients()[0]);
    let mut history = History::begin(seed, broker).await;
    history.run_phase(deployment).await;
    let steps = async {
        let replicated = history.told.clone();
        history.run_phase(deployment).await;
        if crossing.loses_steps() {
            history.told = replicated;
            // The failover also undoes the maintenance mode, but these pushes are in the spool and must survive.
            push_mode(broker, true).await;
            for _ in 0..PARTITIONS {
                history.push(broker).await;
            }
        }
    };
    deployment.cross(crossing, &["q"], Box::pin(steps)).await;
    history.run_phase(deployment).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/randomized runs it"]
async fn accepted_pushes_are_stored_once_and_in_order_through_crossings() {
    let settings = [("REGENT_POOL_CHECKOUT_TIMEOUT_MS", "1500"), ("FILE_BUFFER_EVENTS_PER_FILE", "7")];
    Deployment::run_histories_with(&settings, seeds(5), run_with_crossing).await;
}
