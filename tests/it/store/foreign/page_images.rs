//! `regent doctor` notices that an external server writes many page images.

use serde_json::json;

use crate::harness::{Broker, Database, PATIENCE, Road, Server, eventually_some};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_page_images_per_message_name_the_setting() {
    let server = tokio::task::spawn_blocking(|| Server::configured("shared_buffers = 32MB\nfull_page_writes = on\n"))
        .await
        .unwrap();
    let db = Database::of(&server, "images").await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    let finding = async || {
        let report = broker.get("/api/v1/system/doctor").await.expect(200).json();
        report["findings"].as_array().unwrap().iter().find(|finding| finding["what"] == "page images").unwrap().clone()
    };
    assert_eq!(finding().await["verdict"], json!("good"));
    // The rate of images counts from this reset. The server is a copy of a cluster that may be many minutes old.
    db.execute("SELECT pg_stat_reset_shared('wal')").await;
    // The segments are spread over 700 pages, and all are changed after each checkpoint.
    let fill = "WITH stored AS (INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames) \
        SELECT -1, n, now(), 1, 0, '' FROM generate_series(1, 10000) n) SELECT pg_stat_force_next_flush()";
    db.execute("ALTER TABLE queen.log_segments SET (fillfactor = 10)").await;
    db.execute(fill).await;
    for _ in 0..5 {
        db.execute("CHECKPOINT").await;
        db.execute(
            "DO $$ BEGIN PERFORM FROM queen.log_segments FOR UPDATE; PERFORM pg_stat_force_next_flush(); END $$",
        )
        .await;
    }
    let warning =
        eventually_some(PATIENCE, async || Some(finding().await).filter(|found| found["verdict"] == "doubtful")).await;
    assert!(warning["advice"].as_str().unwrap().contains("max_wal_size = 16GB"), "{warning}");
}
