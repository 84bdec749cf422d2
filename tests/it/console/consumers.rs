//! What the console says about waiting consumers, late acks, paused and limited groups, and unordered queues.

use serde_json::json;

use super::{page, post, without_minutes, words};
use crate::harness::{Broker, Client, PATIENCE, Pop, comes_true, eventually};

const GROUP_PAGE: &str = "group?queue=q&name=g";

fn one(queue: &str) -> Pop {
    Pop::queue(queue).group("g").all().batch(1)
}

/// Waits until the API reports this figure for every group. A page that is opened earlier would cache the old one.
async fn reported(brokers: &[&Broker], key: &str, number: i64) {
    eventually(2 * PATIENCE, async || {
        for broker in brokers {
            broker.run_now("consumer_reports").await;
        }
        let groups = brokers[0].get("/api/v1/consumer-groups?consumers=true").await.json();
        groups.as_array().unwrap().iter().all(|group| group["consumers"][key] == number)
    })
    .await;
}

/// Waits until the page has all these pieces of text, and returns its text.
async fn shows(client: &Client, address: &str, pieces: &[&str]) -> String {
    let read = async || words(&page(client, address).await.text);
    let has_all = |text: &str| pieces.iter().all(|piece| text.contains(piece));
    let is_shown = comes_true(PATIENCE, async || has_all(&read().await)).await;
    let text = read().await;
    assert!(is_shown, "{pieces:?}: {text}");
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_that_wait_behind_a_lease_are_counted_over_all_brokers() {
    let broker = without_minutes().await;
    let other = broker.another().await;
    broker.configure("q", json!({ "namespace": "n" })).await;
    for partition in ["a", "b"] {
        broker.push_ids("q", partition, ["1", "2"]).await;
    }
    broker.db.age_queue("q", 20).await;
    assert_eq!(broker.pop(&Pop::queue("q").group("g").all().partitions(2).batch(3)).await.messages.len(), 3);
    let pops = [Pop::queue("q"), Pop::partition("q", "a"), Pop::discover().set("namespace", "n")];
    let [whole, named, labelled] = pops.map(|pop| pop.group("g").all().wait_ms(60_000));
    let waiting = async { tokio::join!(broker.pop(&whole), other.pop(&named), other.pop(&labelled)) };
    let checks = async {
        reported(&[&broker, &other], "waiting", 3).await;
        let found = "3 waiting consumers, while 4 messages are pending in 2 leased partitions";
        shows(&broker, GROUP_PAGE, &["Waiting consumers 3 Holding leases 1", found, "ordered=false"]).await;
        shows(&broker, "", &["has idle consumers on queue q"]).await;
        let doctor = broker.get("/api/v1/system/doctor").await.text;
        assert!(doctor.contains("pending in 2 leased partitions") && doctor.contains("ordered=false"), "{doctor}");
    };
    tokio::select! {
        _ = waiting => panic!("the pops did not wait"),
        () = checks => {}
    }
    reported(&[&broker, &other], "waiting", 0).await;
    assert!(!broker.get("/api/v1/system/doctor").await.text.contains("ordered=false"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_acks_are_shown_on_both_kinds_of_queue() {
    let broker = without_minutes().await;
    for (queue, ordered) in [("q", true), ("jobs", false)] {
        broker.configure(queue, json!({ "ordered": ordered })).await;
        broker.push_ids(queue, "p", ["a"]).await;
        let late = broker.pop(&one(queue).lease(1)).await;
        assert_eq!(broker.pop(&one(queue).wait_ms(30_000)).await.ids(), ["a"]);
        assert!(!broker.ack("g", late.items("completed")).await[0].success);
        let mut ack = late.messages[0].item("completed");
        (ack["type"], ack["consumerGroup"]) = (json!("ack"), json!("g"));
        let refused = broker.post_json("/api/v1/transaction", &json!({ "operations": [ack] })).await.text;
        assert!(refused.contains("expired lease"), "{refused}");
    }
    reported(&[&broker], "lateAcks", 2).await;
    for queue in ["q", "jobs"] {
        shows(&broker, &format!("group?queue={queue}&name=g"), &["2 acks arrived after the lease", "leaseTime"]).await;
    }
    shows(&broker, "", &["sends late acks on queue q", "sends late acks on queue jobs"]).await;
    assert!(broker.get("/api/v1/system/doctor").await.text.contains("group g on queue jobs"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_or_limited_group_does_not_count_as_lagging() {
    let broker = without_minutes().await;
    broker.configure("capped", json!({ "maxConcurrency": 1 })).await;
    for queue in ["q", "capped", "slow"] {
        broker.push_ids(queue, "p", ["a", "b"]).await;
        broker.db.age_queue(queue, 1_000).await;
        broker.pop(&one(queue).auto_ack()).await;
    }
    broker.pop(&one("capped")).await;
    let switch = async |act: &str| post(&broker, "switch-group", &[("queue", "q"), ("name", "g"), ("act", act)]).await;
    assert!(switch("pause").await.expect(200).text.contains("Resume group"));
    assert!(broker.pop(&one("q")).await.is_empty());
    shows(&broker, "groups", &["group paused", "limited"]).await;
    let overview = shows(&broker, "", &["far behind on queue slow", "is paused on queue q"]).await;
    assert!(!overview.contains("behind on queue q") && !overview.contains("on queue capped"), "{overview}");
    switch("stop").await.expect(400);
    switch("resume").await.expect(200);
    assert_eq!(broker.pop(&one("q")).await.ids(), ["b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_of_an_unordered_queue_describe_single_messages() {
    let broker = without_minutes().await;
    broker.configure("q", json!({ "ordered": false, "retryDelay": 600_000 })).await;
    broker.push_ids("q", "p", ["held", "completed", "failed", "new"]).await;
    let held = broker.pop(&one("q")).await;
    for status in ["completed", "failed"] {
        let popped = broker.pop(&one("q")).await;
        broker.ack("g", popped.items(status)).await;
    }
    broker.db.execute("UPDATE queen.deliveries SET receives = 100").await;
    for (id, text) in [
        ("held", "is processing"),
        ("completed", "has moved past"),
        ("failed", "this message again"),
        ("new", "has not received"),
    ] {
        shows(&broker, &format!("message?partition={}&id={id}", held.partition_id), &[text]).await;
    }
    shows(&broker, GROUP_PAGE, &["Holding leases 1", "1 lease on 1 message 1", "holds up no other message"]).await;
    assert!(page(&broker, GROUP_PAGE).await.text.contains("1 leased of 3 pending"));
    assert!(!shows(&broker, "", &["has stuck messages"]).await.contains("blocks the messages"));
    for id in ["held", "completed"] {
        let text = words(&post(&broker, "test-consumer", &[("name", "q"), ("act", "receive")]).await.text);
        assert!(text.contains(&format!("{id} from partition p, leased until")), "{text}");
    }
}
