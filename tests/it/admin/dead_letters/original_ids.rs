//! Workers report a replayed job under its producer's id, so an operator must be able to use that id.

use serde_json::json;

use super::give_up;
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_is_found_and_changed_by_the_id_of_its_original() {
    let broker = TestBroker::start().await;
    for (queue, is_ordered) in [("ordered", true), ("unordered", false)] {
        broker.configure(queue, json!({ "ordered": is_ordered })).await;
        let partition = give_up(&broker, queue, "p", "g", &["order-57"]).await;
        broker.post_json(&format!("/api/v1/messages/{partition}/order-57/retry"), &json!({})).await.expect(200);
        broker.push_ids(queue, "p", ["bystander"]).await;
        let pop = Pop::partition(queue, "p").group("g").batch(2).lease(900).wait_ms(20_000);
        let replay = broker.pop(&pop).await.messages.remove(0).transaction_id;

        for page in ["jobs?state=running", "messages?since=all"] {
            let address = format!("/console/{page}&queue={queue}&text=order-57");
            eventually(PATIENCE, async || broker.get(&address).await.text.contains(&replay)).await;
            assert!(!broker.get(&address).await.text.contains("bystander"), "{address}");
        }

        let path = format!("/api/v1/consumer-groups/g/queues/{queue}/jobs/dead-letter");
        broker.post_json(&path, &json!({ "partition": "p", "transactionId": "order-57" })).await.expect(200);
        let letters = broker.get(&format!("/api/v1/dlq?queue={queue}")).await.text;
        assert!(letters.contains(&replay) && !letters.contains("bystander"), "{letters}");
    }
}
