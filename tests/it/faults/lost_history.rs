//! A failover or restore undoes commits, and the database issues their ids and offsets again.

use std::process::Command;

use serde_json::{Value, json};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::harness::{
    BrokerProcess, Client, Database, PATIENCE, Pop, Reply, Server, comes_true, empty_database, eventually,
};

async fn server() -> (Server, Database) {
    let start = || Server::configured("wal_level = replica\nmax_wal_senders = 4\nshared_buffers = 16MB\n");
    let server = spawn_blocking(start).await.unwrap();
    let db = Database::of(&server, "app").await;
    (server, db)
}

async fn count(db: &Database, sql: &'static str) -> i64 {
    sqlx::query_scalar(sql).fetch_one(&db.pool).await.unwrap()
}

fn items(partition: &str, id: &str) -> Value {
    json!([{ "queue": "q", "partition": partition, "transactionId": id, "payload": 1 }])
}

fn post(client: &Client, target: &'static str, body: Value) -> JoinHandle<Reply> {
    let client = client.clone();
    tokio::spawn(async move { client.post_json(target, &body).await })
}

fn transact(client: &Client, items: Value) -> JoinHandle<Reply> {
    post(client, "/api/v1/transaction", json!({ "operations": [{ "type": "push", "items": items }] }))
}

fn pop(client: &Client, pop: Pop) -> JoinHandle<Reply> {
    let client = client.clone();
    tokio::spawn(async move { client.pop_reply(&pop.group("g").all()).await })
}

