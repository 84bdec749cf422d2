//! The settable attributes of a queue: their ranges and defaults, and how they are stored.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::error::{Fault, SqsError, SqsResult, invalid_value};
use super::wire::params::Params;
use super::wire::{Fields, is_allowed_text};
use crate::broker::sqs::profiles::{QueueProfile, QueueRow};

/// The size limit for a policy or key name. Every broker caches them with the queue.
pub const TEXT_BYTES_MAX: usize = 20 << 10;

pub const FIFO: &str = "FifoQueue";
pub const POLICY: &str = "Policy";
pub const CONTENT_DEDUPLICATION: &str = "ContentBasedDeduplication";
pub const DEDUPLICATION_SCOPE: &str = "DeduplicationScope";
const THROUGHPUT_LIMIT: &str = "FifoThroughputLimit";
const REDRIVE_POLICY: &str = "RedrivePolicy";
const REDRIVE_ALLOW_POLICY: &str = "RedriveAllowPolicy";
const MANAGED_ENCRYPTION: &str = "SqsManagedSseEnabled";
const KMS_KEY: &str = "KmsMasterKeyId";
const FIFO_ONLY: [&str; 4] = [FIFO, CONTENT_DEDUPLICATION, DEDUPLICATION_SCOPE, THROUGHPUT_LIMIT];

#[derive(Clone, Copy, Debug)]
pub struct Numeric {
    name: &'static str,
    least: u32,
    most: u32,
    default: u32,
}

pub const DELAY: Numeric = Numeric { name: "DelaySeconds", least: 0, most: 900, default: 0 };
pub const SIZE: Numeric = Numeric { name: "MaximumMessageSize", least: 1024, most: 1 << 20, default: 1 << 20 };
pub const WAIT: Numeric = Numeric { name: "ReceiveMessageWaitTimeSeconds", least: 0, most: 20, default: 0 };
pub const VISIBILITY: Numeric = Numeric { name: "VisibilityTimeout", least: 0, most: 43_200, default: 30 };
const RETENTION: Numeric = Numeric { name: "MessageRetentionPeriod", least: 60, most: 1_209_600, default: 345_600 };
const KEY_REUSE: Numeric = Numeric { name: "KmsDataKeyReusePeriodSeconds", least: 60, most: 86_400, default: 300 };

impl Numeric {
    pub fn range(self) -> RangeInclusive<u32> {
        self.least..=self.most
    }

    /// The queue's value. The range is checked again, because a profile can come from an imported file.
    pub fn of(self, profile: &QueueProfile) -> u32 {
        profile.attributes.get(self.name).and_then(|text| self.parse(text)).unwrap_or(self.default)
    }

    fn parse(self, text: &str) -> Option<u32> {
        text.parse::<u32>().ok().filter(|number| self.range().contains(number))
    }
}

#[derive(Clone, Copy, Debug)]
enum Rule {
    Number(Numeric),
    /// The allowed values in any letter case. The first is the default.
    Boolean(&'static [&'static str]),
    /// The allowed values. The first is the default.
    Word(&'static [&'static str]),
    Json,
    Text,
}

const RULES: [(&str, Rule); 15] = [
    (VISIBILITY.name, Rule::Number(VISIBILITY)),
    (SIZE.name, Rule::Number(SIZE)),
    (RETENTION.name, Rule::Number(RETENTION)),
    (DELAY.name, Rule::Number(DELAY)),
    (WAIT.name, Rule::Number(WAIT)),
    (POLICY, Rule::Json),
    (REDRIVE_POLICY, Rule::Json),
    (REDRIVE_ALLOW_POLICY, Rule::Json),
    (KMS_KEY, Rule::Text),
    (KEY_REUSE.name, Rule::Number(KEY_REUSE)),
    (MANAGED_ENCRYPTION, Rule::Boolean(&["false", "true"])),
    (FIFO, Rule::Boolean(&["true"])),
    (CONTENT_DEDUPLICATION, Rule::Boolean(&["false", "true"])),
    (DEDUPLICATION_SCOPE, Rule::Word(&["queue", "messageGroup"])),
    (THROUGHPUT_LIMIT, Rule::Word(&["perQueue", "perMessageGroupId"])),
];

impl Rule {
    /// Returns the value as it is stored, or else a description of the allowed values.
    fn normalize(self, text: &str) -> Result<String, String> {
        match self {
            Rule::Number(rule) => {
                let number =
                    rule.parse(text).ok_or_else(|| format!("an integer from {} to {}", rule.least, rule.most))?;
                Ok(number.to_string())
            }
            Rule::Boolean(words) => Rule::Word(words).normalize(&text.to_ascii_lowercase()),
            Rule::Word(words) if !words.contains(&text) => Err(words.join(" or ")),
            _ if text.len() > TEXT_BYTES_MAX || !is_allowed_text(text) => {
                Err(format!("at most {TEXT_BYTES_MAX} bytes without control characters"))
            }
            Rule::Json if !text.is_empty() && object(text).is_none() => Err("a JSON object".to_owned()),
            _ => Ok(text.to_owned()),
        }
    }

