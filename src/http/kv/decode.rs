//! Decodes key-value operations for the KV routes and for transactions. An error names the first violated rule.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use serde_json::value::RawValue;

use super::schemas;
use crate::broker::kv::number::Number;
use crate::broker::kv::{Change, KeyName, KeyRange, LIFE_SECONDS_MAX, Operation, Write, check_namespace};
use crate::config::KeysConfig;
use crate::http::fields::{Field, NO_REPEATS, fields};
use crate::http::json;
use crate::http::names::{UnknownName, check_declared};
use crate::input;

/// The default number of keys per page.
const PAGE_DEFAULT: i64 = 100;
/// Versions must stay below 2^53, so that JavaScript numbers can represent them exactly.
const VERSION_MAX: i64 = 1 << 53;

/// A validation error in a key-value or timer operation.
#[derive(Debug, PartialEq, Eq)]
pub struct Refused {
    /// The machine-readable error code. [`TOO_LARGE`] results in a 413.
    pub reason: &'static str,
    pub detail: String,
}

impl Refused {
    /// Prefixes the detail with the position of the operation in its request.
    pub fn in_operation(self, nth: usize) -> Refused {
        Refused { detail: format!("operations[{nth}]: {}", self.detail), ..self }
    }
}

impl From<UnknownName> for Refused {
    fn from(error: UnknownName) -> Refused {
        Refused { reason: BAD, detail: error.to_string() }
    }
}

/// The error code for a key or value that is too long.
pub const TOO_LARGE: &str = "payload_too_large";
/// The error code for invalid input that has no more specific code.
pub const BAD: &str = "kv_bad_request";

type Decoded<T> = Result<T, Refused>;

fn refused<T>(reason: &'static str, detail: impl Into<String>) -> Decoded<T> {
    Err(Refused { reason, detail: detail.into() })
}

/// The kind of request that carries key-value operations. A transaction may contain fewer of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    Call,
    /// The `kv` field of a transaction.
    Transaction,
}

impl RequestKind {
    /// Returns the maximum numbers of operations and of keys in one request.
    fn limits(self, limits: &KeysConfig) -> (usize, usize) {
        match self {
            RequestKind::Call => (limits.operations_max, limits.keys_max),
            RequestKind::Transaction => (limits.operations_max.min(64), limits.keys_max.min(256)),
        }
    }
}

fn too_many_keys(place: RequestKind, limits: &KeysConfig) -> Refused {
    Refused { reason: BAD, detail: format!("a request may name at most {} keys", place.limits(limits).1) }
}

fields! {
    struct Fields, check = NO_REPEATS;
    op: "op", ns: "ns", namespace: "namespace", key: "key", keys: "keys",
    prefix: "prefix", after: "after", limit: "limit", keys_only: "keysOnly", include_expired: "includeExpired",
    value: "value", ttl_seconds: "ttlSeconds", forever: "forever", expect: "expect", required: "required",
    delta: "delta", min: "min", max: "max",
    tenant: "tenant", tenant_id: "tenantId", own_tenant: "_tenant", dry_run: "dryRun", before: "before",
}

