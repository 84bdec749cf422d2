//! Finds and removes single messages. The broker decodes and rewrites their segments.

use uuid::Uuid;

use super::{Counts, DURING, Extent};
use crate::ids::{Offset, PartitionId, QueueName, TransactionHash};
use crate::store::error::{StoreResult, Timed};
use crate::store::inspect::messages::SegmentSummary;
use crate::store::messages::segments::{SegmentKey, Span, read_frames};
use crate::store::statement::sql_file;
use crate::store::{Store, Transaction};

/// Selects the groups that have received one of the messages `$2` of partition `$1`. A cursor that is past a message may
/// also have started there.
const RECEIVERS: &str = "SELECT DISTINCT g.name FROM queen.log_partitions p, unnest($2::bigint[]) AS m (at), \
       LATERAL (SELECT *, queen.consumed(c) FROM queen.log_consumers c WHERE partition_id = p.id OFFSET 0) c, \
       LATERAL (SELECT * FROM queen.consumer_groups WHERE id = c.group_id OFFSET 0) g \
     WHERE p.id = $1 AND queen.hidden_offsets(p.id, g.id, m.at, m.at) = '{}' \
       AND CASE WHEN m.at > c.committed THEN m.at <= greatest(c.batch_end, c.attempt_end, c.handed_out, c.released_end) \
           OR m.at <= ANY (c.expired_ends) \
         ELSE m.at > c.committed - c.consumed \
           OR c.consumed > 0 AND m.at > (SELECT * FROM queen.start_of(g, p.id, p.log_start, p.last_offset, p.last_write_at)) END";

/// The result of deleting one batch of a message's timers, dead letters or pushes from SQL.
#[derive(Debug, sqlx::FromRow)]
pub struct DeletedSources {
    #[sqlx(flatten)]
    pub counts: Counts,
    /// Where the next batch starts, or `None` after the last one.
    pub after: Option<String>,
}

/// A segment that a search could not rule out by its stored bytes alone.
#[derive(Debug, sqlx::FromRow)]
pub struct Candidate {
    #[sqlx(flatten)]
    pub segment: SegmentSummary,
    /// The first bytes of the stored segment.
    pub head: Vec<u8>,
    /// False if the segment's id hashes are still stored, and include no wanted one.
    pub may_have_id: bool,
}

/// The effects of hiding one message.
#[derive(Debug, sqlx::FromRow)]
pub struct Hidden {
    /// The groups that may have been waiting for a retry of the message.
    pub released: Vec<i32>,
    pub dead_letters: i64,
}

/// A transaction that removes messages from one segment, and has locked its partition.
#[derive(Debug)]
pub struct Rewrite {
    tx: Transaction,
    partition: PartitionId,
    base: Offset,
}

impl Store {
    /// Keeps other brokers from adopting a removal. Returns false if it has ended.
    pub async fn renew_removal(&self, id: Uuid) -> StoreResult<bool> {
        let sql = "UPDATE queen.erasures SET stepped_at = clock_timestamp() WHERE id = $1 AND stepped_at IS NOT NULL";
        Ok(sqlx::query(sql).bind(id).execute(&self.pool).timed(DURING).await?.rows_affected() > 0)
    }

    /// Ends a removal, and the earlier attempts that it has repeated. Those would otherwise remove a later push of the id.
    pub async fn end_removal(&self, id: Uuid) -> StoreResult<()> {
        let sql = "UPDATE queen.erasures SET phase = 'removed', stepped_at = NULL, \
               history_from = greatest(history_from, clock_timestamp()) \
                 WHERE id = ANY (ARRAY (SELECT * FROM queen.removal_attempts($1)))";
        sqlx::query(sql).bind(id).execute(&self.pool).timed(DURING).await.map(drop)
    }

    /// Fails with a lock timeout if [`Rewrite::lock_readers`] would, but holds up no push meanwhile.
    pub async fn wait_for_readers(&self, partition: PartitionId, offsets: &[i64]) -> StoreResult<()> {
        let lock = sqlx::query(sql_file!("lock_readers")).bind(partition.0).bind(offsets);
        lock.execute(&self.pool).timed(DURING).await.map(drop)
    }

    /// With `older_than`, keeps what was pushed after that removal began.
    pub async fn delete_sources(
        &self,
        queue: QueueName<&str>,
        extent: Extent<'_>,
        after: &str,
        older_than: Option<Uuid>,
    ) -> StoreResult<DeletedSources> {
        let query = sqlx::query_as(
            "SELECT * FROM queen.erase_sources($1, $2, $3, $4, (SELECT erased_at FROM queen.erasures WHERE id = $6), $5)",
        );
        let query = query.bind(queue.tenant.0).bind(queue.name).bind(extent.partition()).bind(extent.transaction_id());
        query.bind(after).bind(older_than).fetch_one(&self.pool).timed(DURING).await
    }

