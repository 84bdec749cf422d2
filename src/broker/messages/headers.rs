//! Message headers: names and string values that travel beside the payload.
//!
//! Headers are validated once, where they enter the broker. From there on they are the text of a JSON object, which is stored and
//! copied into responses without being parsed again.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use thiserror::Error;

/// The maximum number of headers that a producer can set on one message.
const COUNT_MAX: usize = 64;
pub const NAME_BYTES_MAX: usize = 64;
/// The maximum total size of the header names and values that a producer can set on one message.
const BYTES_MAX: usize = 8 << 10;
/// Except for [`WAIT`], only the broker sets headers with this prefix. Those do not count against the limits.
const RESERVED_PREFIX: &str = "queen-";
/// The header of a replayed dead letter that holds the transaction id of the original push.
const ORIGINAL_TRANSACTION_ID: &str = "queen-original-transaction-id";
/// The header that names the only consumer group for which a dead letter was replayed. It is always the first header,
/// so that a pop can detect it without parsing the others.
const ONLY_GROUP: &str = "queen-only-group";
/// The header with which a producer makes a message wait for the earlier ones of its partition, and its only value.
const WAIT: &str = "queen-wait";
const EARLIER: &str = "earlier";
/// The header in which a message that was sent through SQS keeps its attributes. A delayed one always has it.
pub const SEND: &str = "queen-send";
/// The headers of a removed message's placeholder. No group has an empty name, so it is hidden from all of them.
pub const REMOVED: &str = r#"{"queen-only-group":"","queen-removed":"true"}"#;

/// The headers of one message, as a compact JSON object with at least one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Headers(String);

/// The reason why headers were rejected. Every error text begins with the word `headers`, so that a caller can put the
/// path of the enclosing JSON object before it.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum HeadersError {
    #[error("headers must be an object whose values are strings")]
    NotAnObject,
    /// A header name is invalid. Holds the name, truncated if it is too long.
    #[error(
        "headers has the invalid name {0:?}: a name is 1 to {NAME_BYTES_MAX} characters from A-Z, a-z, 0-9, '.', '_' and '-'"
    )]
    Name(String),
    #[error("headers.{0} cannot be set: names that start with {RESERVED_PREFIX} are reserved for the broker")]
    Reserved(String),
    #[error("headers.{WAIT} must be \"{EARLIER}\"")]
    Wait,
    #[error("headers.{0} is given more than once")]
    Repeated(String),
    #[error("headers.{0} must be a string of valid Unicode")]
    Value(String),
    #[error("headers must not have more than {COUNT_MAX} entries")]
    TooMany,
    #[error("headers must not exceed {BYTES_MAX} bytes, counting all names and values")]
    TooLarge,
}

impl Headers {
    /// Validates the JSON text of a `headers` field. `null` and `{}` mean that the message has no headers.
    pub fn parse(json: &str) -> Result<Option<Headers>, HeadersError> {
        if json == "null" {
            return Ok(None);
        }
        // Check the type first, because serde's error for a string would quote the whole string.
        if !json.starts_with('{') {
            return Err(HeadersError::NotAnObject);
        }
        let members = members_of(json).ok_or(HeadersError::NotAnObject)?;
        if members.len() > COUNT_MAX {
            return Err(HeadersError::TooMany);
        }
        let mut checked = Map::with_capacity(members.len());
        let mut bytes = 0;
        for (name, value) in members {
            let name = checked_name(name)?;
            let value = text_of(value);
            if name == WAIT && value.as_deref() != Some(EARLIER) {
                return Err(HeadersError::Wait);
            }
            let Some(value) = value else { return Err(HeadersError::Value(name)) };
            bytes += name.len() + value.len();
            if bytes > BYTES_MAX {
                return Err(HeadersError::TooLarge);
            }
            if checked.keys().any(|earlier| earlier.eq_ignore_ascii_case(&name)) {
                return Err(HeadersError::Repeated(name));
            }
            checked.insert(name, value.into());
        }
        Ok((!checked.is_empty()).then(|| Headers(Value::Object(checked).to_string())))
    }

