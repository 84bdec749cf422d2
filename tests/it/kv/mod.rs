//! Keys (`docs/reference/protocol/kv.md`): versions, preconditions, expiry, and what commits with them.

mod limits;
mod linearizable;
mod locks;
mod quotas;
mod riders;

use std::collections::BTreeSet;

use futures_util::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::{Client, Reply, Road, TestBroker};

async fn call(client: &Client, operations: Value) -> Reply {
    client.post_json("/api/v1/kv", &json!({ "operations": operations })).await
}

/// The answer to one operation on a key of the namespace `n`.
async fn one(client: &Client, mut operation: Value) -> Value {
    operation["ns"] = json!("n");
    let answer = call(client, json!([operation])).await.expect(200).json();
    answer["results"][0].clone()
}

async fn put(client: &Client, key: &str, value: Value) -> Value {
    one(client, json!({ "op": "put", "key": key, "value": value, "forever": true })).await
}

async fn get(client: &Client, key: &str) -> Value {
    one(client, json!({ "op": "get", "key": key })).await
}

/// A timer of queue `q`.
fn timer(key: &str, delay_ms: i64) -> Value {
    json!({ "op": "schedule", "queue": "q", "timerKey": key, "delayMs": delay_ms, "txn": key, "payload": "MQ==" })
}

fn version(answer: &Value) -> i64 {
    answer["version"].as_i64().unwrap_or_else(|| panic!("no version in {answer}"))
}

/// Of any number of clients at two brokers one makes the key, and the others see what it wrote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_many_makes_a_key() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    for round in 0..5 {
        let key = format!("k{round}");
        let tries = (0..12).map(|nth| {
            let (client, key) = (if nth % 2 == 0 { (*a).clone() } else { (*b).clone() }, key.clone());
            let operation = json!({ "op": "putIfAbsent", "key": key, "value": { "by": nth }, "ttlSeconds": 60 });
            async move { one(&client, operation).await }
        });
        let (won, lost): (Vec<Value>, Vec<Value>) =
            join_all(tries).await.into_iter().partition(|answer| answer["applied"] == true);
        assert_eq!(won.len(), 1, "{won:?}");
        for answer in lost {
            assert_eq!(
                (&answer["reason"], &answer["value"], &answer["version"]),
                (&json!("exists"), &won[0]["value"], &won[0]["version"])
            );
        }
    }
}

/// Every increment is one step of one history: nobody gets a sum twice, and versions grow with the sums.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_at_two_brokers_are_one_history() {
    const EACH: i64 = 15;
    const CLIENTS: i64 = 8;
    let a = TestBroker::start().await;
    let b = a.another().await;
    let clients = (0..CLIENTS).map(|nth| {
        let client = if nth % 2 == 0 { (*a).clone() } else { (*b).clone() };
        async move {
            let mut seen = Vec::new();
            for _ in 0..EACH {
                let operation = json!({ "op": "incr", "key": "c", "delta": 1, "max": 100, "forever": true });
                seen.push(one(&client, operation).await);
            }
            seen
        }
    });
    let answers: Vec<Value> = join_all(clients).await.concat();
    let (applied, refused): (Vec<&Value>, Vec<&Value>) = answers.iter().partition(|answer| answer["applied"] == true);
    let history: BTreeSet<(i64, i64)> =
        applied.iter().map(|answer| (answer["value"].as_i64().unwrap(), version(answer))).collect();
    assert_eq!(history.iter().map(|(sum, _)| *sum).collect::<Vec<_>>(), (1..=100).collect::<Vec<_>>());
    assert!(history.iter().zip(history.iter().skip(1)).all(|(one, next)| one.1 < next.1), "{history:?}");
    assert_eq!(refused.len() as i64, CLIENTS * EACH - 100);
    assert!(refused.iter().all(|answer| answer["reason"] == "limit" && answer["value"] == 100), "{refused:?}");
}

