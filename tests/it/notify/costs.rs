//! What further brokers cost the database, counted with `pg_stat_statements`.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use regent::config::Config;
use serde_json::json;

use crate::harness::{Broker, Database, PATIENCE, Pop, Server, eventually, let_time_pass, without_statistics};
use crate::sqs::client::{Protocol, Sqs, text};

const MESSAGES: usize = 48;
const CLAIMS: &str = "AS has_more|AS locked|take_messages|receive_messages";
const READS: &str = "u.bytes_max";

pub(super) struct Team {
    brokers: Vec<Broker>,
    pub(super) db: Database,
    _server: Server,
}

impl Team {
    pub(super) async fn start(count: usize, set: fn(&mut Config)) -> Team {
        let settings = "shared_preload_libraries = pg_stat_statements\npg_stat_statements.track_utility = off\nmax_connections = 80\n";
        let server = tokio::task::block_in_place(|| Server::configured(settings));
        let db = Database::of(&server, "costs").await;
        db.execute("CREATE EXTENSION pg_stat_statements").await;
        let mut brokers = Vec::new();
        for _ in 0..count {
            let broker = Broker::tuned(&db.url, set).await;
            broker.wait_until_booted().await;
            brokers.push(broker);
        }
        let team = Team { brokers, db, _server: server };
        team.synchronize().await;
        team
    }

    pub(super) async fn synchronize(&self) {
        self.db.synchronize(&Vec::from_iter(&self.brokers)).await;
    }

    pub(super) fn broker(&self, nth: usize) -> &Broker {
        &self.brokers[nth % self.brokers.len()]
    }

    fn sqs(&self, nth: usize) -> Sqs {
        Sqs::new(self.broker(nth).address, Protocol::Json)
    }

    pub(super) async fn calls(&self, pattern: &str) -> usize {
        let sql = "SELECT coalesce(sum(calls), 0)::bigint FROM pg_stat_statements WHERE query ~ $1 AND query !~ 'pg_stat_statements'";
        sqlx::query_scalar::<_, i64>(sql).bind(pattern).fetch_one(&self.db.pool).await.unwrap() as usize
    }

    pub(super) async fn reset(&self) {
        self.db.execute("SELECT pg_stat_statements_reset()").await;
    }

    /// Waits for messages on one broker, and acknowledges them on each in turn.
    pub(super) async fn consume(&self, queue: &str, at: usize, done: &Cell<usize>) {
        loop {
            let elsewhere = || done.get() / 3;
            if queue == "sqs" {
                for message in self.sqs(at).receive(queue, json!({ "WaitTimeSeconds": 20 })).await.unwrap() {
                    self.sqs(elsewhere()).delete(queue, text(&message["ReceiptHandle"])).await.unwrap();
                    done.set(done.get() + 1);
                }
            } else {
                for message in self.broker(at).pop(&Pop::queue(queue).group("g").all().wait_ms(20_000)).await.messages {
                    assert!(self.broker(elsewhere()).ack_one("g", message.item("completed")).await.success);
                    done.set(done.get() + 1);
                }
            }
        }
    }

    /// Sends messages one at a time, and returns the numbers of their statements, claims and reads.
    async fn measure(&self, queue: &str, done: &Cell<usize>) -> [usize; 3] {
        self.reset().await;
        let began = Instant::now();
        for nth in 0..MESSAGES {
            let before = done.get();
            if queue == "sqs" {
                self.sqs(nth).send(queue, "m").await.unwrap();
            } else {
                self.broker(nth).push_ids(queue, &format!("p{}", nth % 5), [format!("m{before}")]).await;
            }
            eventually(PATIENCE, async || done.get() > before).await;
        }
        let [all, claims, reads] = [self.calls("").await, self.calls(CLAIMS).await, self.calls(READS).await];
        let length = began.elapsed().min(Duration::from_secs(20));
        self.reset().await;
        // What the idle brokers run in the same time is subtracted.
        let_time_pass(length).await;
        [all.saturating_sub(self.calls("").await), claims, reads]
    }
}

