//! A change to one consumer group causes no work for the other groups on other brokers.
//!
//! A broker rightly renews everything when it may have missed a notification, so each test repeats its round until one
//! is undisturbed.

use std::time::Duration;

use reqwest::Method;
use serde_json::json;

use super::park;
use crate::harness::{Client, Database, PATIENCE, Pop, TestBroker, comes_true, eventually, numbered};

async fn texts(db: &Database, sql: &'static str) -> Vec<String> {
    sqlx::query_scalar(sql).fetch_all(&db.pool).await.unwrap()
}

async fn delete_group(client: &Client, group: &str) {
    let target = format!("/api/v1/consumer-groups/{group}");
    client.try_send(Method::DELETE, &target, None).await.unwrap().expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_changed_group_renews_its_label_subscription() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    a.push_ids("ns.q", "p", ["m"]).await;
    let pop = async |group: &str| b.pop(&Pop::discover().set("namespace", "ns").group(group)).await;
    let renewal_times = async || {
        for group in numbered("other", 0..5) {
            pop(&group).await;
        }
        texts(&a.db, "SELECT seen_at::text FROM queen.label_subscriptions WHERE group_name <> 'g' ORDER BY 1").await
    };
    eventually(3 * PATIENCE, async || {
        pop("g").await;
        let before = renewal_times().await;
        assert_eq!(before.len(), 5);
        a.post_json("/api/v1/consumer-groups/g/queues/ns.q/seek", &json!({ "toEnd": true })).await.expect(200);
        let start = json!({ "subscriptionTimestamp": "2020-01-01T00:00:00Z" });
        a.post_json("/api/v1/consumer-groups/g/subscription", &start).await.expect(200);
        delete_group(&a, "g").await;
        eventually(PATIENCE, async || {
            pop("g").await;
            texts(&a.db, "SELECT group_name FROM queen.label_subscriptions").await.len() == 6
        })
        .await;
        renewal_times().await == before
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_group_wakes_no_pop_that_waits_for_another_missing_queue() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    let subscribed = async || texts(&a.db, "SELECT group_name FROM queen.queue_subscriptions").await;
    let patience = Duration::from_secs(3);
    eventually(3 * PATIENCE, async || {
        let pops: Vec<_> =
            ["g", "h", "i", "j"].iter().map(|name| park(&b, Pop::partition(name, "p").group(name))).collect();
        let have_subscribed = comes_true(patience, async || subscribed().await.len() == pops.len()).await;
        // A pop that is woken stores its subscription again.
        a.db.execute("DELETE FROM queen.queue_subscriptions WHERE group_name <> 'g'").await;
        delete_group(&a, "g").await;
        let is_woken = comes_true(patience, async || !subscribed().await.is_empty()).await;
        let is_alone = subscribed().await == ["g"];
        for pop in pops {
            pop.abort();
        }
        have_subscribed && is_woken && is_alone
    })
    .await;
}
