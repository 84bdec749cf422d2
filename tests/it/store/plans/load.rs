//! The load whose statements `chosen.rs` examines.

use reqwest::Method;
use serde_json::{Value, json};

use crate::bystanders::operations::{self, Variables};
use crate::harness::{Broker, Client, Database, PATIENCE, Pop, eventually};

/// Pushes to a queue while a pop waits there.
async fn hand_over(broker: &Broker, queue: &str) {
    let pop = Pop::worker(queue, 20).wait_ms(5_000);
    // Twenty partitions are enough for one push worker to get several.
    for partitions in [1, 20].repeat(6) {
        let push = async {
            broker.wait_until_parked(1).await;
            let item = |partition| json!({ "queue": queue, "partition": format!("p{partition}"), "payload": 1 });
            broker.push((0..partitions).map(item).collect()).await
        };
        let mut items = tokio::join!(broker.pop(&pop), push).0.items("completed");
        while items.len() < partitions {
            let more = broker.pop(&pop).await;
            assert!(!more.is_empty());
            items.extend(more.items("completed"));
        }
        broker.ack("g", items).await;
    }
}

/// Has everything said that is said all the time: pushes, pops of every kind, acks of both roads, transactions, seeks,
/// listings; waits for retention and statistics.
pub(super) async fn load(broker: &Broker, db: &Database, ns: &str) {
    let (kept, held, gathered) = (&format!("{ns}.kept"), &format!("{ns}.held"), &format!("{ns}.gathered"));
    let lanes = |queue: &str, lanes: usize, round: &str| -> Value {
        let item = |n: usize| json!({ "queue": queue, "partition": format!("p{n}"), "payload": n, "transactionId": format!("{round}{n}") });
        (0..lanes).map(item).collect()
    };
    broker
        .configure(
            kept,
            json!({ "namespace": ns, "retentionEnabled": true, "completedRetentionSeconds": 100, "retryLimit": 1 }),
        )
        .await;
    broker.configure(held, json!({ "namespace": ns, "delayedProcessing": 30, "windowBuffer": 1 })).await;
    broker.configure(gathered, json!({ "namespace": ns, "minPopWaitTime": 30, "maxWaitTimeSeconds": 1_000 })).await;
    for (n, round) in ["a", "b", "a", "c"].into_iter().enumerate() {
        for queue in [kept, held, gathered] {
            broker.push(lanes(queue, 30, round)).await;
        }
        broker.push_ids(kept, "p0", [format!("lone {n}")]).await;
    }
    hand_over(broker, &format!("{ns}.awaited")).await;
    let push = "SELECT queen.push($1, 'p' || n, to_jsonb(n)) FROM generate_series(1, 30) n";
    sqlx::query(push).bind(kept).execute(&db.pool).await.unwrap();
    eventually(PATIENCE, async || db.row_counts().await["staged_messages"] == 0).await;
    broker.push_ids("acked", "p", [ns]).await;
    let popped = broker.pop(&Pop::partition("acked", "p").group("sql").all()).await;
    sqlx::query("SELECT queen.ack($1::text)").bind(&popped.lease_id).execute(&db.pool).await.unwrap();
    eventually(PATIENCE, async || db.row_counts().await["staged_acks"] == 0).await;
    // A transaction is another writer, so the pushes after it use the shared append.
    for round in ["a", "b", "c"] {
        let shared = &format!("{ns}.shared");
        broker.push_ids(shared, "p0", [round]).await;
        let operations = json!([{ "type": "push", "items": lanes(shared, 1, round) }]);
        broker.post_json("/api/v1/transaction", &json!({ "operations": operations })).await.expect(200);
    }
    db.age(40).await;
    for group in ["g", "h"] {
        let pop = || Pop::queue(kept).group(group).all();
        let popped = broker.pop(&pop().partitions(20).batch(50)).await;
        assert!(popped.messages.len() > 10);
        broker.extend(&popped.lease_id, 300).await;
        // Fused, what names its lease as it was delivered; resolved, the rest.
        assert!(broker.ack(group, popped.items("completed")).await.iter().all(|result| result.success));
        for status in ["failed", "dlq", "retry", "completed"] {
            let popped = broker.pop(&pop().partitions(3).batch(6)).await;
            let items = popped.messages.iter().map(|message| message.leaseless(status)).collect();
            broker.ack(group, items).await;
        }
        let seek = format!("/api/v1/consumer-groups/{group}/queues/{kept}/seek");
        broker.post_json(&seek, &json!({ "toEnd": true })).await.expect(200);
        broker.post_json(&seek, &json!({ "timestamp": "1970-01-01T00:00:00Z" })).await.expect(200);
        let popped = broker.pop(&Pop::partition(kept, "p0").group(group).all().batch(2)).await;
        assert!(!popped.is_empty());
        let ack = |message: &crate::harness::Message| {
            json!({ "type": "ack", "transactionId": message.transaction_id, "partitionId": message.partition_id,
                "leaseId": message.lease_id, "consumerGroup": group, "status": "completed" })
        };
        let mut operations: Vec<Value> = popped.messages.iter().map(ack).collect();
        operations.push(json!({ "type": "push", "items": lanes(kept, 2, &format!("tx {group}")) }));
        let done =
            broker.post_json("/api/v1/transaction", &json!({ "operations": operations })).await.expect(200).json();
        assert_eq!(done["success"], true, "{done}");
        for queue in [held, gathered] {
            broker.pop(&Pop::queue(queue).group(group).all().partitions(4).batch(500).wait_ms(60)).await;
            broker.pop(&Pop::queue(queue).group(group).all().auto_ack().batch(3)).await;
        }
        let by_label = || Pop::discover().set("namespace", ns).group(&format!("label {group}"));
        assert!(!broker.pop(&by_label().all().partitions(0).batch(20)).await.is_empty());
        broker.pop(&Pop::partition(&format!("{ns}.late {group}"), "p").group(group)).await;
        broker.configure(&format!("{ns}.late {group}"), json!({ "namespace": ns })).await;
        broker.pop(&by_label().all().auto_ack().batch(20)).await;
        broker.pop(&Pop::discover().set("task", "").set("namespace", ns).group("new").batch(5)).await;
    }
    for target in [
        "/consumer-groups",
        "/consumer-groups/lagging?minLagSeconds=0",
        "/consumer-groups/g",
        "/resources/queues",
        "/status",
    ] {
        broker.get(&format!("/api/v1{target}")).await.expect(200);
    }
    db.age(4_000_000).await;
    eventually(PATIENCE, || db.is_swept()).await;
    db.execute("UPDATE queen.empty_partitions SET look_at = '-infinity'").await;
    eventually(PATIENCE, async || {
        let waiting = sqlx::query_scalar("SELECT count(*) FROM queen.empty_partitions WHERE look_at = '-infinity'");
        waiting.fetch_one(&db.pool).await.unwrap_or(1i64) == 0
    })
    .await;
    eventually(PATIENCE, async || {
        let stats = sqlx::query_scalar("SELECT count(*) FROM queen.stats");
        stats.fetch_one(&db.pool).await.unwrap_or(0i64) >= 3
    })
    .await;
    broker.try_send(Method::DELETE, "/api/v1/consumer-groups/h?deleteMetadata=true", None).await.unwrap().expect(200);
}

