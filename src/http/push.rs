//! `POST /api/v1/push`. The body is decoded without copying, and payloads stay raw bytes. See `docs/reference/protocol/push.md`.

pub(super) mod delay;
mod delayed;

use std::borrow::Cow;
use std::fmt;

use axum::extract::RawQuery;
use axum::http::StatusCode;
use serde::Deserialize;
use serde::de::{self, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::error::{ApiError, ApiResult, coded, count, retry_after};
use super::fields::Field;
use super::json;
use super::names::{MESSAGE, Place, UnreadFields, check_beside_messages};
use super::state::AppState;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::error::BrokerResult;
use crate::broker::limits::Charge;
use crate::broker::messages::headers::{self, Headers};
use crate::broker::push::{Producer, PushItem, PushResult, PushStatus, Spooling, spill};
use crate::broker::timers::delayed::Delay;
use crate::config::TimersConfig;
use crate::http::access::Access;
use crate::http::permits;
use crate::http::request::body::{PushBody, RequestBody, decode_within};
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::check_name;
use crate::http::routes::message_schemas::{PUSH_REQUEST, PUSH_RESPONSES};
use crate::http::routes::{Route, route};
use crate::ids::{DEFAULT_PARTITION, Offset};
use crate::input::nesting;
use crate::spans;

pub const ROUTES: &[Route] = &[route!(post "/api/v1/push" WriteOnly Tenant "Push messages" => push)
    .timed()
    .charged(Charge::Push)
    .body(PUSH_REQUEST)
    .responses(PUSH_RESPONSES)];

/// The minimum memory to reserve for each item.
const ITEM_BYTES: usize = 1024;
/// The error code of a push that the broker would have spooled, had the producer allowed it.
const NOT_SPOOLED: &str = "not_spooled";

/// A string, borrowed from the body unless it has escapes.
#[derive(Deserialize)]
#[serde(transparent)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// The body of a push. `Deserialize` is hand-written, because a derived one would also accept a JSON array.
pub struct Body<'a> {
    items: Vec<Item<'a>>,
    spooling: Spooling,
}

impl<'a> Body<'a> {
    /// Decodes the body without copying payloads. An error is a 400 that names the item and the field.
    pub fn parse(text: &'a [u8]) -> ApiResult<Body<'a>> {
        // Validating UTF-8 once for the whole body is faster than validating each string.
        let parsed = str::from_utf8(text).map_or_else(|_| serde_json::from_slice(text), serde_json::from_str);
        parsed.map_err(|error| ApiError::bad_body(diagnose(text, &error)))
    }

    /// Returns the items in request order, with defaults applied. A name that is too long or contains NUL is a 400.
    pub fn items(&self) -> ApiResult<Vec<PushItem<'_>>> {
        // Collecting into a `Result` would grow the list step by step.
        let mut items = Vec::with_capacity(self.items.len());
        for numbered in self.items.iter().enumerate() {
            items.push(item_of(numbered)?);
        }
        Ok(items)
    }

    fn has_delays(&self) -> bool {
        self.items.iter().any(|item| item.delay_ms.is_some() || item.deliver_at.is_some())
    }

    /// Returns the delay of each item. An invalid one is a 400.
    fn delays(&self, limits: &TimersConfig) -> ApiResult<Vec<Option<Delay>>> {
        let decode = |(index, item): (usize, &Item<'_>)| {
            delay::decode(Field(item.delay_ms), Field(item.deliver_at), item.payload.get(), limits)
                .map_err(|error| ApiError::bad_body(format!("items[{index}].{error}")))
        };
        self.items.iter().enumerate().map(decode).collect()
    }
}

struct Item<'a> {
    queue: Text<'a>,
    partition: Option<Text<'a>>,
    transaction_id: Option<Text<'a>>,
    payload: &'a RawValue,
    headers: Option<Headers>,
    delay_ms: Option<&'a RawValue>,
    deliver_at: Option<&'a RawValue>,
}

