//! Leases whose messages nobody got: they are free again for everybody, whatever is in the way (I15).

use std::time::{Duration, Instant};

use regent::ids::{GroupId, LeaseId, PartitionId};
use serde_json::json;
use sqlx::{Executor, PgPool, Postgres, Transaction};

use crate::harness::{
    Broker, BrokerProcess, Client, Database, PATIENCE, Pop, Proxy, Road, TestBroker, eventually, open,
};

const LEASED: &str = "OLD.worker_id IS NULL AND NEW.worker_id IS NOT NULL";
const FREED: &str = "OLD.worker_id IS NOT NULL AND NEW.worker_id IS NULL";

async fn push_large(client: &Client, partition: &str, mebibytes: usize) {
    let payload = "z".repeat(mebibytes << 20);
    let item = format!(r#"{{"queue":"q","partition":"{partition}","payload":"{payload}"}}"#);
    client.push_body(format!(r#"{{"items":[{item}]}}"#)).await.expect(201);
}

/// A pop claims two partitions, and its answer has room for one. Whoever waits for the other by name hears of it, on another broker
/// too, and gets its messages for the first time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_an_answer_has_no_room_for_is_free_on_every_broker() {
    let a = TestBroker::tuned(Road::Fused, |config| config.limits.request_mib_max = 32).await;
    let b = a.another().await;
    a.db.synchronize(&[&a, &b]).await;
    for partition in ["p0", "p1"] {
        push_large(&a, partition, 3).await;
    }
    let gate = a.db.hold_cursors(FREED).await;
    let wide = tokio::spawn({
        let (client, pop) = ((*a).clone(), Pop::queue("q").group("g").all().partitions(2).lease(300));
        async move { client.pop(&pop).await }
    });
    eventually(PATIENCE, async || a.db.lock_waits("WITH u AS%").await == 1).await;
    let waiting = tokio::spawn({
        let (client, pop) = ((*b).clone(), Pop::partition("q", "p1").group("g").lease(300).wait_ms(20_000));
        async move { client.pop(&pop).await }
    });
    eventually(PATIENCE, async || b.parked() == 1).await;
    gate.rollback().await.unwrap();
    let freed = Instant::now();
    assert_eq!(wide.await.unwrap().partition, "p0");
    let popped = waiting.await.unwrap();
    assert!(freed.elapsed() < Duration::from_secs(5), "{:?}", freed.elapsed());
    assert_eq!(popped.messages.first().map(|message| message.delivery_attempt), Some(1));
}

/// A connection breaks while the server is at a claim, which commits all the same: later than whoever gave its leases back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_that_outlives_its_connection_keeps_no_message() {
    let db = Database::fresh().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::start(&proxy.url, Road::Fused).await;
    let pop = Pop::queue("q").group("g").all().lease(300);
    broker.push_ids("q", "p", ["m0"]).await;
    let first = broker.pop(&pop).await;
    broker.ack("g", first.items("completed")).await;
    broker.push_ids("q", "p", ["m1"]).await;
    db.count_cursor_updates().await;
    let gate = db.hold_cursors(LEASED).await;
    let claiming = tokio::spawn({
        let (client, pop) = ((*broker).clone(), pop.clone());
        async move { client.pop_reply(&pop).await.status }
    });
    eventually(PATIENCE, async || db.claim_waits().await == 1).await;
    proxy.go_down();
    assert_eq!(claiming.await.unwrap(), 503);
    db.wait_for_release_attempt(|| proxy.come_back()).await;
    gate.rollback().await.unwrap();
    eventually(PATIENCE, async || db.lock_waits("%").await == 0).await;
    let popped = broker.pop(&pop.wait_ms(15_000)).await;
    assert_eq!((popped.ids(), popped.messages[0].delivery_attempt), (vec!["m1"], 1));
}

/// Two clients leave in the middle of their answers, and somebody has the cursor of one locked: the messages of the other are there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_cursor_keeps_no_other_lease_from_being_given_back() {
    let broker = TestBroker::start().await;
    broker.db.count_cursor_updates().await;
    let mut clients = Vec::new();
    for partition in ["locked", "free"] {
        for _ in 0..6 {
            push_large(&broker, partition, 4).await;
        }
        let target = Pop::partition("q", partition).group("g").all().lease(300).target();
        clients.push(open(broker.address, format!("GET {target} HTTP/1.1\r\nHost: r\r\n\r\n").as_bytes()).await);
        eventually(PATIENCE, async || broker.db.live_leases().await == clients.len() as i64).await;
    }
    let mut lock = broker.db.pool.begin().await.unwrap();
    let cursor = "SELECT FROM queen.log_consumers c JOIN queen.log_partitions p ON p.id = c.partition_id \
                  WHERE p.name = 'locked' FOR UPDATE OF c";
    lock.execute(cursor).await.unwrap();
    broker.db.wait_for_release_attempt(|| drop(clients.remove(0))).await;
    drop(clients);
    let pop = |partition| Pop::partition("q", partition).group("g").batch(1).wait_ms(5_000);
    assert_eq!(broker.pop(&pop("free")).await.messages.len(), 1);
    lock.rollback().await.unwrap();
    assert_eq!(broker.pop(&pop("locked")).await.messages.len(), 1);
}

