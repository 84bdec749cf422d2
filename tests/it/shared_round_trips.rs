//! Every way to push, pop, acknowledge and delete shares its round trips to PostgreSQL among concurrent clients.
//!
//! In each step, 64 clients handle one message each, through a proxy that delays and counts statements. A single
//! statement that is not shared costs one round trip per message, which fails the step. `--nocapture` shows the counts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use futures_util::future::join_all;
use regent::config::Config;
use serde_json::{Value, json};

use crate::harness::{Broker, Client, Database, Message, PATIENCE, Pop, Proxy, eventually, without_statistics};
use crate::sqs::client::{Protocol, Sqs, text};

const CLIENTS: usize = 64;
/// Background tasks and a busy machine only add round trips, so the lowest count of a step decides.
const ATTEMPTS: usize = 4;

struct Site {
    broker: Broker,
    proxy: Proxy,
    db: Database,
    lowest_counts: RefCell<BTreeMap<String, usize>>,
}

impl Site {
    async fn start() -> Site {
        Site::tuned(|_| {}).await
    }

    async fn tuned(set: impl FnOnce(&mut Config)) -> Site {
        let db = Database::migrated().await;
        let proxy = Proxy::to(&db).await;
        let broker = Broker::tuned(&proxy.url, |config| {
            without_statistics(config);
            // The defaults depend on the number of cores, and each worker has round trips of its own.
            config.push.fusion_shards = 1;
            config.pop.pop_workers = 1;
            config.fusion.ack_fusion_shards = 1;
            config.transaction.lanes = 1;
            set(config);
        })
        .await;
        Site { broker, proxy, db, lowest_counts: RefCell::default() }
    }

    /// Runs the steps on a new queue until each has once needed fewer round trips than messages.
    async fn expect_sharing(&self, steps: impl AsyncFn(&str)) {
        for attempt in 0..ATTEMPTS {
            steps(&format!("q{attempt}")).await;
            let counts = self.lowest_counts.borrow();
            if counts.values().all(|count| *count < CLIENTS) {
                println!("round trips for {CLIENTS} messages: {counts:#?}");
                return;
            }
        }
        panic!("too many round trips for {CLIENTS} messages: {:#?}", self.lowest_counts.borrow());
    }

    async fn count<T>(&self, step: &str, work: impl Future<Output = T>) -> T {
        self.proxy.set_distant(true);
        let before = self.proxy.statements();
        let result = work.await;
        let count = self.proxy.statements() - before;
        self.proxy.set_distant(false);
        let mut counts = self.lowest_counts.borrow_mut();
        counts.entry(step.to_owned()).and_modify(|lowest| *lowest = count.min(*lowest)).or_insert(count);
        result
    }

    async fn step<T>(&self, step: &str, client: impl AsyncFn(usize) -> T) -> Vec<T> {
        self.count(step, concurrently(client)).await
    }

    /// Creates a queue that has a partition with this many messages for each client.
    async fn fill(&self, queue: &str, ordered: bool, messages: usize) {
        self.broker.configure(queue, json!({ "ordered": ordered, "namespace": queue, "leaseTime": 600 })).await;
        let items = (0..CLIENTS * messages).map(|n| item(queue, n % CLIENTS, &format!("m{n}")));
        self.broker.push(items.collect()).await;
    }

    async fn acknowledge(&self, items: Vec<Value>) {
        let results = self.broker.ack("g", items).await;
        assert!(results.iter().all(|result| result.success && !result.noop), "{results:?}");
    }

    async fn transact(&self, operation: Value) {
        let reply = self.broker.post_json("/api/v1/transaction", &json!({ "operations": [operation] })).await;
        assert_eq!(reply.expect(200).json()["success"], true);
    }

    async fn wait_until_empty(&self, table: &str) {
        let query = || sqlx::AssertSqlSafe(format!("SELECT NOT EXISTS (SELECT FROM queen.{table})"));
        eventually(3 * PATIENCE, async || sqlx::query_scalar(query()).fetch_one(&self.db.pool).await.unwrap()).await;
    }
}

async fn concurrently<T>(client: impl AsyncFn(usize) -> T) -> Vec<T> {
    join_all((0..CLIENTS).map(async |n| client(n).await)).await
}

fn item(queue: &str, client: usize, id: &str) -> Value {
    json!({ "queue": queue, "partition": format!("p{client}"), "transactionId": id, "payload": 1 })
}

fn own_partition(queue: &str, client: usize) -> Pop {
    Pop::partition(queue, &format!("p{client}"))
}

