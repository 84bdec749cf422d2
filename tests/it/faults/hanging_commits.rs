//! A commit hangs, as it does while a synchronous standby is unavailable, and takes effect after its broker has given up on it.

use reqwest::Method;
use serde_json::{Value, json};
use sqlx::{Postgres, Transaction};

use crate::harness::{Broker, BrokerProcess, Client, Database, PATIENCE, Pop, Proxy, Road, TestBroker, eventually};

/// Installs a trigger with which [`hold_commits`] can stop commits. It runs inside COMMIT, where no statement timeout applies.
pub async fn prepare_to_hold_commits(db: &Database) {
    db.execute(
        "CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$ BEGIN
           PERFORM pg_advisory_xact_lock_shared(7001); RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER hang AFTER INSERT ON queen.log_segments DEFERRABLE INITIALLY DEFERRED
           FOR EACH ROW EXECUTE FUNCTION hang()",
    )
    .await;
}

/// Like [`prepare_to_hold_commits`], and also for commits that change a cursor.
pub(super) async fn prepare_to_hold_cursor_commits(db: &Database) {
    prepare_to_hold_commits(db).await;
    db.execute(
        "CREATE CONSTRAINT TRIGGER hang AFTER UPDATE ON queen.log_consumers DEFERRABLE INITIALLY DEFERRED
           FOR EACH ROW EXECUTE FUNCTION hang()",
    )
    .await;
}

/// Every commit of messages hangs until the returned transaction ends, and then succeeds, even if its client has disconnected.
pub async fn hold_commits(db: &Database) -> sqlx::Result<Transaction<'static, Postgres>> {
    let mut holder = db.pool.begin().await?;
    sqlx::query("SELECT pg_advisory_xact_lock(7001)").execute(&mut *holder).await?;
    Ok(holder)
}

fn item(queue: &str, key: &str) -> Value {
    json!({ "queue": queue, "partition": "p", "transactionId": key, "payload": 1 })
}

fn transaction(queue: &str, key: &str) -> Value {
    json!({ "operations": [{ "type": "push", "items": [item(queue, key)] }] })
}

fn send(client: &Client, target: &'static str, body: Value) -> tokio::task::JoinHandle<Option<u16>> {
    let client = client.clone();
    let body = Some(body.to_string().into());
    tokio::spawn(async move { Some(client.try_send(Method::POST, target, body).await.ok()?.status) })
}

