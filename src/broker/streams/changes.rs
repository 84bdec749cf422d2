//! Applies the changes to stream state for a batch of requests that share one database transaction.
//!
//! A shard is the state of one stream query for one partition. The transaction takes an advisory lock on each shard
//! that it changes. It checks the requests in arrival order against the size limits, and then writes their changes in
//! one statement.
//!
//! The table `queen.stream_shards` holds each shard's size. Retention reads it too, so that it does not delete an empty
//! partition that still has state.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::cycle::{Cycle, CycleAck, CycleRefusal, StateValue};
use crate::broker::messages::encryption::Encryption;
use crate::config::StreamsConfig;
use crate::ids::{IdSpace, QueueName, TenantId};
use crate::store::StoreResult;
use crate::store::messages::segments::AppendTx;
use crate::store::names::NameLock;
use crate::store::streams::cycles::{ShardName, ShardRow, ShardWrite, StoredValue};

/// By how many bytes a value may grow while its tenant is at the storage limit, if the request also completes messages.
/// Otherwise a total that gains a digit would stop the query from working off the backlog that fills the storage.
const VALUE_GROWTH_WHEN_FULL: u64 = 32;

/// The advisory lock on a stream query's state for one partition, or `None` if the request changes no state.
pub fn lock(tenant: TenantId, cycle: &Cycle) -> Option<NameLock> {
    (!cycle.changes.is_empty()).then(|| shard_of(tenant, cycle).lock())
}

fn shard_of(tenant: TenantId, cycle: &Cycle) -> ShardName {
    ShardName { tenant, query: cycle.query, partition: cycle.partition }
}

/// The stream state that a batch of requests uses, per stream query and partition.
#[derive(Debug)]
pub struct Shards<'a> {
    limits: StreamsConfig,
    encryption: &'a Encryption,
    shards: BTreeMap<ShardName, Shard<'a>>,
    /// Maps a stream query to the consumer group of its latest ack, if that group differs from the stored one.
    groups: BTreeMap<Uuid, &'a str>,
}

/// The state of one stream query for one partition, including the changes accepted so far in this batch.
#[derive(Debug)]
struct Shard<'a> {
    row: ShardRow,
    /// The size in bytes of each state entry that this batch refers to, or 0 if the entry does not exist.
    sizes: BTreeMap<&'a str, i32>,
    changes: BTreeMap<&'a str, Option<StoredValue<'a>>>,
}

/// A stream worker's validated state changes. They take effect only once [`Shards::accept`] is called.
#[derive(Debug)]
pub struct Decided<'a> {
    shard: ShardName,
    keys: i64,
    bytes: i64,
    /// By how many bytes the state grows, or 0 if it shrinks.
    pub added_bytes: u64,
    changes: Vec<(&'a str, Option<StoredValue<'a>>)>,
}

