//! Grants, rates and room of tenants.

use regent::config::Config;
use reqwest::Method;
use serde_json::{Value, json};

use super::{call, get, one, put, timer};
use crate::harness::{Client, PATIENCE, Reply, Road, TestBroker, eventually};

const TENANT: &str = "11111111-1111-4111-8111-111111111111";

fn with_tenants(config: &mut Config) {
    config.authentication.tenancy_header = true;
}

fn guest(client: &Client) -> Client {
    client.with(&[("x-queen-tenant", TENANT)])
}

async fn quota(client: &Client, method: Method, tenant: &str, quota: Value) -> Reply {
    let target = format!("/api/v1/system/kv-timers/quotas/{tenant}");
    client.try_send(method, &target, (!quota.is_null()).then(|| quota.to_string().into())).await.unwrap()
}

fn write(key: &str) -> Value {
    json!([{ "op": "put", "ns": "n", "key": key, "value": 1, "forever": true }])
}

/// Each way to make a key.
fn makers() -> [(&'static str, Value); 3] {
    let push = json!([{ "type": "push", "queue": "out", "payload": 1 }]);
    [
        ("/api/v1/kv", write("new")),
        ("/api/v1/transaction", json!({ "operations": push, "kv": write("new") })),
        ("/api/v1/locks", json!([{ "op": "acquire", "name": "new", "ttlSeconds": 60 }])),
    ]
}

#[track_caller]
fn forbidden(reply: Reply, code: &str) {
    let told = reply.expect(403).json();
    assert_eq!((&told["error"], &told["reason"]), (&json!(code), &json!(code)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_has_keys_and_timers_of_its_own_once_they_are_granted() {
    let broker = TestBroker::tuned(Road::Fused, with_tenants).await;
    let other = broker.another_tuned(with_tenants).await;
    let (here, there) = (guest(&broker), guest(&other));
    put(&broker, "k", json!("of the default tenant")).await;
    broker.post_json("/api/v1/timers", &json!([timer("t", 600_000)])).await.expect(200);
    for (path, body) in makers().into_iter().chain([("/api/v1/timers", json!([timer("t", 600_000)]))]) {
        forbidden(here.post_json(path, &body).await, "feature_gated");
    }
    forbidden(there.get("/api/v1/kv/n/k").await, "feature_gated");
    let cancelled = here.try_send(Method::DELETE, "/api/v1/timers/q/t", None).await.unwrap().expect(200).json();
    assert_eq!(cancelled["status"], "absent");

    quota(&broker, Method::PUT, TENANT, json!({ "maxRows": -1 })).await.expect(400);
    let granted = quota(&broker, Method::PUT, TENANT, json!({})).await.expect(200).json();
    assert_eq!(granted["usage"], json!({ "kvRows": 0, "kvBytes": 0, "timerRows": 0, "timerBytes": 0 }));
    assert_eq!(get(&here, "k").await["found"], false);
    eventually(PATIENCE, async || call(&there, write("k")).await.status == 200).await;
    assert_eq!(get(&broker, "k").await["value"], "of the default tenant");
    quota(&broker, Method::DELETE, TENANT, Value::Null).await.expect(200);
    forbidden(here.get("/api/v1/kv/n/k").await, "feature_gated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_tenant_reads_and_deletes_until_it_has_room_again() {
    let broker = TestBroker::start().await;
    quota(&broker, Method::PUT, "default", json!({ "maxRows": 20 })).await.expect(200);
    // Writing a key again takes no room.
    for nth in (0..19).chain(0..20) {
        put(&broker, &format!("k{nth}"), json!(1)).await;
    }
    for (path, body) in makers() {
        forbidden(broker.post_json(path, &body).await, "kv_quota_exceeded");
    }
    assert_eq!(broker.db.last_offset("out", "Default").await, None);
    let other = broker.another().await;
    eventually(PATIENCE, async || call(&other, write("k0")).await.status == 403).await;
    let switches = other.get("/api/v1/system/kv-timers").await.json();
    assert_eq!((&switches["quotaTenants"], &switches["quotaHot"]), (&json!(1), &json!(1)));

    assert_eq!(get(&broker, "k0").await["found"], true);
    one(&broker, json!({ "op": "delete", "key": "k0" })).await;
    forbidden(call(&broker, write("k5")).await, "kv_quota_exceeded");
    one(&broker, json!({ "op": "delete", "key": "k1" })).await;
    for client in [&**broker, &*other] {
        eventually(PATIENCE, async || call(client, write("k5")).await.status == 200).await;
    }

    quota(&broker, Method::PUT, "default", json!({ "maxBytes": 100 })).await.expect(200);
    put(&broker, "k5", json!("x".repeat(90))).await;
    forbidden(call(&broker, write("new")).await, "kv_quota_exceeded");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_of_a_tenant_are_so_many_and_so_far() {
    let broker = TestBroker::start().await;
    quota(&broker, Method::PUT, "default", json!({ "maxTimers": 2, "maxHorizonSeconds": 600 })).await.expect(200);
    let set = async |key, delay_ms| broker.post_json("/api/v1/timers", &json!([timer(key, delay_ms)])).await;
    forbidden(set("a", 600_001).await, "timer_horizon_exceeded");
    let mut hourly = timer("a", 0);
    hourly.as_object_mut().unwrap().remove("delayMs");
    hourly["repeat"] = json!({ "everySeconds": 3600 });
    forbidden(broker.post_json("/api/v1/timers", &json!([hourly])).await, "timer_horizon_exceeded");
    let rider = json!({ "operations": [], "timers": [timer("a", 600_001)] });
    assert_eq!(
        broker.post_json("/api/v1/transaction", &rider).await.expect(200).json()["reason"],
        "timer_horizon_exceeded"
    );
    for key in ["a", "a", "b"] {
        set(key, 600_000).await.expect(200);
    }
    let refused = set("c", 600_000).await;
    assert!(refused.headers.contains_key("x-queen-timers-hint"));
    forbidden(refused, "timers_quota_exceeded");
    broker.try_send(Method::DELETE, "/api/v1/timers/q/a", None).await.unwrap().expect(200);
    eventually(PATIENCE, async || set("c", 600_000).await.status == 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_that_is_too_fast_holds_back_nobody_else() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        with_tenants(config);
        let quotas = &mut config.state.quotas;
        (quotas.require_grant, quotas.write_rate, quotas.write_burst) = (false, Some(1), 2);
    })
    .await;
    let guest = guest(&broker);
    eventually(PATIENCE, async || {
        let reply = call(&guest, write("k")).await;
        reply.status == 429 && reply.headers.contains_key("retry-after") && reply.json()["error"] == "rate_limited"
    })
    .await;
    assert_eq!(get(&guest, "k").await["found"], true);
    guest.post_json("/api/v1/transaction", &json!({ "operations": [], "kv": write("k") })).await.expect(200);
    call(&broker, write("k")).await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_counted_in_steps_without_those_that_expired() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.state.timers.sweeper = false).await;
    let fill = "INSERT INTO queen.kv SELECT $1, 'n' || n % 3, n, n, CASE WHEN n <= 100 THEN now() END, now(), '10'
                  FROM generate_series(1, 20500) n";
    sqlx::query(fill).bind(regent::ids::TenantId::DEFAULT.0).execute(&broker.db.pool).await.unwrap();
    eventually(PATIENCE, async || {
        let listed = broker.get("/api/v1/resources/queues").await.json();
        listed["kvRows"] == 20_400 && listed["kvBytes"] == 40_800
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_tenant_is_told_again_of_the_lock_that_it_has() {
    let broker = TestBroker::start().await;
    quota(&broker, Method::PUT, "default", json!({ "maxRows": 1 })).await.expect(200);
    let acquire = async |name: &str| {
        broker
            .post_json("/api/v1/locks", &json!([{ "op": "acquire", "name": name, "owner": "me", "ttlSeconds": 600 }]))
            .await
    };
    let token = acquire("one").await.expect(200).json()["results"][0]["token"].as_i64().unwrap();
    forbidden(acquire("two").await, "kv_quota_exceeded");
    assert_eq!(acquire("one").await.expect(200).json()["results"][0]["token"], token);
}
