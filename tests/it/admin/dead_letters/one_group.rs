//! Replays for the failed consumer group only. Other groups never receive the message, are not blocked by it, and lose it from their lag.

use serde_json::{Value, json};

use super::{address, delete, give_up, give_up_next, listed, listing, row_id};
use crate::harness::{Client, PATIENCE, Pop, Popped, TestBroker, eventually, numbered};

const QUEUE_MODE: &str = "__QUEUE_MODE__";

fn only() -> Value {
    json!({"onlyFailedGroup": true})
}

pub(super) async fn replay_for_group(client: &Client, transaction: &str, mut body: Value) {
    body["onlyFailedGroup"] = true.into();
    let path = format!("/api/v1/dlq/{}/replay", row_id(client, transaction).await);
    assert_eq!(client.post_json(&path, &body).await.expect(200).json()["onlyFailedGroup"], true);
}

/// Waits until the group has no lag on the partition `p`. It does not pop.
async fn caught_up(broker: &TestBroker, queue: &str, group: &str) {
    let end = broker.db.last_offset(queue, "p").await;
    eventually(6 * PATIENCE, async || {
        broker.db.find_cursor(queue, "p", group).await.map(|cursor| cursor.committed) == end
    })
    .await;
}

/// Completes what was popped, in the way that the group is named after.
async fn complete(broker: &TestBroker, group: &str, popped: &Popped) {
    match group {
        "auto" => {}
        "sql" => {
            sqlx::query("SELECT queen.ack($1)").bind(&popped.lease_id).execute(&broker.db.pool).await.unwrap();
        }
        "slow" => {
            for message in &popped.messages {
                assert!(broker.ack_one(group, message.leaseless("completed")).await.success);
            }
        }
        _ => assert!(broker.ack(group, popped.items("completed")).await.iter().all(|result| result.success)),
    }
}

