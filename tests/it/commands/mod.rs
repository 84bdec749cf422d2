//! The commands of the binary against a broker.

mod administration;
mod consuming;
mod field_numbers;
mod files;
mod groups;
mod interrupted_pushes;
mod jobs;
mod mistakes;
mod options;
mod reports;
mod spools;
mod storage;
mod tenants;
mod token;
mod waits;
mod worker_defaults;
#[cfg(target_os = "linux")]
mod workers;
mod wraparound;

use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use crate::harness::{Client, Https, Pop, TestBroker, eventually, numbered};

/// A command against this broker, without a terminal and with its output captured.
fn command(broker: &Client, line: &[&str]) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
    command.args(line).env("REGENT_URL", broker.address.to_string()).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Standard output followed by standard error, of a command that must have exited with this code.
#[track_caller]
fn printed(output: &Output, code: i32, line: &[&str]) -> String {
    let (out, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{line:?}: {out}{errors}");
    format!("{out}{errors}")
}

/// Runs a command that must exit with this code, and returns what it printed.
async fn says(broker: &Client, code: i32, line: &[&str]) -> String {
    printed(&command(broker, line).output().await.unwrap(), code, line)
}

/// Like [`says`], with `input` written to a pipe on standard input.
async fn piped(broker: &Client, code: i32, line: &[&str], input: &[u8]) -> String {
    let mut child = command(broker, line).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).await.unwrap();
    printed(&child.wait_with_output().await.unwrap(), code, line)
}

/// Runs commands in order. Each must exit with its code and print its piece of text. `''` is an empty argument.
async fn script(broker: &Client, steps: &[(i32, &str, &str)]) {
    for (code, line, piece) in steps {
        let words: Vec<&str> = line.split(' ').map(|word| if word == "''" { "" } else { word }).collect();
        let said = says(broker, *code, &words).await;
        assert!(said.contains(piece), "{line}: {said}");
    }
}

