//! Requests as people and their tools write them give the result of clean ones, or an error that names the cause.

use serde_json::json;

use crate::harness::{Pop, TestBroker};

/// The text as UTF-8 with a byte order mark, and as UTF-16 in both byte orders.
fn encodings(text: &str) -> Vec<Vec<u8>> {
    let marked = format!("\u{feff}{text}");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    vec![marked.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_in_any_unicode_encoding_work_and_legacy_encodings_are_named() {
    let broker = TestBroker::start().await;
    let push = r#"{"items": [{"queue": "café", "transaction_id": "crème", "payload": [1.0, "李 🦀"]}]}"#;
    for (nth, body) in encodings(push).into_iter().enumerate() {
        let status = if nth == 0 { "queued" } else { "duplicate" };
        assert_eq!(broker.push_body(body).await.expect(201).json()[0]["status"], status);
    }
    let again = json!({"operations": [{"type": "push", "queue": "café", "transaction_id": "crème", "payload": 1}]});
    assert_eq!(broker.post_json("/api/v1/transaction", &again).await.json()["reason"], "duplicate");
    for (id, status) in [(json!(7), "queued"), (json!("7"), "duplicate"), (json!({}), "queued")] {
        let push = json!({"items": [{"queue": "numbered", "transaction_id": id, "payload": 1}]});
        assert_eq!(broker.post_json("/api/v1/push", &push).await.expect(201).json()[0]["status"], status);
    }
    let again = json!({"operations": [{"type": "push", "queue": "numbered", "transaction_id": 7, "payload": 1}]});
    assert_eq!(broker.post_json("/api/v1/transaction", &again).await.json()["reason"], "duplicate");
    let popped = broker.pop(&Pop::queue("café").group("g").all()).await;
    assert_eq!((popped.messages.len(), &popped.messages[0].data), (1, &json!([1.0, "李 🦀"])));

    let mut ack = json!({"consumerGroup": "g", "transaction_id": "crème", "leaseId": popped.lease_id});
    ack["partitionId"] = popped.messages[0].item("completed")["partitionId"].take();
    let acked = broker.post("/api/v1/ack", encodings(&ack.to_string()).remove(1)).await;
    assert_eq!(acked.expect(200).json()[0]["success"], true);

    for (path, body) in [
        ("push", r#"{"items": [{"queue": "é", "payload": 1}]}"#),
        ("ack/batch", r#"{"acknowledgments": [{"transactionId": "é"}]}"#),
        ("transaction", r#"{"operations": [{"type": "push", "queue": "é", "payload": 1}]}"#),
        ("configure", r#"{"queue": "é"}"#),
        ("kv", r#"{"operations": [{"op": "get", "ns": "n", "key": "é"}]}"#),
        ("locks", r#"{"operations": [{"op": "get", "name": "é"}]}"#),
        ("timers", r#"{"operations": [{"op": "cancel", "queue": "é", "timerKey": "k"}]}"#),
    ] {
        let (path, body) = (format!("/api/v1/{path}"), body.replacen('{', "{\r\n", 1));
        for bytes in encodings(&body) {
            let reply = broker.post(&path, bytes).await;
            assert!(matches!(reply.status, 200 | 201), "{path}: {}", reply.text);
        }
        let unmarked = broker.post(&path, encodings(&body).remove(1).split_off(2)).await.expect(400);
        assert!(unmarked.text.contains("without a byte order mark"), "{path}: {}", unmarked.text);
        let latin1: Vec<u8> = body.chars().map(|c| u8::try_from(c).unwrap()).collect();
        let reply = broker.post(&path, latin1).await.expect(400);
        assert!(reply.text.contains("line 2 is not valid UTF-8"), "{path}: {}", reply.text);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whole_numbers_may_be_floats_and_durations_may_have_units() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a", "b"]).await;
    let pop = Pop::queue("q").group("g").all().set("batch", "1.0").set("leaseSeconds", "1h").set("timeout", "2s");
    let popped = broker.pop(&pop).await;
    assert_eq!(popped.ids(), ["a"]);
    let hours_left = "SELECT round(extract(epoch FROM lease_expires_at - now()) / 3600)::int FROM queen.log_consumers";
    for (body, hours) in [("{}", 1), (r#"{"seconds": 7200.0}"#, 2), (r#"{"seconds": "3h"}"#, 3)] {
        broker.post(&format!("/api/v1/lease/{}/extend", popped.lease_id), body).await.expect(200);
        assert_eq!(sqlx::query_scalar::<_, i32>(hours_left).fetch_one(&broker.db.pool).await.unwrap(), hours, "{body}");
    }
    let mut retry = popped.messages[0].item("retry");
    retry["delayMs"] = json!(0.0);
    assert!(broker.ack_one("g", retry).await.success);

    let timer = json!({"op": "schedule", "queue": "t", "timerKey": "k", "txn": "t", "payload": "MQ==", "repeat": {"everySeconds": 3600.0}});
    for (path, body) in [
        ("consumer-groups/g/queues/q/seek", json!({"offset": 1.0})),
        ("resources/queues/q/history", json!({"seconds": 60.0})),
        ("fetch", json!({"entries": [{"queue": "q", "partition": "p", "offset": 1.0}], "maxWaitMs": 0.0})),
        ("partitions/changed", json!({"entries": [{"queue": "q", "limit": 5.0}]})),
        ("kv", json!([{"op": "put", "ns": "n", "key": "k", "value": 1, "ttlSeconds": 60.0, "expect": 0.0}])),
        ("locks", json!([{"op": "acquire", "name": "l", "owner": "o", "ttlSeconds": 60.0}])),
        ("timers", json!([timer])),
    ] {
        broker.post_json(&format!("/api/v1/{path}"), &body).await.expect(200);
    }
    assert_eq!(broker.pop(&pop).await.ids(), ["b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unclear_start_time_never_skips_the_backlog() {
    let broker = TestBroker::start().await;
    broker.push_ids("shop.q", "p", ["old"]).await;
    let mut groups = 0..;
    for route in ["/queue/shop.q?", "/queue/shop.q/partition/p?", "?namespace=shop&"] {
        let pop = async |group: u32, from: &str| {
            broker.get(&format!("/api/v1/pop{route}consumerGroup=g{group}&subscriptionFrom={from}")).await
        };
        for from in ["2021-06-01T08:00:00+02:00", "2021-06-01%2008:00:00+00", "1622534400", "2d"] {
            let group = groups.next().unwrap();
            pop(group, "06/01/2021").await.expect_refusal(&["subscriptionFrom", "day and month"]);
            assert_eq!(pop(group, from).await.expect(200).json()["messages"][0]["transactionId"], "old", "{from}");
            // The group has its start now, so a running consumer is not stopped by a value that no longer matters.
            pop(group, "06/01/2021").await.expect(204);
        }
    }
    let seek = "/api/v1/consumer-groups/g0/queues/shop.q/seek";
    for time in [
        "2021-06-01 08:00 Europe/Paris",
        "2021-06-01 14:00:00+08",
        "Tue Jun  1 06:00:00 UTC 2021",
        "2021-06-01T060000Z",
    ] {
        let moved = broker.post_json(seek, &json!({ "timestamp": time })).await;
        assert_eq!(moved.expect(200).json()["targetTimestamp"], "2021-06-01T06:00:00.000Z", "{time}");
    }
    broker.post_json(seek, &json!({"timestamp": "2021-06-01 08:00 IST"})).await.expect_refusal(&["IST", "ambiguous"]);
    broker.post_json(seek, &json!({"timestamp": "2021-06-01 14:00 MYT"})).await.expect_refusal(&["MYT", "unknown"]);
    broker.post_json(seek, &json!({"timestamp": "06/01/2021"})).await.expect_refusal(&["timestamp", "day and month"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_ack_status_fails_the_message_and_is_counted() {
    const METRIC: &str = "regent_ack_unknown_statuses_total";
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    let (pop, before) = (Pop::queue("q").group("g").all(), broker.metric(METRIC).await);
    assert!(broker.ack_one("g", broker.pop(&pop).await.messages[0].item("finished")).await.success);
    let mut ack = broker.pop(&pop).await.messages[0].item("Completed");
    (ack["type"], ack["consumerGroup"]) = ("ack".into(), "g".into());
    broker.post_json("/api/v1/transaction", &json!({"operations": [ack]})).await.expect(200);
    assert_eq!(broker.pop(&pop).await.ids(), ["m"]);
    // Other tests of this process share the counter.
    assert!(broker.metric(METRIC).await >= before + 2.0);
    // The doctor waits for the checks, and the console does not.
    broker.get("/api/v1/system/doctor").await.expect(200);
    let overview = broker.get("/console/").await.expect(200).text;
    assert!(["unknown ack status", "finished", "Completed"].iter().all(|text| overview.contains(text)), "{overview}");
}
