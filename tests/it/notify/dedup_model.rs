//! Checks deduplication against a model (invariant I9). Two brokers concurrently push overlapping ids to a few
//! partitions, while windows change, time passes, retention deletes hashes and segments, and brokers restart.
//!
//! The model knows every stored message and its age, so it can predict whether a push is `queued` or `duplicate`. If
//! concurrent pushes have the same new id, exactly one of them must be stored.
//!
//! `REGENT_IT_SEED=<seed>` repeats a history, and `REGENT_IT_SECONDS=<n>` keeps the test running for that long.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use regent::ids::TransactionHash;
use serde_json::json;

use crate::harness::crossings::{Deployment, PlainCrossing};
use crate::harness::{Broker, Client, Database, PATIENCE, PushResult, eventually, seeds};

const PARTITIONS: usize = 2;
/// There are few ids, so that most pushes repeat one.
const IDS: usize = 10;
const STEPS: usize = 22;
/// The unit of ages and windows, in seconds. A history takes far less time, so real time never affects a result.
const GRAIN: i64 = 600;

/// One of several concurrent push requests: ids for one partition, in request order.
#[derive(Clone, Debug)]
struct Push {
    partition: usize,
    ids: Vec<usize>,
}

#[derive(Clone, Debug)]
enum Step {
    /// These requests are sent concurrently, alternating between the two brokers.
    Push(Vec<Push>),
    /// Sets `dedupWindowSeconds`, in units of [`GRAIN`].
    Window(i64),
    /// Ages all messages by this many units of [`GRAIN`]. Retention then deletes the expired hashes and, if enabled,
    /// the expired segments.
    Age(i64),
    /// Restarts a broker, which empties its caches.
    Restart(usize),
}

/// The result of one pushed item: whether it was stored, its offset and its message id.
#[derive(Clone, Debug)]
struct Told {
    is_queued: bool,
    offset: i64,
    message: String,
}

#[derive(Clone, Debug)]
struct Stored {
    id: usize,
    /// The time since its commit, in units of [`GRAIN`].
    age: i64,
    message: String,
    /// Whether its hash was deleted, so that a later push of the same id is not a duplicate of it.
    is_forgotten: bool,
}

/// The expected contents of the queue.
#[derive(Clone, Debug, Default)]
struct Model {
    window: i64,
    logs: [Vec<Stored>; PARTITIONS],
    /// The age at which segments are deleted, in units of [`GRAIN`]. 0 means never.
    retention: i64,
}

/// Describes how responses contradict the model.
#[derive(Debug, PartialEq)]
struct Wrong(String);

impl Model {
    /// The earliest stored message with this id inside the window. A message whose age equals the window is outside it,
    /// because some real time has passed too.
    fn original(&self, partition: usize, id: usize) -> Option<(i64, &Stored)> {
        let log = (0..).zip(&self.logs[partition]);
        log.into_iter().find(|(_, stored)| stored.id == id && stored.age < self.window && !stored.is_forgotten)
    }

    /// Applies a retention run. Hashes expire after `max(dedupWindowSeconds, 900)` seconds, and segments after the
    /// retention time.
    fn sweep(&mut self) {
        let kept = (self.window * GRAIN).max(900);
        for stored in self.logs.iter_mut().flatten() {
            stored.is_forgotten |= stored.age * GRAIN >= kept;
            if self.retention > 0 && stored.age >= self.retention {
                stored.message = uuid::Uuid::nil().to_string();
            }
        }
    }

