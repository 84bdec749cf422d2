//! A primary with a standby: the broker names what holds vacuum back, and is not healthy on the standby.

use serde_json::Value;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection};

use super::{new_role, run, texts};
use crate::harness::{Broker, Database, PATIENCE, Road, Server, eventually, eventually_some, unusual};

const SETTINGS: &str = "wal_level = logical\nmax_wal_senders = 4\nmax_prepared_transactions = 2\nmax_connections = 40\n\
    shared_buffers = 16MB\nhot_standby_feedback = on\nwal_receiver_status_interval = 1\n";

/// What `regent doctor` warns of, each with its advice.
async fn warnings(broker: &Broker) -> Vec<(String, String)> {
    let report = broker.get("/api/v1/system/doctor").await.expect(200).json();
    let text = |finding: &Value, key: &str| finding[key].as_str().unwrap().to_owned();
    let findings = report["findings"].as_array().unwrap().iter();
    let warnings = findings.filter(|finding| finding["what"] == "vacuum" && finding["verdict"] == "doubtful");
    warnings.map(|finding| (text(finding, "found"), text(finding, "advice"))).collect()
}

/// Opens a transaction with a snapshot, and returns the connection and its process id.
async fn open_transaction(url: &str, first_statement: &'static str) -> (PgConnection, i32) {
    let mut connection = PgConnection::connect(url).await.unwrap();
    connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ").await.unwrap();
    connection.execute(first_statement).await.unwrap();
    let process = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&mut connection).await.unwrap();
    (connection, process)
}

/// The broker's role may not see the details of other roles' sessions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_holds_vacuum_back_is_named_with_the_statement_that_ends_it() {
    let primary = tokio::task::block_in_place(|| Server::configured(SETTINGS));
    let db = Database::of(&primary, "shared").await;
    let (role, url) = new_role(&db).await;
    run(&db, &format!("CREATE SCHEMA queen AUTHORIZATION {role}")).await;
    let broker = Broker::start(&url, Road::Fused).await;
    assert_eq!(warnings(&broker).await, []);
    let standby = tokio::task::block_in_place(|| primary.standby());

    let standby_url = unusual::url_as(&standby.url("shared"), &role);
    let misplaced =
        Broker::from_environment([("DATABASE_URL", standby_url.as_str()), ("QUEEN_APPLY_SCHEMA", "0")]).await;
    misplaced.unwrap().get("/health").await.expect(503);

    db.execute("SELECT pg_create_logical_replication_slot('abandoned', 'pgoutput')").await;
    let (_reader, reader) = open_transaction(&db.url, "SELECT 1").await;
    db.execute("SELECT pg_current_xact_id()").await;
    let (_writer, writer) = open_transaction(&db.url, "SELECT pg_current_xact_id()").await;
    db.execute("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'it''s forgotten'").await;
    let _report = open_transaction(&standby.url("shared"), "SELECT 1").await;
    let feedback = "SELECT pid::text FROM pg_stat_replication WHERE backend_xmin IS NOT NULL";
    eventually(3 * PATIENCE, async || !texts(&db, feedback).await.is_empty()).await;
    db.execute("DO $$ BEGIN FOR n IN 1..50100 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$").await;

    let mut on_standby = PgConnection::connect(&standby.url("postgres")).await.unwrap();
    for (series, holder) in [
        (
            r#"regent_db_vacuum_blocked_seconds{kind="replication_slot""#,
            "logical replication slot abandoned".to_owned(),
        ),
        (r#"regent_db_vacuum_blocked_seconds{kind="transaction""#, format!("transaction of process {reader} ")),
        (r#"regent_db_vacuum_blocked_seconds{kind="transaction""#, format!("transaction of process {writer} ")),
        (r#"regent_db_vacuum_blocked_seconds{kind="prepared_transaction""#, "s forgotten".to_owned()),
        (r#"regent_db_vacuum_blocked_seconds{kind="standby_feedback""#, "feedback from the standby".to_owned()),
    ] {
        let warning = async || warnings(&broker).await.into_iter().find(|(found, _)| found.contains(&holder));
        let (found, advice) = eventually_some(PATIENCE, warning).await;
        assert!(found.contains("age: ") && found.ends_with(" transactions"), "{found}");
        let statements = advice.rsplit_once(": ").unwrap().1;
        let page = broker.get("/console/").await.expect(200).text;
        assert!(page.contains(&holder) && page.contains(statements), "{holder}: {page}");
        let metrics = broker.get("/metrics/prometheus").await.expect(200).text;
        let line = metrics.lines().find(|line| line.starts_with(series)).unwrap();
        assert!(line.contains("fix=\"") && !line.contains("fix=\"\""), "{line}");

        for statement in statements.split_inclusive(';') {
            if advice.contains("on the standby") {
                on_standby.execute(AssertSqlSafe(statement.to_owned())).await.unwrap();
            } else {
                run(&db, statement).await;
            }
        }
        eventually(3 * PATIENCE, async || warning().await.is_none()).await;
    }
    eventually(PATIENCE, async || warnings(&broker).await.is_empty()).await;
}
