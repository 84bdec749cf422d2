//! Parses and validates the queue options of a configure request, applying defaults, type conversions and limits.

pub mod conflicts;
mod echo;
pub mod partition_limits;
pub mod retention;
pub mod words;

use serde_json::{Map, Value};
use thiserror::Error;

use crate::input::duration::{self, Unit};
use crate::input::{self, rate, size, suggest};
use crate::store::catalog::queues::{Backoff, QueueOptions};
pub use echo::echo;

/// The upper limit of the `maxDeliveries` option. A cursor row stores one offset for each lease that expired without an
/// ack, so this limit also bounds the size of that row.
pub const DELIVERIES_MAX: i32 = 1000;
const BACKOFF_MAX: f64 = 100.0;
/// The upper limit of `maxConcurrency`. Each pop of such a queue checks all of its group's leases.
const CONCURRENCY_MAX: i32 = 10_000;

/// A configure response warns about at most this many ignored options. Their names are cut to `IGNORED_BYTES_MAX`.
const IGNORED_MAX: usize = 64;
const IGNORED_BYTES_MAX: usize = 128;
const LABELS_FROM_NAME: &str = "labelsFromName";
const STRICT: &str = "strict";

/// The options that have an effect, each with its unit if it is a duration.
const OPTIONS: [(&str, Option<Unit>); 31] = [
    ("namespace", None),
    ("task", None),
    ("priority", None),
    ("leaseTime", Some(Unit::Seconds)),
    ("retryLimit", None),
    ("retryDelay", Some(Unit::Milliseconds)),
    ("retryBackoff", None),
    ("retryDelayMax", Some(Unit::Milliseconds)),
    ("maxDeliveries", None),
    ("ordered", None),
    ("maxConcurrency", None),
    ("maxMessagesPerSecond", None),
    ("maxConcurrencyPerPartition", None),
    ("maxRatePerPartition", None),
    ("deadLetterQueue", None),
    ("dlqAfterMaxRetries", None),
    ("delayedProcessing", Some(Unit::Seconds)),
    ("windowBuffer", Some(Unit::Seconds)),
    ("minPopWaitTime", Some(Unit::Milliseconds)),
    ("retentionSeconds", Some(Unit::Seconds)),
    ("retentionEnabled", None),
    ("completedRetentionSeconds", Some(Unit::Seconds)),
    ("maxWaitTimeSeconds", Some(Unit::Seconds)),
    ("keepLastMessage", None),
    ("deadLetterRetentionSeconds", Some(Unit::Seconds)),
    ("groupExpirySeconds", Some(Unit::Seconds)),
    ("maxStoredBytes", None),
    ("encryptionEnabled", None),
    ("dedupWindowSeconds", Some(Unit::Seconds)),
    ("retentionSinkHold", None),
    ("retentionSinkHoldMaxSeconds", Some(Unit::Seconds)),
];

/// A field of a configure request that has no effect, and is reported as a warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ignored {
    pub name: String,
    /// A sentence that explains why the field was ignored, and what to use instead.
    pub warning: String,
}

impl Ignored {
    /// Returns the warning for a field, or `None` if the field has an effect. `is_misplaced` means that the field is
    /// next to `options` instead of inside it.
    fn of(name: &str, is_misplaced: bool) -> Option<Ignored> {
        let name = &name[..name.floor_char_boundary(IGNORED_BYTES_MAX)];
        let known = OPTIONS.iter().map(|(name, _)| *name);
        let why = match name {
            "ttl" => "has no effect; to delete old messages, set retentionEnabled and retentionSeconds".to_owned(),
            "maxSize" => "has no effect; to limit the size of a queue, set maxStoredBytes".to_owned(),
            "queue" | "mode" | LABELS_FROM_NAME | STRICT => {
                "was ignored; it belongs next to options, not inside it".to_owned()
            }
            _ if known.clone().any(|known| known == name) => {
                is_misplaced.then(|| "was ignored; it belongs inside options".to_owned())?
            }
            _ => match suggest::nearest(name, known.chain(["options", "mode"])) {
                Some(meant) => format!("is unknown and was ignored; did you mean {meant}?"),
                None => "is unknown and was ignored".to_owned(),
            },
        };
        Some(Ignored { name: name.to_owned(), warning: format!("{name} {why}") })
    }
}

