//! Applies the key-value operations of a batch of requests that share one database transaction. The operations are
//! evaluated in memory in request order, and then written together.

use std::collections::{HashMap, VecDeque};

use chrono::{DateTime, Utc};

use super::locks::{Claim, ClaimId};
use super::quotas::Usage;
use super::{Change, FailedWrite, KeyResult, Operation, Write, WriteRejection, Written, decide};
use crate::ids::TenantId;
use crate::store::StoreResult;
use crate::store::kv::{KeyAddress, KeyChange, KeyName, KeyRead, KeyRow};
use crate::store::messages::segments::AppendTx;
use crate::store::names::NameLock;
use crate::store::transaction::Witness;

/// An in-memory copy of the keys that a batch of requests uses. Each accepted request updates the copy.
#[derive(Debug)]
pub struct Keys {
    now: DateTime<Utc>,
    keys: HashMap<TenantId, HashMap<KeyName, Key>>,
    versions: VecDeque<i64>,
    /// The keys of the semaphore permits that each owner in this batch already holds, by owner and semaphore.
    permits: HashMap<ClaimId, Vec<String>>,
}

#[derive(Clone, Debug, Default)]
struct Key {
    address: KeyAddress,
    row: Option<KeyRow>,
    is_changed: bool,
}

/// The results of one request's key operations. Its changes take effect only once [`Keys::accept`] is called.
#[derive(Debug, Default)]
pub struct Decided {
    /// One result per operation.
    pub answers: Vec<KeyResult>,
    /// The change in the tenant's quota usage.
    pub growth: Usage,
    changed: Vec<(KeyName, Option<KeyRow>)>,
    acquired: Vec<(ClaimId, String)>,
}

/// Returns the advisory locks that the operations need.
pub fn locks(tenant: TenantId, operations: &[Operation]) -> impl Iterator<Item = NameLock> {
    let keys = operations.iter().filter_map(move |operation| match operation {
        Operation::Write(write) => Some(write.name.lock(tenant)),
        _ => None,
    });
    keys.chain(operations.iter().filter_map(claim_of).map(move |claim| claim.lock(tenant)))
}

fn claim_of(operation: &Operation) -> Option<&Claim> {
    match operation {
        Operation::Write(Write { change: Change::Acquire { claim, .. }, .. }) => Some(claim),
        _ => None,
    }
}

/// For each operation that acquires a semaphore permit, reads the permits that its owner already holds. An advisory
/// lock per owner and semaphore keeps the result valid until the commit.
async fn read_permits(
    tx: &mut AppendTx,
    operations: &[(TenantId, &[Operation])],
) -> StoreResult<HashMap<ClaimId, Vec<String>>> {
    let mut claims: Vec<(TenantId, &Claim)> = Vec::new();
    for (tenant, all) in operations {
        claims.extend(all.iter().filter_map(claim_of).map(|claim| (*tenant, claim)));
    }
    let mut permits: HashMap<ClaimId, Vec<String>> = HashMap::new();
    if claims.is_empty() {
        return Ok(permits);
    }
    let searches: Vec<_> = claims.iter().map(|(tenant, claim)| claim.search(*tenant)).collect();
    for (nth, key) in tx.search_keys(&searches).await? {
        if let Some((tenant, claim)) = claims.get(nth) {
            permits.entry(claim.id(*tenant)).or_default().push(key);
        }
    }
    Ok(permits)
}

/// Returns the keys that an operation must read. `call` identifies the request, whose `GetMany` operations share one
/// byte limit.
pub(super) fn reads(tenant: TenantId, operation: &Operation, call: i32) -> Vec<KeyRead<'_>> {
    let read = |name| KeyRead { tenant, name, value: true, capped: None, needs_version: false };
    match operation {
        Operation::Get(name) => vec![read(name)],
        Operation::GetMany(names) => names.iter().map(|name| KeyRead { capped: Some(call), ..read(name) }).collect(),
        Operation::GetPrefix(_) => Vec::new(),
        Operation::Write(write) => {
            // An unconditional put does not need the old value.
            let value = !matches!(write.change, Change::Put { expect: None, .. });
            vec![KeyRead { value, needs_version: operation.stores(), ..read(&write.name) }]
        }
    }
}

fn usage_of(row: Option<&KeyRow>) -> Usage {
    row.map_or_else(Usage::default, |row| Usage { kv_rows: 1, kv_bytes: row.bytes as i64, ..Usage::default() })
}

