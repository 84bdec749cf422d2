//! Checks that the ack fast path gives the same results as the slow path (invariant I6). Random histories of pushes,
//! pops, acks of every kind, expiries, extensions, seeks and retention run in lockstep on four brokers, one per ack
//! path. After every step, each broker's responses and rows must equal those of the broker that processes acks one at a
//! time on the slow path. The test also checks that cursors move backwards only by a seek (invariant I1).
//!
//! A failure prints its seed. `REGENT_IT_SEED=<seed>` runs only that history, and `REGENT_IT_SECONDS=<n>` keeps the
//! test running for that long.

mod crossings;

use std::collections::BTreeMap;

use futures_util::future::join_all;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::{Client, Database, Message, PATIENCE, Pop, Popped, Road, TestBroker, eventually, seeds};

/// The first path is the reference with which the others are compared.
const ROADS: [Road; 4] = [Road::Serial, Road::ResolutionOnly, Road::RegistryOnly, Road::Fused];
const PARTITIONS: [&str; 3] = ["a", "b", "c"];
const GROUPS: [&str; 2] = ["g", "h"];
const STEPS: usize = 16;
const EPOCH: &str = "1970-01-01T00:00:00Z";

/// How an ack names its lease.
#[derive(Clone, Copy, Debug)]
enum Lease {
    Own,
    None,
    /// The lease id of the batch with this index.
    Of(usize),
}

/// One ack item: a message of a batch popped earlier.
#[derive(Clone, Debug)]
struct Item {
    batch: usize,
    message: usize,
    status: &'static str,
    lease: Lease,
    reason: Option<String>,
    /// Whether the item names an id that was never pushed, instead of the message's id.
    is_ghost: bool,
}

/// The target of a seek.
#[derive(Clone, Copy, Debug)]
enum Destination {
    Beginning,
    End,
    /// The commit time of a delivered message: batch and index.
    MessageOf(usize, usize),
}

#[derive(Clone, Debug)]
enum Step {
    Configure(Value),
    Push {
        partition: &'static str,
        ids: Vec<String>,
    },
    Pop {
        partition: &'static str,
        group: &'static str,
        batch: i64,
        auto_ack: bool,
    },
    PopAll {
        group: &'static str,
    },
    Ack {
        group: &'static str,
        items: Vec<Item>,
    },
    AckOne {
        group: &'static str,
        item: Item,
    },
    Extend {
        batch: usize,
        seconds: i64,
    },
    Expire,
    /// Ends every retry delay.
    Release,
    Seek {
        group: &'static str,
        partition: Option<&'static str>,
        to: Destination,
    },
    DeleteGroup {
        group: &'static str,
        keep_registration: bool,
    },
    /// Ages the queue's messages, and waits until retention has run.
    Retain {
        seconds: i32,
    },
}

/// The state of one history on the broker of one ack path.
#[derive(Clone)]
struct Lane<'a> {
    road: Road,
    broker: &'a Client,
    db: &'a Database,
    queue: String,
    /// The response to every pop so far.
    batches: Vec<Popped>,
    /// The offset of each pushed message, by message id.
    offsets: BTreeMap<String, i64>,
}