/// Versions grow over whatever happens to a key, and a used one wins no second time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_of_a_key_grow_over_deletion_expiry_and_restart() {
    let broker = TestBroker::start().await;
    let first = version(&put(&broker, "k", json!(1)).await);
    let stale =
        one(&broker, json!({ "op": "put", "key": "k", "value": 2, "forever": true, "expect": first + 1 })).await;
    assert_eq!((&stale["applied"], &stale["reason"], &stale["value"]), (&json!(false), &json!("version"), &json!(1)));
    let gone = one(&broker, json!({ "op": "delete", "key": "k", "expect": first })).await;
    assert_eq!((&gone["applied"], &gone["value"], version(&gone)), (&json!(true), &Value::Null, 0));
    assert_eq!(one(&broker, json!({ "op": "delete", "key": "k" })).await["reason"], "absent");
    let second = version(&one(&broker, json!({ "op": "put", "key": "k", "value": 1, "ttlSeconds": 60 })).await);
    assert!(second > first);
    broker.db.execute("UPDATE queen.kv SET expires_at = now() - interval '1 second'").await;
    let third = version(&one(&broker, json!({ "op": "putIfAbsent", "key": "k", "value": 1, "forever": true })).await);
    assert!(third > second);
    let broker = broker.restart().await;
    assert_eq!(version(&get(&broker, "k").await), third);
    assert!(version(&put(&broker, "k", json!(1)).await) > third);
}

/// A row that has expired is absent for every operation, though nothing has deleted it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_key_is_absent_before_any_sweep() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.state.timers.sweeper = false).await;
    for key in ["get", "put", "incr", "expect"] {
        let set = one(&broker, json!({ "op": "put", "key": key, "value": { "an": "object" }, "ttlSeconds": 60 })).await;
        assert_eq!(set["applied"], true);
    }
    let kept = get(&broker, "get").await;
    assert!(kept["expiresAt"].as_str().unwrap().ends_with('Z'), "{kept}");
    broker.db.execute("UPDATE queen.kv SET expires_at = now() - interval '1 millisecond'").await;
    assert_eq!(get(&broker, "get").await, json!({ "index": 0, "op": "get", "found": false, "key": "get" }));
    let page = one(&broker, json!({ "op": "getPrefix", "prefix": "g" })).await;
    assert_eq!(page["rows"], json!([]));
    let wins = one(&broker, json!({ "op": "putIfAbsent", "key": "put", "value": 1, "forever": true })).await;
    assert_eq!(wins["applied"], true);
    let counts = one(&broker, json!({ "op": "incr", "key": "incr", "delta": 1, "ttlSeconds": 60 })).await;
    assert_eq!((&counts["applied"], &counts["value"]), (&json!(true), &json!(1)));
    let expects = one(&broker, json!({ "op": "put", "key": "expect", "value": 1, "forever": true, "expect": 1 })).await;
    assert_eq!((&expects["reason"], &expects["version"]), (&json!("absent"), &json!(0)));
    let all = broker.post_json("/api/v1/resources/kv/list", &json!({ "namespace": "n", "includeExpired": true })).await;
    assert_eq!(all.expect(200).json()["rows"].as_array().unwrap().len(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefixes_are_bytes_and_pages_follow_each_other() {
    let broker = TestBroker::start().await;
    for key in ["walk%_:a", "walk%_:b", "walk%_:c", "walkXY:d", "scan/1", "scanX/2", "scan/\u{10ffff}"] {
        put(&broker, key, json!(key)).await;
    }
    let keys = |page: &Value| -> Vec<String> {
        page["rows"].as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap().to_owned()).collect()
    };
    let page = one(&broker, json!({ "op": "getPrefix", "prefix": "walk%_:", "limit": 2, "keysOnly": true })).await;
    assert_eq!(
        (keys(&page), &page["truncated"], &page["nextAfter"]),
        (vec!["walk%_:a".into(), "walk%_:b".into()], &json!(true), &json!("walk%_:b"))
    );
    assert!(page["rows"][0].get("value").is_none());
    let page =
        one(&broker, json!({ "op": "getPrefix", "prefix": "walk%_:", "limit": 2, "after": page["nextAfter"] })).await;
    assert_eq!(
        (keys(&page), &page["truncated"], &page["nextAfter"]),
        (vec!["walk%_:c".into()], &json!(false), &Value::Null)
    );
    let page = one(&broker, json!({ "op": "getPrefix", "prefix": "scan/" })).await;
    assert_eq!(keys(&page), ["scan/1", "scan/\u{10ffff}"]);
    let many = one(&broker, json!({ "op": "getMany", "keys": ["scan/1", "none", "scanX/2"] })).await;
    assert_eq!((keys(&many), &many["missing"]), (vec!["scan/1".into(), "scanX/2".into()], &json!(["none"])));
}

/// The path routes take keys with slashes, raw or escaped, and no query string.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_may_stand_in_the_path() {
    let broker = TestBroker::start().await;
    let body = json!({ "value": null, "ttlSeconds": 60 }).to_string();
    let put = broker.try_send(Method::PUT, "/api/v1/kv/o/a/b", Some(body.into())).await.unwrap().expect(200).json();
    let read = broker.get("/api/v1/kv/o/a%2Fb").await.expect(200);
    assert_eq!(read.headers["etag"], format!("\"{}\"", put["version"]));
    let read = read.json();
    assert_eq!((&read["found"], &read["value"], &read["key"]), (&json!(true), &Value::Null, &json!("a/b")));
    let refusal = broker.get("/api/v1/kv/o/a/b?x=1").await.expect(400).json();
    assert_eq!(refusal["error"], "kv_no_query_string");
    for body in [None, Some("{}".into())] {
        let gone = broker.try_send(Method::DELETE, "/api/v1/kv/o/a%2Fb", body).await.unwrap().expect(200).json();
        assert_eq!(gone["op"], "delete");
    }
    assert_eq!(broker.get("/api/v1/resources/kv/namespaces").await.expect(200).json(), json!({ "namespaces": [] }));
}

