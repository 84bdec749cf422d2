//! SQL for client transactions, which combine pushes and acks: it locks, reads and moves cursors, and stores dead
//! letters. It also determines the outcome of a commit whose response was lost.

use std::collections::HashSet;
use std::time::Duration;

use sqlx::postgres::PgRow;
use sqlx::{FromRow, Row};

use crate::ids::{GroupId, Offset, PartitionId, TenantId};
use crate::store::Connection;
use crate::store::Store;
use crate::store::cursors::acks::letters::{FiledLetter, bind_letters};
use crate::store::cursors::acks::settlements::{CursorWrite, SpanRead, bind_writes, decode_span};
use crate::store::error::{During, StoreResult, Timed, corrupt};
use crate::store::kv::KeyName;
use crate::store::messages::segments::AppendTx;
use crate::store::statement::sql_file;

/// Identifies a cursor by its partition and the name of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CursorName<'a> {
    pub partition: PartitionId,
    pub group: &'a str,
}

/// The result of locking and reading one cursor.
#[derive(Clone, Debug)]
pub enum CursorRead {
    /// The partition does not exist.
    NoPartition,
    /// The group has no cursor in the partition.
    NoConsumer,
    /// Another transaction has locked the cursor, or has only just created it.
    Busy,
    /// This transaction has locked the cursor. The first field has the cursor's row and the transaction id hashes of
    /// its next messages.
    Found(Box<SpanRead>, LastDelivery),
}

/// Where the messages of a cursor's latest delivery lie, for acks that count messages instead of naming them.
#[derive(Clone, Debug)]
pub struct LastDelivery {
    /// The first leased offset. It lies beyond the cursor's next offset if retention has deleted the messages between.
    pub first: Option<Offset>,
    /// The leased offsets after the cursor that the pop omitted, in ascending order.
    pub hidden: Vec<i64>,
}

/// The new values of a cursor that this transaction has locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CursorMove {
    pub partition: PartitionId,
    pub group: GroupId,
    pub write: CursorWrite,
}

/// The outcome of a commit whose response was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitStatus {
    Committed,
    Aborted,
    /// The transaction has not ended yet.
    InProgress,
}

/// A row that a transaction wrote, whose presence confirms that the transaction committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Witness<'a> {
    /// A segment, identified by its first offset.
    Segment(PartitionId, Offset),
    /// A cursor that the transaction moved to this offset. Another transaction may have moved it there instead, but
    /// that is harmless, because the messages are acknowledged either way.
    Cursor(PartitionId, GroupId, Offset),
    /// A key with the version that the transaction gave it. Versions are never reused.
    Key(TenantId, &'a KeyName, i64),
}

fn found(row: &PgRow) -> Result<CursorRead, sqlx::Error> {
    let first = row.try_get::<Option<i64>, _>("delivered_from")?.map(Offset);
    let hidden = row.try_get::<Option<Vec<i64>>, _>("hidden")?.unwrap_or_default();
    Ok(CursorRead::Found(Box::new(decode_span(row)?), LastDelivery { first, hidden }))
}

pub(super) async fn file_letters(tx: &mut Connection, letters: &[&FiledLetter]) -> StoreResult<()> {
    let query = sqlx::query(
        "INSERT INTO queen.dead_letters (id, tenant, queue_id, partition_id, log_offset, group_name, queue_name, \
           partition_name, message_id, transaction_id, payload, reason, retry_count, message_created_at, is_encrypted, headers) \
         SELECT * FROM unnest($1::uuid[], $2::uuid[], $3::int[], $4::bigint[], $5::bigint[], $6::text[], $7::text[], \
           $8::text[], $9::uuid[], $10::text[], $11::bytea[], $12::text[], $13::int[], $14::timestamptz[], $15::bool[], $16::text[])",
    );
    bind_letters(query, letters).execute(tx).timed("filing dead letters").await.map(|_| ())
}

