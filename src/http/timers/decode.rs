//! Decodes timer operations for the timer routes and for transactions.

use std::collections::HashSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::{DateTime, TimeDelta, Utc};
use serde_json::value::RawValue;
use uuid::Uuid;

use super::schemas;
use crate::broker::messages::headers::Headers;
use crate::broker::timers::repeat::Repeat;
use crate::broker::timers::{Kind, Operation, Replaces, TimerMessage, TimerName, UNPACKED_BYTES_MAX, unpack};
use crate::config::TimersConfig;
use crate::http::fields::{Field, fields};
use crate::http::json;
use crate::http::kv::decode::{Refused, TOO_LARGE};
use crate::http::names::{TIMER, check_declared};
use crate::http::push::delay as push_delay;
use crate::ids::{DEFAULT_PARTITION, NAME_BYTES_MAX};
use crate::input::nesting;

const KEY_BYTES_MAX: usize = 512;

/// The size limit for a timer's `repeat` schedule. It keeps errors short, because they quote parts of the schedule.
const REPEAT_BYTES_MAX: usize = 16 << 10;
/// The error code for invalid input that has no more specific code.
pub const BAD: &str = "timers_bad_request";
/// The error code for a timer that is scheduled too far ahead.
pub const TOO_FAR: &str = "timer_horizon_exceeded";

/// Fields that only the broker may set. Names that start with an underscore are also rejected.
const NOT_INPUTS: [&str; 13] = [
    "producerSub",
    "producer_sub",
    "messageId",
    "message_id",
    "tenant",
    "tenantId",
    "tenant_id",
    "delaySeconds",
    "delay_seconds",
    "attempts",
    "claimToken",
    "claim_token",
    "claimedUntil",
];

fields! {
    struct Fields, check = check_key;
    op: "op", queue: "queue", timer_key: "timerKey", delay_ms: "delayMs", deliver_at: "deliverAt", repeat: "repeat",
    txn: "txn", partition: "partition", headers: "headers", kind: "kind", request_id: "requestId",
    payload: "payload", payload_zstd: "payloadZstd", encrypted: "encrypted", dry_run: "dryRun", before: "before",
}

fn check_key(key: &str, _is_repeated: bool) -> Result<(), String> {
    if key.starts_with('_') || NOT_INPUTS.contains(&key) {
        return Err(format!("{key} is set by the broker and must not be in the request"));
    }
    Ok(())
}

/// Reads a non-empty string without NUL. Every field except `payload` is limited to `NAME_BYTES_MAX` bytes.
fn text(field: Field<'_>, name: &str) -> Result<String, Refused> {
    match field.text().filter(|text| !text.is_empty() && !text.contains('\0')) {
        Some(text) if text.len() <= NAME_BYTES_MAX || name == "payload" => Ok(text.into_owned()),
        Some(_) => Err(bad(format!("{name} is longer than {NAME_BYTES_MAX} bytes"))),
        None => Err(bad(format!("{name} must be a non-empty string"))),
    }
}

pub(super) fn bad(detail: String) -> Refused {
    Refused { reason: BAD, detail }
}

/// Decodes and validates the operations of a request. A timer may appear only once.
pub fn operations(elements: &[&RawValue], limits: &TimersConfig) -> Result<Vec<Operation>, Refused> {
    if elements.len() > limits.operations_max {
        return Err(bad(format!("a request may have at most {} operations", limits.operations_max)));
    }
    let mut operations = Vec::with_capacity(elements.len());
    let mut unpacked = 0;
    for (nth, element) in elements.iter().enumerate() {
        let fields: Result<Fields<'_>, _> = serde_json::from_str(element.get());
        let operation = fields.map_err(|error| bad(error.to_string())).and_then(|fields| {
            json::refuse_safeguards(fields.dry_run.0, fields.before.0).map_err(bad)?;
            let operation = operation(&fields, limits);
            let names = match operation {
                Ok(Operation::Cancel { .. }) => check_declared(element.get().as_bytes(), Some(schemas::CANCEL)),
                _ if fields.has_unknown => TIMER.check_object(element),
                _ => Ok(()),
            };
            names.map_err(|error| bad(error.to_string())).and(operation)
        });
        unpacked += operation.as_ref().map_or(0, Operation::unpacked_bytes);
        if unpacked > UNPACKED_BYTES_MAX {
            let detail = format!("the payloads decompress to more than {UNPACKED_BYTES_MAX} bytes");
            return Err(Refused { reason: TOO_LARGE, detail });
        }
        operations.push(operation.map_err(|refused| refused.in_operation(nth))?);
    }
    let mut named = HashSet::new();
    if let Some(TimerName { queue, key }) = operations.iter().map(Operation::name).find(|name| !named.insert(*name)) {
        return Err(bad(format!("timer {key:?} of queue {queue:?} appears more than once in the request")));
    }
    Ok(operations)
}