impl Lane<'_> {
    /// Runs a step and returns its result, without the ids that differ between brokers.
    async fn take(&mut self, step: &Step) -> Value {
        match step {
            Step::Configure(options) => {
                let answer = self.broker.configure(&self.queue, options.clone()).await;
                // A shorter window lets retention delete more. It runs in the background, so wait for it on each
                // broker.
                self.swept().await;
                answer
            }
            Step::Push { partition, ids } => {
                let item =
                    |id| json!({ "queue": self.queue, "partition": partition, "transactionId": id, "payload": id });
                let results = self.broker.push(ids.iter().map(item).collect()).await;
                let stored = results.iter().filter(|r| r.status == "queued");
                self.offsets.extend(stored.map(|r| (r.message_id.clone(), r.offset.unwrap())));
                results.iter().map(|r| json!([r.status, r.offset])).collect()
            }
            Step::Pop { partition, group, batch, auto_ack } => {
                let pop = Pop::partition(&self.queue, partition).group(group).all().batch(*batch).lease(600);
                self.pop(if *auto_ack { pop.auto_ack() } else { pop }).await
            }
            Step::PopAll { group } => {
                self.pop(Pop::queue(&self.queue).group(group).all().partitions(0).lease(600)).await
            }
            Step::Ack { group, items } => {
                let items = items.iter().map(|item| self.body(item)).collect();
                self.broker.ack(group, items).await.iter().map(|r| json!(format!("{r:?}"))).collect()
            }
            Step::AckOne { group, item } => {
                let result = self.broker.ack_one(group, self.body(item)).await;
                json!(format!("{result:?}"))
            }
            Step::Extend { batch, seconds } => {
                let answer = self.broker.extend(&self.batches[*batch].lease_id, *seconds).await;
                json!([answer["success"], answer["renewed"]])
            }
            Step::Expire => {
                self.touch("lease_expires_at = now() - interval '5 minutes'", "worker_id IS NOT NULL").await
            }
            Step::Release => self.touch("not_before = NULL", "not_before IS NOT NULL").await,
            Step::Seek { group, partition, to } => {
                let body = match to {
                    Destination::Beginning => json!({ "timestamp": EPOCH }),
                    Destination::End => json!({ "toEnd": true }),
                    Destination::MessageOf(batch, message) => {
                        json!({ "timestamp": self.stored_time(&self.batches[*batch].messages[*message]).await })
                    }
                };
                let partition = partition.map(|p| format!("/partitions/{p}")).unwrap_or_default();
                let target = format!("/api/v1/consumer-groups/{group}/queues/{}{partition}/seek", self.queue);
                let reply = self.broker.post_json(&target, &body).await;
                json!([reply.status, reply.json()["partitionsUpdated"]])
            }
            Step::DeleteGroup { group, keep_registration } => {
                let query = format!("?deleteMetadata={}", !keep_registration);
                let target = format!("/api/v1/consumer-groups/{group}/queues/{}{query}", self.queue);
                let reply = self.broker.try_send(Method::DELETE, &target, None).await.unwrap().expect(200);
                // The deletion makes retention look for the messages that only this group has kept.
                self.swept().await;
                reply.json()["deletedPartitions"].clone()
            }
            Step::Retain { seconds } => self.retain(*seconds).await,
        }
    }

    /// The commit time of a message in the database, or the epoch if retention has deleted it. The delivered `createdAt` can differ
    /// between brokers, because `retain` ages the stored segments but not the cached ones.
    async fn stored_time(&self, message: &Message) -> String {
        let sql = "SELECT to_json(s.created_at) #>> '{}' FROM queen.log_segments s JOIN queen.log_partitions p ON p.id = s.partition_id
                     JOIN queen.queues q ON q.id = p.queue_id
                    WHERE q.name = $1 AND p.name = $2 AND $3 >= s.base_offset AND $3 < s.base_offset + s.message_count";
        let offset = self.offsets[&message.id];
        let query = sqlx::query_scalar(sql).bind(&self.queue).bind(&message.partition).bind(offset);
        if let Some(time) = query.fetch_optional(&self.db.pool).await.unwrap() {
            return time;
        }
        let (log_start, ..) = self.db.log_bounds(&self.queue, &message.partition).await.unwrap();
        assert!(offset < log_start, "no segment holds offset {offset} of {}", message.partition);
        EPOCH.to_owned()
    }

    async fn retain(&self, seconds: i32) -> Value {
        self.db.age_queue(&self.queue, seconds).await;
        self.swept().await;
        Value::Null
    }

    async fn swept(&self) {
        eventually(PATIENCE, || self.db.is_queue_swept(&self.queue)).await;
    }

    async fn pop(&mut self, pop: Pop) -> Value {
        let mut popped = self.broker.pop(&pop).await;
        // The order of the partitions is not defined.
        popped.messages.sort_by(|x, y| x.partition.cmp(&y.partition));
        let seen = popped.messages.iter().map(|m| json!([m.partition, m.transaction_id, m.delivery_attempt])).collect();
        self.batches.push(popped);
        seen
    }

    fn body(&self, item: &Item) -> Value {
        let batch = &self.batches[item.batch];
        let message = &batch.messages[item.message];
        let lease = match item.lease {
            Lease::Own => &batch.lease_id,
            Lease::None => "",
            Lease::Of(other) => &self.batches[other].lease_id,
        };
        let id = if item.is_ghost { "never pushed" } else { &message.transaction_id };
        json!({
            "transactionId": id, "partitionId": message.partition_id, "leaseId": lease,
            "status": item.status, "error": item.reason,
        })
    }

    async fn touch(&self, set: &str, which: &str) -> Value {
        self.db.note_edit();
        let sql = format!(
            "UPDATE queen.log_consumers c SET {set} FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id
              WHERE c.partition_id = p.id AND q.name = $1 AND {which}"
        );
        let done = sqlx::query(sqlx::AssertSqlSafe(sql)).bind(&self.queue).execute(&self.db.pool).await.unwrap();
        json!(done.rows_affected())
    }

    /// The rows of the queue: cursors by (partition, group), bounds of the log, and dead letters.
    async fn rows(&self) -> BTreeMap<String, Value> {
        let (mut rows, mut cursors) = (BTreeMap::new(), self.db.cursors(&self.queue).await);
        for partition in PARTITIONS {
            rows.insert(format!("log {partition}"), json!(self.db.log_bounds(&self.queue, partition).await));
            for group in GROUPS {
                let Some(cursor) = cursors.remove(&(partition.to_owned(), group.to_owned())) else { continue };
                let batch = self.batches.iter().position(|b| cursor.lease_id.as_ref() == Some(&b.lease_id));
                assert_eq!(batch.is_some(), cursor.lease_id.is_some(), "a lease that no pop was told of");
                // The end of a retry delay depends on the time of the ack, so compare only whether there is one.
                let row = json!([
                    cursor.committed,
                    cursor.batch_end,
                    cursor.leased,
                    cursor.batch_retry_count,
                    batch,
                    cursor.held_for.is_some(),
                    cursor.consumed,
                    cursor.attempts,
                    cursor.attempt_start,
                    cursor.attempt_end
                ]);
                rows.insert(format!("{partition}/{group}"), row);
            }
        }
        for letter in self.db.dead_letters().await.into_iter().filter(|l| l.queue_name == self.queue) {
            let key = format!("dead {}/{}/{}", letter.partition_name, letter.log_offset, letter.group_name);
            let row = json!([letter.transaction_id, letter.reason, letter.retry_count]);
            // After a seek, the same message can become a dead letter again.
            rows.entry(key).or_insert_with(|| json!([])).as_array_mut().unwrap().push(row);
        }
        rows
    }
}

