//! Batches whose size the broker chooses fit their lease.

use serde_json::json;

use super::{GROUP, any, complete, jobs, take};
use crate::harness::{PATIENCE, Pop, Popped, TestBroker, eventually, numbered};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fast_group_grows_from_one_message_to_full_batches() {
    let broker = jobs(2000, json!({})).await;
    let mut sizes = Vec::new();
    while sizes.last() != Some(&100) {
        let popped = broker.pop(&any().set("autopilot", true)).await;
        assert!(!popped.is_empty(), "{sizes:?}");
        sizes.push(popped.messages.len());
        complete(&broker, popped.items("completed")).await;
    }
    assert_eq!(sizes[0], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_renews_only_a_chosen_batch_and_shrinks_the_next() {
    let broker = TestBroker::start().await;
    for partition in ["a", "b", "c"] {
        broker.push_ids("jobs", partition, numbered("m", 0..100)).await;
    }
    let autopilot = any().set("autopilot", true).partitions(1).lease(60);
    let (chosen, explicit) = (broker.pop(&autopilot).await, broker.pop(&take(100).lease(60)).await);
    assert_eq!(chosen.messages.len(), 100);
    let left = async |partition: &str| broker.db.cursor("jobs", partition, GROUP).await.lease_left.unwrap();
    eventually(PATIENCE, async || left(&explicit.partition).await < 59.0).await;
    complete(&broker, vec![chosen.messages[0].item("completed"), explicit.messages[0].item("completed")]).await;
    let (fixed, renewed) = (left(&explicit.partition).await, left(&chosen.partition).await);
    assert!(fixed < 59.0 && fixed < renewed && renewed <= 60.1, "{fixed} {renewed}");
    assert_eq!(broker.pop(&autopilot).await.messages.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_of_the_last_message_counts_for_its_whole_ordered_batch() {
    let broker = TestBroker::start().await;
    broker.push_ids("jobs", "a", numbered("m", 0..200)).await;
    let pop = any().set("autopilot", true).partitions(4).lease(60);
    let popped = broker.pop(&pop).await;
    eventually(PATIENCE, async || broker.db.cursor("jobs", "a", GROUP).await.lease_left.unwrap() < 59.5).await;
    complete(&broker, vec![popped.messages[99].item("completed")]).await;
    assert!(broker.pop(&pop).await.messages.len() > 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_does_not_repeat_the_time_that_extensions_have_added() {
    let broker = TestBroker::start().await;
    broker.push_ids("jobs", "a", ["long", "next"]).await;
    let popped = broker.pop(&any().set("autopilot", true).lease(60)).await;
    broker.db.execute("UPDATE queen.log_consumers SET lease_acquired_at = now() - interval '1 hour'").await;
    assert_eq!(broker.extend(&popped.lease_id, 60).await["renewed"], 1);
    let left = async || broker.db.cursor("jobs", "a", GROUP).await.lease_left.unwrap();
    eventually(PATIENCE, async || left().await < 59.5).await;
    complete(&broker, vec![popped.messages[0].item("completed")]).await;
    assert!(left().await < 61.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_shrinks_the_next_batch_on_every_route() {
    let broker = TestBroker::start().await;
    let routes =
        [("a", Pop::queue("a")), ("b", Pop::partition("b", "p")), ("c", Pop::discover().set("namespace", "c"))];
    for (queue, pop) in routes {
        broker.push_ids(queue, "p", numbered("m", 0..250)).await;
        let pop = pop.set("autopilot", true).wait_ms(9000);
        let popped = broker.pop(&pop).await;
        assert_eq!(popped.messages.len(), 100, "{queue}");
        broker.ack("", popped.items("failed")).await;
        assert!((1..=25).contains(&broker.pop(&pop).await.messages.len()), "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_bad_message_of_chosen_ordered_batches_becomes_a_dead_letter() {
    for limit in [1, 3] {
        let broker = TestBroker::start().await;
        broker.configure("jobs", json!({ "retryLimit": limit })).await;
        broker.push_ids("jobs", "a", numbered("a", 0..40)).await;
        broker.push_ids("jobs", "b", numbered("b", 0..40)).await;
        let mut done = 0;
        while done < 79 {
            let popped = broker.pop(&any().set("autopilot", true).partitions(2).wait_ms(9000)).await;
            assert!(!popped.is_empty(), "only {done} were completed with retryLimit {limit}");
            let is_bad = popped.ids().contains(&"a5");
            broker.ack(GROUP, popped.items(if is_bad { "failed" } else { "completed" })).await;
            done += if is_bad { 0 } else { popped.messages.len() };
        }
        assert_eq!(broker.db.dead_letters().await.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordered_messages_that_expired_twice_are_alone_in_chosen_batches() {
    let broker = TestBroker::start().await;
    broker.push_ids("jobs", "a", numbered("m", 0..200)).await;
    let pop = Pop::partition("jobs", "a").group(GROUP).all().set("autopilot", true);
    for size in [100, 25] {
        assert_eq!(broker.pop(&pop).await.messages.len(), size);
        broker.db.expire_leases().await;
    }
    for id in ["m0", "m1"] {
        let popped = broker.pop(&pop).await;
        assert_eq!((popped.ids(), popped.messages[0].delivery_attempt), (vec![id], 3));
        complete(&broker, popped.items("completed")).await;
    }
    assert_eq!(broker.pop(&pop.batch(10)).await.messages.len(), 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_slot_of_a_limit_goes_to_another_worker() {
    let broker = jobs(50, json!({ "maxConcurrency": 5 })).await;
    let pop = any().set("autopilot", true);
    for _ in 0..3 {
        complete(&broker, broker.pop(&pop).await.items("completed")).await;
    }
    for _ in 0..5 {
        assert_eq!(broker.pop(&pop).await.messages.len(), 1);
    }
}

/// Completes batches until the broker chooses one of several messages.
async fn several(broker: &TestBroker, pop: &Pop) -> Popped {
    loop {
        let popped = broker.pop(pop).await;
        assert!(!popped.is_empty());
        if popped.messages.len() > 1 {
            return popped;
        }
        complete(broker, popped.items("completed")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sql_ack_renews_in_its_own_transaction() {
    let cursors = (
        "UPDATE queen.log_consumers SET lease_acquired_at = now() - interval '1 hour' WHERE worker_id IS NOT NULL",
        "SELECT bool_and(lease_expires_at > now() + interval '1 hour') FROM queen.log_consumers WHERE worker_id IS NOT NULL",
    );
    let deliveries = (
        "UPDATE queen.deliveries SET started_at = now() - interval '1 hour'",
        "SELECT bool_and(due_at > now() + interval '1 hour') FROM queen.deliveries",
    );
    for (ordered, partitions, (age, is_renewed)) in [(true, 1, cursors), (true, 2, cursors), (false, 1, deliveries)] {
        let broker = TestBroker::start().await;
        broker.configure("jobs", json!({ "ordered": ordered })).await;
        for partition in ["a", "b"] {
            broker.push_ids("jobs", partition, numbered(partition, 0..30)).await;
        }
        let popped = several(&broker, &any().set("autopilot", true).partitions(partitions).lease(600)).await;
        broker.db.execute(age).await;
        for (nth, message) in popped.messages[..2].iter().enumerate() {
            let mut tx = broker.db.pool.begin().await.unwrap();
            sqlx::query("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ").execute(&mut *tx).await.unwrap();
            let renewed: bool = sqlx::query_scalar(is_renewed).fetch_one(&mut *tx).await.unwrap();
            assert_eq!(renewed, nth > 0, "ordered: {ordered}, partitions: {partitions}");
            let staged = || sqlx::query_scalar::<_, i64>("SELECT count(*) FROM queen.staged_acks");
            eventually(PATIENCE, async || staged().fetch_one(&broker.db.pool).await.unwrap() == 0).await;
            let ack = sqlx::query("SELECT queen.ack($1, $2, partition_id => $3)").bind(&message.lease_id);
            ack.bind(&message.transaction_id).bind(&message.partition_id).execute(&mut *tx).await.unwrap();
            tx.commit().await.unwrap();
        }
    }
}
