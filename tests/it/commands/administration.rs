//! Creating, configuring and deleting queues and groups, mistyped names, prompts and `regent psql`.

use std::fs;
use std::process::Stdio;

use axum::http::{StatusCode, Uri};
use serde_json::json;
use tokio::io::AsyncWriteExt;

use super::{answers, command, printed, says, script};
use crate::harness::{BrokerProcess, Client, PATIENCE, Pop, TestBroker, eventually, numbered};

/// Runs a command on a pseudo-terminal, types `reply`, and returns what the terminal shows.
#[cfg(target_os = "linux")]
pub(super) async fn on_terminal(broker: &Client, code: i32, line: &str, reply: &str) -> String {
    let mut terminal = tokio::process::Command::new("script");
    terminal.args(["--quiet", "--return", "--command", &format!("\"$PROGRAM\" {line}"), "/dev/null"]);
    terminal.envs([("SHELL", "/bin/sh"), ("PROGRAM", env!("CARGO_BIN_EXE_regent"))]);
    terminal.env("REGENT_URL", broker.address.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut terminal = terminal.kill_on_drop(true).spawn().unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(reply.as_bytes()).await.unwrap();
    printed(&terminal.wait_with_output().await.unwrap(), code, &[line])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_and_groups_are_created_configured_and_deleted() {
    let (broker, folder) = (TestBroker::start().await, tempfile::tempdir().unwrap());
    let file = folder.path().join("options.json");
    fs::write(&file, "\u{feff}{\"queue\": \"other\", \"task\": \"t\",\r\n\"options\": {\"retryLimit\": 7}}").unwrap();
    script(
        &broker,
        &[
            (1, "queue orders --create --set lease_time=1 --dry-run", "Did you mean leaseTime?"),
            (1, "queue orders --create --set leaseTime=soon --dry-run", "leaseTime must be"),
            (1, "queue orders --set retryLimit=1", "pass --create"),
            (2, "queue create orders", "regent queue orders --create"),
            (0, "queue orders --create --set leaseTime=2m --set maxDeliveries=4", "Created queue orders."),
            (0, "queue orders --create", "no option has changed"),
            (0, "queue orders --set ttl=5", "ttl has no effect"),
            (
                0,
                "queue orders --set retentionSeconds=7d --set retentionEnabled=false",
                "until you set retentionEnabled",
            ),
            (
                0,
                &format!("queue orders --file {} --set maxDeliveries=", file.display()),
                "maxDeliveries  4       not set",
            ),
            (0, "queue orders --pause --dry-run", "Would pause queue orders"),
            (0, "push orders 1", "1 stored"),
            (0, "pop orders -g billing", "receipt"),
            (0, "push mails 1", "1 stored"),
            (0, "pop mails -g billing", "receipt"),
        ],
    )
    .await;
    // The broker caches the list of groups if its query was slow.
    eventually(6 * PATIENCE, async || answers(&broker, &["groups"]).await["groups"].get(1).is_some()).await;
    script(
        &broker,
        &[
            (0, "group billing -q orders", "orders  Default"),
            (1, "group biling --delete --yes", "Did you mean billing?"),
            (2, "group billing --delete --force", "--yes"),
            (0, "group waiting --delete --yes", "was not found"),
            (0, "group billing --delete --force --dry-run", "from 2 queues, with 2 pending messages"),
            (0, "group billing -q mails --delete --force --yes", "Deleted."),
            (0, "queue orders --delete --dry-run --yes", "Would permanently delete queue orders with 1 messages"),
            (0, "push '' 1", "The queue name is empty"),
            (0, "queue '' --delete --yes", "Deleted."),
            (1, "queue '' --delete --yes", "Queue not found"),
            (0, "tail odrers --since -1h", "Queue not found: odrers. Did you mean orders?"),
            (0, "dlq --queue odrers", "Did you mean orders?"),
            (1, "pop odrers", "Did you mean orders?"),
            (0, "tail orders -p other", "No messages in partition other"),
            (2, "psuh", "'push'"),
            (2, "produce orders", "'push'"),
            (2, "dlq replya", "'replay'"),
        ],
    )
    .await;
    broker.try_send(reqwest::Method::DELETE, "/api/v1/resources/queues", None).await.unwrap().expect(400);
    assert_eq!(broker.db.queue_names().await, ["mails", "orders"]);
    assert!(broker.db.find_cursor("mails", "Default", "billing").await.is_none());
    let queue = answers(&broker, &["queue", "orders"]).await;
    let options = ["leaseTime", "retryLimit", "retentionSeconds", "task"].map(|name| &queue["options"][name]);
    assert_eq!(json!([options, queue["groups"][0]["name"]]), json!([[120, 7, 604_800, "t"], "billing"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_takes_times_as_other_programs_print_them() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", numbered("m", 0..3)).await;
    broker.pop(&Pop::queue("q").group("billing").all().auto_ack()).await;
    broker.db.age(600).await;
    let read_again =
        async |to: &str| answers(&broker, &["seek", "billing", "q", "--to", to, "--dry-run"]).await["readAgain"].take();
    let tail = says(&broker, 0, &["tail", "q", "--since", "2020-01-01"]).await;
    let from_tail = tail.split(' ').next().unwrap();
    for to in [
        "earliest",
        "2020-01-01",
        "2020-01-01 21:00:00+00",
        "1h30m",
        "1600000000",
        "1600000000000",
        "20200101",
        from_tail,
    ] {
        assert_eq!(read_again(to).await, 3, "{to}");
    }
    for (to, messages) in [("latest", 0), ("1", 2), ("999999999", 0), ("9999999999", 0)] {
        assert_eq!(read_again(to).await, messages, "{to}");
    }
    script(
        &broker,
        &[
            (2, "seek billing q --to 01/02/2020", "day and month"),
            (1, "seek billing qq --to end", "Queue not found: qq. Did you mean q?"),
            (2, "seek biling q --to end --create", "Create consumer group biling"),
            (1, "seek biling q --to end --yes", "Did you mean billing?"),
        ],
    )
    .await;
    // Once a partition has reached the number, it is an offset.
    sqlx::query("UPDATE queen.log_partitions SET last_offset = 1600000005").execute(&broker.db.pool).await.unwrap();
    let plan = answers(&broker, &["seek", "billing", "q", "--to", "1600000000", "--dry-run"]).await;
    assert_eq!((&plan["targetTimestamp"], &plan["createsGroup"]), (&json!(null), &json!(false)));
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminal_is_asked_before_anything_is_replayed_or_deleted() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a"]).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all()).await;
    broker.ack("g", popped.items("dlq")).await;
    says(&broker, 0, &["queue", "q", "--history", "1w"]).await;
    for line in [
        "dlq replay --queue q",
        "queue q --history 1",
        "queue q --set maxWaitTimeSeconds=999999",
        "seek g q --to start",
        "group g --delete --force",
        "queue q --delete",
    ] {
        on_terminal(&broker, 1, line, "\n").await;
        // The second question shows that the refused command changed nothing.
        assert!(on_terminal(&broker, 0, line, "y\n").await.contains("[y/N]"), "{line}");
    }
    assert!(broker.db.queue_names().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_does_not_depend_on_the_list_of_consumer_groups() {
    let respond = async |uri: Uri| match uri.path() {
        "/api/v1/dlq/causes" => (StatusCode::OK, r#"{"causes": [{"messages": 1, "places": [{"queue": "q"}]}]}"#),
        "/api/v1/dlq/replay" => (StatusCode::OK, r#"{"done": 1, "total": 1, "endedAt": "2030-01-01T00:00:00Z"}"#),
        _ => (StatusCode::SERVICE_UNAVAILABLE, r#"{"error": "statement timeout"}"#),
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let broker = Client::new(listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    let said = says(&broker, 0, &["dlq", "replay", "--queue", "q", "--all-groups"]).await;
    assert!(said.contains("1 of 1 replayed") && said.contains("statement timeout"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn psql_opens_the_embedded_database() {
    let mut broker = BrokerProcess::start().await;
    let (client, data_dir) = (broker.client(), broker.data_dir());
    client.push_ids("orders", "p", ["a"]).await;
    let psql = async |code| {
        let line = ["psql", "-XAtc", "SELECT name FROM queen.queues"];
        let output =
            command(&client, &line).env("REGENT_DATA_DIR", &data_dir).env("PGDATABASE", "other").output().await;
        printed(&output.unwrap(), code, &line)
    };
    assert!(psql(0).await.starts_with("orders\n"));
    broker.terminate();
    assert!(psql(1).await.contains("No embedded database is running"));
}
