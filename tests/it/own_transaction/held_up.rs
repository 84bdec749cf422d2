//! What is staged is carried on, whatever else is stuck.

use serde_json::json;
use sqlx::{Connection, Executor};

use super::{ack_one, application, push, stored};
use crate::harness::{BrokerProcess, Cut, Database, PATIENCE, Pop, Road, TestBroker, eventually, eventually_some};

/// Also when nothing is pushed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_are_carried_on_while_the_broker_that_is_awake_hangs() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a"]).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().lease(600)).await;
    let (mut hanging, mut app) = (application(&broker.db).await, application(&broker.db).await);
    hanging.execute("SELECT pg_advisory_lock(125779851964020)").await.unwrap();
    // A broker that has just released the lock looks once more. Wait until it has done so, or has failed to take the lock.
    let sql = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND state = 'idle' \
               AND query LIKE ANY (ARRAY['(SELECT ''message %', '%queen.poll_staged(%']))";
    eventually(PATIENCE, async || sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap()).await;
    assert_eq!(ack_one(&mut app, &popped, 0, "dlq").await, Ok(true));
    eventually(PATIENCE, async || broker.db.dead_letters().await.len() == 1).await;
    assert_eq!(broker.db.row_counts().await["staged_acks"], 0);
}

/// A large payload is fetched by a statement of its own, which shows how far the broker reads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backlog_of_a_partition_that_is_held_up_is_not_fetched() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    let mut app = application(&broker.db).await;
    let mut tx = app.begin().await.unwrap();
    tx.execute("SELECT queen.push('q', 'p', n::text) FROM generate_series(1, 1000) n").await.unwrap();
    tx.execute("SELECT queen.push('q', 'p', to_json(repeat('a', 1100000)))").await.unwrap();
    push(&mut *tx, "free", "p", "x").await;
    broker.configure("q", json!({ "encryptionEnabled": true })).await;
    proxy.arm(Cut::Before, b"SELECT payload FROM queen.staged_messages");
    tx.commit().await.unwrap();
    eventually(PATIENCE, async || broker.db.last_offset("free", "p").await == Some(0)).await;
    assert!(proxy.is_armed());
    broker
        .configure_reply(&json!({ "queue": "q", "mode": "merge", "options": { "encryptionEnabled": false } }))
        .await
        .expect(200);
    eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(1000)).await;
    assert!(!proxy.is_armed(), "the proxy recognizes the fetch");
}

/// And it is filed as soon as it can be.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_that_cannot_be_filed_holds_up_no_push() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a"]).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().lease(600)).await;
    broker.db.execute("ALTER TABLE queen.dead_letters ADD CONSTRAINT refused CHECK (false)").await;
    let mut app = application(&broker.db).await;
    assert_eq!(ack_one(&mut app, &popped, 0, "dlq").await, Ok(true));
    push(&mut app, "free", "p", "x").await;
    eventually(PATIENCE, async || broker.db.last_offset("free", "p").await == Some(0)).await;
    broker.db.execute("ALTER TABLE queen.dead_letters DROP CONSTRAINT refused").await;
    eventually(PATIENCE, async || broker.db.dead_letters().await.len() == 1).await;
}

/// The lock makes the application believe that a broker is polling, so it sends no notification.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_broker_does_not_poll_and_still_finds_unannounced_messages() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    let passes_and_polls = async || {
        let text = client.get("/metrics/prometheus").await.text;
        let value = |series: &str| text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse::<u64>().ok());
        let passes = value(r#"regent_loop_passes_total{loop="staged",result="done"}"#)?;
        let polls = value(r#"regent_db_statement_seconds_count{statement="looking for staged messages"}"#);
        Some((passes, polls.unwrap_or(0)))
    };
    let after =
        async |passes| eventually_some(PATIENCE, async || passes_and_polls().await.filter(|now| now.0 > passes)).await;
    // The broker does poll before its first survey, and while one is overdue.
    eventually(3 * PATIENCE, async || {
        let (passes, polls) = after(1).await;
        after(passes + 1).await.1 == polls
    })
    .await;

    let mut other = db.pool.begin().await.unwrap();
    other.execute("SELECT pg_advisory_xact_lock(125779851964020)").await.unwrap();
    db.execute("SELECT queen.push('q', 'p', '1', transaction_id => 'm')").await;
    other.rollback().await.unwrap();
    assert_eq!(client.pop(&Pop::queue("q").group("g").all().wait_ms(20_000)).await.ids(), ["m"]);
}

