//! Parked pops beside something that is there: whoever was woken and leaves, what an answer left behind, queues made again.

use std::time::Duration;

use serde_json::json;
use sqlx::Executor;
use tokio::io::AsyncReadExt;

use crate::harness::{
    BrokerProcess, Cut, Database, PATIENCE, Pop, Proxy, Road, TestBroker, disconnect, eventually, numbered, open,
    start_long_polls,
};

/// The only claim worker is busy while a message comes. The pop that is woken for it hangs up before its turn: another one gets
/// the message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_hangs_up_before_its_turn_passes_its_wake_up_on() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.pop.pop_workers = 1).await;
    for stays in [0, 2] {
        let queue = format!("q{stays}");
        broker.push_ids(&queue, "p", ["old"]).await;
        broker.pop(&Pop::queue(&queue).auto_ack()).await;
        broker.push_ids("busy", &queue, numbered("b", 0..8)).await;
        let target = Pop::queue(&queue).auto_ack().wait_ms(25_000).target();
        let request = format!("GET {target} HTTP/1.1\r\nHost: r\r\n\r\n");
        let mut parked = Vec::new();
        for nth in 0..3 {
            parked.push(open(broker.address, request.as_bytes()).await);
            eventually(PATIENCE, async || broker.parked() == nth + 1).await;
        }

        let mut lock = broker.db.pool.begin().await.unwrap();
        lock.execute("LOCK TABLE queen.log_consumers IN EXCLUSIVE MODE").await.unwrap();
        let busy: Vec<_> = (0..4)
            .map(|n| {
                let (client, pop) = (broker.clone(), Pop::queue("busy").group(&format!("{queue}-{n}")).all());
                tokio::spawn(async move { client.pop(&pop.auto_ack().batch(1)).await })
            })
            .collect();
        eventually(PATIENCE, async || broker.db.claim_waits().await > 0).await;
        broker.push_ids(&queue, "p", ["new"]).await;
        eventually(PATIENCE, async || broker.parked() < 3).await;
        let mut left = parked.remove(stays);
        for client in parked {
            disconnect(client).await;
        }
        lock.rollback().await.unwrap();
        for pop in busy {
            pop.await.unwrap();
        }
        let mut answer = [0; 4096];
        let read = tokio::time::timeout(PATIENCE, left.read(&mut answer)).await.expect("served").unwrap();
        assert!(String::from_utf8_lossy(&answer[..read]).contains("\"new\""), "{stays}");
    }
}

/// What the size limit of an answer cut off is offered as soon as the rest has been acked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_an_answer_cut_off_comes_after_its_ack() {
    let broker = TestBroker::start().await;
    // The broker has looked through the queue for this group before.
    broker.push_ids("q", "p", ["before"]).await;
    let before = broker.pop(&Pop::queue("q").group("g").all()).await;
    broker.ack("g", before.items("completed")).await;
    eventually(PATIENCE, async || {
        assert!(broker.pop(&Pop::queue("q").group("g")).await.is_empty());
        broker.internals().gauges().ready_entries == 0
    })
    .await;
    let big = "x".repeat(25 << 20);
    for n in 0..3 {
        let item = json!({ "queue": "q", "partition": "p", "transactionId": format!("m{n}"), "payload": big });
        broker.push(json!([item])).await;
    }
    let first = broker.pop(&Pop::queue("q").group("g").all().batch(10)).await;
    assert_eq!(first.ids(), ["m0", "m1"]);
    broker.ack("g", first.items("completed")).await;
    let rest = broker.pop(&Pop::queue("q").group("g").batch(10).wait_ms(20_000)).await;
    assert_eq!(rest.ids(), ["m2"]);
}

/// A pop that waits for a partition by name is served by a queue of that name that is made again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_by_name_hears_of_a_queue_made_again() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["old"]).await;
    broker.pop(&Pop::partition("q", "p").group("g").auto_ack()).await;
    let (client, pop) = (broker.clone(), Pop::partition("q", "p").group("g").all().wait_ms(25_000));
    let parked = tokio::spawn(async move { client.pop(&pop).await });
    eventually(PATIENCE, async || broker.parked() == 1).await;
    broker.delete_queue("q").await;
    broker.wait_until_queue_is_awaited("q").await;
    broker.push_ids("q", "p", ["new"]).await;
    let popped = tokio::time::timeout(Duration::from_secs(15), parked).await.expect("served").unwrap();
    assert_eq!(popped.ids(), ["new"]);
}

/// So is one that comes when its queue has just been deleted, and its broker does not know it yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_comes_while_its_queue_is_deleted_hears_of_the_next_one() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["old"]).await;
    broker.pop(&Pop::partition("q", "p").group("g").auto_ack()).await;
    broker.db.pool.execute("DELETE FROM queen.consumer_groups; DELETE FROM queen.queues").await.unwrap();
    let (client, pop) = (broker.clone(), Pop::partition("q", "p").group("g").all().wait_ms(25_000));
    let parked = tokio::spawn(async move { client.pop(&pop).await });
    eventually(PATIENCE, async || broker.parked() == 1).await;
    broker.push_ids("q", "p", ["new"]).await;
    let popped = tokio::time::timeout(Duration::from_secs(15), parked).await.expect("served").unwrap();
    assert_eq!(popped.ids(), ["new"]);
}