/// The same of keys, locks and timers.
pub(super) async fn load_state(broker: &Client, db: &Database, ns: &str) {
    let queue = format!("{ns}.timed");
    let key = |op: &str, n: i32| json!({ "op": op, "ns": ns, "key": format!("k{n}"), "value": n, "ttlSeconds": 600 });
    let timer = |op: &str, queue: &str, n: i32| {
        json!({ "op": op, "queue": queue, "timerKey": format!("k{n}"), "delayMs": n % 3 * 600_000, "txn": "t", "payload": "MQ==",
            "requestId": uuid::Uuid::now_v7(), "repeat": (n % 2 == 0).then(|| json!({ "everySeconds": 600 })) })
    };
    let deletion = json!({ "op": "delete", "ns": ns, "key": "k1" });
    let cancellation = json!({ "op": "cancel", "queue": queue, "timerKey": "k1" });
    for (route, body) in [
        ("kv", (0..30).map(|n| key("put", n)).collect()),
        ("kv", json!([key("put", 3), key("put", 4)])),
        ("kv", json!([key("get", 1), { "op": "getPrefix", "ns": ns, "prefix": "k" }])),
        ("locks", json!([{ "op": "acquire", "name": ns, "ttlSeconds": 600 }])),
        ("timers", (0..30).map(|n| timer("schedule", &queue, n)).chain([timer("schedule", "gone", 1)]).collect()),
        ("transaction", json!({ "operations": [], "kv": [deletion], "timers": [cancellation] })),
    ] {
        broker.post_json(&format!("/api/v1/{route}"), &body).await.expect(200);
    }
    let staged =
        r#"SELECT queen.push_many($1, NULL, '{1,2,3}', NULL, '{"delayMs": 600000}'), queen.cancel_timer($1, 'k5')"#;
    sqlx::query(staged).bind(&queue).execute(&db.pool).await.unwrap();
    for rest in ["", "/k2", "?mode=count&prefix=k"] {
        broker.get(&format!("/api/v1/timers/{queue}{rest}")).await.expect(200);
    }
    broker.delete_queue("gone").await;
    let keys = db.row_counts().await["kv"];
    db.execute("UPDATE queen.kv SET expires_at = now() WHERE key = 'k2'").await;
    eventually(PATIENCE, async || {
        db.row_counts().await["kv"] < keys && db.last_offset(&queue, "Default").await == Some(9)
    })
    .await;
}

