//! Limits per partition, pauses and waiting jobs in an export. The test of a move shares the queues and their check.

use serde_json::json;

use super::{GROUP, SLOW_RATE, follow_up, job, receive_only, settle};
use crate::admin::partition_pause::switch;
use crate::harness::{Client, Pop, TestBroker};
use crate::transfer::{export, import};

fn pop(queue: &str) -> Pop {
    Pop::queue(queue).group(GROUP).all().batch(9).lease(600)
}

/// Creates a full partition, one that has used up its rate, two paused ones, and two follow-ups, of which a pop has reached
/// only the first.
pub async fn hold_jobs_back(source: &Client) {
    source.configure("slots", json!({ "ordered": false, "maxConcurrencyPerPartition": 2 })).await;
    source.push_ids("slots", "p", ["a", "b", "c"]).await;
    receive_only(source, &pop("slots"), &["a", "b"]).await;

    source.configure("rate", json!({ "ordered": false, "maxRatePerPartition": SLOW_RATE })).await;
    source.push_ids("rate", "p", ["a", "b", "c"]).await;
    settle(source, &receive_only(source, &pop("rate"), &["a"]).await, "completed").await;

    source.configure("paused", json!({})).await;
    assert!(source.pop(&pop("paused")).await.is_empty());
    for (partition, body) in [("open", json!({})), ("timed", json!({ "delayMs": 3_600_000 }))] {
        source.push_ids("paused", partition, [partition]).await;
        switch(source, (GROUP, "paused", partition), "pause", body).await.expect(200);
    }

    source.configure("batch", json!({ "ordered": false })).await;
    let first = [job("batch", "p", "dead"), job("batch", "p", "slow"), follow_up("batch", "p", "held")];
    source.push(json!(first)).await;
    settle(source, &receive_only(source, &pop("batch"), &["dead", "slow"]).await[..1], "dlq").await;
    source.push(json!([follow_up("batch", "p", "unseen")])).await;
}

/// Checks a copy of the queues of [`hold_jobs_back`]. It has their limits, but neither their leases nor their spent rate.
pub async fn check_copy(target: &Client) {
    settle(target, &receive_only(target, &pop("slots"), &["a", "b"]).await[..1], "completed").await;
    receive_only(target, &pop("slots"), &["c"]).await;
    receive_only(target, &pop("rate"), &["b"]).await;
    for (partition, has_end) in [("open", false), ("timed", true)] {
        receive_only(target, &pop("paused"), &[]).await;
        let names = (GROUP, "paused", partition);
        let kept = switch(target, names, "pause", json!({ "delayMs": 0 })).await.expect(200).json();
        assert_eq!(kept["pausedUntil"].is_string(), has_end);
        switch(target, names, "resume", json!({})).await.expect(200);
        receive_only(target, &pop("paused"), &[partition]).await;
    }
    for (id, attempt, letters) in [("slow", 2, None), ("held", 1, Some(1)), ("unseen", 1, Some(1))] {
        let running = receive_only(target, &pop("batch"), &[id]).await;
        assert_eq!((running[0].delivery_attempt, running[0].dead_letters_before), (attempt, letters), "{id}");
        settle(target, &running, "completed").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_and_waiting_jobs_survive_an_export() {
    let (source, target) = (TestBroker::start().await, TestBroker::start().await);
    hold_jobs_back(&source).await;
    import(&target, &[], &export(&source, &[]).await).await;
    check_copy(&target).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_was_leased_lags_from_the_time_of_its_import() {
    let (source, target) = (TestBroker::start().await, TestBroker::start().await);
    source.configure("q", json!({ "ordered": false })).await;
    source.push_ids("q", "p", ["a"]).await;
    receive_only(&source, &pop("q"), &["a"]).await;
    import(&target, &[], &export(&source, &[]).await).await;
    let group = target.get(&format!("/api/v1/consumer-groups/{GROUP}")).await.expect(200).json();
    std::assert_matches!(group["q"]["partitions"][0]["timeLagSeconds"].as_i64(), Some(0..3_600), "{group}");
}
