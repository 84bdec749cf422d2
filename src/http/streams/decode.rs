//! Decodes the body of `POST /streams/v1/cycle`: the state changes, output and ack of one step of a stream query.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;

use serde::Deserialize;
use serde_json::value::RawValue;

use super::schemas;
use crate::broker::ack::resolve::decision::AckStatus;
use crate::broker::messages::headers::Headers;
use crate::broker::push::PushItem;
use crate::broker::reports::problems::unknown_statuses::Tally;
use crate::broker::streams::cycle::{CycleAck, CycleRefusal, StateValue};
use crate::http::error::{ApiError, ApiResult};
use crate::http::fields::{Field, NO_REPEATS, Text, fields};
use crate::http::json::refuse_safeguards;
use crate::http::names::{STREAM_OUTPUT, UnknownName, check_declared};
use crate::http::request::extract::check_name;
use crate::ids::{DEFAULT_PARTITION, NAME_BYTES_MAX, QUEUE_MODE_GROUP};
use crate::input::nesting;

fn given<'t>(text: Option<&'t Text<'_>>) -> Option<&'t str> {
    text.map(|text| &*text.0).filter(|text| !text.is_empty())
}

fields! {
    struct Body, check = NO_REPEATS;
    query_id: "query_id", partition_id: "partition_id", consumer_group: "consumer_group",
    state_ops: "state_ops", push_items: "push_items", ack: "ack", release_lease: "release_lease",
    dry_run: "dryRun", before: "before",
}

#[derive(Debug, Deserialize)]
struct StateOperation<'a> {
    #[serde(borrow, rename = "type")]
    kind: Option<Text<'a>>,
    #[serde(borrow)]
    key: Option<Text<'a>>,
    #[serde(borrow, default)]
    value: Field<'a>,
}

impl StateOperation<'_> {
    fn is_delete(&self) -> bool {
        given(self.kind.as_ref()) == Some("delete")
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SinkItem<'a> {
    #[serde(borrow)]
    queue: Option<Text<'a>>,
    #[serde(borrow)]
    partition: Option<Text<'a>>,
    #[serde(borrow)]
    transaction_id: Option<Text<'a>>,
    #[serde(borrow, rename = "transaction_id")]
    snake_case_id: Option<Text<'a>>,
    #[serde(borrow)]
    message_id: Option<Text<'a>>,
    #[serde(borrow, default)]
    payload: Field<'a>,
    #[serde(borrow, default)]
    data: Field<'a>,
    #[serde(borrow)]
    headers: Option<&'a RawValue>,
    #[serde(skip)]
    checked_headers: Option<Headers>,
}

impl SinkItem<'_> {
    /// Converts an output message of a stream query to a push. Returns `None` if it names no queue, so it is skipped.
    fn push(&self) -> Option<PushItem<'_>> {
        Some(PushItem {
            queue: given(self.queue.as_ref())?,
            partition: given(self.partition.as_ref()).unwrap_or(DEFAULT_PARTITION),
            // A client's `messageId` serves only for deduplication. The broker assigns message ids, in offset order.
            transaction_id: [&self.transaction_id, &self.snake_case_id, &self.message_id]
                .into_iter()
                .find_map(|id| given(id.as_ref())),
            trace_id: None,
            headers: self.checked_headers.as_ref().map(Headers::as_str),
            payload: self.payload.json().or(self.data.json()).unwrap_or("{}").as_bytes(),
        })
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AckFields<'a> {
    #[serde(borrow)]
    transaction_id: Option<Text<'a>>,
    #[serde(borrow, rename = "transaction_id")]
    snake_case_id: Option<Text<'a>>,
    #[serde(borrow)]
    lease_id: Option<Text<'a>>,
    #[serde(borrow)]
    status: Option<Text<'a>>,
    #[serde(borrow)]
    count: Option<&'a RawValue>,
}

#[derive(Debug)]
pub struct Ack<'a> {
    pub kind: CycleAck,
    pub lease: Cow<'a, str>,
    /// The transaction id of the last acknowledged message, or empty if the client sent none.
    pub transaction: Cow<'a, str>,
    /// Counts the ack's status if it is not one that the protocol defines.
    pub unknown: Tally,
}

/// One step of a stream query: its state changes, output messages and ack. If the ack reports a failure, the state
/// changes and output messages are discarded.
#[derive(Debug)]
pub struct Request<'a> {
    pub query: Cow<'a, str>,
    pub partition: Cow<'a, str>,
    pub group: Cow<'a, str>,
    pub ack: Option<Ack<'a>>,
    operations: Vec<StateOperation<'a>>,
    items: Vec<SinkItem<'a>>,
}

impl Request<'_> {
    pub fn operations(&self) -> usize {
        self.operations.len()
    }

    pub fn pushes(&self) -> impl Iterator<Item = PushItem<'_>> {
        self.items.iter().filter_map(SinkItem::push)
    }

    /// Returns the final value of each state key that the request changes, or `None` for a key that it deletes.
    pub fn changes(&self) -> Result<BTreeMap<String, Option<StateValue>>, CycleRefusal> {
        let mut changes = BTreeMap::new();
        for (nth, operation) in self.operations.iter().enumerate() {
            let bad = |why: &dyn Display| CycleRefusal::BadOperation(format!("state_ops[{nth}].{why}"));
            let value = match given(operation.kind.as_ref()) {
                Some("upsert") => {
                    Some(value_of(operation.value.0.ok_or_else(|| bad(&"value is required for an upsert"))?))
                }
                Some("delete") => None,
                _ => return Err(bad(&"type must be upsert or delete")),
            };
            let Text(key) = operation.key.as_ref().ok_or_else(|| bad(&"key is required"))?;
            if key.len() > NAME_BYTES_MAX {
                return Err(bad(&format_args!("key is longer than {NAME_BYTES_MAX} bytes")));
            }
            changes.insert(key.to_string(), value);
        }
        Ok(changes)
    }
}

