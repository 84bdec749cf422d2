//! A hold waits for the disk spools of all brokers, also of those that are not running.

use reqwest::Method;
use serde_json::json;
use uuid::Uuid;

use super::{DEFAULT, assert_held, done, hold, standing, try_hold, try_push};
use crate::harness::{BrokerProcess, Client, PATIENCE, Proxy, TestBroker, eventually};

async fn set_push_maintenance(broker: &Client, is_on: bool) {
    broker.post_json("/api/v1/system/maintenance", &json!({ "enabled": is_on })).await.expect(200);
}

/// Leaves a message in the spool of a broker that is then killed.
async fn strand(broker: &TestBroker, process: &mut BrokerProcess, id: &str) {
    set_push_maintenance(&process.client(), true).await;
    assert_eq!(try_push(&process.client(), "q", id).await.json()[0]["status"], "buffered");
    process.kill();
    set_push_maintenance(broker, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spooled_messages_are_stored_before_the_hold_or_quarantined_after_the_move() {
    let (broker, variables) = (TestBroker::start().await, [("REGENT_SERVER_ID", "spooler")]);
    let proxy = Proxy::to(&broker.db).await;
    let mut process = BrokerProcess::on_with(&proxy.url, &variables).await;
    let count = async |sql: &'static str| sqlx::query_scalar::<_, i64>(sql).fetch_one(&broker.db.pool).await.unwrap();
    broker.another().await.stop().await;
    assert_eq!(count("SELECT count(*) FROM queen.spools").await, 2, "a clean shutdown leaves no record");

    strand(&broker, &mut process, "early").await;
    let refusal = try_hold(&broker, DEFAULT, &json!(Uuid::new_v4()), 200).await.expect(409);
    assert!(refusal.text.contains("spooler has not confirmed"), "{}", refusal.text);
    let ((id, _), ()) = tokio::join!(hold(&broker, DEFAULT), async {
        eventually(PATIENCE, async || standing(&broker, DEFAULT).await["state"]["name"] == "draining").await;
        process.restart_with(&variables).await;
    });
    assert_eq!(count("SELECT count(*) FROM queen.log_segments").await, 1);
    assert!(process.client().metric("regent_tenant_hold_seconds").await > 0.0);

    process.kill();
    proxy.go_down();
    let client = process.client();
    tokio::join!(process.restart_with(&variables), async {
        eventually(PATIENCE * 3, async || client.try_send(Method::GET, "/livez", None).await.is_ok()).await;
        assert_held(&try_push(&client, "q", "refused").await, "a broker that has started without its database");
        proxy.come_back();
    });
    done(&broker, DEFAULT, "release", &id).await;
    eventually(PATIENCE, async || process.client().get("/api/v1/resources/queues").await.status == 200).await;

    strand(&broker, &mut process, "late").await;
    let spool = "SELECT id FROM queen.spools WHERE broker_name = 'spooler'";
    let spool: Uuid = sqlx::query_scalar(spool).fetch_one(&broker.db.pool).await.unwrap();
    broker.try_send(Method::DELETE, &format!("/api/v1/system/spools/{spool}"), None).await.unwrap().expect(200);
    let (id, hold) = hold(&broker, DEFAULT).await;
    done(&broker, DEFAULT, "commit", &hold).await;
    done(&broker, DEFAULT, "finish", &id).await;
    process.restart_with(&variables).await;
    let quarantined = r#"regent_spool_records_total{result="quarantined"}"#;
    eventually(PATIENCE * 3, async || process.client().metric(quarantined).await == 1.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_does_not_confirm_a_hold_for_a_clone_of_its_disk() {
    let (broker, copy) = (TestBroker::start().await, tempfile::TempDir::new().unwrap());
    let mut original = BrokerProcess::on(&broker.db.url).await;
    original.kill();
    for file in std::fs::read_dir(original.data_dir().join("spool")).unwrap().flatten() {
        std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    let variables = [("REGENT_SERVER_ID", "clone"), ("REGENT_FILE_BUFFER_DIR", copy.path().to_str().unwrap())];
    let mut clone = BrokerProcess::on_with(&broker.db.url, &variables).await;
    strand(&broker, &mut clone, "buffered").await;
    original.restart().await;

    let refusal = try_hold(&broker, DEFAULT, &json!(Uuid::new_v4()), 2_000).await.expect(409);
    assert!(refusal.text.contains("clone has not confirmed"), "{}", refusal.text);
}
