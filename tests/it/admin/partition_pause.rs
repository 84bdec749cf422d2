//! The pause of one consumer group in one partition.

use serde_json::{Value, json};

use crate::harness::{Client, PATIENCE, Pop, Reply, Road, TestBroker, eventually};
use crate::sqs::client::{Protocol, Sqs, bodies};

const HOUR_MS: i64 = 3_600_000;

pub async fn switch(client: &Client, (group, queue, partition): (&str, &str, &str), act: &str, body: Value) -> Reply {
    client
        .post_json(&format!("/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/{act}"), &body)
        .await
}

async fn pause(client: &Client, queue: &str, body: Value) -> Value {
    switch(client, ("g", queue, "ann"), "pause", body).await.expect(200).json()
}

async fn resume(client: &Client, queue: &str) {
    assert_eq!(switch(client, ("g", queue, "ann"), "resume", json!({})).await.expect(200).json()["paused"], false);
}

fn any(queue: &str) -> Pop {
    Pop::queue(queue).group("g").all().lease(600)
}

fn waiting(pop: Pop) -> Pop {
    pop.wait_ms(2 * PATIENCE.as_millis() as i64)
}

/// Creates a queue whose group `g` has completed one message of the partition `ann`.
async fn prepare(client: &Client, queue: &str, options: Value) {
    client.configure(queue, options).await;
    client.push_ids(queue, "ann", ["done"]).await;
    assert!(client.ack("g", client.pop(&waiting(any(queue))).await.items("completed")).await[0].success);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_kind_of_pop_gets_a_paused_partition_and_everything_else_continues() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    let kinds = [
        json!({}),
        json!({ "maxDeliveries": 5 }),
        json!({ "ordered": false }),
        json!({ "ordered": false, "maxConcurrencyPerPartition": 3 }),
    ];
    for (nth, mut options) in kinds.into_iter().enumerate() {
        let queue = format!("q{nth}");
        options["namespace"] = queue.clone().into();
        prepare(&broker, &queue, options).await;
        broker.push_ids(&queue, "ann", ["running"]).await;
        let running = broker.pop(&waiting(any(&queue))).await;
        assert_eq!(pause(&other, &queue, json!({})).await["pausedUntil"], Value::Null);
        assert_eq!(broker.extend(&running.lease_id, 900).await["renewed"], 1);
        assert!(broker.ack("g", running.items("completed")).await[0].success);
        broker.push_ids(&queue, "ann", ["held"]).await;
        let named = Pop::partition(&queue, "ann").group("g");
        let by_label = Pop::discover().set("namespace", &queue).group("g").all();
        for pop in [any(&queue), any(&queue).auto_ack(), named, by_label] {
            assert!(broker.pop(&pop).await.is_empty() && other.pop(&pop).await.is_empty(), "{}", pop.target());
        }
        assert_eq!(broker.pop(&waiting(Pop::queue(&queue).group("other").all())).await.messages.len(), 3);
        broker.push_ids(&queue, "bob", ["healthy"]).await;
        assert_eq!(broker.pop(&waiting(any(&queue))).await.ids(), ["healthy"]);

        resume(&broker, &queue).await;
        let held = other.pop(&waiting(any(&queue))).await;
        assert_eq!((held.ids(), held.messages[0].delivery_attempt), (vec!["held"], 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_does_not_hand_a_paused_partition_to_a_waiting_pop() {
    let broker = TestBroker::start().await;
    prepare(&broker, "q", json!({})).await;
    pause(&broker, "q", json!({})).await;
    let pushes = async {
        for partition in ["ann", "bob"] {
            broker.wait_until_settled_with(1).await;
            broker.push_ids("q", partition, [partition]).await;
        }
    };
    let pop = waiting(any("q"));
    assert_eq!(tokio::join!(broker.pop(&pop), pushes).0.ids(), ["bob"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timed_pause_ends_by_itself_and_never_shortens_another() {
    let broker = TestBroker::start().await;
    for (queue, is_ordered) in [("ordered", true), ("jobs", false)] {
        prepare(&broker, queue, json!({ "ordered": is_ordered })).await;
        let end = pause(&broker, queue, json!({ "delayMs": HOUR_MS })).await["pausedUntil"].take();
        assert!(end.is_string());
        assert_eq!(pause(&broker, queue, json!({ "delayMs": 1 })).await["pausedUntil"], end);
        pause(&broker, queue, json!({})).await;
        let kept = pause(&broker, queue, json!({ "delayMs": 1 })).await;
        assert_eq!((&kept["paused"], &kept["pausedUntil"]), (&json!(true), &Value::Null));
        resume(&broker, queue).await;

        let end = pause(&broker, queue, json!({ "delayMs": 700 })).await["pausedUntil"].take();
        broker.push_ids(queue, "ann", ["later"]).await;
        assert_eq!(broker.pop(&waiting(any(queue))).await.ids(), ["later"]);
        assert!(chrono::Utc::now() >= chrono::DateTime::parse_from_rfc3339(end.as_str().unwrap()).unwrap());
    }
    // Only the pauses without an end, and the resumes, are an operator's.
    let trail = broker.get("/api/v1/audit").await.expect(200).text;
    assert_eq!(["/ann/pause", "/ann/resume"].map(|path| trail.matches(path).count()), [2, 2], "{trail}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_of_an_unread_partition_survives_a_seek_a_purge_and_a_restart() {
    let broker = TestBroker::start().await;
    prepare(&broker, "q", json!({ "ordered": false })).await;
    broker.push_ids("q", "eve", ["erased"]).await;
    switch(&broker, ("g", "q", "eve"), "pause", json!({})).await.expect(200);
    broker.post_json("/api/v1/consumer-groups/g/queues/q/seek", &json!({ "offset": 1 })).await.expect(200);
    crate::erasure::delete(&broker, "q/partitions/eve").await.expect(200);
    broker.push_ids("q", "eve", ["held"]).await;
    let broker = broker.restart().await;
    assert!(broker.pop(&any("q")).await.is_empty());
    switch(&broker, ("g", "q", "eve"), "resume", json!({})).await.expect(200);
    assert_eq!(broker.pop(&waiting(any("q"))).await.ids(), ["held"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_group_of_sqs_is_paused_for_the_default_group() {
    let broker = TestBroker::start().await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    for queue in ["plain", "ordered.fifo"] {
        sqs.create(queue, json!({})).await.unwrap();
        assert!(sqs.receive(queue, json!({})).await.unwrap().is_empty());
        sqs.send(queue, "held").await.unwrap();
        let sql =
            "SELECT p.name FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = $1";
        let partition: String = sqlx::query_scalar(sql).bind(queue).fetch_one(&broker.db.pool).await.unwrap();
        let names = ("__QUEUE_MODE__", queue, partition.as_str());
        switch(&broker, names, "pause", json!({})).await.expect(200);
        assert!(sqs.receive(queue, json!({})).await.unwrap().is_empty());
        let resumed = async {
            broker.wait_until_settled_with(1).await;
            switch(&broker, names, "resume", json!({})).await.expect(200);
        };
        let received = tokio::join!(sqs.receive(queue, json!({ "WaitTimeSeconds": 20 })), resumed).0;
        assert_eq!(bodies(&received.unwrap()), ["held"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_is_unclear_changes_nothing() {
    let broker = TestBroker::start().await;
    prepare(&broker, "q", json!({})).await;
    let ann = ("g", "q", "ann");
    for delay in [json!(null), json!(-1), json!("30s"), json!(1.5), json!(31 * 24 * HOUR_MS)] {
        switch(&broker, ann, "pause", json!({ "delayMs": delay })).await.expect_refusal(&["delayMs"]);
    }
    switch(&broker, ann, "pause", json!({ "delay": 5 })).await.expect_refusal(&["delayMs"]);
    for act in ["pause?delayMs=5", "pause?for=5m"] {
        switch(&broker, ann, act, json!({})).await.expect_refusal(&["body"]);
    }
    for act in ["pause", "resume"] {
        switch(&broker, ann, act, json!({ "dryRun": true })).await.expect_refusal(&["dryRun"]);
        for names in [("none", "q", "ann"), ("g", "none", "ann")] {
            switch(&broker, names, act, json!({})).await.expect(404);
        }
    }
    switch(&broker, ("g", "q", "none"), "resume", json!({})).await.expect(404);
    broker.push_ids("q", "ann", ["next"]).await;
    assert_eq!(broker.pop(&waiting(any("q"))).await.ids(), ["next"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_backlog_is_named_instead_of_lagging() {
    let broker = TestBroker::start().await;
    for (queue, is_ordered) in [("ordered", true), ("jobs", false)] {
        prepare(&broker, queue, json!({ "ordered": is_ordered })).await;
        pause(&broker, queue, json!({})).await;
        broker.push_ids(queue, "ann", ["held"]).await;
        broker.db.age_queue(queue, 600).await;
        assert_eq!(crate::statistics::problems_of(&broker, queue).await, "group_paused warning");
        let doctor = broker.get("/api/v1/system/doctor").await.text;
        assert!(doctor.contains(&format!("regent group g --queue={queue} --partition=ann --resume")), "{doctor}");
        let job = broker.get(&format!("/api/v1/resources/queues/{queue}/partitions/ann/messages/held")).await.json();
        assert_eq!(job["groups"][0]["waitsFor"], "paused");
        assert_eq!(broker.get("/api/v1/consumer-groups/g").await.json()[queue]["partitions"][0]["paused"], true);
        eventually(6 * PATIENCE, async || {
            let groups = broker.get("/api/v1/consumer-groups").await.json();
            groups.as_array().unwrap().iter().any(|group| group["queueName"] == queue && group["pausedPartitions"] == 1)
        })
        .await;

        broker.push_ids(queue, "bob", ["unserved"]).await;
        broker.db.age_queue(queue, 600).await;
        assert_eq!(
            crate::statistics::problems_of(&broker, queue).await,
            "group_lagging critical, group_paused warning"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_is_paused_before_its_first_message() {
    let broker = TestBroker::start().await;
    for (queue, is_ordered) in [("ordered", true), ("jobs", false)] {
        broker.configure(queue, json!({ "ordered": is_ordered })).await;
        broker.pop(&Pop::queue(queue).group("g")).await;
        let of_other_group = waiting(Pop::partition(queue, "ann").group("other").all());
        let (first, ()) = tokio::join!(broker.pop(&of_other_group), async {
            assert_eq!(pause(&broker, queue, json!({})).await["newPartition"], true);
            assert_eq!(pause(&broker, queue, json!({})).await.get("newPartition"), None);
            broker.push_ids(queue, "ann", ["held"]).await;
        });
        assert_eq!(first.ids(), ["held"]);
        broker.push_ids(queue, "bob", ["free"]).await;
        assert_eq!(broker.pop(&waiting(any(queue).partitions(9).batch(9))).await.ids(), ["free"]);
        resume(&broker, queue).await;
        assert_eq!(broker.pop(&waiting(any(queue))).await.ids(), ["held"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_without_messages_stays_as_long_as_its_pause() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    broker.pop(&any("q")).await;
    pause(&broker, "q", json!({})).await;
    for act in ["pause", "resume"] {
        switch(&broker, ("g", "q", "mistyped"), act, json!({})).await.expect(200);
    }
    eventually(PATIENCE, async || {
        broker.db.grow_old(None).await;
        broker.db.log_bounds("q", "mistyped").await.is_none()
    })
    .await;
    broker.push_ids("q", "ann", ["held"]).await;
    assert!(broker.pop(&Pop::partition("q", "ann").group("g")).await.is_empty());
}
