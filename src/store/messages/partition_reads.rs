//! Reads partitions without locking them, so that a guarded append (`append_statements.rs`) knows which state to expect.

use std::time::Duration;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{Offset, PartitionId, TransactionHash};
use crate::store::Store;
use crate::store::database::pool::Purpose;
use crate::store::error::{StoreResult, Timed, corrupt};
use crate::store::messages::hashes::StoredHashes;
use crate::store::messages::partitions::{LockedPartition, PartitionKey};
use crate::store::row_addresses::{HotRow, RowAddress};
use crate::store::statement::{positional_row, sql_file};

const DURING: &str = "finding a partition";
/// The number of hashes that the partitions of one read share. Other pushes wait for the read, so it must be short.
const HASHES_MAX: usize = 16_384;
/// The smallest share of one partition.
const SHARE_MIN: usize = 32;

/// The state of a partition in one snapshot.
#[derive(Debug)]
pub struct PartitionRead {
    /// The row, which is not locked. A missing partition has `is_new` set, and an unused id.
    pub row: LockedPartition,
    /// All requested hashes in offset order, or `None` if they were not read.
    pub hashes: Option<Vec<StoredHashes>>,
}

positional_row! {
    /// A partition, and at most one of its rows of hashes (see `read_partitions.sql`).
    struct ReadRow {
        ord: i32,
        partition_id: i64,
        address: Option<RowAddress>,
        dedup_window_seconds: i32,
        encryption_enabled: bool,
        last_offset: i64,
        has_data: bool,
        last_write_at: Option<DateTime<Utc>>,
        last_id: Option<Uuid>,
        clock: DateTime<Utc>,
        has_hashes: bool,
        base_offset: Option<i64>,
        created_at: Option<DateTime<Utc>>,
        hashes: Option<Vec<u8>>,
        dated: Option<bool>,
    }
}

impl ReadRow {
    fn partition(&self, key: &PartitionKey) -> PartitionRead {
        let row = LockedPartition {
            id: PartitionId(self.partition_id),
            key: key.clone(),
            last_offset: Offset(self.last_offset),
            is_listed: self.has_data,
            is_new: self.address.is_none(),
            window_seconds: self.dedup_window_seconds,
            encrypts: self.encryption_enabled,
            last_write_at: self.last_write_at.unwrap_or(DateTime::<Utc>::MIN_UTC),
            last_id: self.last_id,
            read_at: self.clock,
        };
        PartitionRead { row, hashes: self.has_hashes.then(Vec::new) }
    }

    fn stored_hashes(&self) -> StoreResult<Option<StoredHashes>> {
        let (Some(base), Some(created_at), Some(packed)) = (self.base_offset, self.created_at, &self.hashes) else {
            return Ok(None);
        };
        let hashes = TransactionHash::unpack(packed)
            .ok_or_else(|| corrupt("log_txns", "the length of the hash column is not a multiple of 16 bytes"))?;
        Ok(Some(StoredHashes {
            partition: PartitionId(self.partition_id),
            base_offset: Offset(base),
            age: (self.clock - created_at).to_std().unwrap_or_default(),
            hashes: hashes.collect(),
            is_dated: self.dated == Some(true),
        }))
    }
}

impl Store {
    /// Reads each partition, or returns `None` for it if its queue is deleted or fenced. Where an offset is given, it
    /// also reads the hashes from there on that are within the deduplication window plus `slack`, unless there are too
    /// many.
    pub async fn read_for_append(
        &self,
        wanted: &[(&PartitionKey, Option<Offset>)],
        slack: Duration,
    ) -> StoreResult<Vec<Option<PartitionRead>>> {
        let query = sqlx::query_as(sql_file!("read_partitions"))
            .bind(wanted.iter().map(|(key, _)| key.queue.0).collect::<Vec<_>>())
            .bind(wanted.iter().map(|(key, _)| key.name.as_str()).collect::<Vec<_>>())
            .bind(wanted.iter().map(|(_, from)| from.map(|from| from.0)).collect::<Vec<_>>())
            .bind((HASHES_MAX / wanted.len().max(1)).max(SHARE_MIN) as i64)
            .bind(slack.as_secs_f64());
        let fetch = async {
            let mut connection = self.pool.checkout_for(Purpose::Pushes).await?;
            query.fetch_all(&mut connection).await
        };
        let mut rows: Vec<ReadRow> = fetch.timed(DURING).await?;
        rows.sort_unstable_by_key(|row| (row.ord, row.base_offset));
        let mut reads: Vec<Option<PartitionRead>> = wanted.iter().map(|_| None).collect();
        for row in rows {
            let nth = usize::try_from(row.ord - 1).unwrap_or(usize::MAX);
            let (Some((key, _)), Some(slot)) = (wanted.get(nth), reads.get_mut(nth)) else { continue };
            let read = slot.get_or_insert_with(|| row.partition(key));
            if let Some(address) = row.address {
                self.addresses.set(HotRow::Partition(read.row.id), address);
            }
            if let Some(hashes) = &mut read.hashes {
                hashes.extend(row.stored_hashes()?);
            }
        }
        Ok(reads)
    }
}
