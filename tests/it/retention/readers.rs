//! What deletion does to readers: identical on the three roads of an ack.

use serde_json::json;

use super::{pass, starts_at};
use crate::harness::{PATIENCE, Pop, Road, TestBroker, eventually, numbered};

const ROADS: [Road; 3] = [Road::Fused, Road::RegistryOnly, Road::ResolutionOnly];

/// A queue that evicts after 50 s, with three segments of two messages.
async fn evicting(road: Road) -> TestBroker {
    let broker = TestBroker::sweeping(road).await;
    broker.configure("q", json!({ "maxWaitTimeSeconds": 50, "retryLimit": 0 })).await;
    for chunk in ["a", "b", "c"] {
        broker.push_ids("q", "p", numbered(chunk, 0..2)).await;
    }
    broker
}

/// A cursor below the log start stays; the next pop goes on at the first existing offset.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cursor_below_the_log_start_steps_over_the_gap() {
    let broker = evicting(Road::Fused).await;
    broker.pop(&Pop::partition("q", "p").group("g").all().batch(1).auto_ack()).await;
    broker.db.age(60).await;
    broker.push_ids("q", "p", numbered("d", 0..2)).await;
    starts_at(&broker.db, "p", 6).await;
    assert_eq!(broker.db.cursor("q", "p", "g").await.committed, 0);
    let popped = broker.pop(&Pop::queue("q").group("g").lease(600)).await;
    assert_eq!(popped.ids(), ["d0", "d1"]);
    let acks = broker.ack("g", popped.items("completed")).await;
    assert!(acks.iter().all(|ack| ack.success && ack.lease_released), "{acks:?}");
    assert_eq!(broker.db.cursor("q", "p", "g").await.committed, 7);
}

/// A group that comes later starts at what is there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_group_starts_at_the_first_retained_offset() {
    let broker = evicting(Road::Fused).await;
    broker.db.age(60).await;
    broker.push_ids("q", "p", ["d"]).await;
    starts_at(&broker.db, "p", 6).await;
    assert_eq!(broker.pop(&Pop::queue("q").group("late").all()).await.ids(), ["d"]);
}

/// The lease row outlives its segments, and an ack inside it still commits: on every road.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_inside_a_lease_over_deleted_segments_commits() {
    for road in ROADS {
        let broker = evicting(road).await;
        let popped = broker.pop(&Pop::queue("q").group("g").all().lease(600)).await;
        assert_eq!(popped.messages.len(), 6);
        pass(&broker, 60).await;
        starts_at(&broker.db, "p", 6).await;
        let acks = broker.ack("g", popped.items("completed")).await;
        assert!(acks.iter().all(|ack| ack.success && ack.lease_released), "{road:?}: {acks:?}");
        let cursor = broker.db.cursor("q", "p", "g").await;
        assert_eq!((cursor.committed, cursor.leased), (5, false), "{road:?}");
    }
}

/// The nack that exhausts the budget on a deleted message files nothing and says so; the next pop steps over the gap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_of_a_deleted_message_is_rejected() {
    for road in ROADS {
        let broker = evicting(road).await;
        let popped = broker.pop(&Pop::queue("q").group("g").all().lease(600)).await;
        pass(&broker, 60).await;
        starts_at(&broker.db, "p", 6).await;
        let acks = broker.ack("g", vec![popped.messages[0].item("failed")]).await;
        assert!(!acks[0].success && !acks[0].dlq, "{road:?}: {acks:?}");
        assert!(acks[0].error.as_deref().unwrap().starts_with("dlq rejected"), "{road:?}: {acks:?}");
        assert_eq!(broker.db.dead_letters().await, []);
        let cursor = broker.db.cursor("q", "p", "g").await;
        assert_eq!((cursor.committed, cursor.leased, cursor.batch_retry_count), (-1, false, 0), "{road:?}");
        broker.push_ids("q", "p", ["d"]).await;
        assert_eq!(broker.pop(&Pop::queue("q").group("g")).await.ids(), ["d"], "{road:?}");
    }
}

