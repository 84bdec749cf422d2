//! A route that deletes never ignores `dryRun` or `before`.

use regent::http::routes::{Method, Route};
use regent::http::table;
use regex::Regex;

use crate::harness::{Client, Reply, TestBroker};

async fn send(client: &Client, route: &Route, query: &str, body: Option<&str>) -> Reply {
    let path = Regex::new(r"\{[^}]*\}").unwrap().replace_all(route.path, "q");
    let method = route.method.into_str().parse().unwrap();
    client.try_send(method, &format!("{path}{query}"), body.map(|body| body.to_owned().into())).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_deleting_route_supports_or_refuses_a_dry_run_and_a_time_limit() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "q", ["q"]).await;
    let deleting = Regex::new("(?i)delete|erase|remove|empty|discard|timers atomically|replay").unwrap();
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
    let others = "/api/v1/resources/queues/q?dryRun=false&unknown=1";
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
            let supporting = if name == "dryRun" { &["/seek"][..] } else { &["/dlq/replay", "/dlq/delete"] };
            if route.path.starts_with("/console") || supporting.iter().any(|end| route.path.ends_with(end)) {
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
        // A field that is null, or repeats the query or the path, narrows nothing.
        ("DELETE", "dlq?queue=q", r#"{"queue": "q", "consumerGroup": null}"#, 200, "success"),
        ("DELETE", "consumer-groups/g/queues/q", r#"{"consumerGroup": "g", "queueName": "q"}"#, 200, "success"),
    ] {
        let target = format!("/api/v1/{path}");
        let reply = broker.try_send(method.parse().unwrap(), &target, Some(body.into())).await.unwrap();
        assert!(reply.status == status && reply.text.contains(piece), "{target} {body}: {}", reply.text);
    }
    broker.get("/api/v1/resources/queues/q/partitions/bob/messages/kept").await.expect(200);
}