    /// The stored or default value, which is empty if there is neither.
    fn current(self, name: &str, profile: &QueueProfile, queue: &QueueRow) -> String {
        if let Some(seconds) = from_options(name, profile.fifo, queue) {
            return seconds.max(0).to_string();
        }
        // The queue option decides, because the native API can change it too.
        match (name, kms_key(profile, queue)) {
            (KMS_KEY, key) => return key.cloned().unwrap_or_default(),
            (MANAGED_ENCRYPTION, key) => return (queue.options.encryption_enabled && key.is_none()).to_string(),
            _ => {}
        }
        match (self, profile.attributes.get(name)) {
            (Rule::Number(rule), _) => rule.of(profile).to_string(),
            (_, Some(stored)) => stored.clone(),
            (Rule::Boolean([default, ..]) | Rule::Word([default, ..]), None) => (*default).to_owned(),
            _ => String::new(),
        }
    }
}

/// Reads an attribute that is stored only as a queue option, so that the native API cannot contradict it.
fn from_options(name: &str, is_fifo: bool, QueueRow { options, .. }: &QueueRow) -> Option<i32> {
    if name == RETENTION.name {
        return Some(if options.retention_enabled { options.retention_seconds } else { 0 });
    }
    (is_fifo && name == DELAY.name).then_some(options.delayed_processing)
}

/// The name under which the queue was asked to encrypt, if it does. The key itself is always the broker's.
fn kms_key<'a>(profile: &'a QueueProfile, queue: &QueueRow) -> Option<&'a String> {
    profile.attributes.get(KMS_KEY).filter(|_| queue.options.encryption_enabled)
}

pub fn object(text: &str) -> Option<Fields> {
    serde_json::from_str(text).ok()
}

pub fn unknown(name: &str) -> SqsError {
    Fault::InvalidAttributeName.because(format!("Unknown Attribute {name}."))
}

/// Lists every settable attribute, with its value if the queue has one.
pub fn settable(profile: &QueueProfile, queue: &QueueRow) -> impl Iterator<Item = (&'static str, Option<String>)> {
    RULES.into_iter().map(move |(name, rule)| {
        let is_absent =
            FIFO_ONLY.contains(&name) && !profile.fifo || name == KEY_REUSE.name && kms_key(profile, queue).is_none();
        (name, Some(rule.current(name, profile, queue)).filter(|value| !is_absent && !value.is_empty()))
    })
}

/// The name of the queue that a URL, an ARN or a bare name refers to.
pub fn last_segment(address: &str) -> &str {
    address.trim_end_matches('/').rsplit(['/', ':']).next().unwrap_or_default()
}

/// The validated attributes of one request.
#[derive(Debug, Default)]
pub struct Changes {
    /// An empty value removes the attribute.
    values: Vec<(&'static str, Rule, String)>,
    /// The target of a new redrive policy. The caller must check that it exists.
    pub dead_letter_queue: Option<String>,
    receives_max: u32,
}

/// Whether a policy has a statement with the effect `Deny`.
fn denies(policy: &str) -> bool {
    let statement = object(policy).and_then(|mut policy| policy.remove("Statement")).unwrap_or_default();
    let statements = statement.as_array().map_or(std::slice::from_ref(&statement), Vec::as_slice);
    statements.iter().filter_map(|one| one["Effect"].as_str()).any(|effect| effect.eq_ignore_ascii_case("Deny"))
}

/// Whether the `RedriveAllowPolicy` of `target` lets the queue `source` choose it as its dead-letter queue.
pub fn allows_redrive(target: &QueueProfile, source: &str) -> bool {
    let policy = Value::from(target.attributes.get(REDRIVE_ALLOW_POLICY).and_then(|text| object(text)));
    let mut sources = policy["sourceQueueArns"].as_array().into_iter().flatten().filter_map(Value::as_str);
    match policy["redrivePermission"].as_str() {
        Some("denyAll") => false,
        Some("byQueue") => sources.any(|arn| last_segment(arn) == source),
        _ => true,
    }
}

impl Changes {
    pub fn parse(given: &[(&str, String)], is_fifo: bool) -> SqsResult<Changes> {
        let mut changes = Changes::default();
        for (name, text) in given {
            let known = RULES.into_iter().find(|(own, _)| own == name && (is_fifo || !FIFO_ONLY.contains(own)));
            let (name, rule) = known.ok_or_else(|| unknown(name))?;
            let is_redrive = name == REDRIVE_POLICY && !text.is_empty();
            let fault = if is_redrive { Fault::InvalidParameterValueException } else { Fault::InvalidAttributeValue };
            let refusal = |allowed: String| {
                fault.because(format!("Invalid value for the parameter {name}. It must be {allowed}."))
            };
            let value = rule.normalize(text).map_err(refusal)?;
            if name == POLICY && denies(&value) {
                return Err(refusal(
                    "free of Deny statements, because this broker does not enforce policies".to_owned(),
                ));
            }
            let value = if is_redrive { changes.read_redrive(value)? } else { value };
            changes.values.push((name, rule, value));
        }
        if changes.sets_key() && changes.get(MANAGED_ENCRYPTION) == Some("true") {
            return Err(
                Fault::InvalidAttributeName.because(format!("Set either {KMS_KEY} or {MANAGED_ENCRYPTION}, not both."))
            );
        }
        Ok(changes)
    }

