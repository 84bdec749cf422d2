//! Pushes and acks from SQL keep their meaning when a broker processes them late.

use reqwest::Method;
use serde_json::json;
use sqlx::{Executor, PgConnection};

use super::{ack, ack_one, application, stored};
use crate::harness::crossings::STALLING_TRIGGER;
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

/// Stops the broker's background processing of staged rows until the returned connection is dropped.
async fn stall(broker: &TestBroker) -> PgConnection {
    let db = &broker.db;
    let mut holder = application(db).await;
    db.execute(STALLING_TRIGGER).await;
    holder.execute("SELECT pg_advisory_lock(7002)").await.unwrap();
    // The trigger stops the broker at the next ack.
    stored(broker, "stalling", "p", &["m"]).await;
    let popped = broker.pop(&Pop::partition("stalling", "p").group("stalling").all()).await;
    assert_eq!(ack(&mut holder, &popped.lease_id).await, Ok(1));
    eventually(PATIENCE, async || db.lock_waits("%queen.staged_acks%").await > 0).await;
    holder
}

fn next() -> Pop {
    Pop::partition("q", "p").group("g").all().batch(1).lease(600)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_delay_of_an_ack_does_not_return_after_a_seek() {
    let broker = TestBroker::start().await;
    let (db, pop) = (&broker.db, Pop::queue("q").group("g").all().wait_ms(20_000));
    stored(&broker, "q", "p", &["a"]).await;
    let popped = broker.pop(&pop).await;
    let holder = stall(&broker).await;
    let postpone = sqlx::query("SELECT queen.ack($1, 'a', 'retry', delay_ms => 3600000)");
    postpone.bind(&popped.messages[0].lease_id).execute(&db.pool).await.unwrap();
    broker.post_json("/api/v1/consumer-groups/g/queues/q/partitions/p/seek", &json!({ "offset": 0 })).await.expect(200);
    broker.ack("g", broker.pop(&pop).await.items("completed")).await;
    drop(holder);
    eventually(PATIENCE, async || db.row_counts().await["staged_acks"] == 0).await;
    stored(&broker, "q", "p", &["b"]).await;
    assert_eq!(broker.pop(&pop).await.ids(), ["b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_from_sql_and_http_are_replayed_in_their_order() {
    let broker = TestBroker::start().await;
    let ids = ["a", "b", "c", "d", "e", "f", "g"];
    stored(&broker, "q", "p", &ids).await;
    let (_holder, mut app) = (stall(&broker).await, application(&broker.db).await);
    for id in ids {
        let popped = broker.pop(&next()).await;
        if id == "d" {
            broker.ack("g", popped.items("dlq")).await;
            let listed = broker.get("/api/v1/dlq?queue=q").await.expect(200).json();
            assert_eq!(listed["messages"].as_array().unwrap().len(), 4);
        } else {
            assert_eq!(ack_one(&mut app, &popped, 0, "dlq").await, Ok(true));
        }
    }
    broker.post_json("/api/v1/dlq/replay", &json!({ "queue": "q", "onlyFailedGroup": false })).await.expect(202);
    eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(13)).await;
    let all = broker.pop(&Pop::partition("q", "p").group("reader").all().batch(20)).await;
    let payloads: Vec<_> = all.messages.iter().map(|message| &message.data).collect();
    assert_ne!(payloads[0], payloads[1]);
    assert_eq!(payloads[..7], payloads[7..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_does_not_outlive_its_queue() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a"]).await;
    let (holder, mut app) = (stall(&broker).await, application(&broker.db).await);
    assert_eq!(ack_one(&mut app, &broker.pop(&next()).await, 0, "dlq").await, Ok(true));
    broker.delete_queue("q").await;
    drop(holder);
    eventually(PATIENCE, async || broker.db.row_counts().await["staged_letters"] == 0).await;
    assert_eq!(broker.db.row_counts().await["dead_letters"], 0);
}

/// The trigger makes each page slow, so that a few pages are a backlog.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_push_does_not_hold_up_another_queue() {
    let broker = TestBroker::start().await;
    let db = &broker.db;
    db.execute(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.16); RETURN NULL; END $$;
         CREATE TRIGGER slow AFTER DELETE ON queen.staged_messages EXECUTE FUNCTION slow()",
    )
    .await;
    db.execute(
        "SELECT queen.push_many('import', NULL, array_agg('1'::text)) FROM generate_series(1, 5000); SELECT queen.push('q', 'p', '1')",
    )
    .await;
    eventually(PATIENCE, async || db.row_counts().await["staged_messages"] == 0).await;
    let sizes = sqlx::query_scalar::<_, i32>("SELECT message_count::int FROM queen.log_segments ORDER BY created_at");
    let sizes = sizes.fetch_all(&db.pool).await.unwrap();
    assert_eq!(sizes.iter().sum::<i32>(), 5001);
    assert!(sizes.iter().take_while(|size| **size > 1).sum::<i32>() <= 2000, "{sizes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_include_staged_messages_and_dead_letters() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a", "b"]).await;
    let (_holder, mut app) = (stall(&broker).await, application(&broker.db).await);
    assert_eq!(ack_one(&mut app, &broker.pop(&next()).await, 0, "dlq").await, Ok(true));
    broker.db.execute("SELECT queen.push('q', 'p', '1'), queen.push('q', 'new', '1')").await;
    let depth = broker.get("/api/v1/resources/queues/q/depth?group=g").await.expect(200).json();
    assert!(depth["pending"] == 3 && depth["partitionsPending"] == 2, "{depth}");
    let queue = broker.get("/api/v1/resources/queues/q").await.expect(200).json();
    assert!(queue["totals"]["pending"] == 3 && queue["totals"]["deadLetter"] == 1, "{queue}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_timer_quota_counts_staged_timers() {
    let broker = TestBroker::start().await;
    broker.db.execute("ALTER TABLE queen.timers ADD CONSTRAINT refused CHECK (queue <> 'held')").await;
    broker.db.execute("SELECT queen.push('held', 'p', '1'::jsonb, 'm', jsonb_build_object('delayMs', 3600000))").await;
    let quota = Some(json!({ "maxTimers": 1 }).to_string().into());
    broker.try_send(Method::PUT, "/api/v1/system/kv-timers/quotas/default", quota).await.unwrap().expect(200);
    let timer =
        json!([{ "op": "schedule", "queue": "q", "timerKey": "t", "txn": "t", "payload": "MQ==", "delayMs": 1000 }]);
    broker.post_json("/api/v1/timers", &timer).await.expect(403);
}
