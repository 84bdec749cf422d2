//! A broker starts beside the previous release only.

use reqwest::Method;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::{PREVIOUS, database_at, definition, migrate, migrate_command, texts};
use crate::harness::{Broker, BrokerProcess, Database, PATIENCE, Pop, eventually};

const REGISTER: &str = "INSERT INTO queen.brokers (id, name, last_seen) VALUES (gen_random_uuid(), 'ancient', now())";
const SIGN_OFF: &str = "DELETE FROM queen.brokers WHERE name = 'ancient'";

/// Renews the heartbeat of the registered broker until `work` has ended.
async fn while_it_runs<T>(db: &Database, work: impl Future<Output = T>) -> T {
    let heartbeats = async {
        let mut every = tokio::time::interval(std::time::Duration::from_millis(200));
        loop {
            every.tick().await;
            db.execute("UPDATE queen.brokers SET last_seen = now() WHERE name = 'ancient'").await;
        }
    };
    tokio::select! {
        done = work => done,
        never = heartbeats => never,
    }
}

/// Starts a broker, which must wait for the registered one, say so, and start once that one has signed off.
async fn waits_and_starts(db: &Database, variables: &[(&str, &str)]) {
    let before = definition(db).await;
    let broker = BrokerProcess::begin_on(&db.url, variables);
    let client = broker.client();
    while_it_runs(db, async {
        let is_waiting =
            async || client.try_send(Method::GET, "/readyz", None).await.is_ok_and(|reply| reply.status == 503);
        eventually(3 * PATIENCE, is_waiting).await;
        eventually(3 * PATIENCE, async || broker.log().contains("older than 0.8.0")).await;
        assert!(broker.log().contains("ancient"), "{}", broker.log());
        let finding = client.get("/api/v1/system/doctor").await.json()["findings"][0].take();
        assert!(finding["found"].as_str().unwrap().contains(r#"stop "ancient""#), "{finding}");
        assert!(finding["advice"].as_str().unwrap().contains("Stop the older brokers"), "{finding}");
        let early = json!([{ "queue": "q", "partition": "p", "transactionId": "early", "payload": 1 }]);
        assert_eq!(client.push(early).await[0].status, "buffered");
        assert_eq!(definition(db).await, before);
    })
    .await;
    db.execute(SIGN_OFF).await;
    eventually(6 * PATIENCE, async || client.is_healthy().await).await;
    eventually(3 * PATIENCE, async || client.pop(&Pop::queue("q").group("g").all()).await.ids() == ["early"]).await;
    assert_eq!(broker.log().matches("older than 0.8.0").count(), 1, "{}", broker.log());
}

/// Release 0.1 has no column for a version, and 0.6.0 none for a schema. A broker may also run on the schema of the next release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_changes_nothing_until_the_older_one_has_stopped() {
    for version in [11, 148, PREVIOUS] {
        let db = database_at(version).await;
        db.execute(REGISTER).await;
        waits_and_starts(&db, &[]).await;
    }
}

/// An older broker that was cut off during the migration can return afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_also_waits_if_it_has_nothing_to_migrate() {
    for applies in ["true", "false"] {
        let db = Database::fresh().await;
        db.execute(REGISTER).await;
        db.execute("UPDATE queen.brokers SET schema_version = 155 WHERE name = 'ancient'").await;
        waits_and_starts(&db, &[("REGENT_APPLY_SCHEMA", applies)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_waits_until_a_killed_broker_has_been_silent_for_ten_seconds() {
    let db = database_at(148).await;
    db.execute(REGISTER).await;
    db.execute("UPDATE queen.brokers SET version = '0.6.0'").await;
    let mut command = migrate_command(&db).spawn().unwrap();
    let mut notes = BufReader::new(command.stderr.take().unwrap()).lines();
    let note = while_it_runs(&db, notes.next_line()).await.unwrap().unwrap();
    assert!(note.contains("Waiting up to 60 s") && note.contains(r#"stop "ancient" (0.6.0)"#), "{note}");
    assert_eq!(texts(&db, "SELECT max(version)::text FROM queen.migrations").await, ["148"]);
    db.execute("UPDATE queen.brokers SET last_seen = last_seen - interval '9 seconds'").await;
    let output = command.wait_with_output().await.unwrap();
    assert_eq!((output.status.code(), &*output.stdout), (Some(0), &b"The schema is up to date.\n"[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_the_previous_release_nor_a_heartbeat_from_before_a_clock_step_is_an_obstacle() {
    let db = database_at(PREVIOUS).await;
    db.execute(
        "INSERT INTO queen.brokers (id, name, last_seen, schema_version) VALUES (gen_random_uuid(), 'ancient', now(), 165),
           (gen_random_uuid(), 'future', now() + interval '1 hour', NULL), (gen_random_uuid(), 'past', now() - interval '11 seconds', NULL)",
    )
    .await;
    let output = while_it_runs(&db, migrate_command(&db).output()).await.unwrap();
    assert!(output.status.success() && !String::from_utf8_lossy(&output.stderr).contains("older than"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schema_without_the_table_of_brokers_is_migrated() {
    let db = database_at(1).await;
    migrate(&db, &[]).await;
    Broker::from_environment([("DATABASE_URL", db.url.as_str()), ("REGENT_APPLY_SCHEMA", "0")])
        .await
        .unwrap()
        .stop()
        .await;
}
