//! A pop whose connection breaks (I11, I15).

use std::time::Duration;

use sqlx::Executor;

use crate::harness::{
    Broker, Cut, Database, PATIENCE, Pop, Proxy, Road, TestBroker, eventually, let_time_pass, numbered,
};

/// A claim in doubt is an error, never a silent `204`, and its lease ends by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_claim_is_an_error_and_redelivers() {
    for cut in [Cut::Before, Cut::After] {
        let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
        broker.push_ids("q", "p", numbered("m", 0..3)).await;
        let pop = Pop::queue("q").group("g").all().lease(1);
        let warm = broker.pop(&Pop::queue("q").group("g").all().lease(300)).await;
        assert!(broker.ack("g", warm.items("retry")).await.iter().all(|result| result.success));
        // The claim sends a lease id, which ends like the id of its partition.
        let partition: uuid::Uuid = warm.messages[0].partition_id.parse().unwrap();
        proxy.arm(cut, &partition.as_bytes()[9..]);
        let reply = broker.pop_reply(&pop).await;
        assert!(!proxy.is_armed(), "the pop met the cut");
        assert!(matches!(reply.status, 500 | 503), "{cut:?}: {} {}", reply.status, reply.text);
        let text = reply.json()["error"].as_str().unwrap_or_default().to_owned();
        assert!(text.contains("connection"), "a consume loop must survive it: {text}");
        eventually(PATIENCE, async || {
            let popped = broker.pop(&pop).await;
            let acks = broker.ack("g", popped.items("completed")).await;
            popped.messages.len() == 3 && acks.iter().all(|r| r.success)
        })
        .await;
    }
}

/// `autoAck` around its COMMIT: what was delivered is committed, what is not committed comes back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_auto_ack_pop_delivers_at_most_once() {
    for cut in [Cut::Before, Cut::After, Cut::Mute] {
        let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
        broker.push_ids("q", "p", numbered("m", 0..3)).await;
        let pop = Pop::queue("q").group("g").all().batch(1).auto_ack();
        let first = broker.pop(&pop).await;
        assert_eq!(first.ids(), ["m0"]);
        // A lease id ends like the id of its partition. The claim sends it first, and then the ack.
        let partition: uuid::Uuid = first.messages[0].partition_id.parse().unwrap();
        proxy.arm_after(cut, &partition.as_bytes()[9..], 1);
        let reply = broker.pop_reply(&pop).await;
        assert!(!proxy.is_armed(), "the pop met the cut");
        assert!(matches!(reply.status, 200 | 500 | 503), "{cut:?}: {} {}", reply.status, reply.text);
        let committed = broker.db.cursor("q", "p", "g").await.committed;
        if reply.status == 200 {
            assert_eq!(committed, 1, "delivered, so committed");
        }
        // The server may still hold the row for the transaction that lost its client: a waiting pop looks again.
        let next = broker.pop(&pop.clone().wait_ms(5_000)).await;
        // The ack of a failed pop can still commit after the cursor was read.
        assert!(next.ids() == ["m2"] || committed == 0 && next.ids() == ["m1"], "{cut:?}: {committed}, {next:?}");
    }
}

/// What a pop had leased that failed in an outage is there when the database is back, not when its lease would have ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_leaves_no_lease_that_nobody_has() {
    let db = Database::fresh().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::tuned(&proxy.url, |config| config.pop.segment_cache_mib_max = 0).await;
    broker.push_ids("q", "p", ["m"]).await;
    proxy.arm(Cut::Outage, b"<= u.bytes_max");
    let pop = Pop::queue("q").group("g").all().lease(300);
    assert_eq!(broker.pop_reply(&pop).await.status, 503);
    assert_eq!(db.live_leases().await, 1);
    // The outage lasts longer than the broker's interval between attempts to release the lease.
    let_time_pass(Duration::from_millis(300)).await;
    proxy.come_back();
    eventually(PATIENCE, async || broker.is_healthy().await && db.live_leases().await == 0).await;
    let popped = broker.pop(&pop.wait_ms(5_000)).await;
    assert_eq!((popped.ids(), popped.messages[0].delivery_attempt), (vec!["m"], 1));
}

/// Pops share claim statements. What one of them asks for beside, a cursor on a partition that its group has not met, may fail:
/// the others get their messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_contact_that_fails_costs_no_other_pop_its_lease() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.pop.pop_workers = 1;
        config.postgres.statement_timeout_ms = 5_000;
    })
    .await;
    for queue in ["known", "other", "new"] {
        broker.push_ids(queue, "p", ["m0"]).await;
        let popped = broker.pop(&Pop::queue(queue).group("g").all()).await;
        broker.ack("g", popped.items("completed")).await;
    }
    for (queue, partition) in [("known", "p"), ("other", "p"), ("new", "unmet")] {
        broker.push_ids(queue, partition, ["m1"]).await;
    }
    let mut held = broker.db.pool.begin().await.unwrap();
    held.execute("SELECT FROM queen.log_partitions WHERE name = 'unmet' FOR UPDATE").await.unwrap();
    held.execute("SAVEPOINT before; LOCK TABLE queen.log_consumers IN EXCLUSIVE MODE").await.unwrap();
    let pop = |queue: &str| {
        let (client, pop) = ((*broker).clone(), Pop::queue(queue).group("g").lease(300));
        tokio::spawn(async move { client.pop_reply(&pop).await })
    };
    // The first claim waits for the table, and behind it two gather that go together.
    let first = pop("other");
    eventually(PATIENCE, async || broker.db.claim_waits().await > 0).await;
    let (known, new) = (pop("known"), pop("new"));
    eventually(PATIENCE, async || broker.internals().gauges().pops_waiting == 2).await;
    held.execute("ROLLBACK TO before").await.unwrap();
    assert_eq!(first.await.unwrap().status, 200);
    assert_eq!((known.await.unwrap().status, new.await.unwrap().status), (200, 503));
    held.rollback().await.unwrap();
    let popped = broker.pop(&Pop::queue("new").group("g").wait_ms(5_000)).await;
    assert_eq!(popped.ids(), ["m1"]);
}
