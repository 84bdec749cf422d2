//! `queen.ack_offset`.

use serde_json::json;
use sqlx::{Executor, PgExecutor};

use super::{GROUP, expire, jobs, pop, settle};
use crate::harness::{BrokerProcess, Database, Message};

/// Returns the SQLSTATE and the text of an error.
async fn ack(
    session: impl PgExecutor<'_>,
    message: &Message,
    offset: Option<i64>,
    status: &str,
) -> Result<bool, String> {
    let query = sqlx::query_scalar("SELECT queen.ack_offset($1, $2, $3, $4, keep_lease => true)");
    let query = query.bind(&message.lease_id).bind(&message.partition_id).bind(offset).bind(status);
    let describe = |error: sqlx::Error| format!("{} {error}", error.as_database_error().unwrap().code().unwrap());
    query.fetch_one(session).await.map_err(describe)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_whose_ids_have_expired_can_be_acknowledged_in_every_way() {
    for ordered in [true, false] {
        let broker = jobs(ordered, 4, json!({})).await;
        broker
            .db
            .execute("DELETE FROM queen.log_txns; UPDATE queen.log_partitions SET txns_start = last_offset + 1")
            .await;
        let (messages, pool) = (broker.pop(&pop()).await.messages, &broker.db.pool);
        assert_eq!(ack(pool, &messages[0], messages[0].offset, "completed").await, Ok(false));
        settle(&broker, true, vec![messages[1].item("completed")]).await;
        settle(&broker, false, vec![messages[2].item("completed")]).await;
        assert_eq!(ack(pool, &messages[3], messages[3].offset, "failed").await, Ok(true));

        let again = broker.pop(&pop().wait_ms(30_000)).await;
        assert_eq!((again.ids(), again.messages[0].failures), (vec!["m3"], Some(1)));
        assert_eq!(ack(pool, &again.messages[0], Some(3), "completed").await, Ok(true));
        expire(&broker).await;
        assert!(broker.pop(&pop()).await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offset_must_be_unfinished_and_under_the_lease() {
    for ordered in [true, false] {
        let broker = jobs(ordered, 3, json!({})).await;
        let messages = broker.pop(&pop().batch(2)).await.messages;
        assert_eq!(broker.pop(&pop()).await.is_empty(), ordered);
        let complete = async |offset| ack(&broker.db.pool, &messages[0], offset, "completed").await;
        complete(Some(0)).await.unwrap();
        let repeated = if ordered { "QL002" } else { "QL003" };
        for (offset, code) in [(Some(0), repeated), (Some(2), "QL003"), (Some(-1), "22023"), (None, "22023")] {
            assert_eq!(&complete(offset).await.unwrap_err()[..5], code, "ordered: {ordered}, {offset:?}");
        }
        expire(&broker).await;
        assert!(complete(Some(1)).await.unwrap_err().starts_with("QL001"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_during_a_repeatable_read_transaction_gets_an_error_with_the_remedy() {
    for ordered in [true, false] {
        let broker = jobs(ordered, 1, json!({})).await;
        let message = &broker.pop(&pop()).await.messages[0];
        let mut session = broker.db.application().await;
        session.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await.unwrap();
        assert_eq!(broker.extend(&message.lease_id, 3600).await["success"], true);
        let error = ack(&mut session, message, message.offset, "completed").await.unwrap_err();
        assert!(error.starts_with("40001") && error.contains("use READ COMMITTED or a longer lease"), "{error}");
        session.execute("ROLLBACK; BEGIN ISOLATION LEVEL REPEATABLE READ").await.unwrap();
        assert_eq!(ack(&mut session, message, message.offset, "completed").await, Ok(true));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_probe_of_a_committed_ack_is_reported_as_no_failure() {
    for ordered in [true, false] {
        let db = Database::migrated().await;
        let process = BrokerProcess::on(&db.url).await;
        let broker = process.client();
        broker.configure("jobs", json!({ "ordered": ordered })).await;
        broker.push_ids("jobs", "p", ["m0", "m1"]).await;
        let messages = broker.pop(&pop()).await.messages;
        let failures = async || broker.metric("regent_ack_items_total{result=\"failure\"}").await;
        for message in &messages {
            ack(&db.pool, message, message.offset, "completed").await.unwrap();
            let mut probe = message.item("failed");
            probe["probe"] = true.into();
            assert!(!broker.ack_one(GROUP, probe).await.success);
        }
        assert_eq!((failures().await, broker.metric("regent_ack_misses_total").await), (0.0, 0.0));
        assert!(!broker.ack_one(GROUP, messages[1].item("failed")).await.success);
        assert_eq!((failures().await, broker.metric("regent_ack_misses_total").await), (1.0, 1.0));
    }
}
