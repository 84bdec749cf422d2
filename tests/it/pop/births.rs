//! Who waited before a queue or partition was made gets its first message, in mode `new` too.

use tokio::task::JoinHandle;

use crate::harness::{Broker, PATIENCE, Pop, Popped, TestBroker, eventually};

fn new(pop: Pop) -> Pop {
    pop.group("g").set("subscriptionMode", "new").auto_ack()
}

async fn park(broker: &Broker, pop: Pop) -> JoinHandle<Popped> {
    let client = (**broker).clone();
    let parked = tokio::spawn(async move { client.pop(&pop.wait_ms(30_000)).await });
    eventually(PATIENCE, async || broker.parked() == 1).await;
    parked
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_made_again_begins_with_whoever_waited_for_it() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    for round in 0..4 {
        broker.push_ids("q", "p", ["old"]).await;
        let parked = park(&other, new(Pop::queue("q"))).await;
        broker.delete_queue("q").await;
        if round % 2 == 0 {
            other.wait_until_queue_is_awaited("q").await;
        }
        broker.push_ids("q", "p", ["first"]).await;
        assert_eq!(parked.await.unwrap().ids(), ["first"], "{round}");
        broker.push_ids("q", "p2", ["second"]).await;
        eventually(PATIENCE, async || other.pop(&new(Pop::queue("q"))).await.ids() == ["second"]).await;
        broker.delete_queue("q").await;
    }
}

/// The pop that ends without a message leaves its group registered, also on a queue that was deleted under it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn between_two_pops_of_a_group_nothing_is_lost() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["old"]).await;
    let client = (*broker).clone();
    let parked = tokio::spawn(async move { client.pop(&new(Pop::queue("q")).wait_ms(2_000)).await });
    eventually(PATIENCE, async || broker.parked() == 1).await;
    broker.delete_queue("q").await;
    assert!(parked.await.unwrap().is_empty());
    broker.push_ids("q", "p", ["first"]).await;
    assert_eq!(broker.pop(&new(Pop::queue("q"))).await.ids(), ["first"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_begins_with_whoever_waited_for_it() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    for (queue, partition) in [("unknown", "p"), ("unknown", "another")] {
        let parked = park(&other, new(Pop::partition(queue, partition))).await;
        other.push_ids(queue, partition, ["first"]).await;
        assert_eq!(parked.await.unwrap().ids(), ["first"], "{queue}/{partition}");
    }
    // The group's start holds for the whole queue. Another group begins behind what is there.
    broker.push_ids("unknown", "third", ["later"]).await;
    assert_eq!(broker.pop(&new(Pop::partition("unknown", "third"))).await.ids(), ["later"]);
    assert!(broker.pop(&Pop::partition("unknown", "third").group("h")).await.is_empty());
}

/// On every broker, whether or not a pop is waiting at that moment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_begins_with_the_groups_that_ask_for_its_label() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    let by_label = || new(Pop::discover().set("namespace", "ns").partitions(0));
    broker.push_ids("ns.old", "p", ["old"]).await;
    assert!(broker.pop(&by_label()).await.is_empty());
    other.push_ids("ns.a", "p", ["first"]).await;
    other.push_ids("elsewhere.a", "p", ["not asked for"]).await;
    assert_eq!(other.pop(&by_label()).await.ids(), ["first"], "a broker that it has not asked before");
    let depth = "/api/v1/resources/queues/ns.b/depth?group=g";
    broker.push_ids("ns.b", "p", ["1"]).await;
    broker.push_ids("ns.b", "q", ["2"]).await;
    assert_eq!(broker.get(depth).await.expect(200).json()["pending"], 2, "owed before the group comes");
    other.stop().await;
    let broker = broker.restart().await;
    assert_eq!(broker.pop(&by_label()).await.messages.len(), 2);
    // Waiting, too.
    for n in 0..10 {
        let client = (*broker).clone();
        let parked = tokio::spawn(async move { client.pop(&by_label().wait_ms(30_000)).await });
        broker.push_ids(&format!("ns.late{n}"), "p", [format!("first{n}")]).await;
        assert_eq!(parked.await.unwrap().ids(), [format!("first{n}")]);
    }
}

/// A queue that gets a label later is not new: what it held before stays unread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_that_gets_the_label_later_begins_there() {
    let broker = TestBroker::start().await;
    let by_label = || new(Pop::discover().set("task", "t").partitions(0));
    assert!(broker.pop(&by_label()).await.is_empty());
    broker.push_ids("plain", "p", ["before"]).await;
    broker.configure("plain", serde_json::json!({ "task": "t" })).await;
    broker.push_ids("plain", "p", ["after"]).await;
    assert_eq!(broker.pop(&by_label()).await.ids(), ["after"]);
}

/// A group that is deleted has asked for nothing, and neither has one that went away.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_is_gone_is_on_no_new_queue() {
    let broker = TestBroker::start().await;
    let by_label = |group: &str| Pop::discover().set("namespace", "ns").group(group);
    for group in ["deleted", "silent"] {
        assert!(broker.pop(&by_label(group)).await.is_empty());
    }
    broker.try_send(reqwest::Method::DELETE, "/api/v1/consumer-groups/deleted", None).await.unwrap().expect(200);
    broker.db.execute("UPDATE queen.label_subscriptions SET seen_at = seen_at - interval '11 minutes'").await;
    broker.push_ids("ns.a", "p", ["m"]).await;
    assert_eq!(broker.db.row_counts().await["consumer_groups"], 0);
}