/// The keys that a group gets without waiting. A pop of a whole queue relies on the ready index.
async fn take(client: &Client, queue: &str, group: &str) -> Vec<String> {
    let popped = client.pop(&Pop::queue(queue).group(group).all().auto_ack()).await;
    popped.messages.into_iter().map(|message| message.transaction_id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_a_late_commit_reach_consumers_on_every_broker() {
    const QUEUES: [&str; 3] = ["pushed", "transacted", "timed"];
    let db = Database::migrated().await;
    prepare_to_hold_commits(&db).await;
    let proxy = Proxy::to(&db).await;
    let writer = Broker::start(&proxy.url, Road::Fused).await;
    let other = Broker::tuned(&db.url, |config| config.state.timers.sweeper = false).await;
    let consumers: [(&Client, &str); 2] = [(&writer, "here"), (&other, "there")];
    for queue in QUEUES {
        writer.push_ids(queue, "p", ["before"]).await;
        for (client, group) in consumers {
            eventually(PATIENCE, async || take(client, queue, group).await == ["before"]).await;
        }
    }

    let holder = hold_commits(&db).await.unwrap();
    let push = send(&writer, "/api/v1/push", json!({ "items": [item("pushed", "late")] }));
    let transacted = send(&writer, "/api/v1/transaction", transaction("transacted", "late"));
    eventually(PATIENCE, async || (db.lock_waits("WITH guarded %").await, db.lock_waits("COMMIT").await) == (1, 1))
        .await;
    let timer = json!({ "op": "schedule", "queue": "timed", "partition": "p", "timerKey": "k", "txn": "late",
                        "delayMs": 0, "payload": "MQ==" });
    other.post_json("/api/v1/timers", &json!([timer])).await.expect(200);
    eventually(PATIENCE, async || db.lock_waits("COMMIT").await == 2).await;
    // The producer disconnects and never retries, so its message is not spooled either.
    push.abort();
    proxy.go_down();
    assert_ne!(transacted.await.unwrap(), Some(200), "the outcome is unknown");
    proxy.come_back();
    eventually(PATIENCE, async || writer.is_healthy().await).await;
    for (queue, (client, group)) in QUEUES.into_iter().flat_map(|queue| consumers.map(|consumer| (queue, consumer))) {
        assert!(take(client, queue, group).await.is_empty());
    }

    holder.rollback().await.unwrap();
    for (queue, (client, group)) in QUEUES.into_iter().flat_map(|queue| consumers.map(|consumer| (queue, consumer))) {
        eventually(PATIENCE, async || take(client, queue, group).await == ["late"]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_outlives_its_broker_reaches_consumers() {
    let db = Database::migrated().await;
    prepare_to_hold_commits(&db).await;
    let mut process = BrokerProcess::on(&db.url).await;
    process.client().push_ids("q", "p", ["before"]).await;
    let holder = hold_commits(&db).await.unwrap();
    let push = send(&process.client(), "/api/v1/push", json!({ "items": [item("q", "late")] }));
    let has_hung =
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'WITH guarded %'
                      AND wait_event = 'advisory' AND query_start < now() - interval '300 milliseconds')";
    eventually(PATIENCE, async || sqlx::query_scalar(has_hung).fetch_one(&db.pool).await.unwrap()).await;
    process.kill();
    assert_eq!(push.await.unwrap(), None);
    process.restart().await;
    let client = process.client();
    db.listened_to().await;
    assert_eq!(take(&client, "q", "g").await, ["before"]);
    assert!(take(&client, "q", "g").await.is_empty());
    holder.rollback().await.unwrap();
    eventually(PATIENCE, async || take(&client, "q", "g").await == ["late"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_makes_its_partition_ready_on_every_broker() {
    let first = TestBroker::start().await;
    let second = first.another().await;
    let consumers: [(&Client, &str); 2] = [(&first, "here"), (&second, "there")];
    first.push_ids("q", "p", ["k"]).await;
    for writer in ["push", "transaction", "sql", "none"] {
        for (client, group) in consumers {
            eventually(PATIENCE, async || take(client, "q", group).await == ["k"]).await;
            assert!(take(client, "q", group).await.is_empty());
        }
        // To the brokers this looks like a message of which they were never notified.
        first.db.execute("UPDATE queen.log_consumers SET committed = -1").await;
        match writer {
            "push" => assert_eq!(first.push(json!([item("q", "k")])).await[0].status, "duplicate"),
            "transaction" => {
                let response = first.post_json("/api/v1/transaction", &transaction("q", "k")).await;
                assert_eq!(response.json()["reason"], "duplicate");
            }
            "sql" => first.db.execute("SELECT queen.push('q', 'p', '1', transaction_id => 'k')").await,
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn options_of_a_late_commit_replace_those_cached_meanwhile() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::start(&proxy.url, Road::Fused).await;
    broker.configure("q", json!({ "delayedProcessing": 3600 })).await;
    broker.push_ids("q", "p", ["delayed"]).await;
    assert!(take(&broker, "q", "g").await.is_empty());
    prepare_to_hold_commits(&db).await;
    db.execute(
        "CREATE CONSTRAINT TRIGGER hang AFTER UPDATE ON queen.queues DEFERRABLE INITIALLY DEFERRED
           FOR EACH ROW EXECUTE FUNCTION hang()",
    )
    .await;

    let holder = hold_commits(&db).await.unwrap();
    let configured = send(&broker, "/api/v1/configure", json!({ "queue": "q", "options": { "delayedProcessing": 0 } }));
    eventually(PATIENCE, async || db.lock_waits("COMMIT").await == 1).await;
    proxy.go_down();
    assert_ne!(configured.await.unwrap(), Some(200), "the outcome is unknown");
    proxy.come_back();
    eventually(PATIENCE, async || broker.is_healthy().await).await;
    assert!(take(&broker, "q", "g").await.is_empty());

    holder.rollback().await.unwrap();
    eventually(PATIENCE, async || take(&broker, "q", "g").await == ["delayed"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_that_commits_late_frees_its_partition() {
    let db = Database::migrated().await;
    prepare_to_hold_cursor_commits(&db).await;
    let process = BrokerProcess::on_with(&db.url, &[("REGENT_STATEMENT_TIMEOUT_MS", "1000")]).await;
    let (client, pop) = (process.client(), Pop::queue("q").group("g").all().batch(1).lease(600));
    client.push_ids("q", "p", ["first", "second"]).await;
    let first = client.pop(&pop).await;

    let holder = hold_commits(&db).await.unwrap();
    assert!(!client.ack("g", first.items("completed")).await[0].success, "the outcome is unknown");
    assert!(client.pop(&pop).await.is_empty());
    holder.rollback().await.unwrap();
    eventually(PATIENCE, async || client.pop(&pop).await.ids() == ["second"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_spool_warns_only_if_retention_has_left_no_trace_of_a_late_commit() {
    let case = async |keeps_hashes: bool| {
        let db = Database::migrated().await;
        prepare_to_hold_commits(&db).await;
        let proxy = Proxy::to(&db).await;
        let process = BrokerProcess::on(&proxy.url).await;
        let client = process.client();
        client.push_ids("q", "p", ["before"]).await;
        let holder = hold_commits(&db).await.unwrap();
        let (pushed, ()) = tokio::join!(client.push(json!([item("q", "late")])), async {
            eventually(PATIENCE, async || db.lock_waits("%").await > 0).await;
            proxy.go_down();
        });
        assert_eq!(pushed[0].status, "buffered");
        holder.rollback().await.unwrap();
        eventually(PATIENCE, async || db.last_offset("q", "p").await == Some(1)).await;
        db.execute("DELETE FROM queen.log_segments; UPDATE queen.log_partitions SET log_start = 2").await;
        if !keeps_hashes {
            db.execute("DELETE FROM queen.log_txns; UPDATE queen.log_partitions SET txns_start = 2").await;
        }
        proxy.come_back();
        eventually(3 * PATIENCE, async || client.get("/api/v1/status/buffers").await.json()["pending"] == 0).await;
        assert_eq!(db.last_offset("q", "p").await, Some(if keeps_hashes { 1 } else { 2 }));
        eventually(PATIENCE, async || process.log().contains("may be stored twice") != keeps_hashes).await;
    };
    tokio::join!(case(true), case(false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_in_doubt_is_stored_once_however_long_its_spool_is_away() {
    let case = async |commits: bool| {
        let other = TestBroker::sweeping(Road::Fused).await;
        let db = &other.db;
        other.configure("q", json!({ "maxWaitTimeSeconds": 600 })).await;
        prepare_to_hold_commits(db).await;
        let proxy = Proxy::to(db).await;
        let mut process = BrokerProcess::on_with(&proxy.url, &[("REGENT_SERVER_ID", "leaver")]).await;
        let client = process.client();
        client.push_ids("q", "p", ["before"]).await;
        let holder = hold_commits(db).await.unwrap();
        let (pushed, ()) = tokio::join!(client.push(json!([item("q", "late")])), async {
            eventually(PATIENCE, async || db.lock_waits("%").await > 0).await;
            proxy.go_down();
        });
        assert_eq!(pushed[0].status, "buffered");
        process.kill();
        if !commits {
            db.execute(
                "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity
                  WHERE datname = current_database() AND wait_event = 'advisory'",
            )
            .await;
        }
        holder.rollback().await.unwrap();
        other.push_ids("q", "p", ["after"]).await;
        db.execute("UPDATE queen.brokers SET last_seen = last_seen - interval '10 seconds' WHERE name = 'leaver'")
            .await;
        let rows = async |table: &str| db.row_counts().await[table];
        db.age(7200).await;
        eventually(PATIENCE, async || rows("log_segments").await + rows("log_txns").await == 0).await;

        proxy.come_back();
        process.restart().await;
        let client = process.client();
        eventually(3 * PATIENCE, async || client.get("/api/v1/status/buffers").await.json()["pending"] == 0).await;
        assert_eq!(db.last_offset("q", "p").await, Some(2), "commits: {commits}");
        assert!(!process.log().contains("may be stored twice"));

        eventually(3 * PATIENCE, async || {
            db.execute("DELETE FROM queen.loop_leases WHERE name = 'hashes'").await;
            db.execute("UPDATE queen.undrained_spools SET needed_at = now() - interval '1 hour'").await;
            rows("spool_hashes").await == 0
        })
        .await;
    };
    tokio::join!(case(true), case(false));
}
