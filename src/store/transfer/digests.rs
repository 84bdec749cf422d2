//! Digests, by which a move finds the records that differ between two databases.
//!
//! A hash of its key puts each record into a bucket. Each bucket has two digests: one of its keys, and one of its whole records.

use sqlx::AssertSqlSafe;

use super::READING;
use super::kinds::Kind;
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::database::generation::{INCARNATION, Incarnation};
use crate::store::error::{StoreResult, Timed};

/// The number of buckets of each kind. Both databases of a move must use the same number.
pub const BUCKETS: u32 = 1 << 18;
/// The size of one bucket in packed digests: its number in 4 bytes, and its two digests in 8 bytes each, all big-endian.
pub const PACKED_BYTES: usize = 20;

/// The bitmap of these buckets, as `get_bit` reads it.
pub(super) fn bitmap(buckets: &[u32]) -> Vec<u8> {
    let mut bits = vec![0; BUCKETS as usize / 8];
    for bucket in buckets {
        if let Some(byte) = bits.get_mut(*bucket as usize / 8) {
            *byte |= 1 << (bucket % 8);
        }
    }
    bits
}

impl Store {
    /// The packed digests of the buckets that hold a record, in any order. `None` selects all buckets.
    pub async fn digests(&self, tenant: TenantId, kind: &Kind, buckets: Option<&[u32]>) -> StoreResult<Vec<u8>> {
        let mut tx = self.begin_transfer(READING).await?;
        let query = sqlx::query_scalar(AssertSqlSafe(kind.digests())).bind(tenant.0).bind(None::<&str>);
        let packed = query.bind(buckets.map(bitmap)).fetch_one(&mut *tx).timed(READING).await?;
        tx.commit().timed(READING).await?;
        Ok(packed)
    }

    /// A text that changes when PostgreSQL restarts, recovers from a crash or fails over.
    pub async fn server_incarnation(&self) -> StoreResult<String> {
        let (postmaster, statistics): Incarnation =
            sqlx::query_as(INCARNATION).fetch_one(&self.pool).timed(READING).await?;
        Ok(format!("{postmaster} {}", statistics.unwrap_or_default()))
    }
}
