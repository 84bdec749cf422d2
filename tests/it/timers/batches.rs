//! Many due timers are handled in batches, whatever they share and whether or not they fail.

use serde_json::{Value, json};

use super::{call, peek, schedule};
use crate::harness::{Broker, BrokerProcess, Database, PATIENCE, Pop, Road, TestBroker, eventually};

const MAKE_DUE: &str = "UPDATE queen.timers SET fire_at = now()";

async fn count(db: &Database, query: &'static str) -> i64 {
    sqlx::query_scalar(query).fetch_one(&db.pool).await.unwrap()
}

async fn all_fired(db: &Database) {
    eventually(PATIENCE, async || count(db, "SELECT count(*) FROM queen.timers").await == 0).await;
}

fn timers(count: usize) -> Vec<Value> {
    (0..count).map(|nth| schedule(&format!("k{nth:03}"), 600_000)).collect()
}

/// Timers that are due a millisecond apart, in the order of their keys.
fn timers_in_order(count: i64) -> Vec<Value> {
    (0..count).map(|nth| schedule(&format!("k{nth:03}"), 600_000 + nth)).collect()
}

async fn assert_fired_in_order(broker: &TestBroker, numbers: impl Iterator<Item = usize>) {
    let expected: Vec<String> = numbers.map(|nth| format!("txn k{nth:03}")).collect();
    let last = Some(expected.len() as i64 - 1);
    eventually(PATIENCE, async || broker.db.last_offset("q", "Default").await == last).await;
    assert_eq!(broker.pop(&Pop::queue("q").all().batch(100).wait_ms(20_000)).await.ids(), expected);
}

/// A look-up would find every earlier copy for every new one. The broker is a process, so that its metrics are its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_that_share_a_txn_fire_without_looking_for_duplicates() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on_with(&db.url, &[]).await;
    let client = process.client();
    let mut shared = timers(100);
    shared.iter_mut().for_each(|timer| timer["txn"] = json!("reminder"));
    for _ in 0..3 {
        call(&client, &shared).await;
        db.execute(MAKE_DUE).await;
        all_fired(&db).await;
    }
    assert_eq!(db.last_offset("q", "Default").await, Some(299));
    assert_eq!(client.metric("regent_dedup_candidates_total").await, 0.0);
    let pushed = client.push(json!([{ "queue": "q", "transactionId": "reminder", "payload": 1 }])).await;
    assert_eq!(pushed[0].status, "duplicate");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_timers_are_postponed_and_dead_lettered_together() {
    // The test makes the timers due again, long before their backoff ends.
    let broker = TestBroker::tuned(Road::Fused, |config| config.state.timers.backoff_min_ms = 60_000).await;
    let mut failing = timers(60);
    failing.iter_mut().enumerate().for_each(|(nth, timer)| timer["partition"] = json!(format!("p{}", nth % 7)));
    call(&broker, &failing).await;
    // The payloads cannot be decompressed.
    broker.db.execute("UPDATE queen.timers SET is_zstd = true").await;
    let db = &broker.db;
    db.execute("UPDATE queen.timers SET attempts = 3, fire_at = now()").await;
    eventually(PATIENCE, async || count(db, "SELECT count(*) FROM queen.timers WHERE attempts = 4").await == 60).await;
    assert!(count(db, "SELECT count(DISTINCT xmin::text) FROM queen.timers").await < 5, "one transaction per pass");
    db.execute(MAKE_DUE).await;
    all_fired(db).await;
    let in_their_partitions = "SELECT count(*) FROM queen.dead_letters d \
                               JOIN queen.log_partitions p ON p.id = d.partition_id AND p.name = d.partition_name";
    assert_eq!(count(db, in_their_partitions).await, 60);
    assert!(
        count(db, "SELECT count(DISTINCT xmin::text) FROM queen.dead_letters").await < 5,
        "one transaction per pass"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_timer_that_the_database_refuses_does_not_make_the_others_fire_one_by_one() {
    let broker = TestBroker::start().await;
    call(&broker, &timers_in_order(64)).await;
    let db = &broker.db;
    db.execute("CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'refused'; END $$").await;
    db.execute("CREATE TRIGGER refuse BEFORE DELETE ON queen.timers FOR EACH ROW WHEN (OLD.key = 'k020') EXECUTE FUNCTION refuse()")
        .await;
    db.execute(MAKE_DUE).await;
    eventually(PATIENCE, async || peek(&broker, "k020").await["attempts"].as_i64() >= Some(1)).await;
    assert_fired_in_order(&broker, (0..64).filter(|nth| *nth != 20)).await;
    assert!(count(db, "SELECT count(*) FROM queen.log_segments").await < 16, "about one for each halving");
}

/// The test's transaction stands for another broker that has taken the first timer, and then loses the race to create the
/// partition.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_timers_do_not_overtake_one_that_another_broker_fails_to_fire() {
    let broker = TestBroker::start().await;
    call(&broker, &timers_in_order(4)).await;
    let db = broker.stop_keeping_the_database().await;
    db.execute(MAKE_DUE).await;
    let mut holder = db.pool.begin().await.unwrap();
    sqlx::query("DELETE FROM queen.timers WHERE key = 'k000'").execute(&mut *holder).await.unwrap();
    let broker = Broker::start(&db.url, Road::Fused).await;
    eventually(PATIENCE, async || {
        db.lock_waits("%queen.timers%").await > 0 || db.last_offset("q", "Default").await.is_some()
    })
    .await;
    holder.rollback().await.unwrap();
    eventually(PATIENCE, async || db.last_offset("q", "Default").await == Some(3)).await;
    let popped = broker.pop(&Pop::queue("q").all().batch(9).wait_ms(20_000)).await;
    assert_eq!(popped.ids(), ["txn k000", "txn k001", "txn k002", "txn k003"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_times_are_caught_up_many_at_a_time_and_in_order() {
    let broker = TestBroker::start().await;
    let missing = |key, seconds: i64| {
        let mut timer = schedule(key, 1_000_000 - 150 * seconds * 1000);
        timer["repeat"] = json!({ "everySeconds": seconds, "missed": "all" });
        timer
    };
    call(&broker, &[missing("a", 3600), missing("b", 5000)]).await;
    eventually(PATIENCE, async || broker.db.last_offset("q", "Default").await == Some(299)).await;
    assert!(count(&broker.db, "SELECT count(*) FROM queen.log_segments").await < 20);
    let messages = broker.pop(&Pop::queue("q").all().batch(400).wait_ms(20_000)).await.messages;
    assert_eq!(messages.len(), 300);
    for key in ["txn a@", "txn b@"] {
        let times: Vec<&str> = messages.iter().filter_map(|message| message.transaction_id.strip_prefix(key)).collect();
        assert!(times.len() == 150 && times.is_sorted_by(|a, b| a < b), "{times:?}");
    }
}
