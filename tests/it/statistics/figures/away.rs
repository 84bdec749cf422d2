//! The disk spool, a database that is away, and one that refuses.

use std::time::Instant;

use reqwest::Method;
use serde_json::{Value, json};

use super::{SOME, Stand, is, maintenance, shows};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, Proxy, eventually};

/// Payload bytes that PostgreSQL takes in these tests.
const TAKEN_MAX: usize = 100_000;

async fn push(client: &Client, partition: &str, ids: &[&str], status: &str) {
    let item = |id: &&str| json!({ "queue": "q", "partition": partition, "transactionId": id, "payload": 1 });
    let told = client.push(ids.iter().map(item).collect()).await;
    assert!(told.iter().all(|result| result.status == status), "{told:?}");
}

fn large(bytes: usize) -> Value {
    json!({ "items": [{ "queue": "q", "partition": "large", "payload": "x".repeat(bytes) }] })
}

/// From the first request on, also of a broker that has never reached its database: it may wait for hours.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_waits_for_the_database_is_shown() {
    let (db, begun) = (Database::migrated().await, Instant::now());
    let proxy = Proxy::to(&db).await;
    proxy.go_down();
    let process = BrokerProcess::begin_on(&proxy.url, &[("REGENT_POOL_CHECKOUT_TIMEOUT_MS", "1000")]);
    let stand = Stand { client: process.client(), process, db, begun };
    let client = &stand.client;
    eventually(4 * PATIENCE, async || {
        client.try_send(Method::GET, "/health", None).await.is_ok_and(|reply| reply.status == 503)
    })
    .await;
    push(client, "p", &["m0", "m1", "m2"], "buffered").await;
    client.pop_reply(&Pop::queue("q")).await.expect(503);
    let id = uuid::Uuid::new_v4();
    let ack = json!({ "transactionId": "m0", "partitionId": id, "leaseId": id, "status": "completed" });
    assert!(!client.ack("g", vec![ack]).await[0].success);
    let unbooted = [
        ("queen_file_buffer_pending", is(3)),
        ("queen_file_buffer_db_healthy", is(0)),
        ("regent_spool_records_total{result=spooled}", is(3)),
        ("queen_process_push_messages_total", is(3)),
        ("regent_push_items_total{status=buffered}", is(3)),
        ("queen_process_ack_messages_total", is(1)),
        ("regent_ack_items_total{result=failure}", is(1)),
        ("regent_errors_total{kind=not_booted}", is(1)),
        // None are in use, and that is not all of them.
        ("queen_db_pool_active", is(0)),
        ("regent_db_pool_max", is(9)),
    ];
    shows(client, &unbooted).await;

    proxy.come_back();
    let booted = [
        ("queen_file_buffer_pending", is(0)),
        ("queen_file_buffer_db_healthy", is(1)),
        ("regent_spool_records_total{result=stored}", is(3)),
    ];
    eventually(2 * PATIENCE, || client.is_healthy()).await;
    shows(client, &booted).await;

    // The queue is known from here on: a push gets as far as its flush.
    stand.db.listened_to().await;
    push(client, "p", &["m3"], "queued").await;
    proxy.go_down();
    push(client, "p", &["m4", "m5"], "buffered").await;
    client.pop_reply(&Pop::partition("q", "p")).await.expect(503);
    let away = [
        ("queen_file_buffer_pending", is(2)),
        ("queen_file_buffer_db_healthy", is(0)),
        ("regent_push_items_total{status=queued}", is(1)),
        ("regent_push_items_total{status=buffered}", is(5)),
        ("regent_push_flush_retries_total", SOME),
        // Nobody was told that a push has failed.
        ("regent_push_flush_failures_total", is(0)),
        ("regent_db_errors_total{kind=outcome_unknown}", SOME),
        ("regent_pops_total{scope=partition,result=error}", is(1)),
        ("regent_errors_total{kind=no_database}", is(1)),
        ("regent_http_requests_total{route=/api/v1/pop/queue/{queue}/partition/{partition},status=5xx}", is(1)),
        ("regent_loop_passes_total{loop=peer_heartbeat,result=failed}", SOME),
        ("regent_peer_notifications_lost_total", SOME),
    ];
    shows(client, &away).await;
    proxy.come_back();
    let back = [
        ("queen_file_buffer_pending", is(0)),
        ("queen_file_buffer_db_healthy", is(1)),
        ("regent_spool_records_total{result=stored}", is(5)),
        ("regent_spool_records_total{result=duplicate}", is(0)),
    ];
    shows(client, &back).await;
}