    /// Checks the responses to concurrent pushes, and adds the stored messages to the model.
    fn take(&mut self, pushes: &[Push], answers: &[Vec<Told>]) -> Result<(), Wrong> {
        let wrong = |text: String| Err(Wrong(text));
        for partition in 0..PARTITIONS {
            let mut new: BTreeMap<i64, (usize, String)> = BTreeMap::new();
            let told = pushes.iter().zip(answers).filter(|(push, _)| push.partition == partition);
            let told: Vec<(usize, usize, &Told)> = told
                .enumerate()
                .flat_map(|(n, (push, told))| push.ids.iter().zip(told).map(move |(id, told)| (n, *id, told)))
                .collect();
            let length = self.logs[partition].len() as i64;
            for (_, id, told) in told.iter().filter(|(.., told)| told.is_queued) {
                if self.window > 0 && self.original(partition, *id).is_some() {
                    return wrong(format!("id {id} of partition {partition} was stored twice within its window"));
                }
                if told.offset < length || new.insert(told.offset, (*id, told.message.clone())).is_some() {
                    return wrong(format!("offset {} of partition {partition} was given twice", told.offset));
                }
            }
            if !new.keys().copied().eq(length..length + new.len() as i64) {
                return wrong(format!("offsets of partition {partition} have a gap: {new:?}"));
            }
            for (racer, id, told) in &told {
                // Of the copies of an id in one request, only the first can be stored, whatever the window.
                let queued: Vec<i64> =
                    new.iter().filter(|(_, (new, _))| new == id).map(|(offset, _)| *offset).collect();
                if told.is_queued {
                    continue;
                }
                let old = self.original(partition, *id).filter(|_| self.window > 0);
                let (offset, message) = match (old, queued.first()) {
                    (Some((offset, stored)), _) => (offset, &stored.message),
                    (None, Some(first)) if self.window > 0 => (*first, &new[first].1),
                    // Without a window, an item can only be a duplicate of an item in the same request.
                    (None, Some(_)) if new.get(&told.offset).is_some_and(|(new, _)| new == id) => {
                        (told.offset, &new[&told.offset].1)
                    }
                    _ => return wrong(format!("id {id} of partition {partition} (racer {racer}): a false duplicate")),
                };
                if told.offset != offset || told.message != *message {
                    return wrong(format!("id {id} of partition {partition}: not the original {offset}: {told:?}"));
                }
            }
            let mut by_id: BTreeMap<usize, (usize, usize)> = BTreeMap::new();
            for (_, id, told) in &told {
                let (all, queued) = by_id.entry(*id).or_default();
                (*all, *queued) = (*all + 1, *queued + usize::from(told.is_queued));
            }
            if let Some((id, _)) = by_id.iter().find(|(_, (_, queued))| self.window > 0 && *queued > 1) {
                return wrong(format!("id {id} of partition {partition} was stored by two racers"));
            }
            self.logs[partition].extend(new.into_values().map(|(id, message)| Stored {
                id,
                age: 0,
                message,
                is_forgotten: false,
            }));
        }
        Ok(())
    }

    fn age(&mut self, grains: i64) {
        self.logs.iter_mut().flatten().for_each(|stored| stored.age += grains);
    }
}

fn draw(rng: &mut StdRng) -> Step {
    match rng.random_range(0..100) {
        0..68 => {
            let racers = rng.random_range(1..=5);
            let push = |rng: &mut StdRng| Push {
                partition: rng.random_range(0..PARTITIONS),
                ids: (0..rng.random_range(1..5)).map(|_| rng.random_range(0..IDS)).collect(),
            };
            Step::Push((0..racers).map(|_| push(rng)).collect())
        }
        68..80 => Step::Window([0, 1, 2, 3, 6][rng.random_range(0..5)]),
        80..94 => Step::Age(rng.random_range(1..3)),
        _ => Step::Restart(rng.random_range(0..2)),
    }
}

/// The state of one history, which runs on its own queue.
struct History<'a> {
    seed: u64,
    db: &'a Database,
    queue: String,
    steps: Vec<Step>,
    model: Model,
    story: Story,
}

/// The steps so far, each with the responses to its pushes.
type Story = Vec<(Step, Vec<Vec<Told>>)>;

fn retention_of(seed: u64) -> i64 {
    if seed.is_multiple_of(2) { 4 } else { 0 }
}

