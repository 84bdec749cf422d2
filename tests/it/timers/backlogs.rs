//! A backlog of timers, or of their changes from SQL, delays neither other queues nor timers that are due earlier.

use serde_json::json;
use sqlx::{AssertSqlSafe, Executor};

use super::{call, peek, schedule};
use crate::harness::{Database, PATIENCE, Pop, Road, TestBroker, eventually};

async fn run(db: &Database, sql: String) {
    db.pool.execute(AssertSqlSafe(sql)).await.unwrap();
}

/// Inserts overdue timers. Their number `n` is their key and their position, and `queue` is an SQL expression.
fn overdue(queue: &str, count: u32, minutes: u32) -> String {
    format!(
        "INSERT INTO queen.timers (tenant, queue, key, partition, fire_at, deliver_at, created_at, updated_at, message_id, is_zstd,
           is_encrypted, txn, payload)
         SELECT queen.default_tenant(), {queue}, n, 'Default', at, at, at, at, queen.timer_message_id(at, at), false, false, n, '1'
         FROM generate_series(1, {count}) n, LATERAL (SELECT now() - interval '{minutes} min' + n * interval '1 ms' AS at) t;"
    )
}

fn delayed(queue: &str, count: u32, delay_ms: u32) -> String {
    format!(
        r#"SELECT queen.push_many('{queue}', NULL, array_agg('1'::text), NULL, '{{"delayMs": {delay_ms}}}')
           FROM generate_series(1, {count});"#
    )
}

/// Commits `sql`, and returns the number of rows in `table` at the moment when a timer of the queue `q` fires.
async fn backlog_when_q_fires(db: &Database, table: &str, sql: String) -> i64 {
    let record = format!(
        "CREATE TABLE public.seen (backlog bigint);
         CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS
           $$ BEGIN INSERT INTO public.seen SELECT count(*) FROM queen.{table}; RETURN NULL; END $$;
         CREATE TRIGGER see AFTER DELETE ON queen.timers FOR EACH ROW WHEN (OLD.queue = 'q') EXECUTE FUNCTION see()"
    );
    run(db, record).await;
    run(db, sql).await;
    eventually(PATIENCE, async || db.last_offset("q", "Default").await.is_some()).await;
    sqlx::query_scalar("SELECT max(backlog) FROM public.seen").fetch_one(&db.pool).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_take_turns_and_keep_their_order() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.state.timers.fire_batch = 20).await;
    let timers = overdue("'campaign' || (n - 1) / 100", 500, 10) + &overdue("'q'", 1, 1);
    assert!(backlog_when_q_fires(&broker.db, "timers", timers).await > 400);
    eventually(PATIENCE, async || broker.db.row_counts().await["timers"] == 0).await;
    let popped = broker.pop(&Pop::queue("campaign0").all().batch(200).wait_ms(20_000)).await;
    assert_eq!(popped.ids(), (1..=100).map(|n| n.to_string()).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_near_delay_overtakes_far_ones_and_the_backlog_of_another_queue() {
    let broker = TestBroker::start().await;
    let pushes = delayed("q", 2000, 3_600_000) + &delayed("other", 2000, 0) + &delayed("q", 1, 0);
    assert!(backlog_when_q_fires(&broker.db, "staged_timers", pushes).await > 2500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_timers_that_are_due_hold_up_no_others() {
    let broker = TestBroker::start().await;
    let sql = overdue("'carts'", 600, 10)
        + &overdue("'q'", 1, 1)
        + &delayed("far", 2000, 3_600_000)
        + "SELECT queen.cancel_timer('carts', n::text) FROM generate_series(1, 600) n";
    assert!(backlog_when_q_fires(&broker.db, "staged_timers", sql).await > 1000);
    assert_eq!(broker.db.last_offset("carts", "Default").await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_queue_deletion_include_all_staged_changes() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.state.timers.sweeper = false).await;
    let cancel = "SELECT queen.cancel_timer(queue, key) FROM queen.timers WHERE key <> '99';";
    run(&broker.db, overdue("'q'", 600, 1) + &overdue("'a'", 1, 1) + cancel + &delayed("q", 700, 60_000)).await;
    run(&broker.db, delayed("only-staged", 1, 60_000)).await;
    let get = async |target: &str| broker.get(target).await.expect(200).json();
    assert_eq!(get("/api/v1/timers/q?mode=count&prefix=push-").await["count"], 700);
    let listed = get("/api/v1/timers/q?limit=1000").await["rows"].take();
    assert_eq!((listed.as_array().unwrap().len(), &listed[0]["timerKey"]), (701, &json!("99")));
    eventually(PATIENCE, async || broker.get("/console/timers").await.expect(200).text.contains("only-staged")).await;
    for (queue, is_deleted) in [("q", true), ("q", false), ("only-staged", true), ("a", false)] {
        assert_eq!(broker.delete_queue(queue).await["deleted"], is_deleted, "{queue}");
    }
    let counts = broker.db.row_counts().await;
    assert_eq!((counts["timers"], counts["staged_timers"]), (0, 0));
}

/// One of the two disappears after the broker has read both, as if another broker had fired it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timer_is_not_mistaken_for_a_copy_with_the_same_message_id() {
    let broker = TestBroker::start().await;
    let (db, mut copy) = (&broker.db, schedule("k", 600_000));
    copy["queue"] = json!("copy");
    call(&broker, &[schedule("k", 600_000), copy]).await;
    let mut other = db.pool.begin().await.unwrap();
    other.execute("SELECT FROM queen.timers WHERE queue = 'q' FOR KEY SHARE").await.unwrap();
    db.execute("UPDATE queen.timers SET fire_at = now(), message_id = (SELECT gen_random_uuid())").await;
    eventually(PATIENCE, async || db.lock_waits("WITH free AS %queen.timers%").await == 1).await;
    other.execute("DELETE FROM queen.timers WHERE queue = 'q'").await.unwrap();
    other.commit().await.unwrap();
    eventually(PATIENCE, async || db.last_offset("copy", "Default").await == Some(0)).await;
    assert!(db.last_offset("q", "Default").await < Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_runs_that_are_too_late_are_skipped() {
    let broker = TestBroker::start().await;
    for (missed, hours_late, messages) in [("none", 1, 1), ("all", 12_000, 10_000)] {
        let mut timer = schedule(missed, -hours_late * 3_600_000 - 1000);
        (timer["partition"], timer["repeat"]) = (json!(missed), json!({ "everySeconds": 3600, "missed": missed }));
        call(&broker, &[timer]).await;
        eventually(PATIENCE, async || {
            let timer = peek(&broker, missed).await;
            timer["deliverAt"].as_str() > timer["createdAt"].as_str()
        })
        .await;
        assert_eq!(broker.db.last_offset("q", missed).await, Some(messages - 1), "{missed}");
    }
}
