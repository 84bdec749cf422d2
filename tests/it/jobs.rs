//! Last errors, the lists of running and retrying jobs, an operator's changes to them, and the lookup of a message.

mod ids;
mod last_deliveries;

use regent::config::EncryptionKey;
use serde_json::{Value, json};

use crate::erasure::delete;
use crate::harness::{Client, Message, PATIENCE, Pop, Reply, Road, TestBroker, eventually, numbered};
use crate::transfer::{export, import, run};

/// The name of each queue, and whether it is ordered.
const KINDS: [(&str, bool); 2] = [("ordered", true), ("unordered", false)];

async fn keyed(digit: &str) -> TestBroker {
    let key = EncryptionKey::parse(&digit.repeat(64)).unwrap();
    TestBroker::tuned(Road::Fused, |config| config.security.encryption_key = Some(key)).await
}

async fn with_queues(encrypts: bool) -> TestBroker {
    let broker = keyed("1").await;
    for (queue, is_ordered) in KINDS {
        let options =
            json!({ "ordered": is_ordered, "retryDelay": "10h", "retryLimit": 9, "encryptionEnabled": encrypts });
        broker.configure(queue, options).await;
    }
    broker
}

async fn take(client: &Client, queue: &str, partition: &str, batch: i64) -> Vec<Message> {
    client
        .pop(&Pop::partition(queue, partition).group("g").all().batch(batch).lease(900).wait_ms(20_000))
        .await
        .messages
}

fn nack(message: &Message, error: &str) -> Value {
    let mut item = message.item("failed");
    (item["error"], item["type"], item["consumerGroup"]) = (json!(error), json!("ack"), json!("g"));
    item
}

/// Pushes the message `m` and fails it. The partitions `sql` and `transaction` use those ways to acknowledge.
async fn fail(broker: &TestBroker, queue: &str, partition: &str, error: &str) {
    broker.push_ids(queue, partition, ["m"]).await;
    let message = take(broker, queue, partition, 1).await.remove(0);
    match partition {
        "sql" => {
            let ack = sqlx::query("SELECT queen.ack($1, 'm', 'failed', $2)").bind(&message.lease_id).bind(error);
            ack.execute(&broker.db.pool).await.unwrap();
            eventually(PATIENCE, async || state(broker, queue, partition, "m").await["lastError"].is_string()).await;
        }
        "transaction" => {
            broker
                .post_json("/api/v1/transaction", &json!({ "operations": [nack(&message, error)] }))
                .await
                .expect(200);
        }
        _ => assert!(broker.ack_one("g", nack(&message, error)).await.success),
    }
}

async fn state(client: &Client, queue: &str, partition: &str, id: &str) -> Value {
    let path = format!("/api/v1/resources/queues/{queue}/partitions/{partition}/messages/{id}");
    client.get(&path).await.expect(200).json()["groups"][0].take()
}

async fn list(client: &Client, queue: &str, query: &str) -> Value {
    client.get(&format!("/api/v1/consumer-groups/g/queues/{queue}/jobs?{query}")).await.expect(200).json()
}

async fn act(client: &Client, queue: &str, verb: &str, body: Value) -> Reply {
    client.post_json(&format!("/api/v1/consumer-groups/g/queues/{queue}/jobs/{verb}"), &body).await
}

