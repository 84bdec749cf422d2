//! Checks the records of an export file with the parsers of the API, so that an import cannot store what a request
//! could not. The checksum is no protection, because anyone can compute it.
//!
//! Size limits that depend on a broker's settings are not applied, because the exporting broker may have had others.
//! PostgreSQL checks the types of the fields, and the conditions in `store/transfer/kinds.rs`.

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::payloads;
use crate::broker::catalog::filter::Filter;
use crate::broker::catalog::options::{ConfigureRequest, partition_limits};
use crate::broker::kv;
use crate::broker::messages::headers::{Headers, HeadersError, entries, is_reserved};
use crate::broker::streams::cycle::KEY_OVERHEAD_BYTES;
use crate::broker::timers::repeat::Repeat;
use crate::broker::timers::unpack;
use crate::ids::{NAME_BYTES_MAX, TIMER_GROUP};
use crate::store::catalog::profile::QueueProfile;
use crate::store::transfer::kinds::{DEAD_LETTER, KEY, Kind, QUEUE, STREAM_STATE, TIMER};

/// The maximum length of an imported transaction id. It is higher than for pushes, because a repeating timer appends a
/// timestamp to the transaction ids of its messages.
pub(super) const TRANSACTION_ID_BYTES_MAX: usize = 2 * NAME_BYTES_MAX;
/// The default consumer group of a stream query is its name with a prefix.
const GROUP_BYTES_MAX: usize = "streams.".len() + NAME_BYTES_MAX;
const TIMER_KEY_BYTES_MAX: usize = 512;
/// More than the largest policies and tags that requests can store with a queue.
const PROFILE_BYTES_MAX: usize = 256 << 10;

/// The fields that are checked. A field has the same meaning in all types of record that have it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Fields<'a> {
    queue: Option<String>,
    partition: Option<String>,
    group: Option<String>,
    failed_group: Option<String>,
    namespace: Option<String>,
    task: Option<String>,
    query: Option<String>,
    source_queue: Option<String>,
    sink_queue: Option<String>,
    key: String,
    transaction_id: Option<String>,
    headers: Option<String>,
    filter: Option<String>,
    conflation: Option<bool>,
    repeat: Option<String>,
    mode: Option<String>,
    subscribed_at: Option<String>,
    history_seconds: Option<i64>,
    retries: Option<i64>,
    attempts: Option<i64>,
    expired_lease_ends: Option<Vec<i64>>,
    version: i64,
    bytes: usize,
    zstd: bool,
    encrypted: bool,
    #[serde(borrow)]
    payload: Option<&'a RawValue>,
    payload_base64: Option<&'a str>,
}

fn require(condition: bool, otherwise: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(otherwise.to_owned()) }
}

/// Checks one line that holds a record other than a message.
pub(super) fn record(kind: &Kind, line: &str) -> Result<(), String> {
    let fields: Fields<'_> =
        serde_json::from_str(line).map_err(|error| error.to_string().replace(" at line 1 column ", " at column "))?;
    fields.check_lengths(kind)?;
    fields.check_counters()?;
    fields.check_filter()?;
    fields.headers.as_deref().map_or(Ok(()), headers)?;
    let lacks_time = fields.mode.as_deref() == Some("timestamp") && fields.subscribed_at.is_none();
    require(!lacks_time, "the mode timestamp needs subscribedAt")?;
    if kind.has_payload() {
        fields.check_payload(kind)?;
    }
    match kind {
        _ if *kind == QUEUE => queue_options(line),
        _ if *kind == TIMER => fields.check_timer(),
        _ if *kind == KEY => fields.check_key(),
        _ => Ok(()),
    }
}

