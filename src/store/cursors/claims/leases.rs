//! The statements that record, shorten and release existing leases.

use std::time::Duration;

use uuid::Uuid;

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// The longest allowed lease, which keeps date arithmetic from overflowing.
pub const LEASE_SECONDS_MAX: i64 = 10 * 365 * 86_400;

/// A lease that covers several partitions, with the list of those partitions.
#[derive(Debug)]
pub struct LeaseList {
    pub lease: LeaseId,
    pub partitions: Vec<PartitionId>,
    pub seconds: i64,
}

impl Store {
    /// Stores which partitions each lease covers, so that any broker can extend it. It replaces a list that a claim has
    /// written.
    pub async fn record_leases(&self, lists: &[LeaseList]) -> StoreResult<()> {
        let array = |list: &LeaseList| {
            let ids: Vec<String> = list.partitions.iter().map(|partition| partition.0.to_string()).collect();
            format!("{{{}}}", ids.join(","))
        };
        sqlx::query(
            "INSERT INTO queen.leases (id, partition_ids, expires_at) SELECT unnest($1::uuid[]), unnest($2::text[])::bigint[], \
               clock_timestamp() + make_interval(secs => unnest($3::float8[])) \
             ON CONFLICT (id) DO UPDATE SET partition_ids = excluded.partition_ids",
        )
        .bind(lists.iter().map(|list| list.lease.0).collect::<Vec<_>>())
        .bind(lists.iter().map(array).collect::<Vec<_>>())
        .bind(lists.iter().map(|list| list.seconds as f64).collect::<Vec<_>>())
        .execute(&self.claims)
        .timed("recording a lease")
        .await?;
        Ok(())
    }

    /// Deletes the rows of ended leases from `queen.leases`, up to `rows_max` per statement. Also deletes those in
    /// `queen.suspect_leases`, which a claim does only for its own group.
    ///
    /// Two kinds of row in `queen.leases` stay while a cursor names their lease, for up to an hour after `expires_at`, and
    /// after that while the lease is live. The next claim reads a list of one partition (`functions/claim.sql`), and an extension or
    /// renewal keeps `expires_at` at least 59 minutes ahead, whatever the lease's duration. A row that has been expired for
    /// a minute within its first hour was therefore never extended.
    ///
    /// A row without partitions comes from `queen.change_job`, and stays while its unordered lease has a message.
    pub async fn purge_leases(&self, rows_max: i64) -> StoreResult<()> {
        loop {
            let deleted = sqlx::query(
                "DELETE FROM queen.suspect_leases WHERE ctid = ANY (ARRAY( \
                   SELECT ctid FROM queen.suspect_leases s WHERE NOT queen.is_suspect_leased(s, s.xmin) \
                   ORDER BY group_key LIMIT $1 FOR UPDATE SKIP LOCKED))",
            )
            .bind(rows_max)
            .execute(&self.pool)
            .timed("purging leases")
            .await?;
            if deleted.rows_affected() < rows_max.unsigned_abs() {
                break;
            }
        }
        // Lease ids start with a timestamp. After ten minutes most leases have expired, and need no lookup of their cursors.
        let now_ms = chrono::Utc::now().timestamp_millis();
        let id_aged = |minutes: i64| Uuid::from_u128(u128::try_from(now_ms - minutes * 60_000).unwrap_or(0) << 80);
        // Resume after the last deleted id, so that each batch does not rescan the dead index entries of earlier ones.
        let mut after = Uuid::nil();
        loop {
            let deleted: Vec<Uuid> = sqlx::query_scalar(
                "DELETE FROM queen.leases WHERE id IN ( \
                   SELECT id FROM queen.leases l WHERE id >= $3 AND id < $2 AND CASE \
                     WHEN partition_ids = '{}' THEN (SELECT 1 FROM queen.deliveries WHERE lease_id = l.id LIMIT 1) IS NULL \
                     WHEN expires_at < clock_timestamp() - interval '1 hour' THEN NOT EXISTS ( \
                       SELECT FROM unnest(partition_ids) AS p (id), LATERAL (SELECT FROM queen.log_consumers \
                         WHERE partition_id = p.id AND worker_id = l.id AND lease_expires_at > now() LIMIT 1) c) \
                     WHEN expires_at < clock_timestamp() - interval '1 minute' AND id >= $4 AND cardinality(partition_ids) > 1 THEN true \
                     ELSE NOT EXISTS (SELECT FROM unnest(partition_ids) AS p (id) WHERE queen.leased_group(p.id, l.id) IS NOT NULL) END \
                   ORDER BY id LIMIT $1 FOR UPDATE SKIP LOCKED) RETURNING id",
            )
            .bind(rows_max)
            .bind(id_aged(10))
            .bind(after)
            .bind(id_aged(60))
            .fetch_all(&self.pool)
            .timed("purging leases")
            .await?;
            match deleted.iter().max() {
                Some(last) if deleted.len() as i64 == rows_max => after = *last,
                _ => return Ok(()),
            }
        }
    }

