//! An `autoAck` pop is a claim followed by an ack, and delivers at most once whatever happens between them (I11).

use futures_util::future::{join, join_all, select_all};
use serde_json::json;
use sqlx::{Postgres, Transaction};

use crate::harness::{
    BrokerProcess, Database, PATIENCE, Pop, Road, TestBroker, disconnect, eventually, numbered, open,
};

fn pop() -> Pop {
    Pop::queue("q").group("g").all()
}

/// Makes the queries that read messages wait until the returned transaction ends.
async fn hold_reads(db: &Database) -> Transaction<'static, Postgres> {
    // Claims return no messages, as if all were too large.
    db.execute(
        "CREATE OR REPLACE FUNCTION queen.prefetch_segments(partition bigint, first bigint, last bigint, cached_partitions bigint[],
           cached_from bigint[], cached_to bigint[]) RETURNS bytea LANGUAGE sql AS 'SELECT NULL::bytea'",
    )
    .await;
    db.execute(
        "CREATE FUNCTION queen.gate() RETURNS boolean LANGUAGE plpgsql STABLE AS $$ BEGIN
           PERFORM pg_advisory_xact_lock_shared(7) WHERE current_query() LIKE '%u.bytes_max%'; RETURN true; END $$;
         ALTER TABLE queen.log_segments RENAME TO stored_segments;
         CREATE VIEW queen.log_segments AS SELECT * FROM queen.stored_segments WHERE queen.gate()",
    )
    .await;
    let mut gate = db.pool.begin().await.unwrap();
    sqlx::query("SELECT pg_advisory_xact_lock(7)").execute(&mut *gate).await.unwrap();
    gate
}

async fn until_reading(db: &Database) {
    eventually(PATIENCE, async || db.lock_waits("%u.bytes_max%").await == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_return_without_a_charge_if_the_broker_dies_or_the_client_leaves() {
    let case = async |(ordered, deliveries_max, dies)| {
        let survivor = TestBroker::start().await;
        survivor.configure("q", json!({ "ordered": ordered, "maxDeliveries": deliveries_max, "leaseTime": 600 })).await;
        survivor.push_ids("q", "p", ["m"]).await;
        let mut process = BrokerProcess::on(&survivor.db.url).await;
        let gate = hold_reads(&survivor.db).await;
        let request = format!("GET {} HTTP/1.1\r\nHost: r\r\n\r\n", pop().auto_ack().lease(600).target());
        let client = open(process.client().address, request.as_bytes()).await;
        until_reading(&survivor.db).await;
        if dies {
            process.kill();
        } else {
            disconnect(client).await;
        }
        gate.commit().await.unwrap();
        let popped = survivor.pop(&pop().wait_ms(20_000)).await;
        assert_eq!(popped.ids(), ["m"], "{ordered} {deliveries_max} {dies}");
        assert_eq!(popped.messages[0].delivery_attempt, 1, "{ordered} {deliveries_max} {dies}");
    };
    join_all([(true, 0, true), (true, 1, true), (false, 1, true)].map(case)).await;
    join_all([(true, 1, false), (false, 1, false)].map(case)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pop_that_has_lost_its_lease_delivers_only_what_no_other_pop_got() {
    let case = async |(ordered, is_fused)| {
        let fast = TestBroker::start().await;
        fast.configure("q", json!({ "ordered": ordered })).await;
        fast.push_ids("q", "p", ["m0", "m1"]).await;
        let slow = fast.another_tuned(|config| config.fusion.ack_fusion = is_fused).await;
        let gate = hold_reads(&fast.db).await;
        let overtake = async {
            until_reading(&fast.db).await;
            // This broker has the messages in its cache.
            assert_eq!(fast.pop(&pop().auto_ack().batch(1).wait_ms(20_000)).await.ids(), ["m0"]);
            gate.commit().await.unwrap();
        };
        let (late, ()) = join(slow.pop(&pop().auto_ack().batch(2)), overtake).await;
        assert_eq!(late.ids(), ["m1"], "{ordered} {is_fused}");
    };
    join_all([(true, true), (true, false), (false, true)].map(case)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pops_whose_reads_outlast_the_lease_do_not_overtake_each_other_forever() {
    let case = async |ordered: bool| {
        let producer = TestBroker::start().await;
        producer.configure("q", json!({ "ordered": ordered })).await;
        producer.push_ids("q", "p", ["m"]).await;
        let slow = producer.another().await;
        hold_reads(&producer.db).await.commit().await.unwrap();
        let delay_reads = "CREATE OR REPLACE FUNCTION queen.gate() RETURNS boolean LANGUAGE plpgsql STABLE AS $$ BEGIN
            PERFORM pg_sleep_until(statement_timestamp() + '6.5 s') WHERE current_query() LIKE '%u.bytes_max%';
            RETURN true; END $$";
        producer.db.execute(delay_reads).await;
        let consume = async || while slow.pop(&pop().auto_ack().wait_ms(2000)).await.ids().is_empty() {};
        let first = select_all((0..4).map(|_| Box::pin(consume())));
        assert!(tokio::time::timeout(PATIENCE * 9, first).await.is_ok(), "{ordered}");
    };
    join_all([true, false].map(case)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_pops_of_one_partition_get_each_message_once() {
    for road in [Road::Fused, Road::RegistryOnly, Road::Serial] {
        let broker = TestBroker::on(road).await;
        broker.push_ids("q", "p", numbered("m", 10..42)).await;
        let pops = [Pop::queue("q"), Pop::partition("q", "p")].map(|pop| pop.batch(1).auto_ack().wait_ms(20_000));
        let popped = join_all((0..32).map(|n| broker.pop(&pops[n % 2]))).await;
        let mut ids: Vec<&str> = popped.iter().flat_map(|popped| popped.ids()).collect();
        ids.sort_unstable();
        assert_eq!(ids, numbered("m", 10..42));
        assert_eq!(broker.db.live_leases().await, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cursor_behind_deleted_messages_and_hashes_moves_on() {
    let broker = TestBroker::start().await;
    for id in ["m0", "m1", "m2"] {
        broker.push_ids("q", "p", [id]).await;
    }
    assert_eq!(broker.pop(&pop().auto_ack().batch(1)).await.ids(), ["m0"]);
    broker.db.execute("UPDATE queen.log_partitions SET log_start = 2, txns_start = 2").await;
    assert_eq!(broker.pop(&pop().auto_ack()).await.ids(), ["m2"]);
    let status = broker.get("/api/v1/status/queues/q").await.expect(200).json();
    assert!(status["partitions"][0]["lastActivity"].is_string(), "{status}");
}