async fn a_message_costs_one_claim_and_six_statements(brokers: usize) {
    let team = Team::start(brokers, without_statistics).await;
    team.broker(0).configure("ordered", json!({})).await;
    team.broker(0).configure("unordered", json!({ "ordered": false })).await;
    team.sqs(0).create("sqs", json!({})).await.unwrap();
    for queue in ["ordered", "unordered", "sqs"] {
        let done = Cell::new(0);
        // The first broker has no consumers, so it must assign its messages to others.
        let consumers = join_all((1..brokers).flat_map(|at| [at; 4]).map(|at| team.consume(queue, at, &done)));
        let producer = async {
            for at in 1..brokers {
                team.broker(at).wait_until_parked(4).await;
            }
            team.synchronize().await;
            let mut counts = Vec::new();
            // The first round creates partitions and cursors, and a busy machine can add statements to any round.
            for _ in 0..5 {
                let [all, claims, reads] = team.measure(queue, &done).await;
                counts.push([all, claims, reads]);
                if all <= 6 * MESSAGES && claims <= MESSAGES * 9 / 8 && reads == 0 {
                    return println!("{queue}: {counts:?}");
                }
            }
            panic!("statements, claims and reads for {MESSAGES} messages of the queue {queue}: {counts:?}");
        };
        tokio::select! {
            _ = consumers => {}
            () = producer => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_on_two_brokers() {
    a_message_costs_one_claim_and_six_statements(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_on_four_brokers() {
    a_message_costs_one_claim_and_six_statements(4).await;
}

async fn consume_locally(broker: &Broker, pop: &Pop, done: &Cell<usize>) {
    loop {
        for message in broker.pop(pop).await.messages {
            assert!(broker.ack_one("g", message.item("completed")).await.success);
            done.set(done.get() + 1);
        }
    }
}

/// Each message is announced twice, for its push and its ack, but the other broker has no need to act.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_broker_that_serves_its_own_messages_combines_their_notifications() {
    let team = Team::start(2, without_statistics).await;
    team.broker(0).configure("q", json!({})).await;
    let (pop, done) = (Pop::queue("q").group("g").all().wait_ms(20_000), Cell::new(0));
    let consumers = join_all([0; 12].into_iter().chain([1]).map(|at| consume_locally(team.broker(at), &pop, &done)));
    let producer = async {
        team.broker(0).wait_until_parked(12).await;
        team.broker(1).wait_until_parked(1).await;
        team.synchronize().await;
        let mut counts = Vec::new();
        // The first round creates partitions and cursors, and a busy machine can add statements to any round.
        for round in 0..5 {
            team.reset().await;
            let began = Instant::now();
            for nth in 0..MESSAGES {
                team.broker(0).push_ids("q", &format!("p{}", nth % 8), [format!("{round}-{nth}")]).await;
            }
            eventually(PATIENCE, async || done.get() == (round + 1) * MESSAGES).await;
            let sent = team.calls("pg_notify").await;
            // The broker may send a burst of ten statements, and then one every 20 ms.
            let allowed = 10 + began.elapsed().as_millis() as usize / 20 + MESSAGES / 8;
            counts.push((sent, allowed));
            if round > 0 && sent <= allowed {
                return println!("{counts:?}");
            }
        }
        panic!("sent and allowed statements for the notifications of {MESSAGES} messages: {counts:?}");
    };
    tokio::select! {
        _ = consumers => {}
        () = producer => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pops_that_one_partition_fills_try_no_spare_ones() {
    let team = Team::start(1, without_statistics).await;
    let (broker, pop) = (team.broker(0), Pop::queue("q").group("g").all());
    let item = |nth: usize| json!({ "queue": "q", "partition": format!("p{}", nth / 2), "payload": nth });
    let push = async || broker.push((0..60).map(item).collect::<serde_json::Value>()).await;
    push().await;
    // This creates the cursors.
    assert_eq!(broker.pop(&pop.clone().partitions(30).batch(60).auto_ack()).await.messages.len(), 60);
    push().await;
    let take = async |batch| broker.pop(&pop.clone().partitions(10).batch(batch)).await.messages.len();
    for _ in 0..8 {
        assert_eq!(take(2).await, 2);
    }
    team.reset().await;
    for _ in 0..5 {
        assert_eq!(take(2).await, 2);
    }
    let tried = sqlx::query_scalar::<_, i64>("SELECT sum(rows)::bigint FROM pg_stat_statements WHERE query ~ $1");
    assert_eq!(tried.bind(CLAIMS).fetch_one(&team.db.pool).await.unwrap(), 5);
    assert_eq!(take(6).await, 6, "a larger pop goes on to further partitions");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_claim_returns_the_messages_that_another_broker_stored() {
    let team = Team::start(2, without_statistics).await;
    for (queue, options) in [("a", json!({})), ("b", json!({ "maxDeliveries": 9 })), ("c", json!({ "ordered": false }))]
    {
        team.broker(0).configure(queue, options).await;
        for ids in [["1", "2", "3"], ["4", "5", "6"]] {
            team.broker(0).push_ids(queue, "p", ids).await;
        }
        // The first broker has the messages in its cache.
        let pop = Pop::queue(queue).all().wait_ms(20_000);
        let cached = team.broker(0).pop(&pop.clone().group("cached").batch(6)).await.messages;
        assert_eq!(cached.len(), 6);
        team.synchronize().await;
        team.reset().await;
        for expected in cached.chunks(2) {
            let popped = team.broker(1).pop(&pop.clone().group("g").batch(2).auto_ack()).await;
            assert_eq!(popped.ids(), [&expected[0].transaction_id, &expected[1].transaction_id]);
            assert_eq!(popped.messages[1].created_at, expected[1].created_at);
        }
        assert_eq!(team.calls(READS).await, 0, "{queue}");
        team.broker(0).push(json!([{ "queue": queue, "partition": "p", "payload": "x".repeat(50_000) }])).await;
        assert_eq!(team.broker(1).pop(&pop.group("g")).await.messages.len(), 1, "too large for the claim");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statistics_are_left_to_the_broker_that_has_the_turn() {
    let team = Team::start(2, without_statistics).await;
    let appended = async || {
        let sql = "SELECT coalesce(sum(appended), 0)::bigint FROM queen.stats";
        sqlx::query_scalar::<_, i64>(sql).fetch_one(&team.db.pool).await.unwrap()
    };
    team.broker(0).run_now("statistics").await;
    team.broker(1).push_ids("q", "p", ["1"]).await;
    team.broker(1).run_now("statistics").await;
    assert_eq!(appended().await, 0);
    // The sweep has passed this queue, so only the mark of the other broker leads to it.
    team.db.execute("UPDATE queen.turns SET taken_at = taken_at - interval '1 day', reached = 1000000000").await;
    team.broker(0).run_now("statistics").await;
    assert_eq!(appended().await, 1);
}
