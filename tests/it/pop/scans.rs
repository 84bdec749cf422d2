//! The scan for a group's unread messages in a queue with many partitions.

use std::collections::BTreeSet;

use serde_json::json;

use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, Server, TestBroker, eventually};

const PARTITIONS: f64 = 6_000.0;
const CHECKED: &str = "regent_ready_partitions_walked_total";

/// Adds partitions that the group has consumed. They come first in name order.
const FILL: &str = "WITH p AS (INSERT INTO queen.log_partitions (queue_id, name, last_offset) \
      SELECT id, 'p' || n, 0 FROM queen.queues, generate_series(1, 6000) n RETURNING id) \
    INSERT INTO queen.log_consumers (partition_id, group_id, committed) SELECT p.id, g.id, 0 FROM p, queen.consumer_groups g";

fn pop() -> Pop {
    Pop::queue("q").group("g").all()
}

async fn drain(client: &Client) -> Vec<String> {
    let mut ids = BTreeSet::new();
    loop {
        let popped = client.pop(&pop().auto_ack().partitions(100).batch(100)).await;
        if popped.is_empty() {
            return ids.into_iter().collect();
        }
        ids.extend(popped.ids().into_iter().map(str::to_owned));
    }
}

/// Has a server of its own, because the open transactions of other tests would hold back the marks.
struct Wide {
    broker: BrokerProcess,
    db: Database,
    _server: Server,
}

impl Wide {
    async fn empty() -> Wide {
        let server = tokio::task::spawn_blocking(|| Server::configured("autovacuum = off\n")).await.unwrap();
        let db = Database::of(&server, "wide").await;
        Wide { broker: BrokerProcess::on(&db.url).await, db, _server: server }
    }

    async fn consumed() -> Wide {
        let mut wide = Wide::empty().await;
        wide.broker.client().push_ids("q", "z", ["old"]).await;
        assert_eq!(drain(&wide.broker.client()).await, ["old"]);
        wide.db.execute(FILL).await;
        assert!(wide.restart_and_find(&[]).await > PARTITIONS);
        wide
    }

    async fn mark_version(&self) -> Option<String> {
        sqlx::query_scalar("SELECT xmin::text FROM queen.scan_marks").fetch_optional(&self.db.pool).await.unwrap()
    }

