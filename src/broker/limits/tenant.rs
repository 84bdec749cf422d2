//! Checks the requests of one tenant against its limits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::account::{Rate, Storage};
use super::{Allowance, Charge, LimitState};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{QueueName, TenantId};
use crate::store::StoreResult;
use crate::store::statistics::sizes::SizeScan;

/// The `Retry-After` for limits where the broker cannot predict when capacity will be free. It is also the timeout for
/// the per-tenant lock that serializes the creation of queues.
const RETRY_AFTER_DEFAULT: Duration = Duration::from_secs(5);
/// A tenant's usage is dropped from memory after this time without a request.
const IDLE_MAX: Duration = Duration::from_secs(3600);

/// One tenant's usage on this broker.
#[derive(Debug, Default)]
pub(super) struct Account {
    used: Mutex<Used>,
    /// Held while a request counts the tenant's queues and creates new ones, so that concurrent requests cannot exceed
    /// the limit on the number of queues.
    queue_creation: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Used {
    requests: Rate,
    finishing: Rate,
    messages: Rate,
    storage: Storage,
    parked: i64,
    last_request: Option<Instant>,
}

impl Account {
    /// Whether the tenant has been idle for so long that its usage counters can be freed.
    pub(super) fn is_idle(&self) -> bool {
        let (used, now) = (self.used.lock(), Instant::now());
        used.last_request.is_none_or(|at| now - at > IDLE_MAX) && used.messages.is_replenished(now)
    }

    /// Resets the rate limiters. This is called when the limits change, so that usage under the old rates does not
    /// delay requests.
    pub(super) fn reset_rates(&self) {
        let mut used = self.used.lock();
        (used.requests, used.finishing, used.messages) = Default::default();
    }
}

/// Counts one long poll against its tenant's limit until it is dropped.
#[derive(Debug)]
pub struct LongPollSlot(Arc<Account>);

impl Drop for LongPollSlot {
    fn drop(&mut self) {
        self.0.used.lock().parked -= 1;
    }
}

/// A handle that enforces one tenant's limits. Its methods return [`BrokerError::Limited`] when a limit is reached.
#[derive(Debug)]
pub struct Limited<'a> {
    pub(super) books: &'a LimitState,
    pub(super) tenant: TenantId,
    pub allowance: Allowance,
    pub(super) account: Arc<Account>,
}