impl Fields<'_> {
    fn check_lengths(&self, kind: &Kind) -> Result<(), String> {
        let id_bytes_max = if *kind == DEAD_LETTER { TRANSACTION_ID_BYTES_MAX } else { NAME_BYTES_MAX };
        let names = [
            ("queue", &self.queue, NAME_BYTES_MAX),
            ("partition", &self.partition, NAME_BYTES_MAX),
            ("group", &self.group, GROUP_BYTES_MAX),
            ("failedGroup", &self.failed_group, GROUP_BYTES_MAX),
            ("namespace", &self.namespace, NAME_BYTES_MAX),
            ("task", &self.task, NAME_BYTES_MAX),
            ("query", &self.query, NAME_BYTES_MAX),
            ("sourceQueue", &self.source_queue, NAME_BYTES_MAX),
            ("sinkQueue", &self.sink_queue, NAME_BYTES_MAX),
            ("transactionId", &self.transaction_id, id_bytes_max),
        ];
        let long = names.into_iter().find(|(_, name, most)| name.as_ref().is_some_and(|name| name.len() > *most));
        long.map_or(Ok(()), |(field, _, most)| Err(format!("{field} is longer than {most} bytes")))
    }

    fn check_counters(&self) -> Result<(), String> {
        let counters = [
            ("historySeconds", self.history_seconds),
            ("retries", self.retries),
            ("attempts", self.attempts),
            ("expiredLeaseEnds", self.expired_lease_ends.iter().flatten().copied().min().filter(|end| *end < -1)),
        ];
        let negative = counters.into_iter().find(|(_, count)| count.is_some_and(i64::is_negative));
        negative.map_or(Ok(()), |(field, _)| Err(format!("{field} must not be negative")))
    }

    fn check_filter(&self) -> Result<(), String> {
        let Some(text) = &self.filter else { return Ok(()) };
        let filter = Filter::parse(text).map_err(|error| format!("filter: {error}"))?;
        require(filter.is_some(), "filter must name a header, or be null")?;
        require(self.conflation != Some(true), "a group with conflation cannot have a filter")
    }

    fn check_payload(&self, kind: &Kind) -> Result<(), String> {
        let payload = payloads::read(self.payload, self.payload_base64)?;
        if *kind == STREAM_STATE {
            // The storage limits trust this field. Escaping a key or encrypting a value at most doubles its size.
            let least = if self.encrypted { payload.len() / 2 } else { KEY_OVERHEAD_BYTES + payload.len() };
            require(self.bytes >= least + self.key.len() / 2, "bytes is less than the size of the key and its value")?;
        }
        if *kind == TIMER && self.zstd && !self.encrypted {
            return json_payload(&unpack(&payload).map_err(|why| format!("payload: {why}"))?);
        }
        // A timer can become a dead letter because its payload is unreadable.
        let is_failed_timer = *kind == DEAD_LETTER && self.group.as_deref() == Some(TIMER_GROUP);
        if self.payload_base64.is_none() || is_failed_timer { Ok(()) } else { json_payload(&payload) }
    }

    fn check_timer(&self) -> Result<(), String> {
        if !(1..=TIMER_KEY_BYTES_MAX).contains(&self.key.len()) {
            return Err(format!("key must have 1 to {TIMER_KEY_BYTES_MAX} bytes"));
        }
        let Some(repeat) = &self.repeat else { return Ok(()) };
        Repeat::stored_error(repeat).map_or(Ok(()), Err)
    }

    fn check_key(&self) -> Result<(), String> {
        kv::check_namespace(self.namespace.as_deref().unwrap_or_default())?;
        require(!self.key.is_empty(), "key must not be empty")?;
        require(self.version > 0, "version must be at least 1")
    }
}

/// A queue's record has the form of a configure request.
fn queue_options(line: &str) -> Result<(), String> {
    let mut record: Map<String, Value> = serde_json::from_str(line).map_err(|error| error.to_string())?;
    // With this field, the parser would ignore the fields that are stored.
    record.remove("options");
    let is_fifo = record.get("profile").is_some_and(|profile| profile["fifo"] == true);
    record.remove("profile").filter(|profile| !profile.is_null()).map_or(Ok(()), queue_profile)?;
    let options = ConfigureRequest::parse(record.clone()).and_then(|request| request.apply(None));
    let options = options.map_err(|error| error.to_string())?;
    partition_limits::check_queue_kind(&options, is_fifo).map_err(|error| error.to_string())?;
    // The parser corrects these options instead of rejecting them, but the import stores the file's values.
    for (name, corrected) in
        [("minPopWaitTime", options.min_pop_wait_time), ("dedupWindowSeconds", options.dedup_window_seconds)]
    {
        if let Some(given) = record.get(name).filter(|given| **given != corrected) {
            return Err(format!("{name} is out of range, got {given}"));
        }
    }
    Ok(())
}

fn queue_profile(json: Value) -> Result<(), String> {
    require(
        json.is_object() && json.to_string().len() <= PROFILE_BYTES_MAX,
        "profile must be an object of at most 256 KiB",
    )?;
    let profile: QueueProfile = serde_json::from_value(json).map_err(|error| format!("profile: {error}"))?;
    let is_valid = |target: &String| target.len() <= NAME_BYTES_MAX && profile.receives_max > 0;
    require(
        profile.dead_letter_queue.as_ref().is_none_or(is_valid),
        "profile has an invalid deadLetterQueue or receivesMax",
    )
}

/// Checks stored headers. Unlike those of a push, they can include the headers that a broker adds in a replay.
pub(super) fn headers(json: &str) -> Result<(), String> {
    let parsed = Headers::parse(json).or_else(|_| {
        let mut all: Map<String, Value> = serde_json::from_str(json).map_err(|_| HeadersError::NotAnObject)?;
        all.retain(|name, value| !(name.starts_with("queen-") && name != "queen-wait" && value.is_string()));
        Headers::parse(&Value::Object(all).to_string())
    });
    parsed.map_err(|error| error.to_string())?;
    let is_as_stored = |name: &str| !is_reserved(name) || !name.contains(char::is_uppercase);
    require(
        entries(json).all(|(name, _)| is_as_stored(&name)),
        "headers that start with queen- must be in lower case",
    )?;
    require(json.starts_with('{'), "headers must be an object")
}

/// Responses embed stored payloads unchanged, so one that is not JSON would make a whole response unreadable.
pub(super) fn json_payload(payload: &[u8]) -> Result<(), String> {
    require(serde_json::from_slice::<&RawValue>(payload).is_ok(), "the payload must be JSON")
}