    /// Asserts what pops without `wait` find after a restart, and returns the number of partitions checked.
    async fn restart_and_find(&mut self, expected: &[&str]) -> f64 {
        self.broker.terminate();
        let before = self.mark_version().await;
        self.broker.restart().await;
        assert_eq!(drain(&self.broker.client()).await, expected);
        let checked = self.broker.client().metric(CHECKED).await;
        eventually(PATIENCE, async || self.mark_version().await != before).await;
        checked
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_checks_only_the_partitions_that_were_written_or_had_a_backlog() {
    let mut wide = Wide::consumed().await;
    wide.broker.client().push_ids("q", "y", ["leased"]).await;
    assert_eq!(wide.broker.client().pop(&pop().lease(3_600)).await.ids(), ["leased"]);
    wide.broker.client().push_ids("q", "z", ["new"]).await;
    assert!(wide.restart_and_find(&["new"]).await < PARTITIONS / 2.0);
    wide.db.expire_leases().await;
    assert!(wide.restart_and_find(&["leased"]).await < PARTITIONS / 2.0);
    wide.broker.client().delete_queue("q").await;
    eventually(PATIENCE, async || wide.mark_version().await.is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_that_was_in_flight_during_the_mark_is_found() {
    let mut wide = Wide::consumed().await;
    let mut push = wide.db.pool.begin().await.unwrap();
    let copy = "WITH p AS (UPDATE queen.log_partitions SET last_offset = 1 WHERE name = 'z') \
        INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames) \
        SELECT partition_id, 1, created_at, 1, payload_bytes, frames FROM queen.log_segments";
    sqlx::query(copy).execute(&mut *push).await.unwrap();
    wide.restart_and_find(&[]).await;
    push.commit().await.unwrap();
    assert!(wide.restart_and_find(&["old"]).await < PARTITIONS / 2.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_can_bring_old_messages_back_cancels_the_mark() {
    let mut wide = Wide::consumed().await;
    let seek = "/api/v1/consumer-groups/g/queues/q/partitions/z/seek";
    wide.broker.client().post_json(seek, &json!({ "timestamp": "2000-01-01T00:00:00Z" })).await.expect(200);
    assert!(wide.restart_and_find(&["old"]).await > PARTITIONS);
    for change in [
        // A seek in all partitions.
        "UPDATE queen.consumer_groups SET seeks = seeks + 1",
        // A move, a step of the clock, and a restored dump.
        "DO $$ BEGIN UPDATE queen.consumer_groups SET fenced = true; UPDATE queen.consumer_groups SET fenced = false; END $$",
        "UPDATE queen.clock SET back_from = now() - interval '1 hour', back_to = now() - interval '2 hours', seen_at = now()",
        "UPDATE queen.meta SET one = true",
    ] {
        wide.db.execute(change).await;
        assert!(wide.restart_and_find(&[]).await > PARTITIONS, "{change}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_transaction_of_a_seek_changes_the_basis_of_its_group() {
    let wide = Wide::consumed().await;
    let seek = "/api/v1/consumer-groups/g/queues/q/seek";
    wide.broker.client().post_json(seek, &json!({ "toEnd": true })).await.expect(200);
    // The group's row is newer than the lock that the fifth of seven transactions took.
    let sql = "SELECT (SELECT age(xmin) FROM queen.consumer_groups) < (SELECT age(xmax) FROM queen.log_partitions WHERE name = 'p5')";
    assert!(sqlx::query_scalar::<_, bool>(sql).fetch_one(&wide.db.pool).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_gets_a_mark_when_it_has_consumed_a_queue_that_grew_wide() {
    let mut wide = Wide::empty().await;
    let client = wide.broker.client();
    assert!(client.pop(&pop()).await.is_empty());
    client
        .push((0..1_500).map(|n| json!({ "queue": "q", "partition": format!("p{n}"), "payload": n })).collect())
        .await;
    assert_eq!(drain(&client).await.len(), 1_500);
    eventually(PATIENCE, async || wide.mark_version().await.is_some()).await;
    // A starting broker may scan twice, so the number of checked partitions says little about so small a queue.
    let last_full_scan = || sqlx::query_scalar::<_, String>("SELECT full_scan_at::text FROM queen.scan_marks");
    let before = last_full_scan().fetch_one(&wide.db.pool).await.unwrap();
    wide.restart_and_find(&[]).await;
    assert_eq!(last_full_scan().fetch_one(&wide.db.pool).await.unwrap(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_polls_time_out_and_get_new_messages_while_the_first_scan_hangs() {
    for (mut options, pop) in [
        (json!({}), pop()),
        (json!({}), pop().auto_ack()),
        (json!({}), Pop::discover().set("namespace", "n").group("g").all()),
        (json!({ "ordered": false }), pop()),
        (json!({ "maxConcurrency": 5 }), pop()),
        (json!({ "minPopWaitTime": 10 }), pop().batch(5)),
    ] {
        let broker = TestBroker::start().await;
        options["namespace"] = json!("n");
        broker.configure("q", options.clone()).await;
        let fill = "INSERT INTO queen.log_partitions (queue_id, name) \
            SELECT id, 'p' || n FROM queen.queues, generate_series(1, 1000) n";
        broker.db.execute(fill).await;
        broker.push_ids("q", "y", ["stored"]).await;
        // The first page would find the message through these.
        broker.db.execute("DELETE FROM queen.log_age_lists").await;
        let mut lock = broker.db.pool.begin().await.unwrap();
        sqlx::query("LOCK queen.scan_marks").execute(&mut *lock).await.unwrap();
        let pop = pop.wait_ms(200);
        assert!(broker.pop(&pop).await.is_empty(), "{options}");
        broker.push_ids("q", "z", ["new"]).await;
        assert_eq!(broker.pop(&pop).await.ids(), ["new"], "{options}");
        let (popped, ()) = tokio::join!(async { broker.pop(&self::pop().wait_ms(20_000)).await }, async {
            eventually(PATIENCE, async || broker.parked() == 1).await;
            lock.rollback().await.unwrap();
        });
        assert_eq!(popped.ids(), ["stored"], "{options}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catch_up_serves_the_oldest_unread_messages_first() {
    let mut wide = Wide::empty().await;
    let item = |partition: String, id: String| json!({ "queue": "q", "partition": partition, "transactionId": id, "payload": 1 });
    let push = async |client: Client, prefix: &str, count: usize, age: &str| {
        client.push((0..count).map(|n| item(format!("{prefix}{n}"), format!("{age}-{n}"))).collect()).await;
    };
    push(wide.broker.client(), "a", 1_100, "consumed").await;
    assert_eq!(drain(&wide.broker.client()).await.len(), 1_100);
    // The partitions with the oldest unread messages have the last names, and the newest messages too.
    for (prefix, count, age) in [("z", 50, "oldest"), ("m", 50, "older"), ("a", 1_100, "new"), ("z", 50, "newest")] {
        wide.db.age(600).await;
        wide.db.execute("UPDATE queen.log_partitions SET last_write_at = last_write_at - interval '10 minutes'").await;
        push(wide.broker.client(), prefix, count, age).await;
    }
    wide.broker.terminate();
    wide.db.execute("DELETE FROM queen.scan_marks").await;
    wide.broker.restart().await;
    let client = wide.broker.client();
    // This pop starts the scan, and the mark shows its end.
    let first = client.pop(&pop().batch(1)).await;
    eventually(PATIENCE, async || wide.mark_version().await.is_some()).await;
    let mut ids: Vec<String> = first.ids().into_iter().map(str::to_owned).collect();
    for _ in 0..100 {
        ids.push(client.pop(&pop().batch(1)).await.ids()[0].to_owned());
    }
    let count = |ids: &[String], age: &str| ids.iter().filter(|id| id.starts_with(age)).count();
    assert_eq!((count(&ids[..51], "oldest-"), count(&ids, "older-")), (50, 50), "{ids:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_pop_of_a_wide_queue_gets_the_message_that_expires_next() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "z", ["old", "next"]).await;
    broker.db.age(600).await;
    broker
        .push((0..1_100).map(|n| json!({ "queue": "q", "partition": format!("p{n}"), "payload": n })).collect())
        .await;
    assert_eq!(broker.pop(&pop().batch(1)).await.ids(), ["old"]);
}