    /// Reads a redrive policy, and returns the text to store.
    fn read_redrive(&mut self, text: String) -> SqsResult<String> {
        const COUNT: &str = "maxReceiveCount";
        let mut policy = object(&text).unwrap_or_default();
        let (Some(target), Some(count)) =
            (Params(&policy).text("deadLetterTargetArn")?, Params(&policy).number(COUNT, 1..=1000)?)
        else {
            return Err(invalid_value(
                REDRIVE_POLICY,
                &text,
                "It must contain deadLetterTargetArn and maxReceiveCount.",
            ));
        };
        (self.dead_letter_queue, self.receives_max) = (Some(last_segment(target).to_owned()), count);
        let was_number = policy.insert(COUNT.to_owned(), count.into()).is_some_and(|sent| sent.is_u64());
        Ok(if was_number { text } else { Value::Object(policy).to_string() })
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.values.iter().find(|(own, ..)| *own == name).map(|(.., value)| value.as_str())
    }

    fn sets_key(&self) -> bool {
        self.get(KMS_KEY).is_some_and(|key| !key.is_empty())
    }

    pub fn asks_for_encryption(&self) -> bool {
        self.sets_key() || self.get(MANAGED_ENCRYPTION) == Some("true")
    }

    pub fn declines_encryption(&self) -> bool {
        self.get(MANAGED_ENCRYPTION) == Some("false") && !self.sets_key()
    }

    /// Whether these changes ask for encryption that the queue does not have yet.
    pub fn adds_encryption(&self, queue: &QueueRow) -> bool {
        self.asks_for_encryption() && !queue.options.encryption_enabled
    }

    /// Fails unless an existing queue already has all of these values. Encryption may still be added, because at Amazon
    /// a queue that was created without the attribute has it.
    pub fn require_same(&self, profile: &QueueProfile, queue: &QueueRow) -> SqsResult<()> {
        for (name, rule, value) in &self.values {
            if matches!(*name, KMS_KEY | MANAGED_ENCRYPTION) && self.adds_encryption(queue) {
                continue;
            }
            let current = rule.current(name, profile, queue);
            let is_same =
                if matches!(rule, Rule::Json) { object(&current) == object(value) } else { current == *value };
            if !is_same {
                let why =
                    format!("A queue already exists with the same name and a different value for attribute {name}");
                return Err(Fault::QueueNameExists.because(why));
            }
        }
        Ok(())
    }

    /// A queue that `is_new` also gets the defaults of the attributes that are not given.
    pub fn apply(&self, profile: &mut QueueProfile, queue: &mut QueueRow, is_new: bool) {
        profile.attributes.extend(self.values.iter().map(|(name, _, value)| ((*name).to_owned(), value.clone())));
        self.set_options(profile, queue, is_new);
        let is_fifo = profile.fifo;
        profile
            .attributes
            .retain(|name, value| name != FIFO && !value.is_empty() && from_options(name, is_fifo, queue).is_none());
        if self.sets_key() {
            profile.attributes.insert(MANAGED_ENCRYPTION.to_owned(), "false".to_owned());
        } else if self.get(MANAGED_ENCRYPTION) == Some("true") {
            profile.attributes.remove(KMS_KEY);
        }
        if self.asks_for_encryption() {
            queue.options.encryption_enabled = true;
        } else if self.declines_encryption() && !profile.attributes.contains_key(KMS_KEY) {
            queue.options.encryption_enabled = false;
        }
        if self.get(REDRIVE_POLICY).is_some() {
            profile.dead_letter_queue.clone_from(&self.dead_letter_queue);
            profile.receives_max = self.receives_max.cast_signed();
        }
    }

    /// Sets the queue options that stand for the given attributes, or for all attributes if the queue is new.
    /// Other options keep the values that an operator may have given them.
    fn set_options(&self, profile: &QueueProfile, queue: &mut QueueRow, is_new: bool) {
        let changed = |rule: Numeric| (is_new || self.get(rule.name).is_some()).then(|| rule.of(profile).cast_signed());
        if let Some(seconds) = changed(RETENTION) {
            (queue.options.retention_enabled, queue.options.retention_seconds) = (true, seconds);
        }
        if let Some(seconds) = changed(VISIBILITY) {
            queue.options.lease_time = seconds.max(1);
        }
        if let Some(seconds) = changed(DELAY) {
            // A standard queue delays each message with a timer, because a message can override the delay.
            queue.options.delayed_processing = if profile.fifo { seconds } else { 0 };
        }
    }
}