/// The JSON result of a command that must succeed.
async fn answers(broker: &Client, line: &[&str]) -> Value {
    let output = command(broker, line).arg("--json").output().await.unwrap();
    let text = printed(&output, 0, line);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_are_sent_and_shown_and_a_replay_names_its_groups() {
    let broker = TestBroker::start().await;
    says(&broker, 0, &["push", "q", "1", "--header", "type=a=b", "-H", "n="]).await;
    assert!(says(&broker, 2, &["push", "q", "1", "-H", "n=1", "-H", "N=2"]).await.contains("more than once"));
    assert!(says(&broker, 1, &["push", "q", "1", "-H", "n/a=1"]).await.contains("invalid name"));
    assert_eq!(answers(&broker, &["tail", "q"]).await["headers"], json!({"type": "a=b", "n": ""}));
    assert!(says(&broker, 0, &["tail", "q"]).await.contains(r#"1  headers: {"type":"a=b","n":""}"#));
    broker.pop(&Pop::queue("q").group("billing").all().auto_ack()).await;
    let mail = Pop::queue("q").group("mail").all().wait_ms(30_000);
    let mut popped = broker.pop(&mail).await;
    for (flags, words, only) in [
        (&["--only-failed-group"][..], "failed to process it: mail", Some("mail")),
        (&[], "failed to process it: mail", Some("mail")),
        (&["--into", "q"], "failed to process it: mail", Some("mail")),
        (&["--all-groups"], "will receive the messages: billing, mail", None),
    ] {
        broker.ack("mail", popped.items("dlq")).await;
        let printed = says(&broker, 0, &[&["dlq", "replay", "--queue", "q"][..], flags].concat()).await;
        assert!(printed.contains(words), "{printed}");
        popped = broker.pop(&mail).await;
        assert_eq!(popped.messages[0].headers.as_ref().unwrap()["queen-only-group"].as_str(), only);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_pushed_is_listed_and_shown() {
    let broker = TestBroker::start().await;
    let push = ["push", "orders", r#"{"total":1}"#, "--partition", "c/1", "--id", "o1"];
    assert_eq!(says(&broker, 0, &push).await, "1 stored\n");
    assert!(says(&broker, 0, &push).await.contains("1 skipped as duplicates"));
    assert!(says(&broker, 2, &["push", "orders", "no json"]).await.contains("--text"));
    assert_eq!(answers(&broker, &["push", "orders", "no json", "--text"]).await["queued"], 1);
    let tail = says(&broker, 0, &["tail", "orders"]).await;
    assert!(tail.contains(r#"c/1  o1  {"total":1}"#) && tail.contains(r#""no json""#), "{tail}");
    assert!(says(&broker, 0, &["queues", "ORD"]).await.contains("orders"));
    assert!(says(&broker, 0, &["queues", "none"]).await.contains("No queues found"));
    assert_eq!(answers(&broker, &["queue", "orders"]).await["options"]["leaseTime"], 60);
    for (flag, is_paused) in [("--pause", true), ("--resume", false)] {
        says(&broker, 0, &["queue", "orders", flag]).await;
        assert_eq!(says(&broker, 0, &["queue", "orders"]).await.contains("Paused since"), is_paused);
    }
    assert!(says(&broker, 1, &["queue", "none"]).await.contains("Queue not found"));
    assert!(says(&broker, 2, &["queue", "orders", "--delete"]).await.contains("--yes"));
    assert_eq!(broker.db.queue_names().await, ["orders"]);
    says(&broker, 0, &["queue", "orders", "--delete", "--yes"]).await;
    assert!(broker.db.queue_names().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_and_timers_are_set_listed_and_lost_only_after_a_question() {
    let broker = TestBroker::start().await;
    script(
        &broker,
        &[
            (2, "kv put n a/1 7", "--ttl"),
            (0, "kv put n a/1 7 --ttl 1h", "Written"),
            (2, "kv put n a/1 8 --forever", "which holds 7"),
            (1, "kv put n a/1 8 --forever --expect 0", "the key has version"),
            (0, "kv incr n a/1 -2 --forever", "5\n"),
            (0, "kv put n b {} --forever", "Written"),
            (0, "kv list", "n             2"),
            (0, "kv list n -n 1", "--after a/1"),
            (2, "kv delete n a/1", "--yes"),
            (0, "kv delete n a/1 --dry-run --yes", "Would delete key a/1, which holds 5"),
            (0, "kv put n a/1 9 --ttl 1h30m --dry-run", "Would replace key a/1"),
            (1, "kv put n a/1 9 --forever --expect 0 --dry-run", "the key has version"),
            (0, "kv put n c 9 --forever --expect 0 --dry-run", "Would create key c"),
            (1, "kv delete n c --dry-run", "no such key"),
            (0, "kv get n a/1 --json", r#""value":5"#),
            (0, "kv delete n a/1 --yes", "Deleted"),
            (1, "kv get n a/1", "no such key"),
            (1, "kv get N a", "the namespace must match"),
            (2, "timers set q a/1 [7]", "--in"),
            (0, "timers set q a/1 [7] --every 1h", "Due at"),
            (2, "timers set q a/1 [8] --in 1h", "--yes"),
            (0, "timers set q b 1 --in 1h --cron @daily --zone Asia/Tokyo", "Due at"),
            (0, "timers list q --prefix b -n 1", "@daily (Asia/Tokyo)"),
            (2, "timers cancel q a/1", "every 3600 s"),
            (0, "timers cancel q a/1 --dry-run", "Would cancel timer a/1"),
            (0, "timers set q a/1 [8] --in 500ms --dry-run", "Would replace timer a/1"),
            (0, "timers show q a/1", "[7]"),
            (0, "timers cancel q a/1 --yes", "Cancelled"),
            (1, "timers cancel q a/1", "No such timer"),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_is_followed_on_a_broker_that_has_a_name() {
    use std::os::unix::fs::PermissionsExt;

    use tokio::io::{AsyncBufReadExt, BufReader};

    let (broker, home) = (TestBroker::start().await, tempfile::tempdir().unwrap());
    let command = |line: &str| {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
        command.args(line.split(' ')).env("XDG_CONFIG_HOME", home.path()).env_remove("REGENT_URL").kill_on_drop(true);
        command
    };
    for (line, code) in [
        (&*format!("context set here --url http://{} --token secret", broker.address), 0),
        ("context set away --url http://127.0.0.1:1", 0),
        ("context use none", 2),
        ("context use here", 0),
        ("push q 1 --id first", 0),
        ("queues --context away", 3),
    ] {
        let output = command(line).output().await.unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        assert!(!String::from_utf8_lossy(&output.stdout).contains("secret"));
    }
    assert_eq!(home.path().join("regent/contexts.json").metadata().unwrap().permissions().mode() & 0o077, 0);
    let mut tail = command("tail q --follow").stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(tail.stdout.take().unwrap()).lines();
    for (shown, next) in [("first", "second"), ("second", "third"), ("third", "last")] {
        let line =
            tokio::time::timeout(3 * crate::harness::PATIENCE, lines.next_line()).await.unwrap().unwrap().unwrap();
        assert!(line.contains(shown), "{line}");
        broker.push_ids("q", "p", [next]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lag_is_told_and_groups_are_moved() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", numbered("m", 0..4)).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().batch(3)).await;
    broker.ack("g", popped.items("completed")).await;
    broker.db.age(1_000).await;
    assert!(says(&broker, 0, &["lag", "--max", "5000"]).await.contains("16 min"));
    says(&broker, 4, &["lag", "--max", "300"]).await;
    says(&broker, 1, &["--json", "lag", "--queue", "mistyped"]).await;
    // A page in place of an answer, as from a proxy.
    says(&broker, 1, &["lag", "--url", &format!("http://{}/console/style.css?", broker.address)]).await;
    let plan = says(&broker, 0, &["seek", "g", "q", "--to", "start", "--dry-run"]).await;
    assert!(plan.contains("Messages to redeliver: 3."), "{plan}");
    says(&broker, 2, &["seek", "g", "q", "--to", "end"]).await;
    assert_eq!(broker.db.cursor("q", "p", "g").await.committed, 2);
    says(&broker, 0, &["seek", "g", "q", "--to", "end", "--yes"]).await;
    // The broker caches the list of groups if its query was slow.
    eventually(6 * crate::harness::PATIENCE, async || answers(&broker, &["lag"]).await == json!({"groups": []})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_replayed_by_their_words() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a", "b"]).await;
    for reason in ["timeout 1", "broken"] {
        let popped = broker.pop(&Pop::queue("q").group("g").all().batch(1)).await;
        let mut item = popped.messages[0].item("dlq");
        item["error"] = json!(reason);
        broker.ack_one("g", item).await;
    }
    assert!(says(&broker, 0, &["dlq"]).await.contains("timeout <n>"));
    script(
        &broker,
        &[
            (0, "dlq replay --dry-run", "Would replay every dead letter of every queue (2)"),
            (
                0,
                "dlq delete --text broken --since 2020-01-01 --dry-run --yes",
                "Would permanently delete all matching dead letters (1)",
            ),
            (0, "dlq jobs", "No replay or delete operations"),
            (0, "dlq operations", "No replay or delete operations"),
            (0, "dlq replay --text timeout", "1 of 1 replayed"),
        ],
    )
    .await;
    assert!(says(&broker, 0, &["dlq", "jobs"]).await.contains("done"));
    says(&broker, 2, &["dlq", "delete"]).await;
    says(&broker, 2, &["dlq", "replay"]).await;
    says(&broker, 2, &["dlq", "delete", "--text", "", "--yes"]).await;
    assert_eq!(answers(&broker, &["dlq", "delete", "--yes"]).await["done"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_set_up_is_examined_and_its_schema_brought_up_to_date() {
    let broker = TestBroker::start().await;
    // The tests' server does without what saves messages from a crash.
    let told = says(&broker, 4, &["doctor"]).await;
    assert!(told.contains("BAD  fsync") && told.contains("Set fsync = on"), "{told}");
    let migrated = says(&broker, 0, &["migrate", "--database-url", &broker.db.url]).await;
    assert!(migrated.contains("up to date") && migrated.contains("the PostgreSQL setting fsync is off"), "{migrated}");
    says(&broker, 2, &["migrate"]).await;
    let nowhere = says(&broker, 3, &["queues", "--url", "http://127.0.0.1:1"]).await;
    assert!(nowhere.contains("cannot reach a broker"), "{nowhere}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_line_is_pushed_when_it_comes_and_as_it_was_written() {
    let (broker, payload) = (TestBroker::start().await, "[123456789012345678901234567890,1e999]\n");
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
    command.args(["push", "q", "--url", &format!("http://{}", broker.address)]);
    let mut push = command.stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    push.stdin.as_mut().unwrap().write_all(payload.as_bytes()).await.unwrap();
    eventually(3 * crate::harness::PATIENCE, async || broker.db.queue_names().await == ["q"]).await;
    let is_shown = async || says(&broker, 0, &["tail", "q"]).await.contains(payload);
    eventually(3 * crate::harness::PATIENCE, is_shown).await;
}

#[test]
fn help_lists_commands_first_and_common_settings_apart_from_the_rest() {
    let help = |line: &str| {
        let output = Command::new(env!("CARGO_BIN_EXE_regent")).args(line.split(' ')).env_clear().output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let overview = help("--help");
    assert!(overview.lines().count() <= 42, "{overview}");
    assert!(overview.find("  serve ").unwrap() < overview.find("--url").unwrap(), "{overview}");
    assert_eq!([help("-h"), help("help")], [overview.as_str(); 2]);

    let settings = |help: &str| help.matches("[env:").count();
    let (common, all) = (help("serve --help"), help("serve --help-all"));
    assert_eq!(settings(&common), 20, "{common}");
    assert!(settings(&all) > 100 && all.contains("--zstd-level") && !common.contains("--zstd-level"), "{all}");
    assert_eq!([help("help serve"), help("--port 1 -h")], [common.as_str(); 2]);
    assert_eq!(help("--help-all"), all);
    for line in ["man", "completions bash", "completions zsh", "completions fish"] {
        let text = help(line).replace("\\-", "-");
        assert!(["serve", "zstd-level", "dry-run"].iter().all(|word| text.contains(word)), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serve_runs_a_broker() {
    use tokio::io::{AsyncBufReadExt, BufReader};

    let (db, data) = (crate::harness::Database::migrated().await, tempfile::tempdir().unwrap());
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
    command.args(["serve", "--port", "0", "--database-url", &db.url, "--data-dir"]).arg(data.path());
    let mut broker =
        command.env_clear().stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(broker.stdout.take().unwrap()).lines();
    let first = tokio::time::timeout(3 * crate::harness::PATIENCE, lines.next_line()).await.unwrap().unwrap().unwrap();
    let url = first.strip_prefix("regent serves on ").unwrap();
    assert_eq!(reqwest::get(format!("{url}/status")).await.unwrap().status(), 200);
    broker.kill().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_are_stored_and_printed_exactly_as_written() {
    let broker = TestBroker::start().await;
    let numbers = r#"{"b":1234567890123456.78,"a":[1.10,-0,1e999,100000000000000000001],"a":"\ud800"}"#;
    let deep = format!("{}{}", "[".repeat(500), "]".repeat(500));
    for (key, value) in [("numbers", numbers), ("deep", &deep), ("null", "null")] {
        says(&broker, 0, &["kv", "put", "n", key, value, "--forever"]).await;
        assert_eq!(says(&broker, 0, &["kv", "get", "n", key]).await, format!("{value}\n"));
        says(&broker, 0, &["push", key, value]).await;
        says(&broker, 0, &["timers", "set", key, "t", value, "--in", "1h"]).await;
        let start = &value[..value.len().min(50)];
        for (code, line, piece) in [
            (0, format!("kv get n {key} --json"), value),
            (0, "kv list n --json".to_owned(), value),
            (0, "kv list n".to_owned(), start),
            (1, format!("kv put n {key} 1 --forever --expect 0 --json"), value),
            (2, format!("kv delete n {key}"), start),
            (0, format!("kv delete n {key} --yes"), "Deleted."),
            (0, format!("tail {key}"), value),
            (0, format!("tail {key} --json"), value),
            (0, format!("timers show {key} t"), value),
        ] {
            let said = says(&broker, code, &line.split(' ').collect::<Vec<_>>()).await;
            assert!(said.contains(piece), "{line}: {said}");
        }
    }
    for (delta, sum) in [("100000000000000000001", "100000000000000000001\n"), ("-0.01", "100000000000000000000.99\n")]
    {
        assert_eq!(says(&broker, 0, &["kv", "incr", "n", "sum", delta, "--forever"]).await, sum);
    }
    assert!(says(&broker, 2, &["kv", "incr", "n", "sum", "[1]", "--forever"]).await.contains("expected a number"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_characters_are_escaped_without_changing_the_value() {
    let broker = TestBroker::start().await;
    let (name, text) = ("a\u{202e}b", "\u{1b}[2J\u{7f}\u{9b}2J\u{202e}");
    let value = format!("[\n\t{}\r\n]", json!(text));
    says(&broker, 0, &["kv", "put", "n", name, &value, "--forever"]).await;
    says(&broker, 0, &["push", name, &value, "--partition", name, "--id", name]).await;
    says(&broker, 0, &["timers", "set", name, name, &value, "--in", "1h", "--id", name]).await;
    for line in ["kv get n @", "kv list n", "tail @", "queues", "queue @", "timers list @", "timers show @ @"] {
        for line in [line.to_owned(), format!("{line} --json")] {
            let said = says(&broker, 0, &line.replace('@', name).split(' ').collect::<Vec<_>>()).await;
            assert!(!said.contains(|c: char| c == '\u{202e}' || c.is_control() && c != '\n'), "{line}: {said:?}");
        }
    }
    let printed = says(&broker, 0, &["kv", "get", "n", name]).await;
    assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), json!([text]));
    let message = answers(&broker, &["tail", name]).await;
    assert_eq!((&message["payload"], &message["partition"]), (&json!([text]), &json!(name)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lines_of_text_keep_their_white_space() {
    let broker = TestBroker::start().await;
    piped(&broker, 0, &["push", "q", "--text"], b" a \r\n\n \t\nb\r\r\nc").await;
    let tail = says(&broker, 0, &["tail", "q", "--json"]).await;
    let payloads: Vec<Value> =
        tail.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["payload"].take()).collect();
    assert_eq!(payloads, [" a ", " \t", "b\r", "c"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_private_authority_is_trusted_with_a_ca_file() {
    let broker = TestBroker::start().await;
    let https = Https::in_front_of(&format!("http://{}", broker.address)).await;
    assert!(says(&broker, 3, &["queues", "--url", &https.url]).await.contains("certificate"));
    says(&broker, 0, &["queues", "--url", &https.url, "--ca-file", https.ca_file()]).await;
    says(&broker, 2, &["queues", "--url", &https.url, "--ca-file", "/no/such/file"]).await;
}
