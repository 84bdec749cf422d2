//! The body and attributes of a message: their rules, their digests, and how they are stored.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::error::{SqsResult, invalid};
use super::wire::is_allowed_text;
use super::wire::params::Params;
use crate::ids::Offset;
use crate::input::nesting;

/// The size limit for one message, and for all messages of a batch.
pub const BYTES_MAX: usize = 1 << 20;
pub const TRACE_ATTRIBUTE: &str = "AWSTraceHeader";
const ATTRIBUTES_MAX: usize = 10;
const NAME_CHARS_MAX: usize = 256;

/// What is stored with a message apart from its body.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Envelope {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: Attributes,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace: Option<String>,
    /// The group id in a standard queue. In a FIFO queue it is the partition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deduplication_id: Option<String>,
}

impl Envelope {
    pub fn encode(&self) -> Option<String> {
        if *self == Envelope::default() { None } else { serde_json::to_string(self).ok() }
    }

    pub fn decode(stored: Option<&str>) -> Envelope {
        stored.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }
}

pub type Attributes = BTreeMap<String, Attribute>;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attribute {
    #[serde(rename = "type")]
    pub data_type: String,
    /// In base64 if the type is binary.
    pub value: String,
}

fn is_binary(data_type: &str) -> bool {
    data_type.starts_with("Binary")
}

pub fn value_field(data_type: &str) -> &'static str {
    if is_binary(data_type) { "BinaryValue" } else { "StringValue" }
}

/// Reads and checks the message attributes or system attributes in `field`.
pub fn read_attributes(message: Params<'_>, field: &str) -> SqsResult<Attributes> {
    let given = message.members(field, Params::of)?;
    if given.len() > ATTRIBUTES_MAX {
        return Err(invalid(format!(
            "A message can have at most {ATTRIBUTES_MAX} attributes, but has {}.",
            given.len()
        )));
    }
    given.into_iter().map(|(name, fields)| Ok((name.to_owned(), read_attribute(name, fields)?))).collect()
}

fn read_attribute(name: &str, fields: Params<'_>) -> SqsResult<Attribute> {
    let require = |holds: bool, rule: &str| {
        if holds { Ok(()) } else { Err(invalid(format!("The message attribute '{name}' {rule}."))) }
    };
    let is_word = |word: &str| !word.is_empty() && word.chars().all(|c| c.is_alphanumeric() || c == '_' || c == '-');
    require(
        name.chars().count() <= NAME_CHARS_MAX && name.split('.').all(is_word),
        "must have a name of 1 to 256 letters, digits, hyphens and underscores, with single dots between them",
    )?;
    let prefix = name.split_once('.').unwrap_or_default().0.to_ascii_lowercase();
    require(prefix != "aws" && prefix != "amazon", "has a reserved prefix")?;

    let data_type = fields.text("DataType")?.unwrap_or_default();
    let base = data_type.split_once('.').filter(|(_, suffix)| !suffix.is_empty()).map_or(data_type, |(base, _)| base);
    require(
        matches!(base, "String" | "Number" | "Binary") && data_type.chars().count() <= NAME_CHARS_MAX,
        "must have the type String, Number or Binary, with an optional suffix, in at most 256 characters",
    )?;

    let value = fields.text(value_field(data_type))?.unwrap_or_default();
    require(!value.is_empty(), "must have a non-empty value of its type")?;
    require(
        is_allowed_text(value) && is_allowed_text(data_type),
        "is not valid UTF-8, or contains a character that is not allowed",
    )?;
    require(!is_binary(data_type) || STANDARD.decode(value).is_ok(), "must have a value in base64")?;
    Ok(Attribute { data_type: data_type.to_owned(), value: value.to_owned() })
}

/// The size of a message for the limits. It need not be valid, because a batch's size is checked before its entries.
pub fn size(message: Params<'_>) -> usize {
    fn text<'a>(fields: Params<'a>, name: &str) -> &'a str {
        fields.get(name).and_then(Value::as_str).unwrap_or_default()
    }
    let mut bytes = text(message, "MessageBody").len();
    for (name, fields) in message.members("MessageAttributes", Params::of).unwrap_or_default() {
        let data_type = text(fields, "DataType");
        let value = text(fields, value_field(data_type));
        bytes += name.len() + data_type.len();
        bytes += if is_binary(data_type) { value.trim_end_matches('=').len() * 3 / 4 } else { value.len() };
    }
    bytes
}

pub fn body_digest(body: &str) -> String {
    hex::encode(Md5::digest(body))
}

/// Returns `None` if there are no attributes.
pub fn attributes_digest(attributes: &Attributes) -> Option<String> {
    fn feed(digest: &mut Md5, bytes: &[u8]) {
        digest.update((bytes.len() as u32).to_be_bytes());
        digest.update(bytes);
    }
    let mut digest = Md5::new();
    for (name, Attribute { data_type, value }) in attributes {
        feed(&mut digest, name.as_bytes());
        feed(&mut digest, data_type.as_bytes());
        if is_binary(data_type) {
            digest.update([2u8]);
            feed(&mut digest, &STANDARD.decode(value).unwrap_or_default());
        } else {
            digest.update([1u8]);
            feed(&mut digest, value.as_bytes());
        }
    }
    (!attributes.is_empty()).then(|| hex::encode(digest.finalize()))
}

/// A JSON object or array is stored unchanged, so that native consumers see its structure. Other text becomes a string,
/// as does JSON that is nested too deeply for them.
pub fn payload_of(body: &str) -> Cow<'_, [u8]> {
    let is_structure = body.starts_with(['{', '[']) && body.ends_with(['}', ']']);
    if is_structure && serde_json::from_str::<IgnoredAny>(body).is_ok() && nesting::check(body.as_bytes()).is_ok() {
        return Cow::Borrowed(body.as_bytes());
    }
    Cow::Owned(serde_json::to_vec(body).unwrap_or_default())
}

pub fn body_of(payload: &[u8]) -> String {
    let content = if payload.starts_with(b"\"") { serde_json::from_slice::<String>(payload).ok() } else { None };
    content.unwrap_or_else(|| String::from_utf8_lossy(payload).into_owned())
}

/// Always has 20 digits, so that it sorts correctly as text too.
pub fn sequence_number(offset: Offset) -> String {
    format!("1{:019}", offset.0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_digest_of_attributes_is_amazons() {
        let message = json!({"A": {"timestamp": {"DataType": "Number", "StringValue": "1493147359900"}}});
        let attributes = read_attributes(Params::of(&message).unwrap(), "A").unwrap();
        assert_eq!(attributes_digest(&attributes).unwrap(), "235c5c510d26fb653d073faed50ae77c");
    }

    #[test]
    fn every_body_returns_unchanged() {
        for body in ["{ \"a\": 1.0 }", " {}", "[1] [2]", "\"quoted\"", "null", "7", "a\r\n"] {
            assert_eq!(body_of(&payload_of(body)), body);
        }
        let deep = "[".repeat(1001) + &"]".repeat(1001);
        assert_eq!((payload_of(&deep)[0], body_of(&payload_of(&deep))), (b'"', deep.clone()));
    }
}
