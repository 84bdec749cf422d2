//! Locks and semaphores, built on the key-value store (`docs/reference/protocol/locks.md`).
//!
//! A semaphore has numbered permits, and a lock has just one. A held permit is stored as the key `<name>#<number>` in a
//! dedicated namespace. The key's version is the fencing token, and the permit ends when the key expires. There is no
//! other state, so deleting the key frees a stuck permit.
//!
//! To acquire a permit, a request reads the held permits without locking, and then writes the key of a free one. Two
//! concurrent requests of one owner could choose different permits, but an owner may hold only one. Each write
//! therefore carries a [`Claim`], which lets only one of them succeed.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use rand::seq::IndexedRandom;
use serde::{Deserialize, Serialize};

use super::{Change, KeyName, KeyRange, KeyReader, KeyResult, KeyRow, Operation, Write, Written};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::TenantId;
use crate::store::kv::KeySearch;
use crate::store::names::NameLock;

/// The key-value namespace that stores the permits of locks and semaphores.
pub const NAMESPACE: &str = "queen-locks";
/// The maximum number of permits of one semaphore.
pub const SLOTS_MAX: u32 = 1024;
/// A semaphore with up to this many permits is read key by key. A larger one uses a range scan, which also visits dead
/// rows.
const SLOTS_READ_BY_NAME: u32 = 64;
/// Longest name of a lock or an owner.
const TEXT_BYTES_MAX: usize = 256;
/// How often an acquire or renewal is attempted when it conflicts with other requests.
const TRIES: usize = 5;

/// Whether `text` is a valid name for a lock or an owner.
pub fn is_name(text: &str) -> bool {
    (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

/// Executes a single key write as a request of its own.
pub trait Writer {
    fn write(&self, write: Write) -> impl Future<Output = BrokerResult<Written>> + Send;
}

/// An operation on a lock or semaphore.
#[derive(Clone, Debug)]
pub enum Request {
    /// Acquires a free permit.
    Acquire {
        /// Makes the request idempotent: an owner that already holds a permit gets that permit again.
        owner: Option<String>,
        /// The lifetime of the permit in seconds.
        life: i64,
        /// The total number of permits, which is 1 for a plain lock.
        limit: u32,
    },
    /// Extends the expiry of a held lock or semaphore permit.
    Renew {
        slot: u32,
        token: i64,
        /// Identifies the holder if `token` is outdated.
        owner: Option<String>,
        /// The new lifetime of the permit in seconds, counted from now.
        life: i64,
    },
    Release {
        slot: u32,
        token: i64,
    },
    /// Lists the current holders.
    Inspect,
}

/// A permit that is currently held.
#[derive(Clone, Debug)]
pub struct Permit {
    pub slot: u32,
    /// The holder's name, if the acquire request gave one.
    pub owner: Option<String>,
    /// The fencing token, which is the version of the permit's key.
    pub token: i64,
    /// When the holder acquired the lock or semaphore permit. Renewals do not change this.
    pub since: DateTime<Utc>,
    /// When the permit was last acquired or renewed.
    pub renewed_at: DateTime<Utc>,
    pub expires_at: Option<DateTime<Utc>>,
}

#[derive(Clone, Debug)]
pub enum Outcome {
    /// The caller holds the permit. The flag is `true` if it already held it before this request.
    Acquired(Permit, bool),
    /// All permits are held by other owners.
    Held(Vec<Permit>),
    /// Permits were free, but concurrent requests won every attempt to take one.
    Contended(Vec<Permit>),
    /// The permit was extended and has a new token.
    Renewed(Permit),
    Released,
    /// The caller no longer holds the permit. Contains the current holder, if any.
    Lost(Option<Permit>),
    /// The current holders. This is the result of [`Request::Inspect`].
    Holders(Vec<Permit>),
}

/// The JSON value of a permit's key. The fields are optional because a client can also write the key directly.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Value {
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    /// The acquisition time in microseconds since the epoch. Until the first renewal it is absent, and the row's
    /// `updated_at` is used.
    #[serde(skip_serializing_if = "Option::is_none")]
    since: Option<i64>,
}

impl Value {
    fn text(&self) -> BrokerResult<Arc<str>> {
        serde_json::to_string(self).map(Arc::from).map_err(|error| BrokerError::Failed(error.to_string()))
    }
}

/// Identifies a semaphore, and an owner that wants one of its permits. The write that stores the permit takes an
/// advisory lock on this pair. It fails if the owner already holds a permit with a number below `limit`.
#[derive(Clone, Debug)]
pub struct Claim {
    /// The common prefix of the keys of the semaphore's permits.
    key_prefix: String,
    /// The JSON prefix by which this owner's permits are found. It relies on [`Value`] serializing `owner` first.
    value_prefix: String,
    limit: u32,
}

pub(super) type ClaimId = (TenantId, String, String);

impl Claim {
    /// Returns an id for this combination of tenant, semaphore and owner.
    pub(super) fn id(&self, tenant: TenantId) -> ClaimId {
        (tenant, self.key_prefix.clone(), self.value_prefix.clone())
    }

    /// The advisory lock that serializes one owner's attempts to acquire one semaphore.
    pub(super) fn lock(&self, tenant: TenantId) -> NameLock {
        NameLock::of("claim", tenant, [&self.key_prefix, &self.value_prefix])
    }

    /// Builds the query for the semaphore permits that this owner holds.
    pub(super) fn search(&self, tenant: TenantId) -> KeySearch<'_> {
        let numbers = (self.limit <= SLOTS_READ_BY_NAME).then_some(self.limit);
        KeySearch { tenant, ns: NAMESPACE, key_prefix: &self.key_prefix, numbers, value_prefix: &self.value_prefix }
    }

    /// Whether `key` names one of this semaphore's first `limit` permits.
    pub(super) fn is_satisfied_by(&self, key: &str) -> bool {
        let slot = key.strip_prefix(&self.key_prefix).and_then(|slot| slot.parse::<u32>().ok());
        slot.is_some_and(|slot| slot < self.limit)
    }
}

