//! Checks the route table, the OpenAPI document and the router against `routes.txt`, which lists the method, path,
//! access level and scope of each route of the protocol.

use std::collections::BTreeSet;

use regent::http::routes::Route;
use regent::http::table;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::TestBroker;

/// Ours beside the protocol's.
const OWN: &[(&str, &str)] = &[
    ("GET", "/api/v1/audit"),
    ("POST", "/api/v1/sqs/credentials"),
    ("GET", "/api/v1/system/audit"),
    ("GET", "/api/v1/limits"),
    ("GET", "/api/v1/system/limits"),
    ("PUT", "/api/v1/system/limits/{tenant}"),
    ("GET", "/api/v1/system/tenants/{tenant}/state"),
    ("POST", "/api/v1/system/tenants/{tenant}/state"),
    ("DELETE", "/api/v1/system/spools/{spool}"),
    ("GET", "/api/v1/system/kv-timers/quotas/{tenant}"),
    ("PUT", "/api/v1/system/kv-timers/quotas/{tenant}"),
    ("DELETE", "/api/v1/system/kv-timers/quotas/{tenant}"),
    ("GET", "/openapi.json"),
    ("GET", "/api/v1/export"),
    ("POST", "/api/v1/imports"),
    ("POST", "/api/v1/imports/{import}/records"),
    ("POST", "/api/v1/imports/{import}/parts"),
    ("DELETE", "/api/v1/imports/{import}"),
    ("POST", "/api/v1/system/copies/{tenant}/changes"),
    ("POST", "/api/v1/system/copies/{tenant}/digests"),
    ("POST", "/api/v1/system/copies/{tenant}/read"),
    ("POST", "/api/v1/system/copies/{tenant}/records"),
    ("POST", "/api/v1/system/copies/{tenant}/parts"),
    ("POST", "/api/v1/system/copies/{tenant}/check"),
    ("GET", "/livez"),
    ("GET", "/readyz"),
    ("GET", "/api/v1/resources/partitions"),
    ("DELETE", "/api/v1/resources/queues"),
    ("DELETE", "/api/v1/resources/queues/{queue}/messages"),
    ("DELETE", "/api/v1/resources/queues/{queue}/partitions/{partition}"),
    ("DELETE", "/api/v1/resources/queues/{queue}/partitions/{partition}/messages/{transaction}"),
    ("GET", "/api/v1/resources/queues/{queue}/partitions/{partition}/messages/{transaction}"),
    ("GET", "/api/v1/consumer-groups/{group}/jobs"),
    ("GET", "/api/v1/consumer-groups/{group}/queues/{queue}/jobs"),
    ("POST", "/api/v1/consumer-groups/{group}/queues/{queue}/jobs/retry"),
    ("POST", "/api/v1/consumer-groups/{group}/queues/{queue}/jobs/dead-letter"),
    ("POST", "/api/v1/consumer-groups/{group}/queues/{queue}/pause"),
    ("POST", "/api/v1/consumer-groups/{group}/queues/{queue}/resume"),
    ("POST", "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/pause"),
    ("POST", "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/resume"),
    ("PUT", "/api/v1/consumer-groups/{group}/queues/{queue}/filter"),
    ("POST", "/api/v1/resources/queues/{queue}/pause"),
    ("POST", "/api/v1/resources/queues/{queue}/resume"),
    ("POST", "/api/v1/fetch/offsets"),
    ("GET", "/api/v1/tail"),
    ("POST", "/api/v1/resources/queues/{queue}/history"),
    ("GET", "/api/v1/messages/{partition}/{transaction}/history"),
    ("GET", "/api/v1/dlq/jobs"),
    ("GET", "/api/v1/dlq/jobs/{job}"),
    ("POST", "/api/v1/dlq/jobs/{job}/cancel"),
    ("GET", "/api/v1/messages/search"),
    ("GET", "/api/v1/dlq/causes"),
    ("POST", "/api/v1/dlq/replay"),
    ("POST", "/api/v1/dlq/delete"),
    ("GET", "/api/v1/system/doctor"),
    ("POST", "/api/v1/system/compact"),
    ("GET", "/streams/v1/queries"),
    ("DELETE", "/streams/v1/queries/{query}"),
    ("POST", "/streams/v1/claim"),
    ("POST", "/streams/v1/state/partitions"),
];

/// Everything but the pages for people.
fn api() -> impl Iterator<Item = &'static Route> {
    table::all().filter(|route| !route.is_page)
}

fn index() -> Vec<[&'static str; 4]> {
    let lines = include_str!("routes.txt").lines();
    lines.map(|line| line.split(' ').collect::<Vec<_>>().try_into().unwrap()).collect()
}

/// The path with every parameter written `:`, and a rest of the path `*`.
fn shape(path: &str) -> String {
    let shape = |segment: &str| match segment.trim_start_matches('{').chars().next() {
        Some('*') => "*".to_owned(),
        _ if segment.starts_with(['{', ':']) => ":".to_owned(),
        _ => segment.to_owned(),
    };
    path.split('/').map(shape).collect::<Vec<_>>().join("/")
}

