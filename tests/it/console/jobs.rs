//! Jobs on dead letters, and the history of one message.

use serde_json::{Value, json};

use super::{give_up, page};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, Road, TestBroker, eventually, eventually_some};

/// Files a job; answers its path.
pub(super) async fn begin(client: &Client, action: &str, choice: Value) -> String {
    let job = client.post_json(&format!("/api/v1/dlq/{action}"), &choice).await.expect(202).json();
    format!("/api/v1/dlq/jobs/{}", job["id"].as_str().unwrap())
}

/// Its total and what is done, once it has ended.
pub(super) async fn ended(client: &Client, job: &str) -> Value {
    let job =
        eventually_some(6 * PATIENCE, async || Some(client.get(job).await.json()).filter(|job| job["state"] == "done"))
            .await;
    json!([job["total"], job["done"]])
}

/// 600 more dead letters like the one that there is, their numbers as payloads; every tenth is a timeout.
async fn multiply(db: &Database) {
    db.execute(
        "INSERT INTO queen.dead_letters (id, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, message_id,
           transaction_id, payload, reason, retry_count, message_created_at, failed_at, is_encrypted)
         SELECT gen_random_uuid(), queue_id, partition_id, n, group_name, queue_name, partition_name, message_id, n, n::text::bytea,
           CASE n % 10 WHEN 0 THEN 'timeout ' || n ELSE 'no card' END, 0, now(), now() - (1000 - n) * interval '1 s', false
         FROM queen.dead_letters, generate_series(1, 600) n",
    )
    .await;
}

