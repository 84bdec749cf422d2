//! The counts behind the list of problems. `tests/problems` follows each kind through all reports.

use serde_json::{Value, json};

use crate::harness::{Client, PATIENCE, Pop, Road, TestBroker, eventually, numbered, without_statistics};
use crate::sqs::client::{Protocol, Sqs};

/// What the doctor has found about the problems of one kind, sorted.
async fn found(client: &Client, kind: &str) -> Vec<String> {
    let report = client.get("/api/v1/system/doctor").await.expect(200).json();
    let findings = report["findings"].as_array().unwrap().iter().filter(|finding| finding["problem"]["kind"] == kind);
    let mut texts: Vec<String> = findings.map(|finding| finding["found"].as_str().unwrap().to_owned()).collect();
    texts.sort_unstable();
    texts
}

async fn cursor(client: &Client, queue: &str, group: &str) -> Value {
    client.get(&format!("/api/v1/consumer-groups/{group}")).await.json()[queue]["partitions"][0].take()
}

async fn number(broker: &TestBroker, sql: &'static str) -> i64 {
    sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap()
}

fn one(queue: &str) -> Pop {
    Pop::queue(queue).group("g").all().batch(1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_is_overdue_and_ready_only_once_its_retry_is_due() {
    let broker = TestBroker::start().await;
    for (queue, ordered) in [("jobs", false), ("log", true)] {
        broker.configure(queue, json!({ "ordered": ordered, "retryDelay": 3_600_000 })).await;
        broker.push_ids(queue, "p", ["fine", "failing"]).await;
        for status in ["completed", "failed"] {
            broker.ack("g", broker.pop(&one(queue)).await.items(status)).await;
        }
    }
    broker.db.age(10_800).await;
    let figures = async |queue: &str| {
        let depth = broker.get(&format!("/api/v1/resources/queues/{queue}/depth?group=g")).await.json();
        let hours = cursor(&broker, queue, "g").await["timeLagSeconds"].as_i64().unwrap() / 3_600;
        json!([depth["pending"], depth["ready"], depth["partitionsReady"], hours])
    };
    assert_eq!([figures("jobs").await, figures("log").await], [json!([1, 0, 0, 0]), json!([1, 1, 1, 3])]);
    assert_eq!(found(&broker, "group_lagging").await.len(), 1);
    broker.db.execute("UPDATE queen.deliveries SET due_at = now() - interval '1 hour'").await;
    broker.db.execute("UPDATE queen.log_consumers SET next_due = '-infinity' WHERE handed_out IS NOT NULL").await;
    assert_eq!(figures("jobs").await, json!([1, 1, 1, 1]));
    assert_eq!(found(&broker, "group_lagging").await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_messages_that_expire_are_reported_once_and_are_not_consumed() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    for (queue, ordered, messages) in [("done", false, 1), ("jobs", false, 5), ("log", true, 5)] {
        broker.configure(queue, json!({ "ordered": ordered, "retentionEnabled": true, "retentionSeconds": 600 })).await;
        broker.push_ids(queue, "p", numbered("m", 0..messages)).await;
        broker.ack("g", broker.pop(&one(queue)).await.items("completed")).await;
    }
    broker.ack("g", broker.pop(&one("jobs")).await.items("failed")).await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    sqs.create("sqs", json!({ "MessageRetentionPeriod": "600" })).await.unwrap();
    for body in ["a", "b", "c", "d"] {
        sqs.send("sqs", body).await.unwrap();
    }
    assert_eq!(sqs.receive("sqs", json!({ "MaxNumberOfMessages": 1 })).await.unwrap().len(), 1);
    // Retention does not notice this change, so the receive is first.
    broker.db.execute("UPDATE queen.log_segments SET created_at = created_at - interval '1 hour'").await;
    assert!(sqs.receive("sqs", json!({})).await.unwrap().is_empty());
    broker.db.age(3_600).await;
    eventually(PATIENCE, async || number(&broker, "SELECT count(*) FROM queen.log_segments").await == 0).await;
    assert!(broker.pop(&one("jobs")).await.is_empty());

    let lost =
        |queue| format!("queue {queue}: 4 messages expired before being consumed, because retentionSeconds is 600.");
    assert_eq!(found(&broker, "expired_unread").await, ["jobs", "log", "sqs"].map(lost));
    // Other tests of this process share the counter.
    assert!(broker.metric("regent_expired_unread_total").await >= 12.0);
    assert_eq!(cursor(&broker, "jobs", "g").await["totalConsumed"], 1);
    assert_eq!(cursor(&broker, "sqs", "__QUEUE_MODE__").await["totalConsumed"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_backlog_is_judged_by_its_census_and_not_counted_for_a_request() {
    let broker = TestBroker::tuned(Road::Fused, without_statistics).await;
    for queue in ["small", "large"] {
        broker.push_ids(queue, "p", ["m"]).await;
        broker.pop(&Pop::partition(queue, "missing").group("g").all()).await;
    }
    broker.db.age(600).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    let enlarge = "UPDATE queen.censuses SET cost = 10000000 FROM queen.queues WHERE id = queue_id AND name = 'large';
                   UPDATE queen.group_stats SET lag = 77";
    broker.db.execute(enlarge).await;
    let texts = found(&broker, "group_lagging").await;
    let has = |words: &str| texts.iter().any(|text| text.contains(words));
    assert!(texts.len() == 2 && has("with 77 pending messages") && has("with 1 pending message"), "{texts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_beside_a_paused_partition_is_not_blamed_on_missing_consumers() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "retryDelay": 3_600_000 })).await;
    for partition in ["failing", "paused"] {
        broker.push_ids("q", partition, numbered("m", 0..3)).await;
    }
    for status in ["completed", "failed"] {
        broker
            .ack("g", broker.pop(&Pop::partition("q", "failing").group("g").all().batch(1)).await.items(status))
            .await;
    }
    broker.post("/api/v1/consumer-groups/g/queues/q/partitions/paused/pause", "{}").await.expect(200);
    broker.db.age(600).await;
    let texts = found(&broker, "group_lagging").await;
    assert!(matches!(&texts[..], [text] if text.ends_with("A retry delay is holding back 1 partition.")), "{texts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_from_a_seek_lags_in_newer_partitions_and_then_reads_them() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "older", ["skipped"]).await;
    broker.post_json("/api/v1/consumer-groups/g/queues/q/seek", &json!({ "toEnd": true })).await.expect(200);
    broker.push_ids("q", "newer", ["a", "b"]).await;
    broker.db.age(600).await;
    let group = broker.get("/api/v1/consumer-groups").await.json()[0].take();
    assert!(group["totalLag"] == 2 && group["maxTimeLag"].as_i64() >= Some(600), "{group}");
    // The first pop still chooses conflation.
    assert_eq!(broker.pop(&Pop::queue("q").group("g").set("conflation", true).batch(10)).await.ids(), ["b"]);
}
