//! `retryBackoff`, `retryDelayMax` and `delayMs`: the same waits over HTTP, in a transaction and in SQL.

use std::collections::BTreeSet;
use std::time::Instant;

use futures_util::future::join;
use serde_json::{Value, json};

use super::GROUP;
use crate::harness::{Message, PATIENCE, Pop, TestBroker, eventually};

#[derive(Clone, Copy, Debug)]
enum Via {
    Http,
    Transaction,
    Sql,
}

const EVERY_WAY: [Via; 3] = [Via::Http, Via::Transaction, Via::Sql];

fn transaction(mut item: Value) -> Value {
    (item["type"], item["consumerGroup"]) = (json!("ack"), json!(GROUP));
    json!({ "operations": [item] })
}

async fn nack(broker: &TestBroker, via: Via, message: &Message, status: &str, delay_ms: Option<i64>) {
    let mut item = message.item(status);
    item["delayMs"] = json!(delay_ms);
    match via {
        Via::Http => assert!(broker.ack_one(GROUP, item).await.success),
        Via::Transaction => {
            assert_eq!(broker.post_json("/api/v1/transaction", &transaction(item)).await.json()["success"], true)
        }
        Via::Sql => {
            let sql = match status {
                "retry" => "SELECT queen.ack($1, $2, $3, delay_ms => $4)",
                _ => "SELECT queen.ack($1, $2, $3, 'a reason', delay_ms => $4)",
            };
            let query =
                sqlx::query(sql).bind(&message.lease_id).bind(&message.transaction_id).bind(status).bind(delay_ms);
            query.execute(&broker.db.pool).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_grow_up_to_the_cap_unless_the_ack_chooses_one() {
    let broker = TestBroker::start().await;
    for via in EVERY_WAY {
        let queue = format!("{via:?}");
        let options =
            json!({ "retryLimit": 1000, "retryDelay": 1_000_000, "retryBackoff": 2.5, "retryDelayMax": 20_000_000 });
        broker.configure(&queue, options).await;
        broker.push_ids(&queue, "p", ["m0", "m1"]).await;
        let wait = async |nth: usize, status: &str, delay_ms: Option<i64>, least: f64, most: f64| {
            broker.db.execute("UPDATE queen.log_consumers SET not_before = NULL").await;
            let popped = broker.pop(&Pop::partition(&queue, "p").group(GROUP).all().batch(2)).await;
            if nth > 0 {
                assert!(broker.ack_one(GROUP, popped.messages[0].item("completed")).await.success);
            }
            let asked = Instant::now();
            nack(&broker, via, &popped.messages[nth], status, delay_ms).await;
            let left = broker.db.cursor(&queue, "p", GROUP).await.held_for.unwrap_or(0.0);
            let least = least - asked.elapsed().as_secs_f64() - 0.1;
            assert!((least..=most).contains(&left), "{via:?} {status} {delay_ms:?}: {left} s, not {least} to {most}");
            left
        };
        wait(0, "failed", None, 800.0, 1000.0).await;
        wait(0, "retry", None, 0.0, 0.0).await;
        wait(0, "retry", Some(90_000_000), 90_000.0, 90_000.0).await;
        wait(0, "failed", None, 2000.0, 2500.0).await;
        wait(0, "failed", Some(0), 0.0, 0.0).await;
        wait(0, "failed", None, 12_500.0, 15_625.0).await;
        wait(0, "failed", Some(70_000), 70.0, 70.0).await;
        // The uncapped delay would overflow a double.
        broker.db.execute("UPDATE queen.log_consumers SET batch_retry_count = 900").await;
        let mut capped = BTreeSet::new();
        for _ in 0..8 {
            capped.insert(wait(0, "failed", None, 16_000.0, 20_000.0).await as i64 / 20);
        }
        assert!(capped.len() > 1, "{via:?} has no jitter");
        wait(1, "failed", None, 800.0, 1000.0).await;
    }
}

/// The leases last much longer than the test waits, so only the end of the delay can wake the consumer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_waiting_on_another_broker_wakes_when_the_delay_ends() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    for via in EVERY_WAY {
        let queue = format!("{via:?}");
        broker.push_ids(&queue, "p", ["m0"]).await;
        let mut popped = broker.pop(&Pop::queue(&queue).group(GROUP).all().lease(600)).await;
        for pop in [Pop::queue(&queue), Pop::partition(&queue, "p")] {
            let pop = pop.group(GROUP).lease(600).wait_ms(20_000);
            let (again, asked) = join(other.pop(&pop), async {
                eventually(PATIENCE, async || other.parked() == 1).await;
                let asked = Instant::now();
                nack(&broker, via, &popped.messages[0], "retry", Some(200)).await;
                asked
            })
            .await;
            assert_eq!(again.ids(), ["m0"], "{via:?}");
            assert!((190..19_000).contains(&asked.elapsed().as_millis()), "{via:?} after {:?}", asked.elapsed());
            popped = again;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_values_are_refused_by_name_and_change_nothing() {
    let broker = TestBroker::start().await;
    let set = json!({ "maxDeliveries": 3, "retryBackoff": 1.5, "retryDelayMax": 60_000 });
    let stored = broker.configure("q", set.clone()).await;
    let merged =
        async || broker.configure_reply(&json!({ "queue": "q", "mode": "merge" })).await.json()["options"].clone();
    let before = merged().await;
    assert!(set.as_object().unwrap().iter().all(|(name, value)| before[name] == *value), "{stored}");
    let bad = json!({ "maxDeliveries": [-1, 1001, 1.5, "many", true], "retryDelayMax": [-1, 0.5, 1e12, []],
                      "retryBackoff": [0, 0.5, -2, 101, "NaN", "inf", "fast", true] });
    for (name, values) in bad.as_object().unwrap() {
        for value in values.as_array().unwrap() {
            let reply = broker.configure_reply(&json!({ "queue": "q", "options": { name: value } })).await;
            assert_eq!(reply.expect(400).json()["invalid"], *name, "{value}");
        }
    }
    assert_eq!(merged().await, before);

    broker.push_ids("q", "p", ["m0"]).await;
    let popped = super::pop(&broker).await;
    let mut item = popped.messages[0].item("failed");
    item["consumerGroup"] = json!(GROUP);
    for value in [json!(-1), json!(0.5), json!("100"), json!(true), json!([]), json!(2_592_000_001_i64), json!(1e300)] {
        item["delayMs"] = value;
        let batch = json!({ "consumerGroup": GROUP, "acknowledgments": [item] });
        for (route, body) in [("ack", item.clone()), ("ack/batch", batch), ("transaction", transaction(item.clone()))] {
            let reply = broker.post_json(&format!("/api/v1/{route}"), &body).await.expect(400);
            assert!(reply.text.contains("delayMs"), "{}", reply.text);
        }
    }
    for value in [-1_i64, 2_592_000_001] {
        let query = sqlx::query("SELECT queen.ack($1, 'm0', 'failed', $2)").bind(&popped.lease_id).bind(value);
        assert!(query.execute(&broker.db.pool).await.unwrap_err().to_string().contains("delay_ms must be"));
    }
    let cursor = super::cursor(&broker).await;
    assert_eq!((cursor.leased, cursor.batch_retry_count, cursor.held_for), (true, 0, None));

    broker.configure("q", set.as_object().unwrap().keys().map(|name| (name.clone(), json!(null))).collect()).await;
    let reset = merged().await;
    assert!(set.as_object().unwrap().keys().all(|name| reset.get(name).is_none()), "{reset}");
}