/// The second server is like a standby that lacks everything but the schema, and on which another tenant came first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_wait_through_a_failover_never_reach_the_new_owner_of_their_ids() {
    let ((primary, before), (_standby, after)) = tokio::join!(server(), server());
    let hosts = [&before, &after].map(|db| db.url.split_once("?host=").unwrap().1).join(",");
    let url = format!("postgres://postgres@/app?host={hosts}&port=5432");
    let (process, mut other) =
        tokio::join!(BrokerProcess::on_with(&url, &[("REGENT_POP_WORKERS", "1")]), BrokerProcess::on(&after.url));
    let client = process.client();
    client.configure("q", json!({ "namespace": "shop" })).await;
    let by_label = || Pop::discover().set("namespace", "shop");
    pop(&client, by_label()).await.unwrap().expect(204);
    assert!(other.client().pop(&Pop::queue("payroll").group("g").all()).await.is_empty());
    for partition in ["a", "b", "c", "d"] {
        client.push_ids("q", partition, ["lost"]).await;
        other.client().push_ids("payroll", partition, ["salary"]).await;
    }
    other.kill();
    after.execute("UPDATE queen.queues SET tenant = gen_random_uuid()").await;

    let mut holder = before.application().await;
    sqlx::raw_sql("BEGIN; LOCK queen.log_partitions").execute(&mut holder).await.unwrap();
    let mut pops = vec![pop(&client, Pop::queue("q"))];
    eventually(PATIENCE, async || before.lock_waits("%worker_id%").await > 0).await;
    pops.extend([pop(&client, Pop::queue("q")), pop(&client, by_label())]);
    let transaction = transact(&client, items("b", "transacted"));
    let push = post(&client, "/api/v1/push", json!({ "items": items("new", "pushed") }));
    let writers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'relation' \
        AND query LIKE ANY (ARRAY['SELECT k.*, p.*%', 'SELECT u.ord, u.partition_id%'])";
    eventually(PATIENCE, async || count(&before, writers).await >= 2).await;
    drop(primary);

    assert_eq!(transaction.await.unwrap().json()["success"], true);
    push.await.unwrap().expect(201);
    pops.push(pop(&client, by_label()));
    for pop in pops {
        let reply = pop.await.unwrap();
        assert!(!reply.text.contains("salary"), "{}", reply.text);
    }
    eventually(PATIENCE, async || count(&after, "SELECT count(*) FROM queen.log_segments").await == 6).await;
    let stored = client.pop(&Pop::queue("q").group("later").all().partitions(9).batch(9)).await;
    let mut ids = stored.ids();
    ids.sort_unstable();
    assert_eq!(ids, ["pushed", "transacted"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_write_waits_through_a_restart_and_versions_jump_once() {
    let (_server, db) = server().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    let checks = async || db.lock_waits("%relhastriggers%").await;
    versions_were_read(&client).await;

    // New connections wait for this lock, and then find the statistics reset as after a crash.
    let mut holder = db.application().await;
    sqlx::raw_sql("BEGIN; LOCK queen.meta").execute(&mut holder).await.unwrap();
    eventually(PATIENCE, async || checks().await > 0).await;
    db.execute("SELECT pg_stat_reset_shared('bgwriter')").await;
    db.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'relation'").await;
    eventually(PATIENCE, async || checks().await > 1).await;
    let put = json!({ "op": "put", "ns": "n", "key": "k", "value": 1, "forever": true });
    let write = post(&client, "/api/v1/kv", json!({ "operations": [put] }));
    client.get("/api/v1/no-such-route").await;
    sqlx::raw_sql("COMMIT").execute(&mut holder).await.unwrap();

    write.await.unwrap().expect(200);
    let version = count(&db, "SELECT last_value FROM queen.kv_versions").await;
    assert!((1_000_000..2_001_000).contains(&version), "{version}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_pass_those_that_a_broker_saw_before_they_were_lost() {
    let (_server, db) = server().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    db.execute("SELECT setval('queen.kv_versions', 50000000)").await;
    versions_were_read(&client).await;

    // To the broker, this is a crash that has set the sequence back.
    db.execute("SELECT setval('queen.kv_versions', 1), pg_stat_reset_shared('bgwriter')").await;
    db.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'regent'").await;
    let version = async || count(&db, "SELECT last_value FROM queen.kv_versions").await;
    eventually(PATIENCE, async || (51_000_000..=52_000_000).contains(&version().await)).await;
}

async fn versions_were_read(client: &Client) {
    let passes = async || client.metric(r#"regent_loop_passes_total{loop="maintenance",result="done"}"#).await;
    let before = passes().await;
    eventually(PATIENCE, async || passes().await >= before + 2.0).await;
}

async fn run(program: &str, arguments: &[&str]) {
    let mut command = Command::new(Server::program(program));
    command.args(arguments);
    let output = spawn_blocking(move || command.output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_that_is_restored_under_a_running_broker_replaces_its_caches() {
    let (db, file) = (empty_database().await, tempfile::NamedTempFile::new().unwrap());
    let (process, dump) = (BrokerProcess::on(&db.own_url).await, file.path().to_str().unwrap());
    let client = process.client();
    let take = async |partition| client.pop(&Pop::partition("q", partition).group("g").all().batch(9).auto_ack()).await;
    client.push_ids("q", "p", ["saved"]).await;
    run("pg_dump", &["--format=custom", "--schema=queen", "--file", dump, &db.own_url]).await;
    client.push_ids("q", "p", ["lost"]).await;
    client.push_ids("q", "lost", ["k"]).await;
    let lost = take("lost").await;

    // The connections stay open, and the server does not restart. The drop can lose a deadlock with the broker.
    eventually(PATIENCE, async || sqlx::raw_sql("DROP SCHEMA queen CASCADE").execute(&db.pool).await.is_ok()).await;
    comes_true(PATIENCE, async || process.log().contains("is being restored")).await;
    run("pg_restore", &["--exit-on-error", "--dbname", &db.own_url, dump]).await;
    client.push_ids("q", "p", ["new"]).await;
    assert_eq!(take("p").await.ids(), ["saved", "new"]);
    client.push_ids("q", "new", ["k"]).await;
    assert_ne!(take("new").await.messages[0].partition_id, lost.messages[0].partition_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finding_an_earlier_write_counts_as_success_only_once_the_standby_has_it() {
    let (_server, db) = server().await;
    // The COMMIT of the per-minute statistics would be counted as that of a request.
    let process = BrokerProcess::on_with(&db.url, &[("METRICS_FLUSH_MS", "3600000")]).await;
    let client = process.client();
    client.push_ids("q", "acked", ["k"]).await;
    let popped = client.pop(&Pop::queue("q").group("g").all().auto_ack()).await;
    db.execute("ALTER SYSTEM SET synchronous_standby_names = 'absent'").await;
    db.execute("SELECT pg_reload_conf()").await;
    let mut probe = db.application_with(&[("synchronous_commit", "on")]).await;
    tokio::spawn(async move {
        while sqlx::query("COMMENT ON SCHEMA public IS 'probe'").execute(&mut probe).await.is_ok() {}
    });
    let waiting = async |like: &str| -> i64 {
        let sql = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE $1";
        sqlx::query_scalar(sql).bind(like).fetch_one(&db.pool).await.unwrap()
    };
    eventually(PATIENCE, async || waiting("COMMENT%").await == 1).await;

    // Like a restart, this makes the commits visible although no standby has them.
    let push = post(&client, "/api/v1/push", json!({ "items": items("pushed", "k") }));
    let transaction = transact(&client, items("acked", "transacted"));
    // A push to a new partition commits in the statement that writes it.
    eventually(PATIENCE, async || waiting("COMMIT").await + waiting("WITH guarded%").await >= 2).await;
    db.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'").await;
    eventually(PATIENCE, async || push.is_finished() || waiting("%queen.meta%").await == 2).await;
    assert!(!push.is_finished(), "{}", push.await.unwrap().text);

    let (consumer, operator, item) = (client.clone(), client.clone(), popped.messages[0].leaseless("completed"));
    let ack = tokio::spawn(async move { consumer.ack_one("g", item).await });
    let deletion = tokio::spawn(async move { operator.delete_queue("already-deleted").await });
    eventually(PATIENCE, async || waiting("%queen.meta%").await == 4).await;
    assert!(!ack.is_finished() && !deletion.is_finished());

    db.execute("ALTER SYSTEM RESET synchronous_standby_names").await;
    db.execute("SELECT pg_reload_conf()").await;
    assert_eq!(push.await.unwrap().json()[0]["status"], "queued");
    assert!(ack.await.unwrap().success);
    deletion.await.unwrap();
    transaction.await.unwrap();
}