impl<'a> History<'a> {
    fn new(seed: u64, db: &'a Database) -> History<'a> {
        let mut rng = StdRng::seed_from_u64(seed);
        let window = rng.random_range(1..4);
        let mut steps = vec![Step::Window(window)];
        steps.extend((0..STEPS).map(|_| draw(&mut rng)));
        let model = Model { window, retention: retention_of(seed), ..Model::default() };
        History { seed, db, queue: format!("q{seed}"), steps, model, story: Vec::new() }
    }

    /// Runs step `n` and checks it against the model. Returns the broker that the caller must restart, if any.
    async fn take(&mut self, n: usize, brokers: &[Client; 2]) -> Option<usize> {
        let step = self.steps[n].clone();
        let mut answers = Vec::new();
        let mut restart = None;
        match &step {
            Step::Push(pushes) => {
                let all = pushes.iter().enumerate().map(|(nth, push)| self.push(&brokers[nth % 2], push));
                answers = join_all(all).await;
                if let Err(wrong) = self.model.take(pushes, &answers) {
                    let (seed, story) = (self.seed, &self.story);
                    panic!("REGENT_IT_SEED={seed}, step {n}: {wrong:?}\n{pushes:?}\n{answers:?}\nafter {story:#?}");
                }
            }
            Step::Window(window) => {
                self.model.window = *window;
                let options = json!({ "dedupWindowSeconds": window * GRAIN, "retentionSeconds": self.model.retention * GRAIN,
                    "retentionEnabled": self.model.retention > 0 });
                // A broker applies its own change immediately, but another broker's only within a second. Configure
                // both, so that results are predictable.
                for broker in brokers {
                    broker.configure(&self.queue, options.clone()).await;
                }
                self.pass(0).await;
            }
            Step::Age(grains) => self.pass(*grains).await,
            Step::Restart(which) => restart = Some(*which),
        }
        self.story.push((step, answers));
        restart
    }

    /// Runs all steps on the brokers that currently serve the tenant.
    async fn take_all(&mut self, deployment: &'a Deployment) {
        self.db = deployment.db();
        let clients = [0, 1].map(|nth: usize| deployment.clients()[nth % deployment.clients().len()].clone());
        for n in 0..self.steps.len() {
            if let Some(broker) = self.take(n, &clients).await {
                let mut nodes = deployment.nodes().await;
                let node = &mut nodes[broker % deployment.clients().len()];
                // After a kill, retention would wait until the dead broker's lease has expired.
                node.process.terminate();
                node.restart().await;
            }
        }
    }

    /// Ages the queue's messages, and waits until retention has run.
    async fn pass(&mut self, grains: i64) {
        self.db.age_queue(&self.queue, (grains * GRAIN) as i32).await;
        // A failover can bring back the retention lease of a broker that has stopped since.
        eventually(3 * PATIENCE, || self.db.is_queue_swept(&self.queue)).await;
        self.model.age(grains);
        self.model.sweep();
    }

    async fn push(&self, broker: &Client, push: &Push) -> Vec<Told> {
        let partition = format!("p{}", push.partition);
        let item = |id: &usize| json!({ "queue": self.queue, "partition": partition, "transactionId": format!("t{id}"), "payload": id });
        let told = |result: PushResult| {
            assert!(matches!(result.status.as_str(), "queued" | "duplicate"), "{result:?}");
            let offset = result.offset.expect("an offset");
            Told { is_queued: result.status == "queued", offset, message: result.message_id }
        };
        broker.push(push.ids.iter().map(item).collect()).await.into_iter().map(told).collect()
    }

    /// Asserts that the stored offsets and hashes match the model.
    async fn ends(&self) {
        for (partition, log) in self.model.logs.iter().enumerate() {
            let last = self.db.last_offset(&self.queue, &format!("p{partition}")).await;
            assert_eq!(last.unwrap_or(-1), log.len() as i64 - 1, "REGENT_IT_SEED={}", self.seed);
            let stored: Vec<(i64, Vec<u8>)> = self
                .hashes(partition)
                .await
                .into_iter()
                .flat_map(|(base, hashes)| (base..).zip(hashes.chunks(16).map(<[u8]>::to_vec).collect::<Vec<_>>()))
                .collect();
            let wanted: Vec<(i64, Vec<u8>)> = (0..)
                .zip(log)
                .filter(|(_, stored)| !stored.is_forgotten)
                .map(|(offset, stored)| (offset, TransactionHash::of(&format!("t{}", stored.id)).to_bytes().to_vec()))
                .collect();
            assert_eq!(stored, wanted, "REGENT_IT_SEED={}: hashes of partition {partition}", self.seed);
        }
    }

    /// The stored id hashes of a partition, as rows of a base offset and concatenated hashes.
    async fn hashes(&self, partition: usize) -> Vec<(i64, Vec<u8>)> {
        sqlx::query_as(
            "SELECT t.base_offset, t.hashes FROM queen.log_txns t JOIN queen.log_partitions p ON p.id = t.partition_id
               JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = $1 AND p.name = $2 ORDER BY t.base_offset",
        )
        .bind(&self.queue)
        .bind(format!("p{partition}"))
        .fetch_all(&self.db.pool)
        .await
        .unwrap()
    }
}

/// Tests the checker itself: it must reject the history after one response has been altered.
fn notices_a_change(seed: u64, story: &Story) {
    assert_eq!(replay(story, retention_of(seed)), Ok(()));
    let mut rng = StdRng::seed_from_u64(seed ^ 1);
    let places: Vec<(usize, usize, usize)> = story
        .iter()
        .enumerate()
        .flat_map(|(n, (_, answers))| {
            answers.iter().enumerate().flat_map(move |(racer, told)| (0..told.len()).map(move |at| (n, racer, at)))
        })
        .collect();
    if places.is_empty() {
        return;
    }
    let (n, racer, at) = places[rng.random_range(0..places.len())];
    let mut altered = story.clone();
    let told = &mut altered[n].1[racer][at];
    match rng.random_range(0..3) {
        0 => told.is_queued = !told.is_queued,
        // Alter only a duplicate's message id, because the model learns a stored message's id from that same response.
        1 if !told.is_queued => told.message = uuid::Uuid::new_v4().to_string(),
        _ => told.offset += 1,
    }
    let verdict = replay(&altered, retention_of(seed));
    assert!(verdict.is_err(), "REGENT_IT_SEED={seed}: step {n} was altered to {:?} and passed", altered[n]);
}

/// Runs several histories in lockstep on two brokers, which run retention frequently and restart whenever a history
/// asks for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verdicts_of_two_brokers_are_those_of_the_model() {
    let db = Database::migrated().await;
    let sweeping = |config: &mut regent::config::Config| config.retention.interval_ms = 40;
    let mut brokers = [Broker::tuned(&db.url, sweeping).await, Broker::tuned(&db.url, sweeping).await];
    let mut seeds = seeds(16);
    let (mut queued, mut duplicate) = (0, 0);
    loop {
        let some: Vec<u64> = seeds.by_ref().take(8).collect();
        if some.is_empty() {
            break;
        }
        let mut histories: Vec<History> = some.iter().map(|seed| History::new(*seed, &db)).collect();
        for n in 0..=STEPS {
            let clients = [(*brokers[0]).clone(), (*brokers[1]).clone()];
            let taken = join_all(histories.iter_mut().map(|history| history.take(n, &clients))).await;
            // The histories share the brokers, so each also sees the restarts of the others.
            for which in taken.into_iter().flatten().collect::<BTreeSet<usize>>() {
                let fresh = Broker::tuned(&db.url, sweeping).await;
                std::mem::replace(&mut brokers[which], fresh).stop().await;
            }
        }
        join_all(histories.iter().map(History::ends)).await;
        for History { seed, story, .. } in &histories {
            let told = story.iter().flat_map(|(_, answers)| answers.iter().flatten());
            told.for_each(|told| *(if told.is_queued { &mut queued } else { &mut duplicate }) += 1);
            notices_a_change(*seed, story);
        }
    }
    println!("{queued} queued, {duplicate} duplicate");
    assert!(queued > 0 && duplicate > 0, "histories without a verdict prove nothing");
}

