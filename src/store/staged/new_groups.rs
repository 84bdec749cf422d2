//! Makes a group in mode `new` skip the messages that `queen.push` committed before the group registered, but that are
//! stored afterwards.
//!
//! A cursor cannot leave a gap. The group therefore still receives such a message if it is stored behind a newer one that
//! the group has yet to finish.

use crate::ids::{Offset, PartitionId, QueueId};
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::segments::AppendTx;

/// The position that a staged message is about to get.
#[derive(Clone, Copy, Debug)]
pub struct StagedPosition {
    pub queue: QueueId,
    pub partition: PartitionId,
    pub offset: Offset,
    /// The id of the PostgreSQL transaction that pushed the message.
    pub writer: u64,
}

impl AppendTx {
    /// Moves the cursors of the groups that registered after these messages were committed. Call this shortly before
    /// the commit, because registrations on these queues wait for it.
    pub async fn skip_staged_for_new_groups(&mut self, messages: &[StagedPosition]) -> StoreResult<()> {
        sqlx::query("SELECT queen.skip_staged($1, $2, $3, $4::text[]::xid8[])")
            .bind(messages.iter().map(|message| message.queue.0).collect::<Vec<i32>>())
            .bind(messages.iter().map(|message| message.partition.0).collect::<Vec<i64>>())
            .bind(messages.iter().map(|message| message.offset.0).collect::<Vec<i64>>())
            .bind(messages.iter().map(|message| message.writer.to_string()).collect::<Vec<String>>())
            .execute(&mut *self.tx)
            .timed("taking staged messages")
            .await?;
        Ok(())
    }
}
