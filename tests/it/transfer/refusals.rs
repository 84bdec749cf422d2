//! Files that are refused, and exports that fail.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use regent::broker::transfer::format::extend_checksum;
use serde_json::json;

use super::{export, import, is_refused, keyed, put_key, run};
use crate::harness::{Cut, PATIENCE, Pop, Road, TestBroker, Upstream, eventually, numbered};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_file_or_a_conflict_is_named_and_leaves_nothing() {
    let (source, target) = (keyed().await, keyed().await);
    source.push_ids("q", "p", numbered("m", 0..3)).await;
    source.configure("second", json!({})).await;
    put_key(&source, "eur", 1).await;
    let (file, tenant) = (export(&source, &["q"]).await, export(&source, &[]).await);
    let lines: Vec<&str> = file.lines().collect();
    let without = |line: usize| [&lines[..line - 1], &lines[line..]].concat().join("\n");
    for (bad, cause) in [
        (String::new(), "empty"),
        ("{\"total\": 1}\n".to_owned(), "line 1: the input was not written by regent export"),
        (file.replace(r#""version":2"#, r#""version":3"#), "format version 3"),
        (without(7), "cut off: it ends after line 6"),
        (file[..file.len() - 150].to_owned(), "line 6: the line is cut off"),
        (without(5), "line 5: the offset does not continue"),
        (without(6), "line 6: the export wrote 3 records of the type message, but the file has 2"),
        (file.replace(r#""m1""#, r#""x1""#), "line 7: the checksum does not match"),
        (
            file.replace(r#""leaseTime":60"#, r#""leaseTime":"long""#),
            "line 2: a record of the type queue has an invalid value",
        ),
        (file.replace(r#""pausedAt":null"#, r#""pausedAt":"long""#), "line 2: a record is invalid"),
        (file.repeat(2), "line 7: this line ends the export"),
    ] {
        is_refused(&target, &bad, cause).await;
    }
    // Each of these records would fail statements that serve other tenants too.
    let time = "2020-01-01T00:00:00Z";
    let timer = json!({"type": "timer", "queue": "q", "key": "k", "partition": "p", "deliverAt": time, "fireAt": time,
        "createdAt": time, "updatedAt": time, "messageId": super::DEFAULT_TENANT, "transactionId": "t", "deduplicates": false,
        "attempts": 0, "zstd": false, "encryptedByClient": false, "repeat": r#"{"everySeconds":0,"missed":"all"}"#});
    let staged = json!({"type": "staged", "queue": "q", "partition": "p", "timerKey": "k", "deliverAt": time});
    let group = json!({"type": "group", "queue": "q", "group": "g", "createdAt": time, "conflation": false, "conflationOpen": false});
    let cursor = json!({"type": "cursor", "queue": "q", "partition": "p", "group": "g", "committed": 0, "retries": 0,
        "attempts": i32::MAX});
    for record in [timer, staged, cursor] {
        let bad = format!("{}\n{group}\n{record}", lines[..3].join("\n"));
        is_refused(&target, &bad, &format!("the type {} has an invalid value", record["type"].as_str().unwrap())).await;
    }
    is_refused(&target, &file.replace(r#""m1""#, r#""m\u0000""#), "contains NUL").await;
    let far = |name: &str| {
        let offset = 900_000_000_000_000_i64;
        json!({"type": "partition", "queue": "q", "partition": name, "createdAt": time, "lastWriteAt": time,
            "firstOffset": offset, "firstHashOffset": offset, "lastOffset": offset - 1})
    };
    let huge = format!("{}\n{}\n{}", lines[..2].join("\n"), far("a"), far("b"));
    let checksum = huge.lines().fold(0, |checksum, line| extend_checksum(checksum, line.as_bytes()));
    let end = json!({"type": "end", "counts": {"queue": 1, "partition": 2}, "checksum": format!("{checksum:016x}")});
    let id = target.post("/api/v1/imports", lines[0].to_owned()).await.expect(200).json()["id"].take();
    let path = format!("/api/v1/imports/{}/records?from=0&checksum=0", id.as_str().unwrap());
    target.post(&path, huge.clone()).await.expect(200);
    // The statistics must not sum up an incomplete import. These offsets would overflow the sum.
    let raise = "UPDATE queen.log_partitions SET last_offset = 9e18 WHERE log_start > 1e14";
    target.db.execute(raise).await;
    target.post_json("/api/v1/stats/refresh", &json!({})).await.expect(200);
    is_refused(&target, &format!("{huge}\n{end}"), "offsets in the file are too large").await;

    let limits = format!("/api/v1/system/limits/{}", super::DEFAULT_TENANT);
    for (limit, cause) in
        [(json!({"queues": 1}), "2 queues, but its limit is 1"), (json!({"storedBytes": 9}), "stored bytes")]
    {
        target.try_send(reqwest::Method::PUT, &limits, Some(limit.to_string().into())).await.unwrap().expect(200);
        is_refused(&target, &tenant, cause).await;
    }
    target.try_send(reqwest::Method::PUT, &limits, Some("{}".into())).await.unwrap().expect(200);
    put_key(&target, "eur", 2).await;
    is_refused(&target, &tenant, r#"the key "eur" in the namespace "prices" already exists"#).await;
    assert_eq!(target.get("/api/v1/resources/queues").await.json()["queues"], json!([]));

    // A message that arrives while the import is under way.
    let id = target.post("/api/v1/imports", lines[0].to_owned()).await.expect(200).json()["id"].take();
    let path = format!("/api/v1/imports/{}/records?from=0&checksum=0", id.as_str().unwrap());
    target.post(&path, without(7)).await.expect(200);
    target.push_ids("q", "p", ["other"]).await;
    is_refused(&target, &file, r#"the queue "q" already has other messages"#).await;
    import(&target, &["--as", "beside"], &file).await;

    // The state of a stream query outlives the messages of its queue.
    let partition = target.pop(&Pop::partition("q", "p").group("g").all()).await.partition_id;
    let query = json!({"name": "sums", "source_queue": "q", "config_hash": "h"});
    let query = target.post_json("/streams/v1/queries", &query).await.expect(200).json()["query_id"].take();
    let cycle = json!({"query_id": query, "partition_id": partition, "state_ops": [{"type": "upsert", "key": "k", "value": 1}]});
    target.post_json("/streams/v1/cycle", &cycle).await.expect(200);
    target.db.execute("UPDATE queen.log_partitions SET log_start = last_offset + 1").await;
    is_refused(&target, &file, "stream state").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_export_has_no_trailer_and_replaces_no_file() {
    let broker = TestBroker::start().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("backup.jsonl");
    let to_file = ["export", "q", "--output", path.to_str().unwrap()];
    assert!(run(&broker, 1, &to_file, b"").await.1.contains("does not exist"));
    for id in ["m0", "m1", "m2"] {
        broker.push_ids("q", "p", [id]).await;
    }
    let other = ["export", "--tenant", "0b8a4b0e-6a53-4f3e-9a53-5f9d1b3c2a10"];
    assert!(run(&broker, 1, &other, b"").await.1.contains("REGENT_TENANCY_HEADER"));
    run(&broker, 0, &to_file, b"").await;
    let backup = std::fs::read_to_string(&path).unwrap();
    broker.db.execute("DELETE FROM queen.log_segments WHERE base_offset = 1").await;
    let (out, error) = run(&broker, 1, &["export", "q"], b"").await;
    assert!(!out.contains("checksum") && error.contains("offset 1 is missing"), "{error}");
    run(&broker, 1, &to_file, b"").await;
    assert_eq!(std::fs::read_to_string(&path).unwrap(), backup);
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_export_removes_its_temporary_file() {
    // This address accepts the connection and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let folder = tempfile::tempdir().unwrap();
    let files = || std::fs::read_dir(folder.path()).unwrap().count();
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
        command.args(["export", "--output", "backup.jsonl"]).current_dir(folder.path()).kill_on_drop(true);
        command.env("REGENT_URL", silent.local_addr().unwrap().to_string()).stderr(std::process::Stdio::null());
        let mut child = command.spawn().unwrap();
        eventually(PATIENCE, async || files() == 1).await;
        kill(Pid::from_raw(child.id().unwrap().cast_signed()), signal).unwrap();
        assert_eq!((child.wait().await.unwrap().code(), files()), (Some(1), 0), "{signal}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_fails_if_the_database_does_not_respond() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    // Parts of the statements that precede the response's header.
    for statement in ["tcp_user_timeout = '15min'", "$2 IS NULL OR queue_name = $2"] {
        proxy.arm(Cut::Mute, statement.as_bytes());
        eventually(3 * PATIENCE, async || broker.get("/api/v1/export").await.status == 503 && !proxy.is_armed()).await;
    }
    // This address accepts the connection and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.redirect(Upstream::Tcp("127.0.0.1".into(), silent.local_addr().unwrap().port()));
    broker.get("/api/v1/export").await.expect(503);
    proxy.redirect(broker.db.upstream());
    eventually(PATIENCE, async || broker.get("/api/v1/export").await.status == 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_waits_for_the_pushes_in_the_spools() {
    let broker = TestBroker::start().await;
    let maintain = async |is_on: bool| {
        broker.post("/api/v1/system/maintenance", format!(r#"{{"enabled": {is_on}}}"#)).await.expect(200);
    };
    broker.push_ids("q", "p", ["stored"]).await;
    maintain(true).await;
    let spooled = r#"{"items": [{"queue": "q", "partition": "p", "transactionId": "spooled", "payload": 1}]}"#;
    assert!(broker.post("/api/v1/push", spooled.to_owned()).await.text.contains("buffered"));
    assert!(broker.get("/api/v1/export").await.expect(429).text.contains("--ignore-spools"));
    assert!(!export(&broker, &["--ignore-spools"]).await.contains("spooled"));
    maintain(false).await;
    assert!(export(&broker, &[]).await.contains("spooled"));

    let stranded = "INSERT INTO queen.spools (id, broker_id, broker_name, directory, pending) \
                    VALUES (gen_random_uuid(), gen_random_uuid(), 'gone', '/spool', 1)";
    broker.db.execute(stranded).await;
    broker.get("/api/v1/export").await.expect(429);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_into_an_empty_queue_ends_no_pause_and_repeats_no_offset() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a"]).await;
    let file = export(&broker, &["q"]).await;
    let refusal = async |name: &str| run(&broker, 1, &["import", "--as", name], file.as_bytes()).await.1;
    broker.push_ids("q", "p", ["b"]).await;
    run(&broker, 0, &["erase", "q", "--all", "--yes"], b"").await;
    assert!(refusal("q").await.contains("later offsets"));

    broker.configure("empty", json!({})).await;
    let pop = Pop::queue("empty").group("g").all();
    broker.pop(&pop).await;
    let switch =
        async |act: &str| broker.post(&format!("/api/v1/consumer-groups/g/queues/empty/{act}"), "").await.expect(200);
    switch("partitions/vip/pause").await;
    assert!(refusal("empty").await.contains("is paused"));
    switch("partitions/vip/resume").await;
    switch("pause").await;
    import(&broker, &["--as", "empty"], &file).await;
    assert!(broker.pop(&pop).await.is_empty());
    switch("resume").await;
    assert_eq!(broker.pop(&pop.wait_ms(10_000)).await.ids(), ["a"]);
}
