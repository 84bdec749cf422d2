//! Discovery pops: any partition of every queue whose labels match.

use std::sync::Arc;

use super::claim::{Budget, Claims};
use super::meter::meter;
use super::serve::Served;
use crate::broker::error::BrokerResult;
use crate::broker::pop::{Attempt, Miss, PopPath, PopRequest, Popped};
use crate::broker::ready::label_feed::Feed;
use crate::store::catalog::groups::{Registration, StartAt};
use crate::store::catalog::labels::Labels;

impl PopPath {
    /// The queues that have something, in turn, until the budget is used up.
    pub(super) async fn attempt_labels(&self, request: &PopRequest, labels: &Labels) -> BrokerResult<Attempt> {
        let wanted = self.wanted(request);
        let (feed, stored) = Box::pin(self.discovery.subscribe(labels, &request.group, wanted)).await?;
        // In mode `new`, the first pop and the trigger have registered the group everywhere. Where it is missing, it was deleted.
        Box::pin(self.meet_queues(&feed, if stored.start == StartAt::End { wanted } else { stored })).await?;
        let policy = feed.policy(request.conflation, stored.conflation == Some(true));
        let sizes = request.sizes;
        let widest = sizes.width(policy.conflation).max(sizes.width(false));
        let worker = (widest > 1).then(|| self.store.ids().lease_on_many());
        let mut permit = None;
        let mut auto = None;
        let mut claims = Claims::default();
        let mut messages = sizes.batch;
        let mut gone = Vec::new();
        for _ in 0..feed.ready() {
            let taken = i64::try_from(claims.spans.len()).unwrap_or(i64::MAX);
            if messages <= 0 || taken >= widest || claims.deadline.has_passed() {
                break;
            }
            let Some((group, conflating)) = feed.next_ready() else { break };
            let Some(queue) = Box::pin(self.queues.find_by_id(group.queue)).await? else {
                feed.remove(group.queue);
                continue;
            };
            if request.auto_ack && auto.is_none() {
                (permit, auto) = self.begin(request).await?;
            }
            let mut budget = Budget { messages, partitions: sizes.width(conflating) - taken };
            let claimer = self.claimer(request, &queue, worker, conflating);
            let claimed = claimer.claim_ready(&queue, &group, &mut budget, &mut auto, &mut claims).await;
            group.settle_listing(&feed);
            claimed?;
            messages = budget.messages;
            gone.extend(claims.gone.take());
            meter().queues_visited.increment(1);
        }
        let answer = Box::pin(self.serve(request, claims, auto, worker)).await?;
        drop(permit);
        // Whoever deletes a group deletes it in all queues: they are met anew together.
        let mut first_contact = None;
        for group in gone {
            first_contact = Some(self.forget_group(group));
        }
        match (answer, first_contact) {
            (Served::Answer(answer), _) => Ok(Attempt::Served(Popped { answer: Some(answer), policy, chosen: None })),
            (_, Some(first_contact)) => Ok(first_contact),
            (Served::Skipped, None) => Ok(Attempt::Skipped(policy)),
            (Served::Nothing, None) => Ok(Attempt::Nothing(Miss::on_feed(policy, feed))),
        }
    }

    /// First contact, page by page. A group that begins with what is pushed from now on meets every queue before it is
    /// given anything: its boundary is this pop. Any other is served from what it has met.
    async fn meet_queues(&self, feed: &Arc<Feed>, wanted: Registration) -> BrokerResult<()> {
        while self.discovery.meet(feed, wanted).await? {
            if wanted.start != StartAt::End && feed.ready() > 0 {
                break;
            }
        }
        Ok(())
    }
}
