//! Typed ids for tenants, queues, partitions, groups, offsets and leases.
//!
//! Database keys are small integers, but the HTTP API shows partitions and queues as UUIDs. [`IdSpace`] converts
//! between the two without a lookup table, and recognizes the ids of other databases as foreign.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use chrono::{DateTime, TimeDelta, Utc};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The consumer group used when a pop or ack names no group. It is an ordinary group with its own cursors.
pub const QUEUE_MODE_GROUP: &str = "__QUEUE_MODE__";
/// The consumer group under which failed timers are dead-lettered. These dead letters cannot be replayed.
pub const TIMER_GROUP: &str = "__timer__";
/// The partition used when a pushed message names no partition.
pub const DEFAULT_PARTITION: &str = "Default";
/// The maximum length of a queue name, partition name, group name or transaction id.
pub const NAME_BYTES_MAX: usize = 1024;
/// The most bytes that one byte can take when it is escaped in JSON, as in `\u0001`.
pub const ESCAPED_MAX: usize = 6;

/// Generates `count` increasing UUIDv7 message ids. It creates one UUID and increments it, so the clock is read only
/// once.
pub fn message_ids(count: usize) -> Vec<Uuid> {
    // Clear bit 31, so that incrementing never carries out of the low 32 bits.
    let first = Uuid::now_v7().as_u128() & !(1 << 31);
    (first..).take(count).map(Uuid::from_u128).collect()
}

/// The length of `text` after JSON string escaping, without the quotes.
pub fn escaped_len(text: impl AsRef<[u8]>) -> usize {
    let escaped = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        ..0x20 => ESCAPED_MAX,
        _ => 1,
    };
    text.as_ref().iter().map(escaped).sum()
}