impl Limited<'_> {
    /// Counts a request against the rate limit, before its body is read.
    pub fn request(&self, charge: Charge) -> BrokerResult<()> {
        let now = Instant::now();
        self.account.used.lock().last_request = Some(now);
        if charge == Charge::Push {
            self.messages(0, 0)?;
        }
        let Some(most) = self.allowance.requests_per_second else { return Ok(()) };
        let mut used = self.account.used.lock();
        let rate = if charge == Charge::Finishing { &mut used.finishing } else { &mut used.requests };
        rate.take(1, most, now).map_err(|wait| refusal("requests_per_second", most, wait))
    }

    /// Counts messages that are about to be stored against the limits on message rate and stored bytes.
    pub fn messages(&self, count: usize, bytes: usize) -> BrokerResult<()> {
        let mut used = self.account.used.lock();
        if let Some(most) = self.allowance.stored_bytes.filter(|most| !used.storage.is_below(*most)) {
            return Err(refusal("stored_bytes", most, RETRY_AFTER_DEFAULT));
        }
        if let Some(most) = self.allowance.messages_per_second {
            used.messages
                .take(count, most, Instant::now())
                .map_err(|wait| refusal("messages_per_second", most, wait))?;
        }
        if self.allowance.stored_bytes.is_some() {
            used.storage.pushed = used.storage.pushed.saturating_add_unsigned(bytes as u64);
        }
        Ok(())
    }

    /// Whether the tenant has reached its limit on stored bytes.
    pub fn is_full(&self) -> bool {
        self.allowance.stored_bytes.is_some_and(|most| !self.account.used.lock().storage.is_below(most))
    }

    /// Counts bytes that have been stored without a call to [`Limited::messages`].
    pub fn stored(&self, bytes: u64) {
        if self.allowance.stored_bytes.is_some() {
            let mut used = self.account.used.lock();
            used.storage.pushed = used.storage.pushed.saturating_add_unsigned(bytes);
        }
    }

    /// The error for a request that needs more space while the tenant is full.
    pub fn storage_refusal(&self) -> Option<BrokerError> {
        self.allowance.stored_bytes.map(|most| refusal("stored_bytes", most, RETRY_AFTER_DEFAULT))
    }

    /// Counts one more waiting long poll for the tenant. Fails if the tenant already has its maximum number.
    pub fn park(&self) -> BrokerResult<LongPollSlot> {
        let mut used = self.account.used.lock();
        if let Some(most) = self.allowance.parked_pops.filter(|most| used.parked >= *most) {
            return Err(refusal("parked_pops", most, RETRY_AFTER_DEFAULT));
        }
        used.parked += 1;
        Ok(LongPollSlot(self.account.clone()))
    }

    /// Creates the missing queues among `names`, or fails if the tenant would then have too many. Does nothing for a
    /// tenant without a limit on queues.
    pub async fn create_queues(&self, mut names: Vec<&str>) -> BrokerResult<()> {
        if let Some(_guard) = self.check_queue_limit(&mut names).await? {
            self.books.queues.find_or_create(self.tenant, &names).await?;
        }
        Ok(())
    }

    /// Fails if creating the queues in `names` would give the tenant too many queues. If some may be new, returns a
    /// lock guard that the caller must hold while it creates them.
    pub async fn check_queue_limit(
        &self,
        names: &mut Vec<&str>,
    ) -> BrokerResult<Option<tokio::sync::MutexGuard<'_, ()>>> {
        let (Some(most), tenant) = (self.allowance.queues, self.tenant) else { return Ok(None) };
        names.sort_unstable();
        names.dedup();
        // If all of the queues exist, neither the lock nor the count is needed.
        if self.books.queues.all_exist(names.iter().map(|name| QueueName { tenant, name: *name }).collect()).await? {
            return Ok(None);
        }
        let guard = tokio::time::timeout(RETRY_AFTER_DEFAULT, self.account.queue_creation.lock()).await;
        let guard = guard.map_err(|_| BrokerError::overloaded("too many queues are being created concurrently", 1))?;
        let (all, named) = self.books.store.count_queues_of(tenant, names).await?;
        let new = names.len() as i64 - named;
        if new > 0 && all + new > most { Err(refusal("queues", most, RETRY_AFTER_DEFAULT)) } else { Ok(Some(guard)) }
    }

    /// Returns three numbers for the tenant: its queues, its long polls on this broker, and its stored bytes (`None` if
    /// not measured yet).
    pub async fn usage(&self) -> BrokerResult<(i64, i64, Option<i64>)> {
        let (queues, _) = self.books.store.count_queues_of(self.tenant, &[]).await?;
        let used = self.account.used.lock();
        Ok((queues, used.parked, used.storage.bytes()))
    }

    pub(super) async fn measure_if_due(&self) -> StoreResult<()> {
        let (store, began) = (&self.books.store, Instant::now());
        if !self.allowance.stored_bytes.is_some_and(|most| self.account.used.lock().storage.is_due(most, began)) {
            return Ok(());
        }
        let pushed = self.account.used.lock().storage.pushed;
        let mut bytes = store.stream_state_bytes(self.tenant).await?;
        // Delayed SQS messages need no quota of timers. They go first, so that one that fires meanwhile is not missed.
        bytes += store.delayed_send_bytes(self.tenant).await?;
        for queue in store.queue_ids_of(self.tenant).await? {
            bytes += SizeScan::new(queue).finish(store).await?.bytes;
        }
        self.account.used.lock().storage.measured(bytes, pushed, began, Instant::now());
        Ok(())
    }
}

fn refusal(reason: &'static str, most: i64, wait: Duration) -> BrokerError {
    BrokerError::Limited {
        reason,
        most,
        queue: None,
        retry_after_seconds: (wait.as_secs_f64().ceil() as u32).clamp(1, 60),
    }
}
