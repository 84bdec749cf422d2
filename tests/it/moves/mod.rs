//! Moving a tenant to another cell (`docs/operate/moving.md`).

mod command;
mod fence;
mod spool;

use serde_json::{Value, json};
use uuid::Uuid;

use crate::harness::{Client, Reply};

const DEFAULT: &str = "00000000-0000-0000-0000-000000000001";
const TENANT: &str = "6f1c1b0e-3a57-4c0d-8a41-0d2f6c9b7e15";
/// A hold that does not expire during a test.
const LONG_MS: u64 = 600_000;

fn with_tenants(config: &mut regent::config::Config) {
    config.authentication.tenancy_header = true;
    let quotas = &mut config.state.quotas;
    (quotas.require_grant, quotas.read_rate, quotas.write_rate, quotas.cell_rate) = (false, Some(0), Some(0), Some(0));
}

fn as_tenant(broker: &Client) -> Client {
    broker.with(&[("x-queen-tenant", TENANT)])
}

async fn standing(broker: &Client, tenant: &str) -> Value {
    broker.get(&format!("/api/v1/system/tenants/{tenant}/state")).await.expect(200).json()
}

async fn step(broker: &Client, tenant: &str, body: Value) -> Reply {
    broker.post_json(&format!("/api/v1/system/tenants/{tenant}/state"), &body).await
}

/// Carries out a step that must succeed, and returns the id in its response.
async fn done(broker: &Client, tenant: &str, name: &str, id: &Value) -> Value {
    step(broker, tenant, json!({"step": name, "id": id})).await.expect(200).json()["id"].clone()
}

async fn try_hold(broker: &Client, tenant: &str, id: &Value, ms: u64) -> Reply {
    step(broker, tenant, json!({"step": "hold", "id": id, "peer": "other", "holdMs": ms})).await
}

/// Returns the ids of a new move and of its hold.
async fn hold(broker: &Client, tenant: &str) -> (Value, Value) {
    let id = json!(Uuid::new_v4());
    let hold = try_hold(broker, tenant, &id, LONG_MS).await.expect(200).json()["id"].clone();
    (id, hold)
}

async fn try_push(client: &Client, queue: &str, id: &str) -> Reply {
    client
        .post_json(
            "/api/v1/push",
            &json!({"items": [{"queue": queue, "partition": "p", "transactionId": id, "payload": 1}]}),
        )
        .await
}

#[track_caller]
fn assert_held(reply: &Reply, what: &str) {
    assert_eq!(reply.status, 429, "{what}: {}", reply.text);
    assert_eq!(reply.json()["reason"], "tenant_moving", "{what}");
    assert_eq!(reply.headers["retry-after"], "1", "{what}");
}
