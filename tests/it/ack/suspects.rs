//! Messages that are close to `maxDeliveries`, beside other pops, partitions and queue options.

use futures_util::future::join_all;
use serde_json::json;
use tokio::io::AsyncReadExt;

use super::GROUP;
use super::max_deliveries::{expire, letters};
use crate::harness::{BrokerProcess, Client, PATIENCE, Pop, Popped, TestBroker, eventually, numbered, open};

fn named(queue: &str, partition: &str) -> Pop {
    Pop::partition(queue, partition).group(GROUP).all().batch(100).lease(3600)
}

/// Delivers a partition so many times without an ack.
async fn crash(broker: &TestBroker, queue: &str, partition: &str, times: usize) {
    for _ in 0..times {
        assert!(!broker.pop(&named(queue, partition)).await.is_empty());
        expire(broker, queue).await;
    }
}

async fn complete(client: &Client, popped: &Popped) {
    assert!(client.ack(GROUP, popped.items("completed")).await.iter().all(|result| result.success));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_pops_of_one_process_make_dead_letters_only_of_the_poison() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    let clients: [&Client; 2] = [&broker, &other];
    for limit in [2, 5] {
        let queue = format!("q{limit}");
        broker.configure(&queue, json!({ "maxDeliveries": limit })).await;
        broker.push_ids(&queue, "p0", ["poison0"]).await;
        broker.push_ids(&queue, "p1", ["m0", "poison1"]).await;
        for partition in numbered("p", 2..6) {
            broker.push_ids(&queue, &partition, numbered("m", 0..2)).await;
        }
        let pop = Pop::queue(&queue).group(GROUP).all().batch(10);
        eventually(6 * PATIENCE, async || {
            let batches = join_all((0..6).map(|nth| clients[nth % 2].pop(&pop))).await;
            if batches.iter().flat_map(Popped::ids).any(|id| id.starts_with("poison")) {
                expire(&broker, &queue).await;
            } else {
                join_all(batches.iter().filter(|popped| !popped.is_empty()).map(|popped| complete(&broker, popped)))
                    .await;
            }
            broker.get(&format!("/api/v1/resources/queues/{queue}/depth?group={GROUP}")).await.json()["pending"] == 0
        })
        .await;
        let mut letters = letters(&broker, &queue).await;
        letters.sort();
        assert_eq!(letters, ["poison0", "poison1"], "limit {limit}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_last_chance_excludes_only_the_other_suspects_of_its_group() {
    let broker = TestBroker::start().await;
    for (queue, partition, crashes) in
        [("q", "healthy", 0), ("q", "one", 1), ("q", "two", 1), ("q", "last", 2), ("other", "last", 2)]
    {
        broker.configure(queue, json!({ "maxDeliveries": 3, "namespace": queue })).await;
        broker.push_ids(queue, partition, ["m0", "m1"]).await;
        crash(&broker, queue, partition, crashes).await;
    }
    for suspect in [broker.pop(&named("q", "one")).await, broker.pop(&named("q", "two")).await] {
        assert_eq!(suspect.ids(), ["m0"]);
        assert!(broker.pop(&named("q", "last")).await.is_empty());
        complete(&broker, &suspect).await;
    }
    let last = broker.pop(&named("q", "last")).await;
    assert_eq!(last.ids(), ["m0"]);
    let any = Pop::queue("q").group(GROUP).batch(100);
    assert_eq!(broker.pop(&any).await.partition, "healthy");
    assert!(broker.pop(&any).await.is_empty());
    // Only a consumer that pops by label is taken to serve several queues.
    assert!(broker.pop(&Pop::discover().set("namespace", "other").group(GROUP).all()).await.is_empty());
    assert_eq!(broker.pop(&named("other", "last")).await.ids(), ["m0"]);

    // A suspect that was blocked goes before the one that has just had its turn.
    broker.ack(GROUP, last.items("retry")).await;
    assert_eq!(broker.pop(&any.wait_ms(30_000)).await.ids(), ["m1"]);

    broker.db.expire_leases().await;
    broker.db.store().await.purge_leases(100).await.unwrap();
    assert_eq!(broker.db.row_counts().await["suspect_leases"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wide_pops_serve_suspects_and_healthy_partitions_in_turn() {
    let broker = TestBroker::start().await;
    for (sick, healthy, pop) in [("q", "q", Pop::queue("q")), ("a", "b", Pop::discover().set("namespace", "a"))] {
        for queue in [healthy, sick] {
            broker.configure(queue, json!({ "maxDeliveries": 3, "namespace": sick })).await;
        }
        broker.push_ids(sick, "suspects", numbered("s", 0..20)).await;
        crash(&broker, sick, "suspects", 1).await;
        let (pop, mut suspects) = (pop.group(GROUP).all().batch(100).partitions(10).wait_ms(30_000), 0);
        for id in numbered("h", 0..8) {
            broker.push_ids(healthy, "healthy", [id]).await;
            let popped = broker.pop(&pop).await;
            if popped.ids().iter().any(|id| id.starts_with('s')) {
                assert_eq!(popped.messages.len(), 1);
                suspects += 1;
            }
            complete(&broker, &popped).await;
        }
        assert!((3..=5).contains(&suspects), "{suspects} of 8 pops delivered a suspect of {sick}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspect_does_not_wait_for_a_full_batch() {
    let broker = TestBroker::start().await;
    let process = BrokerProcess::on(&broker.db.url).await;
    let client = process.client();
    broker.configure("q", json!({ "maxDeliveries": 3, "minPopWaitTime": 2000 })).await;
    broker.push_ids("q", "p", ["m0", "m1"]).await;
    crash(&broker, "q", "p", 1).await;
    for id in ["m0", "m1"] {
        let popped = client.pop(&Pop::queue("q").group(GROUP).batch(100).wait_ms(30_000)).await;
        assert_eq!(popped.ids(), [id]);
        complete(&client, &popped).await;
    }
    assert_eq!(client.metric("queen_pop_fill_wait_total").await, 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspect_of_an_unordered_queue_does_not_wait_for_a_full_batch() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "ordered": false, "maxDeliveries": 2, "minPopWaitTime": 2000 })).await;
    broker.push_ids("q", "p", ["m0", "m1"]).await;
    assert_eq!(broker.pop(&named("q", "p")).await.messages.len(), 2);
    broker.db.execute("UPDATE queen.deliveries SET due_at = now()").await;
    broker.db.execute("UPDATE queen.log_consumers SET next_due = '-infinity'").await;
    let process = BrokerProcess::on(&broker.db.url).await;
    let client = process.client();
    for _ in 0..2 {
        let popped = client.pop(&Pop::queue("q").group(GROUP).batch(100).wait_ms(30_000)).await;
        assert_eq!(popped.messages.len(), 1);
        complete(&client, &popped).await;
    }
    assert_eq!(client.metric("queen_pop_fill_wait_total").await, 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_that_dies_while_it_reads_the_response_counts() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "maxDeliveries": 2 })).await;
    // The payload is larger than the socket buffers, so the broker cannot finish the response.
    let payload = "x".repeat(12 << 20);
    broker.push(json!([{ "queue": "q", "partition": "p", "transactionId": "huge", "payload": payload }])).await;
    broker.push_ids("q", "p", ["harmless"]).await;
    let pop = named("q", "p").wait_ms(30_000);
    for _ in 0..2 {
        let mut stream =
            open(broker.address, format!("GET {} HTTP/1.1\r\nHost: r\r\n\r\n", pop.target()).as_bytes()).await;
        stream.read_exact(&mut [0; 1024]).await.unwrap();
    }
    assert_eq!(broker.pop(&pop).await.ids(), ["harmless"]);
    assert_eq!(letters(&broker, "q").await, ["huge"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_retry_acks_count_as_stuck_whatever_the_limit() {
    // A separate process, because the brokers in this process share their metrics.
    let broker = TestBroker::start().await;
    let process = BrokerProcess::on(&broker.db.url).await;
    let client = process.client();
    for (queue, limit, total) in [("low", 3, 2.0), ("high", 100, 4.0)] {
        client.configure(queue, json!({ "maxDeliveries": limit })).await;
        client.push_ids(queue, "p", ["m0"]).await;
        for _ in 0..7 {
            client.ack(GROUP, client.pop(&named(queue, "p")).await.items("retry")).await;
        }
        assert_eq!(client.metric("regent_pop_stuck_deliveries_total").await, total);
    }
}