impl AppendTx {
    /// Locks and reads cursors for acks that identify messages by offset instead of transaction id. This usually takes
    /// one statement. The caller must not rely on the partition and queue columns of the result, which may have been
    /// read before the lock.
    pub async fn lock_positions(&mut self, names: &[CursorName<'_>]) -> StoreResult<Vec<CursorRead>> {
        let (partitions, groups): (Vec<i64>, Vec<&str>) = names.iter().map(|n| (n.partition.0, n.group)).unzip();
        let locking = sqlx::query(sql_file!("lock_positions")).bind(partitions).bind(groups);
        let rows = locking.fetch_all(&mut *self.tx).timed("locking cursors").await?;
        if rows.len() != names.len() {
            // Some cursor is missing or locked by another transaction. `lock_cursors` can tell which.
            return self.lock_cursors(names).await;
        }
        rows.iter().map(found).collect::<Result<_, _>>().during("locking cursors")
    }

    /// Locks and reads cursors for acking, and returns one result per name.
    ///
    /// A locked cursor is reported as `Busy` without waiting. An application that calls the SQL function `queen.ack`
    /// can hold the lock for a long time, and this transaction's partitions would stay locked meanwhile.
    pub async fn lock_cursors(&mut self, names: &[CursorName<'_>]) -> StoreResult<Vec<CursorRead>> {
        let (partitions, groups): (Vec<i64>, Vec<&str>) = names.iter().map(|n| (n.partition.0, n.group)).unzip();
        let locking = sqlx::query_as::<_, (i64, i32)>(sql_file!("lock_cursors")).bind(&partitions).bind(&groups);
        let locked: HashSet<_> = locking.fetch_all(&mut *self.tx).timed("locking cursors").await?.into_iter().collect();
        let rows = sqlx::query(sql_file!("read_cursors"))
            .bind(partitions)
            .bind(groups)
            .fetch_all(&mut *self.tx)
            .timed("reading cursors")
            .await?;
        if rows.len() != names.len() {
            return Err(corrupt("log_consumers", format!("{} rows for {} cursors", rows.len(), names.len())));
        }
        rows.iter()
            .zip(names)
            .map(|(row, name)| {
                Ok(if !row.try_get("has_partition")? {
                    CursorRead::NoPartition
                } else if !row.try_get("has_consumer")? {
                    CursorRead::NoConsumer
                } else {
                    let is_ours = locked.contains(&(name.partition.0, row.try_get("group_id")?));
                    if is_ours { found(row)? } else { CursorRead::Busy }
                })
            })
            .collect::<Result<_, _>>()
            .during("reading cursors")
    }

    /// Writes the new values of cursors that this transaction has locked.
    pub async fn move_cursors(&mut self, moves: &[CursorMove]) -> StoreResult<()> {
        let query = sqlx::query(
            "SELECT count(*), pg_current_xact_id()::text FROM queen.write_cursors(ARRAY ( \
               SELECT (SELECT ctid FROM queen.log_consumers WHERE partition_id = n.partition_id \
                 AND group_id BETWEEN n.group_id AND n.group_id ORDER BY group_id DESC LIMIT 1) \
               FROM unnest($1::bigint[], $2::int[]) AS n (partition_id, group_id)), $3, $4, $5, $6, $7, $8, $9)",
        )
        .bind(moves.iter().map(|m| m.partition.0).collect::<Vec<_>>())
        .bind(moves.iter().map(|m| m.group.0).collect::<Vec<_>>());
        let query = bind_writes(query, moves.iter().map(|m| (&m.write, None)));
        let query = query.try_map(|row| <(i64, String)>::from_row(&row));
        let (moved, xid) = query.fetch_one(&mut *self.tx).timed("moving cursors").await?;
        self.xid = xid.parse().ok();
        if moved != moves.len() as i64 {
            return Err(corrupt("log_consumers", format!("{moved} of {} cursors moved", moves.len())));
        }
        Ok(())
    }

    pub async fn file_letters(&mut self, letters: &[FiledLetter]) -> StoreResult<()> {
        file_letters(&mut self.tx, &Vec::from_iter(letters)).await
    }

    /// The transaction's id for [`Store::commit_status`], or `None` if it has written nothing yet.
    pub fn xid(&self) -> Option<u64> {
        self.xid
    }
}

impl Store {
    /// Looks up whether the transaction `xid` committed. Returns `None` if that cannot be determined.
    ///
    /// `witness` is a row that the transaction wrote. A commit counts only if that row exists, because PostgreSQL can
    /// reuse a transaction id after a crash.
    pub async fn commit_status(&self, xid: u64, witness: Witness<'_>) -> StoreResult<Option<CommitStatus>> {
        let (mut partition, mut segment, mut group, mut committed, mut key) = (None, None, None, None, None);
        match witness {
            Witness::Segment(at, base) => (partition, segment) = (Some(at.0), Some(base.0)),
            Witness::Cursor(at, of, to) => (partition, group, committed) = (Some(at.0), Some(of.0), Some(to.0)),
            Witness::Key(tenant, name, version) => key = Some((tenant.0, name, version)),
        }
        let (status, seen): (Option<String>, bool) = sqlx::query_as(
            "SELECT pg_xact_status($1::text::xid8), CASE WHEN $3::bigint IS NOT NULL \
               THEN EXISTS (SELECT 1 FROM queen.log_segments s \
                 WHERE s.partition_id = $2 AND s.base_offset = $3 AND s.writer = $1::text::xid8) \
               WHEN $6::uuid IS NOT NULL THEN EXISTS (SELECT 1 FROM queen.kv k \
                 WHERE k.tenant = $6 AND k.ns = $7 AND k.key = $8 AND k.version = $9) \
               ELSE EXISTS (SELECT 1 FROM queen.log_consumers c \
                 WHERE c.partition_id = $2 AND c.group_id = $4 AND c.committed >= $5) END",
        )
        .bind(xid.to_string())
        .bind(partition)
        .bind(segment)
        .bind(group)
        .bind(committed)
        .bind(key.map(|(tenant, ..)| tenant))
        .bind(key.map(|(_, name, _)| name.ns.as_str()))
        .bind(key.map(|(_, name, _)| name.key.as_str()))
        .bind(key.map(|(.., version)| version))
        .fetch_one(&self.pool)
        .timed("looking up a commit")
        .await?;
        Ok(match status.as_deref() {
            Some("committed") => seen.then_some(CommitStatus::Committed),
            Some("aborted") => Some(CommitStatus::Aborted),
            Some(_) => Some(CommitStatus::InProgress),
            None => None,
        })
    }

    /// Polls the status of a transaction until it has ended, for at most `wait_max`. Returns `None` if the outcome
    /// remains unknown.
    pub async fn await_commit_status(
        &self,
        xid: u64,
        witness: Witness<'_>,
        wait_max: Duration,
    ) -> Option<CommitStatus> {
        let poll = async {
            let mut backoff = Duration::from_millis(20);
            loop {
                match self.commit_status(xid, witness).await {
                    Ok(Some(CommitStatus::InProgress)) => {}
                    Ok(status @ Some(CommitStatus::Committed)) => return self.await_standby().await.ok().and(status),
                    Ok(status) => return status,
                    // Another transaction may have the same id by now, and may even have written the same row.
                    Err(error) if error.is_outdated() => return None,
                    Err(error) if error.is_connection() || error.is_transient() => {}
                    Err(error) => {
                        tracing::warn!(%error, xid, "could not determine whether a transaction committed");
                        return None;
                    }
                }
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(Duration::from_millis(500));
            }
        };
        tokio::time::timeout(wait_max, poll).await.ok().flatten()
    }
}
