//! Which consumer groups receive a replay whose request does not choose.

use serde_json::{Value, json};

use super::partitions::bulk;
use super::{delete, give_up, listed, row_id};
use crate::harness::{Client, Pop, TestBroker};

/// The sorted ids of the originals whose replays a group receives from a queue.
async fn replays(client: &Client, queue: &str, group: &str) -> Vec<String> {
    let popped = client.pop(&Pop::partition(queue, "p").group(group).all().batch(100)).await;
    let headers = popped.messages.into_iter().filter_map(|message| message.headers);
    let mut ids: Vec<String> =
        headers.map(|headers| headers["queen-original-transaction-id"].as_str().unwrap().to_owned()).collect();
    ids.sort();
    ids
}

async fn by_id(client: &Client, id: &str, body: Value, status: u16) -> Value {
    client.post_json(&format!("/api/v1/dlq/{}/replay", row_id(client, id).await), &body).await.expect(status).json()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_by_id_reaches_other_groups_only_on_request_or_in_another_queue() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "audit", &["a", "b", "c", "d", "e"]).await;
    for (id, body, is_for_one) in [
        ("a", json!({}), true),
        ("b", json!({"onlyFailedGroup": null}), true),
        ("c", json!({"queue": "q", "partition": "p"}), true),
        ("d", json!({"onlyFailedGroup": false}), false),
        ("e", json!({"queue": "other"}), false),
    ] {
        assert_eq!(by_id(&broker, id, body, 200).await["onlyFailedGroup"] == true, is_for_one, "{id}");
    }
    assert_eq!(replays(&broker, "q", "audit").await, ["a", "b", "c", "d"]);
    assert_eq!(replays(&broker, "q", "ledger").await, ["d"]);
    assert_eq!(replays(&broker, "other", "ledger").await, ["e"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bulk_replay_decides_for_each_dead_letter() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "audit", &["a", "b", "c", "d"]).await;
    give_up(&broker, "other", "p", "audit", &["e"]).await;
    for (filter, id) in [
        (json!({}), "a"),
        (json!({"queue": "q", "toQueue": "q"}), "b"),
        (json!({"toQueue": "q", "onlyFailedGroup": false}), "c"),
    ] {
        let mut body = filter;
        body["ids"] = json!([row_id(&broker, id).await]);
        assert_eq!(bulk(&broker, "replay", body).await["done"], 1, "{id}");
    }
    assert_eq!(bulk(&broker, "replay", json!({"consumerGroup": "audit", "toQueue": "q"})).await["done"], 2);
    assert_eq!(replays(&broker, "q", "audit").await, ["a", "b", "c", "d", "e"]);
    assert_eq!(replays(&broker, "q", "ledger").await, ["c", "e"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dead_letter_of_a_deleted_group_stays_until_all_groups_are_chosen() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "audit", &["a"]).await;
    delete(&broker, "/api/v1/consumer-groups/audit").await.expect(200);
    let refused = by_id(&broker, "a", json!({}), 409).await;
    let job = bulk(&broker, "replay", json!({"queue": "q"})).await;
    for error in [&refused["error"], &job["error"]] {
        assert!(error.as_str().unwrap().contains("onlyFailedGroup: false"), "{error}");
    }
    assert_eq!(listed(&broker, "").await, ["a"]);
    by_id(&broker, "a", json!({"onlyFailedGroup": false}), 200).await;
    assert_eq!(replays(&broker, "q", "ledger").await, ["a"]);
}
