//! Checks a pop against its group's filter, and decides how far beyond its limits such a pop leases.
//!
//! Only a read shows which messages match, so the pop leases as many as should fill its batch, judging by the group's recent pops.
//! `deliver/filtering.rs` gives back the excess.

use super::Source;
use crate::broker::catalog::filter::{FilterError, GroupFilter};
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::pop::limits::Budget;
use crate::broker::pop::request::PopRequest;
use crate::ids::QUEUE_MODE_GROUP;
use crate::store::Store;

/// The most messages and partitions that one attempt leases, unless the pop itself asks for more.
const MESSAGES_MAX: i64 = 4096;
const PARTITIONS_MAX: i64 = 512;
/// Shortening an ordered lease costs nothing extra, so such a pop leases more messages than it expects to need.
const GENEROUS: f64 = 1.25;
/// Giving back a partition, or a message of an unordered queue, wastes two writes.
const CAUTIOUS: f64 = 0.75;
/// How many messages of an ordered queue a group's first pop expects to read for each match.
const FIRST_GUESS: f64 = 64.0;

/// Returns what to lease, so that about `wanted` is left after the filter.
pub(super) fn widen(source: Source<'_>, filter: &GroupFilter, wanted: Budget) -> Budget {
    let scale = |count: i64, factor: f64, most: i64| ((count as f64 * factor) as i64).min(most).max(count);
    let (options, per_match) = (&source.queue.options, filter.messages.read_per_match());
    // `maxConcurrency` counts what is leased: partitions, or the messages of an unordered queue.
    let has_slots = options.max_concurrency > 0;
    let messages = match (options.ordered, has_slots) {
        (true, _) => scale(wanted.messages + 1, GENEROUS * per_match.unwrap_or(FIRST_GUESS), MESSAGES_MAX),
        (false, false) => scale(wanted.messages, CAUTIOUS * per_match.unwrap_or(1.0), MESSAGES_MAX),
        (false, true) => wanted.messages,
    };
    // The id of an ordered lease on one partition cannot cover a second.
    let partitions = if has_slots || options.ordered && source.shared_lease.is_none() {
        wanted.partitions
    } else {
        let factor = CAUTIOUS * filter.partitions.read_per_match().unwrap_or(1.0);
        scale(wanted.partitions.min(wanted.messages), factor, PARTITIONS_MAX)
    };
    Budget { messages, partitions }
}

/// Refuses a pop's filter if the group cannot have one on this queue.
pub fn check_filter_allowed(request: &PopRequest, queue: &Queue, conflating: bool) -> Result<(), FilterError> {
    match request.filter {
        Some(_) if conflating => Err(FilterError::Conflation),
        Some(_) if request.group == QUEUE_MODE_GROUP && queue.profile.0.is_some() => Err(FilterError::SqsGroup),
        _ => Ok(()),
    }
}

/// Explains why a pop is refused that does not [accept](PopRequest::accepts) its group's `cached` filter. Returns `Ok` instead if that
/// filter is outdated, and the pop must try again.
pub async fn refuse_filter(
    store: &Store,
    request: &PopRequest,
    queue: &Queue,
    cached: Option<&GroupFilter>,
) -> BrokerResult<()> {
    let found = store.find_groups(&[queue.id], &request.group).await?;
    let Some((_, group)) = found.first().filter(|(_, group)| group.filter_key == cached.map(|filter| filter.key))
    else {
        return Ok(());
    };
    check_filter_allowed(request, queue, group.row.conflation)?;
    let stored = cached.map(|cached| cached.filter.to_value());
    let has = stored.as_ref().map_or("no filter".to_owned(), |filter| format!("the filter {filter}"));
    let asked = request.filter.as_ref().map_or("none".to_owned(), |filter| filter.to_value().to_string());
    let name = match request.group.as_str() {
        QUEUE_MODE_GROUP => "the default group".to_owned(),
        group => format!("the group {group}"),
    };
    let text = format!(
        "{name} has {has} on queue {}, but this consumer has {asked}. Use the same where, use another group, or change the \
         group's filter with the client's setFilter or with regent group --where",
        queue.name
    );
    Err(BrokerError::FilterMismatch { text, stored: stored.map(Box::new) })
}
