//! The key-value store: values by tenant, namespace and key, with versions, expiry and preconditions
//! (`docs/reference/protocol/kv.md`).
//!
//! Writes run in transactions, alone or together with pushes and acks. A transaction locks the key names, reads the
//! rows, evaluates the writes in memory ([`decide`]) and stores the results ([`changes`]). Advisory locks are used,
//! because they also cover keys that do not exist yet. They keep names unique without a unique index.
//!
//! Read-only requests take no locks, and may use only a part of the connection pool ([`share`]).

pub mod changes;
pub mod expiry;
pub mod locks;
pub mod meter;
pub mod number;
pub mod quotas;
pub mod share;

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};

use crate::broker::error::BrokerResult;
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::kv::KeyRead;
pub use crate::store::kv::{KeyName, KeyPage, KeyRange, KeyRow};
use number::Number;
use share::PoolShare;

/// The bytes of memory counted for each row of a key listing, in addition to its key and value.
pub const PAGE_ROW_BYTES: usize = 128;
/// The prefix reads of one request may return this many times as many bytes of key names as of values.
pub const PAGE_KEYS_FACTOR: usize = 4;

/// The longest lifetime of an expiring key, which is a hundred years.
pub const LIFE_SECONDS_MAX: i64 = 100 * 365 * 86_400;
const NAMESPACE_BYTES_MAX: usize = 64;

/// Returns an error message if `name` is not a valid namespace.
pub fn check_namespace(name: &str) -> Result<(), &'static str> {
    let is_first = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_valid = name.len() <= NAMESPACE_BYTES_MAX
        && name.bytes().next().is_some_and(is_first)
        && name.bytes().all(|c| is_first(c) || b"._-".contains(&c));
    if is_valid { Ok(()) } else { Err("the namespace must match ^[a-z0-9][a-z0-9._-]{0,63}$") }
}

#[derive(Clone, Debug)]
pub enum Operation {
    Get(KeyName),
    GetMany(Vec<KeyName>),
    /// Reads a page of keys with a common prefix.
    GetPrefix(KeyRange),
    /// Changes a key, or checks its version.
    Write(Write),
}

impl Operation {
    /// The name of the operation in the HTTP API and in metrics.
    pub fn wire_name(&self) -> &'static str {
        match self {
            Operation::Get(_) => "get",
            Operation::GetMany(_) => "getMany",
            Operation::GetPrefix(_) => "getPrefix",
            Operation::Write(write) => match write.change {
                Change::Put { .. } | Change::Acquire { .. } => "put",
                Change::Delete { .. } => "delete",
                Change::Increment { .. } => "incr",
                Change::Check { .. } => "check",
            },
        }
    }

    /// Whether the operation may store a value, and therefore needs a new version number.
    pub fn stores(&self) -> bool {
        let Operation::Write(Write { change, .. }) = self else { return false };
        matches!(change, Change::Put { .. } | Change::Acquire { .. } | Change::Increment { .. })
    }
}

/// An operation that locks its key.
#[derive(Clone, Debug)]
pub struct Write {
    pub name: KeyName,
    pub change: Change,
    /// If set, a failure of this write rolls back the whole request.
    pub required: bool,
}

#[derive(Clone, Debug)]
pub enum Change {
    /// Sets the value of the key.
    Put {
        value: Arc<str>,
        /// The lifetime in seconds. `None` means that the key never expires.
        life: Option<i64>,
        /// The version that the key must have, where 0 means that it must not exist.
        expect: Option<i64>,
    },
    /// Stores a semaphore permit under this key. Fails if the key exists, or if the owner already holds another permit.
    Acquire {
        value: Arc<str>,
        /// Lifetime in seconds.
        life: i64,
        /// Identifies the semaphore, and the owner that wants the permit.
        claim: locks::Claim,
    },
    Delete {
        /// The version that the key must have, where 0 means that it must not exist.
        expect: Option<i64>,
    },
    /// Adds `by` to the key's numeric value. A missing key counts as 0.
    Increment {
        by: Number,
        /// The write fails if the result would be below this bound.
        min: Option<Number>,
        /// The write fails if the result would be above this bound.
        max: Option<Number>,
        /// The lifetime in seconds if the increment creates the key. An existing key keeps its expiry.
        life: Option<i64>,
    },
    /// Changes nothing, but requires the key to have version `expect`, where 0 means that it must not exist.
    Check { expect: i64 },
}