async fn take(broker: &Client, pop: Pop, batch: usize) -> Vec<Message> {
    let messages = broker.pop(&pop.group("g").all().batch(batch as i64).wait_ms(30_000)).await.messages;
    assert_eq!(messages.len(), batch);
    messages
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes() {
    let site = Site::start().await;
    let push = async |item: Value, status: &str| assert_eq!(site.broker.push(json!([item])).await[0].status, status);
    site.expect_sharing(async |queue| {
        push(item(queue, CLIENTS, "first"), "queued").await;
        site.step("to new partitions", async |n| push(item(queue, n, "a"), "queued").await).await;
        site.step("to known partitions", async |n| push(item(queue, n, "b"), "queued").await).await;
        site.step("to one partition", async |n| push(item(queue, 0, &format!("c{n}")), "queued").await).await;
        site.step("duplicates", async |n| push(item(queue, n, "a"), "duplicate").await).await;
        site.step("without an id", async |n| push(json!({ "queue": queue, "payload": n }), "queued").await).await;
        let delayed = |n| json!({ "queue": queue, "payload": n, "delayMs": 3_600_000 });
        site.step("delayed", async |n| push(delayed(n), "queued").await).await;
        let operation = |n| json!({ "type": "push", "items": [item(queue, n, "d")] });
        site.step("in transactions", async |n| site.transact(operation(n)).await).await;
        let call = |n| sqlx::query("SELECT queen.push($1, $2, '1')").bind(queue).bind(format!("p{n}"));
        // The first such push looks the queue up.
        call(CLIENTS).execute(&site.db.pool).await.unwrap();
        site.wait_until_empty("staged_messages").await;
        site.count("from SQL", async {
            concurrently(async |n| call(n).execute(&site.db.pool).await.unwrap()).await;
            site.wait_until_empty("staged_messages").await;
        })
        .await;
    })
    .await;
}

async fn pops(ordered: bool) {
    // Without a cache, the pops must also share their reads of the messages.
    let site = Site::tuned(|config| config.pop.segment_cache_mib_max = 0).await;
    site.expect_sharing(async |queue| {
        site.fill(queue, ordered, 10).await;
        // Registers the group on the queue and on its namespace.
        take(&site.broker, Pop::discover().set("namespace", queue).auto_ack(), 1).await;
        let routes: [(&str, &dyn Fn(usize) -> Pop); 3] = [
            ("by partition", &|n| own_partition(queue, n)),
            ("by queue", &|_| Pop::queue(queue)),
            ("by namespace", &|_| Pop::discover().set("namespace", queue)),
        ];
        for (route, pop) in routes {
            let batches = site.step(route, async |n| take(&site.broker, pop(n), 1).await).await;
            site.acknowledge(batches.iter().map(|batch| batch[0].item("completed")).collect()).await;
            site.step(&format!("{route}, autoAck"), async |n| take(&site.broker, pop(n).auto_ack(), 1).await).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordered_pops() {
    pops(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unordered_pops() {
    pops(false).await;
}

/// The pops and acks that Regent's own workers send, first with a backlog and then while they wait for the pushes.
async fn workers(ordered: bool) {
    let site = Site::start().await;
    site.expect_sharing(async |queue| {
        site.fill(queue, ordered, 2).await;
        let pop = |slots| Pop::worker(queue, slots).wait_ms(30_000);
        // `guardStart` costs each pop a lookup until the group is created and then cached. These pops take one partition each.
        for extra in [CLIENTS, CLIENTS + 1] {
            site.broker.push(json!([item(queue, extra, "a"), item(queue, extra, "b")])).await;
            site.acknowledge(site.broker.pop(&pop(2)).await.items("completed")).await;
        }
        let held = site.step("pops", async |_| site.broker.pop(&pop(2)).await.messages).await;
        assert_eq!(held.iter().flatten().count(), 2 * CLIENTS);
        site.step("acks", async |n| site.acknowledge(held[n].iter().map(Message::worker_item).collect()).await).await;

        let done = Cell::new(0);
        let work = async || loop {
            let jobs = site.broker.pop(&pop(10)).await.messages;
            site.acknowledge(jobs.iter().map(Message::worker_item).collect()).await;
            done.set(done.get() + jobs.len());
        };
        let producers = async {
            site.broker.wait_until_parked(8).await;
            site.count("from the push to the ack", async {
                concurrently(async |n| site.broker.push(json!([item(queue, n, "awaited")])).await).await;
                eventually(PATIENCE, async || done.get() == CLIENTS).await;
            })
            .await;
        };
        tokio::select! {
            _ = join_all((0..8).map(|_| work())) => {}
            () = producers => {}
        }
        site.broker.wait_until_parked(0).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordered_workers() {
    workers(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unordered_workers() {
    workers(false).await;
}

async fn acks(ordered: bool) {
    let site = Site::start().await;
    let other = Broker::tuned(&site.db.url, without_statistics).await;
    site.expect_sharing(async |queue| {
        site.fill(queue, ordered, 12).await;
        let lease = async |broker: &Client, batch| {
            concurrently(async |n| take(broker, own_partition(queue, n), batch).await).await
        };
        let ack = async |item| site.acknowledge(vec![item]).await;
        for status in ["completed", "retry", "failed", "dlq"] {
            let held = lease(&site.broker, 1).await;
            site.step(status, async |n| ack(held[n][0].item(status)).await).await;
        }
        let held = lease(&other, 1).await;
        site.step("on another broker", async |n| ack(held[n][0].item("completed")).await).await;
        let held = lease(&other, 1).await;
        site.count("in one request", site.acknowledge(held.iter().map(|of| of[0].item("completed")).collect())).await;
        let held = lease(&site.broker, 1).await;
        site.count("from SQL", async {
            let call = |n: usize| sqlx::query("SELECT queen.ack($1::text)").bind(held[n][0].lease_id.clone());
            concurrently(async |n| call(n).execute(&site.db.pool).await.unwrap()).await;
            site.wait_until_empty("staged_acks").await;
        })
        .await;

        let held = lease(&site.broker, 5).await;
        site.step("one of a batch", async |n| ack(held[n][0].item("completed")).await).await;
        site.step("lease extension", async |n| site.broker.extend(&held[n][0].lease_id, 900).await).await;
        site.step("in transactions", async |n| {
            let mut operation = held[n][1].item("completed");
            (operation["type"], operation["consumerGroup"]) = (json!("ack"), json!("g"));
            site.transact(operation).await;
        })
        .await;
        if ordered {
            site.step("without a lease id", async |n| ack(held[n][2].leaseless("completed")).await).await;
        }
        site.step("the last of a batch", async |n| ack(held[n][4].item("completed")).await).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordered_acks() {
    acks(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unordered_acks() {
    acks(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sqs_actions() {
    let site = Site::start().await;
    let sqs = Sqs::new(site.broker.address, Protocol::Json);
    site.expect_sharing(async |name| {
        for suffix in ["", ".fifo"] {
            let queue = &format!("{name}{suffix}");
            sqs.create(queue, json!({})).await.unwrap();
            // The first character of a body is its FIFO group.
            let body = |n| char::from(b'0' + n as u8).to_string();
            site.step(&format!("send{suffix}"), async |n| sqs.send(queue, &body(n)).await.unwrap()).await;
            let one = || json!({ "MaxNumberOfMessages": 1, "WaitTimeSeconds": 20 });
            let held = site.step(&format!("receive{suffix}"), async |_| sqs.receive(queue, one()).await.unwrap()).await;
            let handle = |n: usize| text(&held[n][0]["ReceiptHandle"]);
            site.step(&format!("hide{suffix}"), async |n| sqs.hide(queue, handle(n), 900).await.unwrap()).await;
            site.step(&format!("delete{suffix}"), async |n| sqs.delete(queue, handle(n)).await.unwrap()).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention() {
    let site = Site::tuned(|config| config.retention.interval_ms = 500).await;
    let options = json!({ "retentionEnabled": true, "retentionSeconds": 3_600, "dedupWindowSeconds": 3_600 });
    site.expect_sharing(async |name| {
        for (step, queues) in [("in one queue", 1), ("in many queues", CLIENTS)] {
            let queue = |n| format!("{name}-{queues}-{}", n % queues);
            for n in 0..queues {
                site.broker.configure(&queue(n), options.clone()).await;
            }
            site.broker.push((0..CLIENTS).map(|n| item(&queue(n), n, "a")).collect()).await;
            site.count(step, async {
                site.db.age(86_400).await;
                site.wait_until_empty("log_segments").await;
                site.wait_until_empty("log_txns").await;
            })
            .await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redeliveries_with_details() {
    let site = Site::start().await;
    site.expect_sharing(async |name| {
        for ordered in [true, false] {
            let queue = format!("{name}-{ordered}");
            site.fill(&queue, ordered, 1).await;
            let pop = || Pop::queue(&queue).set("details", true).set("fallbackMaxDeliveries", 5);
            let first = concurrently(async |_| take(&site.broker, pop(), 1).await).await;
            site.acknowledge(first.iter().flatten().map(|message| message.item("failed")).collect()).await;
            let again = site.step(&format!("ordered: {ordered}"), async |_| take(&site.broker, pop(), 1).await).await;
            assert!(again.iter().flatten().all(|message| message.failures == Some(1)));
        }
    })
    .await;
}
