//! Pops that may take many partitions, as Regent's own workers send them: what they cost, and whom they serve first.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::harness::{Pop, Popped, TestBroker, numbered};

fn wide(slots: i64) -> Pop {
    Pop::queue("q").group("g").all().batch(slots).partitions(slots).set("details", true)
}

async fn push(broker: &TestBroker, partitions: &[String], messages: usize) {
    let item = |partition| json!({ "queue": "q", "partition": partition, "payload": 1 });
    let items: Vec<Value> = partitions.iter().flat_map(|partition| vec![item(partition); messages]).collect();
    assert!(broker.push(json!(items)).await.iter().all(|result| result.status == "queued"));
}

async fn complete(broker: &TestBroker, popped: &Popped) {
    assert!(broker.ack("g", popped.items("completed")).await.iter().all(|result| result.success));
}

/// Starts a broker on which the group has a cursor in each of these partitions, and has finished its messages.
async fn with_cursors(partitions: &[String], options: Value) -> TestBroker {
    let broker = TestBroker::start().await;
    broker.configure("q", options).await;
    push(&broker, partitions, 1).await;
    let popped = broker.pop(&wide(1000)).await;
    assert_eq!(popped.messages.len(), partitions.len());
    complete(&broker, &popped).await;
    broker
}

/// The number of partitions in the lease's row of `queen.leases`, and whether a transaction that leased one wrote it.
async fn listed(broker: &TestBroker, popped: &Popped) -> Option<(i32, bool)> {
    let sql = "SELECT cardinality(partition_ids), EXISTS (SELECT FROM queen.log_consumers c WHERE c.xmin = l.xmin) \
        FROM queen.leases l WHERE id = $1::uuid";
    sqlx::query_as(sql).bind(&popped.lease_id).fetch_optional(&broker.db.pool).await.unwrap()
}

async fn ack_from_sql(broker: &TestBroker, popped: &Popped) -> i64 {
    sqlx::query_scalar("SELECT queen.ack($1::text)").bind(&popped.lease_id).fetch_one(&broker.db.pool).await.unwrap()
}

async fn guarded_leases(broker: &TestBroker) -> i64 {
    let sql = "SELECT count(*) FROM queen.log_consumers c WHERE worker_id IS NOT NULL \
        AND (SELECT count(*) FROM queen.log_consumers WHERE lease_acquired_at = c.lease_acquired_at) > 1";
    sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap()
}

