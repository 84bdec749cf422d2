//! Converts one input record (a JSON value, text line or CSV row) into a message of a push request.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use clap::Args;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::cli::client::with_raw_text;
use crate::cli::names::suggestion;
use crate::cli::output::{CliResult, Failure};
use crate::cli::values::{duration, header, milliseconds};
use crate::ids::NAME_BYTES_MAX;
use crate::input::nesting;

/// How many field names an error message lists.
const LISTED_FIELDS: usize = 12;

/// Everything about a message except its payload.
#[derive(Clone, Debug, Args)]
pub struct Envelope {
    /// Partition to push to. Messages in one partition are delivered in order [default: Default]
    #[arg(long, short, value_name = "NAME")]
    partition: Option<String>,
    /// Take each message's partition from this field of its payload. Write a nested field as customer.id
    #[arg(long, value_name = "FIELD", conflicts_with_all = ["partition", "text"])]
    partition_field: Option<String>,
    /// Deduplication id of the message (its transactionId). A repeated push with the same id to the same partition is
    /// not stored again. Requires exactly one payload argument
    #[arg(long, value_name = "ID", conflicts_with = "each")]
    pub id: Option<String>,
    /// Take each message's deduplication id from this field of its payload. An interrupted push can then be repeated
    /// without storing messages twice
    #[arg(long, value_name = "FIELD", conflicts_with_all = ["id", "text"])]
    id_field: Option<String>,
    /// Header to send with every message, such as type=order.paid. Repeat the flag to send several headers
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
    /// Deliver the messages after this delay, such as 90s, 15m, 1h or 2d. Until then, `regent timers` lists them
    #[arg(long, value_name = "TIME", value_parser = duration)]
    delay: Option<Duration>,
    /// Deliver each message only after its consumer group has finished all earlier messages of the partition. This sets
    /// the header queen-wait, and is needed only on a queue with ordered=false
    #[arg(long)]
    wait_for_earlier: bool,
}

impl Envelope {
    pub fn check(&self) -> CliResult {
        let mut names = HashSet::new();
        match self.headers.iter().find(|(name, _)| !names.insert(name.to_ascii_lowercase())) {
            Some((name, _)) => Err(Failure::Usage(format!("--header {name} is given more than once"))),
            None => Ok(()),
        }
    }

    /// Builds a message with only the parts that all messages share.
    pub fn sample(&self, queue: &str) -> Result<String, String> {
        Envelope { partition_field: None, id_field: None, ..self.clone() }.item(queue, "1")
    }

    /// Builds the JSON for one message of a push request. `payload` must be valid JSON.
    pub fn item(&self, queue: &str, payload: &str) -> Result<String, String> {
        nesting::check(payload.as_bytes()).map_err(|error| format!("the {error}"))?;
        let mut item = json!({ "queue": queue });
        for (key, fixed, field) in
            [("partition", &self.partition, &self.partition_field), ("transactionId", &self.id, &self.id_field)]
        {
            let taken = field.as_deref().map(|field| name_in(payload, field)).transpose()?;
            if let Some(value) = taken.or_else(|| fixed.clone()) {
                item[key] = Value::String(value);
            }
        }
        // An id makes it safe to send a message again whose commit had an unknown outcome. Delayed ones are never resent.
        if self.delay.is_none() && item.get("transactionId").is_none() {
            item["transactionId"] = Uuid::now_v7().to_string().into();
        }
        if !self.headers.is_empty() {
            item["headers"] = self.headers.iter().cloned().collect();
        }
        if self.wait_for_earlier {
            item["headers"]["queen-wait"] = "earlier".into();
        }
        if let Some(delay) = self.delay {
            item["delayMs"] = milliseconds(delay).into();
        }
        Ok(with_raw_text(&item, "payload", payload))
    }
}

/// Extracts `field` from a JSON record, for use as a partition name or message id. A number is used as written, so
/// that a long one stays exact.
fn name_in(record: &str, field: &str) -> Result<String, String> {
    let json = find(record, field)?;
    let name = match json.as_bytes().first() {
        Some(b'"') => serde_json::from_str(json).map_err(|_| format!("the field {field:?} is not valid Unicode"))?,
        Some(b'{' | b'[' | b'n') => return Err(format!("the field {field:?} must be a string or a number")),
        Some(b'-' | b'0'..=b'9') if !is_plain_number(json) => {
            return Err(format!(
                "the field {field:?} is the number {json}, which has several spellings, and each would be another \
                 partition or id. Write it as a string, or in its plain form, such as 7 instead of 7.0 or 7e0"
            ));
        }
        _ => json.to_owned(),
    };
    // Validate the name before anything is sent. The broker would silently replace an empty name with a default, and
    // would reject other bad names only after part of the input was stored.
    match name.len() {
        0 => Err(format!("the field {field:?} is empty")),
        length if length > NAME_BYTES_MAX => Err(format!("the field {field:?} is longer than {NAME_BYTES_MAX} bytes")),
        _ if name.contains('\0') => Err(format!("the field {field:?} contains a NUL character")),
        _ => Ok(name),
    }
}

/// Whether a JSON number has no exponent, needless zero or needless sign. Each value has exactly one such spelling.
fn is_plain_number(json: &str) -> bool {
    let is_padded = json.contains('.') && json.ends_with('0');
    !(is_padded || json.contains(['e', 'E']) || json == "-0")
}

/// Returns the JSON text of the field `path`. `a.b` means the field named "a.b" if it exists, or else `b` inside `a`.
fn find<'a>(object: &'a str, path: &str) -> Result<&'a str, String> {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_str(object).map_err(|_| {
        let advice = if object.starts_with('[') { ". To split an array into messages, pass --each" } else { "" };
        format!("expected an object with the field {path:?}{advice}")
    })?;
    if let Some(value) = fields.get(path) {
        return Ok(value.get());
    }
    if let Some((inner, rest)) = path.split_once('.').and_then(|(first, rest)| Some((*fields.get(first)?, rest))) {
        return find(inner.get(), rest);
    }
    let names = || fields.keys().map(String::as_str);
    let listed: Vec<&str> = names().take(LISTED_FIELDS).collect();
    Err(format!("there is no field {path:?} (found: {}).{}", listed.join(", "), suggestion(path, names())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_taken_from_fields_as_they_were_written() {
        let record =
            r#"{"n": 123456789012345678901, "a.b": "M\u00fcller", "a": {"b": 1, "c": true}, "e": "", "z": null}"#;
        for (field, name) in [("n", "123456789012345678901"), ("a.b", "Müller"), ("a.c", "true")] {
            assert_eq!(name_in(record, field).as_deref(), Ok(name));
        }
        for (field, words) in
            [("e", "empty"), ("z", "string or"), ("a", "string or"), ("N", "mean n?"), ("n.x", "object")]
        {
            assert!(name_in(record, field).is_err_and(|why| why.contains(words)), "{field}");
        }
        assert!(name_in("[{}]", "id").is_err_and(|why| why.contains("--each")));
        let long = json!({"id": "x".repeat(NAME_BYTES_MAX + 1)}).to_string();
        assert!(name_in(&long, "id").is_err_and(|why| why.contains("longer")));
    }
}
