//! `regent consume` treats failures, crashes and replays as the TypeScript and Python workers do.

use std::fs;
use std::time::Duration;

use axum::http::{StatusCode, Uri};
use serde_json::json;

use super::{command, printed, says, script};
use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually, let_time_pass};

/// Whether the group's next attempt lies more than this many seconds after `start`.
async fn waits_beyond(broker: &TestBroker, group: &str, start: chrono::DateTime<chrono::Utc>, seconds: i64) -> bool {
    let state = broker.get("/api/v1/resources/queues/q/partitions/p/messages/m").await.expect(200).json();
    let state = state["groups"].as_array().unwrap().iter().find(|state| state["consumerGroup"] == group).unwrap();
    let next = state["nextAttemptAt"].as_str().map(|time| time.parse::<chrono::DateTime<chrono::Utc>>().unwrap());
    next.is_some_and(|next| (next - start).num_seconds() > seconds)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_message_waits_longer_before_each_retry() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    script(
        &broker,
        &[
            (2, "consume q -e false --retry-delays 1s,5", "unit"),
            (2, "consume q -e false --retry-delays 31d", "at most 30d"),
            (2, "consume q --max-deliveries 1001", "1000"),
            (0, "consume q -g default -e false -n 2 --retry-delays 0", "2 failed"),
        ],
    )
    .await;
    let start = chrono::Utc::now();
    assert!(!waits_beyond(&broker, "default", start, 1).await);
    script(
        &broker,
        &[
            (0, "consume q -g default -e false -n 1", "1 failed"),
            (0, "consume q -g own --from start -e false -n 2 --retry-delays 1ms,1m", "2 failed"),
        ],
    )
    .await;
    for group in ["default", "own"] {
        assert!(waits_beyond(&broker, group, start, 30).await, "{group}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_keeps_losing_its_lease_becomes_a_dead_letter() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    for group in ["unlimited", "default"] {
        for _ in 0..5 {
            assert_eq!(broker.pop(&Pop::partition("q", "p").group(group).all()).await.ids(), ["m"]);
            broker.db.expire_leases().await;
        }
    }
    let unlimited = ["consume", "q", "-p", "p", "-g", "unlimited", "-n", "1", "--max-deliveries", "0"];
    assert!(says(&broker, 0, &unlimited).await.contains("1 completed"));
    let _consumer =
        command(&broker, &["consume", "q", "-p", "p", "-g", "default", "-e", "true", "--max-deliveries", "5"])
            .spawn()
            .unwrap();
    eventually(3 * PATIENCE, async || !broker.db.dead_letters().await.is_empty()).await;
    assert_eq!(broker.db.dead_letters().await[0].group_name, "default");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_gets_the_producers_id_and_counts_only_its_own_runs() {
    let (broker, folder) = (TestBroker::start().await, tempfile::tempdir().unwrap());
    broker.configure("q", json!({"retryLimit": 0})).await;
    broker.push_ids("q", "p", ["a", "b"]).await;
    // Another consumer is delivered both messages, and starts only the first.
    let popped = broker.pop(&Pop::partition("q", "p").group("g").all().batch(2)).await;
    let mut nack = popped.messages[0].item("retry");
    nack["started"] = true.into();
    assert!(broker.ack_one("g", nack).await.success);
    let program = r#"echo "$REGENT_MESSAGE_ID:$REGENT_MESSAGE_ATTEMPT" >> runs; false"#;
    for _ in 0..2 {
        let line = ["consume", "q", "-g", "g", "-n", "2", "--exec", program];
        let said = printed(&command(&broker, &line).current_dir(folder.path()).output().await.unwrap(), 0, &line);
        assert!(said.contains("Message a failed"), "{said}");
        says(&broker, 0, &["dlq", "replay", "--queue", "q"]).await;
    }
    assert_eq!(fs::read_to_string(folder.path().join("runs")).unwrap(), "a:2\nb:1\na:1\nb:1\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_neither_skips_nor_repeats_jobs_unasked() {
    let broker = TestBroker::start().await;
    broker.configure("jobs", json!({"ordered": false})).await;
    for queue in ["jobs", "log"] {
        broker.push_ids(queue, "p", ["a", "b"]).await;
    }
    script(
        &broker,
        &[
            (0, "consume jobs -n 2", "2 completed"),
            (1, "consume jobs -g g", "--from start"),
            (0, "consume jobs -g g --from start -n 2", "2 completed"),
            (0, "consume log -g g --newest-only -n 1", "1 completed"),
            (1, "consume log -g renamed", "--from start"),
            (1, "consume log", "--from start"),
            (2, "consume log --from end", "can only be start"),
            (0, "consume log --from start -n 2", "2 completed"),
            (1, "consume log -g g", "Pass --newest-only"),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_message_keeps_its_place_unless_the_command_has_a_limit() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({"retryDelay": 3_600_000})).await;
    broker.push_ids("q", "p", ["m", "later"]).await;
    let start = chrono::Utc::now();
    script(
        &broker,
        &[
            (2, "consume q -e false --retry-limit never", "unlimited"),
            (0, "consume q -g held -e false -n 4 --retry-delays 0", "4 failed"),
            (0, "consume q -g limited -e false -n 2 --retry-delays 0 --retry-limit 1", "2 failed"),
        ],
    )
    .await;
    assert!(waits_beyond(&broker, "held", start, 30).await);
    let letters = broker.db.dead_letters().await;
    assert_eq!(letters.iter().map(|letter| letter.group_name.as_str()).collect::<Vec<_>>(), ["limited"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_that_arrives_after_its_lease_has_ended_is_not_processed() {
    let respond = async |uri: Uri, _body: String| match uri.path() {
        "/api/v1/pop/queue/q" => {
            // The lease ends while the response is under way.
            let_time_pass(Duration::from_secs(1)).await;
            let message = json!({"transactionId": "m", "partitionId": "p", "leaseId": "l", "consumerGroup": "g", "partition": "p",
                                 "createdAt": "", "deliveryAttempt": 1, "attempt": 1, "failures": 0, "data": "outdated"});
            (StatusCode::OK, json!({"messages": [message]}).to_string())
        }
        "/api/v1/lease/l/extend" => (StatusCode::OK, json!({"success": false}).to_string()),
        "/api/v1/ack/batch" => (StatusCode::OK, json!([{"success": false}]).to_string()),
        _ => (StatusCode::FORBIDDEN, String::new()),
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let broker = Client::new(listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    for program in [&[][..], &["--exec", "cat"]] {
        let said = says(&broker, 0, &[&["consume", "q", "--lease", "1s", "-n", "1"], program].concat()).await;
        assert!(said.contains("its lease has ended") && !said.contains("outdated"), "{said}");
    }
}