/// Push maintenance, a spool that is full, and messages that PostgreSQL does not take, pushed and drained.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_refused_is_shown_where_it_was() {
    let stand = Stand::with(&[("REGENT_FILE_BUFFER_MB", "1")]).await;
    let client = &stand.client;
    push(client, "p", &["m0"], "queued").await;
    let refuse = format!(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF NEW.payload_bytes > {TAKEN_MAX} THEN RAISE EXCEPTION 'no such data' USING ERRCODE = '22000'; END IF;
           RETURN NEW; END $$"
    );
    sqlx::query(sqlx::AssertSqlSafe(refuse)).execute(&stand.db.pool).await.unwrap();
    let trigger = "CREATE TRIGGER refuse BEFORE INSERT ON queen.log_segments FOR EACH ROW EXECUTE FUNCTION refuse()";
    stand.db.execute(trigger).await;
    let told = client.post_json("/api/v1/push", &large(TAKEN_MAX + 1)).await.expect(201).json();
    assert_eq!(told[0]["status"], "failed", "{told}");
    let refused = [
        ("regent_push_items_total{status=failed}", is(1)),
        ("regent_push_flush_failures_total", is(1)),
        ("regent_db_errors_total{kind=refused}", is(1)),
    ];
    shows(client, &refused).await;

    maintenance(client, true).await;
    push(client, "p", &["m0", "m1"], "buffered").await;
    let told = client.post_json("/api/v1/push", &large(TAKEN_MAX + 1)).await.expect(201).json();
    assert_eq!(told[0]["status"], "buffered", "{told}");
    client.post_json("/api/v1/push", &large(2 << 20)).await.expect(500);
    let spooled = [
        ("queen_maintenance_mode_enabled", is(1)),
        ("queen_file_buffer_pending", is(3)),
        ("queen_file_buffer_failed", is(1)),
        ("regent_push_items_total{status=failed}", is(2)),
        ("regent_push_items_total{status=buffered}", is(3)),
    ];
    shows(client, &spooled).await;
    maintenance(client, false).await;
    let drained = [
        ("queen_maintenance_mode_enabled", is(0)),
        ("queen_file_buffer_pending", is(0)),
        ("regent_spool_records_total{result=spooled}", is(3)),
        ("regent_spool_records_total{result=stored}", is(1)),
        ("regent_spool_records_total{result=duplicate}", is(1)),
        ("regent_spool_records_total{result=quarantined}", is(1)),
        // A record that is refused was answered long ago.
        ("regent_push_flush_failures_total", is(1)),
    ];
    shows(client, &drained).await;
    stand.db.execute("DROP FUNCTION refuse CASCADE").await;
}

/// A broker that dies before it has emptied a file reads all of it again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_stored_before_a_kill_is_not_counted_as_stored_again() {
    let mut stand = Stand::with(&[]).await;
    let client = stand.client.clone();
    for partition in ["free", "held"] {
        push(&client, partition, &["before"], "queued").await;
    }
    for sql in [
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF EXISTS (SELECT FROM queen.log_partitions WHERE id = NEW.partition_id AND name = 'held')
           THEN RAISE EXCEPTION 'not now'; END IF; RETURN NEW; END $$",
        "CREATE TRIGGER refuse BEFORE INSERT ON queen.log_segments FOR EACH ROW EXECUTE FUNCTION refuse()",
    ] {
        stand.db.execute(sql).await;
    }
    maintenance(&client, true).await;
    push(&client, "free", &["f0", "f1", "f2"], "buffered").await;
    push(&client, "held", &["h0", "h1"], "buffered").await;
    maintenance(&client, false).await;
    let stored = "regent_spool_records_total{result=stored}";
    shows(&client, &[(stored, is(3)), ("queen_file_buffer_pending", is(2))]).await;
    stand.process.kill();
    stand.db.execute("DROP FUNCTION refuse CASCADE").await;
    stand.process.restart().await;
    let again = "regent_spool_records_total{result=duplicate}";
    shows(&client, &[(stored, is(2)), (again, is(3)), ("queen_file_buffer_pending", is(0))]).await;
}

/// A row that makes no sense is told of, whoever meets it; so is a partition that two have made at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_odd_in_the_database_is_counted_by_kind() {
    count_odd_rows(true).await;
    count_odd_rows(false).await;
}

async fn count_odd_rows(is_guarded: bool) {
    let stand = Stand::with(&[("REGENT_GUARDED_WRITES", is_guarded.to_string().as_str())]).await;
    let client = &stand.client;
    push(client, "p", &["m0"], "queued").await;
    let popped = client.pop(&Pop::partition("q", "p").group("g").all()).await;
    stand.db.execute("UPDATE queen.log_segments SET frames = '\\x00'").await;
    assert!(!client.ack("g", popped.items("dlq")).await[0].success);
    shows(client, &[("regent_db_errors_total{kind=corrupt}", is(1)), ("regent_dead_letters_total", is(0))]).await;

    let mut other = stand.db.pool.begin().await.unwrap();
    let make = "INSERT INTO queen.log_partitions (queue_id, name) SELECT id, 'new' FROM queen.queues";
    sqlx::query(make).execute(&mut *other).await.unwrap();
    let pushing = tokio::spawn({
        let client = client.clone();
        async move { push(&client, "new", &["m"], "queued").await }
    });
    eventually(PATIENCE, async || stand.db.lock_waits("%queen.%_partitions%").await == 1).await;
    other.commit().await.unwrap();
    pushing.await.unwrap();
    // A guarded push that loses the race for a new partition counts as a failed guard, not as an error.
    let errors = usize::from(!is_guarded);
    shows(
        client,
        &[("regent_db_errors_total{kind=overtaken}", is(errors)), ("regent_db_errors_total", is(1 + errors))],
    )
    .await;
    assert_eq!(client.metric(r#"regent_guarded_writes_total{op="push",result="failed"}"#).await, f64::from(is_guarded));
}
