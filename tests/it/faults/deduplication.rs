//! Deduplication stays exact when its reads and its commits break (I9).

use serde_json::{Value, json};

use crate::harness::{Broker, Cut, Database, PATIENCE, Pop, Proxy, Road, TestBroker, eventually, eventually_some};

fn item(id: &str) -> Value {
    json!([{ "queue": "q", "partition": "p", "transactionId": id, "payload": id }])
}

async fn stored(broker: &TestBroker) -> usize {
    let group = uuid::Uuid::new_v4().to_string();
    broker.pop(&Pop::partition("q", "p").group(&group).all().batch(100)).await.messages.len()
}

/// What a read would have found is not missing because the read failed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_window_whose_read_broke_is_read_again() {
    let broker = TestBroker::start().await;
    broker.push(item("m")).await;
    for cut in [Cut::Before, Cut::After] {
        let proxy = Proxy::to(&broker.db).await;
        let other = Broker::start_impatient(&proxy.url, Road::Fused).await;
        other.wait_until_booted().await;
        proxy.arm(cut, b"queen.first_since(u.partition_id");
        let told = eventually_some(PATIENCE, async || {
            let told = other.push(item("m")).await.remove(0);
            matches!(told.status.as_str(), "queued" | "duplicate").then_some(told)
        })
        .await;
        assert!(!proxy.is_armed(), "the read met the cut");
        assert_eq!((told.status.as_str(), told.offset), ("duplicate", Some(0)));
    }
    assert_eq!(stored(&broker).await, 1);
}

/// Without deduplication a key may repeat. Looking for one's own commit must not take another's message for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_key_survives_a_broken_commit_where_nothing_deduplicates() {
    for (cut, road) in [(Cut::Before, Road::ResolutionOnly), (Cut::After, Road::Fused), (Cut::Outage, Road::Fused)] {
        let (broker, proxy) = TestBroker::behind_a_proxy(road).await;
        broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
        broker.push(item("k")).await;
        proxy.arm(cut, b"COMMIT");
        let told = broker.push(item("k")).await.remove(0);
        assert!(!proxy.is_armed(), "the push met the cut");
        assert!(matches!(told.status.as_str(), "queued" | "buffered"), "{told:?}");
        proxy.come_back();
        eventually(PATIENCE, async || stored(&broker).await == 2).await;
        // Until the drain has seen its commit, another push could be spooled, and would then be stored too.
        eventually(PATIENCE, async || broker.get("/api/v1/status/buffers").await.json()["pending"] == 0).await;
        let third = eventually_some(PATIENCE, async || {
            let told = broker.push(item("k")).await.remove(0);
            (told.status == "queued").then_some(told)
        });
        assert_eq!(third.await.offset, Some(2), "nothing was stored twice");
    }
}

/// A consumer that waits hears of a message whose commit was not answered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_whose_commit_was_not_answered_is_announced() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    broker.push(item("before")).await;
    let pop = Pop::queue("q").all().auto_ack();
    assert_eq!(broker.pop(&pop).await.ids(), ["before"]);
    let (client, waiting) = ((*broker).clone(), pop.wait_ms(20_000));
    let parked = tokio::spawn(async move { client.pop(&waiting).await });
    eventually(PATIENCE, async || broker.parked() == 1).await;
    proxy.arm(Cut::After, b"COMMIT");
    assert_eq!(broker.push(item("m")).await[0].status, "queued");
    assert!(!proxy.is_armed(), "the push met the cut");
    assert_eq!(parked.await.unwrap().ids(), ["m"]);
}

/// The window is the queue's own, whatever a broker has heard of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wider_window_holds_on_a_broker_that_has_not_heard_of_it() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let (a, deaf) = (Broker::start(&db.url, Road::Fused).await, Broker::start(&proxy.url, Road::Fused).await);
    a.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    assert_eq!(deaf.push(item("k")).await[0].status, "queued");
    proxy.swallow(100);
    a.configure("q", json!({ "dedupWindowSeconds": 60 })).await;
    assert_eq!(deaf.push(item("k")).await[0].status, "duplicate");
}
