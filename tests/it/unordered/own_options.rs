//! A worker that creates its queue with one of Queen MQ's clients leaves the operator's limits in place.

use serde_json::json;

use super::jobs;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replace_keeps_the_options_of_regent_unless_it_names_them() {
    let own = json!({
        "maxConcurrency": 3, "maxMessagesPerSecond": 4, "maxConcurrencyPerPartition": 2, "maxRatePerPartition": 0.5,
        "maxDeliveries": 5, "maxStoredBytes": 1_000_000, "retryBackoff": 1.5, "retryDelayMax": 9_000,
        "deadLetterRetentionSeconds": 600, "groupExpirySeconds": 700,
    });
    let broker = jobs(0, own.clone()).await;
    let replace = async |options: serde_json::Value| {
        broker.configure_reply(&json!({ "queue": "jobs", "options": options })).await.expect(200).json()["options"]
            .take()
    };
    assert_eq!(replace(json!({ "leaseTime": 7 })).await["leaseTime"], 7);
    let stored = replace(json!({})).await;
    assert_eq!(stored["leaseTime"], 300);
    for (name, value) in own.as_object().unwrap() {
        assert_eq!(&stored[name], value, "{name}");
    }
    let stored = replace(json!({ "maxDeliveries": 0, "maxConcurrency": null })).await;
    assert!(stored["maxDeliveries"].is_null() && stored["maxConcurrency"].is_null(), "{stored}");
    assert_eq!(stored["maxMessagesPerSecond"], 4);
}
