//! Follow-ups: messages with the header `queen-wait: earlier`. `endings.rs` tests the ways in which an earlier job can end.

use serde_json::{Value, json};

use super::{GROUP, any, expire, follow_up, job, jobs, receive_only, settle, take};
use crate::harness::{Client, Message, PATIENCE, Pop, TestBroker, eventually};

const INTERFACES: [&str; 5] = ["http", "transaction", "sql", "delayed http", "delayed sql"];

/// Pushes to the partition `p`. An id that begins with `after` is a follow-up.
async fn push(client: &Client, ids: &[&str]) {
    let item = |id: &&str| if id.starts_with("after") { follow_up("jobs", "p", id) } else { job("jobs", "p", id) };
    let results = client.push(ids.iter().map(item).collect()).await;
    assert!(results.iter().all(|result| result.status == "queued"), "{results:?}");
}

/// Stores an item through one of the [`INTERFACES`], or returns the error.
async fn push_via(broker: &TestBroker, via: &str, mut item: Value) -> Result<(), String> {
    if via.starts_with("delayed") {
        item["delayMs"] = 1.into();
    }
    if via.ends_with("sql") {
        let mut options = json!({ "headers": item["headers"] });
        if let Some(delay) = item.get("delayMs") {
            options["delayMs"] = delay.clone();
        }
        let push = sqlx::query("SELECT queen.push('jobs', $1, '1'::text, $2, $3::jsonb)");
        let push = push.bind(item["partition"].as_str()).bind(item["transactionId"].as_str()).bind(options.to_string());
        return push.execute(&broker.db.pool).await.map(drop).map_err(|error| error.to_string());
    }
    let reply = match via {
        "transaction" => {
            let operations = json!({ "operations": [{ "type": "push", "items": [item] }] });
            broker.post_json("/api/v1/transaction", &operations).await
        }
        _ => broker.push_body(json!({ "items": [item] }).to_string()).await,
    };
    if reply.status < 300 && reply.json()["success"] != false { Ok(()) } else { Err(reply.text) }
}

