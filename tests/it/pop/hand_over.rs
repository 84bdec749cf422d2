//! A push leases its messages to a parked pop in the statement that stores them.

use serde_json::json;
use tokio::task::JoinHandle;

use crate::faults::hanging_commits::{hold_commits, prepare_to_hold_commits};
use crate::harness::{
    Broker, Client, Cut, Database, GUARDED_PUSH, PATIENCE, Pop, Popped, Proxy, Road, TestBroker, eventually,
};

/// Its lease outlasts the test, so a lease that nobody gives back shows as a missing message.
fn pop() -> Pop {
    Pop::queue("q").group("g").all().lease(3600)
}

fn long_poll(pop: Pop) -> Pop {
    pop.wait_ms(PATIENCE.as_millis() as i64)
}

/// Gives the partition a cursor for group `g`, and makes its end known to the broker.
async fn prepare(broker: &Client) {
    broker.push_ids("q", "p", ["before"]).await;
    let popped = broker.pop(&long_poll(pop())).await;
    assert!(broker.ack("g", popped.items("completed")).await[0].success);
}

async fn park(broker: &Broker, pop: Pop) -> JoinHandle<Popped> {
    let (client, parked) = ((**broker).clone(), broker.parked());
    let popping = tokio::spawn(async move { client.pop(&pop).await });
    broker.wait_until_idle_with(parked + 1).await;
    popping
}

fn push(broker: &Client, id: &'static str) -> JoinHandle<()> {
    let client = broker.clone();
    let body = json!({"items": [{"queue": "q", "partition": "p", "transactionId": id, "payload": 1}]});
    tokio::spawn(async move { drop(client.post_json("/api/v1/push", &body).await) })
}

/// Cursors that were last written by a transaction that has stored messages.
async fn cursors_written_by_a_push(db: &Database) -> i64 {
    let sql =
        "SELECT count(*) FROM queen.log_consumers c WHERE c.xmin::text IN (SELECT xmin::text FROM queen.log_segments)";
    sqlx::query_scalar(sql).fetch_one(&db.pool).await.unwrap()
}

