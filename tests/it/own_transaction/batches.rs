//! Working through a batch with `queen.ack`: some messages one by one, the rest in one call.

use sqlx::{Connection, PgConnection};

use super::{ack, ack_one, application, stored};
use crate::harness::{Pop, Popped, TestBroker, numbered};

/// A broker with one message in each of three partitions.
async fn three_partitions() -> TestBroker {
    let broker = TestBroker::start().await;
    for partition in ["p", "r", "s"] {
        stored(&broker, "q", partition, &["m"]).await;
    }
    broker
}

/// Leases all three partitions to a new group.
async fn lease_all(broker: &TestBroker, group: &str) -> Popped {
    let popped = broker.pop(&Pop::queue("q").group(group).all().partitions(3).lease(600)).await;
    assert_eq!(popped.messages.len(), 3);
    popped
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rest_of_a_lease_is_acknowledged_after_one_partition_was_settled() {
    let broker = three_partitions().await;
    let mut app = application(&broker.db).await;
    for status in ["completed", "failed", "retry", "dlq"] {
        let popped = lease_all(&broker, status).await;
        assert_eq!(ack_one(&mut app, &popped, 0, status).await, Ok(true), "in an earlier transaction");
        let mut tx = app.begin().await.unwrap();
        assert_eq!(ack_one(&mut tx, &popped, 1, status).await, Ok(true), "in the same transaction");
        assert_eq!(ack(&mut tx, &popped.lease_id).await, Ok(1), "{status}");
        tx.commit().await.unwrap();
        assert_eq!(broker.db.live_leases().await, 0);
        assert_eq!(ack(&mut app, &popped.lease_id).await, Err("QL001".to_owned()), "a repeated transaction");
    }
    assert_eq!(broker.db.row_counts().await["settled_partitions"], 8);
    broker.db.execute("DELETE FROM queen.leases").await;
    assert_eq!(broker.db.row_counts().await["settled_partitions"], 0);
}

/// Otherwise a batch whose only message is given up could never be committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rest_may_be_empty_in_the_transaction_that_ended_the_lease() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["m"]).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().lease(600)).await;
    let mut app = application(&broker.db).await;
    let mut tx = app.begin().await.unwrap();
    assert_eq!(ack_one(&mut tx, &popped, 0, "dlq").await, Ok(true));
    assert_eq!(ack(&mut tx, &popped.lease_id).await, Ok(0));
    tx.commit().await.unwrap();
    assert_eq!(ack(&mut app, &popped.lease_id).await, Err("QL001".to_owned()));
}

/// The first message is delivered again, so a transaction that has applied its effects must not commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rest_is_refused_if_a_failure_left_earlier_messages_unacknowledged() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["m1", "m2", "m3"]).await;
    let mut app = application(&broker.db).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().batch(3).lease(600)).await;
    for is_first_completed in [false, true] {
        let mut tx = app.begin().await.unwrap();
        if is_first_completed {
            assert_eq!(ack_one(&mut tx, &popped, 0, "completed").await, Ok(false));
        }
        assert_eq!(ack_one(&mut tx, &popped, 1, "failed").await, Ok(true));
        let expected = if is_first_completed { Ok(0) } else { Err("QL001".to_owned()) };
        assert_eq!(ack(&mut tx, &popped.lease_id).await, expected);
        tx.rollback().await.unwrap();
    }
}

