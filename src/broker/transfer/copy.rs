//! The broker's side of copying a tenant to another cell. Both cells hash their records into buckets and compute a
//! digest per bucket. Only the buckets that differ are copied. The command line carries the data between the two
//! brokers (`cli/transfer/sync.rs`).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt, TryStreamExt, stream};
use uuid::Uuid;

use super::apply::{Origin, apply};
use super::export::{Lines, Selection, slot};
use super::format::MESSAGE;
use super::parse::Parser;
use super::payloads::Rekeying;
use super::{Part, STREAMS_MAX, Transfers};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::TenantId;
pub use crate::store::transfer::changes::Changes;
use crate::store::transfer::digests::{BUCKETS, PACKED_BYTES};
pub use crate::store::transfer::digests::{Filter, PartitionNames};
use crate::store::transfer::kinds::{KINDS, Kind};
pub use crate::store::transfer::log::Span;
use crate::store::transfer::writer::Writer;

/// The minimum and maximum number of connections that one request uses to compute checksums of a tenant's data. Within
/// these bounds, the concurrent requests share half of the pool.
const DIGEST_READS_MIN: usize = 2;
const DIGEST_READS_MAX: usize = 3;
const NO_QUOTA: &str = "the tenant has keys, timers or stream queries, for which the target cell requires a quota. Grant one \
     in the source cell, and it will move with the tenant";

/// Identifies a tenant move on the cell that receives the tenant.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The tenant, which must be in the state `importing`.
    pub tenant: TenantId,
    /// The id of the move that is importing the tenant.
    pub move_id: Uuid,
}

/// The result of writing one chunk of a moving tenant's data in the target cell.
#[derive(Debug)]
pub struct Copied {
    /// The number of records other than messages.
    pub records: u64,
    pub messages: u64,
    /// The offset ranges whose messages must still be copied into the partitions that were just written.
    pub spans: Vec<Span>,
}

/// For one record type of a moving tenant, the hash buckets whose records differ between the source and target cells.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// All differing buckets, in ascending order.
    pub buckets: Vec<u32>,
    /// The buckets in which the target may have records that the source lacks, in ascending order.
    pub prune: Vec<u32>,
}

impl Difference {
    /// Compares the base64-encoded bucket checksums of two cells. Returns `None` if either text is invalid.
    pub fn between(source: &str, target: &str) -> Option<Difference> {
        let mut difference = Difference::default();
        if source == target {
            return Some(difference);
        }
        for (bucket, (source, target)) in (0..).zip(unpack(source)?.into_iter().zip(unpack(target)?)) {
            if source != target {
                difference.buckets.push(bucket);
            }
            if target.is_some_and(|(keys, _)| source.is_none_or(|(wanted, _)| wanted != keys)) {
                difference.prune.push(bucket);
            }
        }
        Some(difference)
    }
}

/// For each hash bucket of records, a checksum of their primary keys and a checksum of their contents.
type Unpacked = Vec<Option<([u8; 8], [u8; 8])>>;

fn unpack(digests: &str) -> Option<Unpacked> {
    let mut buckets = vec![None; BUCKETS as usize];
    for packed in STANDARD.decode(digests).ok()?.chunks(PACKED_BYTES) {
        let (bucket, rest) = packed.split_first_chunk()?;
        *buckets.get_mut(u32::from_be_bytes(*bucket) as usize)? = Some((*rest.first_chunk()?, *rest.last_chunk()?));
    }
    Some(buckets)
}

/// Checksums of a tenant's data, which a move compares to find the records that it must copy.
#[derive(Debug)]
pub struct Digests {
    /// The checksums of each record type, in the order in which the types must be copied.
    pub kinds: Vec<DigestsOfKind>,
    /// Identifies the running PostgreSQL instance that computed the checksums. `None` if it restarted or failed over
    /// during the computation.
    pub server: Option<String>,
}

/// The checksums of one record type, one per hash bucket.
#[derive(Debug)]
pub struct DigestsOfKind {
    pub name: &'static str,
    /// The checksums of all buckets, concatenated and encoded in base64.
    pub encoded: String,
}

