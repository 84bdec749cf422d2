//! A failing job keeps its place in a named partition, and each worker can bring its own limits.

use std::time::Instant;

use serde_json::{Value, json};

use super::{GROUP, expire, jobs, nack, pop, settle};
use crate::harness::{BrokerProcess, Client, Database, Message, PATIENCE, Pop, Road, TestBroker, eventually};
use crate::transfer::{export, import};

/// This many deliveries stand for no limit.
const ENDLESS: usize = 8;

fn worker() -> Pop {
    pop().set("keepOrder", true).set("fallbackMaxDeliveries", 5).batch(1)
}

fn failure(message: &Message) -> Value {
    let mut item = nack(message, "failed", true);
    (item["keepOrder"], item["error"], item["delayMs"]) = (true.into(), "no such card".into(), 0.into());
    item
}

async fn fail(broker: &TestBroker, times: usize) {
    for _ in 0..times {
        expire(broker).await;
        settle(broker, false, vec![failure(&broker.pop(&worker()).await.messages[0])]).await;
    }
}

/// Lets the job lose its lease until the partition is paused.
async fn crash(broker: &TestBroker, times: usize) {
    for _ in 0..times {
        assert_eq!(broker.pop(&worker()).await.ids(), ["m0"]);
        broker.db.expire_leases().await;
    }
    assert!(broker.pop(&worker()).await.is_empty());
}

async fn act(client: &Client, action: &str) -> Value {
    let path = format!("/api/v1/consumer-groups/{GROUP}/queues/jobs/jobs/{action}");
    let report = client.post_json(&path, &json!({ "all": true })).await.expect(200).json();
    assert_eq!(report["jobs"], 1, "{report}");
    report
}

/// Pops as a worker of the whole queue, which depends on what the broker knows of the partition's wait.
async fn next(client: &Client) -> Message {
    let pop = Pop::queue("jobs").group(GROUP).all().set("keepOrder", true).set("fallbackMaxDeliveries", 5);
    client.pop(&pop.batch(1).wait_ms(20_000)).await.messages.remove(0)
}

