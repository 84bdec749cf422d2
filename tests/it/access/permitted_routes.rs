//! Sends every request of `requests.txt` with tokens that have only permissions.

use std::collections::BTreeSet;

use regent::http::access::{Access, PERMITS, Scope};
use regent::http::table;
use serde_json::json;
use uuid::Uuid;

use super::foreign::{PRIVATE, Row, Things, rows, stored};
use super::permissions::{allowed_in, missing};
use super::{bind_tenants, token_in, with_token};
use crate::harness::{Pop, Road, TestBroker};

const EVERYTHING: [&str; 3] = ["push:*", "consume:*/*", "manage:*"];
/// Each comes close to the queue `queue-hers`.
const OTHERS: [&str; 5] = ["push:queue-her", "push:queue-hers.*", "consume:queue-/*", "manage:queue", "manage:hers*"];

/// The routes other than `GET` that permissions open. Each must check all that its request can change.
const WRITING: [&str; 9] = [
    "/api/v1/ack",
    "/api/v1/ack/batch",
    "/api/v1/configure",
    "/api/v1/consumer-groups/{group}/queues/{queue}/filter",
    "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/pause",
    "/api/v1/lease/{lease}/extend",
    "/api/v1/push",
    "/api/v1/timers",
    "/api/v1/transaction",
];

fn is_role(permission: &str) -> bool {
    !permission.contains(':')
}

#[test]
fn permissions_open_only_routes_of_a_tenant_and_few_that_write() {
    for (method, path, _) in PERMITS {
        let route = table::all().find(|route| route.method.into_str() == *method && route.path == *path);
        let route = route.unwrap_or_else(|| panic!("{method} {path} is not a route"));
        assert!(route.scope == Scope::Tenant && route.access != Access::Admin && !route.is_page, "{path}");
    }
    let writing: BTreeSet<&str> = PERMITS.iter().filter(|open| open.0 != "GET").map(|open| open.1).collect();
    assert_eq!(writing, BTreeSet::from(WRITING));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_for_other_queues_allow_no_request_and_none_replaces_a_role() {
    let broker = TestBroker::tuned(Road::Fused, bind_tenants).await;
    let tenant = Uuid::new_v4();
    let things = Things::of(&with_token(&broker, &token_in(tenant, "admin")), "hers").await;
    let (neighbour, widest) = (allowed_in(&broker, tenant, &OTHERS), allowed_in(&broker, tenant, &EVERYTHING));
    let before = stored(&broker.db, tenant).await;
    for row in &rows() {
        let reply = things.ask(&neighbour, row).await;
        assert!(!reply.text.contains(PRIVATE), "{}: {}", row.target, reply.text);
        assert_eq!(reply.status, 403, "{}: {}", row.target, reply.text);
        if is_role(&missing(reply)) {
            assert!(is_role(&missing(things.ask(&widest, row).await)), "{}", row.target);
        }
    }
    assert_eq!(stored(&broker.db, tenant).await, before);
    let operator = allowed_in(&broker, "*", &EVERYTHING);
    for route in table::all().filter(|route| route.scope == Scope::Cell && route.access != Access::Public) {
        let reply = things.ask(&operator, &Row { route, target: route.path, body: "" }).await;
        assert!(is_role(&missing(reply)), "{}", route.path);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_permission_that_a_refusal_names_allows_the_request_and_shows_no_other_queue() {
    let broker = TestBroker::tuned(Road::Fused, bind_tenants).await;
    let mut rows = rows();
    rows.retain(|row| PERMITS.iter().any(|open| (open.0, open.1) == (row.route.method.into_str(), row.route.path)));
    let mut served = BTreeSet::new();
    for rows in rows.split_inclusive(|row| row.target.contains("/ack") || row.body.contains(r#""ack""#)) {
        let tenant = Uuid::new_v4();
        let owner = with_token(&broker, &token_in(tenant, "admin"));
        let things = Things::of(&owner, "hers").await;
        owner.push_ids("queue-hers-not", "p", ["dead-hers"]).await;
        let popped = owner.pop(&Pop::queue("queue-hers-not").group("group-hers").all()).await;
        assert!(owner.ack_one("group-hers", popped.messages[0].item("dlq")).await.dlq);
        for row in rows {
            let permission = missing(things.ask(&allowed_in(&broker, tenant, &OTHERS), row).await);
            let reply = things.ask(&allowed_in(&broker, tenant, &[permission.as_str()]), row).await;
            if reply.status == 403 {
                // These pause without an end, or replace the owner's timer.
                assert!(row.body == "{}" || row.body.contains(r#""timerKey":"k""#), "{}: {}", row.target, reply.text);
                continue;
            }
            assert!(reply.status < 300 && !reply.text.contains(r#""success":false"#), "{}: {}", row.target, reply.text);
            assert!(permission == "manage:*" || !reply.text.contains("hers-not"), "{}: {}", row.target, reply.text);
            served.extend((permission != "manage:*").then_some(row.route.path));
        }
    }
    assert_eq!(
        served,
        PERMITS.iter().map(|open| open.1).collect::<BTreeSet<_>>(),
        "each needs a row that names a queue"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_names_nothing_of_another_tenant() {
    let broker = TestBroker::tuned(Road::Fused, bind_tenants).await;
    let owner = with_token(&broker, &token_in(Uuid::new_v4(), "admin"));
    owner.push_ids("orders", "p", ["a"]).await;
    let popped = owner.pop(&Pop::queue("orders").group("g").all()).await;
    for permissions in [&OTHERS[..], &EVERYTHING[..]] {
        let stranger = allowed_in(&broker, Uuid::new_v4(), permissions);
        let result = stranger.ack_one("g", popped.messages[0].item("completed")).await;
        assert_eq!(result.error.as_deref(), Some("partition not owned by tenant"));
        assert_eq!(stranger.extend(&popped.lease_id, 600).await["success"], json!(false));
    }
}
