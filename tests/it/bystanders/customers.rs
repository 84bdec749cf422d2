//! Bystanders under limits per partition and waiting jobs: a customer's own backlog and failed jobs, customers at their limit, and
//! the jobs before a follow-up.

use serde_json::{Value, json};

use super::cost::{Cost, Total};
use super::{Bench, SETTINGS};
use crate::harness::{Pop, Popped, Server, numbered};
use crate::unordered::{follow_up, job};

/// Each connection of the pool reads the catalog when it first plans a function, and background tasks add to some samples.
const SAMPLES: usize = 12;
/// Puts the newest group's next 20,000 messages into backoff, as if each had failed once.
const BACKOFF: &str = "
    INSERT INTO queen.deliveries (partition_id, group_id, log_offset, due_at, failures)
    SELECT partition_id, group_id, n, now() + interval '1 hour', 1
    FROM queen.log_consumers, generate_series(handed_out + 1, handed_out + 20000) n
    WHERE group_id = (SELECT max(id) FROM queen.consumer_groups);
    UPDATE queen.log_consumers SET handed_out = handed_out + 20000 WHERE group_id = (SELECT max(id) FROM queen.consumer_groups)";

fn take(queue: &str) -> Pop {
    Pop::queue(queue).group("g").all().batch(1).lease(3600).wait_ms(9000)
}

fn cheapest(samples: &[Total]) -> Total {
    let least = |count: fn(&Total) -> i64| samples.iter().map(count).min().unwrap();
    Total { statements: least(|total| total.statements), buffers: least(|total| total.buffers) }
}

impl Bench {
    async fn create_unordered(&self, queue: &str, mut options: Value) {
        options["ordered"] = false.into();
        self.broker.configure(queue, options).await;
    }

    async fn measure<T>(&self, samples: &mut Vec<Total>, request: impl Future<Output = T>) -> T {
        Cost::reset(&self.db).await;
        let response = request.await;
        samples.push(Cost::read(&self.db).await.total());
        response
    }

    async fn finish(&self, popped: &Popped) {
        assert!(self.broker.ack("g", popped.items("completed")).await[0].success);
    }

    /// The costs of popping and of completing one job of the partition `p`. `prepare` runs before each pop.
    async fn cost_of_job(&self, queue: &str, prepare: impl AsyncFn(usize)) -> [Total; 2] {
        let (mut pops, mut acks) = (Vec::new(), Vec::new());
        for nth in 0..SAMPLES {
            prepare(nth).await;
            let popped = self.measure(&mut pops, self.broker.pop(&take(queue))).await;
            assert_eq!(popped.partition, "p", "{queue}");
            self.measure(&mut acks, self.finish(&popped)).await;
        }
        [cheapest(&pops), cheapest(&acks)]
    }

    /// Each pop gets the last free slot, so it must check the leases of the running jobs.
    async fn check_own_backlog(&self) {
        let (queue, running) = ("limited", 4);
        self.create_unordered(queue, json!({ "maxConcurrencyPerPartition": running + 1, "maxRatePerPartition": 1000 }))
            .await;
        self.broker.push_ids(queue, "p", numbered("m", 0..running + SAMPLES + 1)).await;
        for _ in 0..running {
            self.broker.pop(&take(queue)).await;
        }
        let [alone, ack] = self.cost_of_job(queue, async |_| {}).await;
        assert_eq!((alone.statements, ack.statements), (1, 1), "statements of a pop and an ack on {queue}");

        for first in (0..20_100).step_by(2010) {
            let items = (first..first + 2010).map(|n| json!({ "queue": queue, "partition": "p", "payload": n }));
            self.broker.push_body(json!({ "items": items.collect::<Value>() }).to_string()).await.expect(201);
        }
        for (bystander, sql) in [("a backlog", "SELECT"), ("jobs in backoff", BACKOFF)] {
            self.db.execute(sql).await;
            let [beside, _] = self.cost_of_job(queue, async |_| {}).await;
            assert!(
                beside.statements == 1 && !beside.exceeds(alone),
                "{queue}: {alone:?}, beside {bystander} {beside:?}"
            );
        }
    }

    async fn check_full_customers(&self) {
        self.create_unordered("shared", json!({ "maxConcurrencyPerPartition": 1 })).await;
        // Each sample pushes to the full customers too, which must not make the pop visit them.
        let push_to = async |partitions: Vec<String>| {
            let item = |partition: &String| json!({ "queue": "shared", "partition": partition, "payload": 1 });
            self.broker.push(partitions.iter().map(item).collect()).await;
        };
        let [alone, _] = self.cost_of_job("shared", async |_| push_to(vec!["p".to_owned()]).await).await;
        let full = numbered("full", 0..40);
        push_to([full.clone(), full.clone()].concat()).await;
        for _ in &full {
            assert!(!self.broker.pop(&take("shared")).await.is_empty());
        }
        let everyone = [full, vec!["p".to_owned()]].concat();
        let [beside, _] = self.cost_of_job("shared", async |_| push_to(everyone.clone()).await).await;
        assert!(beside.statements == 1 && !beside.exceeds(alone), "{alone:?}, beside full customers {beside:?}");
    }

    async fn check_follow_ups(&self) {
        self.create_unordered("batch", json!({})).await;
        let cost_of_follow_up = async |prefix: &str| {
            let push = async |nth: usize| {
                self.broker.push(json!([follow_up("batch", "p", &format!("{prefix}{nth}"))])).await;
            };
            self.cost_of_job("batch", push).await[0]
        };
        let alone = cost_of_follow_up("early").await;
        // The open transaction keeps the rows of the finished jobs from being cleaned up.
        let mut open = self.db.pool.begin().await.unwrap();
        sqlx::query("SELECT pg_current_xact_id()").execute(&mut *open).await.unwrap();
        let items: Value = numbered("m", 0..5000).iter().map(|id| job("batch", "p", id)).collect();
        self.broker.push_body(json!({ "items": items }).to_string()).await.expect(201);
        self.broker.pop_reply(&Pop::queue("batch").group("g").batch(5000).auto_ack().wait_ms(9000)).await.expect(200);
        let beside = cost_of_follow_up("late").await;
        assert!(
            beside.statements <= alone.statements && !beside.exceeds(alone),
            "{alone:?}, after many jobs {beside:?}"
        );
        open.rollback().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_limit_nor_a_customers_backlog_makes_a_pop_cost_more() {
    let server = tokio::task::spawn_blocking(|| Server::configured(SETTINGS)).await.unwrap();
    let bench = Bench::start(&server).await;
    bench.create_unordered("plain", json!({})).await;
    bench.broker.push_ids("plain", "p", numbered("m", 0..SAMPLES)).await;
    let statements = bench.cost_of_job("plain", async |_| {}).await.map(|total| total.statements);
    assert_eq!(statements, [1, 1], "statements of a pop and an ack without limits");

    bench.check_own_backlog().await;
    bench.check_full_customers().await;
    bench.check_follow_ups().await;
}
