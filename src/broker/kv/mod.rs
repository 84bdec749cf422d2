//! Key-value state: values by tenant, namespace and key, with versions, expiry and preconditions (`docs/protocol/kv.md`).
//!
//! Whatever writes goes through the lanes of transactions, alone or beside pushes and acks: their flush locks the names, reads,
//! decides in memory ([`decide`]) and writes ([`changes`]). Reads take no lock and no lane.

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

/// Memory for one row of a page, beside its key and value.
pub const PAGE_ROW_BYTES: usize = 128;
/// The rows and keys of all pages of one call may take this many times the limit for values.
pub const PAGE_KEYS_FACTOR: usize = 4;

/// Longest life of a key that is to expire: a hundred years.
pub const LIFE_SECONDS_MAX: i64 = 100 * 365 * 86_400;

/// One operation.
#[derive(Clone, Debug)]
pub enum Operation {
    /// Reads a key.
    Get(KeyName),
    /// Reads several.
    GetMany(Vec<KeyName>),
    /// Reads those that begin alike.
    GetPrefix(KeyRange),
    /// Changes a key, or wants it as it is.
    Write(Write),
}

impl Operation {
    /// The word of the wire.
    pub fn word(&self) -> &'static str {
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

    /// Whether it may give its key a value, and with that a version.
    pub fn stores(&self) -> bool {
        let Operation::Write(Write { change, .. }) = self else { return false };
        matches!(change, Change::Put { .. } | Change::Acquire { .. } | Change::Increment { .. })
    }
}

/// An operation that locks its key.
#[derive(Clone, Debug)]
pub struct Write {
    /// The key.
    pub name: KeyName,
    /// What is to happen.
    pub change: Change,
    /// Whether everything is rolled back if it does not.
    pub required: bool,
}

/// What is to happen to a key.
#[derive(Clone, Debug)]
pub enum Change {
    /// It gets a value, and lives so many seconds if not for ever.
    Put {
        /// JSON text.
        value: Arc<str>,
        /// Seconds.
        life: Option<i64>,
        /// The version that it must have; 0: absent.
        expect: Option<i64>,
    },
    /// The key becomes a permit of a semaphore, if it is absent and the claimant holds no other permit of that semaphore.
    Acquire {
        /// JSON text.
        value: Arc<str>,
        /// Lifetime in seconds.
        life: i64,
        /// Who acquires which semaphore.
        claim: locks::Claim,
    },
    /// It goes.
    Delete {
        /// The version that it must have; 0: absent.
        expect: Option<i64>,
    },
    /// A number is added to its own; one that is absent counts as 0.
    Increment {
        /// The number.
        by: Number,
        /// The result must not be less.
        min: Option<Number>,
        /// Nor more.
        max: Option<Number>,
        /// Seconds that it lives if this makes it.
        life: Option<i64>,
    },
    /// Nothing: it must have this version; 0: be absent.
    Check {
        /// The version.
        expect: i64,
    },
}

/// Why a key was not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// It is there.
    Exists,
    /// It is not there.
    Absent,
    /// It has another version.
    Version,
    /// The result would be out of bounds.
    Limit,
    /// It is no number.
    Type,
}

impl Obstacle {
    /// The word of the wire.
    pub fn word(self) -> &'static str {
        match self {
            Obstacle::Exists => "exists",
            Obstacle::Absent => "absent",
            Obstacle::Version => "version",
            Obstacle::Limit => "limit",
            Obstacle::Type => "type",
        }
    }
}

/// What became of a [`Write`]: the key as it is now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// `None`: it was carried out.
    pub obstacle: Option<Obstacle>,
    /// JSON text; `None`: absent.
    pub value: Option<Arc<str>>,
    /// 0: absent.
    pub version: i64,
    /// When the key expires. `None` if it is absent or never expires.
    pub expires_at: Option<DateTime<Utc>>,
}

/// A write that had to be carried out and was not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lost {
    /// Its place among the operations.
    pub nth: usize,
    /// Why.
    pub obstacle: Obstacle,
    /// The key as it is.
    pub written: Written,
}

