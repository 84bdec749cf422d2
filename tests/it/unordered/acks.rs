//! Acks on unordered queues: over HTTP, in transactions and from SQL.

use serde_json::{Value, json};

use super::{GROUP, complete, expire, jobs, jobs_on, take, unfinished};
use crate::harness::{Message, PATIENCE, Pop, Road, TestBroker, eventually};

pub(super) fn transaction(items: Vec<Value>) -> Value {
    let operation = |mut item: Value| {
        (item["type"], item["consumerGroup"]) = (json!("ack"), json!(GROUP));
        item
    };
    json!({ "operations": items.into_iter().map(operation).collect::<Vec<_>>() })
}

pub(super) async fn ack_via(broker: &TestBroker, via: &str, acks: &[(&Message, &str)]) {
    let items = acks.iter().map(|(message, status)| message.item(status)).collect();
    match via {
        "http" => complete(broker, items).await,
        "transaction" => {
            let response = broker.post_json("/api/v1/transaction", &transaction(items)).await.json();
            assert_eq!(response["success"], true, "{response}");
        }
        _ => {
            let mut tx = broker.db.pool.begin().await.unwrap();
            for (message, status) in acks {
                let query =
                    sqlx::query("SELECT queen.ack($1, $2, $3)").bind(&message.lease_id).bind(&message.transaction_id);
                query.bind(*status).execute(&mut *tx).await.unwrap();
            }
            tx.commit().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_completes_only_what_it_names_on_both_paths() {
    for road in [Road::Fused, Road::Serial] {
        let broker = jobs_on(road, 4, json!({})).await;
        let (messages, foreign) = (broker.pop(&take(3)).await.messages, broker.pop(&take(1)).await.messages);
        let first = broker.ack_one(GROUP, messages[2].item("completed")).await;
        assert!(first.success && !first.lease_released && !first.noop);
        assert!(broker.ack_one(GROUP, messages[2].item("completed")).await.noop);
        let mut stolen = foreign[0].item("completed");
        stolen["leaseId"] = messages[0].lease_id.as_str().into();
        for (item, error) in [
            (messages[2].item("failed"), "already committed"),
            (stolen, "unresolvable"),
            (messages[0].leaseless("completed"), "leaseId is required"),
        ] {
            assert!(broker.ack_one(GROUP, item).await.error.unwrap().starts_with(error), "{error}");
        }
        assert!(broker.ack_one(GROUP, foreign[0].item("completed")).await.lease_released);
        expire(&broker).await;
        assert_eq!(broker.pop(&take(9)).await.ids(), ["m0", "m1"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nack_charges_its_message_and_returns_the_rest_of_the_lease() {
    for via in ["http", "transaction", "sql"] {
        let broker = jobs(4, json!({ "retryLimit": 1, "retryDelay": 600_000 })).await;
        let messages = broker.pop(&take(4)).await.messages;
        ack_via(&broker, via, &[(&messages[1], "failed"), (&messages[3], "completed")]).await;
        assert_eq!(broker.pop(&take(4).wait_ms(9000)).await.ids(), ["m0", "m2"], "{via}");
        expire(&broker).await;
        // m1 is on its last attempt, so it comes alone.
        let mut messages = broker.pop(&take(4)).await.messages;
        messages.splice(1..1, broker.pop(&take(4)).await.messages);
        assert_eq!(messages.iter().map(|message| message.delivery_attempt).collect::<Vec<_>>(), [2, 2, 2]);
        ack_via(&broker, via, &[(&messages[0], "failed"), (&messages[2], "dlq")]).await;
        ack_via(&broker, via, &[(&messages[1], "failed")]).await;
        eventually(PATIENCE, async || broker.db.dead_letters().await.len() == 2).await;
        let letters = broker.db.dead_letters().await;
        let mut letters: Vec<_> = letters.iter().map(|letter| (letter.log_offset, letter.retry_count)).collect();
        letters.sort_unstable();
        assert_eq!((letters, unfinished(&broker).await), (vec![(1, 1), (2, 0)], 1), "{via}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_transaction_pushes_nothing() {
    let broker = jobs(2, json!({})).await;
    let popped = broker.pop(&take(2)).await;
    let mut request = transaction(vec![popped.messages[1].leaseless("completed")]);
    let push = json!({ "type": "push", "items": [{ "queue": "out", "payload": 1 }] });
    request["operations"].as_array_mut().unwrap().push(push);
    assert_eq!(broker.post_json("/api/v1/transaction", &request).await.json()["success"], false);
    request["requiredLeases"] = json!([popped.lease_id]);
    for expected in [true, false] {
        assert_eq!(broker.post_json("/api/v1/transaction", &request).await.json()["success"], expected);
    }
    assert_eq!((broker.pop(&Pop::queue("out")).await.messages.len(), unfinished(&broker).await), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_sql_ack_holds_up_only_its_own_messages() {
    let broker = jobs(3, json!({})).await;
    let lease = broker.pop(&take(2)).await.lease_id;
    let ack = || sqlx::query_scalar::<_, i64>("SELECT queen.ack($1)").bind(&lease);
    let mut tx = broker.db.pool.begin().await.unwrap();
    assert_eq!(ack().fetch_one(&mut *tx).await.unwrap(), 2);
    complete(&broker, broker.pop(&take(2)).await.items("failed")).await;
    assert_eq!(broker.pop(&take(2)).await.ids(), ["m2"]);
    tx.commit().await.unwrap();
    assert!(ack().fetch_one(&broker.db.pool).await.unwrap_err().to_string().contains("invalid or expired lease"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ids_are_found_after_their_hashes_were_purged() {
    let broker = jobs(2, json!({})).await;
    let popped = broker.pop(&take(2)).await;
    broker.db.execute("DELETE FROM queen.log_txns").await;
    assert!(broker.ack_one(GROUP, popped.messages[1].item("dlq")).await.dlq);
    assert_eq!(broker.pop(&take(2)).await.ids(), ["m0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_fused_commit_reports_ack_flush_failed() {
    let broker = jobs(1, json!({})).await;
    let popped = broker.pop(&take(1)).await;
    broker.db.execute("CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$").await;
    broker.db.execute("CREATE TRIGGER refuse BEFORE DELETE ON queen.deliveries EXECUTE FUNCTION refuse()").await;
    assert!(
        broker
            .ack_one(GROUP, popped.messages[0].item("completed"))
            .await
            .error
            .unwrap()
            .starts_with("ack flush failed")
    );
    assert_eq!(unfinished(&broker).await, 1);
}