/// The reason why a configure request is invalid. The messages are part of the protocol.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ConfigureError {
    /// `queue` is missing or is not a string.
    #[error("queue is required")]
    QueueRequired,
    /// `mode` is neither `merge` nor `replace`. Holds the value that was sent.
    #[error("mode must be \"merge\" or \"replace\", got {0}")]
    Mode(String),
    /// An option has an invalid value.
    #[error("{name} {why}")]
    Option { name: &'static str, why: String },
    /// A strict request names an option that has no effect, or that another one defeats. Holds the sentence that says why.
    #[error("nothing was changed, because {0}")]
    NoEffect(String),
}

/// Decides what happens to the options that a configure request omits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Queen MQ's options are reset to their defaults, except that encryption stays on. Regent's own options are kept.
    Replace,
    /// Omitted options keep their current values.
    Merge,
}

/// A validated configure request.
#[derive(Clone, Debug)]
pub struct ConfigureRequest {
    pub queue: String,
    pub mode: Mode,
    pub ignored: Vec<Ignored>,
    /// Whether a new queue gets its `namespace` and `task` from its name, like one that a push creates.
    labels_from_name: bool,
    /// Whether an option without an effect fails the request, instead of causing a warning.
    is_strict: bool,
    /// Whether the retention periods decide about `retentionEnabled`.
    follows_periods: bool,
    settings: Map<String, Value>,
}

