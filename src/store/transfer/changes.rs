//! Finds the partitions that have changed since an earlier moment, so that a tenant move can skip the unchanged ones
//! when it compares the two cells again.
//!
//! PostgreSQL stamps each row version with the transaction that wrote it (`xmin`), so writers need not record their
//! changes. A deleted row leaves no stamp, so the caller detects deleted partitions by counting the unchanged ones. A
//! deleted cursor would go unnoticed, so a cursor must only be deleted with its partition or consumer group.

use sqlx::AssertSqlSafe;
use sqlx::types::Json;

use super::READING;
use super::digests::{Filter, PartitionNames, server_incarnation};
use super::statements::{NAMED_PARTITIONS, QUEUES, partition_bucket, partitions};
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// The maximum size of the JSON list of changed partitions, which must fit into one HTTP request.
const NAMES_BYTES_MAX: i64 = 512 << 10;
/// Changes are searched at most this many transactions back, because the 32-bit `xmin` wraps around.
const MARK_AGE_MAX: i64 = 1_000_000_000;
/// Bounds the cost of searching for changed partitions, which scans all of `queen.log_consumers`. Scanning one page
/// costs about as much as comparing one partition between cells. So the search is skipped if the table's page count
/// exceeds the tenant's partition count by more than this number.
const SPARE_PAGES: i64 = 1_000;

/// The result of a search for changed partitions.
#[derive(Debug)]
pub struct Changes {
    /// An opaque token. Pass it as `since` to the next search, to find the changes made after this one.
    pub mark: String,
    /// The changed partitions, and the number of unchanged ones. `None` if all must be treated as changed.
    pub found: Option<(PartitionNames, i64)>,
}

impl Store {
    /// Finds the partitions whose row or cursors were written since the earlier call that returned the token `since`.
    /// The partitions in the hash buckets of `also` are reported as changed too.
    pub async fn changes(&self, tenant: TenantId, since: Option<&str>, also: Filter<'_>) -> StoreResult<Changes> {
        let mut tx = self.begin_transfer(READING).await?;
        // Exported partitions and cursors also depend on these columns of queues and groups. Their hash goes into the
        // token, so that a change to them makes the next search report all partitions as changed.
        let sql = format!(
            "SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint, pg_snapshot_xmax(pg_current_snapshot())::text::bigint, \
               coalesce(bit_xor(hash_record_extended(ROW(q.id, q.name, g.id, g.name, g.mode, g.subscribed_at, g.snapshot::text), 0)), 0) \
             FROM {QUEUES} LEFT JOIN LATERAL (SELECT * FROM queen.consumer_groups WHERE queue_id = q.id OFFSET 0) g ON true"
        );
        let query = sqlx::query_as(AssertSqlSafe(sql)).bind(tenant.0).bind(None::<&str>);
        let (oldest_open, next, catalog): (i64, i64, i64) = query.fetch_one(&mut *tx).timed(READING).await?;
        // Include the server's incarnation in the token, because transaction ids may be reused after a restart or
        // failover.
        let context = format!("{catalog:x} {}", server_incarnation(&mut tx).await?);
        let earlier = since.and_then(|mark| mark.split_once(' ')).filter(|(_, then)| *then == context);
        let first = earlier.and_then(|(first, _)| first.parse::<i64>().ok());
        let mut found = None;
        if let Some(first) = first.filter(|first| ((next - MARK_AGE_MAX).max(0)..=next).contains(first)) {
            let query = sqlx::query_as(AssertSqlSafe(changed_partitions(also)));
            let query = query.bind(tenant.0).bind(None::<&str>).bind(also.bitmap()).bind(also.names());
            let query = query.bind(first).bind(NAMES_BYTES_MAX).bind(SPARE_PAGES);
            let row: Option<(Json<PartitionNames>, i64)> = query.fetch_optional(&mut *tx).timed(READING).await?;
            found = row.map(|(names, others)| (names.0, others));
        }
        tx.commit().timed(READING).await?;
        Ok(Changes { mark: format!("{oldest_open} {context}"), found })
    }

    /// The number of the tenant's partitions that are not among `named`.
    pub async fn other_partitions(&self, tenant: TenantId, named: &PartitionNames) -> StoreResult<i64> {
        let mut tx = self.begin_transfer(READING).await?;
        let sql = format!(
            "SELECT coalesce(sum((SELECT count(*) FROM queen.log_partitions WHERE queue_id = q.id)), 0)::bigint \
               - (SELECT count(*) FROM {QUEUES}, {NAMED_PARTITIONS} p) FROM {QUEUES}"
        );
        let query = sqlx::query_scalar(AssertSqlSafe(sql)).bind(tenant.0).bind(None::<&str>).bind(None::<&[u8]>);
        let others = query.bind(Json(named)).fetch_one(&mut *tx).timed(READING).await?;
        tx.commit().timed(READING).await?;
        Ok(others)
    }
}

/// Builds the search for changed partitions, which also returns those that `also` selects.
fn changed_partitions(also: Filter<'_>) -> String {
    let selected = match also.buckets.filter(|buckets| !buckets.is_empty()) {
        Some(_) => format!(
            "SELECT q.name, p.name FROM {QUEUES}, {} WHERE get_bit($3, {}) = 1",
            partitions(also),
            partition_bucket()
        ),
        None => "SELECT NULL::text, NULL::text WHERE false".to_owned(),
    };
    format!("WITH selected (queue, name) AS ({selected}), {}", sql_file!("changed_partitions"))
}
