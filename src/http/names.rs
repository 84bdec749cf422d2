//! Refuses the names in a request that would do harm if they were ignored.
//!
//! A request that deletes, cancels or seeks may use only the names that its route declares ([`check_declared`]). Push, pop and ack ignore
//! unknown names, as Queen MQ's protocol requires, except those that a [`Vocabulary`] takes for an attempt to say when, how often or to
//! whom a message is delivered.

use std::fmt;

use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use thiserror::Error;

use super::fields::Text;
use super::schema::Schema;
use crate::input::suggest::nearest;

/// An error quotes at most this many characters of a name.
const QUOTED_CHARS_MAX: usize = 64;
/// Shorter names differ from too many ordinary words by one letter.
const TYPO_BYTES_MIN: usize = 7;

#[derive(Debug, Error)]
#[error("this route does not support the {place} {name}{advice}; nothing was changed")]
pub struct UnknownName {
    place: Place,
    name: String,
    advice: String,
}

#[derive(Clone, Copy, Debug, strum::Display)]
pub enum Place {
    #[strum(to_string = "query parameter")]
    Query,
    #[strum(to_string = "body field")]
    Body,
}

impl Place {
    /// Returns the error for `name`.
    ///
    /// `instead` completes the advice "use …".
    pub fn refuse(self, name: &str, instead: Option<impl fmt::Display>) -> UnknownName {
        let advice = instead.map(|instead| format!(" (use {instead})")).unwrap_or_default();
        UnknownName { place: self, name: name.chars().take(QUOTED_CHARS_MAX).collect(), advice }
    }

    /// Refuses `name` unless it is one of `declared`.
    pub fn check_among(self, name: &str, declared: &[impl AsRef<str>]) -> Result<(), UnknownName> {
        let declared = declared.iter().map(AsRef::as_ref);
        if declared.clone().any(|known| known == name) {
            return Ok(());
        }
        let all = || Some(declared.clone().collect::<Vec<_>>().join(", ")).filter(|all| !all.is_empty());
        let instead =
            nearest(name, declared.clone()).map(str::to_owned).or_else(|| all().map(|all| format!("only {all}")));
        Err(self.refuse(name, instead))
    }
}

/// Refuses every field of a JSON object that `schema` does not declare. Any other text passes, because its decoder explains it better.
pub fn check_declared(object: &[u8], schema: Option<Schema>) -> Result<(), UnknownName> {
    let fields = schema.map(Schema::fields).unwrap_or_default();
    let declared: Vec<String> = fields.into_iter().map(|(name, _)| name).collect();
    check_fields(object, |name, value| match (name, value.get()) {
        // Every route can honour this request.
        ("dryRun", "false" | "null") => Ok(()),
        _ => Place::Body.check_among(name, &declared),
    })
}

/// Returns the first error of `check` for the fields of a JSON object.
fn check_fields(
    object: &[u8],
    check: impl FnMut(&str, &RawValue) -> Result<(), UnknownName>,
) -> Result<(), UnknownName> {
    struct EachField<F>(F);
    impl<'de, F: FnMut(&str, &RawValue) -> Result<(), UnknownName>> Visitor<'de> for EachField<F> {
        type Value = Result<(), UnknownName>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut outcome = Ok(());
            while let Some((Text(name), value)) = map.next_entry()? {
                outcome = outcome.and_then(|()| self.0(&name, value));
            }
            Ok(outcome)
        }
    }
    // serde's error for a string would copy it, whatever its length.
    if !object.trim_ascii_start().starts_with(b"{") {
        return Ok(());
    }
    serde_json::Deserializer::from_slice(object).deserialize_map(EachField(check)).unwrap_or(Ok(()))
}

/// The names that decide about delivery in one part of a lenient request.
#[derive(Debug)]
pub struct Vocabulary {
    place: Place,
    /// The protocol's names. Another spelling of one is refused, and so is a typo.
    own: &'static [&'static str],
    /// Names from Regent's clients and from other brokers, with what to use instead. They are refused in any spelling.
    foreign: &'static [(&'static [&'static str], &'static str)],
}

const GROUP_NAMES: &[&str] = &["group", "groupId", "groupName", "consumerGroupId", "consumerGroupName"];
const DELAY_NAMES: &[&str] = &["delay", "delaySeconds", "delayMillis", "countdown"];
const TIME_NAMES: &[&str] = &["runAt", "scheduledAt", "scheduleAt", "startAfter", "eta"];
const PARTITION_NAMES: &[&str] = &["partitionKey", "partitionName", "messageGroupId", "orderingKey"];
const ID_NAMES: &[&str] = &["id", "jobId", "idempotencyKey", "deduplicationId", "messageDeduplicationId"];
const KEYED: (&[&str], &str) = (&["key", "timerKey"], "a timer with this timerKey");
const FOLLOW_UP: (&[&str], &str) = (&["waitForEarlier"], "the header queen-wait with the value earlier");

/// An item of a push, also in a transaction.
pub const MESSAGE: Vocabulary = Vocabulary {
    place: Place::Body,
    own: &["partition", "transactionId", "transaction_id", "delayMs", "deliverAt", "headers"],
    foreign: &[
        (ID_NAMES, "transactionId"),
        (DELAY_NAMES, "delayMs"),
        (TIME_NAMES, "deliverAt"),
        (PARTITION_NAMES, "partition"),
        KEYED,
        FOLLOW_UP,
    ],
};

