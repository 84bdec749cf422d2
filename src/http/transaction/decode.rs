//! Decodes the body of a transaction. The overall structure is checked strictly, and the fields of pushed items as
//! leniently as the protocol requires. Strings and payloads are borrowed from the body. If a key is repeated, its last
//! value counts.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde_json::value::RawValue;
use uuid::Uuid;

use super::schemas;
use crate::broker::ack::resolve::decision::AckStatus;
use crate::broker::ack::retries::AskedLimit;
use crate::broker::ack::status::AckDelay;
use crate::broker::ack::{AckItem, AckTarget, PresentedLease};
use crate::broker::messages::headers::Headers;
use crate::broker::push::PushItem;
use crate::broker::reports::problems::unknown_statuses::Tally;
use crate::broker::timers::Operation;
use crate::broker::transaction::{Bundle, BundleAck, StateOperations};
use crate::config::{StateConfig, TimersConfig};
use crate::http::ack::decode::{delay, flag, offset, retry_limit};
use crate::http::error::ApiError;
use crate::http::fields::{Field, LAST_WINS, fields};
use crate::http::json;
use crate::http::kv::decode::{self as kv, Refused};
use crate::http::names::{ACK, MESSAGE, Vocabulary, check_declared, check_object_beside_messages};
use crate::http::push::delay::{self as push_delay, DelayError};
use crate::http::request::extract::check_name;
use crate::http::timers::decode as timers;
use crate::ids::{DEFAULT_PARTITION, QUEUE_MODE_GROUP, TransactionHash};
use crate::input::nesting;

#[cfg(test)]
mod tests;

/// Queen MQ's error message for an operation that is neither a push nor an ack.
const UNKNOWN_TYPE: &str = "segments transaction supports only push and ack operations";

/// The operation that one entry of a transaction's `results` belongs to: its kind, and its index within that kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slot {
    Push(usize),
    /// A delayed push, with its index among the timers.
    Delayed(usize),
    Ack(usize),
    Kv(usize),
    Timer(usize),
}

/// One pushed item. Strings are borrowed unless they have escapes.
#[derive(Debug)]
pub struct Pushed<'a> {
    queue: Cow<'a, str>,
    partition: Cow<'a, str>,
    transaction_id: Option<Cow<'a, str>>,
    trace_id: Option<Uuid>,
    payload: &'a str,
    headers: Option<Headers>,
}

impl Pushed<'_> {
    fn item(&self) -> PushItem<'_> {
        PushItem {
            queue: &self.queue,
            partition: &self.partition,
            transaction_id: self.transaction_id.as_deref(),
            trace_id: self.trace_id,
            payload: self.payload.as_bytes(),
            headers: self.headers.as_ref().map(Headers::as_str),
        }
    }
}

#[derive(Debug, Default)]
pub struct Request<'a> {
    pushes: Vec<Pushed<'a>>,
    /// The timers of delayed pushes, until they are moved to `state_ops`.
    delayed: Vec<Operation>,
    acks: Vec<BundleAck>,
    hints: Vec<PresentedLease>,
    /// The `transactionId` of each ack, which the response repeats.
    pub ack_ids: Vec<Cow<'a, str>>,
    pub state_ops: Arc<StateOperations>,
    /// The kind and index of every operation, in the order of the response's `results`.
    pub slots: Vec<Slot>,
    /// The statuses in this request's acks that the protocol does not define.
    pub unknown: Tally,
}

