//! Bystanders within an ack's own lease on an unordered queue.

use serde_json::{Value, json};

use super::cost::Cost;
use super::{Bench, SETTINGS};
use crate::harness::{Client, Message, Pop, Road, Server, TestBroker, numbered};

fn nack(message: &Message) -> Value {
    let mut item = message.item("failed");
    (item["keepLease"], item["delayMs"]) = (true.into(), 600_000.into());
    item
}

/// Returns whether the acks have ended the lease in the first item's partition.
async fn apply(broker: &Client, items: Vec<Value>) -> bool {
    let results = broker.ack("g", items).await;
    assert!(results.iter().all(|result| result.success && !result.noop), "{results:?}");
    results[0].lease_released
}

impl Bench {
    /// The buffers of the cheapest of these acks, because each connection first reads the catalog.
    async fn cost_of_ack(&self, messages: &[Message], item: fn(&Message) -> Value) -> i64 {
        let mut least = i64::MAX;
        for message in messages {
            Cost::reset(&self.db).await;
            assert!(!apply(&self.broker, vec![item(message)]).await);
            least = least.min(Cost::read(&self.db).await.total().buffers);
        }
        least
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_does_not_look_up_the_other_messages_of_its_lease() {
    let server = tokio::task::spawn_blocking(|| Server::configured(SETTINGS)).await.unwrap();
    let bench = Bench::start(&server).await;
    bench.broker.configure("q", json!({ "ordered": false })).await;
    bench.broker.push_ids("q", "p", numbered("m", 0..2000)).await;
    let jobs = bench.broker.pop(&Pop::queue("q").group("g").all().batch(2000)).await.messages;
    let complete = |message: &Message| message.item("completed");

    let before = bench.cost_of_ack(&jobs[..12], complete).await;
    let of_nack = bench.cost_of_ack(&jobs[1900..1912], nack).await;
    assert!(of_nack < 300, "{of_nack} buffers for a nack");
    apply(&bench.broker, vec![complete(&jobs[100]), complete(&jobs[200])]).await;
    let after = bench.cost_of_ack(&jobs[12..24], complete).await;
    assert!(after <= 2 * before, "{before} buffers before the slow path, and {after} after it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partly_read_lease_gives_the_results_of_a_whole_one() {
    for road in [Road::Fused, Road::ResolutionOnly] {
        let broker = TestBroker::on(road).await;
        broker.configure("q", json!({ "ordered": false, "dedupWindowSeconds": 0 })).await;
        for _ in 0..3 {
            broker.push_ids("q", "repeats", numbered("m", 0..300)).await;
        }
        for (partition, count) in [("pair", 2), ("nacked", 50), ("purged", 50)] {
            broker.push_ids("q", partition, numbered("m", 0..count)).await;
        }
        let purge =
            "DELETE FROM queen.log_txns USING queen.log_partitions p WHERE p.id = partition_id AND name = 'purged'";
        broker.db.execute(purge).await;
        let popped = broker.pop(&Pop::queue("q").group("g").all().partitions(4).batch(8000)).await;
        assert_eq!(popped.messages.len(), 1002);
        let job =
            |partition: &str, nth| popped.messages.iter().filter(|job| job.partition == partition).nth(nth).unwrap();

        assert!(!apply(&broker, vec![job("repeats", 299).item("completed"); 2]).await);
        let copies = "SELECT log_offset FROM queen.deliveries WHERE log_offset % 300 = 299";
        assert_eq!(sqlx::query_scalar::<_, i64>(copies).fetch_all(&broker.db.pool).await.unwrap(), [899]);

        assert!(!apply(&broker, vec![nack(job("pair", 0)), nack(job("purged", 40))]).await);
        assert!(apply(&broker, vec![job("pair", 1).item("completed")]).await);
        assert!(!apply(&broker, vec![job("nacked", 0).item("completed")]).await);
        assert!(broker.ack_one("g", job("nacked", 0).item("completed")).await.noop);
        assert!(apply(&broker, vec![job("nacked", 20).item("failed")]).await);
        let leased = sqlx::query_scalar::<_, i64>("SELECT count(lease_id) FROM queen.deliveries");
        assert_eq!(leased.fetch_one(&broker.db.pool).await.unwrap(), 898 + 49);
    }
}