macro_rules! integer_id {
    ($(#[$doc:meta])* $name:ident($repr:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $repr);

        impl From<$repr> for $name {
            fn from(key: $repr) -> $name {
                $name(key)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

/// The id of a tenant, which owns queues, keys and timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TenantId(pub Uuid);

impl TenantId {
    /// The tenant of requests that specify none. It must match the SQL function `queen.default_tenant()`.
    pub const DEFAULT: TenantId = TenantId(Uuid::from_u128(1));
}

impl From<Uuid> for TenantId {
    fn from(id: Uuid) -> TenantId {
        TenantId(id)
    }
}

impl Default for TenantId {
    fn default() -> TenantId {
        TenantId::DEFAULT
    }
}

/// A queue's name together with its tenant. Names are unique only within a tenant. `QueueName<&str>` borrows the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueName<T = String> {
    pub tenant: TenantId,
    pub name: T,
}

impl QueueName<&str> {
    pub fn to_owned(self) -> QueueName {
        QueueName { tenant: self.tenant, name: self.name.to_owned() }
    }
}

impl QueueName {
    pub fn borrow(&self) -> QueueName<&str> {
        QueueName { tenant: self.tenant, name: &self.name }
    }
}

integer_id!(
    /// The primary key of a queue.
    QueueId(i32)
);
integer_id!(
    /// The primary key of a partition. Partitions must always be locked in ascending order of this id.
    PartitionId(i64)
);
integer_id!(
    /// The primary key of a consumer group on one queue. A group that reads two queues has two ids.
    GroupId(i32)
);
integer_id!(
    /// The position of a message in its partition. Offsets start at 0 and have no gaps.
    Offset(i64)
);

impl Offset {
    /// The cursor position of a group that has completed no message, and the last offset of an empty partition.
    pub const NONE: Offset = Offset(-1);

    pub fn next(self) -> Offset {
        Offset(self.0 + 1)
    }
}

/// The id of a lease (`worker_id` in the database schema). All partitions leased by one pop share it.
///
/// It is a UUIDv7. For a lease on one partition, its random bits encode the partition id, so the lease can be found by
/// primary key. A lease on several partitions has a flag bit set, and its partitions are listed in `queen.leases`. The
/// id is not a secret: any client that may ack can also ack without a lease id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub Uuid);

/// What a lease id reveals about the partitions that the lease covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseScope {
    /// A single partition, which is encoded in the lease id.
    One(PartitionId),
    /// Several partitions, listed in `queen.leases`.
    Many,
}

impl LeaseId {
    /// Parses a lease id in the exact lowercase, hyphenated form that pops return. Any other spelling counts as a
    /// different id, and gives `None`.
    pub fn parse(text: &str) -> Option<LeaseId> {
        parse_canonical(text).map(LeaseId)
    }
}

/// A four-byte fingerprint of a lease id, which distinguishes consecutive leases on one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseMark(pub u32);

impl LeaseId {
    /// Returns a four-byte fingerprint of this lease id: the low bits of its timestamp, and its counter.
    pub fn mark(self) -> LeaseMark {
        LeaseMark(self.0.as_u64_pair().0 as u32)
    }

    /// Whether the lease is on messages of unordered queues. One lease never covers both kinds of queue.
    pub fn is_unordered(self) -> bool {
        let (high, low) = self.0.as_u64_pair();
        high & LEASE_MANY != 0 && low & LEASE_KIND_MASK == 0
    }

    /// Whether the lease has a row in `queen.leases`, which lists its partitions.
    pub fn is_listed(self) -> bool {
        self.0.as_u64_pair().0 & LEASE_MANY != 0 && !self.is_unordered() && !self.is_auto_ack()
    }

    /// Whether the broker chose the size of the batch, so that an ack of a part renews the lease.
    pub fn is_paced(self) -> bool {
        self.0.as_u64_pair().0 & LEASE_PACED != 0
    }

    pub fn paced_if(self, is_paced: bool) -> LeaseId {
        let (high, low) = self.0.as_u64_pair();
        if is_paced { LeaseId(Uuid::from_u64_pair(high | LEASE_PACED, low)) } else { self }
    }

    /// Whether the pop had `details=true`, so that its consumer knows the offsets of the messages.
    pub fn is_detailed(self) -> bool {
        self.0.as_u64_pair().0 & LEASE_DETAILED != 0
    }

    pub fn detailed_if(self, is_detailed: bool) -> LeaseId {
        let (high, low) = self.0.as_u64_pair();
        if is_detailed { LeaseId(Uuid::from_u64_pair(high | LEASE_DETAILED, low)) } else { self }
    }

    /// Whether an `autoAck` pop holds the lease. No consumer has received the messages while such a lease exists.
    pub fn is_auto_ack(self) -> bool {
        self.0.as_u128() & LEASE_AUTO_ACK != 0
    }

    pub fn auto_ack_if(self, is_auto_ack: bool) -> LeaseId {
        if is_auto_ack { LeaseId(Uuid::from_u128(self.0.as_u128() | LEASE_AUTO_ACK)) } else { self }
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.as_hyphenated().fmt(f)
    }
}

fn parse_canonical(text: &str) -> Option<Uuid> {
    let id = Uuid::try_parse(text).ok()?;
    let mut canonical = Uuid::encode_buffer();
    (id.as_hyphenated().encode_lower(&mut canonical) == text).then_some(id)
}

/// The xxh3-128 hash of a message's `transactionId`, stored as 16 big-endian bytes. SQL only ever sees the hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionHash(pub u128);

impl TransactionHash {
    pub const BYTES: usize = 16;

    pub fn of(transaction_id: &str) -> TransactionHash {
        TransactionHash(xxhash_rust::xxh3::xxh3_128(transaction_id.as_bytes()))
    }

    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// Splits a column of concatenated hashes. Returns `None` if its length is not a multiple of 16.
    pub fn unpack(packed: &[u8]) -> Option<impl ExactSizeIterator<Item = TransactionHash> + '_> {
        let (chunks, rest) = packed.as_chunks::<16>();
        rest.is_empty().then(|| chunks.iter().map(|c| TransactionHash(u128::from_be_bytes(*c))))
    }
}

/// Returns the creation time embedded in a UUID, in milliseconds since the Unix epoch. Only time-based UUIDs, such as
/// version 7, have one.
pub fn uuid_time_ms(id: Uuid) -> Option<i64> {
    let (seconds, nanoseconds) = id.get_timestamp()?.to_unix();
    i64::try_from(seconds).ok()?.checked_mul(1000)?.checked_add(i64::from(nanoseconds / 1_000_000))
}

/// The earliest and latest creation times embedded in a set of UUIDv7 transaction ids.
///
/// A message is usually stored soon after its id is created. Deduplication uses this to search only the messages stored
/// around those times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdTimestamps {
    #[default]
    Empty,
    /// The earliest and the latest timestamp in the set.
    Between(DateTime<Utc>, DateTime<Utc>),
    /// At least one id has no timestamp, so the range is unbounded.
    Unbounded,
}

impl IdTimestamps {
    /// The allowed difference between the timestamp in a UUIDv7 transaction id and its message's commit time, for clock
    /// skew. Deduplication searches this far around an id's timestamp. An id that differs by more would not be found
    /// that way, so it is kept in memory.
    pub const SLACK: TimeDelta = TimeDelta::seconds(10);

    /// Adds an id's timestamp to the range. Pass `None` for an id that has none.
    pub fn and(self, created: Option<DateTime<Utc>>) -> IdTimestamps {
        match (self, created) {
            (IdTimestamps::Empty, Some(at)) => IdTimestamps::Between(at, at),
            (IdTimestamps::Between(first, last), Some(at)) => IdTimestamps::Between(first.min(at), last.max(at)),
            _ => IdTimestamps::Unbounded,
        }
    }

    /// Returns the range of commit times that are within [`Self::SLACK`] of every timestamp in this set.
    pub fn span(self) -> Option<(DateTime<Utc>, DateTime<Utc>)> {
        match self {
            IdTimestamps::Between(first, last) => {
                Some((last.checked_sub_signed(IdTimestamps::SLACK)?, first.checked_add_signed(IdTimestamps::SLACK)?))
            }
            IdTimestamps::Empty | IdTimestamps::Unbounded => None,
        }
    }

    /// Returns the time intervals to search for duplicates of ids created at these times: [`Self::SLACK`] around each
    /// time. Only overlapping intervals are merged, because a gap between them may hold any number of messages.
    pub fn spans(mut created: Vec<DateTime<Utc>>) -> Vec<(DateTime<Utc>, DateTime<Utc>)> {
        created.sort_unstable();
        let around = |near: &[DateTime<Utc>]| {
            let (first, last) = (near.first()?, near.last()?);
            Some((first.checked_sub_signed(IdTimestamps::SLACK)?, last.checked_add_signed(IdTimestamps::SLACK)?))
        };
        created.chunk_by(|one, next| *next - *one <= IdTimestamps::SLACK * 2).filter_map(around).collect()
    }

    /// Whether every timestamp in the set is within [`Self::SLACK`] of the commit time `stored`.
    pub fn is_close_to(self, stored: DateTime<Utc>) -> bool {
        self.span().is_some_and(|(from, until)| (from..=until).contains(&stored))
    }
}

/// Converts between the database's integer keys for partitions and queues, and the UUIDs that the HTTP API shows.
///
/// Each UUID (version 8) holds a 48-bit tag of the database, 12 bits that say "partition" or "queue", and the scrambled
/// 62-bit key. The tag and the scrambling secret are random per database, and stored in `queen.meta`. So a UUID from
/// another database never matches a row here, and UUIDs do not reveal the order of creation. The scrambling is not
/// cryptographically secure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdSpace {
    tag: u64,
    secret: u64,
}

