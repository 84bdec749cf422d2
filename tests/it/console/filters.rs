//! The filters of a replay or delete job select exactly what they say: over HTTP, in the console and on the command line.

use serde_json::{Value, json};

use super::jobs::{begin, ended};
use super::{give_up, page, post};
use crate::harness::{BrokerProcess, Client, Database, encode};

/// The transaction ids of all dead letters, sorted and joined.
async fn remaining(client: &Client) -> String {
    let listing = client.get("/api/v1/dlq").await.expect(200).json();
    let letters = listing["messages"].as_array().unwrap().iter();
    let mut ids: Vec<&str> = letters.map(|letter| letter["transactionId"].as_str().unwrap()).collect();
    ids.sort_unstable();
    ids.concat()
}

/// Runs `regent dlq delete --yes` with these filters and returns its exit code.
async fn delete_command(client: &Client, filters: &[&str]) -> Option<i32> {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
    command.args(["dlq", "delete", "--yes", "--url", &format!("http://{}", client.address)]).args(filters);
    command.output().await.unwrap().status.code()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_is_matched_literally_against_the_whole_reason() {
    let db = Database::fresh().await;
    let broker = BrokerProcess::on(&db.url).await;
    let client = broker.client();
    let (padding, punctuation) = ("xy".repeat(512), r##"!"#$%&'()*+,-./:;<=>?@[\]^_`{|}~"##);
    let (late, early) = (format!("{padding} timeout"), format!("{padding} refused"));
    let letters = [
        ("a", "invalid date format"),
        ("b", "declined on 2026-12-24"),
        ("c", "status 503"),
        ("d", "status 502"),
        ("e", late.as_str()),
        ("f", early.as_str()),
        ("g", "Überlauf  in\nZeile"),
        ("h", punctuation),
    ];
    give_up(&client, "q", "p", "g", &letters).await;
    for (text, matches) in [
        ("<n>", 0),
        ("<date>", 0),
        ("2026-12", 1),
        ("status 50.", 0),
        ("status 50_", 0),
        ("status%", 0),
        ("STATUS 50", 2),
        ("überLAUF  in\n", 1),
        ("Überlauf in", 0),
        (punctuation, 1),
        (padding.as_str(), 2),
    ] {
        let found = client.get(&format!("/api/v1/dlq/causes?text={}", encode(text))).await.expect(200).json();
        let counts = found["causes"].as_array().unwrap().iter().map(|cause| cause["messages"].as_i64().unwrap());
        assert_eq!(counts.sum::<i64>(), matches, "{text}");
    }

    assert_eq!(ended(&client, &begin(&client, "delete", json!({"text": "date"})).await).await, json!([1, 1]));
    assert_eq!(remaining(&client).await, "bcdefgh");

    // "c" and "d" have the same cause, as have "e" and "f".
    let found = client.get("/api/v1/dlq/causes?text=503").await.json();
    let key = found["causes"][0]["key"].as_str().unwrap();
    let preview = page(&client, &format!("dead-letters?cause={key}&text=503")).await.text;
    assert!(preview.contains("status 503") && !preview.contains("status 502"), "{preview}");
    post(&client, "delete-letters", &[("cause", key), ("text", "503"), ("sure", "1")]).await.expect(200);
    page(&client, "dead-letters").await;
    assert_eq!(remaining(&client).await, "bdefgh");

    assert_eq!(delete_command(&client, &["--text", "timeout"]).await, Some(0));
    assert_eq!(remaining(&client).await, "bdfgh");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filter_that_is_empty_in_effect_is_refused() {
    let db = Database::fresh().await;
    let broker = BrokerProcess::on(&db.url).await;
    let client = broker.client();
    give_up(&client, "q", "p", "g", &[("a", "no card")]).await;
    for (body, field) in [
        (json!({"text": " "}), "text"),
        (json!({"text": "\t\u{a0}\n"}), "text"),
        (json!({"queue": "q", "text": ""}), "text"),
        (json!({"queue": ""}), "queue"),
        (json!({"queue": "q", "consumerGroup": ""}), "consumerGroup"),
        (json!({"queue": "q", "since": ""}), "since"),
        (json!({"causes": [""]}), "causes"),
        (json!({"text": Value::Null, "toQueue": "other"}), "every dead letter"),
    ] {
        for action in ["delete", "replay"] {
            client.post_json(&format!("/api/v1/dlq/{action}"), &body).await.expect_refusal(&[field]);
        }
    }
    let found = client.get("/api/v1/dlq/causes").await.json();
    let key = found["causes"][0]["key"].as_str().unwrap();
    for filter in [("text", " "), ("since", "2h"), ("letter", "")] {
        for action in ["delete-letters", "replay-letters"] {
            post(&client, action, &[("cause", key), filter, ("sure", "1")]).await.expect(400);
        }
    }
    for filter in [["--text", " "], ["--cause", ""], ["--group", ""], ["--since", ""]] {
        assert_eq!(delete_command(&client, &filter).await, Some(2), "{filter:?}");
    }
    assert_eq!(client.get("/api/v1/dlq/jobs").await.json()["jobs"], json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_also_deletes_matches_that_are_older_than_its_preview() {
    let db = Database::fresh().await;
    let broker = BrokerProcess::on(&db.url).await;
    let client = broker.client();
    give_up(&client, "q", "p", "g", &[("a", "rare")]).await;
    db.execute(
        "INSERT INTO queen.dead_letters (id, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, message_id,
           transaction_id, payload, reason, retry_count, message_created_at, failed_at, is_encrypted)
         SELECT gen_random_uuid(), queue_id, partition_id, n, group_name, queue_name, partition_name, message_id, n, '1', 'common',
           0, now(), now(), false
         FROM queen.dead_letters, generate_series(1, 20000) n;
         ANALYZE queen.dead_letters",
    )
    .await;
    assert_eq!(delete_command(&client, &["--text", "rare"]).await, Some(0));
    let count = "SELECT count(*), min(reason), max(reason) FROM queen.dead_letters";
    let left: (i64, String, String) = sqlx::query_as(count).fetch_one(&db.pool).await.unwrap();
    assert_eq!(left, (20_000, "common".to_owned(), "common".to_owned()));
}