/// Every route that is not in `OWN` has the method, path, access level and scope of a line in `routes.txt`.
#[test]
fn the_routes_are_those_listed_in_routes_txt() {
    let wanted: BTreeSet<_> =
        index().iter().map(|[method, path, level, scope]| (*method, shape(path), *level, *scope)).collect();
    assert_eq!(wanted.len(), 94);
    let declared: BTreeSet<_> = api()
        .filter(|route| !OWN.contains(&(route.method.into_str(), route.path)))
        .map(|r| (r.method.into_str(), shape(r.path), r.access.into_str(), r.scope.into_str()))
        .collect();
    let surplus: Vec<_> = declared.difference(&wanted).collect();
    assert!(surplus.is_empty(), "surplus {surplus:?}");
    assert_eq!(api().count(), declared.len() + OWN.len(), "no pair twice");
}

/// Whether the router serves a route: everything else is a 404 with a code, which for ephemeral queues names the feature.
async fn is_served(broker: &TestBroker, method: &str, path: &str) -> bool {
    let target =
        path.split('/').map(|s| if s.starts_with([':', '*', '{']) { "x" } else { s }).collect::<Vec<_>>().join("/");
    let body = ["POST", "PUT"].contains(&method).then(|| "{}".into());
    let reply = broker.try_send(method.parse().unwrap(), &target, body).await.unwrap();
    let answer: Value = serde_json::from_str(&reply.text).unwrap_or_default();
    let missing = match path.contains("/ephemeral") {
        true => answer["code"] == "ephemeral_unsupported",
        false => answer == json!({ "error": "Not Found", "code": "no_such_route" }),
    };
    assert!(!missing || reply.status == 404, "{method} {path}: {}", reply.status);
    !missing
}

/// The document has exactly what the router serves, with level and scope, and each parameter of a path.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_openapi_document_is_what_the_router_serves() {
    let broker = TestBroker::start().await;
    let document = broker.get("/openapi.json").await.expect(200).json();
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1"), "{}", document["openapi"]);
    let mut documented = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let method = method.to_uppercase();
            assert!(is_served(&broker, &method, path).await, "{method} {path} is documented and not served");
            let summary = operation["summary"].as_str().unwrap();
            assert!(!summary.is_empty(), "{method} {path}");
            let named: Vec<&str> = path.split('/').filter_map(|s| s.strip_circumfix('{', '}')).collect();
            let parameters = operation["parameters"].as_array().cloned().unwrap_or_default();
            let declared: Vec<&str> = parameters
                .iter()
                .filter(|p| p["in"] == "path")
                .inspect(|p| assert_eq!(p["required"], true, "{method} {path}"))
                .map(|p| p["name"].as_str().unwrap())
                .collect();
            assert_eq!(declared, named, "{method} {path}");
            documented.insert((method, path.clone()));
        }
    }
    for route in api() {
        let key = (route.method.into_str().to_owned(), route.path.replace("{*", "{"));
        assert!(documented.contains(&key), "{key:?} is served and not documented");
        let operation = &document["paths"][&key.1][key.0.to_lowercase()];
        assert_eq!(operation["x-access"], route.access.into_str(), "{key:?}");
        assert_eq!(operation["x-scope"], route.scope.into_str(), "{key:?}");
    }
    for [method, path, ..] in index() {
        let is_built = api().any(|route| (route.method.into_str(), shape(route.path)) == (method, shape(path)));
        assert_eq!(is_served(&broker, method, path).await, is_built, "{method} {path}: served, declared");
    }
    assert!(documented.contains(&("GET".into(), "/openapi.json".into())));
}

/// What clients call and no broker of this protocol serves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_of_clients_to_routes_that_do_not_exist_say_so() {
    let broker = TestBroker::start().await;
    for (method, path) in [
        ("DELETE", "/api/v1/queues/q/clear"),
        ("POST", "/api/v1/messages/p/t/dlq"),
        ("GET", "/api/v1/status/queues/q/messages"),
        ("GET", "/api/v1/messages/t"),
        ("GET", "/api/v1/migration/status"),
        ("POST", "/api/v1/migration/start"),
    ] {
        assert!(!is_served(&broker, method, path).await, "{method} {path}");
    }
}

/// A GET that changes state has no HEAD: it would claim and throw the answer away.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pop_has_no_head() {
    let broker = TestBroker::start().await;
    for path in ["/api/v1/pop?namespace=n", "/api/v1/pop/queue/q", "/api/v1/pop/queue/q/partition/p"] {
        assert_eq!(broker.try_send(Method::HEAD, path, None).await.unwrap().status, 404, "{path}");
    }
    assert_eq!(broker.try_send(Method::HEAD, "/health", None).await.unwrap().status, 200);
}