/// An output message of a stream query, which cannot be delayed.
pub const STREAM_OUTPUT: Vocabulary = Vocabulary {
    place: Place::Body,
    own: &["partition", "transactionId", "transaction_id", "headers"],
    foreign: &[
        (ID_NAMES, "transactionId"),
        (&["delayMs", "deliverAt"], "a push or a timer"),
        (DELAY_NAMES, "a push or a timer"),
        (TIME_NAMES, "a push or a timer"),
        (PARTITION_NAMES, "partition"),
        FOLLOW_UP,
    ],
};

/// An operation that schedules a timer.
pub const TIMER: Vocabulary = Vocabulary {
    place: Place::Body,
    own: &["partition", "delayMs", "deliverAt", "headers", "repeat"],
    foreign: &[
        (DELAY_NAMES, "delayMs"),
        (TIME_NAMES, "deliverAt"),
        (PARTITION_NAMES, "partition"),
        (&["cron", "everySeconds", "timeZone", "missed"], "it inside repeat"),
        FOLLOW_UP,
    ],
};

/// An ack, and the object around a batch of them.
pub const ACK: Vocabulary = Vocabulary {
    place: Place::Body,
    own: &["consumerGroup", "leaseId", "status", "delayMs", "keepLease", "keepOrder", "retryLimit"],
    foreign: &[(GROUP_NAMES, "consumerGroup"), (DELAY_NAMES, "delayMs")],
};

/// The query of a pop.
pub const POP: Vocabulary = Vocabulary {
    place: Place::Query,
    own: &[
        "consumerGroup",
        "subscriptionMode",
        "subscriptionFrom",
        "conflation",
        "where",
        "autoAck",
        "leaseSeconds",
        "fallbackMaxDeliveries",
        "deliveryLimit",
        "keepOrder",
        "namespace",
        "task",
    ],
    foreign: &[
        (GROUP_NAMES, "consumerGroup"),
        (&["start"], "subscriptionMode"),
        (&["newestOnly"], "conflation"),
        (&["filter", "filters", "selector"], "where"),
        (&["lease", "leaseTime", "visibilityTimeout"], "leaseSeconds"),
        (&["maxDeliveries"], "deliveryLimit"),
        (&["partition", "partitionName", "partitionKey"], "the path /api/v1/pop/queue/QUEUE/partition/PARTITION"),
    ],
};

impl Vocabulary {
    /// Checks a name that the route does not read.
    pub fn check(&self, name: &str) -> Result<(), UnknownName> {
        if self.own.contains(&name) {
            return Ok(());
        }
        self.meant(name).map_or(Ok(()), |instead| Err(self.place.refuse(name, Some(instead))))
    }

    /// Checks the fields of a JSON object. A field that is `null` asks for nothing.
    pub fn check_object(&self, object: &RawValue) -> Result<(), UnknownName> {
        let mut unread = UnreadFields::default();
        check_fields(object.get().as_bytes(), |name, value| {
            if value.get() != "null" {
                unread.note(self, name);
            }
            Ok(())
        })?;
        unread.check(false)
    }

    fn meant(&self, name: &str) -> Option<&'static str> {
        let foreign = self.foreign.iter().find(|(names, _)| names.iter().any(|known| is_spelling_of(name, known)));
        let own = || self.own.iter().copied().find(|known| is_spelling_of(name, known) || is_typo_of(name, known));
        foreign.map(|(_, instead)| *instead).or_else(own)
    }
}

/// Refuses a message's option outside of the message, where it would apply to none. `place` is where `name` was found.
pub fn check_beside_messages(name: &str, place: Place) -> Result<(), UnknownName> {
    // Callers label whole requests with ids of their own.
    match MESSAGE.meant(name).filter(|instead| *instead != "transactionId") {
        Some(instead) => Err(place.refuse(name, Some(format_args!("{instead} in each item")))),
        None => Ok(()),
    }
}

/// Like [`check_beside_messages`], for the fields of a JSON object.
pub fn check_object_beside_messages(object: &RawValue) -> Result<(), UnknownName> {
    check_fields(object.get().as_bytes(), |name, value| match value.get() {
        "null" => Ok(()),
        _ => check_beside_messages(name, Place::Body),
    })
}

/// Collects the fields of one object that its decoder has not read.
///
/// A popped message may be pushed again as it is. Its `id` is the broker's, so that field is harmless beside a `transactionId` or a
/// `partitionId`.
#[derive(Debug, Default)]
pub struct UnreadFields {
    refused: Option<Box<UnknownName>>,
    refused_id: Option<Box<UnknownName>>,
    is_identified: bool,
}

impl UnreadFields {
    pub fn note(&mut self, vocabulary: &Vocabulary, name: &str) {
        let slot = match name {
            "transactionId" | "transaction_id" | "partitionId" => {
                self.is_identified = true;
                return;
            }
            "id" => &mut self.refused_id,
            _ => &mut self.refused,
        };
        if slot.is_none() {
            *slot = vocabulary.check(name).err().map(Box::new);
        }
    }

    pub fn check(self, has_transaction_id: bool) -> Result<(), UnknownName> {
        let refused_id = self.refused_id.filter(|_| !has_transaction_id && !self.is_identified);
        self.refused.or(refused_id).map_or(Ok(()), |refused| Err(*refused))
    }
}

/// Whether the names differ only in case and separators.
pub fn is_spelling_of(name: &str, known: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(|byte| !matches!(byte, b'_' | b'-')).map(|byte| byte.to_ascii_lowercase())
    }
    name.len() <= 2 * known.len() && letters(name).eq(letters(known))
}

fn is_typo_of(name: &str, known: &str) -> bool {
    // The cheap conditions keep a request with millions of unknown names from computing as many distances.
    known.len() >= TYPO_BYTES_MIN
        && name.len().abs_diff(known.len()) <= 1
        && name.as_bytes().first() == known.as_bytes().first()
        && strsim::osa_distance(name, known) == 1
}
