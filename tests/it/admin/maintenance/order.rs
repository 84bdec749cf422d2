//! What is stored past the spool does not overtake what waits in it (I8).

use serde_json::{Value, json};

use super::{drained, modes, push, push_mode, read};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, Reply, TestBroker, eventually};

async fn transact(client: &Client, id: &str) -> Reply {
    let push =
        json!({ "type": "push", "items": [{ "queue": "q", "partition": "p", "transactionId": id, "payload": id }] });
    client.post_json("/api/v1/transaction", &json!({ "operations": [push] })).await
}

/// A dead letter of another partition; answers its row.
async fn dead_letter(client: &Client) -> String {
    client.push_ids("q", "source", ["given-up"]).await;
    let popped = client.pop(&Pop::partition("q", "source").group("g").all()).await;
    client.ack_one("g", popped.messages[0].item("dlq")).await;
    let rows: Value = client.get("/api/v1/dlq").await.expect(200).json();
    rows["messages"][0]["id"].as_str().unwrap().to_owned()
}

async fn ids(client: &Client) -> Vec<String> {
    read(client, "p").await.into_iter().map(|(_, id)| id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_replays_come_behind_the_records_of_their_partition() {
    let broker = TestBroker::start().await;
    let row = dead_letter(&broker).await;
    let to = json!({ "queue": "q", "partition": "p", "onlyFailedGroup": false });
    push_mode(&broker, true).await;
    let spooled: Vec<String> = (0..400).map(|n| format!("s{n}")).collect();
    push(&broker, "p", &spooled).await;
    // Maintenance keeps the records: what would overtake them is refused whole, the rest runs as usual.
    let refused = transact(&broker, "t0").await.expect(429);
    assert_eq!(refused.json()["success"], false);
    assert!(refused.headers.contains_key("retry-after"));
    let elsewhere = json!({ "type": "push", "items": [{ "queue": "q", "partition": "free", "payload": 1 }] });
    let done = broker.post_json("/api/v1/transaction", &json!({ "operations": [elsewhere] })).await.expect(200);
    assert_eq!(done.json()["success"], true, "{}", done.text);
    push_mode(&broker, false).await;
    // Told `buffered` before: these come after, whether the drain has passed or not.
    let done = transact(&broker, "t1").await.expect(200);
    assert_eq!(done.json()["success"], true, "{}", done.text);
    push_mode(&broker, true).await;
    push(&broker, "p", ["s-late"]).await;
    push_mode(&broker, false).await;
    broker.post_json(&format!("/api/v1/dlq/{row}/replay"), &to).await.expect(200);
    drained(&broker).await;
    let mut expected = spooled;
    expected.extend(["t1".to_owned(), "s-late".to_owned(), format!("dlq:{row}")]);
    assert_eq!(ids(&broker).await, expected);
}

/// A pass of the drain must be shorter than the time between two pushes to a partition, however many there are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_partitions_leave_the_spool_while_pushes_to_them_go_on() {
    let broker = TestBroker::start().await;
    let names: Vec<String> = (0..400).map(|n| format!("p{n}")).collect();
    let item = |name: &String| json!({ "queue": "q", "partition": name, "payload": 1 });
    push_mode(&broker, true).await;
    broker.push(names.iter().map(item).collect()).await;
    push_mode(&broker, false).await;
    let (broker, names) = (&broker, &names);
    let producer = |nth: usize| async move {
        for name in names.iter().cycle().skip(nth * 100) {
            broker.push(serde_json::json!([item(name)])).await;
        }
    };
    let producers = futures_util::future::join_all((0..4).map(producer));
    tokio::select! {
        () = drained(broker) => {}
        _ = producers => {}
    }
}

/// One partition, and always somebody who pushes to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_without_a_pause_between_pushes_leaves_the_spool() {
    let broker = TestBroker::start().await;
    push_mode(&broker, true).await;
    let spooled: Vec<String> = (0..3000).map(|n| format!("s{n}")).collect();
    push(&broker, "p", &spooled).await;
    push_mode(&broker, false).await;
    let broker = &broker;
    let producer = |_| async move {
        loop {
            broker.push(json!([{ "queue": "q", "partition": "p", "payload": 1 }])).await;
        }
    };
    tokio::select! {
        () = drained(broker) => {}
        _ = futures_util::future::join_all((0..16).map(producer)) => {}
    }
    let stored = ids(broker).await;
    assert_eq!(stored[..3000], spooled, "pushes went behind");
}

/// Each request has more messages than a batch of the drain, and the second spans two reads of the file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_buffered_request_is_stored_in_one_transaction() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    client.configure("q", json!({})).await;
    push_mode(&client, true).await;
    for partition in ["first", "second"] {
        let item = json!({ "queue": "q", "partition": partition, "payload": "x".repeat(2_000) });
        assert_eq!(client.push(vec![item; 1_200].into()).await[0].status, "buffered");
    }
    push_mode(&client, false).await;
    // Megabytes take longer than `drained` allows on a busy machine.
    eventually(6 * PATIENCE, async || modes(&client).await["bufferedMessages"] == 0).await;
    let sql = "SELECT count(DISTINCT writer), sum(message_count) FROM queen.log_segments GROUP BY partition_id";
    let stored: Vec<(i64, i64)> = sqlx::query_as(sql).fetch_all(&db.pool).await.unwrap();
    assert_eq!(stored, [(1, 1_200); 2]);
}