impl<'a> Fields<'a> {
    fn parse(text: &'a [u8], subject: &str) -> Decoded<Fields<'a>> {
        if !text.trim_ascii_start().starts_with(b"{") {
            return refused(BAD, format!("{subject} must be a JSON object"));
        }
        serde_json::from_slice(text).map_err(|error| Refused { reason: BAD, detail: error.to_string() })
    }
}

/// Reads an optional whole number. A value outside `range` is rejected with the given reason and detail.
fn integer(field: Field<'_>, range: Range<i64>, reason: &'static str, detail: &str) -> Decoded<Option<i64>> {
    let Some(text) = field.json() else { return Ok(None) };
    input::whole(text)
        .filter(|number| range.contains(number))
        .map_or_else(|| refused(reason, detail), |number| Ok(Some(number)))
}

/// Decodes and validates the operations of a request. A key may appear only once.
pub fn operations(elements: &[&RawValue], place: RequestKind, limits: &KeysConfig) -> Decoded<Vec<Operation>> {
    let (most, keys_most) = place.limits(limits);
    if elements.len() > most {
        return refused(BAD, format!("a request may have at most {most} operations"));
    }
    let mut operations = Vec::with_capacity(elements.len());
    let mut keys_left = keys_most;
    for (nth, element) in elements.iter().enumerate() {
        let operation = Fields::parse(element.get().as_bytes(), "an operation").and_then(|fields| {
            json::refuse_safeguards(fields.dry_run.0, fields.before.0).or_else(|detail| refused(BAD, detail))?;
            let operation = operation(&fields, place, keys_left, limits)?;
            if is_delete(&operation) {
                check_declared(element.get().as_bytes(), Some(schemas::DELETE))?;
            }
            keys_left = keys_left.checked_sub(names(&operation).len()).ok_or_else(|| too_many_keys(place, limits))?;
            Ok(operation)
        });
        operations.push(operation.map_err(|refused| refused.in_operation(nth))?);
    }
    let mut named = HashSet::new();
    for name in operations.iter().flat_map(names) {
        if !named.insert(name) {
            return refused(BAD, format!("key {:?} appears more than once in the request", name.key));
        }
    }
    Ok(operations)
}

pub fn is_delete(operation: &Operation) -> bool {
    matches!(operation, Operation::Write(Write { change: Change::Delete { .. }, .. }))
}

fn names(operation: &Operation) -> &[KeyName] {
    match operation {
        Operation::Get(name) => std::slice::from_ref(name),
        Operation::Write(write) => std::slice::from_ref(&write.name),
        Operation::GetMany(names) => names,
        Operation::GetPrefix(_) => &[],
    }
}

fn operation(fields: &Fields<'_>, place: RequestKind, keys_left: usize, limits: &KeysConfig) -> Decoded<Operation> {
    let op = fields.op.text_or_empty();
    if !["get", "getMany", "getPrefix", "put", "putIfAbsent", "delete", "incr", "check"].contains(&op.as_str()) {
        return refused("kv_unknown_op", "op must be get, getMany, getPrefix, put, putIfAbsent, delete, incr or check");
    }
    refuse_tenant(fields)?;
    let ns = namespace(&fields.ns.text_or_empty())?;
    match op.as_str() {
        "getMany" => {
            let not_strings = || Refused { reason: BAD, detail: "keys must be a non-empty array of strings".into() };
            let keys = fields.keys.json().filter(|keys| keys.starts_with('[')).ok_or_else(not_strings)?;
            // Count the keys before copying any. The JSON is valid, so parsing fails only if there are too many.
            let keys = serde_json::from_str::<json::Elements<&RawValue>>(keys).ok();
            let keys = keys.filter(|keys| keys.0.len() <= keys_left).ok_or_else(|| too_many_keys(place, limits))?;
            if keys.0.is_empty() {
                return Err(not_strings());
            }
            let name =
                |key| key_name(ns.clone(), Field(Some(key)).text().ok_or_else(not_strings)?.into_owned(), limits);
            keys.0.into_iter().map(name).collect::<Decoded<_>>().map(Operation::GetMany)
        }
        "getPrefix" if place == RequestKind::Transaction => {
            refused("kv_get_prefix_not_allowed_in_transaction", "getPrefix is not allowed in a transaction")
        }
        "getPrefix" => {
            let prefix = fields.prefix.text_or_empty();
            if prefix.is_empty() {
                return refused("kv_prefix_required", "prefix must be a non-empty string");
            }
            range(fields, ns, prefix, limits).map(Operation::GetPrefix)
        }
        "get" => key_name(ns, fields.key.text_or_empty(), limits).map(Operation::Get),
        op => {
            let (name, required) = (key_name(ns, fields.key.text_or_empty(), limits)?, fields.required.is_true());
            Ok(Operation::Write(Write { name, change: change(op, fields, limits)?, required }))
        }
    }
}

fn refuse_tenant(fields: &Fields<'_>) -> Decoded<()> {
    if [fields.tenant, fields.tenant_id, fields.own_tenant].into_iter().any(Field::is_present) {
        let detail = "the tenant cannot be set in the body; it is always the caller's tenant";
        return refused("kv_tenant_not_an_input", detail);
    }
    Ok(())
}

fn range(fields: &Fields<'_>, ns: String, prefix: String, limits: &KeysConfig) -> Decoded<KeyRange> {
    let after = fields.after.text_or_empty();
    if after.contains('\0') || prefix.contains('\0') {
        return refused(BAD, "prefix and after must not contain NUL");
    }
    let limit =
        fields.limit.json().and_then(|limit| limit.parse::<f64>().ok()).map_or(PAGE_DEFAULT, |limit| limit as i64);
    let limit = usize::try_from(limit.clamp(1, limits.page_max.into())).unwrap_or(1);
    Ok(KeyRange { ns, prefix, after, limit, keys_only: fields.keys_only.is_true(), with_expired: false })
}

fn namespace(ns: &str) -> Decoded<String> {
    check_namespace(ns).map_or_else(|why| refused(BAD, why), |()| Ok(ns.to_owned()))
}

fn key_name(ns: String, key: String, limits: &KeysConfig) -> Decoded<KeyName> {
    if key.is_empty() || key.contains('\0') {
        return refused(BAD, "key must be a non-empty string without NUL");
    }
    if key.len() > limits.key_bytes_max {
        return refused(TOO_LARGE, format!("a key may be at most {} bytes long", limits.key_bytes_max));
    }
    Ok(KeyName { ns, key })
}

/// Decodes a `put`, `putIfAbsent`, `delete`, `incr` or `check`.
fn change(op: &str, fields: &Fields<'_>, limits: &KeysConfig) -> Decoded<Change> {
    let life = if matches!(op, "put" | "putIfAbsent" | "incr") { life(fields)? } else { None };
    if op == "incr" {
        let number = |field: Field<'_>, name: &str| {
            let wrong = || Refused { reason: BAD, detail: format!("{name} must be a number") };
            field.non_null().map(|raw| Number::parse(raw.get()).ok_or_else(wrong)).transpose()
        };
        if fields.expect.is_present() {
            return refused(BAD, "incr does not accept expect");
        }
        let Some(by) = number(fields.delta, "delta")? else { return refused(BAD, "delta must be a number") };
        return Ok(Change::Increment { by, min: number(fields.min, "min")?, max: number(fields.max, "max")?, life });
    }
    let value = match fields.value.json() {
        _ if !op.starts_with("put") => "null",
        None => return refused(BAD, "value is missing"),
        Some(value) if value.len() > limits.value_bytes_max => {
            return refused(TOO_LARGE, format!("a value may be at most {} bytes long", limits.value_bytes_max));
        }
        Some(value) => value,
    };
    let detail = "expect must be a version number, or 0 to require that the key does not exist";
    let expect = integer(fields.expect, 0..VERSION_MAX, "kv_bad_expect", detail)?;
    match op {
        "delete" => Ok(Change::Delete { expect }),
        "check" => match expect {
            Some(expect) => Ok(Change::Check { expect }),
            None => refused("kv_bad_expect", "check requires expect"),
        },
        "putIfAbsent" if expect.is_some_and(|expect| expect != 0) => {
            refused("kv_bad_expect", "with putIfAbsent, expect must be 0 or omitted")
        }
        "putIfAbsent" => Ok(Change::Put { value: Arc::from(value), life, expect: Some(0) }),
        _ => Ok(Change::Put { value: Arc::from(value), life, expect }),
    }
}

