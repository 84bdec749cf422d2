//! Stores a dead letter for a message that has been delivered `maxDeliveries` times without an ack. The pop that finds
//! such a message calls this, and then continues with the following messages. A pop with `keepOrder` can pause the partition instead.
//!
//! The expired lease stays on the cursor until the dead letter is committed. If this step fails or the broker crashes,
//! the next pop on any broker finds the same lease and repeats the step. The write is a compare-and-set, so only one
//! attempt takes effect.

use super::decision::Effect;
use super::outcome::{Change, change_of, write_of};
use super::{Settler, Written, settlement_of};
use crate::broker::ack::item::{PresentedLease, Release};
use crate::broker::ack::last_errors;
use crate::broker::catalog::filter::Filter;
use crate::broker::messages::headers::only_group;
use crate::ids::{GroupId, Offset, PartitionId, QueueId};
use crate::store::cursors::acks::settlements::{RowLease, SpanRequest};
use crate::store::cursors::claims::general::Exhausted;
use crate::store::{StoreError, StoreResult};

pub enum GivenUp {
    Filed(QueueId, GroupId),
    Paused(QueueId),
}

impl Settler {
    /// Moves the cursor past a message that has reached `maxDeliveries`. With `keeps_order`, it pauses a named partition
    /// instead. Returns `None` if there is neither a new dead letter nor a pause.
    pub async fn give_up(
        &self,
        partition: PartitionId,
        group_name: &str,
        exhausted: Exhausted,
        keeps_order: bool,
        has_filter: bool,
        announce: impl Fn(Change),
    ) -> StoreResult<Option<GivenUp>> {
        let _cursor_lock = self.lock_cursor(partition, group_name).await.ok_or_else(StoreError::no_connection)?;
        // Read only the cursor. Passing `Foreign`, which matches no lease, stops the query from also reading the
        // transaction id hashes of the leased messages.
        let read =
            self.read(&SpanRequest { partition, group: group_name.into(), lease: PresentedLease::Foreign }).await?;
        let expired = Some(RowLease { lease_id: exhausted.lease, live: false });
        let Some(row) = read.map(|read| read.row).filter(|row| row.lease == expired) else { return Ok(None) };
        let Some(at) = row.batch_end.filter(|end| *end > row.committed) else { return Ok(None) };
        // The filter may have changed since the last delivery, or a broker may have crashed before it applied the filter.
        let is_filtered = has_filter && self.is_filtered(row.queue, partition, at, group_name).await?;
        if keeps_order && row.is_named && !is_filtered {
            let text =
                format!("The worker lost this job's lease {} times, for example by crashing", exhausted.deliveries);
            let error = last_errors::plain(at, Some(&text));
            let paused = self.statements.store.pause_after_crashes(partition, row.group, exhausted.lease, &error).await;
            announce(Change { group: row.group, holder: Some(exhausted.lease), release: Some(Release::ENDED) });
            return Ok(paused?.then_some(GivenUp::Paused(row.queue)));
        }
        let (mut letter, mut _held) = (None, None);
        if row.dead_letters && !is_filtered {
            let reason = reason(exhausted.deliveries);
            // If retention has deleted the message, there is nothing to do: the next pop starts after it.
            let Some(read) = self.letter(partition, at, group_name, &reason).await? else {
                return Ok(None);
            };
            // A dead letter can be replayed for a single consumer group. Any other group must skip that message without
            // storing a dead letter.
            let is_own = read.0.headers.as_deref().and_then(only_group).is_none_or(|only| only == group_name);
            (letter, _held) = (is_own.then_some(read.0), Some(read.1));
        }
        let filed = letter.is_some();
        let effect = Effect::GiveUp { at, prefix: row.committed, filed };
        let written =
            self.write(&settlement_of(row.guard(partition), write_of(&effect, &row, &[]), letter, None)).await?;
        if written != Written::Raced {
            announce(change_of(&row, &effect));
        }
        if written == Written::Committed && !row.dead_letters && !is_filtered {
            tracing::warn!(
                %partition, group = group_name, offset = at.0,
                "dropped a message that reached maxDeliveries, because its queue keeps no dead letters"
            );
        }
        Ok((written == Written::Committed && filed).then_some(GivenUp::Filed(row.queue, row.group)))
    }

    async fn is_filtered(&self, queue: QueueId, partition: PartitionId, at: Offset, group: &str) -> StoreResult<bool> {
        let Some(filter) = Filter::of_group(&self.statements.store, queue, group).await? else { return Ok(false) };
        let read = self.letter(partition, at, group, "").await?;
        Ok(read.is_some_and(|(letter, _)| !filter.admits(letter.headers.as_deref(), group)))
    }
}

/// The reason that is stored with the dead letter.
pub fn reason(deliveries: i32) -> String {
    let times = if deliveries == 1 { "time" } else { "times" };
    format!("maxDeliveries reached: delivered {deliveries} {times} without an ack")
}
