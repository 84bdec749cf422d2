//! No write to an ordered queue overtakes a message that `queen.push` has committed to its partition.

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::push;
use crate::harness::{Client, Database, PATIENCE, Pop, Road, TestBroker, eventually, numbered};

/// Keeps all messages from `queen.push` staged, until the function `refuse` is dropped.
async fn keep_staged(db: &Database) {
    let refuse = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE lock_not_available; END';
        CREATE TRIGGER refuse BEFORE DELETE ON queen.staged_messages FOR EACH ROW EXECUTE FUNCTION refuse()";
    db.execute(refuse).await;
}

fn paid(partition: &str) -> Value {
    json!([{"queue": "q", "partition": partition, "transactionId": "paid", "payload": 1}])
}

fn transaction(partition: &str) -> Value {
    json!({"operations": [{"type": "push", "items": paid(partition)}]})
}

async fn assert_paid_follows_created(client: &Client, db: &Database, partition: &str, earlier: i64) {
    eventually(3 * PATIENCE, async || db.last_offset("q", partition).await == Some(earlier + 1)).await;
    let popped = client.pop(&Pop::partition("q", partition).group("g").all().batch(9).wait_ms(30_000)).await;
    assert!(popped.ids().ends_with(&["created", "paid"]), "{partition}: {:?}", popped.ids());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_and_transactions_wait_for_the_staged_messages() {
    let broker = TestBroker::start().await;
    for nth in 0..20 {
        let partition = format!("p{nth}");
        push(&broker.db.pool, "q", &partition, "created").await;
        if nth % 2 == 0 {
            assert_eq!(broker.push(paid(&partition)).await[0].status, "queued");
        } else {
            broker.post_json("/api/v1/transaction", &transaction(&partition)).await.expect(200);
        }
        assert_paid_follows_created(&broker, &broker.db, &partition, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_write_stays_behind_messages_that_remain_staged() {
    let broker = TestBroker::on(Road::Fused).await;
    let (db, other) = (&broker.db, broker.another().await);
    // Partitions that both brokers write get the shared append.
    let writers: [&Client; 4] = [&other, &broker, &other, &broker];
    for (nth, client) in writers.into_iter().enumerate() {
        client.push_ids("q", "shared", [format!("m{nth}")]).await;
    }
    for partition in ["cached", "refused", "free"] {
        broker.push_ids("q", partition, ["first"]).await;
    }
    broker.configure("jobs", json!({"ordered": false})).await;
    keep_staged(db).await;
    for partition in ["shared", "cached", "new", "refused", "delayed"] {
        push(&db.pool, "q", partition, "created").await;
    }
    push(&db.pool, "jobs", "p", "created").await;

    let mut delayed = paid("delayed");
    delayed[0]["delayMs"] = 1.into();
    broker.push(delayed).await;
    let (strict, bundle) = (json!({"spoolOrdered": false, "items": paid("refused")}), transaction("refused"));
    let (pushed, strict, bundle) = tokio::join!(
        join_all(["shared", "cached", "new"].map(|partition| broker.push(paid(partition)))),
        broker.post_json("/api/v1/push", &strict),
        broker.post_json("/api/v1/transaction", &bundle),
    );
    assert!(pushed.iter().all(|results| results[0].status == "buffered"), "{pushed:?}");
    assert_eq!((strict.status, bundle.status), (503, 429));
    for (queue, partition) in [("q", "free"), ("q", "free and new"), ("jobs", "p")] {
        assert_eq!(broker.push_ids(queue, partition, ["bystander"]).await[0].status, "queued");
    }

    db.execute("DROP FUNCTION refuse CASCADE").await;
    for (partition, earlier) in [("shared", 4), ("cached", 1), ("new", 0), ("delayed", 0)] {
        assert_paid_follows_created(&broker, db, partition, earlier).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_broker_checks_the_partitions_that_it_has_cached() {
    let broker = TestBroker::on(Road::Fused).await;
    broker.push_ids("q", "p", ["first"]).await;
    keep_staged(&broker.db).await;
    push(&broker.db.pool, "q", "p", "created").await;
    assert_eq!(broker.push(paid("p")).await[0].status, "buffered");
    broker.db.execute("DROP FUNCTION refuse CASCADE").await;
    assert_paid_follows_created(&broker, &broker.db, "p", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_messages_that_wait_for_staged_ones_hold_up_no_other_partition() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.state.timers.fire_batch = 4).await;
    keep_staged(&broker.db).await;
    push(&broker.db.pool, "q", "held", "created").await;
    let delayed = |partition: &str, id: &str| json!({"queue": "q", "partition": partition, "transactionId": id, "payload": 1, "delayMs": 1});
    let ids = numbered("m", 0..20);
    broker.push(ids.iter().map(|id| delayed("held", id.as_str())).chain([delayed("free", "last")]).collect()).await;
    eventually(3 * PATIENCE, async || broker.db.last_offset("q", "free").await == Some(0)).await;
    broker.db.execute("DROP FUNCTION refuse CASCADE").await;
    eventually(3 * PATIENCE, async || broker.db.last_offset("q", "held").await == Some(20)).await;
    let popped = broker.pop(&Pop::partition("q", "held").group("g").all().batch(99).wait_ms(30_000)).await;
    assert_eq!(popped.ids()[0], "created");
    assert_eq!(ids, popped.ids()[1..]);
}