/// In a layout, `F` is a message for the group `mail` only, and any other letter is an ordinary message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_groups_skip_the_message_wherever_it_lies() {
    let broker = TestBroker::start().await;
    for layout in ["FF", "FFab", "aFFb", "abF", "FaFbF"] {
        let failed = numbered("f", 0..layout.matches('F').count());
        let mut failed: Vec<&str> = failed.iter().map(String::as_str).collect();
        give_up(&broker, "source", layout, "mail", &failed).await;
        for letter in layout.chars() {
            match letter {
                'F' => replay_for_group(&broker, failed.remove(0), json!({"queue": layout, "partition": "p"})).await,
                _ => drop(broker.push_ids(layout, "p", [letter.to_string()]).await),
            }
        }
        broker.post_json("/api/v1/configure", &json!({"queue": layout, "namespace": layout})).await.expect(200);
        let ordinary = layout.replace('F', "");
        for group in ["fast", "slow", "sql", "auto", "single", "partition", "label", "conflating", QUEUE_MODE] {
            let pop = match group {
                "auto" => Pop::queue(layout).auto_ack(),
                "partition" => Pop::partition(layout, "p"),
                "label" => Pop::discover().set("namespace", layout).partitions(5),
                "conflating" => Pop::queue(layout).set("conflation", true),
                _ => Pop::queue(layout),
            };
            let pop = pop.group(group).all().batch(if group == "single" { 1 } else { 10 });
            let newest = ordinary.len().saturating_sub(1);
            let expected = if group == "conflating" { &ordinary[newest..] } else { &ordinary[..] };
            let mut received = String::new();
            while received.len() < expected.len() {
                let popped = broker.pop(&pop.clone().wait_ms(30_000)).await;
                assert!(!popped.is_empty(), "{layout}, {group}: blocked after {received:?}");
                assert!(popped.messages.iter().all(|message| message.delivery_attempt == 1), "{layout}, {group}");
                received.extend(popped.ids());
                complete(&broker, group, &popped).await;
            }
            assert_eq!(received, expected, "{layout}, {group}");
            if expected.is_empty() {
                let text = broker.pop_reply(&pop).await.text;
                assert!(text.is_empty() || text.contains(r#""messages":[]"#), "{layout}, {group}: {text}");
            }
        }
        for group in ["fast", "slow", "sql", "auto", "single", "partition", "label", "conflating", QUEUE_MODE] {
            caught_up(&broker, layout, group).await;
        }
        let mail = broker.pop(&Pop::queue(layout).group("mail").all().batch(10)).await;
        assert_eq!(mail.messages.len(), layout.len(), "{layout}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_leaves_the_lag_of_idle_and_busy_groups_and_stays_skipped_after_a_seek() {
    let broker = TestBroker::start().await;
    let partition = give_up(&broker, "q", "p", "mail", &["order"]).await;
    let pop = |group: &str| Pop::queue("q").group(group).all().batch(10);
    broker.pop(&pop("idle").auto_ack()).await;
    let busy = broker.pop(&pop("busy")).await;
    // This group starts at the end of the queue, and has no cursor on the partition.
    broker.pop(&Pop::partition("q", "other").group("new")).await;

    broker.post_json(&format!("{}/retry", address(&partition, "order")), &only()).await.expect(200);
    broker.ack("busy", busy.items("completed")).await;
    for group in ["idle", "busy", "new"] {
        caught_up(&broker, "q", group).await;
    }
    let seek = json!({"timestamp": "1970-01-01T00:00:00Z"});
    broker.post_json("/api/v1/consumer-groups/idle/queues/q/seek", &seek).await.expect(200);
    assert_eq!(broker.pop(&pop("idle").auto_ack().wait_ms(30_000)).await.ids(), ["order"]);
    caught_up(&broker, "q", "idle").await;

    // It fails again, and is replayed to all groups.
    give_up_next(&broker, "q", "p", "mail", 1).await;
    let letter = listing(&broker, "").await["messages"][0].clone();
    assert_eq!(letter["headers"], json!({"queen-only-group": "mail", "queen-original-transaction-id": "order"}));
    super::replay(&broker, letter["id"].as_str().unwrap()).await.expect(200);
    let again = broker.pop(&pop("idle").wait_ms(30_000)).await;
    assert_eq!(again.messages[0].headers, Some(json!({"queen-original-transaction-id": "order"})));

    // A group reaches the message long after the replay, and does not pop again.
    broker.post_json("/api/v1/consumer-groups/busy/queues/q/seek", &seek).await.expect(200);
    let single = Pop::queue("q").group("busy").all().batch(1).auto_ack().wait_ms(30_000);
    assert_eq!(broker.pop(&single).await.ids(), ["order"]);
    broker.db.execute("UPDATE queen.group_replays SET noted_at = now() - interval '1 hour', check_at = now()").await;
    let _late_checker = broker.another().await;
    eventually(6 * PATIENCE, async || broker.db.cursor("q", "p", "busy").await.committed == 1).await;

    // The first check after retention has deleted the message forgets the replay. The second replay is still stored.
    broker.db.execute("UPDATE queen.log_partitions SET log_start = 2").await;
    broker.db.execute("UPDATE queen.group_replays SET check_at = now()").await;
    let _checker = broker.another().await;
    eventually(6 * PATIENCE, async || broker.db.row_counts().await["group_replays"] == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_deliveries_gives_up_only_messages_that_the_group_received() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({"maxDeliveries": 1})).await;
    give_up(&broker, "q", "p", "mail", &["poison"]).await;
    replay_for_group(&broker, "poison", json!({})).await;
    let conflating = Pop::partition("q", "p").group("conflating").all().set("conflation", true);
    assert_eq!(broker.pop(&conflating).await.ids(), ["poison"]);
    let crashed = Pop::partition("q", "p").group("crashed").all();
    assert_eq!(broker.pop(&crashed).await.ids(), ["poison"]);
    // What a broker leaves if it dies after it has claimed the replayed message for another group.
    let claim = "UPDATE queen.log_consumers SET committed = 0, batch_end = 1, attempt_start = 1, attempt_end = 1
                 WHERE group_id = (SELECT id FROM queen.consumer_groups WHERE name = 'crashed')";
    broker.db.execute(claim).await;
    broker.db.expire_leases().await;
    for (group, pop) in [("conflating", conflating), ("crashed", crashed)] {
        eventually(6 * PATIENCE, async || {
            let text = broker.pop_reply(&pop).await.text;
            assert!(!text.contains("transactionId"), "{text}");
            broker.db.cursor("q", "p", group).await.committed == 1
        })
        .await;
    }
    assert_eq!(listed(&broker, "").await, ["poison"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_replays_each_letter_for_its_own_group() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "mail", &["a", "b"]).await;
    give_up_next(&broker, "q", "p", "", 2).await;
    let job = json!({"queue": "q", "onlyFailedGroup": true});
    assert_eq!(broker.post_json("/api/v1/dlq/replay", &job).await.expect(202).json()["onlyFailedGroup"], true);
    eventually(6 * PATIENCE, async || broker.db.dead_letters().await.is_empty()).await;
    for group in ["mail", QUEUE_MODE] {
        let mut received = Vec::new();
        while received.len() < 2 {
            let popped = broker.pop(&Pop::queue("q").group(group).auto_ack().batch(10).wait_ms(30_000)).await;
            assert!(!popped.is_empty(), "{group}");
            received.extend(popped.messages.into_iter().filter_map(|message| message.headers));
        }
        let headers = |id| json!({"queen-only-group": group, "queen-original-transaction-id": id});
        assert_eq!(received, [headers("a"), headers("b")]);
        caught_up(&broker, "q", group).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_values_leave_the_letter_in_place() {
    let broker = TestBroker::start().await;
    let partition = give_up(&broker, "q", "p", "mail", &["a"]).await;
    let single = format!("/api/v1/dlq/{}/replay", row_id(&broker, "a").await);
    let paths = [single.as_str(), &format!("{}/retry", address(&partition, "a")), "/api/v1/dlq/replay"];
    for value in [json!("true"), json!(1)] {
        for path in paths {
            let mut body = json!({"onlyFailedGroup": value});
            if path == "/api/v1/dlq/replay" {
                body["queue"] = json!("q");
            }
            let text = broker.post_json(path, &body).await.expect(400).text;
            assert!(text.contains("onlyFailedGroup must"), "{text}");
        }
    }
    broker.post_json("/api/v1/dlq/delete", &json!({"queue": "q", "onlyFailedGroup": true})).await.expect(400);
    assert_eq!(listed(&broker, "").await, ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_that_no_group_would_receive_keeps_the_dead_letter() {
    let broker = TestBroker::start().await;
    let partition = give_up(&broker, "q", "p", "mail", &["a"]).await;
    let single = format!("/api/v1/dlq/{}/replay", row_id(&broker, "a").await);
    let into = |queue| json!({"onlyFailedGroup": true, "queue": queue});
    broker.pop(&Pop::queue("other").group("billing")).await;
    broker.post_json(&single, &into("other")).await.expect(409);

    delete(&broker, "/api/v1/consumer-groups/mail").await.expect(200);
    let retry = format!("{}/retry", address(&partition, "a"));
    for (path, body) in [(&single, only()), (&single, into("new")), (&retry, only())] {
        let text = broker.post_json(path, &body).await.expect(409).text;
        assert!(text.contains("has no consumer group"), "{text}");
    }
    let job = broker.post_json("/api/v1/dlq/replay", &into("q")).await.expect(202).json();
    let job = format!("/api/v1/dlq/jobs/{}", job["id"].as_str().unwrap());
    eventually(6 * PATIENCE, async || broker.get(&job).await.text.contains("has no consumer group")).await;
    assert_eq!(listed(&broker, "").await, ["a"]);

    let mail = Pop::queue("q").group("mail").set("subscriptionMode", "new");
    broker.pop(&mail).await;
    replay_for_group(&broker, "a", json!({})).await;
    assert_eq!(broker.pop(&mail.wait_ms(30_000)).await.messages.len(), 1);
}