async fn problems(client: &Client) -> Vec<Value> {
    let report = client.get("/api/v1/system/doctor").await.expect(200).json();
    let all = report["findings"].as_array().unwrap().iter().map(|finding| finding["problem"].clone());
    all.filter(|problem| problem["group"] == GROUP).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_workers_limit_outranks_the_queues_which_outranks_the_default() {
    let broker = TestBroker::start().await;
    let cases = [
        ("merge", json!({}), "p", Value::Null, None),
        ("replace", json!({ "retryLimit": 3 }), "p", Value::Null, None),
        ("merge", json!({ "retryLimit": null }), "p", Value::Null, None),
        ("merge", json!({ "retryLimit": 3 }), "p", Value::Null, Some(3)),
        ("replace", json!({ "retryLimit": 1 }), "p", Value::Null, Some(1)),
        ("merge", json!({}), "Default", Value::Null, Some(3)),
        ("merge", json!({ "ordered": false }), "p", Value::Null, Some(3)),
        ("merge", json!({}), "p", json!(0), Some(0)),
        ("merge", json!({ "retryLimit": 1 }), "p", json!(5), Some(5)),
        ("merge", json!({ "retryLimit": 1 }), "Default", json!("unlimited"), None),
        ("merge", json!({ "ordered": false }), "p", json!(1), Some(1)),
        ("merge", json!({ "ordered": false }), "p", json!("unlimited"), None),
    ];
    for (nth, (mode, options, partition, own, limit)) in cases.iter().enumerate() {
        let queue = format!("q{nth}");
        broker.configure_reply(&json!({ "queue": queue, "mode": mode, "options": options })).await.expect(200);
        broker.push_ids(&queue, partition, ["m"]).await;
        let mut pop = Pop::partition(&queue, partition).group(GROUP).all().set("details", true).set("keepOrder", true);
        if !own.is_null() {
            pop = pop.set("retryLimit", own.to_string().trim_matches('"'));
        }
        let mut runs = 0;
        while runs < ENDLESS {
            expire(&broker).await;
            let reply = broker.pop_reply(&pop).await;
            if reply.text.is_empty() {
                break;
            }
            let (body, message) = (reply.json(), &reply.json()["messages"][0]);
            assert_eq!(message.get("retryLimit").unwrap_or(&body["retryLimit"]), &json!(limit), "{queue}");
            let mut item = failure(&serde_json::from_value(message.clone()).unwrap());
            item["retryLimit"] = own.clone();
            settle(&broker, runs % 2 == 1, vec![item]).await;
            runs += 1;
        }
        let letters = broker.db.dead_letters().await.iter().filter(|letter| letter.queue_name == queue).count();
        assert_eq!((runs, letters), limit.map_or((ENDLESS, 0), |limit| (limit + 1, 1)), "{queue}");
    }
    for bad in ["-1", "1.5", "many"] {
        broker.pop_reply(&pop().set("retryLimit", bad)).await.expect(400);
        broker.ack_reply(&json!({ "acknowledgments": [{ "retryLimit": bad }] })).await.expect(400);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wait_of_a_held_job_grows_from_one_minute_to_ten() {
    let broker = jobs(true, 2, json!({})).await;
    fail(&broker, 2).await;
    for (least, most) in [(0, 0), (60, 60), (96, 120), (192, 240), (384, 480), (480, 600), (480, 600)] {
        let asked = Instant::now();
        fail(&broker, 1).await;
        let left = broker.db.cursor("jobs", "p", GROUP).await.held_for.unwrap_or(0.0);
        let range = f64::from(least) - asked.elapsed().as_secs_f64()..=f64::from(most);
        assert!(range.contains(&left), "{left} s is not in {range:?}");
    }
    assert!(broker.pop(&worker()).await.is_empty());
    broker.configure("jobs", json!({ "retryDelayMax": 30_000 })).await;
    fail(&broker, 1).await;
    assert!(broker.db.cursor("jobs", "p", GROUP).await.held_for.is_some_and(|left| left <= 30.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_problem_names_the_job_until_one_of_the_remedies_has_worked() {
    for (crashes, action, expected) in
        [(false, "retry", "m0"), (false, "dead-letter", "m1"), (true, "retry", "m0"), (true, "dead-letter", "m1")]
    {
        let broker = jobs(true, 2, json!({})).await;
        let other = broker.another().await;
        if crashes {
            crash(&broker, 5).await;
        } else {
            fail(&broker, 3).await;
            assert_eq!(problems(&broker).await, Vec::<Value>::new());
            fail(&broker, 1).await;
        }
        assert!(other.pop(&Pop::queue("jobs").group(GROUP)).await.is_empty());
        broker.db.age_queue("jobs", 400).await;
        eventually(PATIENCE, async || !problems(&broker).await.is_empty()).await;
        let [problem] = &problems(&broker).await[..] else { panic!("{:?}", problems(&broker).await) };
        let (found, error) = (problem["found"].as_str().unwrap(), if crashes { "crashing" } else { "no such card" });
        assert!(problem["kind"] == "held_job" && found.contains("partition p ") && found.contains(error), "{problem}");
        assert_eq!(problem["command"], "regent group workers --queue=jobs --retry --partition=p --offset=0");
        let stored: String = sqlx::query_scalar("SELECT string_agg(p::text, '') FROM queen.problems p")
            .fetch_one(&broker.db.pool)
            .await
            .unwrap();
        assert!(!stored.contains("no such card"), "{stored}");
        let series = r#"regent_held_job_failures{queue="jobs",group="workers",partition="p"}"#;
        assert!(broker.get("/metrics/prometheus").await.text.contains(series));

        assert!(broker.db.dead_letters().await.is_empty());
        assert_ne!(act(&broker, action).await["paused"], true);
        let message = next(&other).await;
        assert_eq!(message.transaction_id, expected);
        assert_eq!(broker.db.dead_letters().await.len(), usize::from(expected == "m1"));
        settle(&broker, false, vec![message.item("completed")]).await;
        eventually(PATIENCE, async || problems(&broker).await.iter().all(|problem| problem["kind"] != "held_job"))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_ends_only_the_pause_that_crashes_have_caused() {
    let broker = jobs(true, 2, json!({})).await;
    let switch = async |verb: &str| {
        let path = format!("/api/v1/consumer-groups/{GROUP}/queues/jobs/partitions/p/{verb}");
        broker.post_json(&path, &json!({})).await.expect(200);
    };
    crash(&broker, 5).await;
    act(&broker, "retry").await;
    crash(&broker, 1).await;
    switch("resume").await;
    crash(&broker, 1).await;
    switch("pause").await;
    assert_eq!(act(&broker, "retry").await["paused"], true);
    assert!(broker.pop(&worker()).await.is_empty());
    switch("resume").await;
    crash(&broker, 1).await;
    let seek = format!("/api/v1/consumer-groups/{GROUP}/queues/jobs/seek");
    broker.post_json(&seek, &json!({ "toEnd": true })).await.expect(200);
    broker.push_ids("jobs", "p", ["later"]).await;
    assert_eq!(next(&broker).await.transaction_id, "later");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashes_lead_to_a_dead_letter_if_a_limit_was_set_or_no_order_is_at_stake() {
    let broker = TestBroker::start().await;
    let cases = [
        (json!({}), "Default", None, 5),
        (json!({ "ordered": false }), "p", None, 5),
        (json!({ "maxDeliveries": 4 }), "p", None, 4),
        (json!({}), "p", Some(4), 4),
        (json!({ "maxDeliveries": 4 }), "p", Some(6), 6),
        (json!({ "maxDeliveries": 4, "ordered": false }), "p", Some(6), 6),
        (json!({ "maxDeliveries": 4 }), "p", Some(0), ENDLESS),
        (json!({ "maxDeliveries": 4, "ordered": false }), "p", Some(0), ENDLESS),
    ];
    for (nth, (options, partition, own, expected)) in cases.into_iter().enumerate() {
        let queue = format!("q{nth}");
        broker.configure(&queue, options).await;
        broker.push_ids(&queue, partition, ["m"]).await;
        let pop = Pop::partition(&queue, partition).set("keepOrder", true).set("fallbackMaxDeliveries", 5);
        let pop = own.into_iter().fold(pop, |pop, limit| pop.set("deliveryLimit", limit));
        let mut deliveries = 0;
        while deliveries < ENDLESS && !broker.pop(&pop).await.is_empty() {
            deliveries += 1;
            expire(&broker).await;
        }
        let letters = broker.db.dead_letters().await.iter().filter(|letter| letter.queue_name == queue).count();
        assert_eq!((deliveries, letters), (expected, usize::from(expected < ENDLESS)), "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_makes_a_dead_letter_of_a_held_job_and_frees_its_partition() {
    for (failures, error) in [(1, "no such card"), (4, "no such card"), (0, "crashing")] {
        let broker = TestBroker::sweeping(Road::Fused).await;
        let mut options = json!({ "retentionEnabled": true, "retentionSeconds": 3600 });
        if failures == 1 {
            (options["deadLetterQueue"], options["dlqAfterMaxRetries"]) = (false.into(), false.into());
        }
        broker.configure("jobs", options).await;
        broker.push_ids("jobs", "p", ["m0", "m1"]).await;
        let unheld = broker.pop(&Pop::queue("jobs").group("other").all()).await;
        broker.ack_one("other", unheld.messages[0].failed("its own error")).await;
        if failures == 0 {
            crash(&broker, 5).await
        } else {
            fail(&broker, failures).await
        }
        broker.db.age(3000).await;
        broker.push_ids("jobs", "p", ["young"]).await;
        if failures != 1 {
            assert!(broker.pop(&Pop::queue("jobs").group(GROUP)).await.is_empty());
        }
        broker.db.age(1000).await;
        eventually(PATIENCE, async || !broker.db.dead_letters().await.is_empty()).await;
        let [letter] = &broker.db.dead_letters().await[..] else { panic!("another group got a dead letter") };
        assert_eq!((letter.group_name.as_str(), letter.transaction_id.as_str()), (GROUP, "m0"));
        assert!(letter.reason.contains("retention") && letter.reason.contains(error), "{}", letter.reason);
        assert_eq!(next(&broker).await.transaction_id, "young");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_keeps_a_set_limit_and_a_pause_after_crashes() {
    let (source, target) = (jobs(true, 2, json!({})).await, TestBroker::start().await);
    crash(&source, 5).await;
    source
        .configure_reply(&json!({ "queue": "set", "mode": "merge", "options": { "retryLimit": 3 } }))
        .await
        .expect(200);
    source.push_ids("set", "p", ["m"]).await;
    import(&target, &[], &export(&source, &[]).await).await;
    assert!(target.pop(&worker()).await.is_empty());
    act(&target, "retry").await;
    for (pop, limit) in
        [(worker(), Some(&Value::Null)), (Pop::queue("set").set("details", true).set("keepOrder", true), None)]
    {
        let body = target.pop_reply(&pop).await.expect(200).json();
        assert_eq!((&body["retryLimit"], body["messages"][0].get("retryLimit")), (&json!(3), limit));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_retries_of_a_held_job_do_not_count_as_stuck() {
    // Brokers in the test process share their metrics.
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    client.configure("jobs", json!({ "retryDelayMax": 1 })).await;
    client.push_ids("jobs", "p", ["m0"]).await;
    for _ in 0..ENDLESS {
        let message = client.pop(&worker().wait_ms(20_000)).await.messages.remove(0);
        assert!(client.ack_one(GROUP, failure(&message)).await.success);
    }
    assert_eq!(client.metric("regent_pop_stuck_deliveries_total").await, 0.0);
}
