//! Clients that go away in the middle of a pop (I15).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use sqlx::Executor;
use tokio::io::AsyncReadExt;

use crate::harness::{
    Broker, Cut, Database, PATIENCE, Pop, Proxy, Road, TestBroker, disconnect, eventually, hang_up, numbered, open,
};

/// A parked pop whose client has gone claims nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_parked_pop_claims_nothing() {
    let broker = TestBroker::start().await;
    let target = Pop::queue("q").wait_ms(30_000).target();
    let request = format!("GET {target} HTTP/1.1\r\nHost: r\r\n\r\n");
    let mut parked = Vec::new();
    for _ in 0..10 {
        parked.push(open(broker.address, request.as_bytes()).await);
    }
    broker.wait_until_parked(10).await;
    drop(parked);
    broker.wait_until_parked(0).await;
    broker.push_ids("q", "p", ["m"]).await;
    let popped = broker.pop(&Pop::queue("q").wait_ms(1000)).await;
    assert_eq!((popped.ids(), popped.messages[0].delivery_attempt), (vec!["m"], 1));
}

/// I15: however many clients hang up at whatever moment, no lease outlives its lease time, and all is delivered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_storm_of_hang_ups_leaves_no_lease_beyond_its_time() {
    let broker = TestBroker::start().await;
    for n in 0..10 {
        broker.push_ids("q", &format!("p{n}"), numbered("m", 0..5)).await;
    }
    let target = Pop::queue("q").group("g").all().partitions(2).batch(7).lease(1).wait_ms(20_000).target();
    join_all((0..60).map(|_| hang_up(broker.address, &target))).await;
    let mut seen = BTreeSet::new();
    eventually(Duration::from_secs(20), async || {
        let popped = broker.pop(&Pop::queue("q").group("g").all().partitions(3)).await;
        for message in &popped.messages {
            let fresh = seen.insert((message.partition.clone(), message.transaction_id.clone()));
            assert!(fresh, "acked messages do not come back: {message:?}");
        }
        let acks = broker.ack("g", popped.items("completed")).await;
        assert!(acks.iter().all(|r| r.success), "{acks:?}");
        seen.len() == 50
    })
    .await;
    assert_eq!(broker.db.live_leases().await, 0);
    assert!(broker.is_healthy().await);
}

