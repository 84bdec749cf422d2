//! A group that is in use is neither deleted by mistake nor expired.

use serde_json::json;

use super::{GROUP, delete_reply};
use crate::admin::partition_pause::switch;
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

const GUARDED: &str = "/api/v1/consumer-groups/g?ifUnused=true";

async fn group_names(broker: &TestBroker) -> Vec<String> {
    let sql = "SELECT name FROM queen.consumer_groups ORDER BY name";
    sqlx::query_scalar(sql).fetch_all(&broker.db.pool).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_empty_pop_on_another_broker_keeps_its_group() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    broker.configure("q", json!({ "namespace": "n", "task": "t" })).await;
    let pops = [
        ("queue", Pop::queue("q")),
        ("partition", Pop::partition("q", "p")),
        ("namespace", Pop::discover().set("namespace", "n")),
        ("task", Pop::discover().set("task", "t")),
    ];
    for (group, pop) in &pops {
        assert!(other.pop(&pop.clone().group(group)).await.is_empty());
        delete_reply(&other, &format!("/api/v1/consumer-groups/{group}?ifUnused=true")).await.expect(409);
    }
    other.run_now("consumer_reports").await;
    for (group, _) in pops {
        let refusal = delete_reply(&broker, &format!("/api/v1/consumer-groups/{group}/queues/q?ifUnused=true")).await;
        assert!(refusal.expect(409).text.contains("has polled queue q"));
    }
    assert_eq!(group_names(&broker).await.len(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_keeps_its_group_until_it_has_ended() {
    let mut broker = TestBroker::start().await;
    for is_ordered in [true, false] {
        let queue = format!("q-{is_ordered}");
        broker.configure(&queue, json!({ "ordered": is_ordered })).await;
        broker.push_ids(&queue, "p", ["m"]).await;
        let popped = broker.pop(&Pop::queue(&queue).group(GROUP).all().lease(600)).await;
        // A new broker remembers no pop.
        broker = broker.restart().await;
        let age = "DELETE FROM queen.consumer_reports; UPDATE queen.log_consumers \
            SET lease_acquired_at = lease_acquired_at - interval '1 minute', handed_at = handed_at - interval '1 minute'";
        broker.db.execute(age).await;
        assert!(delete_reply(&broker, GUARDED).await.expect(409).text.contains("holds a lease"));
        assert!(broker.ack(GROUP, popped.items("completed")).await[0].success);
        assert_eq!(delete_reply(&broker, &format!("{GUARDED}&dryRun=true")).await.expect(200).json()["dryRun"], true);
        assert_eq!(group_names(&broker).await, [GROUP]);
        delete_reply(&broker, GUARDED).await.expect(200);
        assert!(group_names(&broker).await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_deletes_a_used_group_only_by_force() {
    let broker = TestBroker::start().await;
    broker.pop(&Pop::queue("q").group(GROUP)).await;
    for (fields, status) in [("", 200), ("&force=1", 200), ("&sure=1", 409)] {
        let page = broker.post("/console/delete-group", format!("queue=q&name=g{fields}")).await.expect(status).text;
        assert!(page.contains("The group is in use") && page.contains(r#"name="force""#), "{page}");
    }
    assert_eq!(group_names(&broker).await, [GROUP]);
    broker.post("/console/delete-group", "queue=q&name=g&sure=1&force=1").await.expect(200);
    assert!(group_names(&broker).await.is_empty());
}

/// Lets this many minutes pass for the groups of a queue whose `groupExpirySeconds` is one hour, and runs the expiry.
async fn pass(broker: &TestBroker, minutes: i32) {
    broker.run_now("group_uses").await;
    let mut tx = broker.db.pool.begin().await.unwrap();
    for sql in [
        "UPDATE queen.brokers SET serving_since = now() - make_interval(days => $1)",
        "UPDATE queen.log_consumers SET paused_until = paused_until - make_interval(mins => $1), not_before = not_before - make_interval(mins => $1)",
        "UPDATE queen.deliveries SET due_at = due_at - make_interval(mins => $1)",
        "UPDATE queen.group_uses SET used_at = used_at - make_interval(mins => $1), checked_at = checked_at - make_interval(mins => $1)",
    ] {
        sqlx::query(sql).bind(minutes).execute(&mut *tx).await.unwrap();
    }
    tx.commit().await.unwrap();
    broker.run_now("group_uses").await;
    broker.run_now("group_expiry").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_idle_time_starts_when_a_pause_or_a_delay_ends() {
    const DELAY_MS: i64 = 100 * 60_000;
    let broker = TestBroker::start().await;
    for (queue, is_ordered) in [("q", true), ("jobs", false)] {
        broker.configure(queue, json!({ "ordered": is_ordered, "groupExpirySeconds": 3_600 })).await;
        broker.push_ids(queue, "p", ["m"]).await;
        let group = format!("postponed-{queue}");
        let mut items = broker.pop(&Pop::queue(queue).group(&group).all()).await.items("retry");
        items[0]["delayMs"] = DELAY_MS.into();
        assert!(broker.ack(&group, items).await[0].success);
    }
    for group in ["idle", "resumed", "timed"] {
        broker.pop(&Pop::queue("q").group(group).all().auto_ack()).await;
    }
    switch(&broker, ("resumed", "q", "p"), "pause", json!({})).await.expect(200);
    switch(&broker, ("timed", "q", "p"), "pause", json!({ "delayMs": DELAY_MS })).await.expect(200);
    let held = ["postponed-jobs", "postponed-q", "resumed", "timed"];

    for minutes in [40, 40] {
        pass(&broker, minutes).await;
    }
    eventually(PATIENCE, async || group_names(&broker).await == held).await;
    pass(&broker, 20).await;
    switch(&broker, ("resumed", "q", "p"), "resume", json!({})).await.expect(200);
    for minutes in [15, 35] {
        pass(&broker, minutes).await;
        assert_eq!(group_names(&broker).await, held);
    }
    for minutes in [35, 35] {
        pass(&broker, minutes).await;
    }
    eventually(PATIENCE, async || group_names(&broker).await.is_empty()).await;
}