impl<'de: 'a, 'a> Deserialize<'de> for Body<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BodyVisitor;
        impl<'de> Visitor<'de> for BodyVisitor {
            type Value = Body<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object with the key items")
            }
            fn visit_str<E: de::Error>(self, _: &str) -> Result<Self::Value, E> {
                Err(json::unexpected_string(&self))
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Body<'de>, A::Error> {
                let (mut items, mut spooling) = (None, Spooling::All);
                while let Some(Text(key)) = map.next_key()? {
                    match key.as_ref() {
                        "items" => items = Some(map.next_value::<json::Elements<_>>()?.0),
                        "spoolOrdered" => {
                            spooling = match map.next_value::<&RawValue>()?.get() {
                                "false" => Spooling::Unordered,
                                "true" | "null" => Spooling::All,
                                _ => return Err(de::Error::custom("spoolOrdered must be a boolean")),
                            }
                        }
                        other if is_given(&mut map)? => {
                            check_beside_messages(other, Place::Body).map_err(de::Error::custom)?
                        }
                        _ => {}
                    }
                }
                Ok(Body { items: items.ok_or_else(|| de::Error::missing_field("items"))?, spooling })
            }
        }
        deserializer.deserialize_any(BodyVisitor)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Item<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ItemVisitor;
        impl<'de> Visitor<'de> for ItemVisitor {
            type Value = Item<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object with queue and payload")
            }
            fn visit_str<E: de::Error>(self, _: &str) -> Result<Self::Value, E> {
                Err(json::unexpected_string(&self))
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Item<'de>, A::Error> {
                let (mut queue, mut partition, mut transaction_id, mut payload) = (None, None, None, None);
                let (mut headers, mut snake_case_id) = (None, None::<&RawValue>);
                let (mut delay_ms, mut deliver_at, mut unread) = (None, None, UnreadFields::default());
                while let Some(Text(key)) = map.next_key()? {
                    match key.as_ref() {
                        "queue" => queue = Some(map.next_value()?),
                        "partition" => partition = map.next_value()?,
                        "transactionId" => transaction_id = map.next_value()?,
                        "transaction_id" => snake_case_id = Some(map.next_value()?),
                        "payload" => payload = Some(map.next_value()?),
                        "delayMs" => delay_ms = map.next_value()?,
                        "deliverAt" => deliver_at = map.next_value()?,
                        "headers" => {
                            headers = Headers::parse(map.next_value::<&RawValue>()?.get()).map_err(de::Error::custom)?
                        }
                        other if is_given(&mut map)? => unread.note(&MESSAGE, other),
                        _ => {}
                    }
                }
                unread.check(transaction_id.is_some() || snake_case_id.is_some()).map_err(de::Error::custom)?;
                if let (None, Some(raw)) = (&transaction_id, snake_case_id) {
                    // A `transaction_id` of the wrong type is no error, because Queen MQ's protocol ignores it.
                    let number = json::number_text(raw).map(|text| Text(Cow::Borrowed(text)));
                    transaction_id = number.or_else(|| serde_json::from_str(raw.get()).ok());
                }
                Ok(Item {
                    queue: queue.ok_or_else(|| de::Error::missing_field("queue"))?,
                    partition,
                    transaction_id,
                    payload: payload.ok_or_else(|| de::Error::missing_field("payload"))?,
                    headers,
                    delay_ms,
                    deliver_at,
                })
            }
        }
        deserializer.deserialize_any(ItemVisitor)
    }
}

/// Skips a value, and returns whether it is anything but `null`.
fn is_given<'de, A: MapAccess<'de>>(map: &mut A) -> Result<bool, A::Error> {
    Ok(map.next_value::<Option<IgnoredAny>>()?.is_some())
}

