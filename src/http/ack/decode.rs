//! Decodes ack request bodies strictly and in one pass. A request may have ten thousand items, so strings without
//! escapes are borrowed from the body.
//!
//! The decoder is hand-written, because a derived one would accept arrays in place of objects. `null` counts as absent,
//! and most unknown keys are ignored. If a key is repeated, its last value is used. A value of the wrong type causes an
//! error that names the item and the field.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::broker::ack::resolve::decision::{AckDelay, AckStatus};
use crate::broker::ack::retries::AskedLimit;
use crate::broker::ack::{AckItem, AckTarget, PresentedLease};
use crate::broker::reports::problems::unknown_statuses::Tally;
use crate::http::json;
use crate::http::names::{ACK, Place};
use crate::ids::{Offset, QUEUE_MODE_GROUP, TransactionHash};
use crate::input;

#[cfg(test)]
mod tests;

/// The initial capacity for the items of a batch.
const ITEMS_CAPACITY: usize = 16;
/// No partition reaches this offset, and sums of lower ones cannot overflow.
const OFFSET_LIMIT: i64 = 1 << 62;

#[derive(Debug, Default)]
pub struct AckRequest<'a> {
    pub group: Cow<'a, str>,
    /// The `transactionId` of each item, which the response repeats.
    pub ids: Vec<Cow<'a, str>>,
    pub items: Vec<AckItem>,
    /// Counts the items of this request whose `status` is not one that the protocol defines.
    pub unknown: Tally,
    /// The previous item's `partitionId` and `leaseId`. If the next item repeats them, they are not parsed again.
    last_lease: (Option<Cow<'a, str>>, Option<Cow<'a, str>>),
}

impl<'a> AckRequest<'a> {
    fn new() -> AckRequest<'a> {
        AckRequest { group: Cow::Borrowed(QUEUE_MODE_GROUP), ..AckRequest::default() }
    }

    fn set_group(&mut self, group: Option<Cow<'a, str>>) {
        self.group = group.filter(|name| !name.is_empty()).unwrap_or(Cow::Borrowed(QUEUE_MODE_GROUP));
    }

    fn push(&mut self, fields: Fields<'a>) {
        let status = fields.status.map_or(AckStatus::Completed, |word| self.unknown.status(&word));
        let id = fields.transaction_id.or(fields.snake_case_id).unwrap_or_default();
        let sent = (fields.partition_id, fields.lease_id);
        let (target, lease) = match self.items.last().filter(|_| sent == self.last_lease) {
            Some(last) => (last.target.clone(), last.lease),
            None => (
                AckTarget::parse(sent.0.as_deref().unwrap_or_default()),
                PresentedLease::parse(sent.1.as_deref().unwrap_or_default()),
            ),
        };
        self.last_lease = sent;
        self.items.push(AckItem {
            target,
            lease,
            transaction: (!id.is_empty()).then(|| TransactionHash::of(&id)),
            offset: fields.offset,
            status,
            reason: fields.error.filter(|text| !text.is_empty()).map(|text| text.into_owned().into_boxed_str()),
            delay: AckDelay::of(fields.delay_ms, fields.fallback_delay_ms),
            limit: AskedLimit::of(fields.retry_limit, fields.keeps_order),
            has_started: fields.has_started,
            is_probe: fields.is_probe,
            keeps_lease: fields.keeps_lease,
        });
        self.ids.push(id);
    }
}

pub fn single(body: &[u8]) -> serde_json::Result<AckRequest<'_>> {
    parse_body(body, Single)
}

pub fn batch(body: &[u8]) -> serde_json::Result<AckRequest<'_>> {
    parse_body(body, Batch)
}

fn parse_body<'a, V: Visitor<'a>>(body: &'a [u8], visitor: V) -> serde_json::Result<V::Value> {
    // Validating UTF-8 once for the whole body is faster than validating each string.
    if let Ok(mut json) = str::from_utf8(body).map(serde_json::Deserializer::from_str) {
        return json.deserialize_any(visitor).and_then(|value| json.end().map(|()| value));
    }
    let mut json = serde_json::Deserializer::from_slice(body);
    json.deserialize_any(visitor).and_then(|value| json.end().map(|()| value))
}

#[derive(Default)]
struct Fields<'a> {
    transaction_id: Option<Cow<'a, str>>,
    snake_case_id: Option<Cow<'a, str>>,
    offset: Option<Offset>,
    partition_id: Option<Cow<'a, str>>,
    lease_id: Option<Cow<'a, str>>,
    status: Option<Cow<'a, str>>,
    error: Option<Cow<'a, str>>,
    delay_ms: Option<u32>,
    fallback_delay_ms: Option<u32>,
    retry_limit: Option<AskedLimit>,
    keeps_order: bool,
    has_started: Option<bool>,
    is_probe: bool,
    keeps_lease: bool,
}

