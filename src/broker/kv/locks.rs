//! Locks and semaphores over keys (`docs/protocol/locks.md`).
//!
//! A permit is one key, `<name>#<slot>` in a namespace of its own; its version is the fencing token, its expiry the end of the permit.
//! Nothing else is kept anywhere, so a stuck permit is freed by deleting its key.
//!
//! An acquire reads the holders without a lock and then writes a free slot. Two overlapping requests of one owner may choose
//! different slots of a semaphore, so their writes carry a [`Claim`], which lets only one of them through.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use rand::seq::IndexedRandom;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, KeyName, KeyRange, KeyReader, KeyRow, Operation, Write, Written};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::TenantId;
use crate::store::kv::KeySearch;
use crate::store::names::NameLock;

/// The namespace of permits.
pub const NAMESPACE: &str = "queen-locks";
/// Permits of one lock.
pub const SLOTS_MAX: u32 = 1024;
/// Up to this many slots are read one by one. Reading them as a range is cheaper for more, but reads every old row version.
const SLOTS_READ_BY_NAME: u32 = 64;
/// Longest name of a lock or an owner.
const TEXT_BYTES_MAX: usize = 256;
/// Times that somebody tries for a permit which others take, too.
const TRIES: usize = 5;

/// Whether a lock or an owner may be called so.
pub fn is_name(text: &str) -> bool {
    (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

/// Carries out one write, alone.
pub trait Writer {
    /// What became of it.
    fn write(&self, write: Write) -> impl Future<Output = BrokerResult<Written>> + Send;
}

/// What is asked of one lock.
#[derive(Clone, Debug)]
pub enum Request {
    /// One of its permits, for so many seconds.
    Acquire {
        /// Who asks, so that asking again is the same.
        owner: Option<String>,
        /// Seconds.
        life: i64,
        /// How many permits there are.
        limit: u32,
    },
    /// So many seconds more.
    Renew {
        /// The permit.
        slot: u32,
        /// Its token.
        token: i64,
        /// Who has it, if the token is out of date.
        owner: Option<String>,
        /// Seconds.
        life: i64,
    },
    /// Giving one back.
    Release {
        /// The permit.
        slot: u32,
        /// Its token.
        token: i64,
    },
    /// Who has them.
    Look,
}

/// A permit that somebody has.
#[derive(Clone, Debug)]
pub struct Permit {
    /// Its number.
    pub slot: u32,
    /// Who has it, if that was said.
    pub owner: Option<String>,
    /// Its fencing token.
    pub token: i64,
    /// When it was acquired.
    pub since: DateTime<Utc>,
    /// When it was acquired or renewed last.
    pub renewed_at: DateTime<Utc>,
    /// When it ends.
    pub expires_at: Option<DateTime<Utc>>,
}

/// What came of a request.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// It has the permit; `true`: it had it before.
    Acquired(Permit, bool),
    /// Others have all of them.
    Held(Vec<Permit>),
    /// There were free ones, and others were faster.
    Contended(Vec<Permit>),
    /// It has it for longer, with a new token.
    Renewed(Permit),
    /// It is free.
    Released,
    /// It was not the asker's any more; who has it now.
    Lost(Option<Permit>),
    /// Who has them.
    Holders(Vec<Permit>),
}

/// The value of a permit. One that was written by hand may have anything.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Value {
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    /// Microseconds since the epoch, unless the row says it.
    #[serde(skip_serializing_if = "Option::is_none")]
    since: Option<i64>,
}

impl Value {
    fn text(&self) -> BrokerResult<Arc<str>> {
        serde_json::to_string(self).map(Arc::from).map_err(|error| BrokerError::Failed(error.to_string()))
    }
}

/// An owner's claim to one permit of a semaphore. The flush that writes the permit locks the claim, and refuses the write if the owner
/// already holds a slot below the limit.
#[derive(Clone, Debug)]
pub struct Claim {
    /// What the keys of the semaphore's permits begin with.
    key_prefix: String,
    /// What the values of the owner's permits begin with: [`Value`] is always written with `owner` first.
    value_prefix: String,
    limit: u32,
}

/// See [`Claim::id`].
pub(super) type ClaimId = (TenantId, String, String);

impl Claim {
    /// The same for all claims of one owner to one semaphore.
    pub(super) fn id(&self, tenant: TenantId) -> ClaimId {
        (tenant, self.key_prefix.clone(), self.value_prefix.clone())
    }

