//! Enforces the queue option `maxStoredBytes`.
//!
//! As for a tenant, the size is the last measurement plus the bytes accepted since. The brokers exchange both through
//! the database once a second, so a push only reads memory. Accepted bytes are taken before compression and
//! deduplication, and can be far too high. They therefore count only if no measurement has replaced them within seconds.
//! Retention subtracts what it deletes (`queen.release_bytes`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;

use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{QueueName, TenantId};
use crate::store::statistics::sizes::SizeScan;
use crate::store::{Store, StoreResult};
use crate::supervisor::Supervisor;

const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
const MEASURE_INTERVAL: Duration = Duration::from_millis(500);
/// With two tasks, the measurement of a large queue does not delay all others.
const MEASURING_TASKS: usize = 2;

type Estimates = HashMap<TenantId, HashMap<String, Estimate>>;

#[derive(Debug)]
struct Estimate {
    limit: i64,
    shared_bytes: i64,
    /// The bytes that this broker has accepted, and not yet added to the shared estimate.
    own_bytes: Arc<AtomicI64>,
}

impl Estimate {
    fn is_full(&self) -> bool {
        self.shared_bytes >= self.limit
    }
}

#[derive(Debug)]
pub struct QueueSizes {
    store: Store,
    estimates: ArcSwap<Estimates>,
    exchanging: tokio::sync::Mutex<()>,
}

impl QueueSizes {
    pub(super) fn new(store: Store) -> QueueSizes {
        QueueSizes { store, estimates: ArcSwap::default(), exchanging: tokio::sync::Mutex::default() }
    }

    pub(super) fn work(self: &Arc<Self>, supervisor: &Supervisor) {
        supervisor.repeat("queue_limits", EXCHANGE_INTERVAL, self, |sizes| async move {
            let had_limits = !sizes.estimates.load().is_empty();
            if had_limits || sizes.store.has_work(EXCHANGE_INTERVAL, |survey| survey.has_size_limits).await {
                paced(sizes.exchange()).await?;
            }
            if sizes.has_full_queue() {
                sizes.store.recheck_full_queues().await?;
            }
            StoreResult::Ok(())
        });
        for _ in 0..MEASURING_TASKS {
            supervisor.repeat(
                "measure_queues",
                MEASURE_INTERVAL,
                self,
                |sizes| async move { paced(sizes.measure()).await },
            );
        }
    }

    fn has_full_queue(&self) -> bool {
        self.estimates.load().values().flat_map(HashMap::values).any(Estimate::is_full)
    }

    /// Counts messages, given by queue and size. If one of the queues is full, it counts none and fails.
    pub(super) fn admit<'a>(
        &self,
        tenant: TenantId,
        messages: impl Iterator<Item = (&'a str, usize)> + Clone,
    ) -> BrokerResult<()> {
        let estimates = self.estimates.load();
        let Some(queues) = estimates.get(&tenant) else { return Ok(()) };
        let limited = messages.filter_map(|(name, bytes)| Some((name, queues.get(name)?, bytes)));
        for (name, queue, _) in limited.clone() {
            if queue.is_full() {
                return Err(BrokerError::queue_full(name, queue.limit));
            }
        }
        for (_, queue, bytes) in limited {
            queue.own_bytes.fetch_add(bytes as i64, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Has the queue measured again after a change that its message counts do not show.
    pub fn invalidate(&self, queue: QueueName<&str>) {
        let estimates = self.estimates.load();
        if let Some(estimate) = estimates.get(&queue.tenant).and_then(|queues| queues.get(queue.name)) {
            estimate.own_bytes.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Applies a queue's new limit on this broker now, instead of at the next exchange. A deleted queue has the limit 0.
    pub async fn changed(&self, queue: QueueName<&str>, limit: i64) {
        let known = self.estimates.load().get(&queue.tenant).and_then(|queues| Some(queues.get(queue.name)?.limit));
        if known.unwrap_or(0) != limit
            && let Err(error) = self.exchange().await
        {
            tracing::debug!(%error, "could not reload the size limits of queues; will retry");
        }
    }

    /// Publishes the bytes that this broker has accepted, and reads all limits and estimates.
    pub async fn exchange(&self) -> StoreResult<()> {
        let _alone = with_lock_timeout(self.exchanging.lock()).await?;
        let known = self.estimates.load_full();
        let (mut accepted, mut counters) = (Vec::new(), Vec::new());
        for (tenant, queues) in known.iter() {
            for (name, queue) in queues {
                let bytes = queue.own_bytes.load(Ordering::Relaxed);
                if bytes > 0 {
                    accepted.push((QueueName { tenant: *tenant, name: name.as_str() }, bytes));
                    counters.push((&queue.own_bytes, bytes));
                }
            }
        }
        if !known.is_empty() {
            self.store.add_accepted_bytes(&accepted).await?;
        }
        let limited = self.store.limited_queues().await;
        for (counter, bytes) in counters {
            counter.fetch_sub(bytes, Ordering::Relaxed);
        }
        let mut estimates = Estimates::new();
        for queue in limited? {
            let before = known.get(&queue.tenant).and_then(|queues| queues.get(&queue.name));
            let own_bytes = before.map(|before| before.own_bytes.clone()).unwrap_or_default();
            let estimate = Estimate { limit: queue.max_stored_bytes, shared_bytes: queue.bytes, own_bytes };
            estimates.entry(queue.tenant).or_default().insert(queue.name, estimate);
        }
        self.estimates.store(Arc::new(estimates));
        Ok(())
    }

    async fn measure(&self) -> StoreResult<()> {
        if self.estimates.load().is_empty() {
            return Ok(());
        }
        for queue in self.store.take_due_measurements().await? {
            // Timers come first, so that one that fires meanwhile is not missed.
            let (timers, timer_bytes) = self.store.measure_timers(&queue).await?;
            let bytes = SizeScan::new(queue.id).finish(&self.store).await?.bytes;
            self.store.save_measurement(&queue, bytes + timer_bytes, timers).await?;
        }
        Ok(())
    }
}

/// Rests after a pass in proportion to its duration, which grows with the number of limited queues.
async fn paced(pass: impl Future<Output = StoreResult<()>>) -> StoreResult<()> {
    let started = Instant::now();
    pass.await?;
    tokio::time::sleep((started.elapsed() * 20).min(Duration::from_secs(2))).await;
    Ok(())
}