impl<'a> Fields<'a> {
    /// Reads the next value of `map` into the field named `key`. `at` identifies the ack in error messages.
    fn take<A: MapAccess<'a>>(&mut self, key: &str, map: &mut A, at: &dyn fmt::Display) -> Result<(), A::Error> {
        match key {
            "transactionId" => self.transaction_id = value(map, Any(Text), "transactionId", at)?,
            "offset" => self.offset = offset(map.next_value()?),
            "partitionId" => self.partition_id = value(map, Any(Text), "partitionId", at)?,
            "leaseId" => self.lease_id = value(map, Any(Text), "leaseId", at)?,
            "status" => self.status = value(map, Any(Status), "status", at)?,
            "error" => self.error = value(map, Reason, "error", at)?,
            "delayMs" => self.delay_ms = value(map, Delay, "delayMs", at)?,
            "fallbackDelayMs" => self.fallback_delay_ms = value(map, Delay, "fallbackDelayMs", at)?,
            "retryLimit" => self.retry_limit = value(map, Limit, "retryLimit", at)?,
            "keepOrder" => self.keeps_order = value(map, Flag, "keepOrder", at)? == Some(true),
            "probe" => self.is_probe = value(map, Flag, "probe", at)? == Some(true),
            "started" => self.has_started = value(map, Flag, "started", at)?,
            "keepLease" => self.keeps_lease = value(map, Flag, "keepLease", at)? == Some(true),
            "transaction_id" => self.snake_case_id = json::lossy_string(map.next_value()?),
            _ => skip(key, map)?,
        }
        Ok(())
    }
}

/// Skips the value of a key that an ack does not read.
fn skip<'a, A: MapAccess<'a>>(key: &str, map: &mut A) -> Result<(), A::Error> {
    map.next_value::<Option<IgnoredAny>>()?.map_or(Ok(()), |_| ACK.check(key).map_err(A::Error::custom))
}

fn value<'a, A: MapAccess<'a>, S: DeserializeSeed<'a>>(
    map: &mut A,
    seed: S,
    field: &str,
    at: &dyn fmt::Display,
) -> Result<S::Value, A::Error> {
    map.next_value_seed(seed).map_err(|error| A::Error::custom(format_args!("{at}{field}: {error}")))
}

/// Adapts a visitor to a `DeserializeSeed` that accepts any JSON type.
struct Any<V>(V);

impl<'a, V: Visitor<'a>> DeserializeSeed<'a> for Any<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'a>>(self, json: D) -> Result<V::Value, D::Error> {
        json.deserialize_any(self.0)
    }
}

struct Single;

impl<'a> Visitor<'a> for Single {
    type Value = AckRequest<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<Self::Value, E> {
        Err(json::unexpected_string(&self))
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<AckRequest<'a>, A::Error> {
        let mut request = AckRequest::new();
        let mut fields = Fields::default();
        while let Some(key) = map.next_key_seed(Any(Text))?.flatten() {
            match &*key {
                "consumerGroup" => request.set_group(value(&mut map, Any(Text), "consumerGroup", &"")?),
                key => fields.take(key, &mut map, &"")?,
            }
        }
        request.push(fields);
        Ok(request)
    }
}

struct Batch;

impl<'a> Visitor<'a> for Batch {
    type Value = AckRequest<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<Self::Value, E> {
        Err(json::unexpected_string(&self))
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<AckRequest<'a>, A::Error> {
        let mut request = AckRequest::new();
        let (mut found, mut keeps_lease) = (false, false);
        while let Some(key) = map.next_key_seed(Any(Text))?.flatten() {
            match &*key {
                "consumerGroup" => request.set_group(value(&mut map, Any(Text), "consumerGroup", &"")?),
                "keepLease" => keeps_lease = value(&mut map, Flag, "keepLease", &"")? == Some(true),
                "acknowledgments" => {
                    request.ids.clear();
                    request.items.clear();
                    request.ids.reserve(ITEMS_CAPACITY);
                    request.items.reserve(ITEMS_CAPACITY);
                    map.next_value_seed(Any(Items(&mut request)))?;
                    found = true;
                }
                // Ignoring one of these would complete the messages, or retry them or give them up early.
                key @ ("status" | "delayMs" | "retryLimit" | "keepOrder") => {
                    return Err(A::Error::custom(Place::Body.refuse(key, Some("it in each acknowledgment"))));
                }
                key => skip(key, &mut map)?,
            }
        }
        if keeps_lease {
            request.items.iter_mut().for_each(|item| item.keeps_lease = true);
        }
        if found { Ok(request) } else { Err(A::Error::missing_field("acknowledgments")) }
    }
}

struct Items<'r, 'a>(&'r mut AckRequest<'a>);

impl<'a> Visitor<'a> for Items<'_, 'a> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("acknowledgments to be an array")
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<Self::Value, E> {
        Err(json::unexpected_string(&self))
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut seq: A) -> Result<(), A::Error> {
        while let Some(fields) = seq.next_element_seed(Any(Item(self.0.items.len())))? {
            if self.0.items.len() == json::ELEMENTS_MAX {
                return Err(json::too_many());
            }
            self.0.push(fields);
        }
        Ok(())
    }
}

