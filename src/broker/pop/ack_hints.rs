//! Decides `acksMayWait`, which lets a worker collect acks for a moment, so that they share a request. The decision uses
//! only what is in memory. A wrong one delays a message by that moment, and never affects what is delivered.

use super::delivery::Delivered;
use super::unordered::is_awaited;
use super::{PopDelivery, PopRequest};
use crate::broker::ready::ReadyIndex;

pub(super) fn add(ready: &ReadyIndex, request: &PopRequest, delivery: &mut PopDelivery) {
    if request.wants_details && delivery.lease.is_some() {
        for part in &mut delivery.delivered {
            part.acks_may_wait = may_wait(ready, part);
        }
    }
}

fn may_wait(ready: &ReadyIndex, part: &Delivered) -> bool {
    let (options, claimed) = (&part.span.queue.options, &part.span.claimed);
    // On an ordered queue, several messages in one lease also show that the partition is busy.
    let holds_up_nothing = claimed.lease_id.is_unordered()
        || (ready.record_delivery(part.span.group, claimed.partition) && claimed.first == claimed.last);
    // Suspects and stuck partitions wait for the end of a redelivery.
    let is_redelivery = claimed.attempt > 1 || claimed.is_suspect;
    holds_up_nothing && !is_redelivery && !options.limits_groups() && !options.limits_partitions() && !is_awaited(part)
}
