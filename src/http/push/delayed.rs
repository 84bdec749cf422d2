//! Handles a push in which some items are delayed. Those become timers, and the others are pushed as usual.

use std::sync::Arc;

use uuid::Uuid;

use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::push::{Producer, PushItem, PushResult, PushStatus, Spooling};
use crate::broker::timers::delayed::Delay;
use crate::broker::timers::{Operation, Status, TimerResult};
use crate::broker::transaction::StateOperations;
use crate::http::state::AppState;
use crate::ids::Offset;

/// Returns one result per item. `delays` has an entry for each item. An error means that nothing was stored.
pub(super) async fn push(
    state: &AppState,
    items: &[PushItem<'_>],
    delays: &[Option<Delay>],
    producer: Producer<'_>,
    spooling: Spooling,
) -> BrokerResult<Vec<PushResult>> {
    let (mut immediate, mut delayed) = (Vec::new(), Vec::new());
    for (index, (item, delay)) in items.iter().zip(delays).enumerate() {
        match delay {
            None => immediate.push(*item),
            Some(delay) => delayed.push((index, item, *delay)),
        }
    }
    let pushed = super::push_immediate(state, &immediate, producer, spooling).await?;
    let mut scheduled = Vec::with_capacity(delayed.len());
    // Each timer takes a lock, so one transaction can only write a limited number.
    for batch in delayed.chunks(state.state_limits.timers.operations_max.max(1)) {
        // A relative delay counts from its own transaction, so it needs ordering only within the batch.
        let timers = batch.iter().enumerate().map(|(nth, (index, item, delay))| match delay {
            Delay::For(_) => delay.schedule(item, nth),
            Delay::Until(_) => delay.schedule(item, *index),
        });
        let timers = timers.collect();
        match schedule(state, timers, producer).await {
            Ok(results) => scheduled.extend(results.iter().map(result_of)),
            Err(error @ (BrokerError::Overloaded { .. } | BrokerError::Limited { .. } | BrokerError::Fenced(_)))
                if pushed.is_empty() && scheduled.is_empty() =>
            {
                return Err(error);
            }
            Err(error) => {
                // The remaining items fail too, so that they do not overtake this batch when it is sent again.
                let status = PushStatus::Failed { error: error.to_string().into() };
                scheduled.resize_with(delayed.len(), || PushResult::new(Uuid::now_v7(), status.clone()));
                break;
            }
        }
    }
    let (mut pushed, mut scheduled) = (pushed.into_iter(), scheduled.into_iter());
    Ok(delays.iter().filter_map(|delay| if delay.is_some() { scheduled.next() } else { pushed.next() }).collect())
}

async fn schedule(state: &AppState, timers: Vec<Operation>, producer: Producer<'_>) -> BrokerResult<Vec<TimerResult>> {
    let broker = state.broker.get().ok_or(BrokerError::NotConnectedYet)?;
    let operations = Arc::new(StateOperations { kv: Vec::new(), timers });
    let admitted = broker.admission().admit_state(producer.tenant, operations.demand()).await?;
    admitted.map_err(|denial| BrokerError::Failed(denial.to_string()))?;
    broker.change_timers(&operations, producer).await?.map_err(|refusal| BrokerError::Failed(refusal.to_string()))
}

fn result_of(timer: &TimerResult) -> PushResult {
    let status = match timer.status {
        Status::Duplicate(offset) => PushStatus::Duplicate { offset },
        _ => PushStatus::Queued { offset: Offset::NONE },
    };
    PushResult::new(timer.set.map(|(id, _)| id).unwrap_or_default(), status)
}
