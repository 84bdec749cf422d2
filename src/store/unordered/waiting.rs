//! Checks leased messages that have the header `queen-wait` (`functions/waiting.sql`).

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// A leased message that waits for the earlier ones of its partition.
#[derive(Clone, Copy, Debug)]
pub struct FollowUp {
    pub partition: PartitionId,
    pub group: GroupId,
    pub offset: Offset,
    /// The lease to take back if the message must wait. `None` if the order of delivery is enough.
    pub lease: Option<LeaseId>,
}

impl Store {
    /// Returns the number of dead letters before each message, or `None` if it must not be delivered and has left its lease.
    pub async fn check_waiting(&self, messages: &[FollowUp]) -> StoreResult<Vec<Option<i32>>> {
        let deliverable: Vec<(i64, i32)> = sqlx::query_as("SELECT * FROM queen.check_waiting($1, $2, $3, $4)")
            .bind(messages.iter().map(|message| message.partition.0).collect::<Vec<_>>())
            .bind(messages.iter().map(|message| message.group.0).collect::<Vec<_>>())
            .bind(messages.iter().map(|message| message.offset.0).collect::<Vec<_>>())
            .bind(messages.iter().map(|message| message.lease.map(|lease| lease.0)).collect::<Vec<_>>())
            .fetch_all(&self.claims)
            .timed("claiming")
            .await?;
        let mut counts = vec![None; messages.len()];
        for (entry, dead_letters) in deliverable {
            if let Some(count) = usize::try_from(entry - 1).ok().and_then(|nth| counts.get_mut(nth)) {
                *count = Some(dead_letters);
            }
        }
        Ok(counts)
    }
}