impl ConfigureRequest {
    /// Parses a request body. All options are validated here, so an invalid request writes nothing.
    pub fn parse(body: Map<String, Value>) -> Result<ConfigureRequest, ConfigureError> {
        let Some(Value::String(queue)) = body.get("queue").cloned() else {
            return Err(ConfigureError::QueueRequired);
        };
        let mode = match body.get("mode") {
            None | Some(Value::Null) => Mode::Replace,
            Some(Value::String(word)) if word == "replace" => Mode::Replace,
            Some(Value::String(word)) if word == "merge" => Mode::Merge,
            Some(Value::String(word)) => return Err(ConfigureError::Mode(word.clone())),
            Some(other) => return Err(ConfigureError::Mode(other.to_string())),
        };
        let switch = |name: &'static str| match body.get(name) {
            None | Some(Value::Null) => Ok(false),
            Some(value) => value.as_bool().ok_or_else(|| invalid(name, "must be true or false")),
        };
        let (labels_from_name, is_strict) = (switch(LABELS_FROM_NAME)?, switch(STRICT)?);
        let labels = ["namespace", "task"].map(|label| match body.get(label) {
            Some(Value::String(text)) if !text.is_empty() => Some((label.to_owned(), Value::String(text.clone()))),
            _ => None,
        });
        let options = body.get("options").and_then(Value::as_object);
        let follows_periods = mode == Mode::Merge
            && options.and_then(|options| options.get(retention::SWITCH)).is_some_and(|value| value == retention::AUTO);
        let fields = ["queue", "mode", "options", "namespace", "task", LABELS_FROM_NAME, STRICT];
        let outside = body.keys().filter(|key| !fields.contains(&key.as_str()));
        let outside = outside.filter_map(|name| Ignored::of(name, options.is_some()));
        let inside = options.into_iter().flat_map(Map::keys).filter_map(|name| Ignored::of(name, false));
        let ignored: Vec<Ignored> = outside.chain(inside).take(IGNORED_MAX).collect();
        if let Some(field) = ignored.first().filter(|_| is_strict) {
            return Err(ConfigureError::NoEffect(field.warning.clone()));
        }
        let mut settings: Map<String, Value> = match body.get("options") {
            None | Some(Value::Null) => body.into_iter().filter(|(key, _)| key != "queue" && key != "mode").collect(),
            Some(Value::Object(options)) => options.clone(),
            Some(_) => return Err(invalid("options", "must be an object")),
        };
        // The request can set `namespace` and `task` both at its top level and inside `options`. A non-empty string at
        // the top level wins.
        settings.extend(labels.into_iter().flatten());
        for (name, value) in &mut settings {
            if let Value::String(text) = value {
                *text = words::numeric(name, text).to_owned();
            }
        }
        let request = ConfigureRequest { queue, mode, ignored, labels_from_name, is_strict, follows_periods, settings };
        request.apply(None)?;
        Ok(request)
    }

    pub fn names(&self, option: &str) -> bool {
        self.settings.contains_key(option)
    }

    /// Refuses a strict request if it names an option that has no effect among the queue's new `options`, or that lets
    /// messages expire while they wait.
    pub fn check_effects(&self, options: &QueueOptions) -> Result<(), ConfigureError> {
        let idle = conflicts::idle_options(options).find(|(name, _)| self.names(name)).map(|(_, why)| why);
        let why = idle.or_else(|| conflicts::named_early_expiry(options, |name| self.names(name)));
        why.filter(|_| self.is_strict).map_or(Ok(()), |why| Err(ConfigureError::NoEffect(why)))
    }

    /// Whether the request names `encryptionEnabled` without asking for encryption.
    pub fn declines_encryption(&self) -> bool {
        self.names("encryptionEnabled") && self.apply(None).is_ok_and(|options| !options.encryption_enabled)
    }

    /// Whether the request turns encryption off, which only `false` in a merge does.
    pub fn ends_encryption(&self) -> bool {
        let has_value = self.settings.get("encryptionEnabled").is_some_and(|value| !value.is_null());
        self.mode == Mode::Merge && has_value && self.declines_encryption()
    }

    /// Returns the values of the options that the request omits.
    fn omitted_options(&self, present: Option<QueueOptions>) -> QueueOptions {
        match (self.mode, present) {
            (Mode::Merge, Some(present)) => present,
            // Queen MQ's clients replace the options, and cannot name these.
            (Mode::Replace, Some(present)) => QueueOptions {
                ordered: present.ordered,
                max_concurrency: present.max_concurrency,
                max_messages_per_second: present.max_messages_per_second,
                max_concurrency_per_partition: present.max_concurrency_per_partition,
                max_rate_per_partition: present.max_rate_per_partition,
                max_deliveries: present.max_deliveries,
                max_stored_bytes: present.max_stored_bytes,
                retry_backoff: present.retry_backoff,
                retry_delay_max: present.retry_delay_max,
                keep_last_message: present.keep_last_message,
                dead_letter_retention_seconds: present.dead_letter_retention_seconds,
                group_expiry_seconds: present.group_expiry_seconds,
                ..QueueOptions::default()
            },
            (_, None) if self.labels_from_name => {
                let mut parts = self.queue.split('.').map(str::to_owned);
                let (namespace, task) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
                QueueOptions { namespace, task, ..QueueOptions::default() }
            }
            (_, None) => QueueOptions::default(),
        }
    }

    /// Returns the queue's new options. `present` holds its current options, or `None` for a new queue.
    pub fn apply(&self, present: Option<QueueOptions>) -> Result<QueueOptions, ConfigureError> {
        let defaults = QueueOptions::default();
        let was_encrypted = present.as_ref().is_some_and(|present| present.encryption_enabled);
        let mut o = self.omitted_options(present);
        self.text("namespace", &defaults.namespace, &mut o.namespace)?;
        self.text("task", &defaults.task, &mut o.task)?;
        self.integer("leaseTime", defaults.lease_time, &mut o.lease_time)?;
        self.declare("leaseTime", o.lease_time, defaults.lease_time, &mut o.declared_lease_time);
        self.integer("retryLimit", defaults.retry_limit, &mut o.retry_limit)?;
        self.declare("retryLimit", o.retry_limit, defaults.retry_limit, &mut o.declared_retry_limit);
        self.integer("retryDelay", defaults.retry_delay, &mut o.retry_delay)?;
        self.backoff(defaults.retry_backoff, &mut o.retry_backoff)?;
        self.integer("retryDelayMax", defaults.retry_delay_max, &mut o.retry_delay_max)?;
        self.integer("maxDeliveries", defaults.max_deliveries, &mut o.max_deliveries)?;
        self.boolean("ordered", defaults.ordered, &mut o.ordered)?;
        self.integer("maxConcurrency", 0, &mut o.max_concurrency)?;
        self.whole_rate("maxMessagesPerSecond", &mut o.max_messages_per_second)?;
        self.partition_limits(&mut o)?;
        self.boolean("deadLetterQueue", defaults.dead_letter_queue, &mut o.dead_letter_queue)?;
        self.boolean("dlqAfterMaxRetries", defaults.dlq_after_max_retries, &mut o.dlq_after_max_retries)?;
        self.integer("delayedProcessing", defaults.delayed_processing, &mut o.delayed_processing)?;
        self.integer("windowBuffer", defaults.window_buffer, &mut o.window_buffer)?;
        self.integer("minPopWaitTime", defaults.min_pop_wait_time, &mut o.min_pop_wait_time)?;
        let stored_periods = retention::periods(&o);
        self.integer("retentionSeconds", defaults.retention_seconds, &mut o.retention_seconds)?;
        self.integer(
            "completedRetentionSeconds",
            defaults.completed_retention_seconds,
            &mut o.completed_retention_seconds,
        )?;
        if self.follows_periods {
            retention::switch_on(&mut o, stored_periods, |name| self.names(name))?;
        } else {
            self.boolean(retention::SWITCH, defaults.retention_enabled, &mut o.retention_enabled)?;
        }
        self.integer("maxWaitTimeSeconds", defaults.max_wait_time_seconds, &mut o.max_wait_time_seconds)?;
        self.boolean("keepLastMessage", false, &mut o.keep_last_message)?;
        self.integer("deadLetterRetentionSeconds", 0, &mut o.dead_letter_retention_seconds)?;
        self.integer("groupExpirySeconds", 0, &mut o.group_expiry_seconds)?;
        self.size("maxStoredBytes", &mut o.max_stored_bytes)?;
        self.boolean("encryptionEnabled", was_encrypted, &mut o.encryption_enabled)?;
        // Queen MQ's clients replace the options, and send `false` unless their caller has asked for encryption.
        o.encryption_enabled |= was_encrypted && self.mode == Mode::Replace;
        self.integer("dedupWindowSeconds", defaults.dedup_window_seconds, &mut o.dedup_window_seconds)?;
        self.text("retentionSinkHold", &defaults.retention_sink_hold, &mut o.retention_sink_hold)?;
        self.integer(
            "retentionSinkHoldMaxSeconds",
            defaults.retention_sink_hold_max_seconds,
            &mut o.retention_sink_hold_max_seconds,
        )?;
        self.integer("priority", defaults.priority, &mut o.priority)?;
        self.integer("ttl", defaults.ttl, &mut o.ttl)?;
        self.integer("maxSize", defaults.max_size, &mut o.max_size)?;
        o.min_pop_wait_time = o.min_pop_wait_time.clamp(0, 60_000);
        o.dedup_window_seconds = o.dedup_window_seconds.max(0);
        validate(&o)?;
        Ok(o)
    }

    /// Records in `slot` whether the caller has chosen `value`, if the request names the option.
    fn declare(&self, name: &str, value: i32, default: i32, slot: &mut Option<i32>) {
        if let Some(given) = self.settings.get(name) {
            // Queen MQ's clients replace the options, and send the default unless their caller has chosen another value.
            let is_default = given.is_null() || (self.mode == Mode::Replace && value == default);
            *slot = (!is_default).then_some(value);
        }
    }

    /// Stores the request's value for this option in `slot`. `null` selects the default, and an omitted option leaves
    /// `slot` unchanged.
    fn set<T>(
        &self,
        name: &'static str,
        read: impl Fn(&Value) -> Option<T>,
        expected: &str,
        default: T,
        slot: &mut T,
    ) -> Result<(), ConfigureError> {
        match self.settings.get(name) {
            None => {}
            Some(Value::Null) => *slot = default,
            Some(value) => {
                *slot = read(value).ok_or_else(|| invalid(name, &format!("must be {expected}, got {value}")))?;
            }
        }
        Ok(())
    }

    fn integer(&self, name: &'static str, default: i32, slot: &mut i32) -> Result<(), ConfigureError> {
        let unit = OPTIONS.iter().find(|(option, _)| *option == name).and_then(|(_, unit)| *unit);
        let read = |value: &Value| match value {
            Value::Number(n) => input::whole(&n.to_string())?.try_into().ok(),
            Value::String(text) => match input::typed_whole(text.trim()) {
                Some(number) => number.try_into().ok(),
                None => duration::count(text, unit?).ok()?.try_into().ok(),
            },
            _ => None,
        };
        let cause = unit.zip(self.settings.get(name).and_then(Value::as_str));
        let expected = match cause.map(|(unit, text)| (unit, duration::count(text, unit))) {
            Some((unit, Err(why))) => format!("a number of {} or a duration ({why})", unit.into_str()),
            _ => "a 32-bit integer".to_owned(),
        };
        self.set(name, read, &expected, default, slot)
    }

    fn whole_rate(&self, name: &'static str, slot: &mut i32) -> Result<(), ConfigureError> {
        let text = self.settings.get(name).and_then(Value::as_str);
        let Some(parsed) = text.map(rate::whole) else { return self.integer(name, 0, slot) };
        let cause = parsed.as_ref().map_or_else(ToString::to_string, |_| "the rate is too high".to_owned());
        let read = |_: &Value| parsed.clone().ok()?.try_into().ok();
        self.set(name, read, &format!("a number per second or a rate ({cause})"), 0, slot)
    }

    fn size(&self, name: &'static str, slot: &mut i64) -> Result<(), ConfigureError> {
        let read = |value: &Value| match value {
            Value::Number(n) => input::whole(&n.to_string()).filter(|bytes| *bytes >= 0),
            Value::String(text) => size::parse(text).ok()?.try_into().ok(),
            _ => None,
        };
        let expected = match self.settings.get(name).and_then(Value::as_str).map(size::parse) {
            Some(Err(why)) => format!("a number of bytes or a size ({why})"),
            _ => "a whole number of bytes, 0 or more".to_owned(),
        };
        self.set(name, read, &expected, 0, slot)
    }

    fn backoff(&self, default: Backoff, slot: &mut Backoff) -> Result<(), ConfigureError> {
        let read = |value: &Value| {
            let factor = value.as_f64().or_else(|| value.as_str()?.trim().parse().ok())?;
            (1.0..=BACKOFF_MAX).contains(&factor).then_some(Backoff(factor))
        };
        self.set("retryBackoff", read, &format!("a number from 1 to {BACKOFF_MAX}"), default, slot)
    }

    fn boolean(&self, name: &'static str, default: bool, slot: &mut bool) -> Result<(), ConfigureError> {
        let read = |value: &Value| match value {
            Value::Bool(b) => Some(*b),
            Value::String(text) => input::boolean(text),
            _ => None,
        };
        self.set(name, read, "a boolean", default, slot)
    }

    fn text(&self, name: &'static str, default: &str, slot: &mut String) -> Result<(), ConfigureError> {
        let is_valid = |text: &&str| !text.contains('\0') && text.len() <= crate::ids::NAME_BYTES_MAX;
        let read = |value: &Value| value.as_str().filter(is_valid).map(str::to_owned);
        self.set(name, read, "a string of at most 1024 bytes without NUL", default.to_owned(), slot)
    }
}

