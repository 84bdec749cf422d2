//! Enforces the limits of tenants, and those on the size of a queue (`queue_sizes.rs`) and of the disk (`disk.rs`).
//!
//! Each broker counts request rates and long polls on its own. The number of queues and the stored bytes are read from
//! the database. A tenant's limits apply only when a request is accepted: messages from the spool, timers and SQL functions are
//! stored without a check.

mod account;
mod compaction;
mod disk;
mod queue_sizes;
mod tenant;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use dashmap::DashMap;
use futures_util::{StreamExt, stream};

use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::config::Config;
use crate::ids::TenantId;
pub use crate::store::limits::Allowance;
use crate::store::{Store, StoreResult};
use crate::supervisor::Supervisor;
use disk::Disk;
pub use disk::DiskSpace;
use queue_sizes::QueueSizes;
use tenant::Account;
pub use tenant::{Limited, LongPollSlot};

/// The interval at which limits are reloaded, so that changes made through another broker take effect here.
const READ_EVERY: Duration = Duration::from_secs(2);
/// How often to check whether any tenant's storage size must be queried again.
const MEASURE_EVERY: Duration = Duration::from_millis(500);
const CONCURRENT_MEASUREMENTS: usize = 2;
/// The overhead of a segment or timer, as in `queen.stored_bytes`. That of a partition is charged only by the next
/// measurement, because a request does not know whether the partition is empty.
pub const SEGMENT_BYTES: usize = 200;

/// How a request counts against its tenant's limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Charge {
    /// Counts as one request.
    Request,
    /// Counts as one request. If the tenant may not store more messages, the push is rejected before its body is read.
    Push,
    /// An ack or lease extension. These have a separate rate limit and are delayed instead of rejected, because a
    /// rejection would only cause a redelivery.
    Finishing,
}

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Limits {
    /// `None` if multi-tenancy is off.
    tenants: Option<Arc<LimitState>>,
    queue_sizes: Arc<QueueSizes>,
    disk: Arc<Disk>,
}

#[derive(Debug)]
struct LimitState {
    store: Store,
    queues: QueueDirectory,
    defaults: Allowance,
    overrides: ArcSwap<HashMap<TenantId, Allowance>>,
    /// Serializes reloads of the limits, so that an older result cannot overwrite a newer one.
    reading: tokio::sync::Mutex<()>,
    /// The usage of each limited tenant that has sent a request recently.
    accounts: DashMap<TenantId, Arc<Account>>,
}

impl Limits {
    /// Creates the limits from the configured defaults. Without multi-tenancy, no tenant is limited.
    pub fn new(store: &Store, queues: &QueueDirectory, config: &Config) -> Limits {
        let most = |limit: Option<u64>| limit.map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
        let defaults = Allowance {
            requests_per_second: most(config.limits.tenant_requests_per_second),
            messages_per_second: most(config.limits.tenant_messages_per_second),
            stored_bytes: most(config.limits.tenant_stored_bytes),
            queues: most(config.limits.tenant_queues),
            parked_pops: most(config.limits.tenant_parked_pops),
        };
        let tenants = config.authentication.tenancy_header.then(|| {
            let (overrides, reading, accounts) = Default::default();
            let (store, queues) = (store.clone(), queues.clone());
            Arc::new(LimitState { store, queues, defaults, overrides, reading, accounts })
        });
        let disk = Arc::new(Disk::new(store.clone(), config.postgres.embedded_dir.clone()));
        Limits { tenants, queue_sizes: Arc::new(QueueSizes::new(store.clone())), disk }
    }

