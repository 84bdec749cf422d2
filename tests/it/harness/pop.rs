//! A builder for pop requests.

use serde_json::{Value, json};

use super::client::encode;
use super::message::Message;

#[derive(Clone, Debug)]
pub struct Pop {
    path: String,
    query: Vec<(String, String)>,
}

impl Pop {
    /// A pop from any partition of a queue.
    pub fn queue(queue: &str) -> Pop {
        Pop { path: format!("/api/v1/pop/queue/{}", encode(queue)), query: Vec::new() }
    }

    /// A pop from one named partition.
    pub fn partition(queue: &str, partition: &str) -> Pop {
        let mut pop = Pop::queue(queue);
        pop.path.push_str("/partition/");
        pop.path.push_str(&encode(partition));
        pop
    }

    /// A pop from the queues that match a namespace or task.
    pub fn discover() -> Pop {
        Pop { path: "/api/v1/pop".to_owned(), query: Vec::new() }
    }

    /// The pop that Regent's own workers send by default, for the group `g` and this many free slots. It does not wait yet.
    pub fn worker(queue: &str, slots: i64) -> Pop {
        let pop = Pop::queue(queue).group("g").all().set("guardStart", true).lease(30).set("preferLeaseTime", true);
        pop.offering(slots, 5)
    }

    /// Adds the parameters that Regent's own workers send with every pop. `deliveries_max` is their `maxDeliveries`.
    pub fn offering(self, slots: i64, deliveries_max: u16) -> Pop {
        let pop = self.batch(slots).partitions(slots).set("conflation", false).set("strictConflation", true);
        pop.set("details", true).set("fallbackMaxDeliveries", deliveries_max)
    }

    /// Adds a query parameter.
    pub fn set(mut self, key: &str, value: impl ToString) -> Pop {
        self.query.push((key.to_owned(), value.to_string()));
        self
    }

    pub fn group(self, group: &str) -> Pop {
        self.set("consumerGroup", group)
    }

    /// Makes a new group start at the oldest retained message.
    pub fn all(self) -> Pop {
        self.set("subscriptionMode", "all")
    }

    pub fn batch(self, messages: i64) -> Pop {
        self.set("batch", messages)
    }

    pub fn partitions(self, count: i64) -> Pop {
        self.set("partitions", count)
    }

    pub fn lease(self, seconds: i64) -> Pop {
        self.set("leaseSeconds", seconds)
    }

    /// Makes the pop a long poll with this timeout.
    pub fn wait_ms(self, timeout_ms: i64) -> Pop {
        self.set("wait", "true").set("timeout", timeout_ms)
    }

    pub fn auto_ack(self) -> Pop {
        self.set("autoAck", "true")
    }

    /// The request's path and query string.
    pub fn target(&self) -> String {
        let pairs: Vec<String> = self.query.iter().map(|(k, v)| format!("{}={}", encode(k), encode(v))).collect();
        if pairs.is_empty() { self.path.clone() } else { format!("{}?{}", self.path, pairs.join("&")) }
    }
}

impl Message {
    /// The item with which Regent's own workers complete a message from [`Pop::worker`].
    pub fn worker_item(&self) -> Value {
        json!({
            "transactionId": self.transaction_id,
            "partitionId": self.partition_id,
            "leaseId": self.lease_id,
            "offset": self.offset.unwrap(),
        })
    }
}