    /// The advisory lock that the claims of one owner to one semaphore share.
    pub(super) fn lock(&self, tenant: TenantId) -> NameLock {
        NameLock::of("claim", tenant, [&self.key_prefix, &self.value_prefix])
    }

    /// Finds the keys of the owner's permits.
    pub(super) fn search(&self, tenant: TenantId) -> KeySearch<'_> {
        let numbers = (self.limit <= SLOTS_READ_BY_NAME).then_some(self.limit);
        KeySearch { tenant, ns: NAMESPACE, key_prefix: &self.key_prefix, numbers, value_prefix: &self.value_prefix }
    }

    /// Whether the owner's permit with this key satisfies the claim.
    pub(super) fn is_met_by(&self, key: &str) -> bool {
        let slot = key.strip_prefix(&self.key_prefix).and_then(|slot| slot.parse::<u32>().ok());
        slot.is_some_and(|slot| slot < self.limit)
    }
}

impl Permit {
    fn of(slot: u32, row: &KeyRow) -> Permit {
        let value: Value = row.value.as_deref().and_then(|value| serde_json::from_str(value).ok()).unwrap_or_default();
        let since = value.since.and_then(DateTime::from_timestamp_micros).unwrap_or(row.updated_at);
        let (renewed_at, expires_at) = (row.updated_at, row.expires_at);
        Permit {
            slot,
            owner: value.owner.filter(|owner| is_name(owner)),
            token: row.version,
            since,
            renewed_at,
            expires_at,
        }
    }
}

/// A lock of a tenant.
#[derive(Clone, Copy, Debug)]
pub struct Lock<'a, W> {
    /// Whose.
    pub tenant: TenantId,
    /// Its name.
    pub name: &'a str,
    /// Reads permits.
    pub keys: &'a KeyReader,
    /// Changes them.
    pub writer: &'a W,
}

impl<W: Writer + Sync> Lock<'_, W> {
    /// Carries out a request.
    pub async fn carry_out(&self, request: &Request) -> BrokerResult<Outcome> {
        let outcome = self.decide(request).await?;
        let word = match outcome {
            Outcome::Acquired(..) => "acquired",
            Outcome::Held(_) => "held",
            Outcome::Contended(_) => "contended",
            Outcome::Renewed(_) => "renewed",
            Outcome::Released => "released",
            Outcome::Lost(_) => "lost",
            Outcome::Holders(_) => "looked",
        };
        metrics::counter!(crate::metrics::LOCK_REQUESTS, "outcome" => word).increment(1);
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
            Request::Look => Ok(Outcome::Holders(self.holders().await?)),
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
            // The first is the one that everybody tries first.
            let slot = if nth == 0 { free.first() } else { free.choose(&mut rand::rng()) };
            let Some(slot) = slot.copied() else { return Ok(Outcome::Held(holders)) };
            if nth == TRIES {
                // The last round only reads: the last write may have lost to another request of the same owner.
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
            // A renewal whose answer was lost has changed the token: its owner is told by name.
            let is_own = |permit: &&Permit| permit.token == token || owner.is_some() && permit.owner.as_ref() == owner;
            let Some(own) = holder.as_ref().filter(is_own) else { return Ok(Outcome::Lost(holder)) };
            let value = Value { owner: own.owner.clone(), since: Some(own.since.timestamp_micros()) }.text()?;
            let written = self.write(slot, Change::Put { value, life: Some(life), expect: Some(own.token) }).await?;
            if written.obstacle.is_none() {
                return Ok(Outcome::Renewed(granted(slot, own.owner.as_ref(), &written)));
            }
        }
        // Its owner has it still, and must not be told otherwise.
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
            Some(Answer::Row(Some(row))) => Some(Permit::of(slot, row)),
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
        let range = KeyRange {
            ns: NAMESPACE.to_owned(),
            prefix: self.key_prefix(),
            after: String::new(),
            limit: SLOTS_MAX as usize,
            keys_only: false,
            with_expired: false,
        };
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

/// A permit as far as its holder is told of it.
fn granted(slot: u32, owner: Option<&String>, written: &Written) -> Permit {
    let (since, renewed_at) = (DateTime::UNIX_EPOCH, DateTime::UNIX_EPOCH);
    Permit { slot, owner: owner.cloned(), token: written.version, since, renewed_at, expires_at: written.expires_at }
}
