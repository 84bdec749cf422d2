//! What idle brokers and a few jobs a second cost the database, counted with `pg_stat_statements`.
//!
//! A busy machine and the rarer background tasks only add statements, so the best of several rounds decides.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::costs::Team;
use crate::harness::{Broker, PATIENCE, Pop, eventually, let_time_pass, without_statistics};

const JOBS: usize = 12;
const ROUNDS: usize = 6;
/// The free slots that each worker offers.
const SLOTS: i64 = 10;

/// How a job is pushed or acknowledged.
#[derive(Clone, Copy, Debug)]
enum Way {
    Http,
    Transaction,
    Sql,
}

#[derive(Clone, Copy, Debug)]
struct Path {
    push: Way,
    is_delayed: bool,
    ack: Way,
}

impl Team {
    async fn rate_while_idle(&self, seconds: u64) -> f64 {
        self.reset().await;
        let began = Instant::now();
        // This is the period of the rate.
        let_time_pass(Duration::from_secs(seconds)).await;
        self.calls("").await as f64 / began.elapsed().as_secs_f64()
    }

    async fn push_job(&self, nth: usize, path: Path) {
        let options = if path.is_delayed { json!({ "delayMs": 50 }) } else { json!({}) };
        let mut item = options.clone();
        (item["queue"], item["payload"]) = (json!("q"), json!(nth));
        match path.push {
            Way::Http => assert_eq!(self.broker(nth).push(json!([item])).await[0].status, "queued"),
            Way::Transaction => transact(self.broker(nth), json!({ "type": "push", "items": [item] })).await,
            Way::Sql => {
                let push = sqlx::query("SELECT queen.push('q', NULL, '1', options => $1::text::jsonb)");
                push.bind(options.to_string()).execute(&self.db.pool).await.unwrap();
            }
        }
    }

    async fn work(&self, at: usize, ack: &Cell<Way>, done: &Cell<usize>) {
        let broker = self.broker(at);
        loop {
            for job in broker.pop(&Pop::worker("q", SLOTS).wait_ms(20_000)).await.messages {
                match ack.get() {
                    Way::Http => assert!(broker.ack("g", vec![job.worker_item()]).await[0].success),
                    Way::Transaction => {
                        let mut item = job.worker_item();
                        (item["type"], item["consumerGroup"]) = (json!("ack"), json!("g"));
                        transact(broker, item).await;
                    }
                    Way::Sql => {
                        let ack = sqlx::query("SELECT queen.ack($1::text)").bind(&job.lease_id);
                        ack.execute(&self.db.pool).await.unwrap();
                    }
                }
                done.set(done.get() + 1);
            }
        }
    }

    async fn statements_per_job(&self, path: Path, idle_rate: f64, done: &Cell<usize>) -> f64 {
        self.reset().await;
        let began = Instant::now();
        for nth in 0..JOBS {
            let before = done.get();
            self.push_job(nth, path).await;
            eventually(PATIENCE, async || done.get() > before).await;
            // This is the pace of a light load. Whatever a job has started runs meanwhile.
            let_time_pass(Duration::from_millis(80)).await;
        }
        (self.calls("").await as f64 - idle_rate * began.elapsed().as_secs_f64()) / JOBS as f64
    }
}

async fn transact(broker: &Broker, operation: Value) {
    let reply = broker.post_json("/api/v1/transaction", &json!({ "operations": [operation] })).await;
    assert_eq!(reply.expect(200).json()["success"], true);
}

async fn expect_at_most(limit: f64, what: &str, mut measure: impl AsyncFnMut() -> f64) {
    let mut figures = Vec::new();
    while figures.last().is_none_or(|figure| *figure > limit) {
        assert!(figures.len() < ROUNDS, "{what}: {figures:.1?} statements, but the limit is {limit}");
        figures.push(measure().await);
    }
    println!("{what}: {figures:.1?}");
}

async fn a_job_costs_at_most(limit: f64, brokers: usize) {
    let team = Team::start(brokers, without_statistics).await;
    team.broker(0).configure("q", json!({ "ordered": false })).await;
    let (ack, done) = (Cell::new(Way::Http), Cell::new(0));
    let workers = join_all((0..2 * brokers).map(|at| team.work(at, &ack, &done)));
    let producer = async {
        for at in 0..brokers {
            team.broker(at).wait_until_parked(2).await;
        }
        team.synchronize().await;
        // The brokers' start would make the idle rate too high, and so hide statements of the jobs.
        let idle_rate = team.rate_while_idle(2).await.min(team.rate_while_idle(3).await);
        let plain = Path { push: Way::Http, is_delayed: false, ack: Way::Http };
        for (path, limit) in [
            (plain, limit / 2.0),
            (Path { push: Way::Transaction, ..plain }, limit),
            (Path { push: Way::Sql, ..plain }, limit),
            (Path { ack: Way::Transaction, ..plain }, limit),
            (Path { ack: Way::Sql, ..plain }, limit),
            (Path { is_delayed: true, ..plain }, limit),
            // Such a job is staged, and then becomes a timer in a transaction of its own.
            (Path { push: Way::Sql, is_delayed: true, ..plain }, limit + 8.0),
        ] {
            ack.set(path.ack);
            let what = format!("{path:?}");
            expect_at_most(limit, &what, async || team.statements_per_job(path, idle_rate, &done).await).await;
        }
    };
    tokio::select! {
        _ = workers => {}
        () = producer => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_on_one_broker() {
    a_job_costs_at_most(12.0, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_on_two_brokers() {
    a_job_costs_at_most(15.0, 2).await;
}

/// The push also takes the lease, so an event needs only that statement and its ack.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_on_an_ordered_queue() {
    let team = Team::start(1, without_statistics).await;
    let (ack, done) = (Cell::new(Way::Http), Cell::new(0));
    let producer = async {
        team.broker(0).wait_until_parked(1).await;
        let idle_rate = team.rate_while_idle(2).await.min(team.rate_while_idle(3).await);
        let path = Path { push: Way::Http, is_delayed: false, ack: Way::Http };
        expect_at_most(2.7, "an event", async || team.statements_per_job(path, idle_rate, &done).await).await;
    };
    tokio::select! {
        () = team.work(0, &ack, &done) => {}
        () = producer => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_broker_runs_ten_statements_a_second() {
    let team = Team::start(1, |_| {}).await;
    let (queues, done) = (["a", "b", "c", "d"], Cell::new(0));
    for (nth, queue) in queues.into_iter().enumerate() {
        team.broker(0).configure(queue, json!({ "ordered": nth % 2 == 0 })).await;
        team.broker(0).push_ids(queue, "p", ["m"]).await;
    }
    let measuring = async {
        eventually(PATIENCE, async || done.get() == queues.len()).await;
        // Each period includes one cycle of the statistics.
        expect_at_most(10.0, "each second", async || team.rate_while_idle(10).await).await;
    };
    tokio::select! {
        _ = join_all(queues.map(|queue| team.consume(queue, 0, &done))) => {}
        () = measuring => {}
    }
}
