//! A registered group has a position on every partition, also where it has not been yet: what a listing says that it owes is
//! what it gets.

use serde_json::{Value, json};

use super::listings::groups;
use super::{drain, group_path, seek_partition};
use crate::harness::{Client, Pop, TestBroker, numbered};

/// What each route says that the group owes on `q`.
async fn owed(client: &Client, group: &str) -> Vec<(&'static str, i64)> {
    let get = async |target: &str| client.get(&format!("/api/v1{target}")).await.expect(200).json();
    let sum = |rows: &Value, key: &str| -> i64 {
        rows.as_array().unwrap().iter().map(|row| row[key].as_i64().unwrap()).sum()
    };
    let of_group = |rows: Value, key: &str| -> Value {
        rows.as_array().unwrap().iter().filter(|row| row[key] == group).cloned().collect()
    };
    let detail = client.get(&group_path(group)).await.expect(200).json();
    vec![
        ("totalLag", sum(&of_group(Value::Array(groups(client).await), "name"), "totalLag")),
        ("offsetLag", sum(&detail["q"]["partitions"], "offsetLag")),
        (
            "offset_lag",
            sum(&of_group(get("/consumer-groups/lagging?minLagSeconds=0").await, "consumer_group"), "offset_lag"),
        ),
        ("depth", get(&format!("/resources/queues/q/depth?group={group}")).await["pending"].as_i64().unwrap()),
    ]
}

fn all_say(figures: &[(&'static str, i64)], expected: usize) -> bool {
    figures.iter().all(|(_, value)| usize::try_from(*value) == Ok(expected))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_owes_what_it_then_gets_wherever_it_began() {
    let broker = TestBroker::start().await;
    let push = async |round: &str| {
        for lane in 0..6 {
            for chunk in 0..=lane % 3 {
                broker.push_ids("q", &format!("p{lane}"), numbered(&format!("{round}.{lane}.{chunk}."), 0..2)).await;
            }
        }
    };
    let first = |group: &str| Pop::queue("q").group(group).batch(1).auto_ack();
    push("a").await;
    assert_eq!(broker.pop(&first("slow").all()).await.messages.len(), 1);
    assert!(broker.pop(&first("tail")).await.is_empty());
    // Half an hour later: what is old was committed before any registration of now.
    broker.db.age(1_800).await;
    broker.db.execute("UPDATE queen.log_partitions SET last_write_at = last_write_at - interval '30 min'").await;
    let some_time_ago =
        "SELECT to_char((now() - interval '10 min') AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS\"Z\"')";
    let ago: String = sqlx::query_scalar(some_time_ago).fetch_one(&broker.db.pool).await.unwrap();
    assert!(broker.pop(&first("late")).await.is_empty());
    assert!(broker.pop(&first("stamped").set("subscriptionFrom", ago)).await.is_empty());
    for group in ["tail", "late", "stamped"] {
        assert!(all_say(&owed(&broker, group).await, 0), "{group}: {:?}", owed(&broker, group).await);
    }
    push("b").await;
    broker.push_ids("q", "born", ["b.born"]).await;
    seek_partition(&broker, "late", "q", "p0", json!({ "toEnd": true })).await;
    for (group, expected) in [("slow", 24 - 1 + 25), ("tail", 25), ("stamped", 25), ("late", 25 - 2)] {
        let figures = owed(&broker, group).await;
        let got = drain(&broker, "q", group).await;
        assert_eq!(got.len(), expected, "{group}: {got:?}");
        assert!(all_say(&figures, expected), "{group} gets {expected}: {figures:?}");
        assert!(all_say(&owed(&broker, group).await, 0), "{group}: {:?}", owed(&broker, group).await);
    }
}

/// The slowest group counts for the queue, met or not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_owes_what_its_slowest_group_has_not_met() {
    let broker = TestBroker::start().await;
    for lane in 0..5 {
        broker.push_ids("q", &format!("p{lane}"), numbered(&format!("{lane}."), 0..4)).await;
    }
    let taken = broker.pop(&Pop::queue("q").group("slow").all().batch(3).auto_ack()).await;
    assert_eq!(drain(&broker, "q", "fast").await.len(), 20);
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    let get = async |target: &str| broker.get(&format!("/api/v1{target}")).await.expect(200).json();
    for (pending, target, pointer) in [
        (17, "/resources/queues/q/depth", "/pending"),
        (17, "/resources/queues/q", "/totals/pending"),
        (17, "/resources/queues", "/queues/0/messages/pending"),
        (17, "/resources/overview", "/messages/pending"),
        (17, "/status/queues/q", "/totals/pending"),
    ] {
        let answer = get(target).await;
        assert_eq!(answer.pointer(pointer), Some(&json!(pending)), "{target}: {answer}");
    }
    let messages = get("/messages?queue=q&limit=100").await;
    let completed: Vec<&str> = messages["messages"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|message| message["status"] == "completed")
        .map(|message| message["transactionId"].as_str().unwrap())
        .collect();
    assert_eq!(completed.len(), 3, "{completed:?}");
    assert!(taken.ids().iter().all(|id| completed.contains(id)), "{completed:?}");
}

/// Where a group begins is found by halving: whatever the number and the size of the segments, it is the first one that is young
/// enough.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_begins_at_the_first_segment_that_is_not_older_however_many_there_are() {
    const SEGMENTS: usize = 13;
    let broker = TestBroker::start().await;
    for n in 0..SEGMENTS {
        broker.push_ids("q", "p", numbered(&format!("{n}."), 0..1 + n % 4)).await;
    }
    broker
        .db
        .execute("UPDATE queen.log_segments SET created_at = '2026-01-01T00:00:00Z'::timestamptz + base_offset * interval '1 s'")
        .await;
    let last: i64 = broker.db.last_offset("q", "p").await.unwrap();
    let bases: Vec<i64> = sqlx::query_scalar("SELECT base_offset FROM queen.log_segments ORDER BY 1")
        .fetch_all(&broker.db.pool)
        .await
        .unwrap();
    for second in 0..=last + 1 {
        let group = format!("g{second}");
        // Registered on the queue without meeting the partition, as a label would do it.
        sqlx::query(
            "INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, registered_at)
             SELECT id, $1, 'timestamp', '2026-01-01T00:00:00Z'::timestamptz + $2 * interval '1 s', now() FROM queen.queues",
        )
        .bind(&group)
        .bind(second as f64)
        .execute(&broker.db.pool)
        .await
        .unwrap();
        let from = bases.iter().copied().find(|base| *base >= second).unwrap_or(last + 1);
        let expected = usize::try_from(last + 1 - from).unwrap();
        let figures = owed(&broker, &group).await;
        assert!(all_say(&figures, expected), "{group}: {expected} owed, {figures:?}");
        assert_eq!(drain(&broker, "q", &group).await.len(), expected, "{group}");
    }
}
