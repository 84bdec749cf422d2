//! The spool of a broker that is gone stays a problem until it is drained or dismissed.

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::{command, printed, says, script};
use crate::harness::{BrokerProcess, Client, PATIENCE, Pop, Proxy, Road, TestBroker, eventually, eventually_some};

async fn stranded(client: &Client) -> Option<Value> {
    let report = client.get("/api/v1/system/doctor").await.expect(200).json();
    let mut problems = report["findings"].as_array().unwrap().iter().map(|finding| &finding["problem"]);
    problems.find(|problem| problem["kind"] == "spool_stranded").cloned()
}

async fn set_maintenance(client: &Client, is_on: bool) {
    client.post_json("/api/v1/system/maintenance", &json!({ "enabled": is_on })).await.expect(200);
}

async fn spool_two(client: &Client) {
    let items = ["a", "b"].map(|id| json!({ "queue": "q", "transactionId": id, "payload": 1 }));
    assert!(client.push(json!(items)).await.iter().all(|result| result.status == "buffered"));
}

/// Saves the wait until the broker with this name counts as absent.
async fn reported(broker: &TestBroker) -> Value {
    broker.db.execute("DELETE FROM queen.brokers WHERE name = 'leaver'").await;
    eventually_some(3 * PATIENCE, async || stranded(broker).await).await
}

async fn arrives(client: &Client) {
    eventually(3 * PATIENCE, async || stranded(client).await.is_none()).await;
    assert_eq!(client.pop(&Pop::queue("q").all().batch(9).wait_ms(30_000)).await.ids()[0], "a");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spool_that_was_left_behind_is_critical_until_it_is_drained() {
    let broker = TestBroker::start().await;
    let variables = [("REGENT_SERVER_ID", "leaver"), ("REGENT_STATS_INTERVAL_MS", "200")];
    let mut leaver = BrokerProcess::on_with(&broker.db.url, &variables).await;
    let client = leaver.client();
    set_maintenance(&client, true).await;
    spool_two(&client).await;
    eventually(PATIENCE, async || client.metric(r#"regent_problems{kind="spooled",severity="warning"}"#).await == 1.0)
        .await;
    leaver.terminate();
    set_maintenance(&broker, false).await;

    let (log, directory) = (leaver.log(), leaver.data_dir().join("spool").display().to_string());
    let line = log.lines().find(|line| line.contains("ERROR") && line.contains("in the spool")).expect(&log);
    assert!(line.contains("messages=2") && line.contains(&directory), "{line}");
    assert_eq!(reported(&broker).await["severity"], "critical");
    let said = says(&broker, 4, &["doctor"]).await;
    assert!(said.contains(&format!("{directory} held 2 confirmed messages")), "{said}");
    leaver.restart().await;
    arrives(&broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_stops_during_an_outage_is_reported_until_it_is_dismissed() {
    let broker = TestBroker::start().await;
    let proxy = Proxy::to(&broker.db).await;
    let variables = [
        ("REGENT_SERVER_ID", "leaver"),
        ("REGENT_STATS_INTERVAL_MS", "200"),
        ("REGENT_POOL_CHECKOUT_TIMEOUT_MS", "1000"),
    ];
    let mut leaver = BrokerProcess::on_with(&proxy.url, &variables).await;
    let client = leaver.client();
    proxy.go_down();
    spool_two(&client).await;
    let unavailable = r#"regent_problems{kind="database_unavailable",severity="critical"}"#;
    eventually(3 * PATIENCE, async || client.metric(unavailable).await == 1.0).await;
    leaver.terminate();
    assert!(leaver.log().contains("messages=2"), "{}", leaver.log());

    let problem = reported(&broker).await;
    let mut scraped = BrokerProcess::on_with(&broker.db.url, &[("REGENT_STATS_INTERVAL_MS", "200")]).await;
    let warning = r#"regent_problems{kind="spool_stranded",severity="warning"}"#;
    eventually(3 * PATIENCE, async || scraped.client().metric(warning).await == 1.0).await;
    scraped.terminate();
    assert!(problem["severity"] == "warning" && problem["found"].as_str().unwrap().contains("may hold"), "{problem}");
    let dismiss = problem["command"].as_str().unwrap().strip_prefix("regent ").unwrap();
    let confirmed = format!("{dismiss} --yes");
    script(&broker, &[(2, dismiss, "--yes"), (0, &confirmed, "Dismissed"), (1, &confirmed, "not found")]).await;
    eventually(3 * PATIENCE, async || stranded(&broker).await.is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_shares_the_directory_ends_the_problem() {
    let shared = tempfile::TempDir::new().unwrap();
    let broker =
        TestBroker::tuned(Road::Fused, |config| config.spool.file_buffer_dir = Some(shared.path().into())).await;
    let variables = [("REGENT_SERVER_ID", "leaver"), ("REGENT_FILE_BUFFER_DIR", shared.path().to_str().unwrap())];
    let mut leaver = BrokerProcess::on_with(&broker.db.url, &variables).await;
    set_maintenance(&leaver.client(), true).await;
    spool_two(&leaver.client()).await;
    leaver.kill();
    reported(&broker).await;
    set_maintenance(&broker, false).await;
    arrives(&broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_to_an_ordered_queue_waits_unless_it_allows_the_spool() {
    let broker = TestBroker::start().await;
    set_maintenance(&broker, true).await;
    script(&broker, &[(0, "push q 1 --spool-ordered", "1 buffered")]).await;
    let mut waiting = command(&broker, &["push", "q", "2", "3"]).spawn().unwrap();
    let mut notes = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let note = notes.next_line().await.unwrap().unwrap();
    assert!(note.contains("push maintenance") && note.contains("Retrying"), "{note}");
    set_maintenance(&broker, false).await;
    assert_eq!(printed(&waiting.wait_with_output().await.unwrap(), 0, &["push"]), "2 stored\n");
    assert_eq!(broker.db.last_offset("q", "Default").await, Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_items_that_were_not_spooled_are_sent_again_with_their_ids() {
    let (sender, mut bodies) = tokio::sync::mpsc::unbounded_channel::<Value>();
    let respond = move |body: String| {
        let body: Value = serde_json::from_str(&body).unwrap();
        let (queued, refused) = (json!({"status": "queued"}), json!({"status": "failed", "code": "not_spooled"}));
        let results = if body["items"][1].is_null() { json!([queued]) } else { json!([refused, queued]) };
        sender.send(body).unwrap();
        std::future::ready(results.to_string())
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let broker = Client::new(listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    script(&broker, &[(0, r#"push q {"key":"a"} {"key":"b"} --partition-field key"#, "2 stored")]).await;
    let (first, second) = (bodies.try_recv().unwrap(), bodies.try_recv().unwrap());
    assert!(first["items"][0]["transactionId"].is_string(), "{first}");
    assert_eq!(second, json!({"spoolOrdered": false, "items": [first["items"][0]]}));
}