pub fn name(queue: String, key: String) -> Result<TimerName, Refused> {
    if key.len() > KEY_BYTES_MAX {
        return Err(bad(format!("timerKey is longer than {KEY_BYTES_MAX} bytes")));
    }
    Ok(TimerName { queue, key })
}

fn operation(fields: &Fields<'_>, limits: &TimersConfig) -> Result<Operation, Refused> {
    let op = text(fields.op, "op")?;
    if !["schedule", "reschedule", "cancel"].contains(&op.as_str()) {
        return Err(bad("op must be schedule, reschedule or cancel".into()));
    }
    let name = name(text(fields.queue, "queue")?, text(fields.timer_key, "timerKey")?)?;
    let kind = kind(fields)?;
    if op == "cancel" {
        let txn = fields.txn.non_null().map(|_| text(fields.txn, "txn")).transpose()?;
        return Ok(Operation::Cancel { name, txn, kind, owner: None });
    }
    let repeat = repeat(fields)?;
    let (starts_at, delay) = due(fields, repeat.is_some(), limits)?;
    let (payload, unpacked_bytes) = payload(fields, limits.payload_bytes_max)?;
    let headers = fields.headers.json().map_or(Ok(None), Headers::parse);
    let message = TimerMessage {
        partition: match fields.partition.0 {
            None => DEFAULT_PARTITION.to_owned(),
            Some(_) => text(fields.partition, "partition")?,
        },
        txn: text(fields.txn, "txn")?,
        message_id: Uuid::nil(),
        producer_sub: None,
        payload,
        is_zstd: fields.payload_zstd.is_true(),
        is_encrypted: false,
        came_encrypted: fields.encrypted.boolean("encrypted", false).map_err(bad)?,
        repeat,
        headers: headers.map_err(|error| bad(error.to_string()))?.map(Headers::into_string),
        deduplicates: false,
    };
    if kind.is_some_and(|kind| kind != Kind::of(&message)) {
        return Err(bad("kind must be repeating for a timer with repeat, and once for any other".into()));
    }
    let (replaces, keeps_kind, request_id) = (Replaces::Any, kind.is_some(), request_id(fields)?);
    Ok(Operation::Schedule { name, message, delay, starts_at, unpacked_bytes, replaces, keeps_kind, request_id })
}

fn kind(fields: &Fields<'_>) -> Result<Option<Kind>, Refused> {
    match fields.kind.text().as_deref() {
        _ if fields.kind.non_null().is_none() => Ok(None),
        Some("once") => Ok(Some(Kind::Once)),
        Some("repeating") => Ok(Some(Kind::Repeating)),
        _ => Err(bad("kind must be once or repeating".into())),
    }
}

fn request_id(fields: &Fields<'_>) -> Result<Option<Uuid>, Refused> {
    if fields.request_id.non_null().is_none() {
        return Ok(None);
    }
    let id = fields.request_id.text().and_then(|text| Uuid::try_parse(&text).ok());
    id.map(Some).ok_or_else(|| bad("requestId must be a UUID".into()))
}

/// Returns the time from which the timer's delay counts, and that delay. Only a repeating timer may have none.
fn due(
    fields: &Fields<'_>,
    repeats: bool,
    limits: &TimersConfig,
) -> Result<(Option<DateTime<Utc>>, Option<TimeDelta>), Refused> {
    let horizon_ms = f64::from(limits.horizon_seconds) * 1000.0;
    let too_far = || {
        let detail = format!("a timer may be scheduled at most {} seconds ahead", limits.horizon_seconds);
        Err(Refused { reason: TOO_FAR, detail })
    };
    if fields.deliver_at.non_null().is_some() {
        let at = push_delay::time(fields.deliver_at).map_err(|error| bad(error.to_string()))?;
        let is_too_far = at - Utc::now() > TimeDelta::seconds(limits.horizon_seconds.into());
        return if is_too_far { too_far() } else { Ok((Some(at), Some(TimeDelta::zero()))) };
    }
    match fields.delay_ms.json().map(str::parse::<f64>) {
        None if repeats => Ok((None, None)),
        None => Err(bad("delayMs must be a number, unless the timer has deliverAt or repeat".into())),
        Some(Ok(delay)) if delay > horizon_ms => too_far(),
        Some(Ok(delay)) => Ok((None, Some(TimeDelta::milliseconds(delay.max(-horizon_ms) as i64)))),
        Some(Err(_)) => Err(bad("delayMs must be a number".into())),
    }
}