/// Counts the stored errors that contain `text`.
async fn stored(broker: &TestBroker, text: &str) -> i64 {
    let sql = "SELECT count(*) FROM (SELECT last_error FROM queen.log_consumers UNION ALL SELECT last_error FROM queen.deliveries
        UNION ALL SELECT last_error FROM queen.staged_acks) e WHERE position($1 IN last_error) > 0";
    sqlx::query_scalar(sql).bind(text.as_bytes()).fetch_one(&broker.db.pool).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_nack_keeps_its_error_until_the_message_is_completed() {
    let (sent, kept) = (format!("secret\u{1}\"\n{}", "é".repeat(900)), format!("secret \"\n{}", "é".repeat(495)));
    for encrypts in [false, true] {
        let broker = with_queues(encrypts).await;
        for (queue, _) in KINDS {
            for way in ["http", "transaction", "sql"] {
                fail(&broker, queue, way, &sent).await;
                let job = list(&broker, queue, "").await["jobs"][0].take();
                assert_eq!(
                    json!([job["state"], job["attempts"], job["lastError"]]),
                    json!(["retrying", 1, kept]),
                    "{queue} {way}"
                );
                assert_eq!(stored(&broker, "secret").await, i64::from(!encrypts), "{queue} {way}");

                act(&broker, queue, "retry", json!({ "partition": way, "transactionId": "m" })).await.expect(200);
                let message = take(&broker, queue, way, 1).await.remove(0);
                let job = state(&broker, queue, way, "m").await;
                assert_eq!(json!([job["state"], job["attempts"], job["lastError"]]), json!(["running", 2, kept]));
                let mut item = nack(&message, "");
                item["status"] = json!("completed");
                match way {
                    "sql" => {
                        sqlx::query("SELECT queen.ack($1)")
                            .bind(&message.lease_id)
                            .execute(&broker.db.pool)
                            .await
                            .unwrap();
                    }
                    "http" => assert!(broker.ack_one("g", item).await.success),
                    _ => drop(broker.post_json("/api/v1/transaction", &json!({ "operations": [item] })).await),
                }
                assert_eq!(state(&broker, queue, way, "m").await["state"], "completed");
                assert_eq!(stored(&broker, "").await, 0, "{queue} {way}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasure_and_seeks_delete_errors() {
    let broker = with_queues(false).await;
    for (queue, _) in KINDS {
        for partition in ["erased", "removed", "leased", "sought"] {
            fail(&broker, queue, partition, "secret").await;
        }
        act(&broker, queue, "retry", json!({ "partition": "leased", "all": true })).await.expect(200);
        let leased = take(&broker, queue, "leased", 1).await.remove(0);
        for (path, left) in [("erased", 3), ("removed/messages/m", 2), ("leased/messages/m", 1)] {
            delete(&broker, &format!("{queue}/partitions/{path}")).await.expect(200);
            assert_eq!(stored(&broker, "").await, left, "{queue} {path}");
        }
        broker.ack_one("g", nack(&leased, "secret")).await;
        broker
            .post(&format!("/api/v1/consumer-groups/g/queues/{queue}/partitions/sought/seek"), "{}")
            .await
            .expect(200);
        assert_eq!(stored(&broker, "").await, 0, "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_are_exported_and_encrypted_again_with_another_key() {
    let (source, target) = (with_queues(true).await, keyed("2").await);
    for (queue, _) in KINDS {
        fail(&source, queue, "p", "secret").await;
    }
    assert!(!export(&source, &[]).await.contains("secret"));
    import(&target, &[], &export(&source, &["--decrypt"]).await).await;
    for (queue, _) in KINDS {
        assert_eq!(state(&target, queue, "p", "m").await["lastError"], "secret");
    }
    assert_eq!(stored(&target, "secret").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acting_on_all_jobs_leaves_out_the_rest_of_a_failed_batch() {
    let broker = with_queues(false).await;
    for (queue, _) in KINDS {
        for partition in ["a", "b"] {
            broker.push_ids(queue, partition, numbered("m", 0..60)).await;
        }
        let (failed, running) = (take(&broker, queue, "a", 60).await, take(&broker, queue, "b", 60).await);
        broker.ack_one("g", nack(&failed[0], "502")).await;
        let first = list(&broker, queue, "limit=40").await;
        let second = list(&broker, queue, &format!("from={}", first["next"].as_str().unwrap())).await;
        assert_eq!(
            json!([first["total"], second["total"], second["jobs"][0]["transactionId"]]),
            json!([61, 21, "m39"])
        );

        for (is_dry, after) in [(true, "retrying"), (false, "dead_letter")] {
            assert_eq!(
                act(&broker, queue, "dead-letter", json!({ "all": true, "dryRun": is_dry })).await.json()["jobs"],
                1
            );
            let job = state(&broker, queue, "a", "m0").await;
            assert_eq!(json!([job["state"], job["failures"], job["lastError"]]), json!([after, 1, "502"]));
        }
        assert_eq!(take(&broker, queue, "a", 1).await[0].transaction_id, "m1");
        assert_eq!(
            act(&broker, queue, "dead-letter", json!({ "all": true, "state": "running" })).await.json()["jobs"],
            61
        );
        assert!(!broker.ack_one("g", running[59].item("completed")).await.success);
        assert_eq!(state(&broker, queue, "a", "m2").await["state"], "pending");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_could_lose_or_repeat_work_is_refused() {
    let broker = with_queues(false).await;
    let second = || json!({ "transactionId": "m1" });
    for (queue, is_ordered) in KINDS {
        broker.push_ids(queue, "Default", numbered("m", 0..3)).await;
        let lease = take(&broker, queue, "Default", 2).await.remove(0).lease_id;
        for body in [json!({}), json!({ "all": true, "offset": 1 }), json!({ "all": true, "dryrun": true })] {
            act(&broker, queue, "dead-letter", body).await.expect(400);
        }
        act(&broker, queue, "dead-letter", json!({ "transactionId": "m2" })).await.expect(409);
        act(&broker, queue, "dead-letter", json!({ "transactionId": "m3" })).await.expect(404);
        if is_ordered {
            assert!(act(&broker, queue, "dead-letter", second()).await.expect(409).text.contains("earlier messages"));
        }
        let mut tx = broker.db.pool.begin().await.unwrap();
        sqlx::query("SELECT queen.ack($1, 'm1')").bind(&lease).execute(&mut *tx).await.unwrap();
        assert!(act(&broker, queue, "retry", second()).await.expect(409).text.contains("another transaction"));
        tx.rollback().await.unwrap();
        act(&broker, queue, "retry", second()).await.expect(200);
        assert!(sqlx::query("SELECT queen.ack($1)").bind(&lease).execute(&broker.db.pool).await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_and_the_command_line_show_and_change_jobs() {
    let broker = with_queues(false).await;
    for partition in ["a", "b"] {
        fail(&broker, "unordered", partition, "502 <b>").await;
    }
    for page in ["group?queue=unordered&name=g", "message?queue=unordered&partition=a&id=m"] {
        eventually(PATIENCE, async || broker.get(&format!("/console/{page}")).await.text.contains("502 &lt;b&gt;"))
            .await;
    }
    assert!(broker.get("/console/message?queue=unordered&partition=a&id=m").await.text.contains("next attempt in "));
    assert!(run(&broker, 0, &["group", "g"], b"").await.0.contains("502 <b>"));
    assert!(run(&broker, 0, &["message", "unordered", "m", "-p", "a"], b"").await.0.contains("502 <b>"));

    broker
        .post("/console/change-jobs", "queue=unordered&name=g&jobPartition=a&jobOffset=0&act=retry")
        .await
        .expect(200);
    assert_eq!(take(&broker, "unordered", "a", 1).await.len(), 1);
    run(&broker, 2, &["group", "g", "--dead-letter", "--all"], b"").await;
    run(&broker, 0, &["group", "g", "--dead-letter", "--all", "--yes"], b"").await;
    assert_eq!(state(&broker, "unordered", "a", "m").await["state"], "running");
    assert_eq!(state(&broker, "unordered", "b", "m").await["state"], "dead_letter");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_on_one_unordered_job_leaves_its_neighbours_with_their_worker() {
    let broker = with_queues(false).await;
    for verb in ["retry", "dead-letter"] {
        broker.push_ids("unordered", verb, numbered("m", 0..3)).await;
        let held = take(&broker, "unordered", verb, 3).await;
        act(&broker, "unordered", verb, json!({ "partition": verb, "transactionId": "m1" })).await.expect(200);
        assert_eq!(list(&broker, "unordered", "state=running").await["total"], 2);

        let whole = sqlx::query("SELECT queen.ack($1)").bind(&held[0].lease_id).execute(&broker.db.pool).await;
        assert!(whole.unwrap_err().to_string().contains("invalid or expired lease"));
        let mut taken = nack(&held[1], "");
        taken["status"] = json!("completed");
        let reply = broker.post_json("/api/v1/transaction", &json!({ "operations": [taken] })).await;
        assert_eq!(reply.json()["success"], false);

        let results = broker.ack("g", held.iter().map(|message| message.item("completed")).collect()).await;
        assert!(results[0].success && results[2].success, "{results:?}");
        assert_ne!(state(&broker, "unordered", verb, "m1").await["state"], "completed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_lettering_all_releases_no_job_that_it_has_yet_to_reach() {
    let broker = with_queues(false).await;
    let all = || json!({ "all": true, "state": "running" });
    for (queue, _) in KINDS {
        broker.push_ids(queue, "p", numbered("m", 0..61)).await;
        take(&broker, queue, "p", 60).await;
        // Interrupts the action after its first transaction.
        broker.db.execute("ALTER TABLE queen.dead_letters ADD CONSTRAINT stop CHECK (log_offset < 50) NOT VALID").await;
        assert_ne!(act(&broker, queue, "dead-letter", all()).await.status, 200);
        assert_eq!(list(&broker, queue, "state=running").await["total"], 10, "{queue}");
        broker.db.execute("ALTER TABLE queen.dead_letters DROP CONSTRAINT stop").await;
        assert_eq!(act(&broker, queue, "dead-letter", all()).await.json()["jobs"], 10);
        assert_eq!(take(&broker, queue, "p", 60).await[0].transaction_id, "m60");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_does_not_outlive_its_expired_message() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    for (queue, is_ordered) in KINDS {
        let options =
            json!({ "ordered": is_ordered, "retryDelay": "10h", "retentionEnabled": true, "retentionSeconds": 600 });
        broker.configure(queue, options).await;
        fail(&broker, queue, "p", "secret").await;
        assert_eq!(stored(&broker, "secret").await, 1);
        broker.db.age_queue(queue, 700).await;
        eventually(3 * PATIENCE, async || stored(&broker, "secret").await == 0).await;
    }
    // The retention of earlier releases has left these behind.
    broker.db.execute("UPDATE queen.log_consumers SET last_error = queen.pack_error(0, false, 'secret')").await;
    broker.db.execute("UPDATE queen.deliveries SET last_error = queen.pack_error(0, false, 'secret')").await;
    for (queue, _) in KINDS {
        delete(&broker, &format!("{queue}/partitions/p/messages/m")).await;
    }
    assert_eq!(stored(&broker, "secret").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lookup_of_a_message_follows_its_replays_and_finds_a_delayed_one() {
    let broker = with_queues(false).await;
    for (queue, _) in KINDS {
        let expect = async |wanted: &str| assert_eq!(state(&broker, queue, "p", "m").await["state"], wanted, "{queue}");
        broker.push_ids(queue, "p", ["m"]).await;
        let mut held = take(&broker, queue, "p", 1).await.remove(0);
        for is_for_one in [false, true] {
            broker.ack_one("g", held.item("dlq")).await;
            expect("dead_letter").await;
            let path = format!("/api/v1/messages/{}/{}/retry", held.partition_id, held.transaction_id);
            broker.post_json(&path, &json!({ "onlyFailedGroup": is_for_one })).await.expect(200);
            expect("pending").await;
            held = take(&broker, queue, "p", 1).await.remove(0);
            let said = run(&broker, 0, &["message", queue, "m", "-p", "p"], b"").await.0;
            assert!(said.contains("running for ") && said.contains(&held.transaction_id), "{said}");
        }
        broker.ack_one("g", held.item("completed")).await;
        expect("completed").await;

        let item = json!({ "queue": queue, "transactionId": "later", "payload": 1, "delayMs": 86_400_000 });
        broker.post_json("/api/v1/push", &json!({ "items": [item] })).await.expect(201);
        assert!(run(&broker, 0, &["message", queue, "later"], b"").await.0.contains("is delayed until"));
        run(&broker, 1, &["message", queue, "later", "-p", "p"], b"").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_keeps_the_time_at_which_a_job_was_delivered() {
    let broker = with_queues(false).await;
    for (queue, _) in KINDS {
        broker.push_ids(queue, "p", ["m"]).await;
        let before = chrono::Utc::now().timestamp_millis();
        let held = take(&broker, queue, "p", 1).await.remove(0);
        let pop = before..=chrono::Utc::now().timestamp_millis();
        broker.extend(&held.lease_id, 3600).await;
        let at = list(&broker, queue, "").await["jobs"][0]["deliveredAt"].take();
        assert!(pop.contains(&chrono::DateTime::parse_from_rfc3339(at.as_str().unwrap()).unwrap().timestamp_millis()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ack_of_a_job_that_an_operator_has_retried_has_lost_its_lease() {
    let broker = with_queues(false).await;
    for (queue, _) in KINDS {
        broker.push_ids(queue, "p", ["m", "other"]).await;
        let message = take(&broker, queue, "p", 2).await.remove(0);
        act(&broker, queue, "retry", json!({ "partition": "p", "transactionId": "m" })).await.expect(200);
        let body = json!({ "consumerGroup": "g", "acknowledgments": [message.item("completed")] });
        let results = broker.post_json("/api/v1/ack/batch", &body).await.expect(200).json();
        assert_eq!(results[0]["code"], "lease_lost", "{queue}: {results}");
    }
}
