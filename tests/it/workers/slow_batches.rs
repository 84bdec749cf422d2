//! `maxBytes` and `otherLeaseIds`, with which a batch takes its time to arrive or to fill.

use serde_json::{Value, json};
use sqlx::Executor;

use super::{GROUP, jobs};
use crate::harness::{Pop, TestBroker};

fn wide_pop() -> Pop {
    Pop::queue("jobs").group(GROUP).all().set("details", true).partitions(0).lease(600)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pop_keeps_to_its_bytes_and_leaves_the_rest_untouched() {
    for ordered in [true, false] {
        let broker = TestBroker::start().await;
        broker.configure("jobs", json!({ "ordered": ordered })).await;
        let picture =
            |n: usize| json!({ "queue": "jobs", "partition": format!("p{}", n / 4), "payload": "x".repeat(10_000) });
        broker.push((0..12).map(picture).collect::<Value>()).await;
        let mut sizes = Vec::new();
        for bytes in [1, 25_000, 1_000_000] {
            let pop = wide_pop().set("maxBytes", bytes).set("preferLeaseTime", true);
            let reply = broker.pop_reply(&pop).await.expect(200);
            let (head, _) = reply.text.split_once(r#","messages":["#).unwrap();
            assert!(head.contains(r#""leaseId":"#) && head.contains(r#""leaseSeconds":600"#), "{head}");
            let body = reply.json();
            assert_eq!(body["truncated"] == true, ordered && bytes < 1_000_000);
            let mut messages = body["messages"].as_array().unwrap().clone();
            sizes.push(messages.len());
            for message in &mut messages {
                assert_eq!((&message["attempt"], &message["deliveryAttempt"]), (&json!(1), &json!(1)));
                message["status"] = "completed".into();
            }
            assert!(broker.ack(GROUP, messages).await.iter().all(|result| result.success));
        }
        assert_eq!(sizes, [1, 2, 9]);
        broker.pop_reply(&wide_pop().set("maxBytes", 0)).await.expect(400);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bytes_of_a_pop_include_the_json_around_small_messages() {
    let broker = jobs(true, 100, json!({})).await;
    let reply = broker.pop_reply(&wide_pop().set("maxBytes", 10_000)).await.expect(200);
    assert!((5_000..11_000).contains(&reply.text.len()), "{}", reply.text.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_request_extends_several_leases_and_names_those_that_it_could_not() {
    for ordered in [true, false] {
        let broker = jobs(ordered, 1, json!({})).await;
        let mut popped = vec![broker.pop(&wide_pop()).await];
        for partition in ["ended", "a", "b"] {
            broker.push_ids("jobs", partition, ["m"]).await;
            popped.push(broker.pop(&wide_pop()).await);
        }
        broker.ack(GROUP, popped[1].items("completed")).await;
        let leases: Vec<&str> = popped.iter().map(|popped| popped.lease_id.as_str()).collect();
        let mut session = broker.db.application().await;
        session.execute("BEGIN").await.unwrap();
        sqlx::query("SELECT queen.ack($1::text)").bind(leases[0]).execute(&mut session).await.unwrap();

        let target = format!("/api/v1/lease/{}/extend", leases[0]);
        let body = json!({ "seconds": 7200, "otherLeaseIds": [leases[1], leases[2], "x", leases[3]] });
        let reply = broker.post_json(&target, &body).await.expect(200).json();
        assert_eq!((&reply["locked"], &reply["ended"]), (&json!([leases[0]]), &json!([leases[1], "x"])));
        let extended = "SELECT (SELECT count(*) FROM queen.log_consumers WHERE lease_expires_at > now() + '1 hour')
            + (SELECT count(*) FROM queen.deliveries WHERE due_at > now() + '1 hour')";
        assert_eq!(sqlx::query_scalar::<_, i64>(extended).fetch_one(&broker.db.pool).await.unwrap(), 2);
        for invalid in [json!("x"), json!([1]), json!(vec!["x"; 1001])] {
            broker.post_json(&target, &json!({ "otherLeaseIds": invalid })).await.expect(400);
        }
    }
}