impl Transfers {
    /// Returns the tenant's changed partitions, plus the partitions that `also` selects. `since` is a token from an
    /// earlier call, and only changes after that call count.
    pub async fn changes(&self, tenant: TenantId, since: Option<&str>, also: Filter<'_>) -> BrokerResult<Changes> {
        let _slot = slot(&self.slots.moves)?;
        Ok(self.store.changes(tenant, since, also).await?)
    }

    /// The number of the tenant's partitions that are not among `named`.
    pub async fn other_partitions(&self, tenant: TenantId, named: &PartitionNames) -> BrokerResult<i64> {
        Ok(self.store.other_partitions(tenant, named).await?)
    }

    /// Computes checksums of the tenant's data for a move. The filter applies only to partitions and cursors.
    pub async fn digests(&self, tenant: TenantId, filter: Filter<'_>) -> BrokerResult<Digests> {
        let _slot = slot(&self.slots.moves)?;
        let server = self.store.server_incarnation().await?;
        let kinds: Vec<&Kind> = KINDS.into_iter().filter(|kind| kind.is_compared()).collect();
        let mut reads = Vec::new();
        for (index, &kind) in kinds.iter().enumerate() {
            let Filter { buckets, partitions } =
                if kind.is_bucketed_by_partition() { filter } else { Filter::default() };
            let selections: Vec<Option<Vec<u32>>> = match kind.digest_parts {
                parts if parts == 1 || buckets.is_some() || partitions.is_some() => vec![buckets.map(<[u32]>::to_vec)],
                parts => (0..parts).map(|first| Some((first..BUCKETS).step_by(parts as usize).collect())).collect(),
            };
            for selection in selections {
                reads.push(async move {
                    let filter = Filter { buckets: selection.as_deref(), partitions };
                    self.store.digests(tenant, kind, filter).await.map(|packed| (index, packed))
                });
            }
        }
        let concurrent =
            (self.store.durable_max() as usize / 2 / STREAMS_MAX).clamp(DIGEST_READS_MIN, DIGEST_READS_MAX);
        let parts: Vec<(usize, Vec<u8>)> = stream::iter(reads).buffer_unordered(concurrent).try_collect().await?;
        let mut digests = Vec::with_capacity(kinds.len());
        for (index, kind) in kinds.into_iter().enumerate() {
            let packed: Vec<&[u8]> =
                parts.iter().filter(|part| part.0 == index).map(|part| part.1.as_slice()).collect();
            let encoded = STANDARD.encode(packed.concat());
            digests.push(DigestsOfKind { name: kind.name, encoded });
        }
        let is_same_server = self.store.server_incarnation().await? == server;
        Ok(Digests { kinds: digests, server: is_same_server.then_some(server) })
    }

    /// Returns a token with which another broker can verify that it has the same encryption key.
    pub fn key_check(&self) -> Option<String> {
        self.encryption.key_check()
    }

    /// Streams the records of type `kind` in the given hash buckets. For the buckets in `prune`, the stream first tells
    /// the target cell to delete the records that the source does not have. For partition and cursor records,
    /// `partitions` limits both the copying and the deletion to the named partitions.
    pub async fn read_buckets(
        &self,
        tenant: TenantId,
        kind: &str,
        buckets: Vec<u32>,
        prune: Vec<u32>,
        partitions: Option<PartitionNames>,
    ) -> BrokerResult<Lines> {
        let kind = Kind::named(kind).filter(|kind| kind.is_compared() || prune.is_empty());
        let kind = kind.ok_or_else(|| BrokerError::Invalid("kind must be a type of record".into()))?;
        let partitions = partitions.filter(|_| kind.is_bucketed_by_partition());
        self.read(tenant, Selection::Buckets { kind, buckets, prune, partitions }).await
    }

    /// Streams the messages and deduplication hashes in these offset ranges, for a tenant move.
    pub async fn read_spans(&self, tenant: TenantId, spans: Vec<Span>) -> BrokerResult<Lines> {
        self.read(tenant, Selection::Spans(spans)).await
    }

