//! The parameters with which Regent's workers and `regent consume` ask for safer behaviour.

use serde_json::{Value, json};

use crate::harness::{PATIENCE, Pop, TestBroker, eventually};
use crate::transfer::{export, import};

async fn merge(broker: &TestBroker, queue: &str, options: Value) {
    broker.configure_reply(&json!({"queue": queue, "mode": "merge", "options": options})).await.expect(200);
}

async fn unfinished(broker: &TestBroker, pop: Pop) -> Value {
    broker.pop_reply(&pop.set("reportUnfinished", true)).await.expect(200).json()["unfinished"].clone()
}

fn namespace() -> Pop {
    Pop::discover().set("namespace", "shop")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_lease_time_that_was_set_is_preferred() {
    let broker = TestBroker::start().await;
    for (nth, (mode, options, seconds)) in [
        ("merge", json!({}), 30),
        ("merge", json!({"leaseTime": 300}), 300),
        ("merge", json!({"retryLimit": 1}), 300),
        ("replace", json!({"leaseTime": 300}), 30),
        ("replace", json!({"leaseTime": "1h"}), 3600),
        ("replace", json!({}), 30),
        ("merge", json!({"leaseTime": 20}), 20),
        ("merge", json!({"leaseTime": null}), 30),
    ]
    .into_iter()
    .enumerate()
    {
        broker.configure_reply(&json!({"queue": "q", "mode": mode, "options": options})).await.expect(200);
        broker.push_ids("q", &nth.to_string(), ["m"]).await;
        let popped = broker.pop_reply(&Pop::queue("q").lease(30).set("preferLeaseTime", true)).await.json();
        assert_eq!(popped["leaseSeconds"], seconds, "{mode} {options}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_keeps_whether_a_lease_time_was_set() {
    let (source, target) = (TestBroker::start().await, TestBroker::start().await);
    for queue in ["set", "unset"] {
        source.push_ids(queue, "p", ["m"]).await;
    }
    merge(&source, "set", json!({"leaseTime": 60})).await;
    import(&target, &[], &export(&source, &[]).await).await;
    for (queue, seconds) in [("set", 60), ("unset", 30)] {
        let popped = target.pop_reply(&Pop::queue(queue).lease(30).set("preferLeaseTime", true)).await.json();
        assert_eq!(popped["leaseSeconds"], seconds, "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_lease_of_a_namespace_has_one_length() {
    let broker = TestBroker::start().await;
    for queue in ["shop.quick", "shop.slow"] {
        broker.push_ids(queue, "p", ["m"]).await;
    }
    merge(&broker, "shop.slow", json!({"leaseTime": 3600})).await;
    let pop = namespace().partitions(9).lease(30).set("preferLeaseTime", true);
    for _ in 0..2 {
        let popped = broker.pop_reply(&pop).await.expect(200).json();
        assert_eq!(popped["partitionsClaimed"], 1);
        assert_eq!(popped["leaseSeconds"], if popped["messages"][0]["queue"] == "shop.slow" { 3600 } else { 30 });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strict_pop_takes_nothing_from_a_group_with_another_conflation() {
    let broker = TestBroker::start().await;
    let conflating = Pop::queue("shop.q").group("g").all().set("conflation", true);
    broker.push_ids("shop.q", "first", ["m"]).await;
    assert_eq!(broker.pop(&conflating).await.ids(), ["m"]);
    broker.push_ids("shop.q", "p", ["a", "b"]).await;
    for pop in [Pop::queue("shop.q"), namespace()] {
        let pop = pop.group("g").all().set("conflation", false).set("strictConflation", true);
        let popped = broker.pop_reply(&pop).await.expect(200).json();
        assert_eq!((&popped["messages"], &popped["conflationConflict"]), (&json!([]), &json!(true)));
    }
    assert_eq!(broker.pop(&conflating).await.ids(), ["b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guarded_pop_creates_no_group_that_would_repeat_finished_jobs() {
    let broker = TestBroker::start().await;
    let guarded = |pop: Pop, group: &str| pop.group(group).all().set("guardStart", true);
    for queue in ["shop.jobs", "log"] {
        broker.push_ids(queue, "p", ["a", "b"]).await;
    }
    merge(&broker, "shop.jobs", json!({"ordered": false})).await;
    assert_eq!(broker.pop(&Pop::queue("shop.jobs").batch(1)).await.ids(), ["a"]);
    assert_eq!(broker.pop(&guarded(Pop::queue("shop.jobs"), "early").batch(1)).await.ids(), ["a"]);
    for queue in ["shop.jobs", "log"] {
        assert!(!broker.pop(&Pop::queue(queue).auto_ack()).await.is_empty());
    }
    for pop in [Pop::queue("shop.jobs"), namespace(), Pop::queue("shop.jobs")] {
        let refused = broker.pop_reply(&guarded(pop, "late")).await.expect(409);
        assert!(refused.text.contains("shop.jobs"), "{}", refused.text);
    }
    assert_eq!(broker.pop(&guarded(Pop::queue("shop.jobs"), "early")).await.ids(), ["b"]);
    assert_eq!(broker.pop(&guarded(Pop::queue("log"), "late")).await.ids(), ["a", "b"]);
    assert_eq!(broker.pop(&namespace().group("late").all().batch(1)).await.ids(), ["a"]);
    assert_eq!(broker.pop(&guarded(namespace(), "late")).await.ids(), ["b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_pop_reports_leased_paused_and_spooled_messages() {
    let broker = TestBroker::start().await;
    for (queue, ordered) in [("shop.log", true), ("shop.jobs", false)] {
        broker.push_ids(queue, "p", ["m"]).await;
        merge(&broker, queue, json!({"ordered": ordered})).await;
        assert_eq!(broker.pop(&Pop::queue(queue).auto_ack()).await.ids(), ["m"]);
        assert_eq!(unfinished(&broker, Pop::queue(queue)).await, "none");
    }
    assert_eq!(unfinished(&broker, namespace()).await, "none");
    broker.push_ids("shop.jobs", "p", ["leased"]).await;
    assert_eq!(broker.pop(&Pop::queue("shop.jobs")).await.ids(), ["leased"]);
    broker.post_json("/api/v1/resources/queues/shop.log/pause", &json!({})).await.expect(200);
    broker.push_ids("shop.log", "p", ["paused"]).await;
    for pop in [Pop::queue("shop.jobs"), Pop::queue("shop.log"), namespace()] {
        assert_eq!(unfinished(&broker, pop).await, "waiting");
    }
    broker.configure("later", json!({})).await;
    broker.post_json("/api/v1/system/maintenance", &json!({"enabled": true})).await.expect(200);
    broker.push(json!([{"queue": "later", "payload": "spooled"}])).await;
    assert_eq!(unfinished(&broker, Pop::queue("later")).await, "arriving");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_behind_an_unprocessed_ack_from_sql_is_arriving() {
    let broker = TestBroker::start().await;
    broker
        .db
        .execute("CREATE FUNCTION queen.keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")
        .await;
    broker
        .db
        .execute("CREATE TRIGGER keep BEFORE DELETE ON queen.staged_acks FOR EACH ROW EXECUTE FUNCTION queen.keep()")
        .await;
    for (queue, ids, expected) in [("shop.done", &["a"][..], "none"), ("shop.log", &["a", "b"], "arriving")] {
        broker.push_ids(queue, "p", ids.iter().copied()).await;
        let popped = broker.pop_reply(&Pop::queue(queue).batch(1)).await.expect(200).json();
        sqlx::query("SELECT queen.ack($1)").bind(popped["leaseId"].as_str()).execute(&broker.db.pool).await.unwrap();
        assert_eq!(unfinished(&broker, Pop::queue(queue)).await, expected);
    }
    assert_eq!(unfinished(&broker, namespace()).await, "arriving");
    broker.push_ids("other", "p", ["leased"]).await;
    assert_eq!(broker.pop(&Pop::queue("other")).await.ids(), ["leased"]);
    assert_eq!(unfinished(&broker, Pop::queue("other")).await, "waiting");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leased_message_is_found_beyond_the_first_partitions() {
    let broker = TestBroker::start().await;
    let items = (0..1001).map(|nth| json!({"queue": "q", "partition": nth.to_string(), "payload": 1}));
    broker.push(items.collect()).await;
    let pop = || Pop::queue("q").group("g");
    eventually(PATIENCE, async || unfinished(&broker, pop()).await == "none").await;
    broker.push_ids("q", "the last by name", ["m"]).await;
    assert_eq!(broker.pop(&pop()).await.ids(), ["m"]);
    assert_eq!(unfinished(&broker, pop()).await, "waiting");
}
