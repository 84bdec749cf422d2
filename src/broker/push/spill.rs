//! Pushes that go to the disk spool instead of the database.

use std::sync::Arc;

use uuid::Uuid;

use super::meter::meter;
use crate::broker::error::BrokerResult;
use crate::broker::push::{Producer, PushItem, PushResult, PushStatus, group_items};
use crate::broker::spool::{Spool, Spooled};
use crate::ids::Offset;

/// Whether a queue encrypts, by name; `None` when that is not known here.
pub type Encrypts<'a> = &'a (dyn Fn(&str) -> Option<bool> + Sync);

/// Spools the push of a broker that has not booted yet.
pub async fn spool_before_boot(
    spool: &Spool,
    items: &[PushItem<'_>],
    producer: Producer<'_>,
) -> BrokerResult<Vec<PushResult>> {
    let _admitted = spool.fences().admit_push(producer.tenant)?;
    meter().asked(items);
    let results = spool_all(spool, &|_| None, items, producer).await;
    meter().answered(Some(&results), items.len());
    Ok(results)
}

/// Spools a whole request: maintenance, a database that is away, a broker that has not booted yet.
pub async fn spool_all(
    spool: &Spool,
    encrypts: Encrypts<'_>,
    items: &[PushItem<'_>],
    producer: Producer<'_>,
) -> Vec<PushResult> {
    let minted: Vec<Uuid> = items.iter().map(|_| Uuid::now_v7()).collect();
    let (groups, followers) = group_items(items);
    let mut leaders: Vec<_> = groups.iter().flat_map(|group| group.items.iter().map(|index| (*index, None))).collect();
    leaders.sort_unstable();
    let mut results = vec![None; items.len()];
    spool_some(spool, encrypts, items, &minted, &leaders, producer, &mut results).await;
    follow(&mut results, &followers);
    results
        .into_iter()
        .zip(minted)
        .map(|(result, id)| result.unwrap_or_else(|| failed(id, "no outcome".into())))
        .collect()
}

/// Spools the items at these indexes: of one partition all are on disk, or none. With each comes where a lost commit may have
/// stored it.
pub async fn spool_some(
    spool: &Spool,
    encrypts: Encrypts<'_>,
    items: &[PushItem<'_>],
    minted: &[Uuid],
    indexes: &[(usize, Option<Offset>)],
    producer: Producer<'_>,
    results: &mut [Option<PushResult>],
) {
    let messages: Vec<Spooled<'_>> = indexes
        .iter()
        .map(|(index, tried)| {
            let item = &items[*index];
            Spooled {
                queue: producer.queue(item.queue),
                partition: item.partition,
                transaction_id: item.transaction_id,
                id: minted[*index],
                payload: item.payload,
                encrypts: encrypts(item.queue),
                tried: *tried,
                headers: item.headers,
            }
        })
        .collect();
    let outcomes = spool.store(&messages, producer.sub, producer.held).await;
    for ((index, _), outcome) in indexes.iter().zip(outcomes) {
        results[*index] = Some(match outcome {
            Ok(id) => PushResult { message_id: id, minted_id: id, status: PushStatus::Buffered },
            Err(error) => failed(minted[*index], error),
        });
    }
}

/// Items that repeat a key of their request get the answer of the first.
pub fn follow(results: &mut [Option<PushResult>], followers: &[(usize, usize)]) {
    for (follower, leader) in followers {
        results[*follower] = results[*leader].clone().map(|leader| PushResult {
            minted_id: leader.minted_id,
            status: match leader.status {
                PushStatus::Queued { offset } => PushStatus::Duplicate { offset },
                other => other,
            },
            ..leader
        });
    }
}

fn failed(id: Uuid, error: Arc<str>) -> PushResult {
    PushResult { message_id: id, minted_id: id, status: PushStatus::Failed { error } }
}