/// Validates the `repeat` schedule, and returns it as the JSON text to store.
fn repeat(fields: &Fields<'_>) -> Result<Option<String>, Refused> {
    let Some(raw) = fields.repeat.non_null() else { return Ok(None) };
    if raw.get().len() > REPEAT_BYTES_MAX {
        return Err(bad(format!("repeat is longer than {REPEAT_BYTES_MAX} bytes")));
    }
    let repeat: Repeat = serde_json::from_slice(&json::with_whole_numbers(raw.get().as_bytes()))
        .map_err(|error| bad(format!("repeat: {error}")))?;
    match repeat.validation_error() {
        Some(fault) => Err(bad(fault)),
        None => serde_json::to_string(&repeat).map(Some).map_err(|error| bad(error.to_string())),
    }
}

/// Decodes the base64 payload. Also returns its decompressed size, which is 0 if it is not compressed.
fn payload(fields: &Fields<'_>, bytes_max: usize) -> Result<(Vec<u8>, usize), Refused> {
    let payload =
        STANDARD.decode(text(fields.payload, "payload")?).map_err(|error| bad(format!("payload: {error}")))?;
    if payload.len() > bytes_max {
        return Err(Refused { reason: TOO_LARGE, detail: format!("a payload may be at most {bytes_max} bytes long") });
    }
    let is_zstd = fields.payload_zstd.boolean("payloadZstd", false).map_err(bad)?;
    let open = if is_zstd { unpack(&payload).map_err(|error| bad(format!("payload: {error}")))? } else { Vec::new() };
    let json = if is_zstd { &open } else { &payload };
    // A client-encrypted payload must be JSON too, because pop responses embed it unchanged.
    if serde_json::from_slice::<&RawValue>(json).is_err() {
        return Err(bad("payload must be JSON".into()));
    }
    nesting::check(json).map_err(|error| bad(error.to_string()))?;
    Ok((payload, open.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(fields: &str) -> &'static str {
        let whole = format!(r#"{{"op":"schedule","queue":"q","timerKey":"k","txn":"t","payload":"MQ==",{fields}}}"#);
        let raw: &RawValue = serde_json::from_str(&whole).unwrap();
        operations(&[raw], &crate::config::StateConfig::defaults().timers).map_or_else(|refused| refused.reason, |_| "")
    }

    #[test]
    fn what_is_no_timer_is_refused() {
        for (fields, expected) in [
            (r#""delayMs":0"#, ""),
            (r#""delayMs":-1.5,"partition":"p","x":1"#, ""),
            (r#""repeat":{"everySeconds":5}"#, ""),
            (r#""repeat":{"everySeconds":5,"at":1}"#, BAD),
            (r#""delayMs":1,"kind":"once","requestId":null"#, ""),
            (r#""delayMs":1,"kind":"repeating""#, BAD),
            (r#""delayMs":1,"kind":true"#, BAD),
            (r#""delayMs":1,"requestId":"7""#, BAD),
            (r#""delayMs":1e12"#, TOO_FAR),
            (r#""delayMs":"1""#, BAD),
            (r#""delaySeconds":1"#, BAD),
            (r#""deliverAt":"1969-07-20 20:17+00""#, ""),
            (r#""deliverAt":"2020-01-01T00:00:00Z","delayMs":1e12"#, ""),
            (r#""deliverAt":null,"delayMs":1"#, ""),
            (r#""deliverAt":null"#, BAD),
            (r#""deliverAt":"9999-01-01T00:00:00Z","delayMs":1"#, TOO_FAR),
            (r#""deliverAt":"2020-01-01T00:00:00","delayMs":1"#, BAD),
            (r#""deliverAt":1,"delayMs":1"#, BAD),
            (r#""deliver_at":"2020-01-01T00:00:00Z","delayMs":1"#, BAD),
            (r#""delayMs":1,"_x":1"#, BAD),
            (r#""delayMs":1,"partition":"""#, BAD),
            (r#""delayMs":1,"payload":"e30""#, BAD),
            (r#""delayMs":1,"payload":"YQ==""#, BAD),
            (r#""delayMs":1,"payload":"YQ==","encrypted":true"#, BAD),
            (r#""delayMs":1,"payload":"e30=","encrypted":true"#, ""),
            // The base64 payload decodes to a JSON string that is not valid UTF-8.
            (r#""delayMs":1,"payload":"Iv8i""#, BAD),
            (r#""delayMs":1,"payloadZstd":true"#, BAD),
        ] {
            assert_eq!(reason(fields), expected, "{fields}");
        }
    }
}
