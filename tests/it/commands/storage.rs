//! Bounded storage as an operator meets it: size limits, expiry, warnings, compaction and a full disk.

use futures_util::future::join;
use serde_json::{Value, json};

use super::{answers, says, script};
use crate::harness::{BrokerProcess, Client, PATIENCE, Pop, Reply, Road, SmallDisk, TestBroker, eventually};

/// An item that takes about `bytes` after compression.
fn item(queue: &str, bytes: usize) -> Value {
    let digits: Vec<String> = (0..bytes / 16).map(|_| format!("{:032x}", rand::random::<u128>())).collect();
    json!({ "queue": queue, "partition": "p", "payload": digits.concat() })
}

async fn push(client: &Client, item: &Value) -> Reply {
    client.post_json("/api/v1/push", &json!({ "items": [item] })).await
}

async fn number(broker: &TestBroker, sql: &'static str) -> i64 {
    sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap()
}

async fn shows(client: &Client, target: &str, piece: &str) {
    eventually(2 * PATIENCE, async || client.get(target).await.text.contains(piece)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_queue_refuses_every_kind_of_push_until_retention_makes_room() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    for (queue, ordered) in [("log", true), ("jobs", false), ("delayed", true)] {
        broker
            .configure(queue, json!({ "maxStoredBytes": "4kB", "ordered": ordered, "maxWaitTimeSeconds": 600 }))
            .await;
    }
    let from_sql = async |queue: &str, payload: &Value, options: &str| {
        let query = sqlx::query("SELECT queen.push($1, 'p', $2::text, NULL, $3::jsonb)");
        query.bind(queue).bind(payload.to_string()).bind(options).execute(&broker.db.pool).await
    };
    let (large, later) = (item("log", 8_000), r#"{"delayMs": 36000000}"#);
    // This one exceeds the limit only before compression, so the next one must still be accepted.
    push(&broker, &json!({ "queue": "log", "partition": "p", "payload": "x".repeat(8_000) })).await.expect(201);
    push(&broker, &large).await.expect(201);
    from_sql("jobs", &large, "{}").await.unwrap();
    from_sql("delayed", &large, later).await.unwrap();
    let full = "SELECT count(*) FROM queen.queue_usage WHERE measured_bytes > 4096";
    eventually(2 * PATIENCE, async || number(&broker, full).await == 3).await;

    let other = broker.another().await;
    for queue in ["log", "jobs", "delayed"] {
        let transaction = json!({ "operations": [{ "type": "push", "items": [item(queue, 0)] }] });
        for reply in [
            push(&other, &item(queue, 0)).await,
            push(&other, &json!({ "queue": queue, "payload": 1, "delayMs": 1_000 })).await,
            other.post_json("/api/v1/transaction", &transaction).await,
        ] {
            assert_eq!(reply.expect(429).json()["reason"], "max_stored_bytes");
        }
        assert_eq!(push(&other, &item(queue, 0)).await.json()["code"], "max_stored_bytes");
        for options in ["{}", later] {
            assert!(from_sql(queue, &json!(1), options).await.unwrap_err().to_string().contains("maxStoredBytes"));
        }
    }
    push(&other, &item("unlimited", 0)).await.expect(201);
    other.configure("delayed", json!({ "maxStoredBytes": 0 })).await;
    push(&other, &item("delayed", 0)).await.expect(201);
    for queue in ["log", "jobs"] {
        let popped = other.pop(&Pop::queue(queue).group("g").all().wait_ms(10_000)).await;
        assert!(other.ack("g", popped.items("completed")).await[0].success);
    }
    broker.db.age(700).await;
    eventually(2 * PATIENCE, async || push(&other, &item("jobs", 0)).await.status == 201).await;
}

fn small_items(queue: &str, partition: impl Fn(usize) -> String) -> Value {
    (0..200).map(|n| json!({ "queue": queue, "partition": partition(n), "payload": 1 })).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_size_of_a_queue_includes_the_overhead_of_its_segments_and_partitions() {
    let broker = TestBroker::start().await;
    for queue in ["one", "many"] {
        broker.configure(queue, json!({ "maxStoredBytes": "100kB" })).await;
    }
    broker.push(small_items("one", |_| "p".to_owned())).await;
    broker.push(small_items("many", |n| format!("p{n}"))).await;
    eventually(2 * PATIENCE, async || push(&broker, &item("many", 0)).await.status == 429).await;
    push(&broker, &item("one", 0)).await.expect(201);
    let missed = "SELECT sum(octet_length(frames) + 200) + 400 * count(DISTINCT partition_id) \
        - (SELECT sum(measured_bytes)::bigint FROM queen.queue_usage) FROM queen.log_segments";
    eventually(2 * PATIENCE, async || number(&broker, missed).await == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_queue_reopens_when_its_slowest_group_has_caught_up() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        (config.retention.interval_ms, config.statistics.stats_interval_ms) = (40, 200);
    })
    .await;
    let options = json!({ "maxStoredBytes": "100kB", "retentionEnabled": true, "completedRetentionSeconds": 60 });
    broker.configure("q", options).await;
    let pop = |group: &str| Pop::queue("q").group(group).all().auto_ack().partitions(500).batch(500);
    let drain = async |group: &str| while !broker.pop(&pop(group)).await.is_empty() {};
    drain("slow").await;
    broker.push(small_items("q", |n| format!("p{n}"))).await;
    eventually(2 * PATIENCE, async || push(&broker, &item("q", 0)).await.status == 429).await;
    drain("fast").await;
    broker.db.age(86_400).await;
    let unpostponed = "SELECT count(*) FROM queen.log_age_lists WHERE kind = 0 AND oldest_at < now()";
    eventually(2 * PATIENCE, async || number(&broker, unpostponed).await == 0).await;
    push(&broker, &item("q", 0)).await.expect(429);
    drain("slow").await;
    eventually(2 * PATIENCE, async || push(&broker, &item("q", 0)).await.status == 201).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_dead_letters_are_listed_deleted_and_expired() {
    let broker = TestBroker::start().await;
    for id in ["oldest", "middle", "newest"] {
        broker.db.execute("UPDATE queen.dead_letters SET failed_at = failed_at - interval '2 days'").await;
        broker.push_ids("q", "p", [id]).await;
        let popped = broker.pop(&Pop::queue("q").group("g").all().wait_ms(10_000)).await;
        broker.ack("g", popped.items("dlq")).await;
    }
    let steps = [
        (0, "dlq messages --before 1d --limit 1", "middle"),
        (2, "dlq delete --since 1d --before 2d", "must be earlier"),
        (0, "dlq delete --before 3d --yes", "1 of 1 deleted"),
        (0, "queue q --set deadLetterRetentionSeconds=1d", "1 d"),
    ];
    script(&broker, &steps).await;
    eventually(PATIENCE, async || broker.db.dead_letters().await.len() == 1).await;
    script(&broker, &[(0, "dlq messages", "newest")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forgotten_group_is_named_and_expires_while_used_groups_stay() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    let pop = |queue: &str, group: &str| Pop::queue(queue).group(group).all();
    for (queue, ordered) in [("log", true), ("jobs", false)] {
        broker
            .configure(queue, json!({ "ordered": ordered, "retentionEnabled": true, "completedRetentionSeconds": 60 }))
            .await;
        broker.pop(&pop(queue, "forgotten")).await;
        broker.push_ids(queue, "p", ["m"]).await;
        assert_eq!(broker.pop(&pop(queue, "workers").auto_ack()).await.ids(), ["m"]);
    }
    broker.db.age(7_200).await;
    broker.post_json("/api/v1/stats/refresh", &json!({})).await.expect(200);
    for queue in ["log", "jobs"] {
        shows(&broker, "/api/v1/system/doctor", &format!("forgotten on queue {queue}: The group holds back retention"))
            .await;
        shows(&broker, &format!("/console/queue?name={queue}"), "forgotten: The group holds back retention").await;
    }
    broker.configure("slow", json!({ "groupExpirySeconds": 1 })).await;
    broker.push_ids("slow", "p", ["m"]).await;
    broker.pop(&pop("slow", "workers")).await;
    let workers = "SELECT sum(id) FROM queen.consumer_groups WHERE name = 'workers'";
    let before = number(&broker, workers).await;
    // The workers are already active while the commands run, because those may take longer than the expiry time.
    let commands = async {
        for queue in ["log", "jobs"] {
            says(&broker, 0, &["queue", queue, "--set", "groupExpirySeconds=1"]).await;
        }
    };
    let waiting = pop("log", "workers").wait_ms(60_000);
    let retention = eventually(5 * PATIENCE, async || {
        broker.pop(&pop("jobs", "workers")).await;
        number(&broker, "SELECT count(*) FROM queen.log_segments").await == 1
    });
    tokio::select! {
        _ = broker.pop(&waiting) => panic!("the pop did not wait"),
        ((), ()) = join(commands, retention) => {}
    }
    assert_eq!(number(&broker, workers).await, before, "a group that waits, polls or holds a lease was deleted");
    shows(&broker, "/api/v1/audit", "unused for groupExpirySeconds").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_group_expires_while_a_broker_is_silent_or_after_a_late_pop() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "groupExpirySeconds": 3_600 })).await;
    let other = broker.another().await;
    for group in ["returning", "forgotten"] {
        broker.pop(&Pop::queue("q").group(group)).await;
    }
    eventually(PATIENCE, async || number(&broker, "SELECT count(serving_since) FROM queen.brokers").await == 2).await;
    for sql in [
        "INSERT INTO queen.brokers (id, name, last_seen) VALUES (gen_random_uuid(), 'silent', now() - interval '1 minute')",
        "UPDATE queen.brokers SET serving_since = now() - interval '1 day'",
        "UPDATE queen.group_uses SET used_at = now() - interval '2 days', checked_at = now() - interval '1 day'",
    ] {
        broker.db.execute(sql).await;
    }
    // Each pass of the expiry task deletes this row first, so the second deletion proves that a whole pass has run.
    for _ in 0..2 {
        broker.db.execute("INSERT INTO queen.group_uses VALUES (-1, 1)").await;
        eventually(2 * PATIENCE, async || {
            number(&broker, "SELECT count(*) FROM queen.group_uses WHERE group_id < 0").await == 0
        })
        .await;
    }
    let groups = "SELECT count(*) FROM queen.consumer_groups";
    assert_eq!(number(&broker, groups).await, 2);
    other.pop(&Pop::queue("q").group("returning")).await;
    broker.db.execute("DELETE FROM queen.brokers WHERE name = 'silent'").await;
    shows(&broker, "/api/v1/audit", "consumer-groups/forgotten").await;
    assert_eq!(number(&broker, groups).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_growing_queue_is_reported_until_it_has_retention() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.statistics.stats_interval_ms = 200).await;
    push(&broker, &item("q", 1_200_000)).await.expect(201);
    let command = "queue q --set retentionEnabled=true --set completedRetentionSeconds=7d";
    for target in ["/api/v1/system/doctor", "/console/", "/console/queue?name=q"] {
        shows(&broker, target, command).await;
    }
    shows(&broker, "/metrics/prometheus", r#"regent_queue_growth_bytes_per_day{queue="q"}"#).await;
    let stored = number(&broker, "SELECT sum(octet_length(frames) + 200) + 400 FROM queen.log_segments").await;
    assert_eq!(answers(&broker, &["queue", "q"]).await["retainedBytes"], stored);
    script(&broker, &[(0, command, "7 d")]).await;
    shows(&broker, "/api/v1/system/doctor", "no large queue grows").await;
}

/// The broker has its own server, because the transactions of other tests would hold back vacuum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_returns_the_space_in_front_of_newer_messages() {
    let process = BrokerProcess::start_with(&[("REGENT_SEGMENT_CACHE_MB", "0")]).await;
    let (broker, large, kept) = (process.client(), item("spike", 500_000), item("kept", 20_000));
    for item in [&large; 8].into_iter().chain([&kept]) {
        push(&broker, item).await.expect(201);
    }
    broker.delete_queue("spike").await;
    let is_done = std::cell::Cell::new(false);
    let compaction = async {
        let report = answers(&broker, &["compact"]).await;
        is_done.set(true);
        report
    };
    let traffic = async {
        let mut ids: Vec<String> = Vec::new();
        while !is_done.get() && ids.len() < 200 {
            let id = ids.len().to_string();
            broker.push_ids("kept", "p", [id.clone()]).await;
            ids.push(id);
        }
        ids
    };
    let (report, ids) = tokio::join!(compaction, traffic);
    assert!(report["returnedBytes"].as_i64() > Some(3_500_000), "{report}");
    let first = broker.pop_reply(&Pop::queue("kept").batch(1).auto_ack()).await;
    assert!(first.text.contains(kept["payload"].as_str().unwrap()));
    assert_eq!(broker.pop(&Pop::queue("kept").batch(200)).await.ids(), ids);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_queries_are_listed_and_deleted_with_their_state_and_group() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    for name in ["a/b", "other"] {
        let registration = json!({ "name": name, "source_queue": "q", "config_hash": "1" });
        let (query, group) =
            (broker.post_json("/streams/v1/queries", &registration).await.json(), format!("streams.{name}"));
        let popped = broker.pop(&Pop::queue("q").group(&group).all()).await;
        let cycle = json!({ "query_id": query["query_id"], "partition_id": popped.messages[0].partition_id,
            "consumer_group": group, "state_ops": [{ "type": "upsert", "key": "k", "value": 1 }] });
        broker.post_json("/streams/v1/cycle", &cycle).await.expect(200);
    }
    let steps = [
        (0, "queries", "streams.a/b"),
        (2, "queries --delete a/b", "--yes"),
        (1, "queries --delete a/b --yes", "is in use"),
        (0, "queries --delete a/b --yes --force", "Deleted."),
        (1, "queries --delete a/b --yes", "not found"),
    ];
    script(&broker, &steps).await;
    for (form, left) in [("name=other", 1), ("name=other&sure=1", 1), ("name=other&sure=1&force=1", 0)] {
        broker.post("/console/delete-query", form).await.expect(200);
        let counts = broker.db.row_counts().await;
        assert_eq!(["stream_queries", "stream_state", "consumer_groups"].map(|table| counts[table]), [left; 3]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_refuses_pushes_and_recovers_after_a_deletion() {
    let mut process = BrokerProcess::start().await;
    let Some(_disk) = SmallDisk::under(&mut process, 112).await else { return };
    let (broker, large) = (process.client(), item("large", 500_000));
    eventually(6 * PATIENCE, async || {
        let is_refused = push(&broker, &large).await.text.contains("disk_space");
        is_refused && broker.metric("regent_disk_free_bytes").await < 0.3 * broker.metric("regent_disk_bytes").await
    })
    .await;
    shows(&broker, "/api/v1/system/doctor", "enlarge the disk").await;
    shows(&broker, "/console/", "enlarge the disk").await;
    let listed = async || {
        broker.metric(r#"regent_problems{kind="disk_filling",severity="critical"}"#).await
            + broker.metric(r#"regent_problems{kind="disk_filling",severity="warning"}"#).await
    };
    eventually(PATIENCE, async || listed().await > 0.0).await;
    let popped = broker.pop(&Pop::queue("large").group("g").all().batch(1)).await;
    assert!(broker.ack("g", popped.items("completed")).await[0].success);
    broker.delete_queue("large").await;
    for _ in 0..5 {
        eventually(3 * PATIENCE, async || push(&broker, &large).await.text.contains("queued")).await;
    }

    process.terminate();
    let mut foreign = std::fs::File::create(process.data_dir().join("foreign")).unwrap();
    std::io::copy(&mut std::io::repeat(1), &mut foreign).unwrap_err();
    process.restart().await;
    assert_eq!(process.client().delete_queue("large").await["deleted"], true);
    process.terminate();
}

/// With `mmap`, PostgreSQL keeps the files in a directory that it would otherwise keep in `/dev/shm`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_needs_no_dynamic_shared_memory() {
    let mut process = BrokerProcess::start().await;
    let (client, cluster) = (process.client(), process.data_dir().join("postgres"));
    process.terminate();
    let settings = "dynamic_shared_memory_type = mmap\nmin_parallel_index_scan_size = 0\nautovacuum = off\n";
    std::fs::write(cluster.join("operator.conf"), settings).unwrap();
    process.restart().await;
    // Compaction skips small tables, and a parallel vacuum needs two indexes.
    let large = "CREATE TABLE queen.large (a int UNIQUE, b int UNIQUE); \
                 INSERT INTO queen.large SELECT n, n FROM generate_series(1, 30000) n";
    let pool = sqlx::PgPool::connect(&process.embedded_url()).await.unwrap();
    sqlx::raw_sql(large).execute(&pool).await.unwrap();
    pool.close().await;
    let changed_at = || cluster.join("pg_dynshmem").metadata().unwrap().modified().unwrap();
    // The server's statistics take such memory too, but only while they grow.
    eventually(3 * PATIENCE, async || {
        let before = changed_at();
        says(&client, 0, &["compact"]).await;
        changed_at() == before
    })
    .await;
}