/// Reads one element of `acknowledgments`. It holds the element's index for error messages.
struct Item(usize);

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "acknowledgments[{}].", self.0)
    }
}

impl<'a> Visitor<'a> for Item {
    type Value = Fields<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "acknowledgments[{}] to be an object", self.0)
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<Self::Value, E> {
        Err(json::unexpected_string(&self))
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Fields<'a>, A::Error> {
        let mut fields = Fields::default();
        while let Some(key) = map.next_key_seed(Any(Text))?.flatten() {
            fields.take(&key, &mut map, &self)?;
        }
        Ok(fields)
    }
}

/// Reads a string, or `None` for `null`.
struct Text;

impl<'a> Visitor<'a> for Text {
    type Value = Option<Cow<'a, str>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_borrowed_str<E: Error>(self, text: &'a str) -> Result<Self::Value, E> {
        Ok(Some(Cow::Borrowed(text)))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Some(Cow::Owned(text.to_owned())))
    }
}

/// Reads the `error` text of an ack, or `None` for `null`. Invalid Unicode is replaced instead of rejected.
struct Reason;

impl<'a> DeserializeSeed<'a> for Reason {
    type Value = Option<Cow<'a, str>>;

    fn deserialize<D: Deserializer<'a>>(self, value: D) -> Result<Self::Value, D::Error> {
        match <&RawValue>::deserialize(value)? {
            raw if raw.get() == "null" => Ok(None),
            raw => json::lossy_string(raw).map(Some).ok_or_else(|| D::Error::custom("must be a string")),
        }
    }
}

/// Reads an offset. Any other value counts as absent, because Queen MQ's protocol ignores the field.
pub fn offset(raw: &RawValue) -> Option<Offset> {
    input::whole(raw.get()).filter(|offset| (0..OFFSET_LIMIT).contains(offset)).map(Offset)
}

/// Reads a delay in milliseconds, or `None` for `null`. The caller must prefix an error with the name of the field.
pub fn delay(raw: &RawValue) -> Result<Option<u32>, String> {
    if raw.get() == "null" {
        return Ok(None);
    }
    let delay = raw.get().parse().ok().and_then(AckDelay::checked_ms);
    delay.map(Some).ok_or_else(|| format!("must be a whole number of milliseconds from 0 to {}", AckDelay::MS_MAX))
}

struct Delay;

impl<'a> DeserializeSeed<'a> for Delay {
    type Value = Option<u32>;

    fn deserialize<D: Deserializer<'a>>(self, value: D) -> Result<Self::Value, D::Error> {
        delay(<&RawValue>::deserialize(value)?).map_err(D::Error::custom)
    }
}

/// Reads a retry limit, or `None` for `null`. The caller must prefix an error with the name of the field.
pub fn retry_limit(raw: &RawValue) -> Result<Option<AskedLimit>, &'static str> {
    match raw.get() {
        "null" => Ok(None),
        "\"unlimited\"" => Ok(Some(AskedLimit::Unlimited)),
        number => AskedLimit::parse(number).map(Some).ok_or(AskedLimit::EXPECTED),
    }
}

struct Limit;

impl<'a> DeserializeSeed<'a> for Limit {
    type Value = Option<AskedLimit>;

    fn deserialize<D: Deserializer<'a>>(self, value: D) -> Result<Self::Value, D::Error> {
        retry_limit(<&RawValue>::deserialize(value)?).map_err(D::Error::custom)
    }
}

/// Reads a boolean, or `None` for `null`. The caller must prefix an error with the name of the field.
pub fn flag(raw: &RawValue) -> Result<Option<bool>, &'static str> {
    match raw.get() {
        "true" => Ok(Some(true)),
        "false" => Ok(Some(false)),
        "null" => Ok(None),
        _ => Err("must be true or false"),
    }
}

struct Flag;

impl<'a> DeserializeSeed<'a> for Flag {
    type Value = Option<bool>;

    fn deserialize<D: Deserializer<'a>>(self, value: D) -> Result<Self::Value, D::Error> {
        flag(<&RawValue>::deserialize(value)?).map_err(D::Error::custom)
    }
}

/// Reads an ack status. `true` means `completed`, `false` means `failed`, and `null` counts as absent.
struct Status;

impl<'a> Visitor<'a> for Status {
    type Value = Option<Cow<'a, str>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or a boolean")
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_bool<E: Error>(self, ok: bool) -> Result<Self::Value, E> {
        Ok(Some(Cow::Borrowed(if ok { "completed" } else { "failed" })))
    }

    fn visit_borrowed_str<E: Error>(self, word: &'a str) -> Result<Self::Value, E> {
        Ok(Some(Cow::Borrowed(word)))
    }

    fn visit_str<E: Error>(self, word: &str) -> Result<Self::Value, E> {
        Ok(Some(Cow::Owned(word.to_owned())))
    }
}
