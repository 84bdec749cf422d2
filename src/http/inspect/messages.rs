//! Routes that list recent messages, and return the details and history of one message.

use std::borrow::Cow;

use axum::extract::{Path, RawQuery};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use chrono::{Duration, DurationRound, Utc};
use serde::Serialize;
use serde_json::json;
use serde_json::value::RawValue;
use uuid::Uuid;

use crate::broker::ack::history::EventKind;
use crate::broker::concurrency::memory::Held;
use crate::broker::error::BrokerError;
use crate::broker::reports::inspect::messages::{
    ListedMessage, MessageDetail, MessageFilter, MessagePage, MessageStatus, PAGE_MAX, PartitionCursor,
};
use crate::http::error::{ApiError, ApiResult, custom_error, envelope};
use crate::http::inspect::status::{DeliveryOptions, delivery_options, paging};
use crate::http::request::caller::Caller;
use crate::http::request::extract::{Query, instant_of};
use crate::http::request::response_memory::reserved_json;
use crate::http::routes::parameters::{FILTER, Kind, PAGING, Parameter, WINDOW};
use crate::http::routes::{ABSENT, Route, route};
use crate::http::schema::models::{Described, Time, models};
use crate::http::schema::{HEADERS, Schema, tagged, words};
use crate::http::state::AppState;
use crate::ids::{IdSpace, QUEUE_MODE_GROUP};

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/messages" ReadOnly Tenant "List recent messages" => list)
        .query(&[FILTER, MESSAGES, WINDOW, PAGING])
        .returns(MessageList::SCHEMA),
    route!(get "/api/v1/messages/{partition}/{transaction}" ReadOnly Tenant "Get one message" => detail)
        .returns(MessageDetails::SCHEMA)
        .responses(&[ABSENT]),
    route!(get "/api/v1/messages/{partition}/{transaction}/history" ReadOnly Tenant "Get the push, delivery and ack history of a message" => history)
        .query(&[&[Parameter::new("offset", Kind::Integer, "Offset of the message, as returned by a search. Needed to find very old messages")]])
        .returns(MessageHistory::SCHEMA)
        .responses(&[ABSENT]),
];

const LIMIT_DEFAULT: i64 = 200;
/// Above this size, a response is serialized twice: first to measure it, then into a buffer of exactly that length.
/// This avoids growing the buffer, which briefly needs twice the memory.
const MEASURED_FROM_BYTES: usize = 32 << 20;

const STATUSES: &[&str] = &["pending", "processing", "completed", "dead_letter"];

models! {
    Serialize, "camelCase";

    /// A stored message and its state. The fields of its content are null if retention has deleted it.
    pub(super) struct StoredMessage<'a> {
        id: Option<Uuid>,
        transaction_id: Option<&'a str>,
        /// Hash of the transaction id, in hexadecimal.
        txn_hash: String,
        partition_id: Uuid,
        partition: &'a str,
        queue: &'a str,
        /// Queue name and partition name, joined by a slash.
        queue_path: String,
        namespace: &'a str,
        task: &'a str,
        status: &'static str = words(STATUSES),
        /// The status for consumers without a group.
        queue_status: &'static str = words(STATUSES),
        bus_status: GroupProgress,
        trace_id: Option<&'a str>,
        producer_sub: Option<&'a str>,
        payload_available: bool,
        segment: SegmentPosition,
        created_at: Time,
        /// Expiry of the lease of a consumer without a group.
        lease_expires_at: Option<Time>,
        /// The payload.
        data: Option<Cow<'a, RawValue>>,
        /// Same as `data`.
        payload: Option<Cow<'a, RawValue>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        headers: Option<Cow<'a, RawValue>> = HEADERS,
        is_encrypted: bool,
        queue_priority: i32,
    }

    /// How many consumer groups have completed a message.
    struct GroupProgress {
        consumed_by: usize,
        total_groups: usize,
    }

    /// The position of a message. The sum of both fields is its offset.
    struct SegmentPosition {
        seq: i64,
        frame_idx: i64,
    }

    /// Whether messages are consumed without a group (`queue`), by groups (`bus`), or both.
    struct ConsumptionMode {
        has_queue_mode: bool,
        bus_groups_count: usize,
        r#type: &'static str = words(&["queue", "bus", "hybrid", "none"]),
    }

    /// Recent messages, newest first.
    struct MessageList<'a> {
        messages: Vec<StoredMessage<'a>>,
        mode: ConsumptionMode,
        /// Number of messages on this page.
        total: usize,
        /// Present if the search ended at a limit.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        truncated: bool,
    }

    /// A message, and whether each consumer group has completed it.
    struct MessageDetails<'a> {
        #[serde(flatten)]
        row: StoredMessage<'a>,
        retry_count: i32,
        /// The reason of its dead letter.
        error_message: Option<&'a str>,
        queue_config: DeliveryOptions,
        consumer_groups: Vec<MessageConsumer<'a>>,
        mode: ConsumptionMode,
    }

    /// Whether a consumer group has completed a message.
    struct MessageConsumer<'a> {
        name: &'a str,
        /// Same as `name`.
        group: &'a str,
        consumed: bool,
        lease_expires_at: Option<Time>,
    }

    /// The events of a message, oldest first.
    struct MessageHistory<'a> {
        /// How long the queue keeps events; 0 if recording is off.
        history_seconds: i32,
        events: Vec<HistoryEvent<'a>>,
    }

    /// The message was pushed.
    struct PushEvent<'a> {
        event: &'a str = words(&["pushed"]),
        at: Time,
        /// Subject of the producer's token.
        by: Option<&'a str>,
    }

    /// The message was delivered or acknowledged.
    struct ConsumerEvent<'a> {
        event: EventKind = words(&["delivered", "auto_acked", "completed", "retry", "failed", "dead_letter", "refused"]),
        at: Time,
        /// Subject of the consumer's token.
        by: Option<&'a str>,
        consumer_group: &'a str,
        lease_id: Option<Uuid>,
        broker: &'a str,
        reason: Option<&'a str>,
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum HistoryEvent<'a> {
    Push(PushEvent<'a>),
    Consumer(ConsumerEvent<'a>),
}

impl Described for HistoryEvent<'_> {
    const SCHEMA: Schema =
        tagged("HistoryEvent", "An event of a message.", "event", &[PushEvent::SCHEMA, ConsumerEvent::SCHEMA]);
}

