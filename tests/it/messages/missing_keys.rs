//! A broker with no encryption key, or with another one, leaves encrypted messages to the brokers that have theirs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::encryption::{key, keyed, merge};
use crate::harness::{Broker, Client, PATIENCE, Pop, Reply, TestBroker, eventually, eventually_some, http_builder};

/// An empty digit stands for no key.
const OTHER_KEYS: [&str; 2] = ["", "2"];

async fn stranger(owner: &TestBroker, digit: &str) -> Broker {
    owner.another_tuned(|config| config.security.encryption_key = key(digit)).await
}

async fn reports(broker: &Client, queue: &str) {
    let is_listed = |finding: &Value| {
        let problem = &finding["problem"];
        problem["kind"] == "key_missing"
            && problem["queue"] == queue
            && problem["remedy"].to_string().contains("REGENT_ENCRYPTION_KEY")
    };
    eventually(PATIENCE, async || {
        let report = broker.get("/api/v1/system/doctor").await.json();
        report["findings"].as_array().unwrap().iter().any(is_listed)
    })
    .await;
}

async fn sqs(client: &Client, action: &str, body: Value) -> Reply {
    let target = format!("AmazonSQS.{action}");
    let request = http_builder().build().unwrap().post(format!("http://{}/", client.address)).body(body.to_string());
    let request = request.header("x-amz-target", target).header("content-type", "application/x-amz-json-1.0");
    let response = request.send().await.unwrap();
    Reply {
        status: response.status().as_u16(),
        headers: response.headers().clone(),
        text: response.text().await.unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_pop_delivers_ciphertext_or_spends_an_attempt() {
    let owner = keyed("1").await;
    for (nth, digit) in OTHER_KEYS.into_iter().enumerate() {
        let stranger = stranger(&owner, digit).await;
        for ordered in [true, false] {
            let queue = format!("q-{nth}-{ordered}");
            owner.configure(&queue, json!({ "ordered": ordered, "maxDeliveries": 1 })).await;
            owner.push_ids(&queue, "p", ["clear"]).await;
            merge(&owner, &queue, json!({ "encryptionEnabled": true })).await;
            owner.push_ids(&queue, "p", ["a", "b"]).await;
            let any = || Pop::queue(&queue).group("g").all().batch(9);
            let named = || Pop::partition(&queue, "p").group("g").all().batch(9);
            let readable = stranger.pop(&any().wait_ms(20_000)).await;
            assert_eq!(readable.ids(), ["clear"], "{queue}");
            stranger.ack("g", readable.items("completed")).await;
            for pop in [any(), any().auto_ack(), any().wait_ms(200), named(), named().auto_ack(), named().wait_ms(200)]
            {
                assert!(stranger.pop(&pop).await.is_empty(), "{}", pop.target());
            }
            for pop in [named(), any()] {
                let refused = stranger.pop_reply(&pop.set("details", true)).await.expect(503);
                assert!(refused.text.contains("REGENT_ENCRYPTION_KEY"), "{}", refused.text);
            }
            reports(&stranger, &queue).await;
            let reply = owner.pop_reply(&any().set("details", true).wait_ms(20_000)).await.expect(200).json();
            let first = &reply["messages"][0];
            assert_eq!((&first["data"]["id"], &first["attempt"]), (&json!("a"), &json!(1)), "{queue}: {reply}");
        }
        stranger.stop().await;
    }
    assert!(owner.db.dead_letters().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_queues_and_partitions_go_on_and_waiting_pops_do_not_spin() {
    let owner = keyed("1").await;
    let stranger = stranger(&owner, "").await;
    owner.configure("secret", json!({ "namespace": "shop", "priority": 9, "encryptionEnabled": true })).await;
    owner.configure("plain", json!({ "namespace": "shop" })).await;
    owner.push_ids("secret", "p", ["hidden"]).await;
    owner.push_ids("plain", "p", ["shown"]).await;
    let by_label = || Pop::discover().set("namespace", "shop").set("details", true).group("g").all();
    let popped = stranger.pop(&by_label().wait_ms(20_000)).await;
    assert_eq!(popped.ids(), ["shown"]);
    stranger.ack("g", popped.items("completed")).await;

    let statements =
        async || stranger.metric("regent_db_statement_seconds_count{statement=\"returning leases\"}").await;
    let (before, label_pop, queue_pop) =
        (statements().await, by_label().wait_ms(1_000), Pop::queue("secret").group("g").wait_ms(1_000));
    let (first, second, third) =
        tokio::join!(stranger.pop(&label_pop), stranger.pop(&queue_pop), stranger.pop(&queue_pop));
    assert!(first.is_empty() && second.is_empty() && third.is_empty());
    assert!(before > 0.0 && statements().await - before < 20.0);

    let recorded = "SELECT count(*) FROM queen.system_state WHERE key = 'encryption_key'";
    eventually(PATIENCE, async || sqlx::query_scalar::<_, i64>(recorded).fetch_one(&owner.db.pool).await.unwrap() == 1)
        .await;
    let refusing = self::stranger(&owner, "2").await;
    let push = json!({ "items": [{ "queue": "secret", "payload": 1 }, { "queue": "plain", "payload": 1 }] });
    let results = refusing.post_json("/api/v1/push", &push).await.json();
    assert_eq!([&results[0]["status"], &results[1]["status"]], ["failed", "queued"], "{results}");
    assert!(results[0]["error"].to_string().contains("REGENT_ENCRYPTION_KEY"), "{results}");
    reports(&refusing, "secret").await;

    // After the operator has replaced the key, a message with the other one holds up only its own partition.
    owner.db.execute("DELETE FROM queen.system_state WHERE key = 'encryption_key'").await;
    let wrong = self::stranger(&owner, "2").await;
    wrong.push_ids("secret", "stray", ["lost"]).await;
    owner.push_ids("secret", "later", ["next"]).await;
    let mut ids = Vec::new();
    eventually(PATIENCE, async || {
        let popped = owner.pop(&Pop::queue("secret").group("g").auto_ack().wait_ms(500)).await;
        ids.extend(popped.messages.into_iter().map(|message| message.transaction_id));
        ids.len() == 2
    })
    .await;
    ids.sort();
    assert_eq!(ids, ["hidden", "next"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receives_fetches_and_requests_for_encryption_are_refused() {
    let owner = keyed("1").await;
    let asked = json!({ "SqsManagedSseEnabled": "true" });
    sqs(&owner, "CreateQueue", json!({ "QueueName": "cards", "Attributes": asked })).await.expect(200);
    sqs(&owner, "SendMessage", json!({ "QueueUrl": "cards", "MessageBody": "4111" })).await.expect(200);
    owner.configure("log", json!({ "encryptionEnabled": true })).await;
    owner.push_ids("log", "p", ["a"]).await;
    let receive = json!({ "QueueUrl": "cards", "WaitTimeSeconds": 20, "AttributeNames": ["All"] });
    for digit in OTHER_KEYS {
        let stranger = stranger(&owner, digit).await;
        sqs(&stranger, "ReceiveMessage", receive.clone()).await.expect(503);
        let fetch = json!({ "entries": [{ "queue": "log", "partition": "p", "offset": 0 }] });
        stranger.post_json("/api/v1/fetch", &fetch).await.expect(503);
        let created = sqs(&stranger, "CreateQueue", json!({ "QueueName": "new", "Attributes": asked })).await;
        created.expect(if digit.is_empty() { 400 } else { 200 });
        stranger.stop().await;
    }
    let received = sqs(&owner, "ReceiveMessage", receive).await.expect(200).json();
    let message = &received["Messages"][0];
    assert_eq!((&message["Body"], &message["Attributes"]["ApproximateReceiveCount"]), (&json!("4111"), &json!("1")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_and_bulk_replays_wait_for_a_broker_with_the_key() {
    let keyless = TestBroker::start().await;
    let db = &keyless.db;
    keyless.push_ids("dead", "p", ["m"]).await;
    let popped = keyless.pop(&Pop::queue("dead").group("g").all()).await;
    keyless.ack("g", popped.items("dlq")).await;
    let timer = json!({ "op": "schedule", "queue": "q", "timerKey": "k", "txn": "t", "delayMs": 600_000, "payload": STANDARD.encode("7") });
    keyless.post_json("/api/v1/timers", &json!([timer])).await.expect(200);
    for queue in ["q", "dead"] {
        merge(&keyless, queue, json!({ "encryptionEnabled": true })).await;
    }
    db.execute("UPDATE queen.timers SET attempts = 4, fire_at = now()").await;
    let job = keyless.post_json("/api/v1/dlq/replay", &json!({ "queue": "dead" })).await.json();
    for queue in ["q", "dead"] {
        reports(&keyless, queue).await;
    }
    assert_eq!(keyless.get("/api/v1/timers/q/k").await.json()["attempts"], 4);

    let owner = stranger(&keyless, "1").await;
    assert_eq!(owner.pop(&Pop::queue("q").all().wait_ms(30_000)).await.messages[0].data, 7);
    let db = keyless.stop_keeping_the_database().await;
    db.execute("UPDATE queen.letter_jobs SET due_at = now() WHERE ended_at IS NULL").await;
    let path = format!("/api/v1/dlq/jobs/{}", job["id"].as_str().unwrap());
    let ended = async || Some(owner.get(&path).await.json()).filter(|job| job["state"] == "done");
    let job = eventually_some(PATIENCE, ended).await;
    assert_eq!((&job["done"], &job["failed"]), (&json!(1), &json!(0)), "{job}");
    owner.stop().await;
}