/// Generates the next step, which can refer to the batches popped so far.
fn draw(rng: &mut Xoshiro256PlusPlus, batches: &[Popped], fresh: &mut usize, is_calm: &mut bool) -> Step {
    let partition = PARTITIONS[rng.random_range(0..PARTITIONS.len())];
    let group = GROUPS[rng.random_range(0..GROUPS.len())];
    let full: Vec<usize> = (0..batches.len()).filter(|n| !batches[*n].is_empty()).collect();
    let step = rng.random_range(0..100);
    if step < 20 || full.is_empty() && step < 50 {
        let ids = (0..rng.random_range(1..6)).map(|_| {
            *fresh += 1;
            // Sometimes repeat an id, which is a duplicate, or a second copy if deduplication is off.
            if rng.random_ratio(1, 6) { format!("m{}", rng.random_range(0..*fresh)) } else { format!("m{fresh}") }
        });
        return Step::Push { partition, ids: ids.collect() };
    }
    if step < 50 || full.is_empty() {
        // The ready index does not know about rows that the test has changed with SQL. After such a change, pop only by
        // partition name, which reads the database.
        return match rng.random_range(0..10) {
            0..3 if *is_calm => Step::PopAll { group },
            3 => Step::Pop { partition, group, batch: 2, auto_ack: true },
            _ => Step::Pop { partition, group, batch: rng.random_range(1..8), auto_ack: false },
        };
    }
    // Prefer the newest batch, whose lease is most likely to be live.
    let at = if rng.random_ratio(3, 4) { full[full.len() - 1] } else { full[rng.random_range(0..full.len())] };
    let owner: &'static str = GROUPS.into_iter().find(|g| *g == batches[at].consumer_group).unwrap_or(group);
    match step {
        50..84 => {
            let mut items = items_of(rng, batches, at);
            if rng.random_ratio(1, 6) {
                let other = full[rng.random_range(0..full.len())];
                items.extend(items_of(rng, batches, other));
            }
            if rng.random_ratio(1, 8) {
                items.reverse();
            }
            let group = if rng.random_ratio(1, 12) { group } else { owner };
            match items.len() {
                1 if rng.random_bool(0.5) => Step::AckOne { group, item: items.remove(0) },
                _ => Step::Ack { group, items },
            }
        }
        // Windows are at least 900 seconds. Aging in large steps keeps rows far from the limits, so every broker
        // deletes the same ones.
        84..88 => Step::Retain { seconds: 400 },
        88..91 => Step::Extend { batch: at, seconds: 900 },
        91..94 => {
            *is_calm = false;
            if rng.random_bool(0.5) { Step::Expire } else { Step::Release }
        }
        94..99 => {
            if rng.random_ratio(1, 4) {
                return Step::DeleteGroup { group: owner, keep_registration: rng.random_bool(0.5) };
            }
            let to = match rng.random_range(0..4) {
                0 => Destination::Beginning,
                1 => Destination::End,
                _ => Destination::MessageOf(at, rng.random_range(0..batches[at].messages.len())),
            };
            Step::Seek { group: owner, partition: rng.random_bool(0.5).then_some(partition), to }
        }
        _ => Step::Configure(json!({ "retryLimit": rng.random_range(0..3), "dedupWindowSeconds": 0 })),
    }
}

