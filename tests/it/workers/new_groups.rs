//! A worker's new group must state its start if it would repeat the jobs of an older one.

use serde_json::json;

use super::jobs;
use crate::harness::Pop;

const DEFAULT: &str = "__QUEUE_MODE__";

fn guarded(pop: Pop, group: &str, age_ms: u32) -> Pop {
    pop.group(group).all().set("guardStart", true).set("workerAgeMs", age_ms)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_removing_or_changing_a_name_is_refused_on_both_kinds_of_queue() {
    for ordered in [true, false] {
        for (before, after) in [(DEFAULT, "mailer"), ("mailer", DEFAULT), ("mailer", "sender")] {
            let broker = jobs(ordered, 2, json!({ "namespace": "shop" })).await;
            let queue = || Pop::queue("jobs");
            // A group that has skipped the jobs, or is still running them, has finished none.
            assert!(broker.pop(&queue().group("skipping")).await.is_empty());
            let running = broker.pop(&guarded(queue(), before, 0)).await;
            assert_eq!(broker.pop(&guarded(queue(), "early", 0)).await.ids(), ["m0", "m1"]);
            broker.ack(before, running.items("completed")).await;

            for pop in [queue(), Pop::partition("jobs", "p"), Pop::discover().set("namespace", "shop")] {
                let refused = broker.pop_reply(&guarded(pop, after, 0)).await.expect(409);
                assert!(refused.text.contains("mailer") && refused.text.contains("start"), "{}", refused.text);
            }
            assert!(broker.pop(&guarded(queue(), before, 0)).await.is_empty());
            // This worker was started before the others, and has only now reached the broker.
            assert_eq!(broker.pop(&guarded(queue(), "slow", 3_600_000)).await.ids(), ["m0", "m1"]);
            assert_eq!(broker.pop(&queue().group(after).all()).await.ids(), ["m0", "m1"]);
            assert!(broker.pop(&guarded(queue(), after, 0)).await.is_empty());
        }
    }
}
