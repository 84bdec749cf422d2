//! One tenant against its limits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::account::{Rate, Storage};
use super::{Allowance, Books, Charge};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{QueueName, TenantId};
use crate::store::StoreResult;
use crate::store::statistics::sizes::SizeScan;

/// `Retry-After` where nobody can tell when there will be room.
const SOME_TIME: Duration = Duration::from_secs(5);
/// How long a tenant is remembered that asks for nothing.
const IDLE_MAX: Duration = Duration::from_secs(3600);

/// What a tenant has used.
#[derive(Debug, Default)]
pub(super) struct Account {
    used: Mutex<Used>,
    /// Held from counting its queues until the new ones are made.
    making: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Used {
    requests: Rate,
    finishing: Rate,
    messages: Rate,
    storage: Storage,
    parked: i64,
    asked: Option<Instant>,
}

impl Account {
    /// Whether it may be forgotten.
    pub(super) fn is_idle(&self) -> bool {
        let (used, now) = (self.used.lock(), Instant::now());
        used.asked.is_none_or(|at| now - at > IDLE_MAX) && used.messages.is_rested(now)
    }

    /// What was overdrawn at another rate is not owed.
    pub(super) fn forgive(&self) {
        let mut used = self.used.lock();
        (used.requests, used.finishing, used.messages) = Default::default();
    }
}

/// Counts a pop as waiting until it is dropped.
#[derive(Debug)]
pub struct ParkingPlace(Arc<Account>);

impl Drop for ParkingPlace {
    fn drop(&mut self) {
        self.0.used.lock().parked -= 1;
    }
}

/// A tenant that has limits. Each refusal is [`BrokerError::Limited`].
#[derive(Debug)]
pub struct Limited<'a> {
    pub(super) books: &'a Books,
    pub(super) tenant: TenantId,
    /// Its limits.
    pub allowance: Allowance,
    pub(super) account: Arc<Account>,
}

impl Limited<'_> {
    /// Counts a request that has not been read yet.
    pub fn request(&self, charge: Charge) -> BrokerResult<()> {
        let now = Instant::now();
        self.account.used.lock().asked = Some(now);
        if charge == Charge::Push {
            self.messages(0, 0)?;
        }
        let Some(most) = self.allowance.requests_per_second else { return Ok(()) };
        let mut used = self.account.used.lock();
        let rate = if charge == Charge::Finishing { &mut used.finishing } else { &mut used.requests };
        rate.take(1, most, now).map_err(|wait| refusal("requests_per_second", most, wait))
    }

    /// Counts messages that are about to be stored.
    pub fn messages(&self, count: usize, bytes: usize) -> BrokerResult<()> {
        let mut used = self.account.used.lock();
        if let Some(most) = self.allowance.stored_bytes.filter(|most| !used.storage.has_room(*most)) {
            return Err(refusal("stored_bytes", most, SOME_TIME));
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

    /// A place for a pop that waits.
    pub fn park(&self) -> BrokerResult<ParkingPlace> {
        let mut used = self.account.used.lock();
        if let Some(most) = self.allowance.parked_pops.filter(|most| used.parked >= *most) {
            return Err(refusal("parked_pops", most, SOME_TIME));
        }
        used.parked += 1;
        Ok(ParkingPlace(self.account.clone()))
    }

    /// Where queues are limited, makes those of these names that do not exist: all, or none.
    pub async fn make_queues(&self, mut names: Vec<&str>) -> BrokerResult<()> {
        if let Some(_turn) = self.room_for_queues(&mut names).await? {
            self.books.queues.find_or_create(self.tenant, &names).await?;
        }
        Ok(())
    }

    /// Sees that there is room for queues of these names. If some may be new, it is the caller's turn to make them.
    pub async fn room_for_queues(
        &self,
        names: &mut Vec<&str>,
    ) -> BrokerResult<Option<tokio::sync::MutexGuard<'_, ()>>> {
        let (Some(most), tenant) = (self.allowance.queues, self.tenant) else { return Ok(None) };
        names.sort_unstable();
        names.dedup();
        // Queues that exist wait for nobody's turn, and are not counted.
        if self.books.queues.all_exist(names.iter().map(|name| QueueName { tenant, name: *name }).collect()).await? {
            return Ok(None);
        }
        let turn = tokio::time::timeout(SOME_TIME, self.account.making.lock()).await;
        let turn = turn.map_err(|_| BrokerError::overloaded("too many queues are being created concurrently", 1))?;
        let (all, named) = self.books.store.count_queues_of(tenant, names).await?;
        let new = names.len() as i64 - named;
        if new > 0 && all + new > most { Err(refusal("queues", most, SOME_TIME)) } else { Ok(Some(turn)) }
    }

    /// Its queues, its waiting pops here, and its bytes if they have been measured.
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
        for queue in store.queue_ids_of(self.tenant).await? {
            let mut scan = SizeScan::new(queue);
            bytes += loop {
                if let Some(sizes) = scan.step(store).await? {
                    break sizes.bytes;
                }
            };
        }
        self.account.used.lock().storage.measured(bytes, pushed, began, Instant::now());
        Ok(())
    }
}

fn refusal(reason: &'static str, most: i64, wait: Duration) -> BrokerError {
    BrokerError::Limited { reason, most, retry_after_seconds: (wait.as_secs_f64().ceil() as u32).clamp(1, 60) }
}
