//! `queen.push` and `queen.push_many`.

use std::time::{Duration, Instant};

use futures_util::future::join;
use serde_json::json;
use sqlx::Connection;

use super::{application, code, push, stored};
use crate::harness::{BrokerProcess, Database, PATIENCE, Pop, Server, TestBroker, eventually};

fn all(queue: &str) -> Pop {
    Pop::queue(queue).group("g").all().partitions(0).batch(1000)
}

/// I10: a message exists exactly if the application's rows do. Who waits gets it after the COMMIT.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_commits_with_the_rows_of_its_transaction() {
    let broker = TestBroker::start().await;
    let mut app = application(&broker.db).await;
    let waiting = all("orders").wait_ms(10_000);
    let (popped, ()) = join(broker.pop(&waiting), async {
        eventually(PATIENCE, async || broker.parked() == 1).await;
        let mut tx = app.begin().await.unwrap();
        push(&mut *tx, "orders", "p", "rolled back").await;
        tx.rollback().await.unwrap();
        let mut tx = app.begin().await.unwrap();
        push(&mut *tx, "orders", "p", "a").await;
        let mut inner = tx.begin().await.unwrap();
        push(&mut *inner, "orders", "p", "rolled back, too").await;
        inner.rollback().await.unwrap();
        push(&mut *tx, "orders", "p", "b").await;
        assert_eq!(broker.parked(), 1, "nobody hears of what is not committed");
        tx.commit().await.unwrap();
    })
    .await;
    assert_eq!(popped.ids(), ["a", "b"]);
    assert_eq!(popped.messages[0].data, json!({ "id": "a" }));
    eventually(PATIENCE, async || broker.db.row_counts().await["staged_messages"] == 0).await;
}

/// Every way to call it, with what is left out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payloads_come_as_text_json_jsonb_and_in_arrays() {
    let broker = TestBroker::start().await;
    for call in [
        "SELECT queen.push('q', NULL, '{\"b\":1,  \"a\": 2.00}')",
        "SELECT queen.push('q', '', '[1]'::json, 'k')",
        "SELECT queen.push('q', 'Default', jsonb_build_object('n', 3), transaction_id => '')",
        "SELECT queen.push(queue => 'q', partition => 'Default', payload => to_json(4))",
        "SELECT queen.push_many('q', NULL, ARRAY['5', '6'])",
        "SELECT queen.push_many('q', ARRAY['Default', 'other'], ARRAY['7', '8'], ARRAY['k', NULL])",
        "SELECT queen.push_many('q', array_agg('Default'::text ORDER BY n), array_agg(to_json(n)::text ORDER BY n)) \
           FROM generate_series(9, 11) n",
        "SELECT queen.push_many('q', '{}', '{}')",
    ] {
        broker.db.execute(call).await;
    }
    let mut texts = Vec::new();
    eventually(PATIENCE, async || {
        let reply = broker.pop_reply(&Pop::queue("q").auto_ack().partitions(0)).await;
        let data = reply.text.split("\"data\":").skip(1).map(|rest| rest.split(",\"producerSub\"").next().unwrap());
        texts.extend(data.map(str::to_owned));
        texts.len() == 10
    })
    .await;
    // The key of the seventh is that of the second.
    texts.sort_by_key(|text| text.parse::<i32>().unwrap_or(0));
    assert_eq!(texts, ["{\"b\":1,  \"a\": 2.00}", "[1]", "{\"n\": 3}", "4", "5", "6", "8", "9", "10", "11"]);
}

/// What cannot be stored is refused before the COMMIT, with the application's transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_no_broker_could_store_is_refused_at_once() {
    let broker = TestBroker::start().await;
    broker.configure("secret", json!({ "encryptionEnabled": true })).await;
    let mut app = application(&broker.db).await;
    let long = format!("SELECT queen.push('q', '{}', '1')", "x".repeat(1025));
    for (call, state) in [
        ("SELECT queen.push('secret', 'p', '1')", "0A000"),
        ("SELECT queen.push_many('secret', NULL, ARRAY['1'])", "0A000"),
        ("SELECT queen.push('q', 'p', '{')", "22P02"),
        ("SELECT queen.push('q', 'p', NULL::text)", "23502"),
        ("SELECT queen.push(NULL, 'p', '1')", "23502"),
        ("SELECT queen.push('', 'p', '1')", "23514"),
        (long.as_str(), "23514"),
        ("SELECT queen.push('q', 'p', '1', options => '{\"delay\": 1}')", "22023"),
        ("SELECT queen.push_many('q', ARRAY['p'], ARRAY['1', '2'])", "2202E"),
    ] {
        let refused = sqlx::query(sqlx::AssertSqlSafe(call.to_owned())).execute(&mut app).await;
        assert_eq!(refused.map_err(code).map(drop), Err(state.to_owned()), "{call}");
    }
    assert_eq!(broker.db.row_counts().await["staged_messages"], 0);
}

