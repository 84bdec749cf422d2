//! Pops that read from several queues. A queue's `namespace` and `task` options are tags for grouping queues, called
//! *labels*. Such a pop names a tag, and reads from all queues that have it.

use std::sync::Arc;
use std::time::Instant;

use super::claim::{Budget, Claims};
use super::meter::meter;
use super::response::Served;
use super::source::Source;
use crate::broker::error::BrokerResult;
use crate::broker::pop::{Attempt, EmptyPoll, PopPath, PopRequest, Popped};
use crate::broker::ready::Feed;
use crate::broker::ready::Sweep;
use crate::store::catalog::groups::{Registration, StartAt};
use crate::store::catalog::labels::Labels;
use crate::store::catalog::queues::QueueOptions;

/// One lease covers only one kind of queue. A worker renews it as a whole, so it also needs a single length.
fn share_lease(request: &PopRequest, one: &QueueOptions, other: &QueueOptions) -> bool {
    one.ordered == other.ordered
        && (!request.worker.prefers_lease_time || request.lease_seconds_on(one) == request.lease_seconds_on(other))
}

impl PopPath {
    /// Leases messages of one priority from the queues with the pop's `namespace` or `task` tag, up to the pop's limits.
    pub(super) async fn attempt_labels(
        &self,
        request: &PopRequest,
        labels: &Labels,
        deadline: Instant,
    ) -> BrokerResult<Attempt> {
        if request.guards_start() && self.groups.subscribed_to_label(labels, &request.group).is_none() {
            Box::pin(self.check_start(request)).await?;
        }
        let wanted = self.wanted(request);
        let (feed, stored) = Box::pin(self.discovery.subscribe(labels, &request.group, wanted)).await?;
        // A group that reads only new messages (`StartAt::End`) was registered on all matching queues when it
        // subscribed. If it has since been deleted from a queue, it restarts there at this request's start position.
        Box::pin(self.register_on_queues(&feed, if stored.start == StartAt::End { wanted } else { stored })).await?;
        let policy = feed.policy(request.conflation, stored.conflation == Some(true));
        if request.declines(policy) {
            return Ok(Attempt::Served(Popped { policy, ..Popped::default() }));
        }
        let sizes = request.sizes;
        let widest = sizes.width(policy.conflation).max(sizes.width(false));
        let is_paced = !policy.conflation && self.autopilot.chooses_batch(request);
        let lease_id = (widest > 1)
            .then(|| self.store.ids().lease_on_many().paced_if(is_paced).detailed_if(request.wants_details));
        let mut claims = Claims::default();
        // The first queue that has messages decides the size of the batch.
        let mut messages = i64::MAX;
        claims.deadline.timeout = request.wait.then_some(deadline);
        let (mut gone, mut sweep) = (Vec::new(), Sweep::new(request.low_priority_batch == Some(0)));
        loop {
            let taken = i64::try_from(claims.spans.len()).unwrap_or(i64::MAX);
            if messages <= 0 || taken >= widest || claims.deadline.has_passed() {
                break;
            }
            let Some(visit) = feed.visit_next(&mut sweep) else { break };
            let (group, conflating) = (&visit.group, visit.conflating);
            let Some(queue) = Box::pin(self.queues.find_by_id(group.queue)).await? else {
                feed.remove(group.queue);
                continue;
            };
            if claims.spans.first().is_some_and(|span| !share_lease(request, &span.queue.options, &queue.options)) {
                feed.put_back(&visit);
                break;
            }
            let batch = if conflating { sizes.batch } else { self.autopilot.sizes(request, &queue, group).batch };
            let batch = sweep.higher_priority().and(request.low_priority_batch).map_or(batch, |most| batch.min(most));
            let mut budget = Budget { messages: messages.min(batch), partitions: sizes.width(conflating) - taken };
            let claimer = self.leaser.claimer(request, &queue, lease_id, conflating);
            let source = Source { request, queue: &queue, group };
            let claimed = self.leaser.claim_within_limits(source, &claimer, &mut budget, &mut claims).await;
            let is_served = claims.spans.last().is_some_and(|span| span.group == group.id);
            // A failure counts too, so that a queue whose pops always fail leaves the relief pops to the others.
            if is_served || claimed.is_err() {
                feed.note_served(&mut sweep);
            }
            // An unordered queue looks empty while the next pop leases from its only partition. If it were unlisted
            // then, further pops would take messages of a lower priority.
            if !is_served || queue.options.ordered || !feed.has_priorities() {
                group.settle_listing(&feed);
            }
            claimed?;
            if claims.is_before_suspect {
                feed.put_back(&visit);
            }
            if budget.messages < messages.min(batch) {
                messages = budget.messages;
            }
            gone.extend(claims.gone.take());
            meter().queues_visited.increment(1);
        }
        let served = Box::pin(self.deliverer.serve(request, claims)).await?;
        // If a group was deleted from one queue, it may have been deleted from many. Drop the cached entries of all
        // groups that were found missing, so that the pop is retried only once.
        let retry = (!gone.is_empty()).then(|| self.forget_groups(request, &gone));
        match (served, retry) {
            (Served::Messages(mut delivery), _) => {
                delivery.higher_priority = sweep.higher_priority();
                Ok(Attempt::Served(Popped { delivery: Some(delivery), policy, ..Popped::default() }))
            }
            (_, Some(retry)) => Ok(retry),
            (Served::Skipped, None) => Ok(Attempt::Skipped(policy)),
            (Served::Nothing, None) => {
                Ok(Attempt::Nothing(EmptyPoll { policy, feed: Some(feed), ..EmptyPoll::default() }))
            }
        }
    }

    /// Registers the consumer group on the queues that match the pop's `namespace` or `task` filter, page by page.
    ///
    /// A group that reads only new messages must be registered on all queues now, because it starts at the time of this
    /// pop. For other groups, registration stops as soon as a queue may have messages.
    async fn register_on_queues(&self, feed: &Arc<Feed>, wanted: Registration) -> BrokerResult<()> {
        while self.discovery.register_next_page(feed, wanted).await? {
            if wanted.start != StartAt::End && feed.ready() > 0 {
                break;
            }
        }
        Ok(())
    }
}