/// Checks a recorded history against a new model, without a broker.
fn replay(story: &Story, retention: i64) -> Result<(), Wrong> {
    let mut model = Model { retention, ..Model::default() };
    for (step, answers) in story {
        match step {
            Step::Push(pushes) => model.take(pushes, answers)?,
            Step::Window(window) => {
                model.window = *window;
                model.sweep();
            }
            Step::Age(grains) => {
                model.age(*grains);
                model.sweep();
            }
            Step::Restart(_) => {}
        }
    }
    Ok(())
}

async fn run_with_crossing(deployment: &Deployment, seed: u64) -> Result<(), String> {
    let (crossing, mut rng) = (PlainCrossing::of(seed), StdRng::seed_from_u64(!seed));
    // Aging puts messages exactly at the end of a window, where a clock jump changes the result.
    let is_predictable = |step: &Step| !(crossing.changes_clock() && matches!(step, Step::Age(_)));
    let mut next_steps = || (0..STEPS).map(|_| draw(&mut rng)).filter(is_predictable).collect::<Vec<_>>();
    let mut history = History::new(seed, deployment.db());
    // Few steps, so that some ids are first pushed during the crossing.
    history.steps.truncate(STEPS / 4);
    history.steps.retain(is_predictable);
    history.take_all(deployment).await;
    let (queue, replicated) = (history.queue.clone(), history.model.clone());
    history.steps = next_steps();
    deployment.cross(crossing, &[&queue], history.take_all(deployment)).await;
    if crossing.loses_steps() {
        history.model = replicated;
    }
    history.steps = next_steps();
    history.take_all(deployment).await;
    history.ends().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/randomized runs it"]
async fn duplicates_match_the_model_through_crossings() {
    Deployment::run_histories(seeds(5), run_with_crossing).await;
}
