//! The response to a pop. Decoding is strict: an unknown field or a missing required field fails the test.

use serde::Deserialize;
use serde_json::{Value, json};

/// One delivered message.
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Message {
    pub id: String,
    pub transaction_id: String,
    pub trace_id: Option<String>,
    pub data: Value,
    #[serde(default)]
    pub headers: Option<Value>,
    pub producer_sub: Option<String>,
    pub created_at: String,
    pub partition_id: String,
    pub partition: String,
    pub lease_id: String,
    pub consumer_group: String,
    /// Present in a pop by label.
    pub queue: Option<String>,
    pub delivery_attempt: i64,
    /// Present if the message has the header `queen-wait`.
    pub dead_letters_before: Option<i64>,
    /// These are present with `details=true`.
    pub offset: Option<i64>,
    pub attempt: Option<i64>,
    pub failures: Option<i64>,
    pub skipped: Option<i64>,
    /// Present with `details=true`, after the first attempt.
    pub suspect: Option<bool>,
    /// Present in a pop by label with `details=true`.
    pub retry_limit: Option<i64>,
}

impl Message {
    /// An ack item for this message, with its lease id.
    pub fn item(&self, status: &str) -> Value {
        json!({
            "transactionId": self.transaction_id,
            "partitionId": self.partition_id,
            "leaseId": self.lease_id,
            "status": status,
        })
    }

    /// An ack item that reports this message as `failed`, with a reason.
    pub fn failed(&self, reason: &str) -> Value {
        let mut item = self.item("failed");
        item["error"] = json!(reason);
        item
    }

    /// An ack item for this message, without a lease id.
    pub fn leaseless(&self, status: &str) -> Value {
        json!({ "transactionId": self.transaction_id, "partitionId": self.partition_id, "status": status })
    }
}

/// The response to one pop. The default value stands for a `204`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Popped {
    pub success: bool,
    pub queue: String,
    pub partition: String,
    pub partition_id: String,
    pub lease_id: String,
    pub consumer_group: String,
    pub messages: Vec<Message>,
    pub partitions_claimed: i64,
    /// Whether conflation was applied.
    #[serde(default)]
    pub conflation: bool,
    /// Whether the request asked for a conflation policy that differs from the group's.
    #[serde(default)]
    pub conflation_conflict: bool,
    /// Present only if the broker chose a size for the pop.
    #[serde(default)]
    pub autopilot: Option<Autopilot>,
    pub ordered: Option<bool>,
    pub lease_seconds: Option<i64>,
    pub retry_limit: Option<i64>,
    pub priority: Option<i64>,
    pub higher_priority: Option<i64>,
    pub acks_may_wait: Option<bool>,
    pub filtered: Option<bool>,
}

/// The sizes that the broker chose.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Autopilot {
    pub partitions: i64,
    pub batch: i64,
    #[serde(default)]
    pub wait_ms: Option<i64>,
}

impl Popped {
    /// The transaction ids, in order of delivery.
    pub fn ids(&self) -> Vec<&str> {
        self.messages.iter().map(|m| m.transaction_id.as_str()).collect()
    }

    /// Ack items with this status for all messages.
    pub fn items(&self, status: &str) -> Vec<Value> {
        self.messages.iter().map(|m| m.item(status)).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }
}
