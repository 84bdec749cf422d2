//! A change to one consumer group causes no work for the other groups on other brokers.
//!
//! A broker rightly renews everything when it may have missed a notification, so a test of this repeats its round until one
//! is undisturbed.

use reqwest::Method;
use serde_json::json;

use super::park;
use crate::harness::{Client, Database, PATIENCE, Pop, TestBroker, eventually, numbered};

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
    let renewed = async || {
        texts(&a.db, "SELECT group_name FROM queen.queue_subscriptions WHERE seen_at > now() - interval '1 hour'").await
    };
    let pops = ["g", "h", "i", "j"].map(|name| park(&b, Pop::partition(name, "p").group(name)));
    eventually(PATIENCE, async || renewed().await.len() == pops.len()).await;
    eventually(PATIENCE, async || {
        // A pop that is woken renews a subscription of this age.
        let age = "UPDATE queen.queue_subscriptions SET seen_at = now() - interval '2 hours'
            WHERE group_name IN (SELECT group_name FROM queen.queue_subscriptions FOR UPDATE SKIP LOCKED)";
        a.db.execute(age).await;
        delete_group(&a, "g").await;
        eventually(PATIENCE, async || renewed().await.iter().any(|group| group == "g")).await;
        renewed().await == ["g"]
    })
    .await;
    for pop in pops {
        pop.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_whose_deletion_failed_still_receives_the_first_message_of_a_new_queue() {
    let broker = TestBroker::start().await;
    let pop = Pop::partition("later", "p").group("g").set("subscriptionMode", "new");
    assert!(broker.pop(&pop).await.is_empty());
    let refuse =
        "CREATE FUNCTION queen.refuse_deletion() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'refused'; END $$;
        CREATE TRIGGER refuse BEFORE DELETE ON queen.label_subscriptions EXECUTE FUNCTION queen.refuse_deletion()";
    broker.db.execute(refuse).await;
    broker.try_send(Method::DELETE, "/api/v1/consumer-groups/g", None).await.unwrap().expect(500);
    broker.db.execute("DROP FUNCTION queen.refuse_deletion CASCADE").await;
    broker.push_ids("later", "p", ["first"]).await;
    assert!(!broker.pop(&pop).await.is_empty());
}
