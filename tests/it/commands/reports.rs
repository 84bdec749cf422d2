//! What the commands report about backlogs, order and stored data.

use serde_json::{Value, json};

use super::{answers, says, script};
use crate::harness::{PATIENCE, Pop, Road, TestBroker, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_counts_as_lag_before_any_consumer_has_run() {
    let broker = TestBroker::start().await;
    broker.configure("empty", json!({})).await;
    broker.push_ids("q", "p", ["a", "b"]).await;
    broker.db.age(1_000).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    let steps = [
        (4, "lag --max 5m", "Queue q has no consumer group: 2 pending"),
        (4, "lag --queue q --max 5m --json", "queuesWithoutGroups"),
        (0, "lag --max 1h", "2 pending"),
        (0, "lag --queue empty --max 0", "No consumer group is lagging"),
    ];
    script(&broker, &steps).await;
    broker.pop(&Pop::queue("q").group("g").all()).await;
    eventually(6 * PATIENCE, async || answers(&broker, &["lag"]).await.get("queuesWithoutGroups").is_none()).await;
    script(&broker, &["lag", "groups", "group g", "queues", "queue q"].map(|line| (0, line, "PENDING"))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_to_many_partitions_is_shown_in_its_own_order() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.push.fusion_shards = 3).await;
    let numbers = |lines: String| -> Vec<u64> {
        lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()?["payload"].as_u64()).collect()
    };
    for (rows, partitions) in [(0..10, 3), (10..40, 23)] {
        let item = |n: u64| json!({"queue": "q", "partition": format!("p{}", n * 7 % partitions), "payload": n});
        broker.push(rows.map(item).collect()).await;
    }
    for lines in [1, 5, 40] {
        let shown = says(&broker, 0, &["tail", "q", "--json", "-n", &lines.to_string()]).await;
        assert_eq!(numbers(shown), Vec::from_iter(40 - lines..40));
    }
    let followed = broker.get("/api/v1/tail?queue=q&from=2020-01-01T00:00:00Z").await.text;
    assert_eq!(numbers(followed), Vec::from_iter(0..40));
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_escapes_control_characters_only_on_a_terminal() {
    let broker = TestBroker::start().await;
    broker.push(json!([{"queue": "q", "payload": "\u{9b}31m"}])).await;
    let shown = super::administration::on_terminal(&broker, 0, "export q", "").await;
    assert!(shown.contains(r"\u009b31m") && !shown.contains('\u{9b}'), "{shown:?}");
    assert!(says(&broker, 0, &["export", "q"]).await.contains('\u{9b}'));
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_question_before_a_replay_defaults_to_the_failed_group() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    let pop = |group: &str| Pop::queue("q").group(group).all().wait_ms(30_000);
    for (group, status) in [("billing", "completed"), ("mail", "dlq")] {
        broker.ack(group, broker.pop(&pop(group)).await.items(status)).await;
    }
    for (flag, question, only) in [
        ("", "only for the consumer group that failed? [y/N]", Some("mail")),
        ("--all-groups", "including any that succeeded? [y/N]", None),
        ("--yes", "failed to process it: mail", Some("mail")),
    ] {
        let shown =
            super::administration::on_terminal(&broker, 0, &format!("dlq replay --queue q {flag}"), "y\n").await;
        assert!(shown.contains(question), "{shown}");
        let popped = broker.pop(&pop("mail")).await;
        assert_eq!(popped.messages[0].headers.as_ref().unwrap()["queen-only-group"].as_str(), only);
        broker.ack("mail", popped.items("dlq")).await;
    }
    assert!(says(&broker, 0, &["dlq", "messages"]).await.contains("m (replayed as dlq:"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_selected_by_partition() {
    let broker = TestBroker::start().await;
    for (partition, id) in [("bob", "old"), ("bob", "new"), ("dee", "other")] {
        broker.push_ids("q", partition, [id]).await;
        let pop = Pop::partition("q", partition).group("g").all().set("conflation", true);
        broker.ack("g", broker.pop(&pop).await.items("dlq")).await;
    }
    assert!(!says(&broker, 0, &["dlq", "messages", "--partition", "bob"]).await.contains("dee"));
    says(&broker, 2, &["dlq", "delete", "--partition", "", "--yes"]).await;
    script(
        &broker,
        &[
            (0, "dlq replay --partition bob", "1 of 2 replayed, 1 left in the dead-letter queue (1 superseded"),
            (0, "dlq delete --partition bob --yes", "1 of 1 deleted"),
            (0, "dlq messages", "dee"),
        ],
    )
    .await;
}
