//! Records how far each spool file has been stored in the database. The position is written in the transaction that
//! stores the messages, so that none is stored twice after a crash.

use std::collections::{BTreeMap, HashMap};

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{PartitionId, QueueName, TransactionHash};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::segments::AppendTx;
use crate::store::staged::TransactionSnapshot;
use crate::store::tenant_states::barrier::SpoolRow;

/// The key under which the database records how much of a spool file was stored for one partition. It uses names
/// instead of ids, because the queue may have been deleted and created again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SpoolMark {
    /// The id of the spool file.
    pub spool: Uuid,
    pub queue: QueueName,
    pub partition: String,
}

/// When a queue with a given name was last deleted, from `queen.deleted_queues`.
#[derive(Clone, Debug)]
pub struct QueueDeletion {
    /// The time of the deletion, by the database's clock.
    pub at: DateTime<Utc>,
    /// A PostgreSQL snapshot that shows which transactions had committed before the queue was deleted.
    pub committed: Option<TransactionSnapshot>,
}

/// The erasures of one partition. They apply to the spooled messages that were accepted before them.
#[derive(Debug, Default)]
pub struct Cutoffs {
    pub erased_at: Option<DateTime<Utc>>,
    /// The transaction id and the time of each removal of a single message.
    pub removed: HashMap<TransactionHash, (String, DateTime<Utc>)>,
}

impl AppendTx {
    /// Returns, per spool file and partition, the file position up to which messages have already been stored. The
    /// transaction must have locked the partitions.
    pub async fn spool_marks(&mut self, named: &[(&SpoolMark, PartitionId)]) -> StoreResult<HashMap<SpoolMark, i64>> {
        let found: Vec<(i64, i64)> = sqlx::query_as(
            "SELECT u.nth, m.position FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::text[], $5::bigint[]) \
               WITH ORDINALITY AS u (spool, tenant, queue, partition, partition_id, nth) \
             CROSS JOIN LATERAL ( \
               SELECT p.position FROM queen.spool_positions p WHERE p.spool = u.spool \
                 AND p.tenant = u.tenant AND p.queue = u.queue AND p.partition = u.partition \
               UNION ALL \
               SELECT m.position FROM queen.spool_marks m WHERE m.spool = u.spool AND m.partition_id = u.partition_id \
               ORDER BY position DESC LIMIT 1) m",
        )
        .bind(named.iter().map(|(mark, _)| mark.spool).collect::<Vec<_>>())
        .bind(named.iter().map(|(mark, _)| mark.queue.tenant.0).collect::<Vec<_>>())
        .bind(named.iter().map(|(mark, _)| mark.queue.name.as_str()).collect::<Vec<_>>())
        .bind(named.iter().map(|(mark, _)| mark.partition.as_str()).collect::<Vec<_>>())
        .bind(named.iter().map(|(_, partition)| partition.0).collect::<Vec<_>>())
        .fetch_all(&mut *self.tx)
        .timed("spool mark")
        .await?;
        let mark_of = |nth: i64| named.get(usize::try_from(nth - 1).ok()?).map(|(mark, _)| (*mark).clone());
        Ok(found.into_iter().filter_map(|(nth, position)| Some((mark_of(nth)?, position))).collect())
    }

    /// Returns the erasures and removals after `since` that concern each partition. A new one waits for this transaction.
    pub async fn erasures_since(
        &mut self,
        named: &[(&SpoolMark, PartitionId)],
        since: DateTime<Utc>,
    ) -> StoreResult<HashMap<SpoolMark, Cutoffs>> {
        let rows: Vec<(i64, Option<String>, DateTime<Utc>)> = sqlx::query_as(
            "SELECT u.nth, e.* FROM unnest($1::uuid[], $2::text[], $3::text[]) WITH ORDINALITY AS u (tenant, queue, partition, nth), \
             queen.erasures_since(u.tenant, u.queue, u.partition, $4) e",
        )
        .bind(named.iter().map(|(mark, _)| mark.queue.tenant.0).collect::<Vec<_>>())
        .bind(named.iter().map(|(mark, _)| mark.queue.name.as_str()).collect::<Vec<_>>())
        .bind(named.iter().map(|(mark, _)| mark.partition.as_str()).collect::<Vec<_>>())
        .bind(since)
        .fetch_all(&mut *self.tx)
        .timed("spool mark")
        .await?;
        let mut found: HashMap<SpoolMark, Cutoffs> = HashMap::new();
        for (nth, id, at) in rows {
            let Some((mark, _)) = usize::try_from(nth - 1).ok().and_then(|nth| named.get(nth)) else { continue };
            let cutoffs = found.entry((*mark).clone()).or_default();
            if let Some(id) = id {
                cutoffs.removed.insert(TransactionHash::of(&id), (id, at));
            } else {
                cutoffs.erased_at = Some(at);
            }
        }
        Ok(found)
    }