fn partitions_of(popped: &Popped) -> BTreeSet<String> {
    popped.messages.iter().map(|message| message.partition.clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_ready_partition_gets_a_lease_without_a_list() {
    let partitions = numbered("p", 0..3);
    let broker = with_cursors(&partitions, json!({})).await;
    push(&broker, &partitions[..1], 2).await;
    let popped = broker.pop(&wide(10)).await;
    assert_eq!(listed(&broker, &popped).await, None);
    assert_eq!(broker.extend(&popped.lease_id, 600).await["renewed"], 1);
    assert_eq!(ack_from_sql(&broker, &popped).await, 2);
}

/// Only the guarded claim gives all of its cursors the same `lease_acquired_at`, the start of its statement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guarded_claim_leases_and_lists_several_partitions_also_with_max_deliveries() {
    for options in [json!({}), json!({ "maxDeliveries": 3 })] {
        let partitions = numbered("p", 0..5);
        let broker = with_cursors(&partitions, options).await;
        push(&broker, &partitions, 3).await;
        let popped = broker.pop(&wide(10)).await;
        assert_eq!((popped.messages.len(), guarded_leases(&broker).await), (10, 4));
        assert_eq!(listed(&broker, &popped).await, Some((4, true)));
        assert_eq!(ack_from_sql(&broker, &popped).await, 10);
    }
}

/// In an outage, nearly every pop follows a nack with a delay. Only a postponed message needs the general claim, which excuses
/// its attempt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guarded_claim_redelivers_failures_after_their_delay() {
    for (status, guarded, excused) in [("failed", 3, None), ("retry", 0, Some(1))] {
        let partitions = numbered("p", 0..3);
        let broker = with_cursors(&partitions, json!({})).await;
        push(&broker, &partitions, 1).await;
        let mut nacks = broker.pop(&wide(10)).await.items(status);
        nacks.iter_mut().for_each(|nack| nack["delayMs"] = json!(3_600_000));
        assert!(broker.ack("g", nacks).await.iter().all(|result| result.success));
        let broker = broker.restart().await;
        assert!(broker.pop(&wide(10)).await.is_empty());

        broker.db.execute("UPDATE queen.log_consumers SET not_before = now()").await;
        let broker = broker.restart().await;
        assert_eq!((broker.pop(&wide(10)).await.messages.len(), guarded_leases(&broker).await), (3, guarded));
        let sql = "SELECT DISTINCT attempts, batch_retry_count, excused_attempts, not_before IS NULL FROM queen.log_consumers";
        let cursors: Vec<(i32, i32, Option<i32>, bool)> = sqlx::query_as(sql).fetch_all(&broker.db.pool).await.unwrap();
        assert_eq!(cursors, [(2, i32::from(status == "failed"), excused, true)]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_claims_and_redeliveries_list_their_partitions_across_statements() {
    let broker = with_cursors(&numbered("p", 0..30), json!({})).await;
    push(&broker, &numbered("p", 0..100), 1).await;
    let first = broker.pop(&wide(100)).await;
    assert_eq!(listed(&broker, &first).await, Some((100, true)));
    broker.db.expire_leases().await;
    let broker = broker.restart().await;
    let again = broker.pop(&Pop::queue("q").group("g").batch(100).partitions(100)).await;
    assert_eq!(listed(&broker, &again).await, Some((100, true)));
    assert_eq!(ack_from_sql(&broker, &again).await, 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_delivers_nothing_leaves_the_list() {
    let broker = TestBroker::start().await;
    push(&broker, &numbered("p", 0..3), 1).await;
    let broker = broker.restart().await;
    // The claim sees the same as if retention deleted the message just after it.
    broker
        .db
        .execute("DELETE FROM queen.log_segments WHERE partition_id = (SELECT max(id) FROM queen.log_partitions)")
        .await;
    let popped = broker.pop(&wide(10)).await;
    assert_eq!(popped.messages.len(), 2);
    assert_eq!(ack_from_sql(&broker, &popped).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_partitions_take_their_turn_beside_busy_ones() {
    // The second queue needs the general claim for every pop.
    for options in [json!({}), json!({ "windowBuffer": 1 })] {
        let (busy, quiet) = (numbered("busy", 0..3), numbered("quiet", 0..40));
        let broker = with_cursors(&busy, json!({})).await;
        broker.configure("q", options).await;
        push(&broker, &busy, 500).await;
        push(&broker, &quiet, 1).await;
        broker.db.age(10).await;
        let mut served = BTreeSet::new();
        // Each busy partition fills one pop, and the quiet ones fill two.
        for _ in 0..5 {
            let popped = broker.pop(&wide(20)).await;
            complete(&broker, &popped).await;
            served.extend(partitions_of(&popped));
        }
        assert_eq!(served.len(), busy.len() + quiet.len(), "{served:?}");
    }
}

/// A locked cursor that used up the pop's limits would cost a statement of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_partitions_take_nothing_from_the_pop() {
    let locked = numbered("locked", 0..500);
    let broker = with_cursors(&locked, json!({})).await;
    push(&broker, &locked, 2).await;
    let mut lock = broker.db.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.log_consumers FOR UPDATE").execute(&mut *lock).await.unwrap();
    push(&broker, &numbered("free", 0..1), 2).await;
    let statements = async || broker.metric(r#"regent_db_statement_seconds_count{statement="claiming"}"#).await;
    let before = statements().await;
    assert_eq!(partitions_of(&broker.pop(&wide(2)).await), BTreeSet::from(["free0".to_owned()]));
    assert!(statements().await - before < 250.0);
}