/// Pushes the messages, and returns one result per item in request order.
pub async fn push(
    state: AppState,
    caller: Caller,
    credential: Credential,
    RawQuery(query): RawQuery,
    RequestBody { bytes, held, .. }: PushBody,
) -> ApiResult {
    for (name, _) in form_urlencoded::parse(query.unwrap_or_default().as_bytes()) {
        check_beside_messages(&name, Place::Query)?;
    }
    let cost = |parsed: &Body<'_>| parsed.items.len() * ITEM_BYTES;
    let (parsed, held) = decode_within(&state.memory, (Purpose::Request, held), &bytes, Body::parse, cost).await??;
    let items = parsed.items()?;
    if credential.is_restricted(Access::WriteOnly) {
        permits::check_pushes(&credential, items.iter().map(|item| item.queue))?;
    }
    link_traces(&items);
    let producer = Producer { tenant: caller.tenant, sub: credential.sub(), held: &held };
    let results = if parsed.has_delays() {
        let delays = parsed.delays(&state.state_limits.timers)?;
        Box::pin(delayed::push(&state, &items, &delays, producer, parsed.spooling)).await?
    } else {
        push_immediate(&state, &items, producer, parsed.spooling).await?
    };
    if let Some(error) = refusal_to_spool(&results) {
        count(if state.spool.maintenance() { "overloaded" } else { "no_database" });
        return Ok(retry_after(coded(StatusCode::SERVICE_UNAVAILABLE, error, NOT_SPOOLED), 1));
    }
    // While an operator diverts all pushes to the spool, a failed item means that the spool write failed: return a 500.
    let refused =
        results.iter().any(|result| matches!(result.status, PushStatus::Failed { .. }) && !result.is_not_spooled);
    let status =
        if refused && state.spool.maintenance() { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::CREATED };
    let body = held.keep(render(&items, &results));
    Ok(json::response(status, body))
}

async fn push_immediate(
    state: &AppState,
    items: &[PushItem<'_>],
    producer: Producer<'_>,
    spooling: Spooling,
) -> BrokerResult<Vec<PushResult>> {
    match state.broker.get() {
        _ if items.is_empty() => Ok(Vec::new()),
        Some(broker) => broker.push_or_spool(items, producer, spooling).await,
        // The broker has not reached the database since it started, so write the messages to the disk spool.
        None => Box::pin(spill::spool_before_boot(&state.spool, items, producer, spooling)).await,
    }
}

/// Returns the error for the whole request if no item was accepted, and the spool would have accepted one.
fn refusal_to_spool(results: &[PushResult]) -> Option<&str> {
    let mut refusal = None;
    for result in results {
        let PushStatus::Failed { error } = &result.status else { return None };
        refusal = refusal.or(result.is_not_spooled.then_some(&**error));
    }
    refusal
}

fn item_of<'a>((index, item): (usize, &'a Item<'a>)) -> ApiResult<PushItem<'a>> {
    let filled = |text: &'a Option<Text<'a>>| text.as_ref().map(|t| t.0.as_ref()).filter(|t| !t.is_empty());
    let (partition, transaction_id) = (filled(&item.partition), filled(&item.transaction_id));
    for (field, text) in
        [("queue", Some(item.queue.0.as_ref())), ("partition", partition), ("transactionId", transaction_id)]
    {
        check_name(format_args!("items[{index}].{field}"), text.unwrap_or_default()).map_err(|error| match error {
            ApiError::BadRequest(text) => ApiError::bad_body(text),
            other => other,
        })?;
    }
    nesting::check(item.payload.get().as_bytes()).map_err(|why| ApiError::bad_body(format!("items[{index}].{why}")))?;
    Ok(PushItem {
        queue: item.queue.0.as_ref(),
        partition: partition.unwrap_or(DEFAULT_PARTITION),
        transaction_id,
        trace_id: None,
        payload: item.payload.get().as_bytes(),
        headers: item.headers.as_ref().map(Headers::as_str),
    })
}

/// Parses a rejected body again to find the invalid item and field. Valid requests never pay for this.
fn diagnose(body: &[u8], error: &serde_json::Error) -> String {
    let Ok(body) = serde_json::from_slice::<&RawValue>(body) else { return json::explain(body, error) };
    let Some([items]) = members(body, ["items"]) else { return "the body must be an object with the key items".into() };
    let Some(items) = items else { return "missing field items".into() };
    if !items.get().starts_with('[') {
        return "items must be an array".into();
    }
    let mut fault = None;
    // The visitor stops at the first invalid item. serde reports that early stop as an error, which is ignored.
    let _ = serde_json::Deserializer::from_str(items.get()).deserialize_seq(FirstFault(&mut fault));
    fault.unwrap_or_else(|| error.to_string())
}

struct FirstFault<'f>(&'f mut Option<String>);