const KIND_PARTITION: u16 = 0x1a7;
const KIND_QUEUE: u16 = 0x0ce;
const KEY_MASK: u64 = (1 << 62) - 1;
const HALF_MASK: u64 = (1 << 31) - 1;
const LEASE_MANY: u64 = 1 << 11;
/// The bit of a lease id that marks a batch whose size the broker chose.
const LEASE_PACED: u64 = 1 << 10;
/// The bit of a lease id that marks a pop with `details=true`.
const LEASE_DETAILED: u64 = 1 << 9;
/// These bits are all zero in the id of a lease on unordered queues. `queen.is_unordered_lease` checks the same.
const LEASE_KIND_MASK: u64 = 0xffff_ffff;
/// The second variant bit, which is zero in every lease id that a client sees. `queen.is_auto_ack_lease` checks it too.
const LEASE_AUTO_ACK: u128 = 1 << 62;
static LEASES_MINTED: AtomicU64 = AtomicU64::new(0);

impl IdSpace {
    /// Creates the mapping from a database's tag and secret. Only the low 48 bits of the tag are used.
    pub fn new(tag: i64, secret: i64) -> IdSpace {
        IdSpace { tag: (tag as u64) & 0xffff_ffff_ffff, secret: secret as u64 }
    }

    /// Returns the UUID under which the HTTP API shows a partition.
    pub fn partition(&self, id: PartitionId) -> Uuid {
        self.encode(KIND_PARTITION, id.0 as u64)
    }

