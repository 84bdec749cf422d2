//! Caches each partition's last offset after a push worker has written to it. The worker's next write can then be one
//! statement, which succeeds only if that offset is unchanged (`guarded.rs`).
//!
//! That statement is wasted if another writer has appended in between. A worker that notices another writer therefore
//! reads the partition before each write. If it loses the race even then, it locks the partition instead. Each of these
//! precautions ends after eight writes that gave no new reason for it.

use chrono::{DateTime, Utc};
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use uuid::Uuid;

use crate::ids::{Offset, PartitionId, QueueId};
use crate::store::messages::partitions::{LockedPartition, PartitionKey};
use crate::store::messages::segments::NewSegment;

/// The maximum number of cached partitions per worker, at about 100 bytes each. Beyond it, a random one is evicted.
const TAILS_MAX: usize = 32_768;
/// Up to this [`Tail::doubt`], a write reads the partition first. Above it, the write locks the partition.
const DOUBT_READING: u8 = 8;
const DOUBT_MAX: u8 = 2 * DOUBT_READING;

/// The last known state of each partition, keyed by queue id and the hash of the partition name.
#[derive(Debug, Default)]
pub struct Tails(IndexMap<(QueueId, [u8; 16]), Tail, RandomState>);

#[derive(Debug)]
struct Tail {
    id: PartitionId,
    last_offset: Offset,
    last_write_at: DateTime<Utc>,
    last_id: Uuid,
    window_seconds: i32,
    encrypts: bool,
    /// How many more writes must read or lock the partition's row before this cached copy is trusted again.
    doubt: u8,
}

fn short(key: &PartitionKey) -> (QueueId, [u8; 16]) {
    (key.queue, xxhash_rust::xxh3::xxh3_128(key.name.as_bytes()).to_le_bytes())
}

impl Tails {
    /// Returns the cached copy of the partition's row. Returns `None` if there is none, or if another writer has
    /// probably changed the row.
    pub(super) fn expected(&self, key: &PartitionKey, asked_at: DateTime<Utc>) -> Option<LockedPartition> {
        let tail = self.0.get(&short(key)).filter(|tail| tail.doubt == 0)?;
        Some(LockedPartition {
            id: tail.id,
            key: key.clone(),
            last_offset: tail.last_offset,
            is_listed: true,
            is_new: false,
            window_seconds: tail.window_seconds,
            encrypts: tail.encrypts,
            last_write_at: tail.last_write_at,
            last_id: Some(tail.last_id),
            read_at: asked_at,
        })
    }

    /// Returns the id that the partition had at this worker's last write.
    pub(super) fn id(&self, key: &PartitionKey) -> Option<PartitionId> {
        self.0.get(&short(key)).map(|tail| tail.id)
    }

    /// Whether other writers change the partition so often that even a fresh read would probably be outdated.
    pub(super) fn is_contended(&self, key: &PartitionKey) -> bool {
        self.0.get(&short(key)).is_some_and(|tail| tail.doubt > DOUBT_READING)
    }

    /// Whether partitions that this worker has written to may have been evicted.
    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= TAILS_MAX
    }

    /// Updates the cache after a commit. `before` is the partition's previous row, and `last` the last segment written.
    pub(super) fn wrote(&mut self, before: &LockedPartition, last: &NewSegment, at: DateTime<Utc>) {
        let key = short(&before.key);
        let doubt = match self.0.get(&key) {
            Some(tail) if tail.id == before.id && tail.last_offset != before.last_offset => {
                tail.doubt.saturating_sub(1).max(DOUBT_READING)
            }
            Some(tail) => tail.doubt.saturating_sub(1),
            None => {
                if self.is_full() {
                    self.0.swap_remove_index(rand::random_range(0..TAILS_MAX));
                }
                0
            }
        };
        let tail = Tail {
            id: before.id,
            last_offset: Offset(last.base_offset.0 + last.hashes.len() as i64 - 1),
            last_write_at: at,
            last_id: last.last_id,
            window_seconds: before.window_seconds,
            encrypts: before.encrypts,
            doubt,
        };
        self.0.insert(key, tail);
    }

    /// Records a failed guard. The next write reads the partition, or locks it if the failed write had just read it.
    pub(super) fn distrust(&mut self, key: &PartitionKey) {
        if let Some(tail) = self.0.get_mut(&short(key)) {
            tail.doubt = if tail.doubt == 0 { 1 } else { DOUBT_MAX };
        }
    }
}
