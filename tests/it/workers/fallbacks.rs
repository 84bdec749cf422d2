//! `fallbackDelayMs` and `fallbackMaxDeliveries`, which apply only where the queue has no option of its own.

use std::time::Instant;

use serde_json::json;

use super::{expire, jobs, nack, pop, settle};

const WAIT: &str = "SELECT coalesce(date_part('epoch', coalesce((SELECT due_at FROM queen.deliveries), not_before) - now()), 0) \
                    FROM queen.log_consumers";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fallback_delay_is_limited_and_yields_to_other_delays() {
    for (ordered, in_transaction) in [(true, false), (true, true), (false, false), (false, true)] {
        let broker = jobs(ordered, 1, json!({})).await;
        let longest = if ordered { 60.0 } else { 1000.0 };
        for (mut options, status, delay_ms, least, most) in [
            (json!({}), "failed", None, 0.8 * longest, longest),
            (json!({ "retryDelayMax": 40_000 }), "failed", None, 32.0, 40.0),
            (json!({ "retryDelay": 300_000 }), "failed", None, 300.0, 300.0),
            (json!({}), "failed", Some(200_000), 200.0, 200.0),
            (json!({}), "retry", None, 0.0, 0.0),
        ] {
            options["retryLimit"] = 10.into();
            options.as_object_mut().unwrap().entry("retryDelayMax").or_insert(0.into());
            broker.configure("jobs", options.clone()).await;
            expire(&broker).await;
            let mut item = nack(&broker.pop(&pop()).await.messages[0], status, true);
            (item["fallbackDelayMs"], item["delayMs"]) = (1_000_000.into(), json!(delay_ms));
            let asked = Instant::now();
            settle(&broker, in_transaction, vec![item]).await;
            let left: f64 = sqlx::query_scalar(WAIT).fetch_one(&broker.db.pool).await.unwrap();
            let least = least - asked.elapsed().as_secs_f64() - 0.1;
            assert!((least..=most).contains(&left), "ordered: {ordered}, {status}, {options}: {left} s");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_keeps_losing_its_lease_becomes_a_dead_letter() {
    const ENDLESS: usize = 8;
    let no_letters = json!({ "deadLetterQueue": false, "dlqAfterMaxRetries": false });
    for ordered in [true, false] {
        for (options, fallback, expected) in [
            (json!({}), 5, 5),
            (json!({ "maxDeliveries": 6 }), 5, 6),
            (json!({}), 0, ENDLESS),
            (no_letters.clone(), 5, ENDLESS),
        ] {
            let broker = jobs(ordered, 1, options.clone()).await;
            let mut deliveries = 0;
            while deliveries < ENDLESS && !broker.pop(&pop().set("fallbackMaxDeliveries", fallback)).await.is_empty() {
                deliveries += 1;
                expire(&broker).await;
            }
            let letters = broker.db.dead_letters().await.len();
            assert_eq!(
                (deliveries, letters),
                (expected, usize::from(expected < ENDLESS)),
                "{ordered} {options} {fallback}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_values_are_refused_and_a_backoff_without_a_delay_warns() {
    let broker = jobs(true, 1, json!({})).await;
    for value in ["-1", "1001", "five"] {
        broker.pop_reply(&pop().set("fallbackMaxDeliveries", value)).await.expect_refusal(&["fallbackMaxDeliveries"]);
    }
    for (field, value) in [("fallbackDelayMs", json!(-1)), ("started", json!("no"))] {
        broker.post_json("/api/v1/ack", &json!({ field: value })).await.expect_refusal(&[field]);
    }
    let warnings = async |options| {
        broker.configure_reply(&json!({ "queue": "jobs", "options": options })).await.json()["warnings"].take()
    };
    assert_eq!(
        warnings(json!({ "retryBackoff": 2 })).await,
        json!(["retryBackoff has no effect until you set retryDelay"])
    );
    assert!(warnings(json!({ "retryBackoff": 2, "retryDelay": 1000 })).await.is_null());
}