impl<'a> Request<'a> {
    pub fn bundle(&self) -> Bundle<'_> {
        Bundle {
            pushes: self.pushes.iter().map(Pushed::item).collect(),
            acks: &self.acks,
            hints: &self.hints,
            state_ops: &self.state_ops,
            cycle: None,
        }
    }

    /// The consumer group of the first ack.
    pub fn first_group(&self) -> &str {
        self.acks.first().map_or(QUEUE_MODE_GROUP, |ack| &ack.group)
    }

    fn operation(&mut self, at: usize, operation: &'a RawValue, limits: &TimersConfig) -> Result<(), String> {
        let at = format_args!("operations[{at}]");
        let fields = &Fields::of(operation).ok_or_else(|| format!("{at} must be an object"))?;
        json::refuse_safeguards(fields.dry_run.0, fields.before.0)?;
        match fields.kind.json() {
            Some("\"push\"") if fields.items.non_null().is_none() => {
                fields.check_names(operation, &MESSAGE, &at)?;
                self.push(fields, &at, limits)
            }
            Some("\"push\"") => {
                let options = [fields.partition, fields.delay_ms, fields.deliver_at, fields.headers];
                if fields.has_unknown || options.into_iter().any(Field::is_present) {
                    check_object_beside_messages(operation).map_err(|error| format!("{at}: {error}"))?;
                }
                for (nth, item) in elements(fields.items, &format_args!("{at}.items"))?.into_iter().enumerate() {
                    let at = format_args!("{at}.items[{nth}]");
                    let fields = Fields::of(item).ok_or_else(|| format!("{at} must be an object"))?;
                    fields.check_names(item, &MESSAGE, &at)?;
                    self.push(&fields, &at, limits)?;
                }
                Ok(())
            }
            Some("\"ack\"") => fields.check_names(operation, &ACK, &at).and_then(|()| self.ack(fields, &at)),
            _ => Err(UNKNOWN_TYPE.to_owned()),
        }
    }

    fn push(&mut self, fields: &Fields<'a>, at: &dyn fmt::Display, limits: &TimersConfig) -> Result<(), String> {
        if self.slots.len() >= json::ELEMENTS_MAX {
            return Err(json::too_many::<serde_json::Error>().to_string());
        }
        // A non-string value counts as absent. Invalid Unicode is an error: ignoring that field could change the
        // message's partition or skip its deduplication.
        let text = |(field, key): (Field<'a>, &str)| match field.json().filter(|json| json.starts_with('"')) {
            None => Ok(None),
            Some(_) => field.text().map(Some).ok_or_else(|| format!("{at}.{key} must be Unicode text")),
        };
        let queue = text((fields.queue, "queue"))?.ok_or_else(|| format!("{at}.queue must be a string"))?;
        let partition = text((fields.partition, "partition"))?.unwrap_or(Cow::Borrowed(DEFAULT_PARTITION));
        let number = || fields.snake_case_id.0.and_then(json::number_text).map(Cow::Borrowed);
        let transaction_id = text(fields.id())?.or_else(number).filter(|text| !text.is_empty());
        let named =
            [("queue", Some(&queue)), ("partition", Some(&partition)), ("transactionId", transaction_id.as_ref())];
        for (field, text) in named.into_iter().filter_map(|(field, text)| Some((field, text?))) {
            check_name(format_args!("{at}.{field}"), text).map_err(text_of)?;
        }
        let payload = fields.payload.json().or(fields.data.json()).unwrap_or("{}");
        nesting::check(payload.as_bytes()).map_err(|error| format!("{at}.{error}"))?;
        let trace_id = fields.trace_id.text().and_then(|text| Uuid::try_parse(&text).ok());
        let headers = fields.headers.json().map_or(Ok(None), Headers::parse);
        let headers = headers.map_err(|error| format!("{at}.{error}"))?;
        let pushed = Pushed { queue, partition, transaction_id, trace_id, payload, headers };
        match push_delay::decode(fields.delay_ms, fields.deliver_at, payload, limits) {
            Ok(None) => {
                self.slots.push(Slot::Push(self.pushes.len()));
                self.pushes.push(pushed);
            }
            Ok(Some(delay)) => {
                let nth = self.delayed.len();
                check_timer_count(nth + 1, limits)?;
                self.slots.push(Slot::Delayed(nth));
                self.delayed.push(delay.schedule(&pushed.item(), nth));
            }
            Err(error @ DelayError::TooFar { .. }) => return Err(format!("{}: {at}.{error}", timers::TOO_FAR)),
            Err(error @ DelayError::TooLarge(_)) => return Err(format!("{}: {at}.{error}", kv::TOO_LARGE)),
            Err(error) => return Err(format!("{at}.{error}")),
        }
        Ok(())
    }

    fn ack(&mut self, fields: &Fields<'a>, at: &dyn fmt::Display) -> Result<(), String> {
        let text = |(field, key): (Field<'a>, &str)| {
            field.optional_text(format_args!("{at}.{key}")).map(Option::unwrap_or_default)
        };
        let group = text((fields.consumer_group, "consumerGroup"))?;
        let group = if group.is_empty() { Arc::from(QUEUE_MODE_GROUP) } else { self.group(&group) };
        let id = text(fields.id())?;
        let ms =
            |field: Field<'a>, key: &str| field.0.map_or(Ok(None), delay).map_err(|why| format!("{at}.{key} {why}"));
        let boolean =
            |field: Field<'a>, key: &str| field.0.map_or(Ok(None), flag).map_err(|why| format!("{at}.{key} {why}"));
        let limit =
            fields.retry_limit.0.map_or(Ok(None), retry_limit).map_err(|why| format!("{at}.retryLimit {why}"))?;
        let item = AckItem {
            target: AckTarget::parse(&text((fields.partition_id, "partitionId"))?),
            lease: PresentedLease::parse(&text((fields.lease_id, "leaseId"))?),
            transaction: (!id.is_empty()).then(|| TransactionHash::of(&id)),
            offset: fields.offset.0.and_then(offset),
            status: fields.status(at, &mut self.unknown)?,
            reason: fields.reason(at)?,
            delay: AckDelay::of(ms(fields.delay_ms, "delayMs")?, ms(fields.fallback_delay_ms, "fallbackDelayMs")?),
            limit: AskedLimit::of(limit, boolean(fields.keep_order, "keepOrder")? == Some(true)),
            keeps_lease: boolean(fields.keep_lease, "keepLease")? == Some(true),
            has_started: boolean(fields.started, "started")?,
            is_probe: false,
        };
        self.slots.push(Slot::Ack(self.acks.len()));
        self.acks.push(BundleAck { group, item });
        self.ack_ids.push(id);
        Ok(())
    }

    /// Returns the consumer group name as an `Arc`. It reuses the previous ack's if equal, which saves an allocation.
    fn group(&self, name: &str) -> Arc<str> {
        match self.acks.last() {
            Some(before) if &*before.group == name => before.group.clone(),
            _ => name.into(),
        }
    }
}