impl<'de> Visitor<'de> for FirstFault<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let mut index = 0;
        while self.0.is_none()
            && let Some(item) = items.next_element()?
        {
            *self.0 = fault_of(index, item);
            index += 1;
        }
        Ok(())
    }
}

fn fault_of(index: usize, item: &RawValue) -> Option<String> {
    const TEXTS: [&str; 3] = ["queue", "partition", "transactionId"];
    let Some([payload, headers]) = members(item, ["payload", "headers"]) else {
        return Some(format!("items[{index}] must be an object"));
    };
    let [queue, optional @ ..] = members(item, TEXTS)?;
    let is_text = |value: &RawValue| value.get().starts_with('"');
    match queue {
        None => return Some(format!("items[{index}].queue is missing")),
        Some(queue) if !is_text(queue) => return Some(format!("items[{index}].queue must be a string")),
        Some(_) => {}
    }
    let wrong = |value: &Option<&RawValue>| value.is_some_and(|value| !is_text(value) && value.get() != "null");
    if let Some((_, field)) = optional.iter().zip(&TEXTS[1..]).find(|(value, _)| wrong(value)) {
        return Some(format!("items[{index}].{field} must be a string"));
    }
    if let Some(Err(error)) = headers.map(|headers| Headers::parse(headers.get())) {
        return Some(format!("items[{index}].{error}"));
    }
    if let Err(error) = MESSAGE.check_object(item) {
        return Some(format!("items[{index}]: {error}"));
    }
    payload.is_none().then(|| format!("items[{index}].payload is missing"))
}

/// Returns the unparsed values of the named members, or `None` if the value is not an object.
fn members<'a, const N: usize>(object: &'a RawValue, names: [&str; N]) -> Option<[Option<&'a RawValue>; N]> {
    struct Members<'n, const N: usize>([&'n str; N]);
    impl<'de, const N: usize> Visitor<'de> for Members<'_, N> {
        type Value = [Option<&'de RawValue>; N];
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }
        fn visit_str<E: de::Error>(self, _: &str) -> Result<Self::Value, E> {
            Err(json::unexpected_string(&self))
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut values = [None; N];
            while let Some(Text(key)) = map.next_key()? {
                let value = map.next_value()?;
                if let Some((_, slot)) = self.0.iter().zip(&mut values).find(|(name, _)| **name == key) {
                    *slot = Some(value);
                }
            }
            Ok(values)
        }
    }
    serde_json::Deserializer::from_str(object.get()).deserialize_any(Members(names)).ok()
}

fn render(items: &[PushItem<'_>], results: &[PushResult]) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 + results.len() * 192);
    json::array(&mut out, items.iter().zip(results).enumerate(), |out, (index, (item, result))| {
        json::integer_after(out, b"{\"index\":", index as i64);
        out.extend_from_slice(b",\"message_id\":\"");
        json::uuid(out, result.message_id);
        out.extend_from_slice(b"\",\"transaction_id\":");
        json::string_or_uuid(out, item.transaction_id, result.minted_id);
        json::string_after(out, b",\"queueName\":", item.queue);
        let (status, offset, error) = match &result.status {
            // A delayed message gets its offset when it is due.
            PushStatus::Queued { offset: Offset::NONE } => ("queued", None, None),
            PushStatus::Queued { offset } => ("queued", Some(offset), None),
            PushStatus::Duplicate { offset } => ("duplicate", Some(offset), None),
            PushStatus::Buffered => ("buffered", None, None),
            PushStatus::Failed { error } => ("failed", None, Some(error)),
        };
        out.extend_from_slice(b",\"status\":\"");
        out.extend_from_slice(status.as_bytes());
        out.push(b'"');
        if let Some(error) = error {
            json::string_after(out, b",\"error\":", error);
        }
        if result.is_not_spooled {
            json::string_after(out, b",\"code\":", NOT_SPOOLED);
        }
        if let Some(offset) = offset {
            json::integer_after(out, b",\"offset\":", offset.0);
        }
        out.push(b'}');
    });
    out
}

/// Links the span of the current request to the `traceparent` headers of the messages that it pushes.
pub(super) fn link_traces(items: &[PushItem<'_>]) {
    spans::link_pushed(items.iter().filter_map(|item| headers::value(item.headers?, spans::TRACEPARENT)));
}
