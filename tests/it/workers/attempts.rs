//! `details=true` and `started`: each job's own attempts and failures.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use serde_json::json;

use super::{GROUP, expire, jobs, nack, pop, settle};
use crate::harness::{Pop, Road, TestBroker};

/// A worker completes, fails, postpones, gives up and hands back jobs at random, and counts what it does to each.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attempts_and_failures_match_what_a_random_worker_did() {
    const JOBS: usize = 60;
    for ordered in [true, false] {
        let broker = jobs(ordered, JOBS, json!({ "retryLimit": 2 })).await;
        let seed: u64 = rand::random();
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut runs, mut failures, mut finished) = ([0; JOBS], [0; JOBS], 0);
        while finished < JOBS {
            let popped = broker.pop(&pop().batch(rng.random_range(1..8)).wait_ms(30_000)).await;
            assert_eq!(popped.ordered, Some(ordered), "seed {seed}");
            let mut items = Vec::new();
            let mut has_stopped = false;
            for message in &popped.messages {
                let job = message.offset.unwrap() as usize;
                assert_eq!(message.transaction_id, format!("m{job}"));
                let expected = (Some(runs[job] + 1), Some(failures[job]));
                assert_eq!((message.attempt, message.failures), expected, "ordered: {ordered}, seed {seed}, job {job}");
                if has_stopped {
                    continue;
                }
                let choices = [
                    ("completed", true),
                    ("failed", true),
                    ("failed", true),
                    ("retry", true),
                    ("retry", false),
                    ("dlq", true),
                ];
                let (status, started) = choices[rng.random_range(0..9_usize).saturating_sub(3)];
                runs[job] += i64::from(started);
                failures[job] += i64::from(status == "failed");
                finished += usize::from(matches!(status, "completed" | "dlq") || failures[job] > 2);
                has_stopped = ordered && status != "completed";
                items.push(nack(message, status, started));
                if rng.random_bool(0.3) {
                    settle(&broker, rng.random(), std::mem::take(&mut items)).await;
                }
            }
            if !items.is_empty() {
                settle(&broker, rng.random(), items).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_lease_counts_for_the_jobs_that_it_held() {
    for ordered in [true, false] {
        let broker = jobs(ordered, 3, json!({})).await;
        broker.pop(&pop().batch(2)).await;
        expire(&broker).await;
        let popped = broker.pop(&pop().batch(3)).await;
        let counts: Vec<_> = popped.messages.iter().map(|job| (job.attempt.unwrap(), job.failures.unwrap())).collect();
        assert_eq!(counts, [(2, 0), (2, 0), (1, 0)], "ordered: {ordered}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn details_are_opt_in_and_report_what_conflation_skips() {
    let broker = jobs(true, 3, json!({})).await;
    let plain = broker.pop(&Pop::queue("jobs")).await;
    assert_eq!((plain.ordered, plain.messages[0].offset, plain.messages[0].attempt), (None, None, None));
    let newest = broker.pop(&pop().set("conflation", true)).await;
    assert_eq!((newest.messages[0].offset, newest.messages[0].skipped), (Some(2), Some(2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn details_report_the_retry_limit_of_each_queue() {
    for ordered in [true, false] {
        let broker = jobs(ordered, 1, json!({ "retryLimit": 7, "namespace": "n" })).await;
        broker.configure("once", json!({ "ordered": ordered, "retryLimit": 0, "namespace": "n" })).await;
        broker.push_ids("once", "p", ["o"]).await;
        assert_eq!(broker.pop(&pop()).await.retry_limit, Some(7));

        let by_label = Pop::discover().set("namespace", "n").all().partitions(2);
        let plain = broker.pop(&by_label.clone().group("plain")).await;
        assert_eq!((plain.retry_limit, plain.messages[0].retry_limit), (None, None));
        let mixed = broker.pop(&by_label.group("detailed").set("details", true)).await;
        let mut limits: Vec<_> =
            mixed.messages.iter().map(|message| (&*message.transaction_id, message.retry_limit)).collect();
        limits.sort();
        assert_eq!((mixed.retry_limit, limits), (Some(0), vec![("m0", Some(7)), ("o", Some(0))]));

        broker.configure("jobs", json!({ "ordered": ordered, "retryLimit": 2 })).await;
        assert_eq!(broker.pop(&Pop::queue("jobs").set("details", true)).await.retry_limit, Some(2));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_ack_has_a_code() {
    let broker = jobs(true, 2, json!({})).await;
    let messages = broker.pop(&pop().batch(2)).await.messages;
    settle(&broker, false, vec![messages[0].item("completed")]).await;
    let code = async |item| broker.ack_one(GROUP, item).await.code.unwrap();
    assert_eq!(code(messages[0].item("failed")).await, "already_completed");
    assert_eq!(code(json!({ "transactionId": "m1", "partitionId": "p" })).await, "rejected");
    expire(&broker).await;
    assert_eq!(code(messages[1].item("completed")).await, "lease_lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_that_meets_an_open_ack_from_sql_is_retryable() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.postgres.statement_timeout_ms = 3_000).await;
    for (queue, ordered) in [("events", true), ("jobs", false)] {
        broker.configure(queue, json!({ "ordered": ordered })).await;
        broker.push_ids(queue, "p", ["m0"]).await;
        let message = &broker.pop(&Pop::queue(queue).group(GROUP).all()).await.messages[0];
        let mut open = broker.db.pool.begin().await.unwrap();
        sqlx::query("SELECT queen.ack($1)").bind(&message.lease_id).execute(&mut *open).await.unwrap();
        let blocked = broker.ack_one(GROUP, message.item("failed")).await;
        assert_eq!(blocked.code.as_deref(), Some("retryable"), "{blocked:?}");
        open.rollback().await.unwrap();
        settle(&broker, false, vec![message.item("failed")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_fails_behind_a_removed_one_keeps_its_counts() {
    let broker = jobs(true, 3, json!({})).await;
    let removal = broker.try_send(Method::DELETE, "/api/v1/resources/queues/jobs/partitions/p/messages/m1", None);
    removal.await.unwrap().expect(200);
    let messages = broker.pop(&pop()).await.messages;
    settle(&broker, false, vec![messages[0].item("completed"), nack(&messages[1], "failed", true)]).await;
    for failures in 1..3 {
        let job = &broker.pop(&pop().wait_ms(30_000)).await.messages[0];
        assert_eq!((job.offset, job.attempt, job.failures), (Some(2), Some(failures + 1), Some(failures)));
        settle(&broker, false, vec![nack(job, "failed", true)]).await;
    }
}
