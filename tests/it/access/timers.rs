//! Setting a timer is pushing; cancelling one is more.

use serde_json::json;

use super::{guarded, token_of, with_token};
use crate::harness::Pop;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_signs_its_timers_and_cancels_none() {
    let broker = guarded(|_| {}).await;
    let [producer, worker] = ["write-only", "read-write"].map(|role| with_token(&broker, &token_of("alice", role)));
    let set = json!([{ "op": "schedule", "queue": "q", "timerKey": "k", "delayMs": 0, "txn": "t", "payload": "MQ==" }]);
    producer.post_json("/api/v1/timers", &set).await.expect(200);
    let popped = worker.pop(&Pop::queue("q").all().wait_ms(20_000)).await;
    assert_eq!(popped.messages[0].producer_sub.as_deref(), Some("alice"));
    let cancel = json!([{ "op": "cancel", "queue": "q", "timerKey": "k" }]);
    producer.post_json("/api/v1/timers", &cancel).await.expect(403);
    worker.post_json("/api/v1/timers", &cancel).await.expect(200);
}