/// Leases this many partitions of the queue to a client that does not read its response.
async fn lease_without_reading(
    broker: &Client,
    address: std::net::SocketAddr,
    db: &PgPool,
    queue: &str,
    partitions: usize,
) -> impl Sized + use<> {
    let payload = "z".repeat((12 << 20) / partitions);
    let items: Vec<_> =
        (0..partitions).map(|n| json!({"queue": queue, "partition": format!("p{n}"), "payload": payload})).collect();
    for items in items.chunks(partitions.div_ceil(4)) {
        broker.push(json!(items)).await;
    }
    let target = Pop::queue(queue).group("g").all().batch(1000).partitions(1000).lease(3600).target();
    let leases = async || {
        let sql = "SELECT coalesce(sum(cardinality(partition_ids)), 0) FROM queen.leases";
        sqlx::query_scalar::<_, i64>(sql).fetch_one(db).await.unwrap()
    };
    let before = leases().await;
    let client = open(address, format!("GET {target} HTTP/1.1\r\nHost: r\r\n\r\n").as_bytes()).await;
    eventually(PATIENCE, async || leases().await == before + partitions as i64).await;
    client
}

async fn lock_cursors(db: &PgPool) -> Transaction<'static, Postgres> {
    let mut lock = db.begin().await.unwrap();
    lock.execute("SELECT FROM queen.log_consumers FOR UPDATE").await.unwrap();
    lock
}

/// More leases are locked than the broker takes from its queue for one statement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hundreds_of_locked_leases_do_not_block_the_release_of_others() {
    let broker = TestBroker::start().await;
    let client = lease_without_reading(&broker, broker.address, &broker.db.pool, "locked", 300).await;
    broker.db.count_cursor_updates().await;
    let lock = lock_cursors(&broker.db.pool).await;
    broker.db.wait_for_release_attempt(|| drop(client)).await;
    drop(lease_without_reading(&broker, broker.address, &broker.db.pool, "free", 4).await);
    eventually(PATIENCE, async || broker.db.live_leases().await == 300).await;
    lock.rollback().await.unwrap();
    eventually(PATIENCE, async || broker.db.live_leases().await == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_stays_locked_does_not_hold_up_a_shutdown() {
    let db = Database::fresh().await;
    let mut broker = BrokerProcess::on(&db.url).await;
    let client = lease_without_reading(&broker.client(), broker.address, &db.pool, "q", 4).await;
    db.count_cursor_updates().await;
    let lock = lock_cursors(&db.pool).await;
    db.wait_for_release_attempt(|| drop(client)).await;
    broker.terminate();
    assert!(!broker.log().contains("did not stop in time"), "{}", broker.log());
    lock.rollback().await.unwrap();
}

async fn take_lease(broker: &TestBroker) -> (PartitionId, GroupId, LeaseId) {
    broker.push_ids("q", "p", ["m"]).await;
    broker.pop(&Pop::queue("q").group("g").all().lease(3600)).await;
    let sql = "SELECT partition_id, group_id, worker_id FROM queen.log_consumers";
    let (partition, group, lease_id) = sqlx::query_as(sql).fetch_one(&broker.db.pool).await.unwrap();
    (PartitionId(partition), GroupId(group), LeaseId(lease_id))
}

/// The release of a claim with an unknown outcome is submitted several times, and during an outage the copies meet in one batch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_is_listed_twice_is_retried_once_and_then_released() {
    let broker = TestBroker::start().await;
    let (lease, store) = (take_lease(&broker).await, broker.db.store().await);
    let lock = lock_cursors(&broker.db.pool).await;
    assert_eq!(store.return_leases(&[lease, lease]).await.unwrap(), [lease]);
    lock.rollback().await.unwrap();
    assert_eq!(store.return_leases(&[lease, lease]).await.unwrap(), []);
    assert_eq!(broker.db.live_leases().await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_release_of_a_locked_lease_is_retried_only_until_it_expires() {
    let broker = TestBroker::start().await;
    let (leases, store) = ([take_lease(&broker).await], broker.db.store().await);
    for retries in [&leases[..], &[]] {
        let lock = lock_cursors(&broker.db.pool).await;
        assert_eq!(store.return_leases(&leases).await.unwrap(), retries);
        lock.rollback().await.unwrap();
        broker.db.execute("UPDATE queen.log_consumers SET lease_expires_at = now() - interval '1 second'").await;
    }
}