/// Keeps a job in the middle of its second step.
async fn hold(db: &Database) -> sqlx::Transaction<'static, sqlx::Postgres> {
    let mut tx = db.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.dead_letters WHERE log_offset = 400 FOR UPDATE").execute(&mut *tx).await.unwrap();
    tx
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_outlives_a_kill_and_moves_each_letter_once_in_order() {
    let db = Database::fresh().await;
    let mut broker = BrokerProcess::on(&db.url).await;
    give_up(&broker.client(), "q", "p", "g", &[("a", "other")]).await;
    multiply(&db).await;
    let held = hold(&db).await;
    let job = begin(&broker.client(), "replay", json!({"text": "TIMEOUT", "toQueue": "again"})).await;
    eventually(3 * PATIENCE, async || db.last_offset("again", "p").await == Some(38)).await;
    broker.kill();
    held.rollback().await.unwrap();
    db.execute("UPDATE queen.letter_jobs SET due_at = now()").await;
    // Filed after the job.
    db.execute("UPDATE queen.dead_letters SET failed_at = now(), reason = 'timeout' WHERE reason = 'other'").await;
    broker.restart().await;
    assert_eq!(ended(&broker.client(), &job).await, json!([60, 60]));
    let popped = broker.client().pop(&Pop::queue("again").all().batch(100)).await;
    let payloads: Vec<Value> = popped.messages.into_iter().map(|message| message.data).collect();
    assert_eq!(payloads, (10..=600).step_by(10).collect::<Vec<i32>>());
    assert_eq!(db.dead_letters().await.len(), 541);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_includes_dead_letters_from_a_clock_that_was_ahead() {
    let db = Database::fresh().await;
    let broker = BrokerProcess::on(&db.url).await;
    let client = broker.client();
    give_up(&client, "q", "p", "g", &[("a", "other")]).await;
    multiply(&db).await;
    db.execute("UPDATE queen.dead_letters SET failed_at = failed_at + interval '8 hours' WHERE log_offset > 100").await;

    let job = begin(&client, "replay", json!({"text": "timeout", "toQueue": "again"})).await;
    assert_eq!(ended(&client, &job).await, json!([60, 60]));
    let popped = client.pop(&Pop::queue("again").all().batch(100)).await;
    let payloads: Vec<Value> = popped.messages.into_iter().map(|message| message.data).collect();
    assert_eq!(payloads, (10..=600).step_by(10).collect::<Vec<i32>>());

    for (minutes, matches) in [(-5, 90), (60, 1)] {
        let before = chrono::Utc::now() + chrono::TimeDelta::minutes(minutes);
        let job = begin(&client, "delete", json!({"queue": "q", "before": before.to_rfc3339()})).await;
        assert_eq!(ended(&client, &job).await, json!([matches, matches]), "the filter excludes later times");
    }
    let job = begin(&client, "delete", json!({"queue": "q"})).await;
    assert_eq!(ended(&client, &job).await, json!([450, 450]));
    assert!(db.dead_letters().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_takes_what_was_chosen_and_is_stopped_by_its_tenant_only() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.authentication.tenancy_header = true).await;
    let stranger = broker.with(&[("x-queen-tenant", "6a1f7c52-5d0c-4a53-8f0e-0c7c0f6f1a01")]);
    give_up(&broker, "q", "p", "g", &[("a", "other")]).await;
    let id = broker.get("/api/v1/dlq").await.json()["messages"][0]["id"].clone();
    multiply(&broker.db).await;
    for (body, word) in [
        ("{}", "every dead letter"),
        (r#"{"qeue":"q"}"#, "qeue"),
        (r#"{"queue":"q","ids":[]}"#, "ids"),
        (r#"{"queue":"q","causes":[]}"#, "causes"),
        (json!({"causes": vec!["a"; 1_001]}).to_string().as_str(), "at most 1000"),
        (json!({"causes": ["a".repeat(65)]}).to_string().as_str(), "keys"),
    ] {
        broker.post("/api/v1/dlq/delete", body.to_owned()).await.expect_refusal(&[word]);
    }
    for (client, choice, gone) in [
        (&stranger, json!({"ids": [id]}), 0),
        (&stranger, json!({"queue": "q"}), 0),
        (&**broker, json!({"ids": [id]}), 1),
    ] {
        assert_eq!(ended(client, &begin(client, "delete", choice).await).await, json!([gone, gone]));
    }
    let held = hold(&broker.db).await;
    let job = begin(&broker, "delete", json!({"queue": "q"})).await;
    eventually(3 * PATIENCE, async || broker.db.lock_waits("%DELETE FROM queen.dead_letters%").await > 0).await;
    stranger.post(&format!("{job}/cancel"), "").await.expect(404);
    assert_eq!(broker.get(&job).await.json()["state"], "running");
    broker.post(&format!("{job}/cancel"), "").await.expect(200);
    held.rollback().await.unwrap();
    // Jobs take turns: by the end of this one the other would have had its next step.
    ended(&broker, &begin(&broker, "delete", json!({"text": "nothing"})).await).await;
    let job = broker.get(&job).await.json();
    assert_eq!(
        json!([job["state"], job["done"], broker.db.dead_letters().await.len()]),
        json!(["cancelled", 500, 100])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_that_asks_for_it_remembers_every_delivery_and_ack() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    broker.post("/api/v1/resources/queues/q/history", r#"{"seconds":600}"#).await.expect(200);
    let pop = Pop::queue("q").group("g").all();
    let first = broker.pop(&pop).await.messages.remove(0);
    broker.ack_one("g", first.failed("<b>no card")).await;
    give_up(&broker, "forgetful", "p", "g", &[("m", "x")]).await;
    let mut ack = broker.pop(&pop).await.messages[0].item("completed");
    broker.ack_one("g", first.item("completed")).await;
    (ack["type"], ack["consumerGroup"]) = (json!("ack"), json!("g"));
    broker.post_json("/api/v1/transaction", &json!({"operations": [ack]})).await.expect(200);

    let path = format!("/api/v1/messages/{}/m/history", first.partition_id);
    let all = async || broker.get(&path).await.json()["events"].as_array().cloned().filter(|events| events.len() >= 6);
    let events = eventually_some(PATIENCE, all).await;
    let kinds: Vec<&Value> = events.iter().map(|event| &event["event"]).collect();
    assert_eq!(kinds, ["pushed", "delivered", "failed", "delivered", "refused", "completed"]);
    assert_eq!(events[2]["leaseId"], first.lease_id);
    assert_eq!(broker.db.row_counts().await["message_events"], 5, "none of the other queue");
    let shown = page(&broker, &format!("message?partition={}&id=m", first.partition_id)).await.text;
    assert!(shown.contains("<b>Failed</b>: <code>&lt;b&gt;no card"), "{shown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_passes_over_no_letter_for_a_failure_that_passes() {
    let db = Database::fresh().await;
    let broker = BrokerProcess::on(&db.url).await;
    give_up(&broker.client(), "q", "p", "g", &[("a", "x"), ("b", "x")]).await;
    db.execute(
        "CREATE SEQUENCE tries;
         CREATE FUNCTION once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF nextval('public.tries') = 1 THEN RAISE read_only_sql_transaction; END IF; RETURN NEW; END $$;
         CREATE TRIGGER once BEFORE INSERT ON queen.log_segments FOR EACH ROW EXECUTE FUNCTION once()",
    )
    .await;
    let job = begin(&broker.client(), "replay", json!({"queue": "q"})).await;
    assert_eq!(ended(&broker.client(), &job).await, json!([2, 2]));
    assert!(db.dead_letters().await.is_empty());
}
