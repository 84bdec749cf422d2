//! `maxBytes` bounds what a pop leases and reads, and every partition gets its turn.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use uuid::Uuid;

use super::GROUP;
use crate::harness::{Broker, Pop, Proxy, Road, TestBroker};

const PARTITIONS: usize = 24;
const MESSAGE_BYTES: usize = 36_000;

fn small_pop(bytes: usize) -> Pop {
    Pop::queue("jobs").group(GROUP).all().batch(200).partitions(200).set("maxBytes", bytes)
}

fn picture(partition: usize, bytes: usize) -> Value {
    let noise: String = (0..bytes / 36).map(|_| Uuid::new_v4().to_string()).collect();
    json!({ "queue": "jobs", "partition": format!("p{partition}"), "payload": noise })
}

async fn cursor_versions(broker: &TestBroker) -> BTreeSet<(i64, String)> {
    let sql = "SELECT partition_id, xmin::text FROM queen.log_consumers";
    sqlx::query_as(sql).fetch_all(&broker.db.pool).await.unwrap().into_iter().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_pop_reads_and_leases_about_what_it_delivers() {
    for ordered in [true, false] {
        let writer = TestBroker::start().await;
        writer.configure("jobs", json!({ "ordered": ordered })).await;
        writer.push((0..4 * PARTITIONS).map(|nth| picture(nth, MESSAGE_BYTES)).collect()).await;
        // Only a broker that has not stored the messages must read them.
        let proxy = Proxy::to(&writer.db).await;
        let reader = Broker::start(&proxy.url, Road::Fused).await;
        let (pop, before) = (small_pop(MESSAGE_BYTES * 5 / 2), proxy.bytes_from_database());
        assert_eq!(reader.pop(&pop).await.messages.len(), 2);
        let read = proxy.bytes_from_database() - before;
        assert!(read < 16 * MESSAGE_BYTES, "ordered: {ordered}, {read} bytes");

        let before = cursor_versions(&writer).await;
        assert_eq!(reader.pop(&pop).await.messages.len(), 2);
        assert_eq!(cursor_versions(&writer).await.difference(&before).count(), 2, "ordered: {ordered}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_partition_starves_whatever_the_size_of_its_messages() {
    for ordered in [true, false] {
        let broker = TestBroker::start().await;
        broker.configure("jobs", json!({ "ordered": ordered })).await;
        let size = |partition: usize| if partition % 3 == 2 { MESSAGE_BYTES } else { 3600 };
        let push = async |partition: usize| broker.push(json!([picture(partition, size(partition))])).await;
        for partition in 0..PARTITIONS {
            push(partition).await;
        }
        let mut served = BTreeSet::new();
        for _ in 0..2 * PARTITIONS {
            let popped = broker.pop(&small_pop(20_000)).await;
            broker.ack(GROUP, popped.items("completed")).await;
            for message in popped.messages {
                push(message.partition[1..].parse().unwrap()).await;
                served.insert(message.partition);
            }
        }
        assert_eq!(served.len(), PARTITIONS, "ordered: {ordered}, {served:?}");
    }
}
