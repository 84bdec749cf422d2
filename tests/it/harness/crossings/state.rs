//! Application state other than messages: keys, locks, stream state and timers. It is stored before every crossing and
//! checked afterwards.

use serde_json::{Value, json};

use super::DELIVERY_LIMIT;
use crate::harness::{Client, Pop};

const LOCK_SECONDS: i64 = 86_400;
/// PostgreSQL logs a sequence 32 values ahead, so a standby repeats values only if more than that are lost.
const LOST_WRITES: usize = 40;

/// A key, a held lock, and a queue with an open stream window and a repeating timer.
pub struct State {
    /// The name of the queue, the stream query, the lock and the key's namespace.
    pub name: String,
    query: Value,
    version: i64,
    token: i64,
    /// The highest version and fencing token that a client has seen, even if a failover then lost them.
    highest: (i64, i64),
}

impl State {
    pub async fn store(client: &Client) -> State {
        let name = format!("state-{}", rand::random::<u32>());
        client.push_ids(&name, "p", ["input"]).await;
        let timer = json!({ "op": "schedule", "queue": name, "partition": "ticks", "timerKey": "tick", "txn": "tick",
                            "payload": "MQ==", "repeat": { "everySeconds": 1 } });
        apply(client, "timers", timer).await;

        let query = json!({ "name": name, "source_queue": name, "config_hash": "h" });
        let query = stream(client, "queries", query).await["query_id"].take();
        let input = client.pop(&waiting(&name, "p").group("sums").all()).await;
        let cycle = json!({ "query_id": query, "partition_id": input.partition_id, "consumer_group": "sums",
                            "state_ops": [{ "type": "upsert", "key": window_key(&input.partition_id), "value": 30 }],
                            "ack": { "leaseId": input.lease_id } });
        assert_eq!(stream(client, "cycle", cycle).await["success"], true);

        let version = number(&apply(client, "kv", put(&name, "k", "before")).await, "version");
        let lock = json!({ "op": "acquire", "name": name, "ttlSeconds": LOCK_SECONDS });
        let token = number(&apply(client, "locks", lock).await, "token");
        State { name, query, version, token, highest: (version, token) }
    }

    /// Overwrites the key and renews the lock on a primary that is about to lose these commits.
    pub async fn write_unreplicated(&mut self, client: &Client) {
        let others: Vec<Value> = (0..LOST_WRITES).map(|nth| put(&self.name, &nth.to_string(), "lost")).collect();
        client.post_json("/api/v1/kv", &json!({ "operations": others })).await.expect(200);
        self.highest = self.overwrite(client).await;
    }

    /// Returns the key's new version and the lock's new token. Fails unless the first token still holds the lock.
    async fn overwrite(&self, client: &Client) -> (i64, i64) {
        let version = number(&apply(client, "kv", put(&self.name, "k", "after")).await, "version");
        let renew = json!({ "op": "renew", "name": self.name, "token": self.token, "ttlSeconds": LOCK_SECONDS });
        (version, number(&apply(client, "locks", renew).await, "token"))
    }

    /// Checks that everything has survived and still works. Then deletes it.
    pub async fn check(self, clients: &[Client], crossing: &str) {
        let (name, client) = (self.name.as_str(), clients.last().unwrap());
        expect_tick(client, name, crossing).await;

        let key = apply(client, "kv", json!({ "op": "get", "ns": name, "key": "k" })).await;
        assert!(key["value"] == "before" && key["version"] == self.version, "after {crossing}, the key is {key}");
        let (version, token) = self.overwrite(client).await;
        assert!(version > self.highest.0, "after {crossing}, version {version} follows {}", self.highest.0);
        assert!(token > self.highest.1, "after {crossing}, fencing token {token} follows {}", self.highest.1);

        let partition = client.pop(&waiting(name, "p").group("reader").all()).await.partition_id;
        let state = stream(client, "state/get", json!({ "query_id": self.query, "partition_id": partition })).await;
        let rows: Value =
            state["rows"].as_array().unwrap().iter().map(|row| json!([row["key"], row["value"]])).collect();
        assert_eq!(rows, json!([[window_key(&partition), 30]]), "stream state after {crossing}");

        apply(client, "kv", json!({ "op": "delete", "ns": name, "key": "k" })).await;
        apply(client, "locks", json!({ "op": "release", "name": name, "token": token })).await;
        client.delete_queue(name).await;
    }
}

/// Waits for the next run of the repeating timer, in the queue of a [`State`] or in a copy of it.
pub async fn expect_tick(client: &Client, queue: &str, crossing: &str) {
    let ticks = client.pop(&waiting(queue, "ticks").group("ticks").set("subscriptionMode", "new")).await;
    assert!(!ticks.is_empty(), "after {crossing}, the repeating timer of {queue} no longer fires");
}

/// Sends one operation on keys, locks or timers, and returns its result.
pub async fn apply(client: &Client, route: &str, operation: Value) -> Value {
    let body = json!({ "operations": [operation] });
    client.post_json(&format!("/api/v1/{route}"), &body).await.expect(200).json()["results"][0].take()
}

async fn stream(client: &Client, route: &str, body: Value) -> Value {
    client.post_json(&format!("/streams/v1/{route}"), &body).await.expect(200).json()
}

fn waiting(queue: &str, partition: &str) -> Pop {
    Pop::partition(queue, partition).batch(1).wait_ms(DELIVERY_LIMIT.as_millis() as i64)
}

fn put(namespace: &str, key: &str, value: &str) -> Value {
    json!({ "op": "put", "ns": namespace, "key": key, "value": value, "forever": true })
}

fn number(result: &Value, field: &str) -> i64 {
    result[field].as_i64().unwrap_or_else(|| panic!("no {field} in {result}"))
}

/// The key under which the published clients store a tumbling window.
fn window_key(partition_id: &str) -> String {
    format!("tumb:60\u{1f}0\u{1f}{partition_id}")
}