/// The same of stream queries.
pub(super) async fn load_streams(broker: &Client, ns: &str) {
    let queue = format!("{ns}.streamed");
    let call = async |route: &str, body: Value| {
        let done = broker.post_json(&format!("/streams/v1/{route}"), &body).await.expect(200).json();
        assert_eq!(done["success"], true, "{done}");
        done
    };
    let query = json!({ "name": ns, "source_queue": queue, "config_hash": "h", "reset": true });
    let id = call("queries", query.clone()).await["query_id"].take();
    broker.push_ids(&queue, "p", ["a"]).await;
    let popped = broker.pop(&Pop::queue(&queue).group("g").all()).await;
    broker.pop(&Pop::partition(&queue, "none").group("late").set("subscriptionMode", "new")).await;
    let upsert = json!([{ "type": "upsert", "key": "k", "value": 1 }]);
    for (route, mut body) in [
        ("cycle", json!({ "consumer_group": "g", "state_ops": upsert, "ack": { "leaseId": popped.lease_id } })),
        ("state/get", json!({})),
        ("state/get", json!({ "keys": ["k"] })),
        ("state/partitions", json!({})),
        ("claim", json!({ "consumer_group": "late", "partition_ids": [popped.partition_id] })),
        ("queries", query),
        ("cycle", json!({ "state_ops": upsert })),
    ] {
        if route != "queries" {
            (body["query_id"], body["partition_id"]) = (id.clone(), json!(popped.partition_id));
        }
        call(route, body).await;
    }
    broker.delete_queue(&queue).await;
}

/// Sends every request that changes something, and then the lines of `requests.txt`. Those have the format of
/// `bystanders/operations.txt`, and these additions:
///
/// - `UNTIL QUERY` waits until the query returns true, and `TASK NAME` runs a periodic task.
/// - `REGENT ARGUMENTS` runs a command, in which `$file` is a temporary file.
/// - `READ QUEUE` sends every request of `memory/requests.txt` that reads, for that queue.
pub(super) async fn load_requests(broker: &Broker, db: &Database, ns: &str) {
    let mut variables = Variables::from([("tenant", uuid::Uuid::new_v4().to_string())]);
    for (variable, ordered) in [("queue", true), ("jobs", false)] {
        let queue = format!("{ns}-{variable}");
        broker.configure(&queue, json!({ "ordered": ordered, "namespace": queue, "task": queue })).await;
        broker.push_ids(&queue, "other", ["old"]).await;
        variables.insert(variable, queue);
    }
    let file = tempfile::tempdir().unwrap();
    let own = operations::parse(super::read("tests/it/store/plans/requests.txt").leak());
    for operation in operations::all().into_iter().chain(own) {
        match operation.lines[0].split_once(' ').unwrap() {
            ("UNTIL", query) => {
                eventually(PATIENCE, async || sqlx::query_scalar(query).fetch_one(&db.pool).await.unwrap()).await;
            }
            ("TASK", name) => broker.run_now(name).await,
            ("REGENT", arguments) => {
                let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
                command.args(arguments.replace("$file", file.path().join("file").to_str().unwrap()).split(' '));
                let output = command.env("REGENT_URL", format!("http://{}", broker.address)).output().await.unwrap();
                assert!(output.status.success(), "{arguments}: {output:?}");
            }
            ("READ", queue) => read_everything(broker, &variables, queue).await,
            _ => operation.run(broker, db, &mut variables).await,
        }
    }
}

async fn read_everything(broker: &Client, variables: &Variables, queue: &str) {
    let requests = include_str!("../../memory/requests.txt").lines().filter_map(|line| line.split_once(" GET "));
    for (_, template) in requests.filter(|(_, target)| !target.starts_with("/api/v1/pop")) {
        let named = [("queue", queue), ("group", "g"), ("lane", "p"), ("dead", "a"), ("key", "a")];
        let found = ["partition", "cause", "job", "tenant"].map(|name| (name, variables[name].as_str()));
        let fill = |target: String, (name, value): &(&str, &str)| target.replace(&format!("${name}"), value);
        let target = named.iter().chain(&found).fold(template.to_owned(), fill);
        let reply = broker.get(&target).await;
        assert!(reply.status < 500, "{target}: {}", reply.text);
    }
}