/// What is old is delivered, and what is delivered can be acknowledged, one by one, in part or as a whole, on every road.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_comes_long_after_the_hashes_were_purged_can_acknowledge() {
    for road in ROADS {
        let broker = TestBroker::sweeping(road).await;
        broker.configure("q", json!({ "dedupWindowSeconds": 0, "retryLimit": 0 })).await;
        broker.push_ids("q", "p", numbered("a", 0..4)).await;
        broker.push_ids("q", "p", numbered("b", 0..4)).await;
        pass(&broker, 1000).await;
        eventually(PATIENCE, async || broker.db.log_bounds("q", "p").await == Some((0, 8, 7))).await;
        broker.push_ids("q", "p", ["young"]).await;
        let pop = Pop::queue("q").group("g").all().lease(600);
        let popped = broker.pop(&pop.clone().batch(5)).await;
        assert_eq!(popped.messages.len(), 5);
        let first = broker.ack("g", vec![popped.messages[1].item("completed")]).await;
        assert!(first[0].success && !first[0].lease_released, "{road:?}: {first:?}");
        assert_eq!(broker.db.cursor("q", "p", "g").await.committed, 1, "{road:?}");
        let second =
            broker.ack("g", vec![popped.messages[2].item("failed"), popped.messages[3].item("completed")]).await;
        assert!(second[0].success && second[0].dlq, "{road:?}: {second:?}");
        let rest = broker.pop(&pop).await;
        assert_eq!(rest.ids(), ["a3", "b0", "b1", "b2", "b3", "young"], "{road:?}");
        let acks = broker.ack("g", rest.items("completed")).await;
        assert!(acks.iter().all(|ack| ack.success && ack.lease_released), "{road:?}: {acks:?}");
        assert_eq!(broker.db.cursor("q", "p", "g").await.committed, 8, "{road:?}");
    }
}

/// An emptied partition leaves the ready index: a pop finds nothing, the cursor is sealed, and the next push is delivered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_evicted_partition_does_not_spin_and_wakes_for_the_next_push() {
    let broker = evicting(Road::Fused).await;
    // The group has met the partition and leaves everything unread.
    let popped = broker.pop(&Pop::queue("q").group("g").all().batch(1).lease(600)).await;
    broker.ack("g", vec![popped.messages[0].item("retry")]).await;
    pass(&broker, 60).await;
    starts_at(&broker.db, "p", 6).await;
    assert!(broker.pop(&Pop::queue("q").group("g")).await.is_empty());
    assert_eq!(broker.db.cursor("q", "p", "g").await.committed, 5, "sealed: nothing looks pending");
    let client = broker.clone();
    let parked = tokio::spawn(async move { client.pop(&Pop::queue("q").group("g").wait_ms(20_000)).await });
    broker.push_ids("q", "p", ["d"]).await;
    assert_eq!(parked.await.unwrap().ids(), ["d"]);
}

/// The failures of a deleted message are not charged to the next one, whether or not a pop saw the partition empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_message_resets_its_retry_budget() {
    for is_polled_while_empty in [false, true] {
        let broker = TestBroker::sweeping(Road::Fused).await;
        broker.configure("q", json!({ "maxWaitTimeSeconds": 50, "retryLimit": 2 })).await;
        let pop = Pop::partition("q", "p").group("g").all();
        let fail = async || broker.ack("g", broker.pop(&pop).await.items("failed")).await[0].dlq;
        broker.push_ids("q", "p", ["old"]).await;
        assert_eq!([fail().await, fail().await], [false, false]);
        pass(&broker, 60).await;
        starts_at(&broker.db, "p", 1).await;
        if is_polled_while_empty {
            assert!(broker.pop(&pop).await.is_empty());
        }
        broker.push_ids("q", "p", ["new"]).await;
        assert_eq!([fail().await, fail().await, fail().await], [false, false, true]);
    }
}
