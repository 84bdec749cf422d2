//! A pop omits the messages that are hidden from its group, and each of the others stays under its lease.

use serde_json::json;

use super::{GROUP, complete, jobs, receive_only, settle, take, unfinished};
use crate::erasure::delete;
use crate::harness::{Pop, TestBroker};

/// Makes a dead letter of `m0`, and returns the path that replays it.
async fn dead_letter(broker: &TestBroker, group: &str) -> String {
    settle(broker, &receive_only(broker, &Pop::queue("jobs").group(group).all(), &["m0"]).await, "dlq").await;
    let listing = broker.get(&format!("/api/v1/dlq?queue=jobs&consumerGroup={group}")).await.expect(200).json();
    format!("/api/v1/dlq/{}/replay", listing["messages"][0]["id"].as_str().unwrap())
}

/// One pop must lease exactly these messages, and their acks must finish them.
async fn work_off(broker: &TestBroker, ids: &[&str]) {
    let messages = receive_only(broker, &take(9), ids).await;
    complete(broker, messages.iter().map(|message| message.item("completed")).collect()).await;
    assert_eq!(unfinished(broker).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hidden_segment_between_two_jobs_releases_neither() {
    let broker = jobs(1, json!({})).await;
    let replay = dead_letter(&broker, "other").await;
    broker.push_ids("jobs", "Default", ["before"]).await;
    broker.post_json(&replay, &json!({})).await.expect(200);
    broker.push_ids("jobs", "Default", ["after"]).await;
    work_off(&broker, &["m0", "before", "after"]).await;

    for id in ["first", "erased", "last"] {
        broker.push_ids("jobs", "Default", [id]).await;
    }
    delete(&broker, "jobs/partitions/Default/messages/erased").await.expect(200);
    work_off(&broker, &["first", "last"]).await;
}

/// The read stops at the first hidden message, and so learns only later that a rewind has hidden another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewound_replay_behind_the_replay_of_another_group_releases_no_job() {
    let broker = jobs(1, json!({})).await;
    let replays = [dead_letter(&broker, "other").await, dead_letter(&broker, GROUP).await];
    for (replay, id) in replays.iter().zip(["before", "after"]) {
        broker.post_json(replay, &json!({})).await.expect(200);
        broker.push_ids("jobs", "Default", [id]).await;
    }
    let seek = format!("/api/v1/consumer-groups/{GROUP}/queues/jobs/partitions/Default/seek");
    broker.post_json(&seek, &json!({ "offset": 0, "rewindOnly": true })).await.expect(200);
    let repeated = broker.pop(&take(1)).await;
    assert_eq!(repeated.ids(), ["m0"]);
    settle(&broker, &repeated.messages, "completed").await;
    work_off(&broker, &["before", "after"]).await;
}
