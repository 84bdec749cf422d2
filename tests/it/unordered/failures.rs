//! A job that fails or crashes its worker harms no other job.

use serde_json::json;

use super::acks::{ack_via, transaction};
use super::{GROUP, complete, expire, jobs, take, unfinished};
use crate::harness::{PATIENCE, TestBroker, eventually, numbered};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nack_ends_the_lease_only_in_its_partition() {
    let broker = jobs(0, json!({ "retryDelay": 600_000 })).await;
    for via in ["http", "transaction", "sql"] {
        for partition in ["a", "b"] {
            broker.push_ids("jobs", partition, numbered(&format!("{via}{partition}"), 0..2)).await;
        }
        let messages = broker.pop(&take(4).partitions(2)).await.messages;
        ack_via(&broker, via, &[(&messages[0], "failed")]).await;
        let skipped = broker.pop(&take(4).partitions(2).wait_ms(9000)).await;
        assert_eq!(skipped.ids(), [messages[1].transaction_id.as_str()], "{via}");
        assert_eq!(skipped.messages[0].delivery_attempt, 1, "{via}");
        complete(&broker, vec![messages[2].item("completed"), messages[3].item("completed")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_lease_fails_only_the_named_job() {
    let broker = jobs(7, json!({ "retryDelay": 600_000 })).await;
    let popped = broker.pop(&take(7)).await;
    let failed = |nth: usize| popped.messages[nth].item("failed");
    let with = |mut body: serde_json::Value, value: serde_json::Value| {
        body["keepLease"] = value;
        body
    };
    let batch = json!({ "consumerGroup": GROUP, "acknowledgments": [failed(1)] });
    let refused = broker.post_json("/api/v1/ack/batch", &with(batch.clone(), json!("yes"))).await;
    assert!(refused.expect(400).text.contains("keepLease"));

    let result = broker.ack_one(GROUP, with(failed(0), json!(true))).await;
    assert!(result.success && !result.lease_released);
    assert_eq!(broker.post_json("/api/v1/ack/batch", &with(batch, json!(true))).await.json()[0]["success"], true);
    for body in [transaction(vec![with(failed(2), json!(true))]), with(transaction(vec![failed(3)]), json!(true))] {
        assert_eq!(broker.post_json("/api/v1/transaction", &body).await.json()["success"], true);
    }
    let nack = |id: &'static str| {
        sqlx::query_scalar::<_, bool>("SELECT queen.ack($1, $2, 'dlq', keep_lease => true)")
            .bind(&popped.lease_id)
            .bind(id)
    };
    assert!(!nack("m4").fetch_one(&broker.db.pool).await.unwrap());
    eventually(PATIENCE, async || broker.db.dead_letters().await.len() == 1).await;
    assert!(broker.pop(&take(7)).await.is_empty());

    let mut tx = broker.db.pool.begin().await.unwrap();
    nack("m5").fetch_one(&mut *tx).await.unwrap();
    let rest = sqlx::query_scalar::<_, i64>("SELECT queen.ack($1)").bind(&popped.lease_id);
    assert_eq!(rest.fetch_one(&mut *tx).await.unwrap(), 1);
    tx.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_fails_its_whole_batch_is_the_only_dead_letter() {
    for retry_limit in [1, 3] {
        let broker = jobs(6, json!({ "retryLimit": retry_limit })).await;
        eventually(PATIENCE, async || {
            let popped = broker.pop(&take(6)).await;
            complete(&broker, popped.items(if popped.ids().contains(&"m2") { "failed" } else { "completed" })).await;
            unfinished(&broker).await == 0
        })
        .await;
        let letters = broker.db.dead_letters().await;
        assert_eq!((letters.len(), letters[0].transaction_id.as_str()), (1, "m2"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashing_job_comes_alone_and_then_waits_behind_the_backlog() {
    let broker = jobs(4, json!({})).await;
    for _ in 0..2 {
        assert_eq!(broker.pop(&take(2)).await.ids(), ["m0", "m1"]);
        expire(&broker).await;
    }
    assert_eq!(broker.pop(&take(2)).await.ids(), ["m0"]);
    complete(&broker, broker.pop(&take(2)).await.items("completed")).await;
    expire(&broker).await;
    assert_eq!(broker.pop(&take(1)).await.ids(), ["m2"]);
    broker.push_ids("jobs", "Default", ["later"]).await;
    for id in ["m3", "m0", "later"] {
        assert_eq!(broker.pop(&take(1)).await.ids(), [id]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_for_a_last_delivery_rewrites_no_row_and_holds_up_no_retry() {
    let broker = jobs(30, json!({ "maxDeliveries": 2 })).await;
    broker.pop(&take(30)).await;
    expire(&broker).await;
    let last = broker.pop(&take(30)).await;
    let versions = "SELECT array_agg(xmin::text ORDER BY log_offset) FROM queen.deliveries WHERE log_offset < 30";
    let read = async || sqlx::query_scalar::<_, Vec<String>>(versions).fetch_one(&broker.db.pool).await.unwrap();
    let before = read().await;
    broker.push_ids("jobs", "Default", ["new"]).await;
    for status in ["retry", "retry", "retry", "completed"] {
        let popped = broker.pop(&take(1)).await;
        assert_eq!(popped.ids(), ["new"]);
        complete(&broker, popped.items(status)).await;
    }
    assert!(broker.pop(&take(1)).await.is_empty());
    assert_eq!(read().await, before);
    complete(&broker, last.items("completed")).await;
    assert_eq!(broker.pop(&take(30)).await.messages.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_pops_have_passed_returns_when_its_transaction_rolls_back() {
    let broker = jobs(3, json!({})).await;
    broker.pop(&take(2)).await;
    expire(&broker).await;
    let mut open = Vec::new();
    for offset in 0..2_i64 {
        let mut tx = broker.db.pool.begin().await.unwrap();
        sqlx::query("DELETE FROM queen.deliveries WHERE log_offset = $1").bind(offset).execute(&mut *tx).await.unwrap();
        open.push(tx);
    }
    assert_eq!(broker.pop(&take(3)).await.ids(), ["m2"]);
    for id in ["m1", "m0"] {
        open.pop().unwrap().rollback().await.unwrap();
        assert_eq!(broker.pop(&take(3).wait_ms(9000)).await.ids(), [id]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_messages_spend_none_of_the_rate() {
    for ordered in [true, false] {
        let broker = TestBroker::start().await;
        broker.configure("jobs", json!({ "ordered": ordered, "maxMessagesPerSecond": 10 })).await;
        broker.push_ids("jobs", "Default", numbered("m", 0..6)).await;
        for nth in 1..5 {
            crate::erasure::delete(&broker, &format!("jobs/partitions/Default/messages/m{nth}")).await.expect(200);
        }
        assert_eq!(broker.pop(&take(9)).await.ids(), ["m0", "m5"]);
        let tokens = sqlx::query_scalar::<_, i32>("SELECT tokens::int FROM queen.group_allowances");
        assert_eq!(tokens.fetch_one(&broker.db.pool).await.unwrap(), 8);
    }
}
