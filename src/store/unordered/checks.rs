//! Reads, without locks, when partitions of either kind of queue can next deliver a message to a group.

use std::time::Duration;

use crate::ids::{GroupId, PartitionId};
use crate::store::Store;
use crate::store::cursors::claims::general::WINDOW_MESSAGES;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// A check reads all deliveries of a cursor that spans at most this many offsets. A wider one can have many dead rows.
const NARROW_SPAN: i64 = 100;

#[derive(Clone, Copy, Debug)]
pub struct CheckedCursor {
    pub group: GroupId,
    pub partition: PartitionId,
    /// Whether the group's pops may overtake a hidden message of an SQS FIFO queue.
    pub ignores_order: bool,
}

/// Selects the connection pool, so that scans cannot delay pops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Event,
    Scan,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checked {
    /// The group has finished all messages, or the partition is gone.
    Finished,
    /// Like `Finished`, but the cursor of an unordered queue does not show that yet.
    CursorBehind,
    /// A claim may get messages.
    Due,
    Waits(Wait),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Nothing can be delivered for this long, unless an event changes that.
    pub duration: Duration,
    /// Whether a message is known to be deliverable afterwards. A lease, in contrast, is usually acknowledged or extended.
    pub ends_with_message: bool,
    /// Whether a new message can be delivered earlier.
    pub admits_new: bool,
    /// Whether finishing a message of an unordered queue can end the wait.
    pub awaits_ack: bool,
}

#[derive(sqlx::FromRow)]
struct CheckRow {
    /// NULL if the partition is finished.
    seconds: Option<f64>,
    is_behind: bool,
    ends_with_message: bool,
    admits_new: bool,
    awaits_ack: bool,
}

impl From<CheckRow> for Checked {
    fn from(CheckRow { seconds, is_behind, ends_with_message, admits_new, awaits_ack }: CheckRow) -> Checked {
        match seconds.map(|seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default()) {
            None if is_behind => Checked::CursorBehind,
            None => Checked::Finished,
            Some(Duration::ZERO) => Checked::Due,
            Some(duration) => Checked::Waits(Wait { duration, ends_with_message, admits_new, awaits_ack }),
        }
    }
}

impl Store {
    /// Returns one result for each cursor, in the same order.
    pub async fn check_cursors(&self, cursors: &[CheckedCursor], purpose: Purpose) -> StoreResult<Vec<Checked>> {
        let rows: Vec<CheckRow> = sqlx::query_as(sql_file!("check"))
            .bind(cursors.iter().map(|cursor| cursor.group.0).collect::<Vec<_>>())
            .bind(cursors.iter().map(|cursor| cursor.partition.0).collect::<Vec<_>>())
            .bind(cursors.iter().map(|cursor| cursor.ignores_order).collect::<Vec<_>>())
            .bind(WINDOW_MESSAGES)
            .bind(NARROW_SPAN)
            .fetch_all(if purpose == Purpose::Scan { &self.pool } else { &self.claims })
            .timed("checking waiting partitions")
            .await?;
        Ok(rows.into_iter().map(Checked::from).collect())
    }

    /// Moves each cursor past its finished messages. It skips locked cursors, and commits asynchronously.
    pub async fn advance_finished_cursors(&self, cursors: &[(GroupId, PartitionId)]) -> StoreResult<()> {
        let (groups, partitions): (Vec<i32>, Vec<i64>) = cursors.iter().map(|(group, id)| (group.0, id.0)).unzip();
        let sql =
            "SELECT count(queen.advance_finished(id, reader)) FROM unnest($1::int[], $2::bigint[]) AS u (reader, id)";
        sqlx::query(sql).bind(groups).bind(partitions).execute(&self.claims).timed("advancing cursors").await.map(drop)
    }
}