/// The answer to one operation.
#[derive(Clone, Debug)]
pub enum Answer {
    /// To a get.
    Row(Option<KeyRow>),
    /// To a get of many, in their order.
    Rows(Vec<Option<KeyRow>>),
    /// To a get by prefix.
    Page(KeyPage),
    /// To a write.
    Written(Written),
}

/// Decides what a change does to a live row (`None`: absent). `Some`: the key's new state.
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
            (None, None) => (present(Some(Obstacle::Absent)), None),
            (None, Some(_)) => (Written { obstacle: None, value: None, version: 0, expires_at: None }, Some(None)),
        },
        Change::Check { expect } => (present(obstacle_of(*expect, row)), None),
        Change::Increment { by, min, max, life } => {
            let Some(number) = row.map_or(Some(Number::ZERO), |row| Number::parse(row.value.as_deref()?)) else {
                return (present(Some(Obstacle::Type)), None);
            };
            let sum = number.plus(by);
            if min.as_ref().is_some_and(|min| sum < *min) || max.as_ref().is_some_and(|max| sum > *max) {
                let mut written = present(Some(Obstacle::Limit));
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

fn obstacle_of(expect: i64, row: Option<&KeyRow>) -> Option<Obstacle> {
    match (expect, row) {
        (0, None) => None,
        (0, Some(_)) => Some(Obstacle::Exists),
        (_, None) => Some(Obstacle::Absent),
        (expect, Some(row)) => (row.version != expect).then_some(Obstacle::Version),
    }
}

/// What reads keys and does not change them.
#[derive(Clone, Debug)]
pub struct KeyReader {
    store: Store,
    share: PoolShare,
    bytes_max: usize,
}

impl KeyReader {
    /// Over an open store. The reads of many keys in one call stop after `bytes_max`.
    pub fn new(store: Store, share: PoolShare, bytes_max: usize) -> KeyReader {
        KeyReader { store, share, bytes_max }
    }

    /// Carries out operations that only read: single keys at one instant, each page at its own.
    pub async fn read(&self, tenant: TenantId, operations: &[Operation]) -> BrokerResult<Vec<Answer>> {
        let reads: Vec<KeyRead<'_>> =
            operations.iter().flat_map(|operation| changes::reads(tenant, operation, 0)).collect();
        let mut rows = Vec::new().into_iter();
        if !reads.is_empty() {
            rows = self.share.read(self.store.read_keys(&reads, self.bytes_max)).await?.rows.into_iter();
        }
        let answer = |operation: &Operation| match operation {
            Operation::Get(_) | Operation::Write(_) => Answer::Row(rows.next().flatten()),
            Operation::GetMany(names) => Answer::Rows(rows.by_ref().take(names.len()).collect()),
            Operation::GetPrefix(_) => Answer::Page(KeyPage::default()),
        };
        let mut answers: Vec<Answer> = operations.iter().map(answer).collect();
        meter::all_but_pages(operations, &answers);
        self.fill_pages(tenant, operations, &mut answers).await?;
        Ok(answers)
    }

    /// Reads the pages of a call with the bytes that its other reads have left. Each gets one key at least, to go on from.
    pub async fn fill_pages(
        &self,
        tenant: TenantId,
        operations: &[Operation],
        answers: &mut [Answer],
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
            *answer = Answer::Page(page);
            meter::answered(operation, answer);
        }
        Ok(())
    }

    /// Reads keys for the broker's own use, so they do not count as operations.
    async fn rows(&self, tenant: TenantId, names: Vec<KeyName>) -> BrokerResult<Vec<Option<KeyRow>>> {
        let operation = Operation::GetMany(names);
        let reads = changes::reads(tenant, &operation, 0);
        Ok(self.share.read(self.store.read_keys(&reads, self.bytes_max)).await?.rows)
    }

    /// A page of keys that begin alike.
    pub async fn page(&self, tenant: TenantId, range: &KeyRange) -> BrokerResult<KeyPage> {
        self.share.read(self.store.page_keys(tenant, range, self.bytes_max)).await
    }

    /// Namespaces with how many keys each has, expired ones included.
    pub async fn namespaces(&self, tenant: TenantId) -> BrokerResult<Vec<(String, i64)>> {
        self.share.read(self.store.key_namespaces(tenant)).await
    }
}

#[cfg(test)]
mod tests;