/// Returns the key's TTL in seconds, or `None` for no expiry. Exactly one of `ttlSeconds` and `forever` must be given.
fn life(fields: &Fields<'_>) -> Decoded<Option<i64>> {
    let detail = "ttlSeconds must be a positive integer of at most 100 years";
    let seconds = integer(fields.ttl_seconds, 1..LIFE_SECONDS_MAX + 1, "kv_bad_ttl", detail)?;
    if seconds.is_some() == fields.forever.is_true() {
        return refused("kv_expiry_not_specified", "specify either ttlSeconds or forever: true, but not both");
    }
    Ok(seconds)
}

/// Decodes the operation of a route that has the key in its path. The other fields come from the optional body.
pub fn path_operation(op: &str, ns: &str, key: &str, body: &[u8], limits: &KeysConfig) -> Decoded<Operation> {
    let body: &[u8] = if body.iter().all(u8::is_ascii_whitespace) { b"{}" } else { body };
    let fields = Fields::parse(body, "the body")?;
    if [fields.op, fields.ns, fields.namespace, fields.key].into_iter().any(Field::is_present) {
        return refused(BAD, "op, namespace and key come from the method and URL, and must not be in the body");
    }
    refuse_tenant(&fields)?;
    let name = key_name(namespace(ns)?, key.to_owned(), limits)?;
    if op == "get" {
        return Ok(Operation::Get(name));
    }
    Ok(Operation::Write(Write { name, change: change(op, &fields, limits)?, required: fields.required.is_true() }))
}

