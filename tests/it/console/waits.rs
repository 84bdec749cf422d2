//! How the console explains jobs that wait as designed, and edits the options that make them wait.

use serde_json::json;

use super::{page, post, words};
use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually};

async fn shows(client: &Client, address: &str, pieces: &[&str]) {
    eventually(6 * PATIENCE, async || {
        let text = words(&page(client, address).await.expect(200).text);
        pieces.iter().all(|piece| text.contains(piece))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_say_why_a_job_waits() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "ordered": false, "namespace": "n", "maxConcurrencyPerPartition": 2 })).await;
    assert!(!page(&broker, "jobs").await.text.contains("<h2>Waiting for earlier jobs"));
    let pop = Pop::queue("q").group("g").all().batch(1).lease(3_600);
    let take = Pop::queue("q").group("g").all().batch(1).lease(3_600).wait_ms(20_000);
    broker.push_ids("q", "p", ["first"]).await;
    broker.pop(&take).await;
    let headers = json!({ "queen-wait": "earlier" });
    let item = json!({ "queue": "q", "partition": "p", "transactionId": "report", "payload": 1, "headers": headers });
    broker.push(json!([item])).await;
    broker.push_ids("q", "p", ["second", "behind"]).await;
    assert_eq!(broker.pop(&take).await.ids(), ["second"]);
    assert!(broker.pop(&pop).await.is_empty());

    let notes = ["holds back messages in 1 partition", "Earlier jobs hold back 1 waiting job", "At its limit"];
    shows(&broker, "queue?name=q", &notes).await;
    shows(&broker, "group?queue=q&name=g", &[&notes[..], &["Concurrency per partition 2", "report"]].concat()).await;
    shows(&broker, "jobs", &["report", "waits for earlier jobs of its partition"]).await;
    assert!(!page(&broker, "jobs?state=waiting").await.text.contains("Retry now"));
    let message = |id: &str| format!("message?queue=q&partition=p&id={id}");
    shows(&broker, &message("report"), &["has not received this message yet", "waits for earlier jobs"]).await;
    shows(&broker, &message("behind"), &["The message waits for its partition's limit"]).await;

    broker.configure("urgent", json!({ "ordered": false, "namespace": "n", "priority": 1 })).await;
    broker.push_ids("urgent", "p", ["a", "b"]).await;
    broker.pop(&Pop::discover().set("namespace", "n").group("g").all().batch(1).lease(3_600).wait_ms(20_000)).await;
    broker.push_ids("q", "other", ["bulk"]).await;
    shows(&broker, "group?queue=q&name=g", &["Messages wait for queue urgent, which has a higher priority"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_editor_takes_rates_and_negative_priorities_and_marks_a_conflict() {
    let broker = TestBroker::start().await;
    let fields = [("name", "q"), ("maxRatePerPartition", "30/min"), ("priority", "-2"), ("ordered", "off")];
    let html = post(&broker, "create-queue", &fields[..3]).await.expect(400).text;
    assert!(html.contains(r#"id="about-maxRatePerPartition"><p class="error">"#), "{html}");
    let text = words(&post(&broker, "create-queue", &fields).await.expect(200).text);
    assert!(text.contains("0.5/s") && text.contains("priority has no effect until"), "{text}");
    let options = broker.get("/api/v1/resources/queues/q").await.json()["options"].take();
    assert_eq!(json!([options["maxRatePerPartition"], options["priority"]]), json!([0.5, -2]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_is_paused_and_resumed_from_its_group() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "ann", ["done"]).await;
    let pop = Pop::queue("q").group("g").all().auto_ack();
    broker.pop(&pop).await;
    let switch = async |act: &str, partition: &str| {
        words(
            &post(&broker, "switch-partition", &[("queue", "q"), ("name", "g"), (act, partition)])
                .await
                .expect(200)
                .text,
        )
    };
    assert!(switch("resume", "amm").await.contains("no such partition"));
    assert!(switch("pause", "amm").await.contains("The partition is new"));
    switch("resume", "amm").await;
    assert!(switch("pause", "ann").await.contains("Partition ann is paused"));
    // The partition is listed although it has no backlog.
    shows(&broker, "group?queue=q&name=g", &["The group is paused in 1 partition", "ann Paused"]).await;
    broker.push_ids("q", "ann", ["held"]).await;
    assert!(broker.pop(&pop).await.is_empty());
    assert!(switch("resume", "ann").await.contains("Partition ann was resumed"));
    assert_eq!(broker.pop(&pop.wait_ms(20_000)).await.ids(), ["held"]);
}