impl Keys {
    /// Reads the keys that the operations need. The caller must already hold their locks.
    pub async fn read(
        tx: &mut AppendTx,
        operations: &[(TenantId, &[Operation])],
        bytes_max: usize,
    ) -> StoreResult<Keys> {
        let calls = operations.iter().zip(0..);
        let reads: Vec<KeyRead<'_>> = calls
            .flat_map(|((tenant, all), call)| all.iter().flat_map(move |operation| reads(*tenant, operation, call)))
            .collect();
        let permits = read_permits(tx, operations).await?;
        let mut all = Keys { now: DateTime::UNIX_EPOCH, keys: HashMap::new(), versions: VecDeque::new(), permits };
        if reads.is_empty() {
            return Ok(all);
        }
        let found = tx.read_keys(&reads, bytes_max).await?;
        (all.now, all.versions) = (found.now, found.versions.into());
        for ((read, row), address) in reads.iter().zip(found.rows).zip(found.addresses) {
            let keys = all.keys.entry(read.tenant).or_default();
            let has_value = |row: &Option<KeyRow>| row.as_ref().is_some_and(|row| row.value.is_some());
            match keys.get_mut(read.name) {
                Some(key) if !has_value(&key.row) && has_value(&row) => key.row = row,
                Some(_) => {}
                None => drop(keys.insert(read.name.clone(), Key { address, row, is_changed: false })),
            }
        }
        Ok(all)
    }

    /// Computes the results of one request's operations without applying them. Each key may appear only once.
    pub fn evaluate(&mut self, tenant: TenantId, operations: &[Operation]) -> Result<Decided, FailedWrite> {
        let mut decided = Decided::default();
        let Keys { now, keys, versions, permits } = self;
        let keys = keys.get(&tenant);
        let row_of = |name: &KeyName| keys.and_then(|keys| keys.get(name)).and_then(|key| key.row.clone());
        let is_met =
            |claim: &Claim| permits.get(&claim.id(tenant)).into_iter().flatten().any(|key| claim.is_satisfied_by(key));
        for (nth, operation) in operations.iter().enumerate() {
            decided.answers.push(match operation {
                Operation::Get(name) => KeyResult::Row(row_of(name)),
                Operation::GetMany(names) => KeyResult::Rows(names.iter().map(row_of).collect()),
                // Prefix reads are filled in later by `KeyReader::fill_pages`.
                Operation::GetPrefix(_) => KeyResult::Rows(Vec::new()),
                Operation::Write(write) => {
                    let before = row_of(&write.name);
                    let version = if operation.stores() { versions.pop_front().unwrap_or_default() } else { 0 };
                    let claim = claim_of(operation);
                    let (written, change) = if claim.is_some_and(is_met) {
                        (Written { obstacle: Some(WriteRejection::Exists), ..Written::default() }, None)
                    } else {
                        decide(&write.change, before.as_ref(), *now, version)
                    };
                    if let Written { obstacle: Some(obstacle), .. } = written
                        && write.required
                    {
                        return Err(FailedWrite { nth, obstacle, written });
                    }
                    if let Some(row) = change {
                        decided.growth = decided.growth + usage_of(row.as_ref()) - usage_of(before.as_ref());
                        decided.changed.push((write.name.clone(), row));
                        decided.acquired.extend(claim.map(|claim| (claim.id(tenant), write.name.key.clone())));
                    }
                    KeyResult::Written(written)
                }
            });
        }
        Ok(decided)
    }

    /// Applies a successful request's changes in memory, so that later requests in the batch see them.
    pub fn accept(&mut self, tenant: TenantId, decided: Decided) -> Vec<KeyResult> {
        let keys = self.keys.entry(tenant).or_default();
        for (name, row) in decided.changed {
            let key = keys.entry(name).or_default();
            (key.row, key.is_changed) = (row, true);
        }
        for (claim, key) in decided.acquired {
            self.permits.entry(claim).or_default().push(key);
        }
        decided.answers
    }

    /// Returns one written key and its new version. If the reply to `COMMIT` is lost, reading that key shows whether
    /// the transaction committed.
    pub fn witness(&self) -> Option<Witness<'_>> {
        self.changes().find_map(|(tenant, name, _, row)| Some(Witness::Key(tenant, name, row?.version)))
    }

    fn changes(&self) -> impl Iterator<Item = KeyChange<'_>> {
        let keys = self.keys.iter().flat_map(|(tenant, keys)| keys.iter().map(move |(name, key)| (tenant, name, key)));
        keys.filter(|(.., key)| key.is_changed)
            .map(|(tenant, name, key)| (*tenant, name, key.address, key.row.as_ref()))
    }

    /// Writes the changed keys, and returns whether there were any.
    pub async fn write(&self, tx: &mut AppendTx) -> StoreResult<bool> {
        let changes: Vec<KeyChange<'_>> = self.changes().collect();
        if changes.is_empty() {
            return Ok(false);
        }
        tx.write_keys(&changes).await.map(|()| true)
    }
}
