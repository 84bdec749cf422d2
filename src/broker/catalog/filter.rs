//! A consumer group's filter, which selects the messages that the group receives by their headers.
//!
//! `pop/claim/filtered.rs` decides how far a pop reads ahead, and `pop/deliver/filtering.rs` completes the messages that do not match.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use thiserror::Error;

use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::headers;
use crate::ids::QueueId;
use crate::store::catalog::filters::StoredGroup;
use crate::store::{Store, StoreResult};

const NAMES_MAX: usize = 8;
const VALUES_MAX: usize = 64;
/// The maximum size as compact JSON. Workers send their filter in the URL of every pop, which proxies limit to 8 KB.
const BYTES_MAX: usize = 2048;
/// A longer text is refused without being parsed.
const TEXT_BYTES_MAX: usize = 16 * BYTES_MAX;

/// The reason why a filter was rejected.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum FilterError {
    #[error(r#"where must be a JSON object from header names to values, such as {{"type":["order.paid","order.shipped.*"]}}"#)]
    NotAnObject,
    #[error(
        "where has the invalid header name {0:?}: a name is 1 to 64 characters from A-Z, a-z, 0-9, '.', '_' and '-'"
    )]
    Name(String),
    #[error("where cannot name {0}, because headers that start with queen- are reserved for the broker")]
    Reserved(String),
    #[error("where names the header {0} more than once; header names ignore case")]
    Repeated(String),
    #[error("where.{0} must be a string, or a list of at least one string")]
    Values(String),
    #[error("where must not name more than {NAMES_MAX} headers")]
    TooManyNames,
    #[error("where must not have more than {VALUES_MAX} values; a final * matches any rest")]
    TooManyValues,
    #[error("where must not exceed {BYTES_MAX} bytes of JSON")]
    TooLarge,
    #[error("where cannot be combined with conflation, because the newest message of a partition may not match")]
    Conflation,
    #[error("the default group of an SQS queue cannot have a filter, because SQS receives use it; use a named group")]
    SqsGroup,
}

impl From<FilterError> for BrokerError {
    fn from(error: FilterError) -> BrokerError {
        BrokerError::Invalid(error.to_string())
    }
}

/// The values that each of some headers must have, by lower-case name. It names at least one header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter(BTreeMap<String, BTreeSet<String>>);

impl Filter {
    /// Validates the JSON text of a filter. `null` and `{}` are no filter.
    pub fn parse(json: &str) -> Result<Option<Filter>, FilterError> {
        if json.len() > TEXT_BYTES_MAX {
            return Err(FilterError::TooLarge);
        }
        let value: Value = serde_json::from_str(json).map_err(|_| FilterError::NotAnObject)?;
        Filter::from_value(&value)
    }

    pub fn from_value(value: &Value) -> Result<Option<Filter>, FilterError> {
        let members = match value {
            Value::Null => return Ok(None),
            Value::Object(members) if members.len() > NAMES_MAX => return Err(FilterError::TooManyNames),
            Value::Object(members) => members,
            _ => return Err(FilterError::NotAnObject),
        };
        let mut filter = Filter(BTreeMap::new());
        for (name, values) in members {
            if !headers::is_valid_name(name) {
                return Err(FilterError::Name(name.chars().take(headers::NAME_BYTES_MAX + 1).collect()));
            } else if headers::is_reserved(name) {
                return Err(FilterError::Reserved(name.clone()));
            }
            let listed = values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice);
            let texts: Option<BTreeSet<String>> =
                listed.iter().map(|value| value.as_str().map(str::to_owned)).collect();
            let texts = texts.filter(|texts| !texts.is_empty()).ok_or_else(|| FilterError::Values(name.clone()))?;
            if filter.0.insert(name.to_ascii_lowercase(), texts).is_some() {
                return Err(FilterError::Repeated(name.clone()));
            }
        }
        if filter.0.values().map(BTreeSet::len).sum::<usize>() > VALUES_MAX {
            return Err(FilterError::TooManyValues);
        } else if filter.to_value().to_string().len() > BYTES_MAX {
            return Err(FilterError::TooLarge);
        }
        Ok((!filter.0.is_empty()).then_some(filter))
    }

    /// Reads a group's filter from the database, for rare decisions that cannot be undone.
    pub async fn of_group(store: &Store, queue: QueueId, group: &str) -> StoreResult<Option<Filter>> {
        let stored = store.find_groups(&[queue], group).await?.pop().and_then(|(_, group)| group.filter);
        Ok(stored.and_then(|text| Filter::parse(&text).ok().flatten()))
    }

    /// The canonical form, in which names and values are sorted, and every header has a list.
    pub fn to_value(&self) -> Value {
        serde_json::json!(self.0)
    }

    /// Whether the group receives a message with these stored headers. A dead letter that was replayed for the group bypasses the filter.
    pub fn admits(&self, stored: Option<&str>, group: &str) -> bool {
        let Some(stored) = stored else { return false };
        if let Some(only) = headers::only_group(stored) {
            return only == group;
        }
        self.0.iter().all(|(name, patterns)| {
            headers::value(stored, name).is_some_and(|value| patterns.iter().any(|pattern| matches(pattern, &value)))
        })
    }
}

fn matches(pattern: &str, value: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == value, |prefix| value.starts_with(prefix))
}

/// The filter of one group on one queue, with what this broker has observed about it.
#[derive(Debug)]
pub struct GroupFilter {
    pub filter: Filter,
    /// Identifies the filter in the statements that apply it.
    pub key: i64,
    pub messages: Selectivity,
    /// Counts the partitions that have at least one matching message.
    pub partitions: Selectivity,
}

impl GroupFilter {
    pub fn of(group: &StoredGroup) -> BrokerResult<Option<Arc<GroupFilter>>> {
        let (Some(text), Some(key)) = (&group.filter, group.filter_key) else { return Ok(None) };
        let invalid =
            |error: FilterError| BrokerError::Failed(format!("the group's stored filter is invalid: {error}"));
        let (messages, partitions) = (Selectivity::default(), Selectivity::default());
        let filter = Filter::parse(text).map_err(invalid)?;
        Ok(filter.map(|filter| Arc::new(GroupFilter { filter, key, messages, partitions })))
    }
}

/// The numbers of items that recent pops have read, and of those that matched. Each pop halves the weight of the earlier ones.
#[derive(Debug, Default)]
pub struct Selectivity(Mutex<(f64, f64)>);

impl Selectivity {
    pub fn record(&self, read: usize, matched: usize) {
        let mut counts = self.0.lock();
        *counts = (counts.0 / 2.0 + read as f64, counts.1 / 2.0 + matched as f64);
    }

    /// Returns how many items were read for each match, or `None` before the first read. It grows while nothing matches.
    pub fn read_per_match(&self) -> Option<f64> {
        let (read, matched) = *self.0.lock();
        (read > 0.0).then(|| (read + 0.5) / (matched + 0.5))
    }
}
