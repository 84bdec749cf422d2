//! Checks new messages, timers and keys against the limits of their tenant, their queues and the disk.

use crate::broker::admin::maintenance::{Maintenance, Mode};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::kv::quotas::{Demand, Denial, Quotas};
use crate::broker::limits::{Limited, Limits, SEGMENT_BYTES};
use crate::broker::push::PushItem;
use crate::broker::spool::Spool;
use crate::broker::timers::Operation;
use crate::ids::TenantId;

/// The approximate overhead of a stored message: its id, flags and length fields.
const FRAME_BYTES: usize = 20;

/// The queue and the size of each new message.
fn sizes<'a>(items: &'a [PushItem<'a>], timers: &'a [Operation]) -> impl Iterator<Item = (&'a str, usize)> + Clone {
    let pushed =
        items.iter().map(|item| (item.queue, FRAME_BYTES + item.bytes() + item.transaction_id.map_or(0, str::len)));
    pushed.chain(timers.iter().filter_map(|operation| match operation {
        Operation::Schedule { name, message, unpacked_bytes, .. } => {
            let bytes = message.payload.len().max(*unpacked_bytes) + message.header_bytes();
            Some((&*name.queue, SEGMENT_BYTES + FRAME_BYTES + bytes))
        }
        Operation::Cancel { .. } => None,
    }))
}

/// The queue and the overhead of each new segment, of which a request creates about one in each partition. The
/// partitions are listed only when the iterator is read.
fn overheads<'a>(items: &'a [PushItem<'a>]) -> impl Iterator<Item = (&'a str, usize)> + Clone {
    let partitions = std::iter::once(items).flat_map(|items| {
        let mut partitions: Vec<(&str, &str)> = items.iter().map(|item| (item.queue, item.partition)).collect();
        partitions.sort_unstable();
        partitions.dedup();
        partitions
    });
    partitions.map(|(queue, _)| (queue, SEGMENT_BYTES))
}

/// The size that counts against the tenant's limit, if it has one.
fn total_bytes(limited: &Limited<'_>, items: &[PushItem<'_>], timers: &[Operation]) -> usize {
    if limited.allowance.stored_bytes.is_none() {
        return 0;
    }
    sizes(items, timers).chain(overheads(items)).map(|(_, bytes)| bytes).sum()
}

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Admission {
    pub(super) limits: Limits,
    pub(super) kv_quotas: Quotas,
    pub(super) maintenance: Maintenance,
    pub(super) spool: Spool,
}

impl Admission {
    /// Every request that stores messages or timers must call this first.
    pub(super) async fn admit(
        &self,
        tenant: TenantId,
        items: &[PushItem<'_>],
        timers: &[Operation],
    ) -> BrokerResult<()> {
        if sizes(items, timers).next().is_none() {
            return Ok(());
        }
        // The tenant's limits come last, so that retries against a full queue do not use up those of its other queues.
        self.limits.admit_stored(tenant, sizes(items, timers), overheads(items))?;
        match self.limits.of(tenant) {
            Some(limited) => Box::pin(self.admit_for_tenant(&limited, items, timers)).await,
            None => Ok(()),
        }
    }

    /// Like [`Admission::admit`], for a writer that must not create its queue if that was just deleted.
    pub(super) fn admit_to_existing(
        &self,
        tenant: TenantId,
        items: &[PushItem<'_>],
        timers: &[Operation],
    ) -> BrokerResult<()> {
        self.limits.admit_stored(tenant, sizes(items, timers), overheads(items))?;
        let Some(limited) = self.limits.of(tenant) else { return Ok(()) };
        limited.messages(items.len() + timers.len(), total_bytes(&limited, items, timers))
    }

    /// Checks the size limits for copies that the broker stores itself.
    pub(super) fn admit_copies(&self, tenant: TenantId, items: &[PushItem<'_>]) -> BrokerResult<()> {
        self.limits.admit_copies(tenant, sizes(items, &[]))
    }

    /// Checks that a request's key-value and timer operations are not paused by an operator and fit the tenant's
    /// quotas. Cancelling timers is always allowed.
    pub async fn admit_state(&self, tenant: TenantId, demand: Demand) -> BrokerResult<Result<(), Denial>> {
        if demand.stores {
            self.limits.disk().admit_state()?;
        }
        match (demand.keys, demand.sets_ms) {
            (false, None) => Ok(Ok(())),
            (true, _) if self.maintenance.is_on(Mode::Keys) => Ok(Err(Denial::KeysPaused)),
            (_, Some(_)) if self.maintenance.is_on(Mode::TimersSet) => Ok(Err(Denial::TimersPaused)),
            _ => self.kv_quotas.admit(tenant, demand).await,
        }
    }

    async fn admit_for_tenant(
        &self,
        limited: &Limited<'_>,
        items: &[PushItem<'_>],
        timers: &[Operation],
    ) -> BrokerResult<()> {
        let queues: Vec<&str> = sizes(items, timers).map(|(queue, _)| queue).collect();
        let count = queues.len();
        // The check of the tenant's queue limit needs the database. Skip it in an outage, so the push can be spooled.
        if !(timers.is_empty() && self.spool.is_buffering_all()) {
            match limited.create_queues(queues).await {
                Err(BrokerError::NoDatabase(error)) => {
                    tracing::debug!(%error, "the queues of a tenant are not counted")
                }
                made => made?,
            }
        }
        limited.messages(count, total_bytes(limited, items, timers))
    }
}
