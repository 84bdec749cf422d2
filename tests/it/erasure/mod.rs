//! Erasing a partition, emptying a queue and removing one message (`docs/reference/protocol/erasure.md`).

mod faults;
mod interfaces;
mod large;
mod leftovers;
mod load;
mod messages;
mod partitions;

use regent::broker::messages::segment::Frames;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::{Client, Database, PATIENCE, Pop, Popped, Reply, eventually};

/// Part of every payload that a test erases.
pub const SECRET: &str = "erase-me@example.com";

/// Sends a `DELETE` to a path below `/api/v1/resources/queues/`.
pub async fn delete(client: &Client, path: &str) -> Reply {
    client.try_send(Method::DELETE, &format!("/api/v1/resources/queues/{path}"), None).await.unwrap()
}

/// The path that erases one partition of the queue, or all of them.
pub fn path_of(queue: &str, partition: Option<String>) -> String {
    partition.map_or_else(|| format!("{queue}/messages"), |name| format!("{queue}/partitions/{name}"))
}

/// A message for `q`/`p` that is long enough to be compressed.
fn secret(id: &str) -> Value {
    json!({"queue": "q", "partition": "p", "transactionId": id, "payload": SECRET.repeat(40), "headers": {"to": SECRET}})
}

fn harmless(id: &str) -> Value {
    json!({"queue": "q", "partition": "p", "transactionId": id, "payload": id})
}

/// Waits for messages of `q`/`p`.
async fn receive(client: &Client, group: &str, batch: i64) -> Popped {
    client.pop(&Pop::partition("q", "p").group(group).all().batch(batch).lease(3600).wait_ms(10_000)).await
}

/// Stores a copy of the message's text in a trace, a dead letter of the group `failing`, and a delayed message.
async fn spread(client: &Client, id: &str) {
    let popped = receive(client, "failing", 100).await;
    let trace = json!({"transactionId": id, "partitionId": popped.partition_id, "data": {"to": SECRET}, "traceNames": [SECRET]});
    assert!(client.post_json("/api/v1/traces", &trace).await.status < 300);
    let message = popped.messages.iter().find(|message| message.transaction_id == id).unwrap();
    assert!(client.ack_one("failing", message.item("dlq")).await.dlq);
    let mut delayed = secret(id);
    delayed["delayMs"] = 3_600_000.into();
    client.push_body(json!({"items": [delayed]}).to_string()).await.expect(201);
}

/// The tables of the schema in which [`SECRET`] occurs, as text, as bytes or in a compressed segment.
pub async fn tables_with_secret(db: &Database) -> Vec<String> {
    let sql = "SELECT tablename::text FROM pg_tables WHERE schemaname = 'queen' ORDER BY 1";
    let tables: Vec<String> = sqlx::query_scalar(sql).fetch_all(&db.pool).await.unwrap();
    let holds = "strpos(t::text, $1) > 0 OR strpos(t::text, encode(convert_to($1, 'UTF8'), 'hex')) > 0";
    let searches: Vec<_> =
        tables.iter().map(|table| format!("SELECT '{table}'::text FROM queen.{table} t WHERE {holds}")).collect();
    let search = sqlx::query_scalar(sqlx::AssertSqlSafe(searches.join(" UNION "))).bind(SECRET);
    let mut found: Vec<String> = search.fetch_all(&db.pool).await.unwrap();
    let sql = "SELECT 'log_segments', frames FROM queen.log_segments UNION ALL SELECT 'staged_letters', frames FROM queen.staged_letters";
    for (table, stored) in sqlx::query_as::<_, (String, Vec<u8>)>(sql).fetch_all(&db.pool).await.unwrap() {
        for frame in Frames::open(&stored).unwrap().iter().map(Result::unwrap) {
            let text = format!("{} {:?}", String::from_utf8_lossy(frame.payload), frame.headers);
            found.extend(text.contains(SECRET).then(|| table.clone()));
        }
    }
    found.sort();
    found.dedup();
    found
}

async fn assert_erased(db: &Database) {
    let tables = tables_with_secret(db).await;
    assert!(tables.is_empty(), "the erased text is still in {tables:?}");
}

async fn wait_for_phase(db: &Database, phase: &str) {
    let sql = "SELECT EXISTS (SELECT FROM queen.erasures WHERE phase = $1)";
    eventually(3 * PATIENCE, async || sqlx::query_scalar(sql).bind(phase).fetch_one(&db.pool).await.unwrap()).await;
}