/// Generates ack items for one batch. Often they complete the whole batch, which qualifies for the fast path.
fn items_of(rng: &mut Xoshiro256PlusPlus, batches: &[Popped], batch: usize) -> Vec<Item> {
    let count = batches[batch].messages.len();
    let lease = match rng.random_range(0..10) {
        0 => Lease::None,
        1 => Lease::Of(rng.random_range(0..batches.len())),
        _ => Lease::Own,
    };
    let whole = rng.random_bool(0.5);
    let chosen: Vec<usize> = if whole || count == 1 {
        (0..count).collect()
    } else {
        (0..rng.random_range(1..=count + 1)).map(|_| rng.random_range(0..count)).collect()
    };
    let spoiled = if rng.random_bool(0.6) { None } else { Some(rng.random_range(0..chosen.len())) };
    let mut items = Vec::new();
    for (n, message) in chosen.into_iter().enumerate() {
        let status = match spoiled {
            Some(at) if at == n => ["failed", "retry", "dlq", "completed"][rng.random_range(0..4)],
            Some(_) if rng.random_ratio(1, 5) => ["failed", "retry", "dlq"][rng.random_range(0..3)],
            _ => "completed",
        };
        let reason = rng.random_ratio(1, 3).then(|| format!("reason {n}"));
        items.push(Item { batch, message, status, lease, reason, is_ghost: rng.random_ratio(1, 25) });
    }
    items
}

fn draw_options(rng: &mut Xoshiro256PlusPlus) -> Value {
    let window = if rng.random_bool(0.5) { 0 } else { 3600 };
    json!({ "retryLimit": rng.random_range(0..4), "dedupWindowSeconds": window, "deadLetterQueue": rng.random_bool(0.8),
        "dlqAfterMaxRetries": false, "retryDelay": if rng.random_bool(0.3) { 3_600_000 } else { 0 },
        "retryBackoff": rng.random_range(1..3), "maxDeliveries": rng.random_range(0..3),
        "retentionEnabled": rng.random_bool(0.5),
        "retentionSeconds": if rng.random_bool(0.3) { 1500 } else { 0 },
        "completedRetentionSeconds": if rng.random_bool(0.5) { 1000 } else { 0 },
        "maxWaitTimeSeconds": if rng.random_bool(0.3) { 1000 } else { 0 } })
}

