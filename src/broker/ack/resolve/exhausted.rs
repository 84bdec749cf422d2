//! Stores a dead letter for a message that has been delivered `maxDeliveries` times without an ack. The pop that finds
//! such a message calls this, and then continues with the following messages.
//!
//! The expired lease stays on the cursor until the dead letter is committed. If this step fails or the broker crashes,
//! the next pop on any broker finds the same lease and repeats the step. The write is a compare-and-set, so only one
//! attempt takes effect.

use xxhash_rust::xxh3::xxh3_64;

use super::decision::Effect;
use super::outcome::{Change, change_of, write_of};
use super::{Settler, Written, error_of};
use crate::broker::ack::item::{AckError, PresentedLease};
use crate::broker::messages::headers::only_group;
use crate::ids::{PartitionId, QueueId};
use crate::store::ack::cursors::RowLease;
use crate::store::pop::claims::Exhausted;

impl Settler {
    /// Moves the cursor past a message that has reached `maxDeliveries`. Returns the queue's id if a dead letter was
    /// stored.
    pub async fn give_up(
        &self,
        partition: PartitionId,
        group_name: &str,
        exhausted: Exhausted,
        announce: impl Fn(Change),
    ) -> Result<Option<QueueId>, AckError> {
        let cursor_lock = self.cursor_locks.acquire((partition, xxh3_64(group_name.as_bytes())));
        let _cursor_lock =
            tokio::time::timeout(self.checkout_timeout, cursor_lock).await.map_err(|_| AckError::Pool)?;
        // Read only the cursor. Passing `Foreign`, which matches no lease, stops the query from also reading the
        // transaction id hashes of the leased messages.
        let read = self.store.read_span(partition, group_name, PresentedLease::Foreign).await.map_err(error_of)?;
        let expired = Some(RowLease { lease_id: exhausted.lease, live: false });
        let Some(row) = read.map(|read| read.row).filter(|row| row.lease == expired) else { return Ok(None) };
        let Some(at) = row.batch_end.filter(|end| *end > row.committed) else { return Ok(None) };
        let (mut letter, mut _held) = (None, None);
        if row.dead_letters {
            let reason = reason(exhausted.deliveries);
            // If retention has deleted the message, there is nothing to do: the next pop starts after it.
            let Some(read) = self.letter(partition, at, group_name, &reason).await.map_err(error_of)?? else {
                return Ok(None);
            };
            // A dead letter can be replayed for a single consumer group. Any other group must skip that message without
            // storing a dead letter.
            let is_own = read.0.headers.as_deref().and_then(only_group).is_none_or(|only| only == group_name);
            (letter, _held) = (is_own.then_some(read.0), Some(read.1));
        }
        let effect = Effect::GiveUp { at, prefix: row.committed, filed: letter.is_some() };
        let _write_permits = self.write_permits(row.group).await.ok_or(AckError::Pool)?;
        let written = self.write(&row.guard(partition), &write_of(&effect, &row), letter.as_ref()).await;
        let written = written.map_err(error_of)?;
        if written != Written::Raced {
            announce(change_of(&row, &effect));
        }
        if written == Written::Committed && !row.dead_letters {
            tracing::warn!(
                %partition, group = group_name, offset = at.0,
                "dropped a message that reached maxDeliveries, because its queue keeps no dead letters"
            );
        }
        Ok((written == Written::Committed && letter.is_some()).then_some(row.queue))
    }
}

/// The reason that is stored with the dead letter.
pub fn reason(deliveries: i32) -> String {
    let times = if deliveries == 1 { "time" } else { "times" };
    format!("maxDeliveries reached: delivered {deliveries} {times} without an ack")
}