/// Decodes a transaction. An error is the message for the client.
pub fn decode<'a>(body: &'a [u8], limits: &StateConfig) -> Result<Request<'a>, String> {
    let whole: &RawValue =
        serde_json::from_slice(body).map_err(|error| format!("bad body: {}", json::explain(body, &error)))?;
    let fields = Fields::of(whole).ok_or("bad body: it must be an object with the key operations")?;
    json::refuse_safeguards(fields.dry_run.0, fields.before.0)?;
    fields.operations.0.ok_or("operations is missing")?;
    fields.operations.non_null().ok_or("operations must be an array")?;
    let operations = elements(fields.operations, &"operations")?;
    let (keys, timed) = (elements(fields.kv, &"kv")?, elements(fields.timers, &"timers")?);
    let leases = elements(fields.required_leases, &"requiredLeases")?;
    let claims = leases.into_iter().filter_map(|raw| Field(Some(raw)).text()).map(|text| PresentedLease::parse(&text));
    let mut request =
        Request { hints: claims.filter(|claim| *claim != PresentedLease::Absent).collect(), ..Request::default() };
    for (nth, operation) in operations.into_iter().enumerate() {
        request.operation(nth, operation, &limits.timers)?;
    }
    if fields.keep_lease.0.map_or(Ok(None), flag).map_err(|why| format!("keepLease {why}"))? == Some(true) {
        request.acks.iter_mut().for_each(|ack| ack.item.keeps_lease = true);
    }
    let describe = |name: &str, refused: Refused| {
        format!("{}: {}", refused.reason, refused.detail.replacen("operations", name, 1))
    };
    let mut state_ops = StateOperations {
        kv: kv::operations(&keys, kv::RequestKind::Transaction, &limits.keys)
            .map_err(|refused| describe("kv", refused))?,
        timers: timers::operations(&timed, &limits.timers).map_err(|refused| describe("timers", refused))?,
    };
    let cancels = state_ops.timers.iter().any(|operation| matches!(operation, Operation::Cancel { .. }));
    if cancels || state_ops.kv.iter().any(kv::is_delete) {
        check_declared(body, Some(schemas::REQUEST)).map_err(|error| error.to_string())?;
    }
    request.slots.extend((0..state_ops.kv.len()).map(Slot::Kv).chain((0..state_ops.timers.len()).map(Slot::Timer)));
    if !request.delayed.is_empty() {
        // Delayed pushes go last, because the response reports the positions of the other timer operations.
        for slot in &mut request.slots {
            if let Slot::Delayed(nth) = slot {
                *nth += state_ops.timers.len();
            }
        }
        state_ops.timers.append(&mut request.delayed);
        check_timer_count(state_ops.timers.len(), &limits.timers)?;
    }
    request.state_ops = Arc::new(state_ops);
    Ok(request)
}

