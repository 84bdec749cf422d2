//! Tells a pop that has found nothing whether its group still has unfinished messages (`reportUnfinished`).
//!
//! The database decides. It reads a small queue whole, and of a larger one only the partitions that the ready index tracks.

use crate::broker::error::BrokerResult;
use crate::broker::pop::request::{PopRequest, Scope};
use crate::broker::pop::response::Unfinished;
use crate::broker::ready::{ReadyGroup, ReadyIndex};
use crate::ids::QueueId;
use crate::store::Store;
use crate::store::inspect::progress::SAMPLE;

/// The number of queues that one statement samples.
pub const QUEUES_MAX: usize = 50;

/// Looks for the messages that are in no partition yet. A long poll does so before it waits, so that a message that
/// another broker stores meanwhile has time to reach the ready index.
pub async fn unstored(store: &Store, request: &PopRequest) -> BrokerResult<Unfinished> {
    let tenant = request.scope.tenant();
    let queues = match &request.scope {
        Scope::Queue(queue) | Scope::Partition(queue, _) => vec![queue.name.clone()],
        Scope::Labels(labels) => store.awaited_queues(labels).await?,
    };
    Ok(if store.has_staged(tenant, &queues).await? {
        Unfinished::Arriving
    } else if store.has_delayed(tenant, &queues).await? {
        Unfinished::Waiting
    } else {
        Unfinished::None
    })
}

/// Adds the stored messages of the group to what [`unstored`] has `found`.
pub async fn add_stored(
    store: &Store,
    ready: &ReadyIndex,
    queues: &[QueueId],
    group: &str,
    mut found: Unfinished,
) -> BrokerResult<Unfinished> {
    for queues in queues.chunks(QUEUES_MAX) {
        for sample in store.sample_queues(queues, group).await? {
            if sample.has_unfinished {
                found = found.max(Unfinished::Waiting);
            }
            if !sample.is_whole {
                match sample.group().map(|id| ready.group(sample.queue, id)).filter(|group| group.is_scanned()) {
                    None => found = Unfinished::Arriving,
                    Some(group) if found == Unfinished::None => found = among_tracked(store, &group).await?,
                    Some(_) => {}
                }
            }
        }
    }
    Ok(found)
}

async fn among_tracked(store: &Store, group: &ReadyGroup) -> BrokerResult<Unfinished> {
    // Nearly every tracked partition is unfinished, so the first few usually spare the copy of a million ids.
    for limit in [SAMPLE as usize, usize::MAX] {
        let tracked = group.tracked(limit);
        for partitions in tracked.chunks(SAMPLE as usize) {
            if store.has_unfinished(group.id, partitions).await? {
                return Ok(Unfinished::Waiting);
            }
        }
        if tracked.len() < limit {
            break;
        }
    }
    Ok(Unfinished::None)
}
