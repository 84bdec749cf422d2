//! A worker that declares its queue removes the operator's limits, and is told so.

use serde_json::json;

use super::{jobs, merge};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configure_names_the_options_that_it_removes_by_omission() {
    let broker = jobs(0, json!({ "maxConcurrency": 3, "retryBackoff": 1.5, "maxDeliveries": 5, "leaseTime": 7 })).await;
    let declaration = json!({ "queue": "jobs", "options": { "maxDeliveries": 0 } });
    let text = broker.configure_reply(&declaration).await.expect(200).text;
    assert!(text.contains("maxConcurrency=3 was removed") && text.contains("retryBackoff=1.5 was removed"), "{text}");
    assert_eq!(text.matches("was removed").count(), 2, "{text}");
    assert!(!broker.configure_reply(&declaration).await.text.contains("warnings"));

    merge(&broker, json!({ "maxConcurrency": 3 })).await.expect(200);
    let listed = sqlx::query_scalar::<_, Vec<String>>("SELECT removed_options FROM queen.queues");
    assert_eq!(listed.fetch_one(&broker.db.pool).await.unwrap(), ["retryBackoff=1.5"]);
}
