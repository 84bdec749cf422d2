//! Files that stay for a while: something else than the database holds up a partition of theirs (I8).

use std::path::Path;

use regent::config::Config;
use serde_json::json;
use tempfile::TempDir;

use super::faults::{files, ids, spooled};
use super::{drained, modes, push_mode};
use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually};

/// Messages of this size are refused, and nothing says that it will stay so.
const LARGE: usize = 100_001;

async fn refuse_large(broker: &TestBroker) {
    let function = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.payload_bytes > 100000 THEN RAISE EXCEPTION 'not now' USING ERRCODE = '42501'; END IF;
        RETURN NEW; END $$";
    broker.db.execute(function).await;
    let trigger = "CREATE TRIGGER refuse BEFORE INSERT ON queen.log_segments FOR EACH ROW EXECUTE FUNCTION refuse()";
    broker.db.execute(trigger).await;
}

async fn refuse_nothing(broker: &TestBroker) {
    broker.db.execute("DROP TRIGGER refuse ON queen.log_segments").await;
    broker.db.execute("DROP FUNCTION refuse").await;
}

async fn spool_large(client: &Client) {
    let item = json!({ "queue": "large", "payload": "x".repeat(LARGE) });
    assert_eq!(client.push(json!([item])).await[0].status, "buffered");
}

fn on(dir: &Path) -> impl Fn(&mut Config) {
    move |config| config.spool.file_buffer_dir = Some(dir.to_owned())
}

/// What was stored in a queue goes with it, also when the file of the spool still holds it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_deleted_while_its_broker_is_down_does_not_come_back() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let first = TestBroker::start().await;
    refuse_large(&first).await;
    let broker = first.another_tuned(on(dir.path())).await;
    push_mode(&broker, true).await;
    spooled(&broker, "p", &["a", "b"]).await;
    spool_large(&broker).await;
    push_mode(&broker, false).await;
    eventually(PATIENCE, async || modes(&broker).await["bufferStats"]["held"]["partitions"] == 1).await;
    eventually(PATIENCE, async || ids(&broker, "p").await == ["a", "b"]).await;
    broker.stop().await;

    first.try_send(reqwest::Method::DELETE, "/api/v1/resources/queues/q", None).await.unwrap().expect(200);
    refuse_nothing(&first).await;
    let broker = first.another_tuned(on(dir.path())).await;
    drained(&broker).await;
    assert_eq!(broker.pop(&Pop::queue("large")).await.messages.len(), 1);
    assert!(ids(&broker, "p").await.is_empty());
    assert_eq!(modes(&broker).await["bufferStats"]["failedFiles"]["count"], 0, "stored messages are not quarantined");
}

/// Each file takes a descriptor, and a look in every round.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_is_held_up_fills_one_file() {
    let dir = TempDir::with_prefix("regent-it-spool-").unwrap();
    let first = TestBroker::start().await;
    refuse_large(&first).await;
    let broker = first.another_tuned(on(dir.path())).await;
    push_mode(&broker, true).await;
    spool_large(&broker).await;
    push_mode(&broker, false).await;
    eventually(PATIENCE, async || modes(&broker).await["bufferStats"]["held"]["partitions"] == 1).await;
    let drain_passes = async || broker.metric(r#"regent_loop_passes_total{loop="spool_drain",result="done"}"#).await;
    for _ in 0..10 {
        spool_large(&broker).await;
        // Others are stored meanwhile.
        assert_eq!(super::push(&broker, "p", ["a"]).await.len(), 1);
        let before = drain_passes().await;
        eventually(PATIENCE, async || drain_passes().await > before).await;
    }
    assert_eq!(files(dir.path()).len(), 1);
    refuse_nothing(&first).await;
    drained(&broker).await;
    assert_eq!(broker.pop(&Pop::queue("large").batch(100)).await.messages.len(), 11);
    eventually(PATIENCE, async || files(dir.path()).is_empty()).await;
}