impl Permit {
    fn of(slot: u32, row: &KeyRow) -> Permit {
        let value: Value = row.value.as_deref().and_then(|value| serde_json::from_str(value).ok()).unwrap_or_default();
        let since = value.since.and_then(DateTime::from_timestamp_micros).unwrap_or(row.updated_at);
        let owner = value.owner.filter(|owner| is_name(owner));
        Permit { slot, owner, token: row.version, since, renewed_at: row.updated_at, expires_at: row.expires_at }
    }
}

/// A handle to one named lock or semaphore of a tenant.
#[derive(Clone, Copy, Debug)]
pub struct Lock<'a, W> {
    pub tenant: TenantId,
    pub name: &'a str,
    pub keys: &'a KeyReader,
    pub writer: &'a W,
}

impl<W: Writer + Sync> Lock<'_, W> {
    /// Executes a request and counts its outcome in the metrics.
    pub async fn execute(&self, request: &Request) -> BrokerResult<Outcome> {
        let outcome = self.decide(request).await?;
        let label = match outcome {
            Outcome::Acquired(..) => "acquired",
            Outcome::Held(_) => "held",
            Outcome::Contended(_) => "contended",
            Outcome::Renewed(_) => "renewed",
            Outcome::Released => "released",
            Outcome::Lost(_) => "lost",
            Outcome::Holders(_) => "looked",
        };
        metrics::counter!(crate::metrics::LOCK_REQUESTS, "outcome" => label).increment(1);
        Ok(outcome)
    }

    async fn decide(&self, request: &Request) -> BrokerResult<Outcome> {
        match request {
            Request::Acquire { owner, life, limit } => self.acquire(owner.as_ref(), *life, *limit).await,
            Request::Renew { slot, token, owner, life } => self.renew(*slot, *token, owner.as_ref(), *life).await,
            Request::Release { slot, token } => {
                let change = Change::Delete { expect: Some(*token) };
                let written = self.write(*slot, change).await?;
                Ok(if written.obstacle.is_none() {
                    Outcome::Released
                } else {
                    Outcome::Lost(self.holder(*slot).await?)
                })
            }
            Request::Inspect => Ok(Outcome::Holders(self.holders().await?)),
        }
    }

    async fn acquire(&self, owner: Option<&String>, life: i64, limit: u32) -> BrokerResult<Outcome> {
        let mut holders = Vec::new();
        for nth in 0..=TRIES {
            holders = self.holders_below(limit).await?;
            if let Some(owner) = owner
                && let Some(own) = holders.iter().find(|permit| permit.owner.as_ref() == Some(owner))
            {
                return Ok(Outcome::Acquired(own.clone(), true));
            }
            let free: Vec<u32> = (0..limit).filter(|slot| holders.iter().all(|permit| permit.slot != *slot)).collect();
            // Try the lowest free permit number first. On a retry, choose at random to avoid colliding with other
            // requests again.
            let slot = if nth == 0 { free.first() } else { free.choose(&mut rand::rng()) };
            let Some(slot) = slot.copied() else { return Ok(Outcome::Held(holders)) };
            if nth == TRIES {
                // The last iteration writes nothing. It only checks whether a concurrent request of the same owner
                // has acquired a permit.
                break;
            }
            let value = Value { owner: owner.cloned(), since: None }.text()?;
            let change = if owner.is_some() && limit > 1 {
                let value_prefix = value.trim_end_matches('}').to_owned();
                Change::Acquire { value, life, claim: Claim { key_prefix: self.key_prefix(), value_prefix, limit } }
            } else {
                Change::Put { value, life: Some(life), expect: Some(0) }
            };
            let written = self.write(slot, change).await?;
            if written.obstacle.is_none() {
                return Ok(Outcome::Acquired(granted(slot, owner, &written), false));
            }
        }
        Ok(Outcome::Contended(holders))
    }

    async fn renew(&self, slot: u32, token: i64, owner: Option<&String>, life: i64) -> BrokerResult<Outcome> {
        for _ in 0..TRIES {
            let holder = self.holder(slot).await?;
            // Accept a matching owner name even if the token differs. Each renewal changes the token, and the client
            // may have missed the response with the new one.
            let is_own = |permit: &&Permit| permit.token == token || owner.is_some() && permit.owner.as_ref() == owner;
            let Some(own) = holder.as_ref().filter(is_own) else { return Ok(Outcome::Lost(holder)) };
            let value = Value { owner: own.owner.clone(), since: Some(own.since.timestamp_micros()) }.text()?;
            let written = self.write(slot, Change::Put { value, life: Some(life), expect: Some(own.token) }).await?;
            if written.obstacle.is_none() {
                return Ok(Outcome::Renewed(granted(slot, own.owner.as_ref(), &written)));
            }
        }
        // Every attempt conflicted with another renewal. The caller still holds the lock, so do not return `Lost`.
        Err(BrokerError::overloaded("too many concurrent renewals of one permit", 1))
    }

    fn key_prefix(&self) -> String {
        format!("{}#", self.name)
    }

    fn key(&self, slot: u32) -> KeyName {
        KeyName { ns: NAMESPACE.to_owned(), key: format!("{}#{slot}", self.name) }
    }

    async fn write(&self, slot: u32, change: Change) -> BrokerResult<Written> {
        self.writer.write(Write { name: self.key(slot), change, required: false }).await
    }

    async fn holder(&self, slot: u32) -> BrokerResult<Option<Permit>> {
        let answers = self.keys.read(self.tenant, &[Operation::Get(self.key(slot))]).await?;
        Ok(match answers.first() {
            Some(KeyResult::Row(Some(row))) => Some(Permit::of(slot, row)),
            _ => None,
        })
    }

    async fn holders_below(&self, limit: u32) -> BrokerResult<Vec<Permit>> {
        if limit > SLOTS_READ_BY_NAME {
            return Ok(self.holders().await?.into_iter().filter(|permit| permit.slot < limit).collect());
        }
        let names = (0..limit).map(|slot| self.key(slot)).collect();
        let rows = self.keys.rows(self.tenant, names).await?;
        Ok(rows.iter().zip(0..).filter_map(|(row, slot)| Some(Permit::of(slot, row.as_ref()?))).collect())
    }

    async fn holders(&self) -> BrokerResult<Vec<Permit>> {
        let (ns, prefix, limit) = (NAMESPACE.to_owned(), self.key_prefix(), SLOTS_MAX as usize);
        let range = KeyRange { ns, prefix, after: String::new(), limit, keys_only: false, with_expired: false };
        let page = self.keys.page(self.tenant, &range).await?;
        let permit = |(key, row, _): &(String, KeyRow, bool)| {
            let slot = key.strip_prefix(&range.prefix)?.parse().ok()?;
            Some(Permit::of(slot, row))
        };
        let mut holders: Vec<Permit> = page.rows.iter().filter_map(permit).collect();
        holders.sort_by_key(|permit| permit.slot);
        Ok(holders)
    }
}

/// Builds a newly granted permit. The response does not include `since` and `renewed_at`, so they are placeholders.
fn granted(slot: u32, owner: Option<&String>, written: &Written) -> Permit {
    let (since, renewed_at) = (DateTime::UNIX_EPOCH, DateTime::UNIX_EPOCH);
    Permit { slot, owner: owner.cloned(), token: written.version, since, renewed_at, expires_at: written.expires_at }
}