fn value_of(raw: &RawValue) -> StateValue {
    #[derive(Deserialize)]
    struct Window<'a> {
        #[serde(borrow, rename = "windowEnd")]
        end: &'a RawValue,
    }
    let window = object::<Window<'_>>(raw, &"value").ok();
    StateValue { text: raw.get().into(), window_end: window.and_then(|window| window.end.get().parse().ok()) }
}

/// Decodes a JSON object. serde alone would also accept an array, and its error could quote a huge string.
pub fn object<'a, T: Deserialize<'a>>(raw: &'a RawValue, name: &dyn Display) -> ApiResult<T> {
    if !raw.get().starts_with('{') {
        return Err(ApiError::BadRequest(format!("{name} must be an object")));
    }
    serde_json::from_str(raw.get()).map_err(|error| ApiError::BadRequest(format!("{name}: {error}")))
}

fn objects<'a, T: Deserialize<'a>>(
    field: Field<'a>,
    name: &str,
    check_names: impl Fn(&T, &RawValue) -> Result<(), UnknownName>,
) -> ApiResult<Vec<T>> {
    let decode = |(nth, element)| {
        let at = format_args!("{name}[{nth}]");
        let decoded = object(element, &at)?;
        check_names(&decoded, element).map_err(|error| ApiError::BadRequest(format!("{at}: {error}")))?;
        Ok(decoded)
    };
    field.elements(name).map_err(ApiError::BadRequest)?.into_iter().enumerate().map(decode).collect()
}

/// Reads a string and validates it as a name. An empty string counts as absent.
fn name<'a>(value: Field<'a>, field: &str) -> ApiResult<Option<Cow<'a, str>>> {
    let text = value.optional_text(field).map_err(ApiError::BadRequest)?.unwrap_or_default();
    check_name(field, &text)?;
    Ok(Some(text).filter(|text| !text.is_empty()))
}

fn ack(raw: &RawValue, releases: bool) -> ApiResult<Ack<'_>> {
    let fields: AckFields<'_> = object(raw, &"ack")?;
    let count = fields.count.map_or(Ok(0.0), |count| count.get().parse::<f64>()).ok();
    let count = count.filter(|count| *count >= 0.0 && count.fract() == 0.0);
    let count = count.ok_or_else(|| ApiError::BadRequest("ack.count must be a whole number, at least 0".into()))?;
    let mut unknown = Tally::default();
    let kind = match fields.status.map_or(AckStatus::Completed, |Text(word)| unknown.status(&word)) {
        AckStatus::Completed if releases => CycleAck::Batch,
        AckStatus::Completed => CycleAck::Prefix(count as i64),
        AckStatus::Signal(_) => CycleAck::Nack,
    };
    let [lease, transaction] = [fields.lease_id, fields.transaction_id.or(fields.snake_case_id)]
        .map(|text| text.map(|text| text.0).unwrap_or_default());
    Ok(Ack { kind, lease, transaction, unknown })
}

pub fn decode(body: &[u8]) -> ApiResult<Request<'_>> {
    let whole: &RawValue = serde_json::from_slice(body).map_err(ApiError::bad_body)?;
    let body: Body<'_> = object(whole, &"the body")?;
    refuse_safeguards(body.dry_run.0, body.before.0).map_err(ApiError::BadRequest)?;
    let required =
        |raw, field: &str| name(raw, field)?.ok_or_else(|| ApiError::BadRequest(format!("{field} is required")));
    let releases = body.release_lease.boolean("release_lease", true).map_err(ApiError::BadRequest)?;
    let mut request = Request {
        query: required(body.query_id, "query_id")?,
        partition: required(body.partition_id, "partition_id")?,
        group: name(body.consumer_group, "consumer_group")?.unwrap_or(Cow::Borrowed(QUEUE_MODE_GROUP)),
        ack: body.ack.non_null().map(|raw| ack(raw, releases)).transpose()?,
        operations: objects(body.state_ops, "state_ops", |operation: &StateOperation<'_>, raw| {
            if operation.is_delete() { check_declared(raw.get().as_bytes(), Some(schemas::DELETE)) } else { Ok(()) }
        })?,
        items: objects(body.push_items, "push_items", |_, raw| STREAM_OUTPUT.check_object(raw))?,
    };
    if body.has_unknown && request.operations.iter().any(StateOperation::is_delete) {
        check_declared(whole.get().as_bytes(), Some(schemas::CYCLE_REQUEST))?;
    }
    for (nth, item) in request.items.iter_mut().enumerate() {
        let Some(push) = item.push() else { continue };
        let id = push.transaction_id.unwrap_or_default();
        for (field, text) in [("queue", push.queue), ("partition", push.partition), ("transactionId", id)] {
            check_name(format_args!("push_items[{nth}].{field}"), text)?;
        }
        nesting::check(push.payload).map_err(|error| ApiError::BadRequest(format!("push_items[{nth}].{error}")))?;
        let headers = item.headers.map_or(Ok(None), |raw| Headers::parse(raw.get()));
        item.checked_headers = headers.map_err(|error| ApiError::BadRequest(format!("push_items[{nth}].{error}")))?;
    }
    // A failed ack redelivers the input, so discard the state changes and output to avoid applying them twice.
    if request.ack.as_ref().is_some_and(|ack| ack.kind == CycleAck::Nack) {
        (request.operations, request.items) = (Vec::new(), Vec::new());
    }
    Ok(request)
}