fn counts(messages: &[Message]) -> Vec<Option<i64>> {
    messages.iter().map(|message| message.dead_letters_before).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follow_up_from_any_interface_waits_for_its_own_partition() {
    let broker = jobs(1, json!({ "leaseTime": 600 })).await;
    receive_only(&broker, &take(9), &["m0"]).await;
    for via in INTERFACES {
        broker.push_ids("jobs", via, ["first"]).await;
        push_via(&broker, via, follow_up("jobs", via, "after")).await.unwrap();
        eventually(PATIENCE, async || broker.db.last_offset("jobs", via).await == Some(1)).await;
        broker.push_ids("jobs", via, ["later"]).await;
        let running = receive_only(&broker, &take(9), &["first", "later"]).await;
        assert_eq!(counts(&running), [None, None]);
        settle(&broker, &running[..1], "completed").await;
        let released = receive_only(&broker, &take(9), &["after"]).await;
        assert_eq!(counts(&released), [Some(0)], "{via}");
        assert_eq!(released[0].headers, Some(json!({ "queen-wait": "earlier" })));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follow_ups_come_one_by_one_on_every_route() {
    let broker = jobs(0, json!({ "namespace": "work" })).await;
    push(&broker, &["after0", "a", "after1", "after2", "b", "after3"]).await;
    let routes = [
        Pop::queue("jobs").group("queue"),
        Pop::partition("jobs", "p").group("partition"),
        Pop::discover().set("namespace", "work").group("label"),
        Pop::queue("jobs").group("single").batch(1),
        Pop::queue("jobs").group("autopilot").set("autopilot", true),
    ];
    // Each group waits for its own jobs, whatever the groups before it have finished.
    for pop in routes.map(Pop::all) {
        for ids in [&["after0", "a", "b"][..], &["after1"], &["after2"], &["after3"]] {
            settle(&broker, &receive_only(&broker, &pop, ids).await, "completed").await;
        }
    }
    let pop = any().auto_ack().wait_ms(9000);
    for ids in [&["after0", "a", "b"][..], &["after1"], &["after2"], &["after3"]] {
        assert_eq!(broker.pop(&pop).await.ids(), ids);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_hold_a_follow_up_and_waiting_costs_it_nothing() {
    let options =
        json!({ "maxConcurrencyPerPartition": 2, "retryLimit": 1, "retryDelay": 600_000, "maxDeliveries": 3 });
    let broker = jobs(0, options).await;
    push(&broker, &["slow", "after0", "after1", "b"]).await;
    // The two follow-ups take neither of the two slots.
    let running = receive_only(&broker, &take(9), &["slow", "b"]).await;
    settle(&broker, &running[1..], "completed").await;
    let looked_up = broker.get("/api/v1/resources/queues/jobs/partitions/p/messages/after0").await.expect(200).json();
    assert_eq!(looked_up["groups"][0]["state"], "waiting", "{looked_up}");
    let depth = broker.get(&format!("/api/v1/resources/queues/jobs/depth?group={GROUP}")).await.json();
    assert_eq!(json!([depth["pending"], depth["processing"]]), json!([3, 1]), "{depth}");

    settle(&broker, &running[..1], "failed").await;
    receive_only(&broker, &take(9), &[]).await;
    // Each of these also ends the time after which a broker checks the follow-ups again.
    for _ in 0..4 {
        expire(&broker).await;
        let mut retry = receive_only(&broker, &take(9), &["slow"]).await[0].item("retry");
        retry["delayMs"] = 600_000.into();
        assert!(broker.ack_one(GROUP, retry).await.success);
    }
    let broker = broker.restart().await;
    expire(&broker).await;
    settle(&broker, &receive_only(&broker, &take(9), &["slow"]).await, "completed").await;
    let released = receive_only(&broker, &take(9).set("details", true), &["after0"]).await;
    assert_eq!((released[0].delivery_attempt, released[0].attempt, released[0].failures), (1, Some(1), Some(0)));

    // A follow-up is retried like any job, and holds the next one.
    settle(&broker, &released, "failed").await;
    receive_only(&broker, &take(9), &[]).await;
    expire(&broker).await;
    let retried = receive_only(&broker, &take(9), &["after0"]).await;
    assert_eq!((retried[0].delivery_attempt, retried[0].dead_letters_before), (2, Some(0)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follow_up_waits_for_neither_a_delayed_job_nor_a_duplicate() {
    let broker = jobs(0, json!({})).await;
    let mut delayed = job("jobs", "p", "delayed");
    delayed["delayMs"] = 9_000_000.into();
    broker.push_body(json!({ "items": [delayed] }).to_string()).await.expect(201);
    push(&broker, &["a"]).await;
    settle(&broker, &receive_only(&broker, &take(9), &["a"]).await, "completed").await;
    let after = follow_up("jobs", "p", "after");
    let results = broker.push(json!([job("jobs", "p", "a"), after, after])).await;
    assert_eq!(
        results.iter().map(|result| result.status.as_str()).collect::<Vec<_>>(),
        ["duplicate", "queued", "duplicate"]
    );
    receive_only(&broker, &take(9), &["after"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_committed_ack_releases_a_follow_up() {
    let broker = jobs(0, json!({})).await;
    let batch = r#"SELECT queen.push('jobs', 'p', '1'::text, 'first'),
                          queen.push('jobs', 'p', '2'::text, 'after', '{"headers": {"queen-wait": "earlier"}}')"#;
    broker.db.execute(batch).await;
    let running = receive_only(&broker, &take(9), &["first"]).await;
    for (commits, later) in [(false, "b"), (true, "c")] {
        let mut tx = broker.db.pool.begin().await.unwrap();
        sqlx::query("SELECT queen.ack($1, 'first', 'dlq')").bind(&running[0].lease_id).execute(&mut *tx).await.unwrap();
        push(&broker, &[later]).await;
        receive_only(&broker, &take(9), &[later]).await;
        if commits { tx.commit().await } else { tx.rollback().await }.unwrap();
    }
    assert_eq!(counts(&receive_only(&broker, &take(9), &["after"]).await), [Some(1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_back_makes_a_follow_up_wait_again() {
    let broker = jobs(0, json!({})).await;
    push(&broker, &["a", "b", "after"]).await;
    let seek = format!("/api/v1/consumer-groups/{GROUP}/queues/jobs/seek");
    // The first seek finds the follow-up waiting, the second running, and the third finished.
    receive_only(&broker, &take(9), &["a", "b"]).await;
    for (offset, earlier, finishes) in [(0, &["a", "b"][..], false), (1, &["b"], true), (0, &["a", "b"], true)] {
        broker.post_json(&seek, &json!({ "offset": offset })).await.expect(200);
        settle(&broker, &receive_only(&broker, &take(9), earlier).await, "completed").await;
        let released = receive_only(&broker, &take(9), &["after"]).await;
        if finishes {
            settle(&broker, &released, "completed").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_count_covers_the_remaining_earlier_dead_letters_of_the_group_and_partition() {
    let broker = jobs(1, json!({})).await;
    push(&broker, &["a", "b", "c", "after", "later"]).await;
    let audit = Pop::queue("jobs").group("audit").all();
    for pop in [audit, take(9)] {
        let running = receive_only(&broker, &pop, &["m0", "later", "a", "b", "c"]).await;
        settle(&broker, &running[..4], "dlq").await;
        settle(&broker, &running[4..], "completed").await;
    }
    let receive = async || receive_only(&broker, &take(9), &["after"]).await.remove(0);
    let released = receive().await;
    assert_eq!(released.dead_letters_before, Some(2));

    let letter = format!("/api/v1/messages/{}/a", released.partition_id);
    broker.try_send(reqwest::Method::DELETE, &letter, None).await.unwrap().expect(200);
    settle(&broker, &[released], "retry").await;
    let released = receive().await;
    assert_eq!(released.dead_letters_before, Some(1));

    let copies = "INSERT INTO queen.dead_letters SELECT twin.* FROM queen.dead_letters d, generate_series(1, 10050) n,
                    jsonb_populate_record(d, jsonb_build_object('id', md5(n::text)::uuid)) twin
                  WHERE d.transaction_id = 'b' AND d.group_name = 'workers'";
    broker.db.execute(copies).await;
    settle(&broker, &[released], "retry").await;
    assert_eq!(receive().await.dead_letters_before, Some(10_000));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_bulk_replay_the_follow_up_waits_for_the_replayed_jobs() {
    let broker = jobs(0, json!({})).await;
    push(&broker, &["a", "b", "after"]).await;
    // The dead letters are created in another order than that of their offsets.
    settle(&broker, &receive_only(&broker, &take(9), &["b", "a"]).await, "dlq").await;
    let released = receive_only(&broker, &take(9), &["after"]).await;
    assert_eq!(counts(&released), [Some(2)]);
    settle(&broker, &released, "dlq").await;

    let sql = "SELECT 'dlq:' || id FROM queen.dead_letters ORDER BY log_offset";
    let ids: Vec<String> = sqlx::query_scalar(sql).fetch_all(&broker.db.pool).await.unwrap();
    broker.post_json("/api/v1/dlq/replay", &json!({ "queue": "jobs" })).await.expect(202);
    eventually(PATIENCE, async || broker.db.dead_letters().await.is_empty()).await;
    settle(&broker, &receive_only(&broker, &take(9), &[&ids[0], &ids[1]]).await, "completed").await;
    assert_eq!(counts(&receive_only(&broker, &take(9), &[&ids[2]]).await), [Some(0)]);
}

/// Replays a dead letter by the id that its producer gave, and returns the id of the replay.
async fn replay(client: &Client, original: &Message, is_for_one: bool) -> String {
    let path = format!("/api/v1/messages/{}/{}/retry", original.partition_id, original.transaction_id);
    let reply = client.post_json(&path, &json!({ "onlyFailedGroup": is_for_one })).await.expect(200).json();
    reply["replayedAs"]["transaction_id"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_behind_the_follow_up_counts_until_it_has_succeeded() {
    let broker = jobs(0, json!({ "leaseTime": 600 })).await;
    push(&broker, &["a", "after", "later"]).await;
    let failed = receive_only(&broker, &take(9), &["a", "later"]).await;
    settle(&broker, &failed, "dlq").await;
    let count = async || {
        let released = receive_only(&broker, &take(9), &["after"]).await;
        settle(&broker, &released, "retry").await;
        released[0].dead_letters_before
    };
    let mut held = receive_only(&broker, &take(9), &["after"]).await;
    // The replay of a later job never counts.
    let later = replay(&broker, &failed[1], false).await;
    receive_only(&broker, &take(9), &[&later]).await;
    for (is_for_one, status, expected) in [(false, "dlq", 1), (true, "dlq", 1), (false, "completed", 0)] {
        let id = replay(&broker, &failed[0], is_for_one).await;
        let running = receive_only(&broker, &take(9), &[&id]).await;
        settle(&broker, &held, "retry").await;
        assert_eq!(count().await, Some(1), "while the replay runs");
        settle(&broker, &running, status).await;
        held = receive_only(&broker, &take(9), &["after"]).await;
        assert_eq!(counts(&held), [Some(expected)], "after {status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_an_ordered_queue_a_replay_behind_the_follow_up_counts() {
    let broker = TestBroker::start().await;
    push(&broker, &["a", "after"]).await;
    let failed = receive_only(&broker, &take(1), &["a"]).await;
    settle(&broker, &failed, "dlq").await;
    replay(&broker, &failed[0], true).await;
    assert_eq!(counts(&broker.pop(&take(9)).await.messages), [Some(1), None]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_an_ordered_queue_the_order_suffices() {
    let broker = TestBroker::start().await;
    push(&broker, &["a", "after"]).await;
    settle(&broker, &receive_only(&broker, &take(1), &["a"]).await, "dlq").await;
    assert_eq!(counts(&receive_only(&broker, &take(1), &["after"]).await), [Some(1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_header_that_would_be_ignored_is_refused() {
    let broker = jobs(0, json!({})).await;
    let mut invalid = follow_up("jobs", "p", "after");
    for value in ["later", "Earlier", ""] {
        invalid["headers"]["queen-wait"] = value.into();
        broker.push_body(json!({ "items": [invalid] }).to_string()).await.expect_refusal(&["queen-wait", "earlier"]);
    }
    for via in INTERFACES {
        let error = push_via(&broker, via, invalid.clone()).await.expect_err(via);
        assert!(error.contains("queen-wait") && error.contains("earlier"), "{via}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_was_handed_back_unstarted_keeps_its_delay_and_holds_the_follow_up() {
    let broker = jobs(0, json!({})).await;
    push(&broker, &["a", "after"]).await;
    let mut unstarted = receive_only(&broker, &take(9), &["a"]).await[0].item("retry");
    (unstarted["started"], unstarted["delayMs"]) = (false.into(), 600_000.into());
    assert!(broker.ack_one(GROUP, unstarted).await.success);
    for later in ["b", "c"] {
        push(&broker, &[later]).await;
        receive_only(&broker, &take(9), &[later]).await;
    }
}
