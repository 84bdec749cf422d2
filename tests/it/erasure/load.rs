//! Erasures of a partition to which clients are pushing, and from which they are consuming, on two brokers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use serde_json::json;

use super::{assert_erased, delete, secret};
use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually};

/// Messages are numbered in the order of their pushes.
#[derive(Default)]
struct Traffic {
    pushed: Cell<usize>,
    /// The messages whose erasure has been confirmed.
    erased: RefCell<BTreeSet<usize>>,
    received: RefCell<BTreeSet<usize>>,
    is_over: Cell<bool>,
}

impl Traffic {
    async fn produce(&self, client: &Client) {
        while !self.is_over.get() {
            let next = self.pushed.get();
            let results = client.push((next..next + 3).map(|n| secret(&n.to_string())).collect()).await;
            assert_eq!(results[0].offset.map(|offset| offset.to_string()), Some(next.to_string()));
            self.pushed.set(next + 3);
        }
    }

    async fn take(&self, client: &Client, group: &str, batch: i64, status: &str) {
        let erased = self.erased.borrow().clone();
        let popped = client.pop(&Pop::queue("q").group(group).all().batch(batch).lease(3600).wait_ms(50)).await;
        for message in &popped.messages {
            let number: usize = message.transaction_id.parse().unwrap();
            assert!(!erased.contains(&number), "{group} received message {number} after its erasure");
            self.received.borrow_mut().extend((status == "completed").then_some(number));
        }
        if !popped.is_empty() {
            client.ack(group, popped.items(status)).await;
        }
    }

    async fn consume(&self, client: &Client, group: &str, status: &str) {
        while !self.is_over.get() {
            self.take(client, group, 2, status).await;
        }
    }

    /// Returns the first message that was pushed after the last erasure of the whole partition.
    async fn erase(&self, clients: [&Client; 2]) -> usize {
        let mut kept_from = 0;
        for (round, path) in
            [Some("q/partitions/p"), None, None, Some("q/messages"), None, None].into_iter().enumerate()
        {
            let enough = self.pushed.get() + 9;
            eventually(PATIENCE, async || self.pushed.get() >= enough).await;
            let (client, last) = (clients[round % 2], self.pushed.get() - 1);
            if let Some(path) = path {
                delete(client, path).await.expect(200);
                self.erased.borrow_mut().extend(0..=last);
                kept_from = self.pushed.get() + 3;
            } else {
                delete(client, &format!("q/partitions/p/messages/{last}")).await.expect(200);
                self.erased.borrow_mut().insert(last);
            }
        }
        self.is_over.set(true);
        kept_from
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_load_no_erased_message_is_delivered_and_no_other_is_lost() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    for is_ordered in [true, false] {
        broker.configure("q", json!({"ordered": is_ordered})).await;
        let traffic = Traffic::default();
        let (kept_from, (), (), (), ()) = tokio::join!(
            traffic.erase([&broker, &other]),
            traffic.produce(&broker),
            traffic.consume(&broker, "g", "completed"),
            traffic.consume(&other, "g", "completed"),
            traffic.consume(&other, "failing", "dlq"),
        );
        let erased = traffic.erased.borrow().clone();
        eventually(PATIENCE, async || {
            traffic.take(&broker, "g", 1000, "completed").await;
            (kept_from..traffic.pushed.get()).all(|n| erased.contains(&n) || traffic.received.borrow().contains(&n))
        })
        .await;
        let letters = sqlx::query_scalar::<_, String>("SELECT transaction_id FROM queen.dead_letters");
        for id in letters.fetch_all(&broker.db.pool).await.unwrap() {
            assert!(!erased.contains(&id.parse::<usize>().unwrap()), "message {id} is still a dead letter");
        }
        delete(&broker, "q/messages").await.expect(200);
        assert_erased(&broker.db).await;
        broker.delete_queue("q").await;
    }
}