    /// Saves the spool positions up to which this transaction stores messages.
    pub async fn set_spool_marks(&mut self, marks: &BTreeMap<SpoolMark, i64>) -> StoreResult<()> {
        sqlx::query(
            "INSERT INTO queen.spool_positions (spool, tenant, queue, partition, position) \
             SELECT * FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::text[], $5::bigint[]) \
             ON CONFLICT (spool, tenant, queue, partition) DO UPDATE SET position = excluded.position",
        )
        .bind(marks.keys().map(|mark| mark.spool).collect::<Vec<_>>())
        .bind(marks.keys().map(|mark| mark.queue.tenant.0).collect::<Vec<_>>())
        .bind(marks.keys().map(|mark| mark.queue.name.as_str()).collect::<Vec<_>>())
        .bind(marks.keys().map(|mark| mark.partition.as_str()).collect::<Vec<_>>())
        .bind(marks.values().copied().collect::<Vec<_>>())
        .execute(&mut *self.tx)
        .timed("spool mark")
        .await?;
        Ok(())
    }
}

impl Store {
    /// The random tag in `queen.meta`, as 12 hexadecimal digits. A standby and a restored backup have the same one.
    pub async fn database_tag(&self) -> StoreResult<String> {
        let tag = sqlx::query_scalar::<_, i64>("SELECT id_tag FROM queen.meta").fetch_one(&self.pool);
        Ok(format!("{:012x}", tag.timed("reading queen.meta").await? & 0xffff_ffff_ffff))
    }

    /// The database's clock.
    pub async fn clock(&self) -> StoreResult<DateTime<Utc>> {
        sqlx::query_scalar("SELECT clock_timestamp()").fetch_one(&self.pool).timed("ping").await
    }

    /// The latest deletion of a queue of this name, if there was one.
    pub async fn queue_deletion(&self, queue: QueueName<&str>) -> StoreResult<Option<QueueDeletion>> {
        let row: Option<(DateTime<Utc>, String)> = sqlx::query_as(
            "SELECT deleted_at, snapshot::text FROM queen.deleted_queues WHERE tenant = $1 AND name = $2",
        )
        .bind(queue.tenant.0)
        .bind(queue.name)
        .fetch_optional(&self.pool)
        .timed("finding queues")
        .await?;
        Ok(row.map(|(at, snapshot)| QueueDeletion { at, committed: TransactionSnapshot::parse(snapshot) }))
    }

    /// Returns, per spool file and partition, the file position up to which messages have been stored. It needs no lock
    /// on the partitions, so it also works after their queue was deleted.
    pub async fn spool_positions(&self, marks: &[SpoolMark]) -> StoreResult<Vec<Option<i64>>> {
        sqlx::query_scalar(
            "SELECT (SELECT p.position FROM queen.spool_positions p WHERE p.spool = u.spool \
                 AND p.tenant = u.tenant AND p.queue = u.queue AND p.partition = u.partition) \
             FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::text[]) WITH ORDINALITY AS u (spool, tenant, queue, partition, nth) \
             ORDER BY u.nth",
        )
        .bind(marks.iter().map(|mark| mark.spool).collect::<Vec<_>>())
        .bind(marks.iter().map(|mark| mark.queue.tenant.0).collect::<Vec<_>>())
        .bind(marks.iter().map(|mark| mark.queue.name.as_str()).collect::<Vec<_>>())
        .bind(marks.iter().map(|mark| mark.partition.as_str()).collect::<Vec<_>>())
        .fetch_all(&self.pool)
        .timed("spool mark")
        .await
    }

    /// Registers a spool in `queen.spools`, in place of its registrations by `earlier` runs of its broker.
    pub async fn register_spool(&self, spool: &SpoolRow, earlier: &[Uuid]) -> StoreResult<()> {
        let sql = "WITH replaced AS (DELETE FROM queen.spools WHERE id = ANY ($5)) \
             INSERT INTO queen.spools (id, broker_id, broker_name, directory) VALUES ($1, $2, $3, $4) \
             ON CONFLICT (id) DO UPDATE SET broker_id = $2, confirmed = '{}'";
        let query =
            sqlx::query(sql).bind(spool.id).bind(spool.broker_id).bind(&spool.broker_name).bind(&spool.directory);
        query.bind(earlier).execute(&self.pool).timed("tenant states").await.map(drop)
    }

    /// Deletes the recorded progress of a spool file, once all of its messages have been stored.
    pub async fn forget_spool(&self, spool: Uuid) -> StoreResult<()> {
        sqlx::query(
            "WITH old AS (DELETE FROM queen.spool_marks WHERE spool = $1) \
             DELETE FROM queen.spool_positions WHERE spool = $1",
        )
        .bind(spool)
        .execute(&self.claims)
        .timed("spool mark")
        .await?;
        Ok(())
    }
}
