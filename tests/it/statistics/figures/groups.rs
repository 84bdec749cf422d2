//! The figures of single consumer groups, and of statements.

use serde_json::{Value, json};

use super::scrape::Scrape;
use super::{Stand, is, shows};
use crate::harness::{Client, Pop, Popped};
use crate::sqs::client::{ARN, Protocol, Sqs, text};

async fn watching(queue: &str) -> Stand {
    // Frequent minutes evict the counters of idle groups, which must not reset a series.
    Stand::with(&[("REGENT_WATCHED_QUEUES", queue), ("STATS_INTERVAL_MS", "200"), ("METRICS_FLUSH_MS", "300")]).await
}

async fn take(client: &Client, partition: &str) -> Popped {
    client.pop(&Pop::partition("q", partition).group("g").all().batch(1).lease(600).wait_ms(10_000)).await
}

async fn act(client: &Client, path: &str, body: Value) {
    client.post_json(&format!("/api/v1/consumer-groups/g/queues/q/{path}"), &body).await.expect(200);
}

/// Acknowledges one message each with a request, in a transaction and from SQL.
async fn ack_in_every_way(stand: &Stand, status: &str) {
    let client = &stand.client;
    client.push_ids("q", status, ["request", "transaction", "sql"]).await;
    client.ack("g", take(client, status).await.items(status)).await;
    let mut ack = take(client, status).await.messages[0].item(status);
    (ack["type"], ack["consumerGroup"]) = (json!("ack"), json!("g"));
    let reply = client.post_json("/api/v1/transaction", &json!({ "operations": [ack] })).await.expect(200).json();
    assert_eq!(reply["success"], true, "{reply}");
    let lease = take(client, status).await.lease_id;
    let ack = sqlx::query("SELECT queen.ack($1, 'sql', $2)").bind(lease).bind(status);
    ack.execute(&stand.db.pool).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_way_to_finish_a_message_counts_for_its_group() {
    for is_ordered in [true, false] {
        let stand = watching("q").await;
        let client = &stand.client;
        client.configure("q", json!({ "ordered": is_ordered, "maxDeliveries": 1 })).await;
        for group in ["g", "idle"] {
            client.pop(&Pop::queue("q").group(group).all()).await;
        }
        shows(client, &[("regent_group_dead_letters_total{group=g}", is(0))]).await;
        ack_in_every_way(&stand, "completed").await;
        ack_in_every_way(&stand, "dlq").await;
        for partition in ["automatic", "operator", "expired"] {
            client.push_ids("q", partition, [partition]).await;
        }
        client.pop(&Pop::partition("q", "automatic").group("g").auto_ack()).await;
        take(client, "operator").await;
        act(client, "jobs/dead-letter", json!({ "transactionId": "operator", "partition": "operator" })).await;
        client.pop(&Pop::partition("q", "expired").group("g").lease(1)).await;
        assert!(client.pop(&Pop::partition("q", "expired").group("g").wait_ms(3_000)).await.is_empty());
        client.push_ids("unwatched", "p", ["m"]).await;
        client.pop(&Pop::queue("unwatched").group("unwatched").all().auto_ack()).await;

        let counted = [
            ("regent_group_popped_messages_total{queue=q,group=g}", is(9)),
            ("regent_group_acked_messages_total{queue=q,group=g,result=success}", is(4)),
            ("regent_group_acked_messages_total{queue=q,group=g,result=failure}", is(3)),
            ("regent_group_dead_letters_total{queue=q,group=g}", is(5)),
            ("regent_dead_letters_total", is(5)),
            ("regent_group_popped_messages_total{group=idle}", is(0)),
            ("regent_messages_total{event=stored}", is(10)),
            ("regent_messages_total{event=acked}", is(5)),
            ("regent_messages_total{event=failed}", is(3)),
        ];
        shows(client, &counted).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_receives_deletes_and_redrives_of_sqs_count_for_the_default_group() {
    let stand = watching("q").await;
    let sqs = Sqs::new(stand.process.address, Protocol::Json);
    sqs.create("dead", json!({})).await.unwrap();
    let policy = json!({ "deadLetterTargetArn": format!("{ARN}:dead"), "maxReceiveCount": 1 });
    sqs.create("q", json!({ "RedrivePolicy": policy.to_string() })).await.unwrap();
    let receive = async |seconds: u32| sqs.receive("q", json!({ "VisibilityTimeout": seconds })).await.unwrap();
    receive(600).await;
    shows(&stand.client, &[("regent_group_popped_messages_total{queue=q}", is(0))]).await;
    stand.client.push_ids("q", "p", ["deleted"]).await;
    sqs.delete("q", text(&receive(600).await[0]["ReceiptHandle"])).await.unwrap();
    stand.client.push_ids("q", "p", ["redriven"]).await;
    assert_eq!((receive(0).await.len(), receive(0).await.len()), (1, 0));
    let counted = [
        ("regent_group_popped_messages_total{queue=q}", is(2)),
        ("regent_group_acked_messages_total{queue=q,result=success}", is(1)),
        ("regent_group_dead_letters_total{queue=q}", is(1)),
        ("regent_messages_total{event=acked}", is(1)),
    ];
    shows(&stand.client, &counted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_are_shown_by_state() {
    let stand = watching("q").await;
    let client = &stand.client;
    client.configure("q", json!({ "retryDelay": 3_600_000 })).await;
    for partition in ["ready", "leased", "waiting", "paused"] {
        client.push_ids("q", partition, ["m"]).await;
    }
    take(client, "leased").await;
    client.ack("g", take(client, "waiting").await.items("failed")).await;
    act(client, "partitions/paused/pause", json!({})).await;
    let counted = [
        ("regent_group_partitions{state=ready}", is(1)),
        ("regent_group_partitions{state=leased}", is(1)),
        ("regent_group_partitions{state=waiting}", is(1)),
        ("regent_group_partitions{state=limited}", is(0)),
        ("regent_group_partitions{state=paused}", is(1)),
        ("regent_group_running_messages", is(1)),
        ("regent_group_deliverable_seconds", f64::MIN_POSITIVE..=600.0),
        ("regent_group_census_age_seconds", 0.0..=600.0),
    ];
    shows(client, &counted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_statement_has_series_only_once_it_has_run() {
    let stand = Stand::with(&[]).await;
    let commits = "regent_db_statement_seconds_count{statement=commit of push}";
    assert_eq!(Scrape::of(&stand.client).await.figure(commits), None);
    stand.client.push_ids("q", "p", ["m"]).await;
    shows(&stand.client, &[(commits, is(1))]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_job_is_counted_and_its_partition_is_named() {
    let stand = watching("q").await;
    let client = &stand.client;
    client.push_ids("q", "p", ["m"]).await;
    for _ in 0..4 {
        let mut nack = take(client, "p").await.messages[0].item("failed");
        nack["keepOrder"] = true.into();
        assert!(client.ack_one("g", nack).await.success);
    }
    let counted =
        [("regent_problems{kind=held_job}", is(1)), ("regent_held_job_failures{queue=q,group=g,partition=p}", is(4))];
    shows(client, &counted).await;
    act(client, "jobs/dead-letter", json!({ "all": true })).await;
    shows(client, &[("regent_problems{kind=held_job}", is(0))]).await;
}
