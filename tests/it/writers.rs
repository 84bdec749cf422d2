//! Every writer of a payload or of a copy, against the size limits, the disk reserve and encryption.
//!
//! The spool and tenant moves are left out, because they would stop the other writers.

use std::io::Read;

use reqwest::Method;
use serde_json::{Value, json};
use sqlx::PgPool;

use self::Guard::{Disk, Encryption, QueueSize, TenantSize};
use crate::erasure::{SECRET, tables_with_secret};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, Popped, SmallDisk, comes_true, eventually};
use crate::sqs::client::{Protocol, Sqs};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Guard {
    QueueSize,
    TenantSize,
    /// Less than a third of the reserve is left.
    Disk,
    Encryption,
}

const LIMITS: &[Guard] = &[QueueSize, TenantSize, Disk];

/// Each writer, with the guards under which it stores nothing. It writes to the queue of its name. The `copy` writers
/// read from a second queue, and under `Encryption` only that one is encrypted.
const WRITERS: &[(&str, &[Guard])] = &[
    ("sqs-copy-task", LIMITS),
    ("timer-firing", &[Disk]),
    ("push", LIMITS),
    ("push-delayed", LIMITS),
    ("transaction", LIMITS),
    ("timer", LIMITS),
    ("stream-output", LIMITS),
    ("sqs-send", LIMITS),
    ("sqs-delayed", LIMITS),
    ("copy-replay", LIMITS),
    ("sql-push", &[QueueSize, Disk, Encryption]),
    ("sql-many", &[QueueSize, Disk, Encryption]),
    ("sql-delayed", &[QueueSize, Disk, Encryption]),
    ("stream-state", &[TenantSize, Disk]),
    ("import", &[TenantSize, Disk]),
    ("import-part", &[Disk]),
    // A full queue must not stop its consumers.
    ("sqs-copy-redrive", &[Disk]),
    ("letter-ack", &[Disk]),
    ("letter-ack-unordered", &[Disk]),
    ("letter-transaction", &[Disk]),
    ("letter-transaction-unordered", &[Disk]),
    ("letter-sql", &[Disk]),
    ("letter-sql-unordered", &[Disk]),
    ("letter-expiry", &[Disk]),
    ("letter-operator", &[Disk]),
    ("letter-operator-unordered", &[Disk]),
    // These belong to no queue, and are never encrypted.
    ("key", &[Disk]),
    ("trace", &[Disk]),
];

/// Counts what is stored for the queue `$1`, in each table.
const STORED: &str = "WITH p AS (SELECT p.* FROM queen.log_partitions p JOIN queen.queues q ON q.id = queue_id WHERE q.name = $1)
    SELECT ARRAY [(SELECT sum(last_offset + 1)::bigint FROM p),
        (SELECT count(*) FROM queen.queues WHERE name = $1 || '-restored'), (SELECT count(*) FROM queen.import_parts WHERE $1 = 'import-part'),
        (SELECT count(*) FROM queen.timers WHERE queue = $1), (SELECT count(*) FROM queen.staged_timers WHERE queue = $1),
        (SELECT count(*) FROM queen.staged_messages WHERE queue = $1), (SELECT count(*) FROM queen.kv WHERE ns = $1),
        (SELECT count(*) FROM queen.dead_letters WHERE queue_name = $1), (SELECT count(*) FROM queen.staged_letters WHERE queue_name = $1),
        (SELECT count(*) FROM queen.stream_state, p WHERE partition_id = p.id), (SELECT count(*) FROM queen.traces, p WHERE partition_id = p.id)]";

/// A write that is prepared before the guard takes effect.
enum Write {
    Post(String, String),
    Sqs(&'static str, Value),
    Sql(String),
    Pop(Pop),
}

struct Bench {
    client: Client,
    sqs: Sqs,
    pool: PgPool,
    guard: Guard,
}

fn post(path: &str, body: Value) -> Write {
    Write::Post(path.to_owned(), body.to_string())
}

impl Bench {
    fn new(process: &BrokerProcess, pool: PgPool, guard: Guard) -> Bench {
        Bench { client: process.client(), sqs: Sqs::new(process.address, Protocol::Json), pool, guard }
    }