/// Pops that each wait for a partition of their own, as for a reply, are no concern of what happens in the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_for_a_partition_is_woken_by_that_one_alone() {
    const CROWD: usize = 80;
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    broker.push_ids("q", "busy", ["m"]).await;
    let mut crowd = Vec::new();
    for n in 0..CROWD {
        let pop = Pop::partition("q", &format!("reply {n}")).group("g").wait_ms(50_000);
        let client = broker.clone();
        crowd.push(tokio::spawn(async move { client.pop(&pop).await }));
    }
    eventually(PATIENCE, async || broker.parked() == CROWD).await;
    let before = broker.db.commits().await;
    for n in 0..40 {
        let pusher = if n % 2 == 0 { &**broker } else { &*other };
        pusher.push_ids("q", "busy", [format!("m{n}")]).await;
    }
    let commits = broker.db.commits().await - before;
    assert!(commits < 1_000, "{commits} commits for 40 pushes beside {CROWD} pops that wait for something else");
    for (n, reply) in crowd.into_iter().enumerate() {
        let pusher = if n % 2 == 0 { &**broker } else { &*other };
        pusher.push_ids("q", &format!("reply {n}"), [format!("r{n}")]).await;
        let popped = tokio::time::timeout(PATIENCE, reply).await.expect("served").unwrap();
        assert_eq!(popped.ids(), [format!("r{n}")]);
    }
}

/// Counts the statements that are sent while `work` runs. Background tasks add some, so a count above `max` is retried.
async fn assert_statements_at_most(proxy: &Proxy, max: usize, mut work: impl AsyncFnMut(usize)) {
    let mut counts = Vec::new();
    for attempt in 0..20 {
        let before = proxy.statements();
        work(attempt).await;
        let count = proxy.statements() - before;
        if count <= max {
            return;
        }
        counts.push(count);
    }
    panic!("{counts:?} statements, but expected at most {max}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_wakes_no_pop_of_another_group() {
    const GROUPS: usize = 60;
    for ordered in [true, false] {
        let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
        broker.configure("q", json!({ "ordered": ordered })).await;
        broker.push_ids("q", "p", ["m"]).await;
        let pops = (0..GROUPS).map(|n| Pop::partition("q", "p").group(&format!("g{n}")));
        let _waiting = start_long_polls(&broker, pops).await;
        eventually(PATIENCE, async || broker.parked() == GROUPS).await;
        assert_statements_at_most(&proxy, GROUPS, async |_| {
            for _ in 0..3 {
                let popped = broker.pop(&Pop::partition("q", "p").group("own").all()).await;
                assert!(broker.ack("own", popped.items("retry")).await[0].success);
                eventually(PATIENCE, async || broker.parked() == GROUPS).await;
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_queue_wakes_no_pop_of_another_missing_queue() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    let mut waiting = start_long_polls(&broker, (0..20).map(|n| Pop::partition(&format!("reply{n}"), "p"))).await;
    eventually(PATIENCE, async || broker.parked() == 20).await;
    // A pop that polls stores its subscription again. A broker that has just met another may wake all pops once.
    for (n, pop) in waiting.iter_mut().enumerate().take(10) {
        broker.db.execute("DELETE FROM queen.queue_subscriptions").await;
        other.push_ids(&format!("reply{n}"), "p", ["m"]).await;
        let mut status = [0; 12];
        tokio::time::timeout(PATIENCE, pop.read_exact(&mut status)).await.expect("served").unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        eventually(PATIENCE, async || broker.parked() == 19 - n).await;
        if broker.db.row_counts().await.get("queue_subscriptions").is_none_or(|rows| *rows == 0) {
            return;
        }
    }
    panic!("every new queue made the other pops poll");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pop_of_a_missing_queue_gets_its_first_message_although_the_group_was_deleted() {
    let broker = TestBroker::start().await;
    let pop = Pop::partition("q", "p").group("g").wait_ms(10_000);
    let (popped, _) = tokio::join!(broker.pop(&pop), async {
        eventually(PATIENCE, async || broker.parked() == 1).await;
        broker.try_send(reqwest::Method::DELETE, "/api/v1/consumer-groups/g", None).await.unwrap().expect(200);
        broker.push_ids("q", "p", ["first"]).await
    });
    assert_eq!(popped.ids(), ["first"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_named_pop_sees_a_push_and_an_ack_whose_notifications_are_lost() {
    for ordered in [true, false] {
        let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
        let other = broker.another().await;
        other.configure("q", json!({ "ordered": ordered })).await;
        proxy.swallow(100);
        let pop = || Pop::partition("q", "p").group("g").all();
        for id in ["a", "b", "c"] {
            assert!(broker.pop(&pop().wait_ms(20)).await.is_empty());
            other.push_ids("q", "p", [id]).await;
            for status in ["retry", "completed"] {
                let popped = broker.pop(&pop()).await;
                assert_eq!(popped.ids(), [id]);
                assert!(other.ack("g", popped.items(status)).await[0].success);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_pop_does_not_hide_its_partition_from_a_pop_that_names_it() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let process = BrokerProcess::on_with(&proxy.url, &[("REGENT_POP_WORKERS", "2")]).await;
    let broker = process.client();
    broker.push_ids("q", "p", ["m"]).await;
    let pop = || Pop::partition("q", "p").group("g").all();
    // One of the two claim workers stalls while it prepares the first claim.
    proxy.arm(Cut::Mute, b"AS u (group_id, id, worker_id");
    let _stalled = start_long_polls(&broker, [pop().auto_ack()]).await;
    eventually(PATIENCE, async || !proxy.is_armed()).await;
    assert_eq!(broker.pop(&pop()).await.ids(), ["m"]);
}
