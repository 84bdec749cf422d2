//! The Jobs page.

use regex::Regex;
use serde_json::json;

use super::{page, post, words};
use crate::harness::{Client, Pop, TestBroker, numbered};

/// Gives the queue a job in each state, with the id `QUEUE-STATE`. Each has its own segment.
pub(super) async fn one_job_per_state(client: &Client, queue: &str, is_ordered: bool) {
    client.configure(queue, json!({ "ordered": is_ordered, "retryDelay": "10h", "leaseTime": 900 })).await;
    for (state, status) in [("dead", "dlq"), ("retrying", "failed"), ("running", ""), ("delayed", "")] {
        let partition = if is_ordered { state } else { "p" };
        let mut item = json!({ "queue": queue, "partition": partition, "transactionId": format!("{queue}-{state}") });
        item["payload"] = json!([format!("<to {state}>"), "x".repeat(50_000)]);
        if state == "delayed" {
            item["delayMs"] = json!(86_400_000);
        }
        client.post_json("/api/v1/push", &json!({ "items": [item] })).await.expect(201);
        if state != "delayed" {
            let popped = client.pop(&Pop::partition(queue, partition).group("g").all().wait_ms(20_000)).await;
            let mut nack = popped.messages[0].item(status);
            nack["error"] = json!(format!("<550 {state}>"));
            assert!(status.is_empty() || client.ack_one("g", nack).await.success);
        }
    }
}

fn captured(pattern: &str, html: &str) -> Vec<String> {
    Regex::new(pattern).unwrap().captures_iter(html).map(|found| found[1].replace("&amp;", "&")).collect()
}

/// The ids on a page, and on those that its links with this text lead to.
async fn listed(client: &Client, query: &str, link: &str) -> Vec<String> {
    let (mut ids, mut next) = (Vec::new(), Some(format!("jobs?{query}")));
    while let Some(address) = next {
        let html = page(client, &address).await.expect(200).text;
        ids.extend(captured("<b>([^<]*)</b></a>", &html));
        next = captured(&format!(r#"href="([^"]*)">{link}<"#), &html).pop();
    }
    ids
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_of_all_queues_are_shown_filtered_and_changed() {
    let broker = TestBroker::start().await;
    one_job_per_state(&broker, "a", true).await;
    one_job_per_state(&broker, "b", false).await;
    let html = page(&broker, "jobs").await.expect(200).text;
    assert!(html.len() < 50_000, "payloads are cut");
    for piece in
        ["&lt;to running", "&lt;to delayed", "&lt;to dead", "&lt;550 retrying", "&lt;550 dead", "running for", "Due in"]
    {
        assert_eq!(words(&html).matches(piece).count(), 2, "{piece}: {html}");
    }
    for (query, ids) in [
        ("queue=a", "a-running a-retrying a-delayed a-dead"),
        ("partition=p", "b-running b-retrying b-delayed b-dead"),
        ("state=retrying&group=g", "a-retrying b-retrying"),
        ("group=f", "a-delayed b-delayed"),
        ("text=a-running", "a-running"),
        ("text=b-delayed", "b-delayed"),
        ("text=b-dead", "b-dead"),
        ("queue=none", ""),
    ] {
        assert_eq!(listed(&broker, query, "Next page").await.join(" "), ids, "{query}");
    }
    broker.db.execute("DELETE FROM queen.log_txns").await;
    assert_eq!(listed(&broker, "text=b-retrying", "Next page").await, ["b-retrying"]);
    for query in ["state=done", "state=dead&from=7b", "text=%00"] {
        broker.get(&format!("/console/jobs?{query}")).await.expect(400);
    }

    let (view, letter) = (("view", "jobs?state=dead"), captured(r#"name="letter" value="([^"]*)""#, &html).remove(0));
    post(&broker, "change-job", &[view, ("letter", &letter)]).await.expect(200);
    let form = [view, ("queue", "b"), ("name", "g"), ("jobPartition", "p"), ("jobOffset", "2"), ("act", "dead-letter")];
    assert!(post(&broker, "change-job", &form).await.text.contains(r#"data-address="jobs?state=dead""#));
    assert_eq!(listed(&broker, "state=dead", "Next page").await, ["b-running", "a-dead"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_list_every_job_once_and_a_long_search_says_that_it_stopped() {
    let broker = TestBroker::start().await;
    let (mut all, ids) = (Vec::new(), |queue| numbered(queue, 100..160));
    for (queue, is_ordered) in [("a", true), ("b", false)] {
        broker.configure(queue, json!({ "ordered": is_ordered })).await;
        let delayed = ids(queue)
            .into_iter()
            .map(|id| json!({ "queue": queue, "transactionId": id, "payload": 1, "delayMs": 86_400_000 }));
        broker.post_json("/api/v1/push", &json!({ "items": delayed.collect::<Vec<_>>() })).await.expect(201);
        broker.push_ids(queue, "p", ids(queue)).await;
        broker.pop(&Pop::queue(queue).group("g").all().batch(60).lease(900).wait_ms(20_000)).await;
        all.extend(ids(queue));
    }
    assert_eq!(listed(&broker, "state=running", "Next page").await, all);
    assert_eq!(listed(&broker, "state=delayed", "Next page").await, all);
    post(&broker, "change-jobs", &[("queue", "a"), ("name", "g"), ("state", "running"), ("act", "dead-letter")]).await;
    assert!(listed(&broker, "state=dead", "Next page").await.into_iter().rev().eq(ids("a")));

    let idle = "SET LOCAL queen.locks_keys = on; INSERT INTO queen.log_partitions (queue_id, name)
        SELECT id, n FROM queen.queues, generate_series(1, 10100) n WHERE name = 'a'";
    sqlx::raw_sql(idle).execute(&broker.db.pool).await.unwrap();
    let search = "state=running&text=b159";
    assert!(page(&broker, &format!("jobs?{search}")).await.text.contains("stopped early"));
    for link in ["Continue searching", "Queues after a"] {
        assert_eq!(listed(&broker, search, link).await, ["b159"]);
    }
}