/// I15: what was claimed for a client that left before it had its answer is free at once: the claim was under way, or the answer
/// was being written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_leased_for_nobody_is_free_at_once() {
    let broker = TestBroker::start().await;
    for n in 0..10 {
        let payload = "z".repeat(4 << 20);
        let body = format!(r#"{{"items":[{{"queue":"large","transactionId":"m{n}","payload":"{payload}"}}]}}"#);
        broker.push_body(body).await.expect(201);
    }
    broker.push_ids("small", "p", ["m0"]).await;
    for (queue, is_claiming) in [("small", true), ("large", false)] {
        let pop = Pop::queue(queue).group("g").all();
        let request = format!("GET {} HTTP/1.1\r\nHost: r\r\n\r\n", pop.clone().lease(300).target());
        if is_claiming {
            let mut lock = broker.db.pool.begin().await.unwrap();
            lock.execute("LOCK TABLE queen.log_consumers IN EXCLUSIVE MODE").await.unwrap();
            let client = open(broker.address, request.as_bytes()).await;
            eventually(PATIENCE, async || broker.db.claim_waits().await > 0).await;
            disconnect(client).await;
            lock.rollback().await.unwrap();
        } else {
            let mut client = open(broker.address, request.as_bytes()).await;
            tokio::time::timeout(6 * PATIENCE, client.read_u8()).await.unwrap().unwrap();
            drop(client);
        }
        let popped = broker.pop(&pop.wait_ms(20_000)).await;
        // A response counts as a delivery if the broker had begun to send it.
        assert_eq!(popped.messages[0].delivery_attempt, if is_claiming { 1 } else { 2 }, "{queue}");
        broker.ack("g", popped.items("completed")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnect_between_the_claim_and_the_response_counts_no_delivery() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::tuned(&proxy.url, |config| config.pop.segment_cache_mib_max = 0).await;
    broker.push_ids("q", "p", ["m"]).await;
    // This holds up the statement that reads the leased message.
    proxy.arm(Cut::Hold, b"<= u.bytes_max");
    let pop = Pop::queue("q").group("g").all().lease(300).wait_ms(20_000);
    let client = open(broker.address, format!("GET {} HTTP/1.1\r\nHost: r\r\n\r\n", pop.target()).as_bytes()).await;
    eventually(PATIENCE, async || !proxy.is_armed()).await;
    assert_eq!(db.live_leases().await, 1);
    disconnect(client).await;
    proxy.flow();
    assert_eq!(broker.pop(&pop).await.messages[0].delivery_attempt, 1);
}

/// With `autoAck`, delivery is at most once, and the broker goes on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_auto_ack_pops_lose_at_most_their_own_batch() {
    let broker = TestBroker::start().await;
    let target = Pop::queue("q").auto_ack().batch(1).wait_ms(20_000).target();
    join_all((0..30).map(|_| hang_up(broker.address, &target))).await;
    broker.push_ids("q", "p", numbered("m", 0..100)).await;
    let mut left = Vec::new();
    while !left.contains(&"m99".to_owned()) {
        // An abandoned pop may still hold the lease, and a pop that does not wait would skip the partition.
        let popped = broker.pop(&Pop::queue("q").auto_ack().batch(10).wait_ms(10_000)).await;
        if popped.is_empty() {
            break;
        }
        left.extend(popped.ids().into_iter().map(str::to_owned));
    }
    assert!(left.len() >= 70, "30 pops of one message each cannot take more: {}", left.len());
    assert!(left.contains(&"m99".to_owned()));
    assert!(broker.is_healthy().await);
}

/// I3: a client that hangs up while the transaction of its request begins leaves no connection on which acks are answered and never
/// committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hang_up_while_a_transaction_begins_costs_no_ack() {
    let (broker, wire) = TestBroker::behind_a_proxy(Road::Fused).await;
    broker.push_ids("q", "p", numbered("m", 0..20)).await;
    broker.pop(&Pop::queue("q").group("g").all().batch(1).auto_ack()).await;
    wire.arm(Cut::Hold, b"BEGIN");
    let (target, body) = ("/api/v1/consumer-groups/g/queues/q/seek", r#"{"toEnd":true,"dryRun":true}"#);
    let request = format!("POST {target} HTTP/1.1\r\nHost: r\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let client = open(broker.address, request.as_bytes()).await;
    eventually(PATIENCE, async || !wire.is_armed()).await;
    disconnect(client).await;
    wire.flow();
    // Each takes the connection that has rested longest.
    for n in 1..20 {
        let popped = broker.pop(&Pop::queue("q").group("g").batch(1)).await;
        let acked = broker.ack("g", popped.items("completed")).await;
        assert!(acked[0].success, "{acked:?}");
        assert_eq!(broker.db.cursor("q", "p", "g").await.committed, n, "acknowledged, and not committed");
    }
}

/// Clients that hang up in the middle of a push or an ack leave a broker that works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_requests_leave_a_working_broker() {
    let broker = TestBroker::start().await;
    let body = r#"{"items":[{"queue":"q","partition":"p","transactionId":"half","payload":1}]}"#;
    for (path, sent) in [("/api/v1/push", body.len()), ("/api/v1/push", 20), ("/api/v1/ack/batch", 0)] {
        let head = format!("POST {path} HTTP/1.1\r\nHost: r\r\nContent-Length: {}\r\n\r\n", body.len());
        join_all((0..10).map(|_| async {
            let request = format!("{head}{}", &body[..sent]);
            drop(open(broker.address, request.as_bytes()).await);
        }))
        .await;
    }
    broker.push_ids("q", "p", ["whole"]).await;
    let popped = broker.pop(&Pop::queue("q")).await;
    assert!(matches!(popped.ids()[..], ["whole"] | ["half", "whole"] | ["whole", "half"]), "{:?}", popped.ids());
    assert!(broker.is_healthy().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnect_before_the_response_spends_none_of_the_rate() {
    for ordered in [true, false] {
        let db = Database::migrated().await;
        let proxy = Proxy::to(&db).await;
        let broker = Broker::tuned(&proxy.url, |config| config.pop.segment_cache_mib_max = 0).await;
        broker.configure("q", serde_json::json!({ "ordered": ordered, "maxMessagesPerSecond": 10 })).await;
        broker.push_ids("q", "p", numbered("m", 0..4)).await;
        // This holds up the statement that reads the leased messages.
        proxy.arm(Cut::Hold, b"<= u.bytes_max");
        let pop = Pop::queue("q").group("g").all().batch(4).wait_ms(20_000);
        let client = open(broker.address, format!("GET {} HTTP/1.1\r\nHost: r\r\n\r\n", pop.target()).as_bytes()).await;
        eventually(PATIENCE, async || !proxy.is_armed()).await;
        let tokens = || sqlx::query_scalar::<_, i32>("SELECT tokens::int FROM queen.group_allowances");
        assert_eq!(tokens().fetch_one(&db.pool).await.unwrap(), 6);
        disconnect(client).await;
        proxy.flow();
        eventually(PATIENCE, async || tokens().fetch_one(&db.pool).await.unwrap() == 10).await;
    }
}
