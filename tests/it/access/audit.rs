//! Who changed what.

use reqwest::Method;
use serde_json::{Value, json};

use super::{SECRET, bind_tenants, newcomer, token_in, token_of, with_token};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, Road, TestBroker, eventually, open};

/// The oldest first.
async fn entries(client: &Client, target: &str) -> Vec<Value> {
    client.get(target).await.expect(200).json()["entries"].as_array().unwrap().iter().rev().cloned().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_listed_to_their_tenant_and_switches_to_operators() {
    let broker = TestBroker::tuned(Road::Fused, bind_tenants).await;
    let (client, operator) = (newcomer(&broker), with_token(&broker, &token_in("*", "admin")));
    client.configure("q", json!({ "retryLimit": 7 })).await;
    client.push_ids("q", "p", ["a"]).await;
    client.ack("g", client.pop(&Pop::queue("q").group("g").all()).await.items("dlq")).await;
    client.post("/api/v1/dlq/replay", r#"{"text":"timeout"}"#).await.expect(202);
    client.post("/api/v1/consumer-groups/g/queues/q/seek", "{}").await.expect(400);
    client.post("/console/seek", r#"{"name":"decoy","data":"&queue=q&name=g&toEnd=true&"}"#).await.expect(200);
    for target in ["/api/v1/dlq?queue=q", "/api/v1/consumer-groups/g", "/api/v1/resources/queues/q"] {
        client.try_send(Method::DELETE, target, None).await.unwrap().expect(200);
    }
    operator.post("/api/v1/system/maintenance/pop", r#"{"enabled":false}"#).await.expect(200);

    let all = entries(&client, "/api/v1/audit").await;
    let requests: Vec<&Value> = all.iter().map(|entry| &entry["request"]).collect();
    let expected = [
        "POST /api/v1/configure",
        "POST /api/v1/dlq/replay",
        "POST /console/seek",
        "DELETE /api/v1/dlq",
        "DELETE /api/v1/consumer-groups/g",
        "DELETE /api/v1/resources/queues/q",
    ];
    assert_eq!(requests, expected);
    assert!(
        all.iter().all(|entry| entry["subject"] == "admin" && matches!(entry["status"].as_i64(), Some(200 | 202))),
        "{all:?}"
    );
    assert_eq!(all[0]["details"]["body"], json!({ "queue": "q", "options": { "retryLimit": 7 } }));
    assert_eq!(all[1]["details"]["body"]["text"], "timeout");
    assert_eq!(all[3]["details"]["answer"]["deleted"], 1);
    assert_eq!(all[2]["details"]["body"]["name"], "g");
    assert_eq!(all[3]["details"]["query"]["queue"], "q");
    assert_eq!(entries(&client, "/api/v1/audit?text=RETRYLIMIT").await, all[..1]);
    let next = client.get("/api/v1/audit?limit=2").await.json()["next"].take();
    assert_eq!(entries(&client, &format!("/api/v1/audit?before={}", next.as_str().unwrap())).await, all[..4]);

    assert!(entries(&operator, "/api/v1/audit").await.is_empty());
    assert_eq!(entries(&operator, "/api/v1/system/audit").await[0]["details"]["body"], json!({ "enabled": false }));
    for (who, shown, hidden) in
        [(&client, "retryLimit", "maintenance/pop"), (&operator, "maintenance/pop", "retryLimit")]
    {
        let page = who.get("/console/audit").await.expect(200).text;
        assert!(page.contains(shown) && !page.contains(hidden), "{page}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trail_is_bounded_and_pushes_out_no_other() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        bind_tenants(config);
        config.authentication.audit_entries_max = 3;
    })
    .await;
    let (quiet, busy) = (newcomer(&broker), newcomer(&broker));
    quiet.delete_queue("q").await;
    for nth in 0..5 {
        let mut body: Value = (0..2000).map(|n| (format!("padding{n}"), "\0")).collect();
        body["queue"] = format!("q{nth}").into();
        busy.configure_reply(&body).await.expect(200);
    }
    let kept = entries(&busy, "/api/v1/audit").await;
    assert_eq!(kept.iter().map(|entry| &entry["details"]["body"]["queue"]).collect::<Vec<_>>(), ["q2", "q3", "q4"]);
    assert!(kept[0].to_string().len() < 8_000);
    assert_eq!(entries(&quiet, "/api/v1/audit").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_hanging_up_nor_a_failing_table_loses_an_entry() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a"]).await;
    broker.db.execute("ALTER TABLE queen.audit_trail RENAME TO away").await;
    broker.delete_queue("other").await;
    broker.db.execute("ALTER TABLE queen.away RENAME TO audit_trail").await;

    let mut holder = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.queues FOR KEY SHARE").execute(&mut *holder).await.unwrap();
    let wire = open(broker.address, b"DELETE /api/v1/resources/queues/q HTTP/1.1\r\nHost: regent\r\n\r\n").await;
    let waits =
        "SELECT count(*) > 0 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    eventually(PATIENCE, async || sqlx::query_scalar(waits).fetch_one(&broker.db.pool).await.unwrap()).await;
    drop(wire);
    assert_eq!(entries(&broker, "/api/v1/audit?text=other").await.len(), 1);
    holder.rollback().await.unwrap();
    eventually(PATIENCE, async || entries(&broker, "/api/v1/audit").await.len() == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_says_who_and_nothing_says_a_secret() {
    let (db, key) = (Database::migrated().await, "5ec2e7".repeat(11)[..64].to_owned());
    let settings =
        [("JWT_ENABLED", "true"), ("JWT_SECRET", SECRET), ("QUEEN_ENCRYPTION_KEY", &key), ("RUST_LOG", "debug")];
    let broker = BrokerProcess::on_with(&db.url, &settings).await;
    let token = token_of("alice", "admin");
    let alice = with_token(&broker.client(), &token);
    let mut said = with_token(&alice, &format!("{token}x")).get("/status").await.expect(401).text;
    said += &alice.post("/console/sign-in", format!("token={token}x")).await.expect(401).text;
    for target in ["/metrics", "/metrics/prometheus", "/api/v1/system/doctor", "/console/brokers", "/auth/me"] {
        said += &alice.get(target).await.text;
    }
    alice.delete_queue("orders").await;
    let is_entry = |line: &str| ["audit", "alice", "queues/orders"].iter().all(|word| line.contains(word));
    eventually(PATIENCE, async || broker.log().lines().any(is_entry)).await;
    let help = std::process::Command::new(env!("CARGO_BIN_EXE_regent")).arg("--help").envs(settings).output().unwrap();
    said += &(String::from_utf8(help.stdout).unwrap() + &broker.log());
    for secret in [SECRET, &key, &token] {
        assert!(!said.contains(secret), "{secret}");
    }
}