    /// Returns the UUID under which the HTTP API shows a queue.
    pub fn queue(&self, id: QueueId) -> Uuid {
        self.encode(KIND_QUEUE, id.0 as u64)
    }

    /// Converts a UUID back to a partition id. Returns `None` if it is not a partition UUID of this database.
    pub fn partition_of(&self, wire: Uuid) -> Option<PartitionId> {
        self.decode(KIND_PARTITION, wire).map(|key| PartitionId(key as i64))
    }

    /// Generates an id for a lease on this one partition. The partition's id is encoded in it.
    pub fn lease_on(&self, partition: PartitionId) -> LeaseId {
        self.mint_lease(0, self.scramble(partition.0 as u64))
    }

    /// Generates an id for a lease that may cover several partitions.
    pub fn lease_on_many(&self) -> LeaseId {
        self.mint_lease(LEASE_MANY, Uuid::new_v4().as_u64_pair().1 & KEY_MASK | 1)
    }

    /// Generates an id for a lease on messages of unordered queues.
    pub fn unordered_lease(&self) -> LeaseId {
        self.mint_lease(LEASE_MANY, Uuid::new_v4().as_u64_pair().1 & KEY_MASK & !LEASE_KIND_MASK)
    }

    /// Decodes a lease id into the one partition that it covers, or [`LeaseScope::Many`].
    pub fn scope_of(&self, lease: LeaseId) -> LeaseScope {
        let (high, low) = lease.0.as_u64_pair();
        if high & LEASE_MANY == 0 {
            LeaseScope::One(PartitionId(self.unscramble(low & KEY_MASK) as i64))
        } else {
            LeaseScope::Many
        }
    }

    /// Builds a lease id from the current time in milliseconds and a 9-bit counter. Together they keep the ids of
    /// leases on one partition distinct.
    fn mint_lease(&self, flag: u64, low: u64) -> LeaseId {
        let (now, _) = Uuid::now_v7().as_u64_pair();
        let count = LEASES_MINTED.fetch_add(1, Ordering::Relaxed) & (LEASE_DETAILED - 1);
        let high = (now & !0x0fff) | flag | count;
        LeaseId(Uuid::from_u64_pair(high, (0b10 << 62) | low))
    }

    fn encode(&self, kind: u16, key: u64) -> Uuid {
        let high = (self.tag << 16) | 0x8000 | u64::from(kind);
        Uuid::from_u64_pair(high, (0b10 << 62) | self.scramble(key))
    }

    fn decode(&self, kind: u16, wire: Uuid) -> Option<u64> {
        let (_, low) = wire.as_u64_pair();
        let key = self.unscramble(low & KEY_MASK);
        (self.encode(kind, key) == wire).then_some(key)
    }

