//! Messages that wait for a queue never create it again after its deletion, and never enter a new queue of the same name.

use std::path::Path;

use serde_json::json;
use tempfile::TempDir;

use super::{bytes_on_disk, drained, holds, modes, push, push_mode, read, spooling};
use crate::harness::{Broker, Client, PATIENCE, Pop, Road, TestBroker, eventually};

const QUARANTINED: &str = r#"regent_spool_records_total{result="quarantined"}"#;

async fn keys(client: &Client, partition: &str) -> Vec<String> {
    read(client, partition).await.into_iter().map(|(_, key)| key).collect()
}

async fn quarantined_files(client: &Client) -> u64 {
    modes(client).await["bufferStats"]["failedFiles"]["count"].as_u64().unwrap()
}

fn is_quarantined(dir: &Path, key: &str) -> bool {
    holds(&bytes_on_disk(&dir.join("failed")), &format!(r#""t":"{key}""#))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spooled_messages_of_a_deleted_queue_are_quarantined() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let broker = spooling(dir.path()).await;
    broker.configure("q", json!({})).await;
    let counted = broker.metric(QUARANTINED).await;
    push_mode(&broker, true).await;
    push(&broker, "p", ["old-1", "old-2"]).await;
    push(&broker, "other", ["old-3"]).await;
    broker.push(json!([{ "queue": "kept", "payload": 1 }])).await;
    broker.delete_queue("q").await;
    push_mode(&broker, false).await;
    drained(&broker).await;
    assert_eq!(broker.db.queue_names().await, ["kept"]);
    assert!(["old-1", "old-2", "old-3"].iter().all(|key| is_quarantined(dir.path(), key)));
    assert_eq!(quarantined_files(&broker).await, 1);
    assert!(broker.metric(QUARANTINED).await >= counted + 3.0);
    eventually(3 * PATIENCE, async || broker.get("/").await.expect(200).text.contains("quarantined")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_queue_of_the_same_name_gets_only_what_was_pushed_after_the_deletion() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let broker = spooling(dir.path()).await;
    let other = broker.another().await;
    for (round, is_configured_again) in [(0, false), (1, true)] {
        let (old, new) = (format!("old-{round}"), format!("new-{round}"));
        broker.configure("q", json!({})).await;
        push_mode(&broker, true).await;
        push(&broker, "p", [&old]).await;
        other.delete_queue("q").await;
        push(&broker, "p", [&new]).await;
        if is_configured_again {
            other.configure("q", json!({})).await;
        }
        push_mode(&broker, false).await;
        drained(&broker).await;
        assert_eq!(keys(&broker, "p").await, std::slice::from_ref(&new));
        assert!(is_quarantined(dir.path(), &old) && !is_quarantined(dir.path(), &new));
    }
}

/// Files of the released versions have only the broker's time in a record, and their ids need not be in order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_of_older_versions_are_judged_by_their_own_time() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let first = TestBroker::start().await;
    first.configure("q", json!({})).await;
    first.delete_queue("q").await;
    let now_ms = chrono::Utc::now().timestamp_millis();
    let mut ids: Vec<String> = (0..4).map(|_| uuid::Uuid::now_v7().to_string()).collect();
    ids.reverse();
    let mut file = Vec::new();
    for (n, (id, at)) in ids.iter().zip([now_ms - 60_000, now_ms + 1, now_ms + 1, now_ms + 1]).enumerate() {
        let header = format!(r#"{{"n":{n},"q":"q","p":"p","t":"k{n}","id":"{id}","s":"Plain","at":{at}}}"#);
        let body = format!("{header}\n1").into_bytes();
        file.extend((body.len() as u32).to_le_bytes());
        file.extend(xxhash_rust::xxh3::xxh3_64(&body).to_le_bytes());
        file.extend(body);
    }
    std::fs::write(dir.path().join(format!("{:020}-{}.buf", 0, uuid::Uuid::new_v4())), file).unwrap();
    let broker = first.another_tuned(|config| config.spool.file_buffer_dir = Some(dir.path().to_owned())).await;
    drained(&broker).await;
    assert!(is_quarantined(dir.path(), "k0"));
    let messages = broker.pop(&Pop::partition("q", "p").group("g").all().batch(10)).await.messages;
    assert_eq!(messages.iter().map(|message| message.id.clone()).collect::<Vec<_>>(), ids[1..]);
    assert!(messages.is_sorted_by(|one, next| one.created_at[..23] < next.created_at[..23]), "{messages:?}");
    let is_in_step = "SELECT p.last_write_at = max(s.created_at) AND p.created_at = min(s.created_at)
                        FROM queen.log_partitions p JOIN queen.log_segments s ON s.partition_id = p.id
                       GROUP BY p.last_write_at, p.created_at";
    assert!(sqlx::query_scalar::<_, bool>(is_in_step).fetch_one(&first.db.pool).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_pushes_are_quarantined_if_they_were_committed_before_the_deletion() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let first = TestBroker::start().await;
    first.configure("q", json!({})).await;
    push_mode(&first, true).await;
    // A broker that was running before maintenance began may still be in a pass that would store the rows.
    let db = first.stop_keeping_the_database().await;
    let broker = Broker::tuned(&db.url, |config| config.spool.file_buffer_dir = Some(dir.path().to_owned())).await;
    let is_staged = async || db.row_counts().await["staged_messages"] > 0;
    let mut open = db.pool.begin().await.unwrap();
    sqlx::query("SELECT queen.push('q', 'p', '1', transaction_id => 'committed-later')")
        .execute(&mut *open)
        .await
        .unwrap();
    db.execute("SELECT queen.push('q', 'p', '1', transaction_id => 'old')").await;
    broker.delete_queue("q").await;
    push_mode(&broker, false).await;
    eventually(PATIENCE, async || !is_staged().await).await;
    assert!(db.queue_names().await.is_empty());
    assert!(is_quarantined(dir.path(), "old"));

    open.commit().await.unwrap();
    eventually(PATIENCE, async || !is_staged().await).await;
    assert_eq!(keys(&broker, "p").await, ["committed-later"]);
    assert_eq!(quarantined_files(&broker).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timer_that_is_deleted_while_it_fires_creates_no_queue() {
    // Every background task that reads `queen.queues` holds a connection while it waits for the lock below. With the
    // usual small pools, none might be left for the timer task.
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.postgres.pool_size = 16;
        config.postgres.claim_pool_size = 16;
    })
    .await;
    let schedule = async |queue: &str, delay_ms: i64| {
        let timer = json!({ "op": "schedule", "queue": queue, "timerKey": "k", "txn": "t", "delayMs": delay_ms,
                            "payload": "MQ==" });
        broker.post_json("/api/v1/timers", &json!([timer])).await.expect(200);
    };
    schedule("q", 600_000).await;
    let lock = async || {
        let mut session = broker.db.application().await;
        for statement in ["BEGIN", "LOCK queen.queues"] {
            sqlx::query(statement).execute(&mut session).await.unwrap();
        }
        session
    };
    let is_waiting = async |statement: &str| broker.db.lock_waits(statement).await > 0;
    let mut deletion = lock().await;
    broker.db.execute("UPDATE queen.timers SET fire_at = now(), deliver_at = now()").await;
    // The search for due timers needs the table too. Handing the lock to a waiting session lets one statement pass.
    loop {
        eventually(PATIENCE, async || is_waiting("WITH due AS %octet_length%").await || is_waiting("%u.called%").await)
            .await;
        if is_waiting("%u.called%").await {
            break;
        }
        let release = async {
            eventually(PATIENCE, async || is_waiting("LOCK queen.queues").await).await;
            sqlx::query("COMMIT").execute(&mut deletion).await.unwrap();
        };
        let (next, ()) = tokio::join!(lock(), release);
        deletion = next;
    }
    for statement in ["DELETE FROM queen.timers", "COMMIT"] {
        sqlx::query(statement).execute(&mut deletion).await.unwrap();
    }
    schedule("later", 0).await;
    eventually(PATIENCE, async || broker.db.last_offset("later", "Default").await == Some(0)).await;
    assert_eq!(broker.db.queue_names().await, ["later"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_that_is_overtaken_by_the_deletion_creates_no_queue() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["dead"]).await;
    let popped = broker.pop(&Pop::partition("q", "p").group("g").all()).await;
    broker.ack_one("g", popped.messages[0].item("dlq")).await;
    let letters = broker.get("/api/v1/dlq").await.expect(200).json();
    let target = format!("/api/v1/dlq/{}/replay", letters["messages"][0]["id"].as_str().unwrap());
    let mut deletion = broker.db.pool.begin().await.unwrap();
    sqlx::query("LOCK queen.log_partitions IN EXCLUSIVE MODE").execute(&mut *deletion).await.unwrap();
    let (response, ()) = tokio::join!(broker.post(&target, "{}"), async {
        eventually(PATIENCE, async || broker.db.lock_waits("%dedup_window_seconds, encryption_enabled%").await == 1)
            .await;
        sqlx::query("DELETE FROM queen.queues").execute(&mut *deletion).await.unwrap();
        deletion.commit().await.unwrap();
    });
    response.expect(404);
    assert!(broker.db.queue_names().await.is_empty());
}