    async fn read(&self, tenant: TenantId, selection: Selection) -> BrokerResult<Lines> {
        let slot = slot(&self.slots.moves)?;
        Ok(self.stream(self.store.snapshot(tenant, None).await?, tenant, selection, slot))
    }

    async fn writer(&self, Target { tenant, move_id }: Target) -> BrokerResult<Writer> {
        let writer = self.store.begin_writing(tenant, move_id).await?;
        writer.ok_or_else(|| BrokerError::Invalid(format!("the tenant is not being imported by the move {move_id}")))
    }

    /// Checks the copied partitions for missing messages, and returns the number of damaged partitions. These are
    /// emptied, so that they are copied again. If `filter` has buckets, only each partition's newest segment is
    /// checked.
    ///
    /// Also fails if the tenant could not use its keys here. Every pass ends with this check, including the last one,
    /// during which the tenant cannot change.
    pub async fn check_messages(&self, target: Target, filter: Filter<'_>) -> BrokerResult<u64> {
        let mut writer = self.writer(target).await?;
        if self.needs_quota(target.tenant) && writer.lacks_quota(target.tenant).await? {
            return Err(BrokerError::Invalid(NO_QUOTA.to_owned()));
        }
        let partitions = writer.reset_damaged(filter).await?;
        if partitions > 0 {
            tracing::warn!(
                partitions,
                "partitions of a tenant that is being moved here lack messages, and will be copied again"
            );
        }
        writer.commit().await?;
        Ok(partitions)
    }

    /// Stores one piece of an upload for a tenant move. An upload is split into pieces if it is too large for one
    /// request.
    pub async fn store_copy_part(&self, target: Target, part: Part<'_>) -> BrokerResult<()> {
        self.limits.disk().admit(|| part.bytes.len())?;
        part.store(self.writer(target).await?).await
    }

    /// Writes export lines from the source cell of a tenant move. `key_check` identifies the source's encryption key.
    /// `is_uploaded` means that the lines arrived in several requests, whose stored pieces are then deleted.
    pub async fn write_copy(
        &self,
        target: Target,
        text: &str,
        key_check: Option<&str>,
        is_uploaded: bool,
    ) -> BrokerResult<Copied> {
        self.limits.disk().admit(|| text.len())?;
        let has_key = key_check.is_some_and(|check| self.encryption.has_same_key(check));
        let (encryption, from, to) = (&self.encryption, target.tenant, target.tenant);
        let rekeying = Rekeying { encryption, from, to, queue: None, has_key, is_forbidden: false, encrypting: vec![] };
        let (mut writer, mut parser) = (self.writer(target).await?, Parser::new(text, rekeying, self.zstd_level));
        let applied =
            apply(&mut writer, &mut parser, Origin::Move { has_other_key: key_check.is_some() && !has_key }).await?;
        if is_uploaded {
            writer.delete_parts().await?;
        }
        writer.commit().await?;
        let messages = parser.counts.remove(MESSAGE).unwrap_or(0);
        Ok(Copied { records: parser.counts.values().sum(), messages, spans: applied.spans })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packed(buckets: &[(u32, u64, u64)]) -> String {
        let bytes = |(bucket, keys, content): &(u32, u64, u64)| {
            [&bucket.to_be_bytes()[..], &keys.to_be_bytes(), &content.to_be_bytes()].concat()
        };
        STANDARD.encode(buckets.iter().flat_map(bytes).collect::<Vec<u8>>())
    }

    #[test]
    fn only_buckets_in_which_the_target_has_other_keys_are_pruned() {
        let source = packed(&[(5, 1, 1), (1, 1, 1), (2, 1, 1), (3, 1, 1)]);
        let target = packed(&[(1, 1, 1), (2, 1, 9), (3, 9, 9), (4, 1, 1)]);
        let expected = Difference { buckets: vec![2, 3, 4, 5], prune: vec![3, 4] };
        assert_eq!(Difference::between(&source, &target), Some(expected));
        assert_eq!(Difference::between(&packed(&[(BUCKETS, 1, 1)]), &target), None);
    }
}
