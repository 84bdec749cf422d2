//! The stored data for `every_route.rs`: many of everything, with the longest names, reasons and values.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::{BODY_MIB, push_of};
use crate::harness::{Client, Database, Pop, encode};

/// The placeholders of `requests.txt` with their values, longer placeholders first.
pub struct Names(Vec<(&'static str, String)>);

impl Names {
    pub fn in_url(&self, template: &str) -> String {
        self.fill(template, encode)
    }

    pub fn in_json(&self, template: &str) -> String {
        let filled = match template.contains("[$keys]") {
            true => template.replace("$keys", &["\"a\""; 100_000].join(",")),
            false => template.to_owned(),
        };
        self.fill(&filled, |value| json!(value).to_string().trim_matches('"').to_owned())
    }

    fn fill(&self, template: &str, escape: impl Fn(&str) -> String) -> String {
        let used = self.0.iter().filter(|(placeholder, _)| template.contains(placeholder));
        used.fold(template.to_owned(), |text, (placeholder, value)| text.replace(placeholder, &escape(value)))
    }
}

/// A name of the greatest length that is six times as long in JSON.
fn long(start: impl std::fmt::Display) -> String {
    format!("{:\u{1}<1024}", start.to_string())
}

async fn post(client: &Client, path: &str, body: Value) {
    let reply = client.post_json(path, &body).await;
    assert!(reply.status < 300, "{path}: {} {:.200}", reply.status, reply.text);
}

/// Fills the database. Every count is proportional to `scale`.
pub async fn store(client: &Client, db: &Database, scale: usize) -> Names {
    let [queue, group, lane, dead, leased] = ["queue", "group", "lane", "dead", "leased"].map(long);
    let (key, value) = ("\u{1}".repeat(500), "v".repeat(60_000));
    client.configure(&queue, json!({ "namespace": queue, "task": queue, "leaseTime": 7200 })).await;
    post(client, &format!("/api/v1/resources/queues/{}/history", encode(&queue)), json!({ "seconds": 600 })).await;
    let item = |queue: &str, lane: &str, id: &str| json!({ "queue": queue, "partition": lane, "transactionId": id, "payload": 1 });
    client.push(json!([item(&queue, &lane, &dead), item(&queue, &lane, &leased)])).await;

    let next = Pop::partition(&queue, &lane).group(&group).all().batch(1);
    let mut failed = client.pop(&next).await.messages[0].item("dlq");
    failed["error"] = "\tat com.example.Payments.charge(Payments.java:42)\n".repeat(1200).into();
    assert!(client.ack_one(&group, failed).await.dlq);
    let popped = client.pop(&next).await;
    copy_dead_letter(db, 100 * scale).await;

    let trace = json!({ "transactionId": dead, "partitionId": popped.partition_id, "traceNames": [group], "data": "t".repeat(1_000_000) });
    let query = json!({ "name": queue, "source_queue": queue, "sink_queue": queue, "config_hash": "h" });
    let stream = client.post_json("/streams/v1/queries", &query).await.expect(200).json()["query_id"].take();
    for step in 0..scale {
        let numbers = |count: usize| step * count..(step + 1) * count;
        client.push(numbers(200).map(|nth| item(&queue, &lane, &long(nth))).collect()).await;
        client.push(numbers(50).map(|nth| item(&queue, &long(nth), "m")).collect()).await;
        client.push(numbers(20).map(|nth| item(&long(nth), "p", "m")).collect()).await;
        client.push_body(push_of(step, BODY_MIB - 1)).await.expect(201);
        client.pop(&Pop::queue(&queue).group(&long(step)).all().batch(1)).await;
        for _ in 0..5 {
            post(client, "/api/v1/traces", trace.clone()).await;
        }
        let put = |ns, key: String, value: &str| json!({ "op": "put", "ns": ns, "key": key, "value": value, "forever": true });
        let large = numbers(20).map(|nth| put("large", nth.to_string(), &value));
        post(
            client,
            "/api/v1/kv",
            large.chain(numbers(100).map(|nth| put("many", format!("{key}{nth}"), ""))).collect(),
        )
        .await;
        let state: Value =
            numbers(10).map(|nth| json!({ "type": "upsert", "key": long(nth), "value": value })).collect();
        post(
            client,
            "/streams/v1/cycle",
            json!({ "query_id": stream, "partition_id": popped.partition_id, "state_ops": state }),
        )
        .await;
        let timer = |key: String, payload: String| {
            json!({ "op": "schedule", "queue": queue, "timerKey": key, "partition": lane, "txn": dead, "delayMs": 9_000_000,
                    "payload": BASE64_STANDARD.encode(payload) })
        };
        let large = timer("large".into(), json!("t".repeat(100_000 * step)).to_string());
        post(
            client,
            "/api/v1/timers",
            numbers(100).map(|nth| timer(format!("{nth}{key}"), "1".into())).chain([large]).collect(),
        )
        .await;
    }
    post(client, "/api/v1/dlq/delete", json!({ "text": "matches nothing" })).await;
    let found = async |target, at| client.get(target).await.json().pointer(at).unwrap().as_str().unwrap().to_owned();
    Names(vec![
        ("$job", found("/api/v1/dlq/jobs", "/jobs/0/id").await),
        ("$letter", found("/api/v1/dlq?limit=1", "/messages/0/id").await),
        ("$cause", found("/api/v1/dlq/causes", "/causes/0/key").await),
        ("$tenant", uuid::Uuid::new_v4().to_string()),
        ("$stream", stream.as_str().unwrap().to_owned()),
        ("$namespace", "n".repeat(64)),
        ("$delete", "\u{7f}".into()),
        ("$queue", queue),
        ("$group", group),
        ("$lane", lane),
        ("$dead", dead),
        ("$leased", leased),
        ("$partition", popped.partition_id),
        ("$lease", popped.lease_id),
        ("$key", key),
        ("$value", value),
    ])
}

/// Adds older copies of the one dead letter, with the transaction ids `copy1`, `copy2` and so on.
async fn copy_dead_letter(db: &Database, copies: usize) {
    let copy = "INSERT INTO queen.dead_letters (id, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, \
                  message_id, transaction_id, payload, reason, retry_count, message_created_at, failed_at) \
                SELECT gen_random_uuid(), queue_id, partition_id, 1000000 + n, group_name, queue_name, partition_name, message_id, \
                  'copy' || n, payload, reason, 0, message_created_at, failed_at - make_interval(secs => n) \
                FROM queen.dead_letters, generate_series(1, $1) n";
    sqlx::query(copy).bind(copies as i64).execute(&db.pool).await.unwrap();
}
