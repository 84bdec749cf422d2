//! A request that deletes, cancels or seeks ignores no name. Push, pop and ack ignore none that decides about delivery.

use regent::http::routes::{Deletion, Method, Route};
use regent::http::table;
use regex::Regex;
use serde_json::{Value, json};

use crate::harness::{Client, Pop, Reply, TestBroker};

async fn send(client: &Client, route: &Route, query: &str, body: Option<&str>) -> Reply {
    let path = Regex::new(r"\{[^}]*\}").unwrap().replace_all(route.path, "q");
    let method = route.method.into_str().parse().unwrap();
    client.try_send(method, &format!("{path}{query}"), body.map(|body| body.to_owned().into())).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_deleting_route_supports_or_refuses_a_dry_run_and_a_time_limit() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "q", ["q"]).await;
    let deleting = Regex::new("(?i)delete|erase|remove|empty|discard|cancel|cursor|replay").unwrap();
    for route in table::all().filter(|route| route.method != Method::Get) {
        assert!(route.can_delete() || !deleting.is_match(route.summary), "{} needs `.deletes()`", route.path);
        if !route.can_delete() {
            continue;
        }
        for (name, value) in [("dryRun", "=true"), ("dryRun", ""), ("before", "=2020-01-01T00:00:00Z"), ("before", "=")]
        {
            let is_declared = route.query.iter().copied().flatten().any(|parameter| parameter.name == name);
            let reply = send(&broker, route, &format!("?{name}{value}"), None).await;
            let status = if is_declared { 200 } else { 400 };
            assert!(reply.status == status && reply.text.contains(name), "{}?{name}: {}", route.path, reply.text);
        }
        if route.method == Method::Delete {
            for body in [r#"{"dryRun": true}"#, r#"{"before": "2020-01-01T00:00:00Z"}"#] {
                let reply = send(&broker, route, "", Some(body)).await;
                assert!(reply.status == 400 && reply.text.contains("body field"), "{}: {}", route.path, reply.text);
            }
        }
    }
    let others = "/api/v1/resources/queues/q?dryRun=false";
    let reply = broker.try_send(reqwest::Method::DELETE, others, None).await.unwrap();
    assert_eq!(reply.expect(200).json()["deleted"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_post_that_deletes_refuses_both_fields_in_its_body() {
    let broker = TestBroker::start().await;
    let delete = r#""op": "delete", "ns": "n", "key": "k""#;
    let cancel = r#""op": "cancel", "queue": "q", "timerKey": "k""#;
    for (name, value) in [("dryRun", "true"), ("before", r#""2020-01-01T00:00:00Z""#)] {
        let field = format!(r#""{name}": {value}"#);
        for route in table::all().filter(|route| route.method == Method::Post && route.can_delete()) {
            let declared = route.body.map(|(schema, _)| schema.fields()).unwrap_or_default();
            let is_reported = name == "before" && route.path.ends_with("/configure");
            if route.is_page || is_reported || declared.iter().any(|(field, _)| field == name) {
                continue;
            }
            let reply = send(&broker, route, "", Some(&format!(r#"{{{field}, "operations": []}}"#))).await;
            assert!(reply.status == 400 && reply.text.contains(name), "{} {name}: {}", route.path, reply.text);
        }
        for (path, body) in [
            ("kv", format!("[{{{delete}, {field}}}]")),
            ("timers", format!("[{{{cancel}, {field}}}]")),
            ("transaction", format!(r#"{{"operations": [], "kv": [{{{delete}, {field}}}]}}"#)),
            ("transaction", format!(r#"{{"operations": [], "timers": [{{{cancel}, {field}}}]}}"#)),
        ] {
            assert!(broker.post(&format!("/api/v1/{path}"), body).await.expect(400).text.contains(name), "{path}");
        }
    }
    broker.post("/api/v1/kv", format!(r#"{{"dryRun": false, "operations": [{{{delete}}}]}}"#)).await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filter_that_would_be_ignored_is_refused() {
    let broker = TestBroker::start().await;
    for (method, path, filter, body) in [
        ("POST", "consumer-groups/g/queues/q/jobs/dead-letter", "partition", r#"{"all": true}"#),
        ("POST", "consumer-groups/g/queues/q/jobs/retry", "state", r#"{"all": true}"#),
        ("POST", "consumer-groups/g/queues/q/seek", "partition", r#"{"toEnd": true}"#),
        ("POST", "dlq/delete", "consumerGroup", r#"{"queue": "q"}"#),
        ("POST", "consumer-groups/g/queues/q/pause", "partition", ""),
        ("POST", "resources/queues/q/pause", "consumerGroup", ""),
        ("DELETE", "consumer-groups/g", "queue", ""),
        ("DELETE", "resources/queues/q", "partition", ""),
    ] {
        let target = format!("/api/v1/{path}?{filter}=ann");
        let reply = broker.try_send(method.parse().unwrap(), &target, Some(body.into())).await.unwrap();
        assert!(reply.status == 400 && reply.text.contains(filter), "{target}: {}", reply.text);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_time_range_or_a_filter_in_the_body_is_not_ignored() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "bob", ["kept"]).await;
    for (method, path, body, status, piece) in [
        ("DELETE", "dlq?queue=q&since=2099-01-01T00:00:00Z", "", 400, "since"),
        ("DELETE", "dlq?queue=q&causes=1", "", 400, "causes"),
        ("DELETE", "dlq?queue=q", r#"{"consumerGroup": "g"}"#, 400, "consumerGroup"),
        ("DELETE", "resources/queues/q/messages", r#"{"partition": "ann"}"#, 400, "partition"),
        ("POST", "consumer-groups/g/queues/q/seek", r#"{"toEnd": true, "partition": "ann"}"#, 400, "partition"),
        ("POST", "consumer-groups/g/queues/q/seek", r#"{"toEnd": true, "partitions": ["ann"]}"#, 400, "partition"),
        ("POST", "resources/queues/q/pause", r#"{"partition": "ann"}"#, 400, "partition"),
        ("DELETE", "consumer-groups/g/queues/q", r#"{"queueName": "other"}"#, 400, "queueName"),
        ("DELETE", "resources/queues/q", "dryRun=true", 400, "bad body"),
        ("DELETE", "resources/queues/q/messages?dry_run=true", "", 400, "dry_run (use dryRun)"),
        ("DELETE", "dlq?queue=q&consumer_group=g", "", 400, "consumer_group (use consumerGroup)"),
        ("DELETE", "dlq?queue=q", "null", 200, "success"),
        ("DELETE", "dlq?queue=q", r#"{"dryRun": false}"#, 200, "success"),
    ] {
        let target = format!("/api/v1/{path}");
        let reply = broker.try_send(method.parse().unwrap(), &target, Some(body.into())).await.unwrap();
        assert!(reply.status == status && reply.text.contains(piece), "{target} {body}: {}", reply.text);
    }
    broker.get("/api/v1/resources/queues/q/partitions/bob/messages/kept").await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_deleting_route_refuses_a_name_that_it_does_not_declare() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "q", ["q"]).await;
    for route in table::all().filter(|route| route.can_delete()) {
        let mut replies = vec![send(&broker, route, "?pretend=1", None).await];
        if !route.is_page && route.deletion != Deletion::ByContent {
            replies.push(send(&broker, route, "", Some(r#"{"pretend": 1}"#)).await);
        }
        for reply in replies {
            assert!(reply.status == 400 && reply.text.contains("pretend"), "{}: {}", route.path, reply.text);
        }
    }
    assert_eq!(broker.pop(&Pop::queue("q")).await.ids(), ["q"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operation_that_deletes_or_cancels_refuses_the_names_of_no_such_operation() {
    let broker = TestBroker::start().await;
    let put = json!({"op": "put", "ns": "n", "key": "k", "value": 1, "forever": true, "note": "is ignored"});
    broker.post("/api/v1/kv", json!([put]).to_string()).await.expect(200);
    let with = |mut object: Value, name: &str| {
        object[name] = 7.into();
        object
    };
    let delete = json!({"op": "delete", "ns": "n", "key": "k"});
    let cancel = json!({"op": "cancel", "queue": "q", "timerKey": "k"});
    let cycle = |change: Value| json!({"query_id": "a", "partition_id": "b", "state_ops": [change]});
    let forget = json!({"type": "delete", "key": "k"});
    for name in ["expected", "dry_run", "value", "partition"] {
        let (odd_delete, odd_cancel) = (with(delete.clone(), name), with(cancel.clone(), name));
        for (path, body) in [
            ("/api/v1/kv", json!([odd_delete])),
            ("/api/v1/kv", with(json!({"operations": [delete]}), name)),
            ("/api/v1/timers", json!([odd_cancel])),
            ("/api/v1/timers", with(json!({"operations": [cancel]}), name)),
            ("/api/v1/transaction", json!({"operations": [], "kv": [odd_delete]})),
            ("/api/v1/transaction", json!({"operations": [], "timers": [odd_cancel]})),
            ("/api/v1/transaction", with(json!({"operations": [], "kv": [delete]}), name)),
            ("/api/v1/transaction", with(json!({"operations": [], "timers": [cancel]}), name)),
            ("/streams/v1/cycle", cycle(with(forget.clone(), name))),
            ("/streams/v1/cycle", with(cycle(forget.clone()), name)),
        ] {
            let reply = broker.post(path, body.to_string()).await;
            assert!(reply.status == 400 && reply.text.contains(&format!("field {name}")), "{body}: {}", reply.text);
        }
    }
    assert_eq!(broker.get("/api/v1/kv/n/k").await.expect(200).json()["found"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_refuses_the_names_that_it_would_lose() {
    let broker = TestBroker::start().await;
    for (name, instead) in [
        ("id", "transactionId"),
        ("job_id", "transactionId"),
        ("transactionID", "transactionId"),
        ("runAt", "deliverAt"),
        ("run_at", "deliverAt"),
        ("deliver_at", "deliverAt"),
        ("delay", "delayMs"),
        ("delay_ms", "delayMs"),
        ("Partition", "partition"),
        ("partiton", "partition"),
        ("key", "a timer"),
        ("wait_for_earlier", "the header"),
    ] {
        let item = json!({"queue": "q", "payload": 1, name: "5"});
        let mut flat = item.clone();
        flat["type"] = "push".into();
        for (path, body) in [
            ("push", json!({"items": [{"queue": "q", "payload": 0}, item]})),
            ("transaction", json!({"operations": [{"type": "push", "items": [item]}]})),
            ("transaction", json!({"operations": [flat]})),
        ] {
            let text = broker.post(&format!("/api/v1/{path}"), body.to_string()).await.expect(400).text;
            assert!(text.contains(&format!("{name} (use {instead}")), "{body}: {text}");
        }
    }
    let items = json!([{"queue": "q", "payload": 1}]);
    let timer = json!({"op": "schedule", "queue": "q", "timerKey": "k", "txn": "t", "payload": "MQ==",
                       "repeat": {"cron": "0 9 * * *"}, "timeZone": "Europe/Paris"});
    let output = json!([{"queue": "q", "delayMs": 5}]);
    for (path, body, name) in [
        ("/api/v1/push", json!({"items": items, "delayMs": 5}), "delayMs"),
        ("/api/v1/push?partition=p", json!({"items": items}), "partition"),
        ("/api/v1/transaction", json!({"operations": [{"type": "push", "items": items, "delayMs": 5}]}), "delayMs"),
        ("/api/v1/timers", json!([timer]), "timeZone"),
        ("/streams/v1/cycle", json!({"query_id": "a", "partition_id": "b", "push_items": output}), "delayMs"),
    ] {
        assert!(broker.post(path, body.to_string()).await.expect(400).text.contains(name), "{path} {body}");
    }
    broker.get("/api/v1/pop/queue/q").await.expect(204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_popped_message_and_harmless_names_can_be_pushed() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    let mut message = broker.get("/api/v1/pop/queue/q?details=true&_=1").await.expect(200).json()["messages"][0].take();
    (message["queue"], message["payload"]) = ("again".into(), 1.into());
    let mut without_id = message.clone();
    without_id["transactionId"] = Value::Null;
    let harmless = json!({"queue": "again", "payload": 1, "runAt": null, "id": null, "traceId": "t", "priority": 1});
    let items = json!([message, without_id, harmless]);
    let pushed = broker.post("/api/v1/push", json!({"items": items, "id": 1}).to_string()).await.expect(201).json();
    assert_eq!([0, 1, 2].map(|nth| pushed[nth]["status"] == "queued"), [true; 3], "{pushed}");
    let body = json!({"operations": [{"type": "push", "items": items}]}).to_string().replace("again", "once more");
    assert_eq!(broker.post("/api/v1/transaction", body).await.expect(200).json()["success"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pop_and_an_ack_refuse_the_names_that_they_would_lose() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    for name in ["group", "consumer_group", "consumerGrop", "autoack", "start", "newest_only", "leaseTime", "partition"]
    {
        for route in ["/queue/q?", "/queue/q/partition/p?", "?namespace=n&"] {
            let text = broker.get(&format!("/api/v1/pop{route}{name}=x")).await.expect(400).text;
            assert!(text.contains(&format!("{name} (use ")), "{route}{name}: {text}");
        }
    }
    broker.get("/api/v1/pop?namespace=n&queue=q").await.expect(400);
    let message = broker.get("/api/v1/pop/queue/q").await.expect(200).json()["messages"][0].take();
    let ack = json!({"type": "ack", "transactionId": "m", "partitionId": message["partitionId"]});
    for name in ["group", "lease_id", "delay"] {
        let mut odd = ack.clone();
        odd[name] = "x".into();
        for (path, body) in [
            ("ack", odd.clone()),
            ("ack/batch", json!({"acknowledgments": [odd]})),
            ("ack/batch", json!({"acknowledgments": [ack], name: "x"})),
            ("transaction", json!({"operations": [odd]})),
        ] {
            let text = broker.post(&format!("/api/v1/{path}"), body.to_string()).await.expect(400).text;
            assert!(text.contains(&format!("{name} (use ")), "{body}: {text}");
        }
    }
    broker
        .post("/api/v1/ack/batch", json!({"acknowledgments": [ack], "status": "failed"}).to_string())
        .await
        .expect(400);
    assert_eq!(broker.post("/api/v1/ack", message.to_string()).await.expect(200).json()[0]["success"], true);
}