fn validate(o: &QueueOptions) -> Result<(), ConfigureError> {
    let hold = &o.retention_sink_hold;
    if hold.len() > 64 || !hold.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)) {
        return Err(invalid("retentionSinkHold", "must match [A-Za-z0-9._-]{0,64}"));
    }
    if !(60..=31_536_000).contains(&o.retention_sink_hold_max_seconds) {
        return Err(invalid("retentionSinkHoldMaxSeconds", "must be 60 to 31536000"));
    }
    if !o.ordered && o.window_buffer > 0 {
        return Err(invalid("windowBuffer", "needs an ordered queue; with ordered: false, use minPopWaitTime"));
    }
    if !o.ordered && o.keep_last_message {
        return Err(invalid("keepLastMessage", "needs an ordered queue; set ordered: true, or keepLastMessage: false"));
    }
    if !(0..=CONCURRENCY_MAX).contains(&o.max_concurrency) {
        return Err(invalid(
            "maxConcurrency",
            &format!("must be from 0 to {CONCURRENCY_MAX}, got {}", o.max_concurrency),
        ));
    }
    for (name, value) in [
        ("maxMessagesPerSecond", o.max_messages_per_second),
        ("retryDelayMax", o.retry_delay_max),
        ("deadLetterRetentionSeconds", o.dead_letter_retention_seconds),
        ("groupExpirySeconds", o.group_expiry_seconds),
    ] {
        if value < 0 {
            return Err(invalid(name, &format!("must not be negative, got {value}")));
        }
    }
    if !(0..=DELIVERIES_MAX).contains(&o.max_deliveries) {
        let why = format!("must be from 0 to {DELIVERIES_MAX}, got {}", o.max_deliveries);
        return Err(invalid("maxDeliveries", &why));
    }
    Ok(())
}

