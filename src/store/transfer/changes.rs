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
            let query = query.bind(tenant.0).bind(None::<&str>).bind(also.bitmap()).bind(also.names()).bind(first);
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

/// Builds a query for the partitions written by transaction `$5` or later, plus those that `also` selects. It returns
/// their names and the number of other partitions, or no row if the search is too costly or finds too many.
fn changed_partitions(also: Filter<'_>) -> String {
    // `age(xmin) >= 0` excludes rows frozen billions of transactions ago, whose age has wrapped around to negative.
    const IS_RECENT: &str = "age(xmin) <= (SELECT age($5::bigint::text::xid8::xid)) AND age(xmin) >= 0";
    let selected = also.buckets.filter(|buckets| !buckets.is_empty()).map_or(String::new(), |_| {
        let (partitions, bucket) = (partitions(also), partition_bucket());
        format!("UNION SELECT q.name, p.name FROM {QUEUES}, {partitions} WHERE get_bit($3, {bucket}) = 1")
    });
    // One scan lists the changed partitions and counts the unchanged ones, which are grouped under a NULL name.
    format!(
        "WITH scanned AS MATERIALIZED (SELECT q.name AS queue, p.* FROM {QUEUES}, LATERAL (SELECT name, count(*) FROM ( \
             SELECT CASE WHEN {IS_RECENT} THEN name END AS name FROM queen.log_partitions WHERE queue_id = q.id OFFSET 0) own \
           GROUP BY name) p), \
         changed AS MATERIALIZED (SELECT queue, name FROM scanned WHERE name IS NOT NULL \
           UNION SELECT q.name, p.name FROM (SELECT partition_id FROM queen.log_consumers WHERE {IS_RECENT} OFFSET 0) c, \
             LATERAL (SELECT queue_id, name FROM queen.log_partitions WHERE id = c.partition_id LIMIT 1) p, \
             LATERAL (SELECT name FROM queen.queues WHERE id = p.queue_id AND (tenant = $1) IS TRUE OFFSET 0) q \
           {selected} LIMIT {NAMES_BYTES_MAX} / 3) \
         SELECT names, total - (SELECT count(*) FROM changed) FROM (SELECT total, CASE \
             WHEN pg_relation_size('queen.log_consumers') / current_setting('block_size')::int <= total + {SPARE_PAGES} \
             THEN (SELECT coalesce(json_object_agg(queue, names), '{{}}') \
               FROM (SELECT queue, array_to_json(array_agg(name)) AS names FROM changed GROUP BY queue) queues) END AS names \
           FROM (SELECT coalesce(sum(count), 0)::bigint AS total FROM scanned) counted OFFSET 0) listed \
         WHERE octet_length(names::text) <= {NAMES_BYTES_MAX}"
    )
}