/// While the lock is held, the broker leaves the message in the staging table for at least a second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_to_the_end_skips_messages_that_are_still_staged() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a"]).await;
    let mut hanging = application(&broker.db).await;
    hanging.execute("SELECT pg_advisory_lock(125779851964020)").await.unwrap();
    push(&broker.db.pool, "q", "p", "staged").await;
    broker.post_json("/api/v1/consumer-groups/g/queues/q/seek", &json!({ "toEnd": true })).await.expect(200);
    eventually(PATIENCE, async || broker.db.last_offset("q", "p").await == Some(1)).await;
    stored(&broker, "q", "p", &["later"]).await;
    assert_eq!(broker.pop(&Pop::queue("q").group("g").all().wait_ms(20_000)).await.ids(), ["later"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_group_skips_messages_that_are_still_staged() {
    let broker = TestBroker::start().await;
    slow_down_storing(&broker.db, 0.1).await;
    // The wait is short, so a busy machine may need several attempts.
    eventually(PATIENCE, async || {
        let queue = uuid::Uuid::now_v7().to_string();
        stored(&broker, &queue, "p", &["a"]).await;
        push(&broker.db.pool, &queue, "p", "staged").await;
        let pop = Pop::queue(&queue).group("g").set("subscriptionMode", "new");
        let first = broker.pop(&pop).await;
        push(&broker.db.pool, &queue, "p", "later").await;
        first.is_empty() && broker.pop(&pop.wait_ms(20_000)).await.ids() == ["later"]
    })
    .await;
}

/// The backlog takes at least 20 seconds, and keeps moving.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_backlog_fails_neither_a_first_pop_nor_a_seek() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a"]).await;
    slow_down_storing(&broker.db, 1.0).await;
    let backlog = "INSERT INTO queen.staged_messages (tenant, queue, partition, payload) \
        SELECT tenant, name, 'p', '1' FROM queen.queues, generate_series(1, 20000)";
    broker.db.execute(backlog).await;
    let (pop, to_end) = (Pop::queue("q").group("g").set("subscriptionMode", "new"), json!({ "toEnd": true }));
    let (_, seek) =
        tokio::join!(broker.pop(&pop), broker.post_json("/api/v1/consumer-groups/h/queues/q/seek", &to_end));
    seek.expect(200);
}

/// Storing is slow, as on a database with slow commits, so that new rows are waiting after each poll on any machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_send_no_notification_while_they_keep_coming_and_none_is_forgotten_afterwards() {
    let broker = TestBroker::start().await;
    let (db, mut app) = (&broker.db, application(&broker.db).await);
    slow_down_storing(db, 0.1).await;
    let sql = "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' \
        AND (classid::bigint << 32) + objid::bigint = 125779851964020 \
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))";
    let is_polling = async || sqlx::query_scalar::<_, bool>(sql).fetch_one(&db.pool).await.unwrap();
    let mut polling_in_a_row = 0;
    eventually(3 * PATIENCE, async || {
        db.execute("SELECT queen.push('busy', 'p', '1')").await;
        polling_in_a_row = if is_polling().await { polling_in_a_row + 1 } else { 0 };
        polling_in_a_row == 20
    })
    .await;
    let mut open = app.begin().await.unwrap();
    push(&mut *open, "q", "p", "silent").await;
    eventually(PATIENCE, async || !is_polling().await).await;
    open.commit().await.unwrap();
    assert_eq!(broker.pop(&Pop::queue("q").group("g").all().wait_ms(20_000)).await.ids(), ["silent"]);
}

async fn slow_down_storing(db: &Database, seconds: f64) {
    let trigger = format!(
        "CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep({seconds}); RETURN NULL; END $$;
         CREATE TRIGGER slow BEFORE DELETE ON queen.staged_messages EXECUTE FUNCTION public.slow()"
    );
    db.pool.execute(sqlx::AssertSqlSafe(trigger)).await.unwrap();
}