impl<'a> StoredMessage<'a> {
    pub(super) fn new(message: &'a ListedMessage, ids: IdSpace) -> StoredMessage<'a> {
        let (place, frame) = (&message.place, message.frame.as_ref());
        let named = message.cursors.iter().filter(|cursor| cursor.group != QUEUE_MODE_GROUP);
        let data = frame.and_then(|frame| raw_json(frame.payload.as_deref()?));
        StoredMessage {
            id: frame.map(|frame| frame.id),
            transaction_id: frame.map(|frame| frame.transaction_id.as_str()),
            txn_hash: hex::encode(message.hash),
            partition_id: ids.partition(place.partition),
            partition: &place.partition_name,
            queue: &place.queue_name,
            queue_path: format!("{}/{}", place.queue_name, place.partition_name),
            namespace: &place.namespace,
            task: &place.task,
            status: message.status.into_str(),
            queue_status: message.queue_status.into_str(),
            bus_status: GroupProgress {
                consumed_by: named.clone().filter(|cursor| cursor.has_finished(message.offset)).count(),
                total_groups: named.count(),
            },
            trace_id: frame.and_then(|frame| frame.trace_id.as_deref()),
            producer_sub: frame.and_then(|frame| frame.producer_sub.as_deref()),
            payload_available: frame.is_some(),
            segment: SegmentPosition { seq: message.base.0, frame_idx: message.offset.0 - message.base.0 },
            created_at: Time::micros(message.created_at),
            lease_expires_at: queue_lease(message),
            data: data.clone(),
            payload: data,
            headers: frame.and_then(|frame| raw_json(frame.headers.as_ref()?.as_bytes())),
            is_encrypted: frame.is_some_and(|frame| frame.is_encrypted),
            queue_priority: place.priority,
        }
    }
}

/// Borrows a stored payload as raw JSON for a response. Returns `None` if the payload is empty or corrupt.
pub(super) fn raw_json(payload: &[u8]) -> Option<Cow<'_, RawValue>> {
    serde_json::from_slice::<&RawValue>(payload).ok().map(Cow::Borrowed)
}

fn queue_lease(message: &ListedMessage) -> Option<Time> {
    let cursor = message.cursors.iter().find(|cursor| cursor.group == QUEUE_MODE_GROUP)?;
    cursor.lease_expires_at.or(cursor.leased_until(message.offset)).map(Time::millis)
}

fn mode<'a>(cursors: impl Iterator<Item = &'a PartitionCursor>) -> ConsumptionMode {
    let groups: std::collections::BTreeSet<&str> = cursors.map(|cursor| cursor.group.as_str()).collect();
    let has_queue_mode = groups.contains(QUEUE_MODE_GROUP);
    let bus_groups_count = groups.len() - usize::from(has_queue_mode);
    let r#type = match (has_queue_mode, bus_groups_count) {
        (true, 0) => "queue",
        (true, _) => "hybrid",
        (false, 0) => "none",
        (false, _) => "bus",
    };
    ConsumptionMode { has_queue_mode, bus_groups_count, r#type }
}

