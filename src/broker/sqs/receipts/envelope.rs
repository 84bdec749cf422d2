//! The reserved header in which a sent message keeps its attributes, and its history across delays and redrives.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::broker::messages::headers::{self, SEND};

/// The header's value is the JSON text of this struct. It is a stored format.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Envelope {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attributes: Option<String>,
    /// Absent if the message was sent when its segment was committed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redriven: Option<Redriven>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Redriven {
    pub source: String,
    pub receives: i64,
    pub first_received_ms: i64,
    /// The message's offset in the source queue. Releases before 0.9.0 did not store it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<i64>,
}

impl Envelope {
    pub fn read(stored: Option<&str>) -> Envelope {
        let text = stored.and_then(|stored| headers::value(stored, SEND));
        text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    /// Returns the headers to store: this envelope, and those among `earlier` that a producer has set.
    pub fn write(&self, earlier: Option<&str>) -> Option<String> {
        let kept = earlier.into_iter().flat_map(headers::entries).filter(|(name, _)| !headers::is_reserved(name));
        let mut all: Map<String, Value> = kept.map(|(name, value)| (name.into_owned(), value.into())).collect();
        if *self != Envelope::default() {
            all.extend(serde_json::to_string(self).map(|text| (SEND.to_owned(), text.into())));
        }
        (!all.is_empty()).then(|| Value::Object(all).to_string())
    }
}