impl<'a> Shards<'a> {
    /// Reads the current sizes of the stream state that these requests change, to check them against the size limits.
    pub async fn read(
        tx: &mut AppendTx,
        cycles: &[(TenantId, &'a Cycle)],
        limits: StreamsConfig,
        encryption: &'a Encryption,
    ) -> StoreResult<Shards<'a>> {
        let mut named: BTreeMap<ShardName, BTreeSet<&str>> = BTreeMap::new();
        for &(tenant, cycle) in cycles {
            named.entry(shard_of(tenant, cycle)).or_default().extend(cycle.changes.keys().map(String::as_str));
        }
        let named: Vec<(ShardName, Vec<&str>)> =
            named.into_iter().map(|(shard, keys)| (shard, keys.into_iter().collect())).collect();
        let rows = if named.is_empty() { Vec::new() } else { tx.read_shards(&named).await? };
        let mut shards = BTreeMap::new();
        for ((name, keys), row) in named.into_iter().zip(rows) {
            let sizes = keys.into_iter().zip(row.sizes.iter().copied()).collect();
            shards.insert(name, Shard { row, sizes, changes: BTreeMap::new() });
        }
        Ok(Shards { limits, encryption, shards, groups: BTreeMap::new() })
    }

    /// Whether the stream worker's input partition exists and belongs to the tenant.
    pub fn has_partition(&self, tenant: TenantId, cycle: &Cycle) -> bool {
        self.shards.get(&shard_of(tenant, cycle)).is_some_and(|shard| shard.row.queue.is_some())
    }

    /// Validates a stream worker's state changes without applying them. `emits` says whether it also pushes messages.
    pub fn evaluate(&self, tenant: TenantId, cycle: &'a Cycle, emits: bool) -> Result<Decided<'a>, CycleRefusal> {
        let name = shard_of(tenant, cycle);
        let shard = self.shards.get(&name).ok_or(CycleRefusal::PartitionNotFound)?;
        let queue = shard.row.queue.as_deref().ok_or(CycleRefusal::PartitionNotFound)?;
        shard.row.state().ok_or(CycleRefusal::QueryNotFound)?;
        let size_of = |key: &str| shard.sizes.get(key).copied().unwrap_or(0);
        // Some stream clients hold no lease when they push the result of a finished time window and delete the window's
        // state key. If the key is already gone, that result was pushed before, so the request is refused.
        let closes_windows = emits && cycle.ack.is_none() && cycle.changes.values().all(Option::is_none);
        if closes_windows && cycle.changes.keys().any(|key| size_of(key) == 0) {
            return Err(CycleRefusal::WindowClosed);
        }
        let encrypted_for = shard.row.encrypts.then_some(QueueName { tenant, name: queue });
        let mut decided =
            Decided { shard: name, keys: shard.row.keys, bytes: shard.row.bytes, added_bytes: 0, changes: Vec::new() };
        for (key, value) in &cycle.changes {
            let value = value.as_ref().map(|value| self.stored(key, value, encrypted_for)).transpose()?;
            let (before, after) = (size_of(key), value.as_ref().map_or(0, |value| value.bytes));
            decided.keys += i64::from(after > 0) - i64::from(before > 0);
            decided.bytes += i64::from(after) - i64::from(before);
            decided.changes.push((key, value));
        }
        // State that already exceeds the size limit, because the limit was lowered, may still change if it does not
        // grow.
        let most = self.limits.partition_bytes_max;
        if decided.bytes > shard.row.bytes.max(most as i64) {
            return Err(CycleRefusal::StateTooLarge { bytes: decided.bytes, most });
        }
        decided.added_bytes = u64::try_from(decided.bytes - shard.row.bytes).unwrap_or(0);
        if cycle.is_tenant_full {
            let completes = matches!(cycle.ack, Some(CycleAck::Batch | CycleAck::Prefix(1..)));
            let values =
                if completes && decided.keys <= shard.row.keys { cycle.changes.values().flatten().count() } else { 0 };
            if decided.added_bytes > VALUE_GROWTH_WHEN_FULL * values as u64 {
                return Err(CycleRefusal::TenantFull);
            }
        }
        Ok(decided)
    }

    fn stored(
        &self,
        key: &str,
        value: &'a StateValue,
        encrypted_for: Option<QueueName<&str>>,
    ) -> Result<StoredValue<'a>, CycleRefusal> {
        let (bytes, most) = (value.text.len(), self.limits.value_bytes_max);
        if bytes > most {
            return Err(CycleRefusal::ValueTooLarge { bytes, most });
        }
        let sealed =
            encrypted_for.map_or(Ok(None), |queue| self.encryption.seal_if(true, queue, value.text.as_bytes()));
        let sealed = sealed.map_err(|why| CycleRefusal::Failed(why.into()))?;
        Ok(StoredValue {
            is_encrypted: sealed.is_some(),
            text: sealed.map_or(Cow::Borrowed(&*value.text), |json| String::from_utf8_lossy_owned(json).into()),
            bytes: i32::try_from(value.bytes(key)).unwrap_or(i32::MAX),
            window_end: value.window_end,
        })
    }

    /// Applies validated state changes in memory, and returns the name of the stream query's input queue. `group` is
    /// the consumer group of the request's ack, if it has one.
    pub fn accept(&mut self, decided: Decided<'a>, group: Option<&'a str>) -> String {
        let Some(shard) = self.shards.get_mut(&decided.shard) else { return String::new() };
        (shard.row.keys, shard.row.bytes) = (decided.keys, decided.bytes);
        for (key, value) in decided.changes {
            shard.sizes.insert(key, value.as_ref().map_or(0, |value| value.bytes));
            shard.changes.insert(key, value);
        }
        if let Some(group) = group.filter(|group| shard.row.consumer_group.as_deref() != Some(*group)) {
            self.groups.insert(decided.shard.query, group);
        }
        shard.row.queue.clone().unwrap_or_default()
    }

    /// Writes the accepted changes. Returns whether there were any.
    pub async fn write(&self, tx: &mut AppendTx, ids: IdSpace) -> StoreResult<bool> {
        let mut writes = Vec::new();
        for (name, Shard { row, changes, .. }) in &self.shards {
            let Some(state) = row.state().filter(|_| !changes.is_empty()) else { continue };
            writes.push(ShardWrite {
                state,
                partition: name.partition,
                wire_id: ids.partition(name.partition),
                generation: row.generation,
                keys: row.keys,
                bytes: row.bytes,
                updated_at: row.updated_at,
                stored: changes.iter().filter_map(|(key, value)| Some((*key, value.as_ref()?))).collect(),
                deleted: changes.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| *key).collect(),
            });
        }
        if !writes.is_empty() {
            tx.write_shards(&writes).await?;
        }
        for (query, group) in &self.groups {
            tx.record_query_group(*query, group).await?;
        }
        Ok(!writes.is_empty())
    }
}