    /// Builds the headers of a replayed dead letter from its stored headers. A message that is replayed a second time
    /// keeps the transaction id of its first push.
    pub fn of_replay(stored: Option<&str>, transaction_id: &str, only_group: Option<&str>) -> Headers {
        let mut headers = Map::new();
        headers.extend(only_group.map(|group| (ONLY_GROUP.to_owned(), group.into())));
        headers.insert(ORIGINAL_TRANSACTION_ID.to_owned(), transaction_id.into());
        let kept = stored.into_iter().flat_map(entries).filter(|(name, _)| name != ONLY_GROUP);
        headers.extend(kept.map(|(name, value)| (name.into_owned(), value.into())));
        Headers(Value::Object(headers).to_string())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn into_string(self) -> String {
        self.0
    }
}

/// Iterates over the names and values of stored headers, in their stored order.
pub fn entries(stored: &str) -> impl Iterator<Item = (Cow<'_, str>, Cow<'_, str>)> {
    let members = members_of(stored).unwrap_or_default();
    members.into_iter().filter_map(|(name, value)| Some((text_of(name)?, text_of(value)?)))
}

/// Finds a header by its name, in any case.
pub fn value<'a>(stored: &'a str, name: &str) -> Option<Cow<'a, str>> {
    entries(stored).find(|(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// The only consumer group that may receive a message with these stored headers. `None` means every group.
pub fn only_group(stored: &str) -> Option<Cow<'_, str>> {
    stored.strip_prefix("{\"").filter(|rest| rest.starts_with(ONLY_GROUP))?;
    value(stored, ONLY_GROUP)
}

/// For a replayed dead letter, the transaction id of the original push.
pub fn original_transaction_id(stored: &str) -> Option<Cow<'_, str>> {
    if stored.contains(ORIGINAL_TRANSACTION_ID) { value(stored, ORIGINAL_TRANSACTION_ID) } else { None }
}

/// Whether a message with these stored headers waits until its group has finished the partition's earlier messages.
pub fn waits_for_earlier(stored: &str) -> bool {
    stored.contains(WAIT) && value(stored, WAIT).as_deref() == Some(EARLIER)
}

/// Whether a header of this name has a meaning for the broker. A copy of a message does not inherit such headers.
pub fn is_reserved(name: &str) -> bool {
    name.get(..RESERVED_PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(RESERVED_PREFIX))
}

pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte| matches!(byte, b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn checked_name(raw: &RawValue) -> Result<String, HeadersError> {
    let name = text_of(raw).unwrap_or_else(|| raw.get().trim_matches('"').into());
    if !is_valid_name(&name) {
        return Err(HeadersError::Name(name.chars().take(NAME_BYTES_MAX + 1).collect()));
    }
    if !is_reserved(&name) {
        return Ok(name.into_owned());
    }
    // The broker searches the stored text for its own names, so they have only one spelling.
    let name = name.to_ascii_lowercase();
    if name == WAIT { Ok(name) } else { Err(HeadersError::Reserved(name)) }
}

/// The text of a JSON string. `None` for any other value, and for a string with half a surrogate pair.
fn text_of(raw: &RawValue) -> Option<Cow<'_, str>> {
    let inner = raw.get().strip_circumfix('"', '"')?;
    if inner.contains('\\') { serde_json::from_str(raw.get()).ok().map(Cow::Owned) } else { Some(inner.into()) }
}

/// Returns the undecoded names and values of a JSON object. A request could hold millions, so at most `2 * COUNT_MAX`
/// are kept. That is enough to detect that there are too many headers.
fn members_of(json: &str) -> Option<Vec<(&RawValue, &RawValue)>> {
    struct Members;
    impl<'de> Visitor<'de> for Members {
        type Value = Vec<(&'de RawValue, &'de RawValue)>;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }
        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut members = Vec::new();
            while let Some(member) = map.next_entry()? {
                if members.len() < 2 * COUNT_MAX {
                    members.push(member);
                }
            }
            Ok(members)
        }
    }
    serde_json::Deserializer::from_str(json).deserialize_map(Members).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wait_header_itself_makes_a_message_wait() {
        let waits = |json| Headers::parse(json).map(|headers| waits_for_earlier(headers.unwrap().as_str()));
        assert_eq!(waits(r#"{"a": "b", "queen-wait": "earlier"}"#), Ok(true));
        assert_eq!(waits(r#"{"a": "\"queen-wait\":\"earlier\"", "my-queen-wait": "earlier"}"#), Ok(false));
        assert_eq!(waits(r#"{"Queen-Wait": "earlier"}"#), Ok(true));
        assert_eq!(waits(r#"{"queen-wait": "Earlier"}"#), Err(HeadersError::Wait));
        assert_eq!(waits(r#"{"queen-wait": true}"#), Err(HeadersError::Wait));
        assert!(waits_for_earlier(Headers::of_replay(Some(r#"{"queen-wait":"earlier"}"#), "id", Some("g")).as_str()));
    }
}
