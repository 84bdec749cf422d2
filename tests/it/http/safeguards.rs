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
