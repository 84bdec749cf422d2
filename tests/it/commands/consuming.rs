//! `regent pop`, `regent ack` and `regent consume`.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::{StatusCode, Uri};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;

use super::{answers, command, piped, printed, says, script};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, TestBroker, eventually, numbered};

/// Appends its message's id to the file `log`, and then runs until a file of that name exists.
const GATED: &str =
    r#"echo "$REGENT_MESSAGE_ID" >> log; until [ -e "$REGENT_MESSAGE_ID" ] || [ ! -e log ]; do sleep 0.05; done"#;

fn start_gated(broker: &Client, folder: &Path, lease: &str) -> Child {
    command(broker, &["consume", "q", "-g", "g", "--lease", lease, "--exec", GATED])
        .current_dir(folder)
        .spawn()
        .unwrap()
}

fn log(folder: &Path) -> String {
    fs::read_to_string(folder.join("log")).unwrap_or_default()
}

async fn wait_for_log(folder: &Path, expected: &str) {
    eventually(6 * PATIENCE, async || log(folder) == expected).await;
}

/// Sends a signal, and waits until the command has said that it is stopping.
async fn ask_to_stop(consumer: &mut Child, signal: Signal) {
    kill(Pid::from_raw(consumer.id().unwrap() as i32), signal).unwrap();
    let mut lines = BufReader::new(consumer.stderr.as_mut().unwrap()).lines();
    while !lines.next_line().await.unwrap().unwrap().contains("Stopping") {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn popped_messages_are_acknowledged_by_receipt_or_through_a_pipe() {
    let broker = TestBroker::start().await;
    says(&broker, 0, &["push", "q", "1.10", "--id", "a/ b", "-H", "type: x"]).await;
    says(&broker, 0, &["push", "q", "null", "3", "4", "5"]).await;
    let said = says(&broker, 0, &["pop", "q", "-g", "g", "--lease", "1h"]).await;
    assert!(said.contains(r#"Default  a/ b  1.10  headers: {"type":"x"}"#) && said.contains("creates it"), "{said}");
    let receipt = said.lines().find_map(|line| line.strip_prefix("  receipt: ")).unwrap();
    script(
        &broker,
        &[
            (0, "pop q -g g", "No messages are available"),
            (0, "pop q -g late --from end", "No messages are available"),
            (2, "ack a", "expected a receipt"),
            (0, &format!("ack {receipt} --status retry"), "1 message acknowledged as retry"),
            (1, &format!("ack {receipt}"), "invalid or expired lease"),
            (0, "pop q -g g --wait 1m --ack", "1.10"),
        ],
    )
    .await;
    let second = answers(&broker, &["pop", "q", "-g", "g", "--wait", "1m"]).await;
    assert_eq!(second.get("payload"), Some(&json!(null)));
    let said = piped(&broker, 0, &["ack", "-s", "dlq", "--error", "no data"], format!("{second:#}").as_bytes()).await;
    assert!(said.contains("1 dead letter created"), "{said}");
    assert_eq!(broker.db.dead_letters().await[0].reason, "no data");
    assert!(piped(&broker, 2, &["ack"], b"{}\n").await.contains("line 1"));
    let said = says(&broker, 0, &["consume", "q", "-g", "g", "--count", "2", "--json"]).await;
    assert!(
        said.contains(r#""payload":3}"#) && said.contains(r#""payload":4}"#) && said.contains("2 completed"),
        "{said}"
    );
    assert_eq!(broker.db.cursor("q", "Default", "g").await.committed, 3);
    assert!(says(&broker, 0, &["consume", "q", "-g", "late", "--idle", "0"]).await.contains("0 completed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_gets_each_partition_in_order_and_its_exit_code_decides() {
    let (broker, folder) = (TestBroker::start().await, tempfile::tempdir().unwrap());
    broker.configure("q", json!({"retryLimit": 1})).await;
    for (partition, lines) in [("a", "1\nbad\n3\n"), ("b", "1\n2\n3\n")] {
        piped(&broker, 0, &["push", "q", "--text", "-p", partition], lines.as_bytes()).await;
    }
    assert!(says(&broker, 2, &["consume", "q", "--exec", "./mistyped.sh x"]).await.contains("not found"));
    assert!(says(&broker, 2, &["consume", "q", "--exec", "no-such-program"]).await.contains("not found"));
    let program = r#"read -r text; echo "$text:$REGENT_MESSAGE_ATTEMPT" >> "$REGENT_MESSAGE_PARTITION"
                     [ "$text" != bad ] || { printf 'first\ncannot parse %s\n\n' "$text" >&2; exit 3; }"#;
    let line =
        ["consume", "q", "-g", "g", "--exec", program, "--text", "--concurrency", "3", "--count", "7", "--lease", "1h"];
    let said = printed(&command(&broker, &line).current_dir(folder.path()).output().await.unwrap(), 0, &line);
    assert!(said.contains("first\n") && said.contains("5 completed, 2 failed"), "{said}");
    let seen = ["a", "b"].map(|partition| fs::read_to_string(folder.path().join(partition)).unwrap());
    assert_eq!(seen, ["1:1\nbad:1\nbad:2\n3:1\n", "1:1\n2:1\n3:1\n"]);
    let reasons: Vec<String> = broker.db.dead_letters().await.into_iter().map(|letter| letter.reason).collect();
    assert_eq!(reasons, ["exit code 3: cannot parse bad"]);
    let said = says(
        &broker,
        0,
        &["consume", "q", "--from", "start", "--exec", "exec sleep 600", "--timeout", "50ms", "--count", "1"],
    )
    .await;
    assert!(said.contains("failed: timed out after 50ms"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_survives_a_restart_and_finishes_its_message_before_it_stops() {
    let (db, folder) = (Database::migrated().await, tempfile::tempdir().unwrap());
    let (mut broker, folder) = (BrokerProcess::on(&db.url).await, folder.path());
    broker.client().push_ids("q", "p", numbered("m", 0..3)).await;
    let mut consumer = start_gated(&broker.client(), folder, "1h");
    wait_for_log(folder, "m0\n").await;
    broker.kill();
    fs::write(folder.join("m0"), "").unwrap();
    broker.restart().await;
    wait_for_log(folder, "m0\nm1\n").await;
    ask_to_stop(&mut consumer, Signal::SIGTERM).await;
    fs::write(folder.join("m1"), "").unwrap();
    printed(&consumer.wait_with_output().await.unwrap(), 0, &[]);
    assert_eq!((log(folder).as_str(), db.cursor("q", "p", "g").await.committed), ("m0\nm1\n", 1));

    let mut consumer = start_gated(&broker.client(), folder, "1h");
    wait_for_log(folder, "m0\nm1\nm2\n").await;
    ask_to_stop(&mut consumer, Signal::SIGINT).await;
    kill(Pid::from_raw(consumer.id().unwrap() as i32), Signal::SIGINT).unwrap();
    assert!(printed(&consumer.wait_with_output().await.unwrap(), 1, &[]).contains("Interrupted"));
    let cursor = db.cursor("q", "p", "g").await;
    assert_eq!((cursor.committed, cursor.batch_retry_count), (1, 0));
}

/// A scripted broker, because a real one neither throttles nor ends a lease at a moment that a test can choose.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn throttled_requests_are_repeated_and_a_lost_lease_terminates_the_program() {
    const POPPED: &str = r#"{"messages": [{"transactionId": "m", "partitionId": "p", "leaseId": "l", "consumerGroup": "g",
                             "partition": "p", "createdAt": "", "deliveryAttempt": 1, "attempt": 1, "failures": 0, "data": 1}]}"#;
    let throttled = (StatusCode::TOO_MANY_REQUESTS, r#"{"error": "overloaded"}"#);
    let ok = |body| (StatusCode::OK, body);
    let steps = [
        ("/api/v1/pop/", throttled),
        ("/api/v1/pop/", ok(POPPED)),
        ("/api/v1/lease/l/extend", throttled),
        ("/api/v1/lease/l/extend", ok(r#"{"success": true}"#)),
        ("/api/v1/lease/l/extend", ok(r#"{"success": false}"#)),
        ("/api/v1/pop/", ok(POPPED)),
        ("/api/v1/ack", throttled),
        ("/api/v1/ack", ok(r#"[{"success": false, "error": "pool"}]"#)),
        ("/api/v1/ack", ok(r#"[{"success": true}]"#)),
        ("/api/v1/push", throttled),
        ("/api/v1/push", ok(r#"[{"status": "queued"}]"#)),
    ];
    let taken = Arc::new(AtomicUsize::new(0));
    let next = Arc::clone(&taken);
    let respond = move |uri: Uri, _body: String| {
        // A broker reports an outage only to pops with `details`.
        let is_valid = !uri.path().starts_with("/api/v1/pop/") || uri.to_string().contains("&details=true");
        let advance =
            |at: usize| steps.get(at).filter(|(path, _)| is_valid && uri.path().starts_with(path)).map(|_| at + 1);
        let step = next.try_update(Ordering::SeqCst, Ordering::SeqCst, advance).ok();
        // An extension whose response came too late is repeated, and must find the lease ended again.
        let other =
            if uri.path().ends_with("extend") { ok(r#"{"success": false}"#) } else { (StatusCode::FORBIDDEN, "") };
        std::future::ready(step.map_or(other, |at| steps[at].1))
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let broker = Client::new(listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    let said = says(&broker, 0, &["consume", "q", "--exec", "exec sleep 600", "--lease", "3s", "--count", "1"]).await;
    assert!(said.contains("will keep trying") && said.contains("its lease has ended"), "{said}");
    assert!(says(&broker, 0, &["consume", "q", "--lease", "1h", "--count", "1"]).await.contains("1 completed"));
    let pushed = says(&broker, 0, &["push", "q", "1"]).await;
    assert!(pushed.starts_with("1 stored\n") && pushed.contains("429 Too Many Requests"), "{pushed}");
    assert_eq!(taken.load(Ordering::SeqCst), steps.len());
}