/// One history on several brokers, which are compared with the first.
#[derive(Clone)]
struct Lockstep<'a> {
    seed: u64,
    rng: Xoshiro256PlusPlus,
    lanes: Vec<Lane<'a>>,
    fresh: usize,
    is_calm: bool,
    /// Whether one broker's clock jumps, so that no step may depend on stored times.
    ignores_times: bool,
    story: Vec<String>,
    /// The rows after the previous step.
    before: BTreeMap<String, Value>,
}

impl<'a> Lockstep<'a> {
    async fn begin(seed: u64, brokers: Vec<(Road, &'a Client, &'a Database)>) -> Lockstep<'a> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let lane = |(road, broker, db)| Lane {
            road,
            broker,
            db,
            queue: format!("q{seed}"),
            batches: Vec::new(),
            offsets: BTreeMap::new(),
        };
        let (lanes, options) = (brokers.into_iter().map(lane).collect(), draw_options(&mut rng));
        let (story, before) = (Vec::new(), BTreeMap::new());
        let mut history = Lockstep { seed, rng, lanes, fresh: 0, is_calm: true, ignores_times: false, story, before };
        history.take(Step::Configure(options)).await;
        history
    }

    async fn take_random(&mut self, steps: usize) {
        for _ in 0..steps {
            let step = draw(&mut self.rng, &self.lanes[0].batches, &mut self.fresh, &mut self.is_calm);
            let uses_times = matches!(step, Step::Retain { .. } | Step::Seek { to: Destination::MessageOf(..), .. });
            if !(uses_times && self.ignores_times) {
                self.take(step).await;
            }
        }
    }

    async fn take(&mut self, step: Step) {
        let (seed, n) = (self.seed, self.story.len());
        self.story.push(format!("{step:?}"));
        let answers = join_all(self.lanes.iter_mut().map(|lane| lane.take(&step))).await;
        let mut rows = join_all(self.lanes.iter().map(Lane::rows)).await;
        if self.ignores_times {
            for (_, letters) in rows.iter_mut().flatten().filter(|(key, _)| key.starts_with("dead ")) {
                letters.as_array_mut().unwrap().sort_by_key(Value::to_string);
            }
        }
        for (Lane { road, .. }, (answer, row)) in self.lanes.iter().zip(answers.iter().zip(&rows)).skip(1) {
            let same = *answer == answers[0] && *row == rows[0];
            assert!(
                same,
                "seed {seed}, step {n}: {road:?} differs from {:?}\n{}\nanswers {}\n    and {answer}\nrows {}\n and {}",
                ROADS[0],
                self.story.join("\n"),
                answers[0],
                json!(rows[0]),
                json!(row),
            );
        }
        if !matches!(step, Step::Seek { .. }) {
            for (key, row) in rows[0].iter().filter(|(key, _)| key.contains('/') && !key.starts_with("dead ")) {
                let was = self.before.get(key).map_or(-1, |row| row[0].as_i64().unwrap());
                assert!(
                    row[0].as_i64().unwrap() >= was,
                    "I1: seed {seed}, step {n}: {key} went back\n{}",
                    self.story.join("\n")
                );
            }
        }
        self.before = rows.swap_remove(0);
    }
}

/// Runs one history on all ack paths.
async fn run(brokers: &[TestBroker], seed: u64) {
    let lanes = ROADS.into_iter().zip(brokers).map(|(road, broker)| {
        let client: &Client = broker;
        (road, client, &broker.db)
    });
    Lockstep::begin(seed, lanes.collect()).await.take_random(STEPS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_road_tells_the_same_story() {
    let mut seeds = seeds(80);
    let brokers = join_all(ROADS.map(TestBroker::sweeping)).await;
    loop {
        let some: Vec<u64> = seeds.by_ref().take(8).collect();
        if some.is_empty() {
            return;
        }
        join_all(some.iter().map(|seed| run(&brokers, *seed))).await;
    }
}
