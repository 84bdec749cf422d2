//! The request and its answer: shape, index space, status codes.

use serde_json::{Value, json};

use super::{GROUP, ack_op, commits, dump, leased, leaseless_op, push_op, reply};
use crate::harness::{Broker, Database, PATIENCE, Pop, Road, TestBroker, eventually, keys_of, member};

fn keys(value: &str) -> Vec<String> {
    keys_of(value)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_response_lists_operations_in_request_order_with_the_documented_keys() {
    let broker = TestBroker::start().await;
    let popped = leased(&broker, &["a", "b"]).await;
    let items = json!([{ "queue": "out", "payload": 1 }, { "queue": "out", "transactionId": "o2", "data": 2 }]);
    let operations = [
        ack_op(&popped.messages[0], "completed"),
        json!({ "type": "push", "items": items }),
        json!({ "type": "push", "items": [] }),
        ack_op(&popped.messages[1], "completed"),
        push_op("out", "x", "o3"),
    ];
    let answer = reply(&broker, &operations).await.expect(200);
    assert_eq!(answer.headers["content-type"], "application/json");
    assert_eq!(keys(&answer.text), ["transactionId", "success", "results"]);
    let body = answer.json();
    let results = body["results"].as_array().unwrap();
    let shape: Vec<_> = results.iter().map(|r| (r["index"].as_i64().unwrap(), r["type"].as_str().unwrap())).collect();
    assert_eq!(shape, [(0, "ack"), (1, "push"), (2, "push"), (3, "ack"), (4, "push")]);
    let raw: Vec<Box<serde_json::value::RawValue>> = serde_json::from_str(&member(&answer.text, "results")).unwrap();
    assert_eq!(keys(raw[0].get()), ["index", "type", "success", "transactionId", "error", "dlq"]);
    assert_eq!(keys(raw[1].get()), ["index", "type", "success", "transactionId", "messageId", "queueName"]);
    assert_eq!(
        results[0],
        json!({"index": 0, "type": "ack", "success": true, "transactionId": "a", "error": null, "dlq": false})
    );
    assert_eq!((&results[2]["transactionId"], &results[2]["queueName"]), (&json!("o2"), &json!("out")));
    assert_eq!(results[1]["transactionId"], results[1]["messageId"], "an id that was left out is the message's");
    for id in [&body["transactionId"], &results[1]["messageId"], &results[2]["messageId"]] {
        let id: uuid::Uuid = id.as_str().unwrap().parse().unwrap();
        assert_eq!(id.get_version_num(), 7);
    }
    assert!(results.iter().all(|r| r.get("messageId") != Some(&body["transactionId"])), "it is no message's id");
}

/// Taken for absent, a name that is no Unicode would put the message into another partition or past its deduplication.
#[tokio::test(flavor = "multi_thread")]
async fn a_pushed_name_that_is_no_unicode_is_refused_and_not_replaced_by_a_default() {
    let broker = TestBroker::start().await;
    for field in ["queue", "partition", "transactionId"] {
        for flat in [true, false] {
            let mut item = json!({ "queue": "out", "partition": "p", "transactionId": "x", "payload": 1 });
            item[field] = json!("ODD");
            let operation = if flat {
                item["type"] = json!("push");
                item
            } else {
                json!({ "type": "push", "items": [item] })
            };
            let body = json!({ "operations": [push_op("out", "p", "y"), operation] });
            let body = body.to_string().replace("ODD", r"id-\ud83d");
            let answer = broker.post("/api/v1/transaction", body).await.expect(400).json();
            assert_eq!((&answer["success"], &answer["reason"]), (&json!(false), &json!("bad_request")), "{answer}");
            assert!(answer["error"].as_str().unwrap().contains(&format!("{field} must be")), "{answer}");
        }
    }
    assert!(broker.db.queue_names().await.is_empty(), "nothing has happened");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_of_nothing_commits() {
    let broker = TestBroker::start().await;
    for body in [
        json!({ "operations": [] }),
        json!({ "operations": [{ "type": "push", "items": [] }], "kv": null, "timers": [], "requiredLeases": null }),
    ] {
        let answer = broker.post_json("/api/v1/transaction", &body).await.expect(200).json();
        assert_eq!((&answer["success"], &answer["results"]), (&json!(true), &json!([])), "{answer}");
    }
}

/// A shape error is a 400 in the envelope of this route, and nothing has happened, valid operations before it included.
#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_bundle_is_refused_whole() {
    let broker = TestBroker::start().await;
    let before = dump(&broker.db).await;
    let good = push_op("q", "p", "a").to_string();
    for (body, words) in [
        ("{".to_owned(), "bad body:"),
        ("[]".to_owned(), "bad body:"),
        ("{}".to_owned(), "operations"),
        (r#"{"operations":{}}"#.to_owned(), "operations"),
        (
            format!(r#"{{"operations":[{good},{{"queue":"q"}}]}}"#),
            "segments transaction supports only push and ack operations",
        ),
        (
            format!(r#"{{"operations":[{good},{{"type":"kv"}}]}}"#),
            "segments transaction supports only push and ack operations",
        ),
        (format!(r#"{{"operations":[{good},{{"type":"push"}}]}}"#), "operations[1].queue"),
        (
            format!(r#"{{"operations":[{good},{{"type":"push","items":[{{"queue":7}}]}}]}}"#),
            "operations[1].items[0].queue",
        ),
        (format!(r#"{{"operations":[{good}],"kv":{{}}}}"#), "kv"),
        (format!(r#"{{"operations":[{good}],"timers":1}}"#), "timers"),
        (format!(r#"{{"operations":[{good}],"kv":[{{"op":"getPrefix","ns":"n","prefix":"k"}}]}}"#), "prefix"),
        (format!(r#"{{"operations":[{good}],"timers":[{{"op":"cancel"}}]}}"#), "timers_bad_request"),
    ] {
        let answer = broker.post("/api/v1/transaction", body.clone()).await.expect(400);
        assert_eq!(keys(&answer.text).len(), 5, "{}", answer.text);
        let answer = answer.json();
        let expected: (Value, Value, Value) = (json!(false), json!("bad_request"), json!([]));
        assert_eq!(
            (&answer["success"], &answer["reason"], &answer["results"]),
            (&expected.0, &expected.1, &expected.2)
        );
        assert!(answer["error"].as_str().unwrap().contains(words), "{body}: {answer}");
        assert!(answer["transactionId"].is_string());
    }
    assert_eq!(dump(&broker.db).await, before);
    let too_long = "x".repeat(1025);
    for field in ["queue", "partition", "transactionId"] {
        let mut item = json!({ "type": "push", "queue": "q" });
        item[field] = json!(too_long);
        let answer = reply(&broker, &[item]).await.expect(400).json();
        assert!(answer["error"].as_str().unwrap().contains(field), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_methods_are_no_such_route() {
    let broker = TestBroker::start().await;
    let answer = broker.get("/api/v1/transaction").await.expect(404).json();
    assert_eq!(answer["code"], "no_such_route");
}

/// It is never spooled: nothing is there when the database is back.
#[tokio::test(flavor = "multi_thread")]
async fn without_a_database_a_bundle_is_answered_503_in_the_envelope() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    broker.push_ids("q", "p", ["a"]).await;
    proxy.go_down();
    let answer = reply(&broker, &[push_op("q", "p", "b")]).await.expect(503);
    assert!(answer.headers.contains_key("retry-after"));
    let answer = answer.json();
    assert_eq!(
        (&answer["success"], &answer["reason"], &answer["results"]),
        (&json!(false), &json!("db_error"), &json!([]))
    );
    proxy.come_back();
    eventually(PATIENCE, || broker.is_healthy()).await;
    assert_eq!(broker.db.last_offset("q", "p").await, Some(0));
}

/// Past the bound, 429 and nothing done; below it, bundles wait.
#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_broker_refuses_bundles_with_429() {
    let db = Database::migrated().await;
    let variables =
        [("DATABASE_URL", db.url.as_str()), ("REGENT_REQUESTS_WAITING_MAX", "2"), ("REGENT_TRANSACTION_LANES", "1")];
    let broker = Broker::from_environment(variables).await.unwrap();
    broker.push_ids("q", "p", ["first"]).await;
    let mut holder = db.pool.begin().await.unwrap();
    sqlx::query("SELECT 1 FROM queen.log_partitions FOR UPDATE").execute(&mut *holder).await.unwrap();
    let send = |n: usize| {
        let client = (*broker).clone();
        async move { (format!("m{n}"), reply(&client, &[push_op("q", "p", &format!("m{n}"))]).await) }
    };
    let mut sent = tokio::task::JoinSet::new();
    // An idle lane takes any number of requests that arrive together, so it must be blocked before the others are sent.
    sent.spawn(send(0));
    eventually(PATIENCE, async || db.lock_waits("%FOR NO KEY UPDATE OF p%").await == 1).await;
    for n in 1..12 {
        sent.spawn(send(n));
    }
    // Two of the eleven wait, and nine are refused at once.
    for _ in 0..9 {
        let (_, answer) = sent.join_next().await.unwrap().unwrap();
        assert_eq!(answer.status, 429, "{}", answer.text);
        assert!(answer.headers.contains_key("retry-after"));
        assert_eq!(answer.json()["success"], false);
    }
    holder.rollback().await.unwrap();
    let mut accepted = vec!["first".to_owned()];
    for (id, answer) in sent.join_all().await {
        assert_eq!(answer.expect(200).json()["success"], true);
        accepted.push(id);
    }
    let mut stored = super::stored(&broker, "q", "p").await;
    stored.sort();
    accepted.sort();
    assert_eq!(stored, accepted);
}

/// A retry of a committed bundle says so; one that only acks, without a lease, succeeds.
#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_sent_again_writes_nothing_twice() {
    let broker = TestBroker::start().await;
    let popped = leased(&broker, &["a", "b"]).await;
    let push = [push_op("out", "p", "o")];
    commits(&broker, &push).await;
    super::rolls_back(&broker, &broker.db, json!({ "operations": push }), "duplicate", "QDUP").await;
    let acks: Vec<Value> = popped.messages.iter().map(|m| leaseless_op(m, "completed")).collect();
    commits(&broker, &acks).await;
    let before = dump(&broker.db).await;
    commits(&broker, &acks).await;
    assert_eq!(dump(&broker.db).await, before);
    // The first attempt released the lease. The broker checks the lease id first, so a retry that names it is rejected.
    let with_lease: Vec<Value> = popped.messages.iter().map(|m| ack_op(m, "completed")).collect();
    super::rolls_back(&broker, &broker.db, json!({ "operations": with_lease }), "ack_rejected", "lease").await;
    assert!(broker.pop(&Pop::queue("in").group(GROUP)).await.is_empty());
}