fn deliveries(popped: &Popped) -> Vec<(&str, i64)> {
    popped.messages.iter().map(|message| (message.transaction_id.as_str(), message.delivery_attempt)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_transaction_stores_and_leases_unless_guarded_writes_are_off() {
    for is_guarded in [true, false] {
        let db = Database::migrated().await;
        let broker = Broker::tuned(&db.url, |config| config.push.guarded_writes = is_guarded).await;
        prepare(&broker).await;
        let waiting = park(&broker, long_poll(pop().batch(2))).await;
        broker.push_ids("q", "p", ["a", "b", "c"]).await;
        let popped = waiting.await.unwrap();
        assert_eq!((popped.partition.as_str(), deliveries(&popped)), ("p", vec![("a", 1), ("b", 1)]));
        assert_eq!(cursors_written_by_a_push(&db).await, i64::from(is_guarded));
        assert!(broker.pop(&pop()).await.is_empty(), "the partition is leased");

        assert!(broker.ack("g", popped.items("completed")).await.iter().all(|result| result.success));
        assert_eq!(broker.pop(&pop()).await.ids(), ["c"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_groups_get_the_message_too_and_an_expired_lease_delivers_it_again() {
    let db = Database::migrated().await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    prepare(&broker).await;
    let other = Pop::queue("q").group("h").all();
    broker.ack("h", broker.pop(&other).await.items("completed")).await;
    let waiting = [park(&broker, long_poll(pop().lease(2))).await, park(&broker, long_poll(other.lease(2))).await];
    broker.push_ids("q", "p", ["m"]).await;
    for waiting in waiting {
        assert_eq!(deliveries(&waiting.await.unwrap()), [("m", 1)]);
    }
    for group in ["g", "h"] {
        assert_eq!(deliveries(&broker.pop(&long_poll(Pop::queue("q").group(group))).await), [("m", 2)]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn options_that_change_while_the_pop_waits_are_obeyed() {
    let db = Database::migrated().await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    prepare(&broker).await;
    let waiting = park(&broker, pop().wait_ms(2_000)).await;
    broker.configure("q", json!({ "delayedProcessing": 3600 })).await;
    broker.push_ids("q", "p", ["delayed"]).await;
    assert!(waiting.await.unwrap().is_empty());
    assert_eq!((db.live_leases().await, cursors_written_by_a_push(&db).await), (0, 0));
}

/// The changes are made in the database, so the broker believes that the group has completed everything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cursor_decides_whether_the_push_may_lease() {
    for (change, expected) in [
        ("UPDATE queen.log_consumers SET committed = -1", vec!["before", "m"]),
        (
            "UPDATE queen.log_consumers SET worker_id = gen_random_uuid(), batch_end = 0, lease_expires_at = now() + interval '1 hour'",
            vec![],
        ),
        ("UPDATE queen.log_consumers SET not_before = now() + interval '1 hour'", vec![]),
    ] {
        let db = Database::migrated().await;
        let broker = Broker::start(&db.url, Road::Fused).await;
        prepare(&broker).await;
        let waiting = park(&broker, if expected.is_empty() { pop().wait_ms(1_500) } else { long_poll(pop()) }).await;
        db.execute(change).await;
        assert_eq!(broker.push_ids("q", "p", ["m"]).await[0].status, "queued");
        assert_eq!(waiting.await.unwrap().ids(), expected, "{change}");
    }
}

/// These columns outlast the ack of the message that they describe, and must not be applied to the next one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_counts_of_an_earlier_message_are_cleared_by_the_next_lease() {
    let db = Database::migrated().await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    prepare(&broker).await;
    let counts = "SELECT num_nonnulls(excused_attempts, expired_ends) FROM queen.log_consumers";
    for (id, change) in [
        ("a", "UPDATE queen.log_consumers SET excused_attempts = 20"),
        ("b", "UPDATE queen.log_consumers SET expired_ends = ARRAY[committed]"),
    ] {
        let waiting = park(&broker, long_poll(pop())).await;
        db.execute(change).await;
        broker.push_ids("q", "p", [id]).await;
        let popped = waiting.await.unwrap();
        assert_eq!(deliveries(&popped), [(id, 1)]);
        assert_eq!(sqlx::query_scalar::<_, i32>(counts).fetch_one(&db.pool).await.unwrap(), 0, "{change}");
        assert!(broker.ack("g", popped.items("completed")).await[0].success);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_cursor_does_not_hold_up_the_push() {
    let db = Database::migrated().await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    prepare(&broker).await;
    let waiting = park(&broker, long_poll(pop())).await;
    let mut holder = db.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.log_consumers FOR UPDATE").execute(&mut *holder).await.unwrap();
    assert_eq!(broker.push_ids("q", "p", ["m"]).await[0].status, "queued");
    holder.rollback().await.unwrap();
    assert_eq!(deliveries(&waiting.await.unwrap()), [("m", 1)]);
}

/// The trigger simulates a lock that is taken after the statement has found the cursor unlocked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_is_repeated_without_the_lease_if_it_waits_for_the_cursor() {
    let db = Database::migrated().await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    prepare(&broker).await;
    let waiting = park(&broker, long_poll(pop())).await;
    db.execute(
        "CREATE SEQUENCE public.waits;
         CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           PERFORM nextval('public.waits'), pg_advisory_xact_lock_shared(7); RETURN NEW; END $$;
         CREATE TRIGGER wait BEFORE UPDATE ON queen.log_consumers FOR EACH ROW
           WHEN (current_query() LIKE 'WITH guarded %') EXECUTE FUNCTION wait()",
    )
    .await;
    let mut holder = db.pool.begin().await.unwrap();
    sqlx::query("SELECT pg_advisory_xact_lock(7)").execute(&mut *holder).await.unwrap();
    assert_eq!(broker.push_ids("q", "p", ["m"]).await[0].status, "queued");
    assert_eq!(deliveries(&waiting.await.unwrap()), [("m", 1)]);
    let sql = "SELECT is_called, (SELECT count(*) FROM queen.log_segments) FROM public.waits";
    assert_eq!(sqlx::query_as::<_, (bool, i64)>(sql).fetch_one(&db.pool).await.unwrap(), (true, 2));
    holder.rollback().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_that_waits_for_a_lock_does_not_keep_the_pop_from_other_partitions() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    broker.db.synchronize(&[&broker, &other]).await;
    prepare(&broker).await;
    let waiting = park(&broker, long_poll(pop())).await;
    let mut holder = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.log_partitions FOR UPDATE").execute(&mut *holder).await.unwrap();
    let pushing = push(&broker, "slow");
    eventually(PATIENCE, async || broker.db.lock_waits("WITH guarded %").await == 1).await;
    other.push_ids("q", "elsewhere", ["fast"]).await;
    assert_eq!(waiting.await.unwrap().ids(), ["fast"]);

    // The statement takes its lease although the pop has left.
    holder.rollback().await.unwrap();
    pushing.await.unwrap();
    assert_eq!(deliveries(&broker.pop(&long_poll(pop())).await), [("slow", 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_whose_response_was_lost_is_given_back() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::start(&proxy.url, Road::Fused).await;
    prepare(&broker).await;
    let waiting = park(&broker, long_poll(pop())).await;
    proxy.arm(Cut::After, GUARDED_PUSH);
    broker.push_ids("q", "p", ["m"]).await;
    assert!(!proxy.is_armed());
    assert_eq!(deliveries(&waiting.await.unwrap()), [("m", 1)]);
}

/// The statement timeout is over long before the commit ends, so only the watch for hanging commits can give the lease back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lease_of_a_commit_that_hung_is_given_back() {
    let db = Database::migrated().await;
    prepare_to_hold_commits(&db).await;
    let proxy = Proxy::to(&db).await;
    let broker = Broker::tuned(&proxy.url, |config| config.postgres.statement_timeout_ms = 1_000).await;
    broker.wait_until_booted().await;
    prepare(&broker).await;
    let waiting = park(&broker, pop().wait_ms(30_000)).await;
    let holder = hold_commits(&db).await.unwrap();
    let pushing = push(&broker, "late");
    let has_hung = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() \
         AND query LIKE 'WITH guarded %' AND wait_event = 'advisory' AND query_start < now() - $1 * interval '1 second')";
    let hangs_for = async |seconds: f64| sqlx::query_scalar(has_hung).bind(seconds).fetch_one(&db.pool).await.unwrap();
    eventually(PATIENCE, async || hangs_for(0.0).await).await;
    proxy.go_down();
    pushing.await.unwrap();
    proxy.come_back();
    eventually(PATIENCE, async || hangs_for(5.0).await).await;
    holder.rollback().await.unwrap();
    assert_eq!(deliveries(&waiting.await.unwrap()), [("late", 1)]);
}