pub async fn list(state: AppState, caller: Caller, query: Query) -> ApiResult {
    let (limit, offset) = paging(&query, LIMIT_DEFAULT, PAGE_MAX as i64)?;
    let name = |key| Ok::<_, ApiError>(query.name(key)?.map(str::to_owned));
    let now = Utc::now();
    // The range includes the whole minute of `to`. By default it ends tomorrow, because the database's clock, which
    // dates messages, may be ahead of ours.
    let to = instant_of(&query, "to")?.unwrap_or(now + Duration::days(1));
    let minute = to.duration_trunc(Duration::minutes(1)).unwrap_or(to);
    let status = query.text("status").and_then(MessageStatus::of_name);
    let knows_status = status.is_some() || query.text("status").is_none();
    let filter = MessageFilter {
        tenant: caller.tenant,
        queue: name("queue")?,
        partition: name("partition")?,
        namespace: name("namespace")?.or(name("ns")?),
        task: name("task")?,
        status,
        from: instant_of(&query, "from")?.unwrap_or(now - Duration::hours(1)),
        to: minute.checked_add_signed(Duration::minutes(1)).unwrap_or(minute),
        limit: usize::try_from(limit).unwrap_or(0),
        offset: usize::try_from(offset).unwrap_or(usize::MAX),
    };
    let broker = state.broker()?;
    let MessagePage { messages, is_cut, held } =
        if knows_status { broker.inspection().list_messages(&filter).await? } else { MessagePage::default() };
    let ids = broker.ids();
    let rows: Vec<StoredMessage<'_>> = messages.iter().map(|message| StoredMessage::new(message, ids)).collect();
    let mode = mode(messages.iter().flat_map(|message| message.cursors.iter()));
    let page = MessageList { total: rows.len(), messages: rows, mode, truncated: is_cut };
    json_response(&page, held)
}

/// Serializes a JSON response, and holds the memory reservation `held` until the response is sent.
pub(super) fn json_response(body: &impl Serialize, held: Option<Held>) -> ApiResult {
    let failed = |error: serde_json::Error| BrokerError::Failed(error.to_string());
    let mut length = ByteCount(0);
    if held.as_ref().is_some_and(|held| held.bytes() > MEASURED_FROM_BYTES) {
        serde_json::to_writer(&mut length, body).map_err(failed)?;
    }
    let mut out = Vec::with_capacity(length.0);
    serde_json::to_writer(&mut out, body).map_err(failed)?;
    Ok(match held {
        Some(held) => reserved_json(out, held),
        None => ([(header::CONTENT_TYPE, "application/json")], out).into_response(),
    })
}

/// A writer that discards its input and counts the bytes.
struct ByteCount(usize);

impl std::io::Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

pub async fn detail(
    state: AppState,
    caller: Caller,
    Path((partition, transaction)): Path<(String, String)>,
) -> ApiResult {
    let broker = state.broker()?;
    let found = match broker.inspection().message(caller.tenant, &partition, &transaction, None).await {
        Err(BrokerError::Failed(text)) if text == "frame decode failed" => {
            return Ok(custom_error("failed", StatusCode::INTERNAL_SERVER_ERROR, json!({ "error": text })));
        }
        other => other?,
    };
    let Some(MessageDetail { message, queue, dead, held }) = found else {
        return Ok(envelope(StatusCode::NOT_FOUND, "Message not found"));
    };
    let groups = message.cursors.iter().map(|cursor| MessageConsumer {
        name: &cursor.group,
        group: &cursor.group,
        consumed: cursor.has_finished(message.offset),
        lease_expires_at: cursor.lease_expires_at.or(cursor.leased_until(message.offset)).map(Time::millis),
    });
    let body = MessageDetails {
        row: StoredMessage::new(&message, broker.ids()),
        retry_count: dead.as_ref().map_or(0, |(count, _)| *count),
        error_message: dead.as_ref().map(|(_, reason)| reason.as_str()),
        queue_config: delivery_options(&queue),
        consumer_groups: groups.collect(),
        mode: mode(message.cursors.iter()),
    };
    json_response(&body, Some(held))
}

pub async fn history(
    state: AppState,
    caller: Caller,
    Path((partition, transaction)): Path<(String, String)>,
    RawQuery(raw): RawQuery,
) -> ApiResult {
    let (broker, at) = (state.broker()?, Query::parse(raw.as_deref())?.integer("offset")?.map(Into::into));
    let Some(MessageDetail { message, queue, held, .. }) =
        broker.inspection().message(caller.tenant, &partition, &transaction, at).await?
    else {
        return Ok(envelope(StatusCode::NOT_FOUND, "Message not found"));
    };
    let by = message.frame.as_ref().and_then(|frame| frame.producer_sub.as_deref());
    let recorded = broker.history().of(message.place.partition, message.hash).await?;
    let mut events = vec![HistoryEvent::Push(PushEvent { event: "pushed", at: Time::micros(message.created_at), by })];
    events.extend(recorded.iter().map(|event| {
        HistoryEvent::Consumer(ConsumerEvent {
            event: event.kind,
            at: Time::micros(event.at),
            by: event.actor.as_deref(),
            consumer_group: &event.group_name,
            lease_id: event.lease,
            broker: &event.broker,
            reason: event.reason.as_deref(),
        })
    }));
    json_response(&MessageHistory { history_seconds: queue.history_seconds.unwrap_or(0), events }, Some(held))
}

const MESSAGES: &[Parameter] = &[
    Parameter::new("ns", Kind::Text, "Alias for `namespace`"),
    Parameter::new("partition", Kind::Text, "Filter by partition name"),
    Parameter::new("status", Kind::OneOf(STATUSES), "Filter by status"),
];
