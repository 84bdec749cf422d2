//! `maxConcurrencyPerPartition` and `maxRatePerPartition`. `endings.rs` tests the ways in which a slot becomes free.

use std::time::Instant;

use futures_util::future::join_all;
use serde_json::json;

use super::{GROUP, SLOW_RATE, any, expire, job, jobs, merge, receive_only, settle, take};
use crate::harness::{Aged, Client, PATIENCE, Pop, Road, TestBroker, eventually, numbered};

const OPTIONS: [&str; 2] = ["maxConcurrencyPerPartition", "maxRatePerPartition"];

fn jobs_path(action: &str) -> String {
    format!("/api/v1/consumer-groups/{GROUP}/queues/jobs/{action}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_partition_gives_no_pop_more_and_delays_no_other() {
    let broker = jobs(200, json!({ "maxConcurrencyPerPartition": 3, "namespace": "work" })).await;
    let other = broker.another().await;
    let clients: [&Client; 2] = [&broker, &other];
    let named = Pop::partition("jobs", "Default").group(GROUP).all();
    let pops = [take(1), take(50), named, Pop::discover().set("namespace", "work").group(GROUP).all()];
    let pop_everywhere = async || {
        let popped = join_all(clients.iter().flat_map(|client| pops.iter().map(move |pop| client.pop(pop)))).await;
        popped.into_iter().flat_map(|popped| popped.messages).collect::<Vec<_>>()
    };
    let mut running = Vec::new();
    for round in 0..6 {
        eventually(PATIENCE, async || {
            running.extend(pop_everywhere().await);
            running.len() >= 3
        })
        .await;
        assert_eq!(running.len(), 3, "round {round}");
        if round < 5 {
            settle(clients[round % 2], &running.split_off(round % 3), "completed").await;
        }
    }
    assert_eq!(pop_everywhere().await, []);
    receive_only(&other, &any().auto_ack(), &[]).await;

    broker.push(json!([job("jobs", "ann", "a"), job("jobs", "bob", "b")])).await;
    receive_only(&other, &take(1), &["a", "b"]).await;
    receive_only(&other, &Pop::partition("jobs", "Default").group("audit").all(), &["m0", "m1", "m2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_take_turns_under_a_limit() {
    let broker = jobs(50, json!({ "maxConcurrencyPerPartition": 20 })).await;
    assert_eq!(broker.pop(&take(1).wait_ms(9000)).await.ids(), ["m0"]);
    broker.push_ids("jobs", "ann", numbered("a", 0..50)).await;
    let mut partitions = Vec::new();
    for _ in 0..8 {
        partitions.push(broker.pop(&take(1).wait_ms(9000)).await.partition);
    }
    assert!((3..=5).contains(&partitions.iter().filter(|name| *name == "ann").count()), "{partitions:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_live_lease_holds_a_slot_and_a_redelivery_needs_one() {
    let broker = jobs(3, json!({ "maxConcurrencyPerPartition": 1, "retryDelay": 600_000 })).await;
    settle(&broker, &receive_only(&broker, &take(9), &["m0"]).await, "failed").await;
    let running = receive_only(&broker, &take(9), &["m1"]).await;
    let retried = broker.post_json(&jobs_path("jobs/retry"), &json!({ "all": true })).await.expect(200).json();
    assert_eq!(retried["jobs"], 1);
    assert_eq!(broker.extend(&running[0].lease_id, 900).await["renewed"], 1);
    receive_only(&broker, &take(9), &[]).await;
    settle(&broker, &running, "completed").await;
    let first = receive_only(&broker, &take(9), &["m0"]).await;

    expire(&broker).await;
    let second = receive_only(&broker, &take(9), &["m0"]).await;
    // The late ack of the expired lease must not free the slot of the new one.
    assert!(!broker.ack_one(GROUP, first[0].item("completed")).await.success);
    receive_only(&broker, &take(9), &[]).await;
    settle(&broker, &second, "completed").await;
    receive_only(&broker, &take(9), &["m2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_limit_applies_to_the_next_pop() {
    let broker = jobs(8, json!({})).await;
    let set = async |limit: i64| merge(&broker, json!({ "maxConcurrencyPerPartition": limit })).await.expect(200);
    assert_eq!(broker.pop(&take(2)).await.ids(), ["m0", "m1"]);
    set(2).await;
    let mut running = receive_only(&broker, &take(9), &["m2", "m3"]).await;
    set(3).await;
    running.extend(receive_only(&broker, &take(9), &["m4"]).await);
    set(1).await;
    settle(&broker, &running[..2], "completed").await;
    receive_only(&broker, &take(9), &[]).await;
    settle(&broker, &running[2..], "completed").await;
    receive_only(&broker, &take(9), &["m5"]).await;
    set(0).await;
    receive_only(&broker, &take(9), &["m6", "m7"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_from_sql_frees_its_slot_when_it_commits() {
    let broker = jobs(0, json!({ "maxConcurrencyPerPartition": 1 })).await;
    broker.db.execute("SELECT queen.push_many('jobs', '{ann,ann}', '{1,2}', '{a0,a1}')").await;
    let running = receive_only(&broker, &take(9), &["a0"]).await;
    for (commits, bystander) in [(false, "b"), (true, "c")] {
        let mut tx = broker.db.pool.begin().await.unwrap();
        sqlx::query("SELECT queen.ack($1)").bind(&running[0].lease_id).execute(&mut *tx).await.unwrap();
        broker.push_ids("jobs", bystander, [bystander]).await;
        receive_only(&broker, &take(9), &[bystander]).await;
        receive_only(&broker, &Pop::partition("jobs", "ann").group(GROUP), &[]).await;
        if commits { tx.commit().await } else { tx.rollback().await }.unwrap();
    }
    receive_only(&broker, &take(9), &["a1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn autopilot_gives_each_slot_to_another_worker() {
    let broker = jobs(50, json!({ "maxConcurrencyPerPartition": 5 })).await;
    let pop = any().set("autopilot", true).wait_ms(9000);
    for _ in 0..3 {
        settle(&broker, &broker.pop(&pop).await.messages, "completed").await;
    }
    for _ in 0..5 {
        assert_eq!(broker.pop(&pop).await.messages.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limited_backlog_is_deduplicated_delayed_and_expired_like_any_other() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    let options =
        json!({ "ordered": false, "maxConcurrencyPerPartition": 1, "retentionEnabled": true, "retentionSeconds": 600 });
    broker.configure("jobs", options).await;
    let mut delayed = job("jobs", "p", "delayed");
    delayed["delayMs"] = 9_000_000.into();
    broker.push_body(json!({ "items": [delayed] }).to_string()).await.expect(201);
    broker.push_ids("jobs", "p", ["running", "expired"]).await;
    receive_only(&broker, &take(9), &["running"]).await;
    assert_eq!(broker.push(json!([job("jobs", "p", "expired")])).await[0].status, "duplicate");

    broker.db.execute("UPDATE queen.timers SET fire_at = now(), deliver_at = now()").await;
    eventually(PATIENCE, async || broker.db.last_offset("jobs", "p").await == Some(2)).await;
    receive_only(&broker, &take(9), &[]).await;
    broker.db.age_front("jobs", "p", Aged::Segments, 2, 900).await;
    eventually(PATIENCE, async || broker.db.log_bounds("jobs", "p").await.is_some_and(|(start, ..)| start == 2)).await;
    expire(&broker).await;
    receive_only(&broker, &take(9), &["delayed"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_but_time_refills_the_rate() {
    let broker = jobs(3, json!({ "maxRatePerPartition": SLOW_RATE })).await;
    settle(&broker, &receive_only(&broker, &take(9), &["m0"]).await, "retry").await;
    let named = Pop::partition("jobs", "Default").group(GROUP);
    receive_only(&broker, &named, &[]).await;
    broker.post_json(&jobs_path("seek"), &json!({ "offset": 0 })).await.expect(200);
    receive_only(&broker, &named, &[]).await;
    merge(&broker, json!({ "leaseTime": 77 })).await.expect(200);
    let broker = broker.restart().await;
    receive_only(&broker, &named, &[]).await;

    // Each partition and each group has its own rate.
    broker.push_ids("jobs", "ann", ["a0", "a1"]).await;
    receive_only(&broker, &take(9).auto_ack(), &["a0"]).await;
    receive_only(&broker, &Pop::queue("jobs").group("audit").all(), &["m0", "a0"]).await;

    // A higher rate must not wait for the time at which the lower one would have allowed a message.
    merge(&broker, json!({ "maxRatePerPartition": 1000 })).await.expect(200);
    receive_only(&broker, &take(9), &["m0", "m1", "m2", "a1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rate_covers_redeliveries_on_all_brokers_and_wakes_waiting_pops() {
    for (rate, total) in [(10.0, 18), (2.5, 5)] {
        let broker = jobs(100, json!({ "maxRatePerPartition": rate })).await;
        let other = broker.another().await;
        let clients: [&Client; 2] = [&broker, &other];
        let (pop, started, mut delivered) = (take(40).wait_ms(9000), Instant::now(), 0);
        while delivered < total {
            let popped = join_all(clients.map(|client| client.pop(&pop))).await;
            delivered += popped.iter().map(|popped| popped.messages.len()).sum::<usize>();
            assert!(delivered as f64 <= rate * (1.0 + started.elapsed().as_secs_f64()), "{delivered} at {rate}");
            assert!(popped.iter().all(|popped| !popped.is_empty()), "a stall after {delivered} at {rate}");
            settle(&other, &popped[0].messages, "retry").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_time_from_a_wrong_clock_does_not_stop_a_partition() {
    let broker = jobs(1, json!({ "maxRatePerPartition": 20 })).await;
    settle(&broker, &receive_only(&broker, &take(9), &["m0"]).await, "completed").await;
    broker.db.execute("UPDATE queen.log_consumers SET rate_at = now() + interval '1 day'").await;
    broker.push_ids("jobs", "Default", ["a", "b"]).await;
    receive_only(&broker, &take(9), &["a", "b"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_that_cannot_hold_is_refused() {
    let broker = jobs(0, json!({})).await;
    let invalid =
        [[json!(-1), json!(101), json!(1.5), json!("many")], [json!(-0.5), json!(1e-9), json!(1e9), json!("fast")]];
    for ((option, values), valid) in OPTIONS.into_iter().zip(invalid).zip([json!(100), json!(0.5)]) {
        for value in values {
            merge(&broker, json!({ option: value })).await.expect_refusal(&[option]);
        }
        let ordered = json!({ "queue": "ordered", "options": { option: valid } });
        broker.configure_reply(&ordered).await.expect_refusal(&[option, "ordered"]);
        assert_eq!(merge(&broker, json!({ option: valid })).await.expect(200).json()["options"][option], valid);
        merge(&broker, json!({ "ordered": true })).await.expect_refusal(&[option, "ordered"]);
        merge(&broker, json!({ option: 0 })).await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_job_that_was_not_started_returns_its_token() {
    let broker = jobs(0, json!({ "maxRatePerPartition": SLOW_RATE })).await;
    broker.push_ids("jobs", "p", ["a"]).await;
    for has_started in [false, false, true] {
        let mut item = receive_only(&broker, &any(), &["a"]).await[0].item("retry");
        item["started"] = has_started.into();
        assert!(broker.ack_one(GROUP, item).await.success);
    }
    receive_only(&broker, &any(), &[]).await;
}