    pub fn queue_sizes(&self) -> &QueueSizes {
        &self.queue_sizes
    }

    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Counts new messages, given by queue and size, against the limits of their queues and of the disk. The
    /// `overheads` are read only for a tenant with a limited queue, because the disk is sampled often.
    pub fn admit_stored<'a>(
        &self,
        tenant: TenantId,
        messages: impl Iterator<Item = (&'a str, usize)> + Clone,
        overheads: impl Iterator<Item = (&'a str, usize)> + Clone,
    ) -> BrokerResult<()> {
        self.queue_sizes.admit(tenant, messages.clone().chain(overheads))?;
        self.disk.admit(|| messages.map(|(_, bytes)| bytes).sum())
    }

    /// Like [`Limits::admit_stored`], for messages that the broker copies. They also count against the tenant's storage, but
    /// not against its rate, which would throttle its producers.
    pub fn admit_copies<'a>(
        &self,
        tenant: TenantId,
        messages: impl Iterator<Item = (&'a str, usize)> + Clone,
    ) -> BrokerResult<()> {
        let messages = messages.map(|(queue, bytes)| (queue, bytes + SEGMENT_BYTES));
        self.admit_stored(tenant, messages.clone(), std::iter::empty())?;
        let Some(limited) = self.of(tenant) else { return Ok(()) };
        if let Some(refusal) = limited.storage_refusal().filter(|_| limited.is_full()) {
            return Err(refusal);
        }
        limited.stored(messages.map(|(_, bytes)| bytes as u64).sum());
        Ok(())
    }

    /// Starts the background tasks that reload the limits and measure stored bytes.
    pub fn work(&self, supervisor: &Supervisor) {
        self.queue_sizes.work(supervisor);
        self.disk.work(supervisor);
        if self.tenants.is_some() {
            supervisor.repeat("read_limits", READ_EVERY, self, |limits| async move { limits.read().await });
            supervisor.repeat("measure_tenants", MEASURE_EVERY, self, |limits| async move { limits.measure().await });
        }
    }

    /// Whether multi-tenancy is on.
    pub fn has_tenants(&self) -> bool {
        self.tenants.is_some()
    }

    /// Returns a handle that enforces the tenant's limits, or `None` if the tenant has no limits.
    pub fn of(&self, tenant: TenantId) -> Option<Limited<'_>> {
        let books = self.tenants.as_deref()?;
        let (overrides, defaults) = (books.overrides.load().get(&tenant).copied().unwrap_or_default(), books.defaults);
        let allowance = Allowance {
            requests_per_second: overrides.requests_per_second.or(defaults.requests_per_second),
            messages_per_second: overrides.messages_per_second.or(defaults.messages_per_second),
            stored_bytes: overrides.stored_bytes.or(defaults.stored_bytes),
            queues: overrides.queues.or(defaults.queues),
            parked_pops: overrides.parked_pops.or(defaults.parked_pops),
        };
        (allowance != Allowance::default()).then(|| {
            let account = books.accounts.entry(tenant).or_default().clone();
            Limited { books, tenant, allowance, account }
        })
    }

    /// The tenants whose pushes this broker refuses because of their limit on stored bytes.
    pub fn full_tenants(&self) -> Vec<TenantId> {
        let Some(books) = &self.tenants else { return Vec::new() };
        let mut tenants: Vec<TenantId> = books.accounts.iter().map(|account| *account.key()).collect();
        tenants.retain(|tenant| self.of(*tenant).is_some_and(|limited| limited.is_full()));
        tenants
    }

    /// Returns the default limits and the per-tenant overrides, freshly read from the database.
    pub async fn all(&self) -> BrokerResult<(Allowance, Arc<HashMap<TenantId, Allowance>>)> {
        self.read().await?;
        Ok(self.tenants.as_ref().map(|books| (books.defaults, books.overrides.load_full())).unwrap_or_default())
    }

    /// Replaces the tenant's overrides of the default limits.
    pub async fn set(&self, tenant: TenantId, allowance: Allowance) -> BrokerResult<()> {
        let Some(books) = &self.tenants else {
            return Err(BrokerError::Invalid(
                "tenant limits require multi-tenancy; set REGENT_TENANCY_HEADER=true".into(),
            ));
        };
        let Allowance { requests_per_second, messages_per_second, stored_bytes, queues, parked_pops } = allowance;
        let limits = [requests_per_second, messages_per_second, stored_bytes, queues, parked_pops];
        if limits.iter().flatten().any(|most| *most < 1) {
            return Err(BrokerError::Invalid("a limit must be at least 1, or null".into()));
        }
        books.store.set_allowance(tenant, allowance).await?;
        Ok(self.read().await?)
    }

    /// Reloads each tenant's own limits from the database, and frees the usage counters of idle tenants.
    pub async fn read(&self) -> StoreResult<()> {
        let Some(books) = &self.tenants else { return Ok(()) };
        let _alone = with_lock_timeout(books.reading.lock()).await?;
        let now: Arc<HashMap<_, _>> = Arc::new(books.store.allowances().await?.into_iter().collect());
        let before = books.overrides.swap(now.clone());
        books.accounts.retain(|tenant, account| {
            if before.get(tenant) != now.get(tenant) {
                account.reset_rates();
            }
            Arc::strong_count(account) > 1 || !account.is_idle()
        });
        Ok(())
    }

    async fn measure(&self) -> StoreResult<()> {
        let Some(books) = &self.tenants else { return Ok(()) };
        let tenants: Vec<TenantId> = books.accounts.iter().map(|account| *account.key()).collect();
        let measured = stream::iter(tenants).map(|tenant| async move {
            match self.of(tenant) {
                Some(limited) => limited.measure_if_due().await,
                None => Ok(()),
            }
        });
        // Measure every tenant even if one query fails, and return the first error.
        measured
            .buffer_unordered(CONCURRENT_MEASUREMENTS)
            .fold(Ok(()), |all, one| std::future::ready(all.and(one)))
            .await
    }
}