    /// Shortens a leased batch to end at `end`, when retention or the response size limit kept the remaining messages
    /// from being delivered.
    pub async fn shrink_lease(
        &self,
        group: GroupId,
        partition: PartitionId,
        lease_id: LeaseId,
        end: Offset,
    ) -> StoreResult<()> {
        sqlx::query(
            "UPDATE queen.log_consumers SET batch_end = $4, attempt_end = $4 \
             WHERE partition_id = $1 AND group_id = $2 AND worker_id = $3 \
               AND (SELECT NOT fenced OR queen.check_queue(queue_id) FROM queen.consumer_groups WHERE id = $2) IS NOT FALSE",
        )
        .bind(partition.0)
        .bind(group.0)
        .bind(lease_id.0)
        .bind(end.0)
        .execute(&self.pool)
        .timed("shrinking a lease")
        .await?;
        Ok(())
    }

    /// Releases leases whose messages were not delivered, without counting a delivery attempt. `leases` may contain
    /// duplicates.
    ///
    /// Returns the unexpired leases that could not be released, because their cursor is locked or their tenant is being
    /// moved to another cell. The statement never waits for a row lock.
    ///
    /// Acks treat the cursor's column `attempt_end` as the last delivered offset. Taking the lease overwrote that
    /// column, so it is reset to `attempt_start`, an offset that is known to have been delivered.
    pub async fn return_leases(
        &self,
        leases: &[(PartitionId, GroupId, LeaseId)],
    ) -> StoreResult<Vec<(PartitionId, GroupId, LeaseId)>> {
        self.end_leases(leases, false).await
    }

    /// Like [`Store::return_leases`], but lets the leases expire now, so that their deliveries count.
    pub async fn expire_leases(
        &self,
        leases: &[(PartitionId, GroupId, LeaseId)],
    ) -> StoreResult<Vec<(PartitionId, GroupId, LeaseId)>> {
        self.end_leases(leases, true).await
    }

    async fn end_leases(
        &self,
        leases: &[(PartitionId, GroupId, LeaseId)],
        counts_delivery: bool,
    ) -> StoreResult<Vec<(PartitionId, GroupId, LeaseId)>> {
        let locked: Vec<(i64, i32, Uuid)> = sqlx::query_as(sql_file!("end_leases"))
            .bind(leases.iter().map(|(partition, ..)| partition.0).collect::<Vec<i64>>())
            .bind(leases.iter().map(|(_, group, _)| group.0).collect::<Vec<i32>>())
            .bind(leases.iter().map(|(.., lease_id)| lease_id.0).collect::<Vec<Uuid>>())
            .bind(counts_delivery)
            .fetch_all(&self.claims)
            .timed("returning leases")
            .await?;
        Ok(locked
            .into_iter()
            .map(|(id, group, lease_id)| (PartitionId(id), GroupId(group), LeaseId(lease_id)))
            .collect())
    }

    /// Counts the messages that a pop could get from these partitions now, without leasing them (for `minPopWaitTime`).
    ///
    /// If the queue option `delayedProcessing` still hides messages, this also returns the time until the first one
    /// becomes visible. For a queue with that option, the count covers only about `batch` segments per partition.
    ///
    /// A suspect (see `functions/claim.sql`) counts as a full batch, because a pop cannot grow beyond it. Redeliveries of an
    /// unordered queue are counted from the marks of the last pop (`unordered/functions/due.sql`), which skip locked rows.
    pub async fn count_deliverable(
        &self,
        group: GroupId,
        partitions: &[PartitionId],
        batch: i64,
        delay_seconds: i32,
    ) -> StoreResult<(i64, Option<Duration>)> {
        let ids: Vec<i64> = partitions.iter().map(|p| p.0).collect();
        let (messages, wait): (i64, Option<f64>) = sqlx::query_as(sql_file!("count_deliverable"))
            .bind(ids)
            .bind(group.0)
            .bind(batch)
            .bind(f64::from(delay_seconds))
            .fetch_one(&self.pool)
            .timed("counting deliverable messages")
            .await?;
        Ok((messages, wait.map(|seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default())))
    }
}
