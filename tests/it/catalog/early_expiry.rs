//! A strict request cannot let messages expire while they wait for their delivery or a retry.

use serde_json::json;

use crate::harness::TestBroker;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_refuses_a_wait_beyond_the_retention_if_it_names_a_cause() {
    let broker = TestBroker::start().await;
    let hour = json!({"retentionEnabled": true, "retentionSeconds": "1h"});
    let (late, retried) = (json!({"delayedProcessing": "2h"}), json!({"retryDelay": "30m"}));
    let doomed = json!({"delayedProcessing": "2h", "maxWaitTimeSeconds": "1h"});
    for (stored, change, status) in [
        (&hour, late.clone(), 400),
        (&hour, json!({"windowBuffer": "1h"}), 400),
        (&hour, retried.clone(), 400),
        (&hour, json!({"retryDelay": "1s", "retryLimit": 5_000}), 400),
        (&hour, json!({"retryDelay": "2h", "retryLimit": i32::MAX}), 400),
        (&late, hour.clone(), 400),
        (&retried, json!({"maxWaitTimeSeconds": "1h"}), 400),
        (&doomed, json!({"leaseTime": 9, "retryLimit": 1}), 200),
        (&hour, json!({"retryDelay": "30m", "retryLimit": 1}), 200),
        (&hour, json!({"retryDelay": "30m", "retryLimit": i32::MAX}), 200),
    ] {
        broker.configure("q", stored.clone()).await;
        let options = async || broker.get("/api/v1/resources/queues/q").await.json()["options"].take();
        let before = options().await;
        let request = json!({"queue": "q", "mode": "merge", "strict": true, "options": change});
        let reply = broker.configure_reply(&request).await;
        assert_eq!((reply.status, reply.text.contains("nothing was changed")), (status, status == 400), "{request}");
        assert_eq!(options().await == before, status == 400, "{request}");
    }
}
