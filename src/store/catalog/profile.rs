//! The profile of a queue: what a protocol adapter stores with it, in the column `queen.queues.profile`.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct QueueProfile {
    /// Whether the adapter delivers each partition in order.
    pub fifo: bool,
    /// The attributes that clients have set. Only the adapter interprets them.
    pub attributes: BTreeMap<String, String>,
    pub tags: BTreeMap<String, String>,
    /// The queue to which a message is moved after `receives_max` receives.
    pub dead_letter_queue: Option<String>,
    pub receives_max: i32,
    /// When the attributes last changed, in Unix milliseconds.
    pub modified_at_ms: i64,
    pub purged_at_ms: Option<i64>,
}

/// The value of the column, which is `None` for a native queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredProfile(pub Option<Arc<QueueProfile>>);

impl From<Option<Value>> for StoredProfile {
    /// An unreadable profile counts as absent, because an error would fail a lookup that other queues share.
    fn from(column: Option<Value>) -> StoredProfile {
        StoredProfile(column.and_then(|json| serde_json::from_value(json).ok()).map(Arc::new))
    }
}

impl StoredProfile {
    pub fn to_json(&self) -> Option<Value> {
        serde_json::to_value(self.0.as_deref()?).ok()
    }
}