/// A shape error refuses the whole call; too much is a 413.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_breaks_a_rule_writes_nothing() {
    let broker = TestBroker::start().await;
    let good = json!({ "op": "put", "ns": "n", "key": "k", "value": 1, "forever": true });
    for (bad, status, reason) in [
        (json!({ "op": "put", "ns": "n", "key": "l", "value": 1 }), 400, "kv_expiry_not_specified"),
        (json!({ "op": "get", "ns": "n", "key": "k" }), 400, "kv_bad_request"),
        (json!({ "op": "get", "ns": "NOT A NAMESPACE", "key": "k" }), 400, "kv_bad_request"),
        (
            json!({ "op": "put", "ns": "n", "key": "l", "value": "x".repeat(70_000), "forever": true }),
            413,
            "payload_too_large",
        ),
    ] {
        let answer = call(&broker, json!([good, bad])).await.expect(status).json();
        assert_eq!(answer["reason"], reason, "{answer}");
    }
    assert_eq!(get(&broker, "k").await["found"], false);
    assert_eq!(call(&broker, json!([])).await.expect(200).json(), json!({ "results": [] }));
}

/// `POST /api/v1/system/kv-timers`: for every broker, and kept.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_keys_answer_so_on_every_broker() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    put(&a, "k", json!(1)).await;
    let told = a.post_json("/api/v1/system/kv-timers", &json!({ "kv": false })).await.expect(200).json();
    assert_eq!(
        (&told["kvEnabled"], &told["timersFireEnabled"], &told["mirrored"]),
        (&json!(false), &json!(true), &json!(true))
    );
    for client in [&**a, &*b] {
        let answer = client.get("/api/v1/kv/n/k").await.expect(503);
        assert_eq!(
            (answer.headers["retry-after"].to_str().unwrap(), &answer.json()["error"]),
            ("1", &json!("kv_disabled"))
        );
        let bundle = json!({ "operations": [], "kv": [{ "op": "get", "ns": "n", "key": "k" }] });
        assert_eq!(client.post_json("/api/v1/transaction", &bundle).await.expect(403).json()["reason"], "kv_disabled");
    }
    b.post_json("/api/v1/system/kv-timers", &json!({ "kv": true })).await.expect(200);
    assert_eq!(get(&a, "k").await["value"], 1);
    a.post_json("/api/v1/system/kv-timers", &json!({})).await.expect(400);
}