/// I2: a partition that expired is not a settled one, even after another consumer has completed it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_was_lost_still_fails_the_transaction() {
    let broker = three_partitions().await;
    let popped = lease_all(&broker, "g").await;
    let mut app = application(&broker.db).await;
    assert_eq!(ack_one(&mut app, &popped, 0, "completed").await, Ok(true));
    let lost = &popped.messages[1].partition;
    let expire = "UPDATE queen.log_consumers SET lease_expires_at = now() - interval '1 minute'
                   WHERE partition_id = (SELECT id FROM queen.log_partitions WHERE name = $1)";
    sqlx::query(expire).bind(lost).execute(&broker.db.pool).await.unwrap();
    assert_eq!(ack(&mut app, &popped.lease_id).await, Err("QL001".to_owned()), "expired");
    let again = broker.pop(&Pop::partition("q", lost).group("g")).await;
    assert_eq!(ack(&mut app, &again.lease_id).await, Ok(1));
    assert_eq!(ack(&mut app, &popped.lease_id).await, Err("QL001".to_owned()), "completed by another consumer");
}

/// Acknowledges a batch message by message in one transaction. Returns the pages of cursors and hashes that this read.
async fn pages_read(broker: &TestBroker, app: &mut PgConnection, queue: &str, count: usize) -> i64 {
    broker.push_ids(queue, "p", numbered("m", 0..count)).await;
    let popped = broker.pop(&Pop::queue(queue).group("g").all().batch(count as i64).lease(600)).await;
    assert_eq!(popped.messages.len(), count);
    let pages = "SELECT sum(pg_stat_get_xact_blocks_fetched(r))::bigint
                   FROM pg_class, unnest(ARRAY[oid, reltoastrelid]) AS r
                  WHERE oid IN ('queen.log_consumers'::regclass, 'queen.log_txns'::regclass)";
    let mut tx = app.begin().await.unwrap();
    let before: i64 = sqlx::query_scalar(pages).fetch_one(&mut *tx).await.unwrap();
    let acks = "SELECT count(*) FILTER (WHERE queen.ack($1, id)) FROM unnest($2::text[]) AS id";
    let acks = sqlx::query_scalar::<_, i64>(acks).bind(&popped.lease_id).bind(popped.ids());
    assert_eq!(acks.fetch_one(&mut *tx).await.unwrap(), 1, "only the last message ends the lease");
    let after: i64 = sqlx::query_scalar(pages).fetch_one(&mut *tx).await.unwrap();
    tx.commit().await.unwrap();
    after - before
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_work_per_message_does_not_grow_with_the_batch() {
    let broker = TestBroker::start().await;
    // Pages that an earlier test left free would put the newest row version before older ones.
    broker.db.execute("TRUNCATE queen.log_consumers").await;
    let mut app = application(&broker.db).await;
    let large = pages_read(&broker, &mut app, "large", 3_000).await;
    let small = pages_read(&broker, &mut app, "small", 600).await;
    assert!(small > 0 && large < 8 * small, "{small} pages for 600 messages, {large} for 3,000");
}

/// The search widens in steps, across stored rows, until it finds the message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_is_found_at_any_distance_from_the_cursor() {
    let broker = TestBroker::start().await;
    for ids in [0..3, 3..40, 40..41, 41..120] {
        broker.push_ids("q", "p", numbered("m", ids)).await;
    }
    let popped = broker.pop(&Pop::queue("q").group("g").all().batch(120).lease(600)).await;
    let mut app = application(&broker.db).await;
    for nth in 0..120 {
        let mut tx = app.begin().await.unwrap();
        assert_eq!(ack_one(&mut tx, &popped, nth, "completed").await, Ok(nth == 119));
        let committed = sqlx::query_scalar::<_, i64>("SELECT committed FROM queen.log_consumers");
        assert_eq!(committed.fetch_one(&mut *tx).await.unwrap(), nth as i64);
        tx.rollback().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn completing_a_message_resets_the_retry_budget() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a", "b"]).await;
    let pop = Pop::partition("q", "p").group("g").all().lease(600);
    let mut app = application(&broker.db).await;
    for (status, retries) in [("failed", 1), ("completed", 0)] {
        ack_one(&mut app, &broker.pop(&pop).await, 0, status).await.unwrap();
        assert_eq!(broker.db.cursor("q", "p", "g").await.batch_retry_count, retries, "{status}");
    }
}