/// Decodes the body of `POST /api/v1/resources/kv/list`.
pub fn list_request(body: &[u8], limits: &KeysConfig) -> Decoded<KeyRange> {
    let fields = Fields::parse(body, "the body")?;
    let ns = namespace(&fields.namespace.text_or_empty())?;
    let range = range(&fields, ns, fields.prefix.text_or_empty(), limits)?;
    Ok(KeyRange { with_expired: fields.include_expired.is_true(), ..range })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(operation: &str) -> &'static str {
        let raw: &RawValue = serde_json::from_str(operation).unwrap();
        operations(&[raw], RequestKind::Call, &crate::config::StateConfig::defaults().keys)
            .map_or_else(|refused| refused.reason, |_| "")
    }

    #[test]
    fn each_rule_has_its_reason() {
        for (fields, expected) in [
            (r#""op":"get""#, ""),
            (r#""op":"merge""#, "kv_unknown_op"),
            (r#""op":"get","tenant":null"#, "kv_tenant_not_an_input"),
            (r#""op":"getPrefix""#, "kv_prefix_required"),
            (r#""op":"getMany","keys":[]"#, BAD),
            (r#""op":"put","value":1"#, "kv_expiry_not_specified"),
            (r#""op":"put","value":1,"forever":true,"ttlSeconds":1"#, "kv_expiry_not_specified"),
            (r#""op":"put","value":1,"forever":false"#, "kv_expiry_not_specified"),
            (r#""op":"put","value":1,"ttlSeconds":null"#, "kv_bad_ttl"),
            (r#""op":"put","value":1,"ttlSeconds":1.5"#, "kv_bad_ttl"),
            (r#""op":"put","forever":true"#, BAD),
            (r#""op":"put","forever":true,"value":null"#, ""),
            (r#""op":"put","forever":true,"value":1,"expect":null"#, "kv_bad_expect"),
            (r#""op":"putIfAbsent","forever":true,"value":1,"expect":3"#, "kv_bad_expect"),
            (r#""op":"putIfAbsent","forever":true,"value":1,"expect":0"#, ""),
            (r#""op":"delete","expect":-1"#, "kv_bad_expect"),
            (r#""op":"incr","forever":true,"delta":1,"expect":1"#, BAD),
            (r#""op":"incr","forever":true,"delta":"1""#, BAD),
            (r#""op":"incr","forever":true,"delta":1,"max":null"#, ""),
            (r#""op":"check""#, "kv_bad_expect"),
            (r#""op":"check","expect":0"#, ""),
        ] {
            assert_eq!(reason(&format!(r#"{{"ns":"n","key":"k",{fields}}}"#)), expected, "{fields}");
        }
        for (name, expected) in [
            (r#""ns":"NOT A NAMESPACE","key":"k""#, BAD),
            (r#""ns":"n""#, BAD),
            (r#""ns":"n","key":"""#, BAD),
            (r#""ns":"n","key":"\u0000""#, BAD),
        ] {
            assert_eq!(reason(&format!(r#"{{"op":"get",{name}}}"#)), expected, "{name}");
        }
        assert_eq!(reason(&format!(r#"{{"op":"get","ns":"n","key":"{}"}}"#, "k".repeat(513))), TOO_LARGE);
        assert_eq!(reason("[]"), BAD);
    }
}
