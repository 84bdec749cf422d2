//! Crashes, outages and races between brokers.

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::client::{ARN, Protocol, Sqs, bodies, code, text};
use crate::harness::{BrokerProcess, PATIENCE, Road, TestBroker, eventually, numbered};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmed_sends_and_deletes_survive_killing_the_broker_and_the_database() {
    let mut process = BrokerProcess::start().await;
    let sqs = Sqs::new(process.address, Protocol::Json);
    sqs.create("later", json!({ "DelaySeconds": "900" })).await.unwrap();
    sqs.send("later", "m").await.unwrap();
    for queue in ["q", "q.fifo"] {
        sqs.create(queue, json!({})).await.unwrap();
        sqs.send(queue, "a1").await.unwrap();
        let received = sqs.receive(queue, json!({})).await.unwrap();
        sqs.send(queue, "a2").await.unwrap();
        sqs.delete(queue, text(&received[0]["ReceiptHandle"])).await.unwrap();
    }
    process.kill_postgres();
    process.kill();
    process.restart().await;

    let sqs = Sqs::new(process.address, Protocol::Json);
    assert_eq!(sqs.counts("later").await, Ok([0, 0, 1]));
    sqs.send("q.fifo", "a1").await.unwrap();
    for queue in ["q", "q.fifo"] {
        assert_eq!(sqs.counts(queue).await, Ok([1, 0, 0]));
        assert_eq!(bodies(&sqs.receive(queue, json!({})).await.unwrap()), ["a2"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sends_are_refused_and_not_spooled_while_the_database_is_unavailable() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    let [sqs, query] = [Protocol::Json, Protocol::Query].map(|protocol| Sqs::new(broker.address, protocol));
    sqs.create("q", json!({})).await.unwrap();
    sqs.send("q", "before").await.unwrap();
    proxy.go_down();
    let calls = [(&sqs, "SendMessage"), (&query, "SendMessage"), (&sqs, "ReceiveMessage"), (&sqs, "ListQueues")];
    let outcomes = join_all(calls.map(|(sqs, action)| sqs.on("q", action, json!({ "MessageBody": "during" })))).await;
    assert_eq!(outcomes.into_iter().map(code).collect::<Vec<_>>(), ["ServiceUnavailable"; 4]);
    assert_eq!(broker.get("/api/v1/status/buffers").await.json()["pending"], 0);
    proxy.come_back();
    eventually(3 * PATIENCE, async || sqs.counts("q").await == Ok([1, 0, 0])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_on_two_brokers_take_effect_once_each() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    let pair = [broker.address, other.address].map(|address| Sqs::new(address, Protocol::Json));
    let names = numbered("n", 0..8);
    let callers = || pair.iter().cycle().zip(&names);
    for queue in ["q", "q.fifo"] {
        let created = join_all(callers().map(|(sqs, _)| sqs.create(queue, json!({})))).await;
        assert!(created.iter().all(Result::is_ok), "{created:?}");
    }

    let message =
        |group: &str| json!({ "MessageBody": "m", "MessageGroupId": group, "MessageDeduplicationId": "same" });
    let sent = join_all(callers().map(|(sqs, group)| sqs.on("q.fifo", "SendMessage", message(group)))).await;
    assert!(sent.iter().all(|outcome| outcome.is_ok() && *outcome == sent[0]), "{sent:?}");
    assert_eq!(pair[0].counts("q.fifo").await, Ok([1, 0, 0]));

    join_all(callers().map(|(sqs, name)| sqs.send("q", name))).await;
    let received = join_all(callers().map(|(sqs, _)| sqs.receive("q", json!({ "MaxNumberOfMessages": 1 })))).await;
    let received: Vec<_> = received.into_iter().flat_map(Result::unwrap).collect();
    let mut received = bodies(&received);
    received.sort_unstable();
    assert_eq!(received, names);

    join_all(callers().map(|(sqs, name)| sqs.on("q", "TagQueue", json!({ "Tags": { name: "" } })))).await;
    let tags = pair[0].on("q", "ListQueueTags", json!({})).await.unwrap();
    assert_eq!(tags["Tags"].as_object().unwrap().len(), names.len());

    let purged = join_all(callers().map(|(sqs, _)| sqs.on("q", "PurgeQueue", json!({})))).await;
    assert_eq!(purged.iter().filter(|outcome| outcome.is_ok()).count(), 1, "{purged:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_message_fails_only_its_own_entry() {
    let broker = TestBroker::start().await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    sqs.create("q", json!({})).await.unwrap();
    let mut entries = Vec::new();
    for body in ["locked", "free"] {
        sqs.send("q", body).await.unwrap();
        let received = sqs.receive("q", json!({})).await.unwrap();
        entries.push(json!({ "Id": body, "ReceiptHandle": received[0]["ReceiptHandle"] }));
    }
    let mut lock = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.deliveries WHERE log_offset = 0 FOR UPDATE").execute(&mut *lock).await.unwrap();
    let response = sqs.on("q", "DeleteMessageBatch", json!({ "Entries": entries })).await.unwrap();
    lock.rollback().await.unwrap();
    assert_eq!(response["Successful"], json!([{ "Id": "free" }]));
    assert_eq!(response["Failed"][0]["Code"], "ServiceUnavailable");
    assert_eq!(response["Failed"][0]["SenderFault"], false);
}

/// Starts a task that moves the messages of the queue `dead` to `source`, and returns once it has tried a step.
async fn start_move(broker: &TestBroker, sqs: &Sqs, [dead, source]: [&str; 2]) {
    let [dead, destination] = [dead, source].map(|queue| format!("{ARN}:{queue}"));
    let policy = json!({ "deadLetterTargetArn": dead, "maxReceiveCount": 1 }).to_string();
    sqs.on(source, "SetQueueAttributes", json!({ "Attributes": { "RedrivePolicy": policy } })).await.unwrap();
    sqs.call("StartMessageMoveTask", json!({ "SourceArn": dead, "DestinationArn": destination })).await.unwrap();
    let sql = "SELECT holder IS NULL AND coalesce(due_at > created_at + interval '0.5 s', true) FROM queen.move_tasks";
    eventually(3 * PATIENCE, async || sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap()).await;
}

async fn move_status(sqs: &Sqs, dead: &str) -> Value {
    let tasks = sqs.call("ListMessageMoveTasks", json!({ "SourceArn": format!("{ARN}:{dead}") })).await.unwrap();
    tasks["Results"][0]["Status"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_task_waits_for_a_blocked_group() {
    let broker = TestBroker::start().await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    let queues @ [dead, source] = ["dead.fifo", "source.fifo"];
    for queue in queues {
        sqs.create(queue, json!({})).await.unwrap();
    }
    for body in ["a1", "a2", "a3"] {
        sqs.send(dead, body).await.unwrap();
    }
    let first = sqs.receive(dead, json!({ "MaxNumberOfMessages": 1 })).await.unwrap();
    start_move(&broker, &sqs, queues).await;
    assert_eq!(move_status(&sqs, dead).await, "RUNNING");
    sqs.delete(dead, text(&first[0]["ReceiptHandle"])).await.unwrap();
    eventually(3 * PATIENCE, async || move_status(&sqs, dead).await == "COMPLETED").await;
    assert_eq!(bodies(&sqs.receive(source, json!({})).await.unwrap()), ["a2", "a3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_task_waits_for_a_full_destination() {
    let broker = TestBroker::start().await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    let queues @ [dead, source] = ["dead", "source"];
    for queue in queues {
        sqs.create(queue, json!({})).await.unwrap();
        sqs.send(queue, "m").await.unwrap();
    }
    let limit = async |bytes: u32| {
        let configure = json!({ "queue": source, "mode": "merge", "options": { "maxStoredBytes": bytes } });
        broker.post_json("/api/v1/configure", &configure).await.expect(200);
    };
    limit(1).await;
    eventually(3 * PATIENCE, async || code(sqs.send(source, "m").await) == "RequestThrottled").await;
    start_move(&broker, &sqs, queues).await;
    assert_eq!(move_status(&sqs, dead).await, "RUNNING");
    limit(0).await;
    eventually(3 * PATIENCE, async || move_status(&sqs, dead).await == "COMPLETED").await;
    assert_eq!(sqs.counts(dead).await, Ok([0, 0, 0]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_callers_share_the_first_count_of_a_large_queue() {
    let broker = TestBroker::start().await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    sqs.create("q.fifo", json!({})).await.unwrap();
    for groups in numbered("g", 0..5001).chunks(500) {
        broker
            .push(groups.iter().map(|group| json!({ "queue": "q.fifo", "partition": group, "payload": 1 })).collect())
            .await;
    }
    for counts in join_all([(); 8].map(|()| sqs.counts("q.fifo"))).await {
        assert_eq!(counts, Ok([5001, 0, 0]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_message_does_not_re_create_its_queue() {
    let broker = TestBroker::start().await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    sqs.create("q", json!({ "DelaySeconds": "900" })).await.unwrap();
    sqs.send("q", "m").await.unwrap();
    // A send that races with the deletion of its queue leaves such a timer.
    broker.db.execute("UPDATE queen.timers SET queue = 'deleted', fire_at = now(), deliver_at = now()").await;
    let is_gone = "SELECT NOT EXISTS (SELECT FROM queen.timers)";
    eventually(3 * PATIENCE, async || sqlx::query_scalar(is_gone).fetch_one(&broker.db.pool).await.unwrap()).await;
    broker.get("/api/v1/resources/queues/deleted").await.expect(404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_receive_outlasts_an_outage_that_ends_native_pops() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    sqs.create("q", json!({})).await.unwrap();
    let native = async {
        broker.get("/api/v1/pop/queue/native?wait=true&timeout=600000&details=true").await.expect(503);
        proxy.come_back();
        let send = async || sqs.send("q", "after").await.is_ok();
        eventually(3 * PATIENCE, send).await;
    };
    let (received, (), ()) =
        tokio::join!(sqs.on("q", "ReceiveMessage", json!({ "WaitTimeSeconds": 20 })), native, async {
            broker.wait_until_idle_with(2).await;
            proxy.go_down();
        });
    assert_eq!(received.unwrap()["Messages"][0]["Body"], "after");
}

/// The redelivered message and the new ones are separate ranges, which share a segment that is too large for the first read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fifo_group_stays_in_order_when_a_restarted_broker_reads_large_messages() {
    let broker = TestBroker::start().await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    sqs.create("q.fifo", json!({})).await.unwrap();
    let entry = |id: &&str| {
        let filler: String = (0..4_000).map(|_| format!("{:016x}", rand::random::<u64>())).collect();
        json!({ "Id": id, "MessageBody": format!("{id}{filler}"), "MessageGroupId": "g", "MessageDeduplicationId": id })
    };
    for ids in [&["m0", "m1"][..], &["m2"]] {
        let entries: Vec<Value> = ids.iter().map(entry).collect();
        sqs.on("q.fifo", "SendMessageBatch", json!({ "Entries": entries })).await.unwrap();
    }
    sqs.receive("q.fifo", json!({ "MaxNumberOfMessages": 1, "VisibilityTimeout": 0 })).await.unwrap();

    let broker = broker.restart().await;
    let received = Sqs::new(broker.address, Protocol::Json).receive("q.fifo", json!({})).await.unwrap();
    assert_eq!(bodies(&received).iter().map(|body| &body[..2]).collect::<Vec<_>>(), ["m0", "m1", "m2"]);
}