/// The reason why a write was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum WriteRejection {
    Exists,
    Absent,
    /// The key's version differs from the expected one.
    Version,
    /// An increment would exceed its `min` or `max`.
    Limit,
    /// An increment found a value that is not a number.
    Type,
}

/// The result of a [`Write`], with the resulting state of the key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// `None` if the write was applied.
    pub obstacle: Option<WriteRejection>,
    /// The value as JSON text, or `None` if the key does not exist.
    pub value: Option<Arc<str>>,
    /// The version is 0 if the key does not exist.
    pub version: i64,
    /// When the key expires. `None` if it is absent or never expires.
    pub expires_at: Option<DateTime<Utc>>,
}

/// A failed write that was marked `required`, and therefore rolls back its whole request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedWrite {
    /// The index of the write among the request's key operations.
    pub nth: usize,
    pub obstacle: WriteRejection,
    /// The current state of the key.
    pub written: Written,
}

#[derive(Clone, Debug)]
pub enum KeyResult {
    Row(Option<KeyRow>),
    /// One entry per requested key, in request order.
    Rows(Vec<Option<KeyRow>>),
    Page(KeyPage),
    Written(Written),
}

/// Evaluates a change against the key's unexpired row, if any. Returns the result for the client and, if the key
/// changes, its new row (`Some(None)` for a deletion).
pub fn decide(
    change: &Change,
    row: Option<&KeyRow>,
    now: DateTime<Utc>,
    version: i64,
) -> (Written, Option<Option<KeyRow>>) {
    let present = |obstacle| {
        let value = row.and_then(|row| row.value.clone());
        let (version, expires_at) = row.map_or((0, None), |row| (row.version, row.expires_at));
        Written { obstacle, value, version, expires_at }
    };
    let becomes = |value: Arc<str>, expires_at| {
        let row = KeyRow { value: Some(value.clone()), bytes: value.len(), version, expires_at, updated_at: now };
        (Written { obstacle: None, value: Some(value), version, expires_at }, Some(Some(row)))
    };
    match change {
        Change::Put { value, life, expect } => match expect.and_then(|expect| obstacle_of(expect, row)) {
            Some(obstacle) => (present(Some(obstacle)), None),
            None => becomes(value.clone(), expiry(now, *life)),
        },
        Change::Acquire { value, life, .. } => match obstacle_of(0, row) {
            Some(obstacle) => (present(Some(obstacle)), None),
            None => becomes(value.clone(), expiry(now, Some(*life))),
        },
        Change::Delete { expect } => match (expect.and_then(|expect| obstacle_of(expect, row)), row) {
            (Some(obstacle), _) => (present(Some(obstacle)), None),
            (None, None) => (present(Some(WriteRejection::Absent)), None),
            (None, Some(_)) => (Written::default(), Some(None)),
        },
        Change::Check { expect } => (present(obstacle_of(*expect, row)), None),
        Change::Increment { by, min, max, life } => {
            let Some(number) = row.map_or(Some(Number::ZERO), |row| Number::parse(row.value.as_deref()?)) else {
                return (present(Some(WriteRejection::Type)), None);
            };
            let sum = number.plus(by);
            if min.as_ref().is_some_and(|min| sum < *min) || max.as_ref().is_some_and(|max| sum > *max) {
                let mut written = present(Some(WriteRejection::Limit));
                written.value = written.value.or_else(|| Some("0".into()));
                return (written, None);
            }
            becomes(sum.text().into(), row.map_or_else(|| expiry(now, *life), |row| row.expires_at))
        }
    }
}

fn expiry(now: DateTime<Utc>, life: Option<i64>) -> Option<DateTime<Utc>> {
    now.checked_add_signed(TimeDelta::seconds(life?.min(LIFE_SECONDS_MAX)))
}