    /// Permutes a 62-bit key reversibly, with four Feistel rounds over its two 31-bit halves.
    fn scramble(&self, key: u64) -> u64 {
        let (mut left, mut right) = ((key >> 31) & HALF_MASK, key & HALF_MASK);
        for round in 0..4 {
            (left, right) = (right, left ^ self.round(round, right));
        }
        (left << 31) | right
    }

    fn unscramble(&self, key: u64) -> u64 {
        let (mut left, mut right) = ((key >> 31) & HALF_MASK, key & HALF_MASK);
        for round in (0..4).rev() {
            (left, right) = (right ^ self.round(round, left), left);
        }
        (left << 31) | right
    }

    fn round(&self, round: u64, half: u64) -> u64 {
        let mut mixed = half ^ self.secret.rotate_left(round as u32 * 16 + 1) ^ (round << 40);
        mixed = (mixed ^ (mixed >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (mixed >> 32) & HALF_MASK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_ids_increase_within_and_between_requests() {
        let ids: Vec<Uuid> = [1, 100_000, 0, 3].repeat(5).into_iter().flat_map(message_ids).collect();
        assert_eq!(ids.len(), 5 * 100_004);
        assert!(ids.is_sorted_by(|before, after| before < after));
        assert!(ids.iter().all(|id| uuid_time_ms(*id).is_some() && id.get_variant() == uuid::Variant::RFC4122));
    }

    #[test]
    fn wire_ids_round_trip_and_foreign_ones_are_refused() {
        let here = IdSpace::new(0x1234_5678_9abc_def0, 99);
        let there = IdSpace::new(7, 99);
        for key in [0, 1, 77, i64::from(i32::MAX), (1 << 61) + 5] {
            let wire = here.partition(PartitionId(key));
            assert_eq!(here.partition_of(wire), Some(PartitionId(key)));
            assert_eq!(there.partition_of(wire), None);
            assert_eq!(wire.get_version_num(), 8);
        }
        assert_eq!(here.partition_of(here.queue(QueueId(3))), None);
        assert_eq!(here.partition_of(Uuid::now_v7()), None);
    }

    #[test]
    fn a_lease_id_leads_back_to_its_partition() {
        let here = IdSpace::new(1, -5);
        let lease = here.lease_on(PartitionId(123_456));
        assert_eq!(lease.0.get_version_num(), 7);
        assert_eq!(here.scope_of(lease), LeaseScope::One(PartitionId(123_456)));
        let next = here.lease_on(PartitionId(123_456));
        assert!(lease != next && lease.mark() != next.mark());
        assert_eq!(here.scope_of(here.lease_on_many()), LeaseScope::Many);
    }

    #[test]
    fn a_lease_id_is_only_its_canonical_text() {
        let id = IdSpace::new(1, 2).lease_on(PartitionId(3));
        assert_eq!(LeaseId::parse(&id.to_string()), Some(id));
        assert_eq!(LeaseId::parse(&id.to_string().to_uppercase()), None);
        assert_eq!(LeaseId::parse(&format!("{{{id}}}")), None);
        assert_eq!(LeaseId::parse("not-a-lease"), None);
    }

    #[test]
    fn ids_are_looked_for_about_when_each_was_made() {
        let at = |second: i64| DateTime::UNIX_EPOCH + TimeDelta::seconds(second);
        let spans = IdTimestamps::spans([3600, 15, 0, 35, 3600, 56].map(at).into());
        assert_eq!(spans, [(-10, 45), (46, 66), (3590, 3610)].map(|(from, until)| (at(from), at(until))));
    }

    #[test]
    fn hashes_unpack_in_order_and_refuse_a_torn_column() {
        let ids = ["a", "b", "c"].map(TransactionHash::of);
        let packed: Vec<u8> = ids.iter().flat_map(|h| h.to_bytes()).collect();
        let back: Vec<_> = TransactionHash::unpack(&packed).into_iter().flatten().collect();
        assert_eq!(back, ids);
        assert!(TransactionHash::unpack(&packed[1..]).is_none());
    }
}