/// I9: keys mean the same on both ways.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_stored_once_however_it_was_pushed() {
    let broker = TestBroker::start().await;
    let mut app = application(&broker.db).await;
    stored(&broker, "q", "p", &["a"]).await;
    for id in ["a", "b", "b", "c"] {
        push(&mut app, "q", "p", id).await;
    }
    eventually(PATIENCE, async || broker.db.row_counts().await["staged_messages"] == 0).await;
    let item = |id: &str| json!({ "queue": "q", "partition": "p", "transactionId": id, "payload": 1 });
    let told = broker.push(json!([item("b"), item("d")])).await;
    assert_eq!([&*told[0].status, &*told[1].status], ["duplicate", "queued"]);
    assert_eq!(broker.pop(&all("q")).await.ids(), ["a", "b", "c", "d"]);
}

/// The application's transaction holds no lock that anybody else needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_transaction_holds_up_nobody() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["before"]).await;
    let (mut idle, mut other) = (application(&broker.db).await, application(&broker.db).await);
    let mut tx = idle.begin().await.unwrap();
    push(&mut *tx, "q", "p", "late").await;
    let begun = Instant::now();
    push(&mut other, "q", "p", "beside").await;
    eventually(PATIENCE, async || broker.db.log_bounds("q", "p").await.is_some_and(|(.., last)| last == 1)).await;
    stored(&broker, "q", "p", &["http"]).await;
    let popped = broker.pop(&all("q")).await;
    assert_eq!(popped.ids(), ["before", "beside", "http"]);
    assert!(broker.ack("g", popped.items("completed")).await.iter().all(|result| result.success));
    // The server would end a lock by time no sooner.
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    tx.commit().await.unwrap();
    assert_eq!(broker.pop(&all("q").wait_ms(10_000)).await.ids(), ["late"]);
}

/// A queue that encrypts since: nothing is stored in plain text, and nothing is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_stored_now_waits_in_order_and_holds_up_no_other_partition() {
    let broker = TestBroker::start().await;
    let mut app = application(&broker.db).await;
    let mut tx = app.begin().await.unwrap();
    push(&mut *tx, "q", "p", "a").await;
    push(&mut *tx, "free", "p", "x").await;
    broker.configure("q", json!({ "encryptionEnabled": true })).await;
    tx.commit().await.unwrap();
    assert_eq!(broker.pop(&all("free").wait_ms(10_000)).await.ids(), ["x"]);
    assert_eq!(broker.db.row_counts().await["staged_messages"], 1);
    broker
        .configure_reply(&json!({ "queue": "q", "mode": "merge", "options": { "encryptionEnabled": false } }))
        .await
        .expect(200);
    push(&mut app, "q", "p", "b").await;
    let mut ids = Vec::new();
    eventually(PATIENCE, async || {
        ids.extend(broker.pop(&Pop::queue("q").auto_ack()).await.messages.into_iter().map(|m| m.transaction_id));
        ids.len() == 2
    })
    .await;
    assert_eq!(ids, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_can_be_prepared_beside_a_quiet_broker() {
    let server = tokio::task::block_in_place(|| Server::configured("max_prepared_transactions = 2\n"));
    let db = Database::of(&server, "app").await;
    let process = BrokerProcess::on(&db.url).await;
    // The broker starts to poll shortly after its boot. It also polls briefly for other reasons, so one success is not enough.
    let mut prepared_in_a_row = 0;
    let prepare = "BEGIN; SELECT queen.push('q', 'p', '1'); PREPARE TRANSACTION 'order'";
    eventually(3 * PATIENCE, async || {
        if prepared_in_a_row > 0 {
            db.execute("ROLLBACK PREPARED 'order'").await;
        }
        let is_prepared = sqlx::raw_sql(prepare).execute(&db.pool).await.is_ok();
        prepared_in_a_row = if is_prepared { prepared_in_a_row + 1 } else { 0 };
        prepared_in_a_row == 20
    })
    .await;
    db.execute("COMMIT PREPARED 'order'").await;
    assert_eq!(process.client().pop(&all("q").wait_ms(20_000)).await.messages.len(), 1);
}