fn check_timer_count(count: usize, limits: &TimersConfig) -> Result<(), String> {
    if count > limits.operations_max {
        let most = limits.operations_max;
        return Err(format!("a transaction may have at most {most} delayed pushes and timer operations together"));
    }
    Ok(())
}

/// Like [`Field::elements`], but with a shorter error for a value that is not an array.
fn elements<'a>(field: Field<'a>, name: &dyn fmt::Display) -> Result<Vec<&'a RawValue>, String> {
    match field.non_null() {
        Some(raw) if !raw.get().starts_with('[') => Err(format!("{name} must be an array")),
        _ => field.elements(name),
    }
}

fn text_of(error: ApiError) -> String {
    match error {
        ApiError::BadRequest(text) => text,
        ApiError::TooLarge(limit) => limit.to_string(),
        ApiError::Forbidden(why) => why.to_string(),
        ApiError::Broker(error) => error.to_string(),
    }
}

fields! {
    struct Fields, check = LAST_WINS;
    // The body, an operation and a pushed item are all read into this struct.
    operations: "operations", required_leases: "requiredLeases", kv: "kv", timers: "timers",
    dry_run: "dryRun", before: "before",
    kind: "type", items: "items", transaction_id: "transactionId", snake_case_id: "transaction_id",
    queue: "queue", partition: "partition", payload: "payload", data: "data", trace_id: "traceId", headers: "headers",
    partition_id: "partitionId", consumer_group: "consumerGroup", lease_id: "leaseId", keep_lease: "keepLease",
    status: "status", error: "error", delay_ms: "delayMs", deliver_at: "deliverAt",
    fallback_delay_ms: "fallbackDelayMs", started: "started", offset: "offset",
    retry_limit: "retryLimit", keep_order: "keepOrder",
}

impl<'a> Fields<'a> {
    /// Returns `None` if the value is not an object.
    fn of(raw: &'a RawValue) -> Option<Fields<'a>> {
        serde_json::from_str(raw.get()).ok()
    }

    /// Checks the unknown keys of `object`, from which these fields were read.
    fn check_names(&self, object: &RawValue, vocabulary: &Vocabulary, at: &dyn fmt::Display) -> Result<(), String> {
        if !self.has_unknown {
            return Ok(());
        }
        vocabulary.check_object(object).map_err(|error| format!("{at}: {error}"))
    }

    /// Returns the transaction id and its JSON key: `transactionId` if present, otherwise `transaction_id`.
    fn id(&self) -> (Field<'a>, &'static str) {
        match self.transaction_id.non_null() {
            Some(_) => (self.transaction_id, "transactionId"),
            None => (self.snake_case_id, "transaction_id"),
        }
    }

    /// Reads the `error` text of an ack. An empty text counts as absent.
    fn reason(&self, at: &dyn fmt::Display) -> Result<Option<Box<str>>, String> {
        let Some(raw) = self.error.non_null() else { return Ok(None) };
        let text = json::lossy_string(raw).ok_or_else(|| format!("{at}.error must be a string"))?;
        Ok(Some(text).filter(|text| !text.is_empty()).map(|text| text.into_owned().into_boxed_str()))
    }

    /// Reads the status of an ack, which can be a string or a boolean, as on the ack route.
    fn status(&self, at: &dyn fmt::Display, unknown: &mut Tally) -> Result<AckStatus, String> {
        if let Some(flag @ ("true" | "false")) = self.status.json() {
            return Ok(AckStatus::of_flag(flag == "true"));
        }
        let word = self.status.optional_text(format_args!("{at}.status"))?;
        Ok(word.map_or(AckStatus::Completed, |word| unknown.status(&word)))
    }
}
