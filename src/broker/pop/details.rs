//! Finds each message's own attempts and failures, for pops with `details=true`. Only redeliveries need a query, which
//! concurrent pops share.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::delivery::Delivered;
use super::{Deliverer, PopRequest};
use crate::broker::concurrency::batcher::Bounds;
use crate::broker::concurrency::shared_statement::{Connections, Outputs, Request, SharedStatement};
use crate::broker::error::BrokerResult;
use crate::ids::Offset;
use crate::store::Store;
use crate::store::cursors::claims::setbacks::{Redelivery, Setbacks};

/// The limits of one query.
const POPS_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;
/// An estimate of the size of one message's row in the result.
const ROW_BYTES: usize = 64;
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The redelivered ranges of one pop.
#[derive(Clone, Debug)]
pub struct SetbacksOf(Arc<[Redelivery]>);

pub type SetbackReads = SharedStatement<SetbacksOf>;

impl SetbackReads {
    pub fn over(store: &Store, workers: usize, waiting_max: usize) -> SetbackReads {
        let connections =
            Connections { store: store.clone(), permits: Arc::new(Semaphore::new(workers)), wait_max: WAIT_MAX };
        connections.share(Bounds { workers, waiting_max, jobs_max: POPS_MAX, weight_max: BYTES_MAX })
    }
}

impl Request for SetbacksOf {
    type Output = Vec<Setbacks>;

    fn bytes(&self) -> usize {
        self.0.iter().map(|range| (range.last.0 - range.first.0 + 1) as usize * ROW_BYTES).sum()
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        let ranges: Vec<Redelivery> = requests.iter().flat_map(|request| request.0.iter().copied()).collect();
        Box::pin(async move {
            let mut all = store.read_setbacks(&ranges).await?.into_iter();
            Ok(requests.iter().map(|request| all.by_ref().take(request.0.len()).collect()).collect())
        })
    }
}

impl Deliverer {
    pub(super) async fn add_setbacks(&self, request: &PopRequest, delivered: &mut [Delivered]) -> BrokerResult<()> {
        if !request.wants_details || request.auto_ack {
            return Ok(());
        }
        let repeated: Vec<&mut Delivered> = delivered.iter_mut().filter(|part| part.span.claimed.attempt > 1).collect();
        if !repeated.is_empty() {
            let ranges = SetbacksOf(repeated.iter().map(|part| part.redelivery()).collect());
            let found = Box::pin(self.setbacks.call(ranges)).await?;
            repeated.into_iter().zip(found).for_each(|(part, setbacks)| part.setbacks = Some(Box::new(setbacks)));
        }
        Ok(())
    }
}

impl Delivered {
    fn redelivery(&self) -> Redelivery {
        let (span, claimed) = (&self.span, &self.span.claimed);
        let is_unordered = claimed.lease_id.is_unordered();
        Redelivery {
            partition: claimed.partition,
            group: span.group,
            first: span.deliver_from(),
            last: claimed.last,
            is_unordered,
        }
    }

    /// Counts the deliveries in which the message may have run, including this one. Behind the first message of an
    /// ordered partition, those are the leases that expired, because a nack stops the consumer at an earlier message.
    pub fn attempt_at(&self, offset: Offset) -> i32 {
        let Some(setbacks) = &self.setbacks else { return 1 };
        let has_own_count = self.span.claimed.lease_id.is_unordered() || offset == self.span.deliver_from();
        if has_own_count { self.span.claimed.attempt } else { setbacks.expiries(offset) + 1 }
    }

    pub fn failures_at(&self, offset: Offset) -> i32 {
        self.setbacks.as_ref().map_or(0, |setbacks| setbacks.failures(offset))
    }
}