    async fn merge(&self, queue: &str, options: Value) {
        self.client.configure_reply(&json!({"queue": queue, "mode": "merge", "options": options})).await.expect(200);
    }

    /// Creates a queue with one message, and leases that to the group `g`.
    async fn seed(&self, queue: &str, is_secret: bool) -> Popped {
        if queue.starts_with("sqs") {
            self.sqs.create(queue, json!({})).await.unwrap();
        }
        let ordered = !queue.starts_with("sqs") && !queue.ends_with("unordered");
        self.merge(queue, json!({"ordered": ordered, "encryptionEnabled": is_secret && self.guard == Encryption}))
            .await;
        let payload = if is_secret { SECRET } else { "public" };
        self.client.push(json!([{"queue": queue, "transactionId": "m", "payload": payload}])).await;
        let seconds = if queue == "letter-expiry" { 1 } else { 3600 };
        self.client.pop(&Pop::queue(queue).group("g").all().lease(seconds).wait_ms(20_000)).await
    }

    async fn prepare(&self, queue: &str) -> Write {
        let popped = self.seed(queue, !queue.contains("copy")).await;
        let item = json!({"type": "push", "queue": queue, "payload": SECRET});
        let delayed = json!({"queue": queue, "payload": SECRET, "delayMs": 3_600_000});
        let mut nack = popped.messages[0].item("dlq");
        (nack["type"], nack["consumerGroup"]) = (json!("ack"), json!("g"));
        match queue.trim_end_matches("-unordered") {
            "push" => post("/api/v1/push", json!({"items": [item]})),
            "push-delayed" => post("/api/v1/push", json!({"items": [delayed]})),
            "transaction" => post("/api/v1/transaction", json!({"operations": [item]})),
            "timer" => {
                let payload =
                    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, json!(SECRET).to_string());
                let timer = json!({"op": "schedule", "queue": queue, "timerKey": "k", "delayMs": 3_600_000, "txn": "t", "payload": payload});
                post("/api/v1/timers", json!([timer]))
            }
            "timer-firing" => {
                self.client.push(json!([delayed])).await;
                Write::Sql(format!("UPDATE queen.timers SET fire_at = now() WHERE queue = '{queue}'"))
            }
            "stream-output" => self.cycle(queue, &popped, "push_items", item).await,
            "stream-state" => {
                self.cycle(queue, &popped, "state_ops", json!({"type": "upsert", "key": "k", "value": SECRET})).await
            }
            "sqs-send" => Write::Sqs("SendMessage", json!({"QueueUrl": queue, "MessageBody": SECRET})),
            "sqs-delayed" => {
                Write::Sqs("SendMessage", json!({"QueueUrl": queue, "MessageBody": SECRET, "DelaySeconds": 900}))
            }
            "sql-push" => Write::Sql(format!(r#"SELECT queen.push('{queue}', 'p', '"{SECRET}"')"#)),
            "sql-many" => Write::Sql(format!(r#"SELECT queen.push_many('{queue}', ARRAY['p'], ARRAY['"{SECRET}"'])"#)),
            "sql-delayed" => Write::Sql(format!(
                r#"SELECT queen.push('{queue}', 'p', '"{SECRET}"', NULL, '{{"delayMs": 3600000}}')"#
            )),
            "letter-ack" => post("/api/v1/ack", nack),
            "letter-transaction" => post("/api/v1/transaction", json!({"operations": [nack]})),
            "letter-sql" => Write::Sql(format!("SELECT queen.ack('{}', 'm', 'dlq')", popped.lease_id)),
            "letter-operator" => post(
                &format!("/api/v1/consumer-groups/g/queues/{queue}/jobs/dead-letter"),
                json!({"all": true, "state": "running"}),
            ),
            "letter-expiry" => {
                self.merge(queue, json!({"maxDeliveries": 1})).await;
                Write::Pop(Pop::partition(queue, "Default").group("g").wait_ms(2_000))
            }
            "key" => post("/api/v1/kv", json!([{"op": "put", "ns": queue, "key": "k", "value": 1, "forever": true}])),
            "trace" => {
                post("/api/v1/traces", json!({"transactionId": "m", "partitionId": popped.partition_id, "data": {}}))
            }
            "import" | "import-part" => self.import(queue).await,
            _ => self.copy(queue).await,
        }
    }

    async fn cycle(&self, queue: &str, popped: &Popped, field: &str, entry: Value) -> Write {
        let registration = json!({"name": queue, "source_queue": queue, "config_hash": "h"});
        let query = self.client.post_json("/streams/v1/queries", &registration).await.expect(200).json();
        let cycle = json!({"query_id": query["query_id"], "partition_id": popped.partition_id, "consumer_group": "g", field: [entry]});
        post("/streams/v1/cycle", cycle)
    }

    async fn import(&self, queue: &str) -> Write {
        let file = self.client.get(&format!("/api/v1/export?queue={queue}")).await.expect(200).text;
        let header = file.lines().next().unwrap().to_owned();
        let begun = self.client.post(&format!("/api/v1/imports?as={queue}-restored"), header).await.expect(200).json();
        let path = format!("/api/v1/imports/{}", begun["id"].as_str().unwrap());
        if queue == "import" {
            Write::Post(format!("{path}/records?from=0&checksum=0"), file)
        } else {
            post(&format!("{path}/parts?upload=1&number=0"), json!("AA=="))
        }
    }

    async fn copy(&self, queue: &str) -> Write {
        let source = format!("{queue}-source");
        let popped = self.seed(&source, true).await;
        match queue {
            "copy-replay" => {
                assert!(self.client.ack_one("g", popped.messages[0].item("dlq")).await.dlq);
                let letters = self.client.get(&format!("/api/v1/dlq?queue={source}")).await.json();
                let id = letters["messages"][0]["id"].as_str().unwrap();
                post(&format!("/api/v1/dlq/{id}/replay"), json!({"queue": queue}))
            }
            "sqs-copy-task" => {
                self.redrive(queue, &source).await;
                let (from, to) = (self.arn(&source).await, self.arn(queue).await);
                Write::Sqs("StartMessageMoveTask", json!({"SourceArn": from, "DestinationArn": to}))
            }
            "sqs-copy-redrive" => {
                self.redrive(&source, queue).await;
                self.sqs.receive(&source, json!({"VisibilityTimeout": 0, "WaitTimeSeconds": 20})).await.unwrap();
                Write::Sqs("ReceiveMessage", json!({"QueueUrl": source, "WaitTimeSeconds": 1}))
            }
            _ => panic!("unknown writer {queue}"),
        }
    }

    async fn arn(&self, queue: &str) -> Value {
        let read =
            self.sqs.call("GetQueueAttributes", json!({"QueueUrl": queue, "AttributeNames": ["QueueArn"]})).await;
        read.unwrap()["Attributes"]["QueueArn"].take()
    }

    async fn redrive(&self, from: &str, to: &str) {
        let policy = json!({"deadLetterTargetArn": self.arn(to).await, "maxReceiveCount": 1}).to_string();
        self.sqs
            .call("SetQueueAttributes", json!({"QueueUrl": from, "Attributes": {"RedrivePolicy": policy}}))
            .await
            .unwrap();
    }

    /// Returns the response, for the message of a failed assertion.
    async fn send(&self, write: &Write) -> String {
        match write {
            Write::Post(path, body) => self.client.post(path, body.clone()).await.text,
            Write::Sqs(action, parameters) => format!("{:?}", self.sqs.call(action, parameters.clone()).await),
            Write::Sql(sql) => format!("{:?}", sqlx::query(sqlx::AssertSqlSafe(sql.clone())).execute(&self.pool).await),
            Write::Pop(pop) => self.client.pop_reply(pop).await.text,
        }
    }

    async fn stored(&self, queue: &str) -> Vec<i64> {
        sqlx::query_scalar(STORED).bind(queue).fetch_one(&self.pool).await.unwrap()
    }

    async fn wait_until_full(&self, queue: &str) {
        let push = json!({"items": [{"queue": queue, "payload": 1}]});
        eventually(6 * PATIENCE, async || self.client.post_json("/api/v1/push", &push).await.status == 429).await;
    }

    /// Prepares all writes, awaits `enable_guard`, and checks which of them store something.
    async fn check(&self, enable_guard: impl Future<Output = ()>) {
        let (mut writes, mut sent, mut wrong) = (Vec::new(), Vec::new(), Vec::new());
        for (queue, _) in WRITERS {
            writes.push(self.prepare(queue).await);
        }
        enable_guard.await;
        for ((queue, _), write) in WRITERS.iter().zip(&writes) {
            sent.push((self.stored(queue).await, self.send(write).await));
        }
        for ((queue, stopped_by), (before, response)) in WRITERS.iter().zip(sent) {
            let is_right = if stopped_by.contains(&self.guard) {
                self.stored(queue).await == before
            } else {
                comes_true(3 * PATIENCE, async || self.stored(queue).await != before).await
            };
            wrong.extend((!is_right).then(|| format!("{queue}: {response}")));
        }
        assert!(wrong.is_empty(), "under {:?}:\n{}", self.guard, wrong.join("\n"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_keep_the_size_limit_of_their_queue() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    let bench = Bench::new(&process, db.pool.clone(), QueueSize);
    let limit = async {
        for (queue, _) in WRITERS {
            bench.merge(queue, json!({"maxStoredBytes": 1})).await;
        }
        for (queue, _) in WRITERS {
            bench.wait_until_full(queue).await;
        }
    };
    bench.check(limit).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_keep_the_size_limit_of_their_tenant() {
    let db = Database::migrated().await;
    let process =
        BrokerProcess::on_with(&db.url, &[("QUEEN_TENANCY_HEADER", "true"), ("QUEEN_KV_TRUSTED_PROXY", "true")]).await;
    let bench = Bench::new(&process, db.pool.clone(), TenantSize);
    let limit = async {
        let path = "/api/v1/system/limits/00000000-0000-0000-0000-000000000001";
        bench.client.try_send(Method::PUT, path, Some(r#"{"storedBytes": 1}"#.into())).await.unwrap().expect(200);
        bench.wait_until_full("push").await;
    };
    bench.check(limit).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_leave_the_end_of_the_disk_reserve() {
    let mut process = BrokerProcess::start().await;
    let Some(_disk) = SmallDisk::under(&mut process, 160).await else { return };
    let bench = Bench::new(&process, PgPool::connect(&process.embedded_url()).await.unwrap(), Disk);
    let fill = async {
        let free = nix::sys::statvfs::statvfs(&process.data_dir()).unwrap();
        let bytes = free.blocks_available() * free.fragment_size() - (7 << 20);
        let mut foreign = std::fs::File::create(process.data_dir().join("foreign")).unwrap();
        std::io::copy(&mut std::io::repeat(1).take(bytes), &mut foreign).unwrap();
        let key = json!([{"op": "put", "ns": "probe", "key": "k", "value": 1, "forever": true}]);
        eventually(3 * PATIENCE, async || bench.client.post_json("/api/v1/kv", &key).await.status == 429).await;
        let is_published = "SELECT EXISTS (SELECT FROM queen.system_state WHERE key = 'disk_full')";
        eventually(3 * PATIENCE, async || sqlx::query_scalar(is_published).fetch_one(&bench.pool).await.unwrap()).await;
    };
    bench.check(fill).await;
    bench.pool.close().await;
    process.terminate();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_writer_stores_an_encrypted_payload_in_clear() {
    let (db, key) = (Database::migrated().await, "0123456789abcdef".repeat(4));
    let process = BrokerProcess::on_with(&db.url, &[("QUEEN_ENCRYPTION_KEY", key.as_str())]).await;
    Bench::new(&process, db.pool.clone(), Encryption).check(async {}).await;
    assert_eq!(tables_with_secret(&db).await, Vec::<String>::new());
}
