//! Random histories of one filtered group on two brokers, on both kinds of queue. The test's model knows which messages
//! the group still has to finish, and how often each has failed.
//!
//! A failure prints its seed, and `REGENT_IT_SEED=<seed>` runs only that history.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::{listed, push, set_filter};
use crate::harness::{Client, Message, PATIENCE, Pop, TestBroker, eventually, seeds};

const PARTITIONS: [&str; 3] = ["a", "b", "c"];
const TYPES: [&str; 3] = ["paid", "sent", "other"];
const RETRIES: i64 = 1;
const STEPS: usize = 30;

struct History<'a> {
    rng: Xoshiro256PlusPlus,
    broker: &'a TestBroker,
    clients: [&'a Client; 2],
    queue: String,
    is_ordered: bool,
    wanted: &'static str,
    /// The ids in each partition, by offset.
    log: BTreeMap<&'static str, Vec<String>>,
    /// The failures of each matching message that is not finished.
    open: BTreeMap<String, i64>,
    dead: Vec<String>,
}

impl<'a> History<'a> {
    fn client(&mut self) -> &'a Client {
        self.clients[self.rng.random_range(0..2)]
    }

    async fn push(&mut self) {
        let partition = PARTITIONS[self.rng.random_range(0..PARTITIONS.len())];
        let (log, mut ids) = (self.log.entry(partition).or_default(), Vec::new());
        for _ in 0..self.rng.random_range(1..12) {
            let id = format!("{}-{partition}{}", TYPES[self.rng.random_range(0..TYPES.len())], log.len());
            log.push(id.clone());
            ids.push(id);
        }
        self.open.extend(ids.iter().filter(|id| id.starts_with(self.wanted)).map(|id| (id.clone(), 0)));
        let client = self.client();
        push(client, &self.queue, partition, &ids).await;
    }

    /// Pops once, checks what arrives, and finishes or fails it. Returns whether there were messages.
    async fn consume(&mut self, partition: Option<&str>) -> bool {
        let (batch, width) = (self.rng.random_range(1..6), self.rng.random_range(1..3));
        let pop = partition.map_or_else(|| Pop::queue(&self.queue), |name| Pop::partition(&self.queue, name));
        let popped = self.client().pop(&pop.group("g").batch(batch).partitions(width).set("details", true)).await;
        assert!(popped.messages.len() as i64 <= batch && popped.partitions_claimed <= width, "{}", self.queue);
        for part in popped.messages.chunk_by(|a, b| a.partition == b.partition) {
            if self.is_ordered {
                let next = self.log[part[0].partition.as_str()].iter().filter(|id| self.open.contains_key(*id));
                assert!(
                    next.take(part.len()).eq(part.iter().map(|message| &message.transaction_id)),
                    "{}: {part:?}",
                    self.queue
                );
            }
            self.settle(part).await;
        }
        !popped.is_empty()
    }

    /// Completes the messages of one partition up to one that may fail, in one request or in several.
    async fn settle(&mut self, part: &[Message]) {
        let (mut items, mut expected) = (Vec::new(), Vec::new());
        for message in part {
            let id = &message.transaction_id;
            let failures =
                self.open.remove(id).unwrap_or_else(|| panic!("{}: {id} is filtered or finished", self.queue));
            assert_eq!(message.failures, Some(failures), "{}: {id}", self.queue);
            let fails = self.rng.random_ratio(1, 4);
            let mut item = if fails { message.failed("no") } else { message.item("completed") };
            item["keepLease"] = json!(!self.is_ordered);
            items.push(item);
            expected.push((true, fails && failures == RETRIES));
            if fails && failures == RETRIES {
                self.dead.push(id.clone());
            } else if fails {
                self.open.insert(id.clone(), failures + 1);
            }
            if fails && self.is_ordered {
                break;
            }
        }
        let mut results = Vec::new();
        for items in items.chunks(self.rng.random_range(1..6)) {
            results
                .extend(self.client().ack("g", items.to_vec()).await.iter().map(|result| (result.success, result.dlq)));
        }
        assert_eq!(results, expected, "{}: {part:?}", self.queue);
    }

    /// Finishes everything, and checks that exactly the expected messages have become dead letters.
    async fn finish(&mut self) {
        for partition in PARTITIONS {
            while self.consume(Some(partition)).await {}
        }
        assert!(self.open.is_empty(), "{}: {:?} were skipped", self.queue, self.open);
        let letters = self.broker.db.dead_letters().await.into_iter().filter(|letter| letter.queue_name == self.queue);
        let mut letters: Vec<String> = letters.map(|letter| letter.transaction_id).collect();
        letters.sort();
        self.dead.sort();
        assert_eq!(letters, self.dead, "{}", self.queue);
    }

    /// Changes the filter once the group has passed all messages, so that the model knows to which ones it applies.
    async fn change_filter(&mut self) {
        self.finish().await;
        self.wanted = TYPES[self.rng.random_range(0..TYPES.len())];
        let client = self.client();
        set_filter(client, &self.queue, "g", json!({"type": self.wanted})).await.expect(200);
    }
}

async fn run(seed: u64, broker: &TestBroker, other: &Client) {
    let (mut rng, queue) = (Xoshiro256PlusPlus::seed_from_u64(seed), format!("seed-{seed}"));
    let is_ordered = rng.random_ratio(2, 3);
    broker.configure(&queue, json!({"ordered": is_ordered, "retryLimit": RETRIES, "deadLetterQueue": true})).await;
    broker.pop(&super::paid(&queue)).await;
    let (log, open, dead) = Default::default();
    let first: &Client = broker;
    let mut history =
        History { rng, broker, clients: [first, other], queue, is_ordered, wanted: "paid", log, open, dead };
    history.push().await;
    for _ in 0..STEPS {
        match history.rng.random_range(0..20_usize) {
            0..7 => history.push().await,
            7 => history.change_filter().await,
            nth => _ = history.consume(PARTITIONS.get(nth % 6).copied()).await,
        }
    }
    history.finish().await;
    eventually(PATIENCE, async || listed(broker, &history.queue).await["totalLag"] == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filtered_group_finishes_exactly_its_matching_messages() {
    let broker = TestBroker::start().await;
    let (other, mut seeds) = (broker.another().await, seeds(12));
    loop {
        let some: Vec<u64> = seeds.by_ref().take(4).collect();
        if some.is_empty() {
            return;
        }
        join_all(some.iter().map(|seed| run(*seed, &broker, &other))).await;
    }
}
