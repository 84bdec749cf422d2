//! Setting a timer is pushing; cancelling one is more.

use reqwest::Method;
use serde_json::{Value, json};

use super::{guarded, token_of, with_token};
use crate::harness::Pop;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_signs_its_timers_and_cancels_none() {
    let broker = guarded(|_| {}).await;
    let [producer, worker] = ["write-only", "read-write"].map(|role| with_token(&broker, &token_of("alice", role)));
    let set = json!([{ "op": "schedule", "queue": "q", "timerKey": "k", "delayMs": 0, "txn": "t", "payload": "MQ==" }]);
    producer.post_json("/api/v1/timers", &set).await.expect(200);
    let popped = worker.pop(&Pop::queue("q").all().wait_ms(20_000)).await;
    assert_eq!(popped.messages[0].producer_sub.as_deref(), Some("alice"));
    let cancel = json!([{ "op": "cancel", "queue": "q", "timerKey": "k" }]);
    producer.post_json("/api/v1/timers", &cancel).await.expect(403);
    worker.post_json("/api/v1/timers", &cancel).await.expect(200);
}

fn schedule(key: &str, delay_ms: i64) -> Value {
    json!({ "op": "schedule", "queue": "q", "timerKey": key, "delayMs": delay_ms, "txn": "t", "payload": "MQ==" })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_role_below_read_write_cancels_replaces_or_deletes_the_state_of_others() {
    let broker = guarded(|_| {}).await;
    let owner = with_token(&broker, &token_of("owner", "read-write"));
    let put = json!({ "op": "put", "ns": "n", "key": "k", "value": 1, "ttlSeconds": 600 });
    owner.post_json("/api/v1/timers", &json!([schedule("theirs", 600_000)])).await.expect(200);
    owner.post_json("/api/v1/kv", &json!([put])).await.expect(200);
    let lock = owner.post_json("/api/v1/locks", &json!([{ "op": "acquire", "name": "l", "ttlSeconds": 600 }])).await;
    let token = lock.expect(200).json()["results"][0]["token"].clone();
    let rows = async || {
        let all = "SELECT t::text FROM queen.timers t UNION ALL SELECT k::text FROM queen.kv k ORDER BY 1";
        sqlx::query_scalar::<_, String>(all).fetch_all(&broker.db.pool).await.unwrap()
    };
    let before = rows().await;
    assert_eq!(before.len(), 3);

    let (own, replace) = (schedule("own", 600_000), schedule("theirs", 7_000_000_000));
    let mut reschedule = replace.clone();
    reschedule["op"] = json!("reschedule");
    let cancel = json!({ "op": "cancel", "queue": "q", "timerKey": "theirs" });
    let delete = json!({ "op": "delete", "ns": "n", "key": "k" });
    let push = json!([{ "type": "push", "queue": "q", "payload": 1 }]);
    let posts = [
        ("/api/v1/timers", json!([cancel, own])),
        ("/api/v1/timers", json!({ "operations": [own, cancel] })),
        ("/api/v1/timers", json!([replace])),
        ("/api/v1/timers", json!([own, reschedule])),
        ("/api/v1/transaction", json!({ "operations": push, "timers": [cancel] })),
        ("/api/v1/transaction", json!({ "operations": push, "timers": [replace] })),
        ("/api/v1/transaction", json!({ "operations": push, "kv": [delete] })),
        ("/api/v1/kv", json!([delete])),
        ("/api/v1/kv", json!([put])),
        ("/api/v1/locks", json!([{ "op": "release", "name": "l", "token": token }])),
        ("/api/v1/locks", json!([{ "op": "renew", "name": "l", "token": token, "ttlSeconds": 1 }])),
    ];
    for role in ["write-only", "read-only"] {
        let client = with_token(&broker, &token_of("somebody", role));
        for (path, body) in &posts {
            let reply = client.post_json(path, body).await;
            assert_eq!(
                (reply.status, reply.json()),
                (403, json!({ "error": "Insufficient permissions" })),
                "{role}: {body}"
            );
        }
        for path in ["/api/v1/timers/q/theirs", "/api/v1/kv/n/k", "/api/v1/kv/queen-locks/l%230"] {
            client.try_send(Method::DELETE, path, None).await.unwrap().expect(403);
        }
    }
    assert_eq!(rows().await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_replaces_its_own_timers_and_a_worker_replaces_any() {
    let broker = guarded(|_| {}).await;
    let set = json!([schedule("k", 600_000)]);
    for (sub, role, status) in [
        ("alice", "write-only", "scheduled"),
        ("alice", "write-only", "rescheduled"),
        ("bob", "read-write", "rescheduled"),
    ] {
        let reply = with_token(&broker, &token_of(sub, role)).post_json("/api/v1/timers", &set).await;
        assert_eq!(reply.expect(200).json()["results"][0]["status"], status);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_only_token_can_preview_a_timer() {
    let broker = guarded(|_| {}).await;
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
    command.args("timers set q k 1 --in 1h --dry-run".split(' '));
    command.env("REGENT_URL", broker.address.to_string()).env("REGENT_TOKEN", token_of("viewer", "read-only"));
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
}