fn invalid(name: &'static str, why: &str) -> ConfigureError {
    ConfigureError::Option { name, why: why.to_owned() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(body: Value) -> Result<ConfigureRequest, ConfigureError> {
        let Value::Object(map) = body else { panic!("an object") };
        ConfigureRequest::parse(map)
    }

    #[test]
    fn omitted_options_are_reset_or_kept_depending_on_the_mode() {
        let present = QueueOptions { dedup_window_seconds: 0, lease_time: 60, ..QueueOptions::default() };
        let replace = parse(json!({"queue": "q", "options": {"retryLimit": 9}})).unwrap();
        let o = replace.apply(Some(present.clone())).unwrap();
        assert_eq!((o.retry_limit, o.dedup_window_seconds, o.lease_time), (9, 3600, 300));
        let merge =
            parse(json!({"queue": "q", "mode": "merge", "options": {"retryLimit": "9", "leaseTime": null}})).unwrap();
        let o = merge.apply(Some(present)).unwrap();
        assert_eq!((o.retry_limit, o.dedup_window_seconds, o.lease_time), (9, 0, 300));
    }

    #[test]
    fn values_are_cast_clamped_or_refused_by_name() {
        let o = parse(json!({"queue": "", "minPopWaitTime": 90000, "deadLetterQueue": "false", "namespace": "n"}));
        let o = o.unwrap().apply(None).unwrap();
        assert_eq!((o.min_pop_wait_time, o.dead_letter_queue, o.namespace.as_str()), (60_000, false, "n"));
        for bad in [json!(1.5), json!("1e3"), json!(4_000_000_000_i64), json!([]), json!(true)] {
            let error = parse(json!({"queue": "q", "options": {"leaseTime": bad}})).unwrap_err();
            std::assert_matches!(error, ConfigureError::Option { name: "leaseTime", .. });
        }
        assert_eq!(parse(json!({"options": {}})).unwrap_err(), ConfigureError::QueueRequired);
        assert_eq!(parse(json!({"queue": "q", "mode": "x"})).unwrap_err(), ConfigureError::Mode("x".into()));
    }

    #[test]
    fn whole_floats_and_durations_are_read_in_the_unit_of_the_option() {
        let sent =
            json!({"queue": "q", "leaseTime": "2m", "retryDelay": "2s", "retryLimit": 5.0, "retentionSeconds": "7d"});
        let o = parse(sent).unwrap().apply(None).unwrap();
        assert_eq!((o.lease_time, o.retry_delay, o.retry_limit, o.retention_seconds), (120, 2_000, 5, 604_800));
        let refusal = |name: &str, text: &str| parse(json!({"queue": "q", name: text})).unwrap_err().to_string();
        assert!(refusal("leaseTime", "500ms").contains("whole number of seconds"));
        assert!(refusal("retentionSeconds", "1.000").contains("thousands"));
        assert!(refusal("retryLimit", "5s").contains("32-bit integer"));
    }

    #[test]
    fn fields_without_an_effect_are_named_and_no_others() {
        let warnings = |body| parse(body).unwrap().ignored.into_iter().map(|field| field.warning).collect::<Vec<_>>();
        assert_eq!(
            warnings(json!({"queue": "q", "task": "t", "retryLimit": 1, "options": {"retry_delay": 5, "ttl": 1}})),
            [
                "retryLimit was ignored; it belongs inside options",
                "retry_delay is unknown and was ignored; did you mean retryDelay?",
                "ttl has no effect; to delete old messages, set retentionEnabled and retentionSeconds",
            ]
        );
        // `OPTIONS` must match the parser. A missing entry would make a working option be reported as ignored, and an
        // extra entry would hide an option that is never read.
        for (name, _) in OPTIONS {
            assert!(warnings(json!({"queue": "q", name: null})).is_empty(), "{name}");
            assert!(parse(json!({"queue": "q", "options": {name: []}})).is_err(), "{name}");
        }
    }

    #[test]
    fn labels_at_the_top_win_unless_they_are_empty() {
        let o =
            parse(json!({"queue": "q", "namespace": "top", "task": null, "options": {"namespace": "in", "task": "t"}}));
        let o = o.unwrap().apply(None).unwrap();
        assert_eq!((o.namespace.as_str(), o.task.as_str()), ("top", "t"));
    }
}