fn obstacle_of(expect: i64, row: Option<&KeyRow>) -> Option<WriteRejection> {
    match (expect, row) {
        (0, None) => None,
        (0, Some(_)) => Some(WriteRejection::Exists),
        (_, None) => Some(WriteRejection::Absent),
        (expect, Some(row)) => (row.version != expect).then_some(WriteRejection::Version),
    }
}

/// Executes read-only key operations.
#[derive(Clone, Debug)]
pub struct KeyReader {
    store: Store,
    share: PoolShare,
    bytes_max: usize,
}

impl KeyReader {
    /// `bytes_max` limits the value bytes that the multi-key reads of one request return.
    pub fn new(store: Store, share: PoolShare, bytes_max: usize) -> KeyReader {
        KeyReader { store, share, bytes_max }
    }

    /// Executes read-only operations. All named keys are read from one snapshot, and each prefix read from its own.
    pub async fn read(&self, tenant: TenantId, operations: &[Operation]) -> BrokerResult<Vec<KeyResult>> {
        let reads: Vec<KeyRead<'_>> =
            operations.iter().flat_map(|operation| changes::reads(tenant, operation, 0)).collect();
        let mut rows = Vec::new().into_iter();
        if !reads.is_empty() {
            rows = self.share.read(self.store.read_keys(&reads, self.bytes_max)).await?.rows.into_iter();
        }
        let answer = |operation: &Operation| match operation {
            Operation::Get(_) | Operation::Write(_) => KeyResult::Row(rows.next().flatten()),
            Operation::GetMany(names) => KeyResult::Rows(rows.by_ref().take(names.len()).collect()),
            Operation::GetPrefix(_) => KeyResult::Page(KeyPage::default()),
        };
        let mut answers: Vec<KeyResult> = operations.iter().map(answer).collect();
        meter::record_except_pages(operations, &answers);
        self.fill_pages(tenant, operations, &mut answers).await?;
        Ok(answers)
    }

    /// Executes a request's prefix reads, and stores their results in `answers`. All reads of the request share one
    /// byte limit. Each prefix read may return one key beyond that limit, so that paging always makes progress.
    pub async fn fill_pages(
        &self,
        tenant: TenantId,
        operations: &[Operation],
        answers: &mut [KeyResult],
    ) -> BrokerResult<()> {
        let mut bytes_left = self.bytes_max.saturating_sub(answers.iter().map(meter::read_bytes).sum());
        let mut key_bytes = 0;
        for (operation, answer) in operations.iter().zip(answers) {
            let Operation::GetPrefix(range) = operation else { continue };
            let limit = if key_bytes < PAGE_KEYS_FACTOR * self.bytes_max { range.limit } else { 1 };
            let range = KeyRange { limit, ..range.clone() };
            let page = self.share.read(self.store.page_keys(tenant, &range, bytes_left.max(1))).await?;
            key_bytes += page.rows.iter().map(|(key, ..)| PAGE_ROW_BYTES + crate::ids::escaped_len(key)).sum::<usize>();
            bytes_left = bytes_left.saturating_sub(page.bytes);
            *answer = KeyResult::Page(page);
            meter::record(operation, answer);
        }
        Ok(())
    }

    /// Reads keys for the broker's own use, without counting them in the key-value metrics.
    async fn rows(&self, tenant: TenantId, names: Vec<KeyName>) -> BrokerResult<Vec<Option<KeyRow>>> {
        let operation = Operation::GetMany(names);
        let reads = changes::reads(tenant, &operation, 0);
        Ok(self.share.read(self.store.read_keys(&reads, self.bytes_max)).await?.rows)
    }

    /// Reads a page of keys with a common prefix.
    pub async fn page(&self, tenant: TenantId, range: &KeyRange) -> BrokerResult<KeyPage> {
        self.share.read(self.store.page_keys(tenant, range, self.bytes_max)).await
    }

    /// Lists the namespaces with their key counts, which include expired keys that are not deleted yet.
    pub async fn namespaces(&self, tenant: TenantId) -> BrokerResult<Vec<(String, i64)>> {
        self.share.read(self.store.key_namespaces(tenant)).await
    }
}

#[cfg(test)]
mod tests;