    /// Lists the newest segments that start in `span`. It may omit those that start with `plain_prefix` and contain
    /// neither of the byte strings `wanted`. `hashes` are those of the wanted transaction id's spellings.
    pub async fn search_segments(
        &self,
        span: Span,
        plain_prefix: &[u8],
        wanted: [&[u8]; 2],
        hashes: &[TransactionHash],
    ) -> StoreResult<Vec<Candidate>> {
        let hashes: Vec<[u8; 16]> = hashes.iter().map(|hash| hash.to_bytes()).collect();
        let query = sqlx::query_as(sql_file!("search")).bind(span.partition.0).bind(span.first.0).bind(span.last.0);
        query.bind(plain_prefix).bind(wanted[0]).bind(wanted[1]).bind(hashes).fetch_all(&self.pool).timed(DURING).await
    }

    /// Returns the names of the groups that have received one of these messages.
    pub async fn receivers(&self, partition: PartitionId, offsets: &[i64]) -> StoreResult<Vec<String>> {
        sqlx::query_scalar(RECEIVERS).bind(partition.0).bind(offsets).fetch_all(&self.pool).timed(DURING).await
    }

    /// Deletes the traces and the history of a message. If it has expired, its offset is unknown, so the last errors of
    /// all expired messages of the partition go too.
    pub async fn delete_records_of(&self, removal: Uuid, partition: PartitionId, id: &str) -> StoreResult<()> {
        let query = sqlx::query("SELECT queen.erase_records($1, $2, $3, $4, $5), queen.drop_orphaned_errors($2, 0)")
            .bind(removal)
            .bind(partition.0);
        let query =
            query.bind(self.ids().partition(partition)).bind(id).bind(TransactionHash::of(id).to_bytes().to_vec());
        query.execute(&self.pool).timed(DURING).await.map(drop)
    }

    /// Keeps the consumers that hold these messages from adding to their history.
    pub async fn outlast_leases(&self, removal: Uuid, partition: PartitionId, offsets: &[i64]) -> StoreResult<()> {
        let query = sqlx::query(sql_file!("outlast_leases")).bind(removal).bind(partition.0).bind(offsets);
        query.execute(&self.pool).timed(DURING).await.map(drop)
    }

    /// Records where the log ends, for each attempt that has not yet done so. Returns the offset from which messages are
    /// newer than the removal, which is 0 if it has ended or the partition has been re-created.
    pub async fn bound_removal(&self, id: Uuid, partition: PartitionId, end: Offset) -> StoreResult<Offset> {
        let sql = "WITH bounded AS (UPDATE queen.erasures \
               SET partition_id = coalesce(partition_id, $2), log_end = coalesce(log_end, $3) \
                 WHERE id = ANY (ARRAY (SELECT * FROM queen.removal_attempts($1))) \
               RETURNING id, partition_id, log_end) SELECT log_end FROM bounded WHERE id = $1 AND partition_id = $2";
        let query = sqlx::query_scalar(sql).bind(id).bind(partition.0).bind(end.0);
        let bound: Option<i64> = query.fetch_optional(&self.pool).timed(DURING).await?;
        Ok(Offset(bound.unwrap_or(0)))
    }

    /// Locks a segment's partition, and reads the segment. Returns `None` if it has been deleted.
    pub async fn begin_rewrite(&self, segment: SegmentKey) -> StoreResult<Option<(Rewrite, Vec<u8>)>> {
        let mut tx = self.pool.begin().timed(DURING).await?;
        // `FOR UPDATE` also keeps groups from creating a cursor.
        let lock = "SELECT queen.check_queue(queue_id) FROM queen.log_partitions WHERE id BETWEEN $1 AND $1 ORDER BY id DESC LIMIT 1 FOR UPDATE";
        let (partition, base) = segment;
        sqlx::query(lock).bind(partition.0).execute(&mut *tx).timed(DURING).await?;
        let stored = read_frames(&mut *tx, &[segment]).await?.remove(&segment);
        Ok(stored.map(|stored| (Rewrite { tx, partition, base }, stored)))
    }
}

impl Rewrite {
    /// Keeps pops and acks away from these messages, and returns the groups that have received one of them.
    pub async fn lock_readers(&mut self, offsets: &[i64]) -> StoreResult<Vec<String>> {
        // The second run sees the deliveries of a pop for which the first one had to wait.
        for _ in 0..2 {
            let lock = sqlx::query(sql_file!("lock_readers")).bind(self.partition.0).bind(offsets);
            lock.execute(&mut *self.tx).timed(DURING).await?;
        }
        sqlx::query_scalar(RECEIVERS).bind(self.partition.0).bind(offsets).fetch_all(&mut *self.tx).timed(DURING).await
    }

    /// Hides the messages at `offsets` from all groups, and stores the segment without their contents.
    pub async fn commit(mut self, offsets: &[i64], frames: &[u8], payload_bytes: usize) -> StoreResult<Vec<Hidden>> {
        let hide = sqlx::query_as("SELECT h.* FROM unnest($2::bigint[]) AS m (at), queen.hide_message($1, m.at) h");
        let hidden: Vec<Hidden> =
            hide.bind(self.partition.0).bind(offsets).fetch_all(&mut *self.tx).timed(DURING).await?;
        let rewrite = sqlx::query(sql_file!("rewrite")).bind(self.partition.0).bind(self.base.0).bind(frames);
        rewrite.bind(i32::try_from(payload_bytes).unwrap_or(i32::MAX)).execute(&mut *self.tx).timed(DURING).await?;
        self.tx.commit().timed(DURING).await?;
        Ok(hidden)
    }
}
