//! Faults of before that show only in a whole broker. Each is a process that migrates its own database, so that
//! `REGENT_IT_BROKER` may name a build of any age.

use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use crate::harness::{BrokerProcess, Database, PATIENCE, Pop, comes_true, eventually, number, numbered, open};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_begins_with_what_is_new_owes_nothing_old() {
    let db = Database::fresh().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    for partition in numbered("p", 0..3) {
        client.push_ids("q", &partition, numbered("old", 0..10)).await;
    }
    // A new group meets at once only what was written lately.
    db.execute("UPDATE queen.log_segments SET created_at = created_at - interval '1 hour'").await;
    db.execute("UPDATE queen.log_partitions SET last_write_at = last_write_at - interval '1 hour'").await;
    let pop = Pop::queue("q").group("g").set("subscriptionMode", "new").batch(100).auto_ack();
    assert!(client.pop(&pop).await.is_empty());
    client.push_ids("q", "p0", ["new"]).await;
    let depth = async || client.get("/api/v1/resources/queues/q/depth?group=g").await.expect(200).json();
    assert_eq!(depth().await["pending"], 1, "the group is said to owe what is old");
    assert_eq!(client.pop(&pop.wait_ms(10_000)).await.ids(), ["new"]);
    assert_eq!(depth().await["pending"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_granted_while_a_second_broker_joins_is_not_waited_out() {
    let db = Database::fresh().await;
    let first = BrokerProcess::on(&db.url).await;
    let a = first.client();
    let pop = Pop::queue("q").group("g").all().batch(1).partitions(1).lease(300);
    for partition in ["p0", "p1"] {
        a.push_ids("q", partition, ["first"]).await;
    }
    assert_eq!(a.pop(&pop).await.ids(), ["first"]);
    let mut lock = db.pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE queen.log_consumers IN EXCLUSIVE MODE").execute(&mut *lock).await.unwrap();
    let joining = async {
        eventually(PATIENCE, async || db.lock_waits("%").await > 0).await;
        let second = BrokerProcess::on(&db.url).await;
        // What the first does on hearing of the second must be over before the claim is.
        eventually(PATIENCE, async || a.metric("regent_peers").await > 0.0).await;
        eventually(PATIENCE, async || a.metric("regent_peer_notifications_heard_total").await > 1.0).await;
        lock.rollback().await.unwrap();
        second
    };
    let (held, second) = join(a.pop(&pop), joining).await;
    assert_eq!(held.ids(), ["first"]);
    assert!(second.client().ack("g", held.items("completed")).await[0].success);
    a.push_ids("q", &held.messages[0].partition, ["next"]).await;
    let next = a.pop(&pop.wait_ms(10_000)).await;
    assert_eq!(next.ids(), ["next"], "the first broker waits for a lease that has ended");
}

/// A race of microseconds: it is pressed hard only with `REGENT_IT_SECONDS`, for a minute at most.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_is_sought_while_it_is_popped_hears_of_new_messages() {
    let (others, seconds) = number("REGENT_IT_SECONDS").map_or((40, 1), |seconds| (3000, seconds.min(60)));
    let db = Database::fresh().await;
    let process = BrokerProcess::on_with(&db.url, &[("TOKIO_WORKER_THREADS", "8")]).await;
    let client = process.client();
    let pop = Pop::queue("q").group("g").all().auto_ack().batch(1000).partitions(64);
    client.pop(&pop).await;
    // Each push holds the list of the queue's groups, the longer the more there are: seek and pop meet behind it.
    for groups in numbered("other", 0..others).chunks(20) {
        let pops: Vec<Pop> = groups.iter().map(|group| Pop::queue("q").group(group)).collect();
        join_all(pops.iter().map(|pop| client.pop(pop))).await;
    }
    let items: Value = (0..50).map(|n| json!({ "queue": "q", "partition": format!("p{n}"), "payload": n })).collect();
    client.push(items.clone()).await;
    client.pop(&pop).await;
    let pushing = async || {
        loop {
            client.push(items.clone()).await;
        }
    };
    let head = format!("GET {} HTTP/1.1\r\nHost: {}\r\n", pop.target(), process.address);
    let many = format!("{head}\r\n").repeat(100) + &head + "Connection: close\r\n\r\n";
    let popping = async || {
        loop {
            let _ = open(process.address, many.as_bytes()).await.read_to_end(&mut Vec::new()).await;
        }
    };
    let offset = async |sql: &'static str| sqlx::query_scalar::<_, i64>(sql).fetch_one(&db.pool).await.unwrap();
    let seeking = async {
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            client.post_json("/api/v1/consumer-groups/g/queues/q/seek", &json!({ "toEnd": true })).await.expect(200);
            // Twice: the walk after a seek finds something also for a group that is deaf.
            for _ in 0..2 {
                let stored = offset("SELECT max(last_offset) FROM queen.log_partitions").await;
                let hears = async || offset("SELECT max(committed) FROM queen.log_consumers").await > stored;
                assert!(comes_true(PATIENCE * 2, hears).await, "the group hears of nothing new after a seek");
            }
        }
    };
    tokio::select! {
        () = seeking => {}
        ((), ()) = join(pushing(), pushing()) => {}
        ((), ()) = join(popping(), popping()) => {}
    }
}

/// The first claim of the pop takes longer than its lease. Claiming on would lease the same partition again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pop_stops_claiming_when_its_lease_is_running_out() {
    let db = Database::fresh().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    for partition in ["p0", "p1"] {
        client.push_ids("q", partition, ["first"]).await;
        assert_eq!(client.pop(&Pop::queue("q").group("g").all().auto_ack()).await.ids(), ["first"]);
    }
    db.execute("CREATE FUNCTION queen.slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(2); RETURN NEW; END $$").await;
    db.execute("CREATE TRIGGER slow BEFORE UPDATE ON queen.log_consumers FOR EACH ROW WHEN (OLD.worker_id IS NULL) EXECUTE FUNCTION queen.slow()").await;
    client.push_ids("q", "p0", ["a"]).await;
    let meanwhile = async {
        let sql =
            "SELECT count(*) > 0 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
        eventually(PATIENCE, async || sqlx::query_scalar(sql).fetch_one(&db.pool).await.unwrap()).await;
        client.push_ids("q", "p1", ["b"]).await;
    };
    let (popped, ()) = join(client.pop(&Pop::queue("q").group("g").batch(9).partitions(3).lease(1)), meanwhile).await;
    assert_eq!(popped.ids(), ["a"]);
    assert_eq!(popped.messages[0].delivery_attempt, 1);
}
