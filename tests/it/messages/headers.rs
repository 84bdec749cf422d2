//! Message headers: their limits, and every path that must keep them.

use serde_json::{Map, Value, json};

use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually};

fn many(count: usize) -> Value {
    (0..count).map(|nth| (format!("h{nth}"), json!("v"))).collect::<Map<_, _>>().into()
}

/// The `headers` fields of a list of messages, with `null` where there is none.
fn headers_of(messages: &Value) -> Value {
    messages.as_array().unwrap().iter().map(|message| message["headers"].clone()).collect()
}

async fn popped_headers(client: &Client, queue: &str) -> Value {
    headers_of(
        &client.pop_reply(&Pop::queue(queue).all().auto_ack().batch(10).wait_ms(30_000)).await.json()["messages"],
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_headers_are_rejected_by_name_and_store_nothing() {
    let broker = TestBroker::start().await;
    let cases = [
        ("[]".to_owned(), "headers must be an object"),
        (r#""text""#.to_owned(), "headers must be an object"),
        (r#"{"a b":"a"}"#.to_owned(), "headers has the invalid name"),
        (r#"{"type":"1","Type":"2"}"#.to_owned(), "headers.Type is given more than once"),
        (r#"{"Queen-Only-Group":"a"}"#.to_owned(), "headers.queen-only-group cannot be set"),
        (r#"{"":"a"}"#.to_owned(), "headers has the invalid name"),
        (r#"{"\ud800":"a"}"#.to_owned(), "headers has the invalid name"),
        (json!({"n".repeat(65): "a"}).to_string(), "headers has the invalid name"),
        (r#"{"queen-only-group":"a"}"#.to_owned(), "headers.queen-only-group cannot be set"),
        (r#"{"\u0071ueen-x":"a"}"#.to_owned(), "headers.queen-x cannot be set"),
        (r#"{"a":1}"#.to_owned(), "headers.a must be a string"),
        (r#"{"a":null}"#.to_owned(), "headers.a must be a string"),
        (r#"{"a":"\ud800"}"#.to_owned(), "headers.a must be a string"),
        (r#"{"a":"1","a":"2"}"#.to_owned(), "headers.a is given more than once"),
        (many(65).to_string(), "headers must not have more than 64"),
        (json!({"a": "ü".repeat(4096)}).to_string(), "headers must not exceed 8192"),
    ];
    for (headers, error) in cases {
        let items = format!(r#""items":[{{"queue":"q","payload":1}},{{"queue":"q","payload":2,"headers":{headers}}}]"#);
        for (path, body) in [
            ("/api/v1/push", format!("{{{items}}}")),
            ("/api/v1/transaction", format!(r#"{{"operations":[{{"type":"push",{items}}}]}}"#)),
        ] {
            let text = broker.post(path, body).await.expect(400).text;
            assert!(text.contains(&format!("items[1].{error}")), "{path}: {text}");
        }
    }
    assert!(broker.db.queue_names().await.is_empty());

    let limits = [many(64), json!({"a": "x".repeat(8191)}), json!({"n".repeat(64): ""}), json!({}), Value::Null];
    broker.push(limits.iter().map(|headers| json!({"queue": "q", "payload": 1, "headers": headers})).collect()).await;
    assert_eq!(popped_headers(&broker, "q").await, json!([limits[0], limits[1], limits[2], null, null]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_come_with_every_read_and_survive_the_spool_and_replays() {
    let broker = TestBroker::start().await;
    let headers = json!({"X-Amzn-Trace-Id": "Root=1", "a_b-c.0": "\"\\\n\u{0}ü"});
    let items = |queue: &str| {
        json!([{"queue": queue, "transactionId": "a", "payload": 1, "headers": headers}, {"queue": queue, "payload": 2},
               {"queue": queue, "payload": 3, "headers": {"n": "3"}}])
    };
    let expected = json!([headers, null, {"n": "3"}]);
    broker.push(items("q")).await;
    let repeated = json!([{"queue": "q", "transactionId": "a", "payload": 1, "headers": {"other": "x"}}]);
    assert_eq!(broker.push(repeated).await[0].status, "duplicate");
    let operations = json!({"operations": [{"type": "push", "items": items("transacted")}]});
    broker.post_json("/api/v1/transaction", &operations).await.expect(200);
    broker.post_json("/api/v1/system/maintenance", &json!({"enabled": true})).await.expect(200);
    assert_eq!(broker.push(items("spooled")).await[0].status, "buffered");
    broker.post_json("/api/v1/system/maintenance", &json!({"enabled": false})).await.expect(200);
    eventually(3 * PATIENCE, async || broker.db.last_offset("spooled", "Default").await == Some(2)).await;

    // Another broker has nothing cached, so it reads the stored form.
    let reader = broker.another().await;
    for queue in ["q", "transacted", "spooled"] {
        assert_eq!(popped_headers(&reader, queue).await, expected, "{queue}");
    }
    let fetched = reader.post_json("/api/v1/fetch", &json!({"entries": [{"queue": "q", "offset": 0}]})).await.json();
    assert_eq!(headers_of(&fetched["entries"][0]["records"]), expected);
    let tail = reader.get("/api/v1/tail?queue=q&from=2000-01-01T00:00:00Z").await.text;
    let lines = tail.lines().filter(|line| !line.is_empty()).map(|line| serde_json::from_str::<Value>(line).unwrap());
    assert_eq!(headers_of(&lines.collect()), expected);

    // A dead letter from an ack, from a transaction and from SQL.
    for group in ["http", "transaction", "sql"] {
        let message = broker.pop(&Pop::queue("q").group(group).all().batch(1)).await.messages.remove(0);
        let mut ack = message.item("dlq");
        match group {
            "http" => assert!(broker.ack_one(group, ack).await.dlq),
            "transaction" => {
                (ack["type"], ack["consumerGroup"]) = (json!("ack"), json!(group));
                broker.post_json("/api/v1/transaction", &json!({"operations": [ack]})).await.expect(200);
            }
            _ => {
                let ack = sqlx::query("SELECT queen.ack($1, 'a', 'dlq')").bind(&message.lease_id);
                ack.execute(&broker.db.pool).await.unwrap();
            }
        }
    }
    eventually(3 * PATIENCE, async || broker.db.dead_letters().await.len() == 3).await;
    let letters = broker.get("/api/v1/dlq").await.json()["messages"].clone();
    assert_eq!(headers_of(&letters), json!([headers, headers, headers]));
    let detail = format!("/api/v1/messages/{}/a", letters[0]["partitionId"].as_str().unwrap());
    assert_eq!(broker.get(&detail).await.json()["headers"], headers);
    broker.post(&format!("{detail}/retry"), "").await.expect(200);
    let mut replayed = headers.clone();
    replayed["queen-original-transaction-id"] = json!("a");
    assert_eq!(popped_headers(&broker, "q").await, json!([replayed]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_keep_their_capitals_over_http_and_from_sql_except_reserved_ones() {
    let broker = TestBroker::start().await;
    let headers = json!({"X-B3-TraceId": "1", "QUEEN-Wait": "earlier"});
    broker.push(json!([{"queue": "http", "payload": 1, "headers": headers}])).await;
    let push = sqlx::query("SELECT queen.push('sql', 'p', '1', options => jsonb_build_object('headers', $1::jsonb))");
    push.bind(headers.to_string()).execute(&broker.db.pool).await.unwrap();
    for queue in ["http", "sql"] {
        assert_eq!(popped_headers(&broker, queue).await, json!([{"X-B3-TraceId": "1", "queen-wait": "earlier"}]));
    }
}

/// The previous release reads the same segments during an upgrade, so their bytes must not change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_segment_with_headers_has_version_2() {
    let broker = TestBroker::start().await;
    let item =
        |queue: &str, headers: Value| json!({"queue": queue, "transactionId": "t", "payload": 7, "headers": headers});
    let mut bodies = Vec::new();
    for (queue, headers) in [("with", json!({"a": "b"})), ("without", Value::Null)] {
        let id: uuid::Uuid = broker.push(json!([item(queue, headers)])).await[0].message_id.parse().unwrap();
        bodies.push([id.as_bytes().as_slice(), b"\x01t\x017"].concat());
    }
    let stored = sqlx::query_scalar("SELECT frames FROM queen.log_segments ORDER BY partition_id");
    let stored: Vec<Vec<u8>> = stored.fetch_all(&broker.db.pool).await.unwrap();
    assert_eq!(stored[0], [&[2, 0, 16], &bodies[0][..], b"\x09", br#"{"a":"b"}"#].concat());
    assert_eq!(stored[1], [&[1, 0, 0], &bodies[1][..]].concat());
}
