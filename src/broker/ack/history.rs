//! Records the deliveries and acks of each message, for queues that enable message history.
//!
//! Pops and acks never wait for the history: events are buffered in memory and written twice a second. Events are lost
//! if the broker crashes, the write fails or the buffer is full. Such a loss affects only the history.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use chrono::Utc;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::broker::ack::resolve::decision::{AckStatus, Signal};
use crate::broker::ack::{AckError, AckItem, AckTarget, Acked, PresentedLease};
use crate::broker::error::BrokerResult;
use crate::broker::messages::encryption::Encryption;
use crate::ids::{PartitionId, TenantId};
use crate::store::Store;
use crate::store::dead_letters::reasons;
pub use crate::store::inspect::history::{EventKind, MessageEvent, NewEvent};

/// Longest time for which a queue keeps its history: 90 days.
pub const SECONDS_MAX: i32 = 7_776_000;
/// The polling interval for the set of tenants that have message history enabled.
pub const POLL_INTERVAL: Duration = Duration::from_secs(10);
const WRITE_EVERY: Duration = Duration::from_millis(500);
/// The maximum number of buffered events. Further events are dropped.
const BUFFERED_MAX: usize = 50_000;
const SHOWN_MAX: i64 = 500;
const REASON_CHARS: usize = 200;

#[derive(Clone, Debug)]
pub struct MessageHistory {
    store: Store,
    encryption: Encryption,
    broker: Arc<str>,
    /// The tenants that have message history enabled on some queue. An ack does not name its queue, so all acks of
    /// these tenants are buffered. Acks for queues without history are dropped when the buffer is written.
    tenants: Arc<ArcSwap<HashSet<TenantId>>>,
    buffer: Arc<Mutex<Vec<NewEvent>>>,
}

impl MessageHistory {
    pub fn new(store: Store, encryption: Encryption, broker: &str) -> MessageHistory {
        MessageHistory { store, encryption, broker: broker.into(), tenants: Arc::default(), buffer: Arc::default() }
    }

    /// Whether the acks of this tenant must be recorded.
    pub fn is_enabled_for(&self, tenant: TenantId) -> bool {
        self.tenants.load().contains(&tenant)
    }

    /// Reloads the set of tenants that have message history enabled.
    pub async fn reload_tenants(&self) -> BrokerResult<()> {
        let before = self.tenants.load_full();
        let found: HashSet<TenantId> = self.store.tenants_with_history().await?.into_iter().collect();
        // A pop may have added a tenant during the query. In that case `found` is stale, so the set is not replaced.
        self.tenants.compare_and_swap(&before, Arc::new(found));
        Ok(())
    }

    /// Records deliveries from a queue that has message history enabled.
    pub fn delivered(&self, tenant: TenantId, events: impl Iterator<Item = NewEvent>) {
        if !self.is_enabled_for(tenant) {
            self.tenants.rcu(|known| known.iter().copied().chain([tenant]).collect::<HashSet<_>>());
        }
        self.record(events);
    }

    /// Records the outcomes of acks. Each ack is paired with its consumer group.
    pub fn acked<'a>(
        &self,
        by: Option<&str>,
        acks: impl Iterator<Item = (&'a Arc<str>, &'a AckItem, Result<Acked, AckError>)>,
    ) {
        let (at, by) = (Utc::now(), by.map(Arc::<str>::from));
        self.record(acks.filter_map(|(group, item, outcome)| {
            let AckTarget::Partition(wire) = item.target else { return None };
            let kind = match (&outcome, item.status) {
                (Ok(Acked::Done { dlq: true }), _) => EventKind::DeadLetter,
                (Ok(Acked::Done { .. }), AckStatus::Completed) => EventKind::Completed,
                (Ok(Acked::Done { .. }), AckStatus::Signal(Signal::Retry)) => EventKind::Retry,
                (Ok(Acked::Done { .. }), AckStatus::Signal(_)) => EventKind::Failed,
                (Err(AckError::InvalidLease | AckError::AlreadyCommitted), _) => EventKind::Refused,
                // Record nothing. In particular, an ack must not write to another tenant's message history.
                (Ok(Acked::Noop) | Err(_), _) => return None,
            };
            let client_reason = || item.reason.as_ref().map(|reason| reason.chars().take(REASON_CHARS).collect());
            Some(NewEvent {
                partition: self.store.ids().partition_of(wire)?,
                hash: item.transaction?,
                at,
                kind,
                group: group.clone(),
                lease: if let PresentedLease::Id(lease) = item.lease { Some(lease) } else { None },
                by: by.clone(),
                reason: outcome.err().map(|error| error.to_string()).or_else(client_reason),
            })
        }));
    }

    fn record(&self, events: impl Iterator<Item = NewEvent>) {
        let mut buffer = self.buffer.lock();
        let free = BUFFERED_MAX - buffer.len();
        buffer.extend(events.take(free));
    }

    /// Writes the buffered events periodically, and one last time when `stop` is cancelled.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        if let Some(Err(error)) = stop.run_until_cancelled(self.reload_tenants()).await {
            tracing::debug!(%error, "could not load the tenants that record message history; retrying later");
        }
        loop {
            let is_last = stop.run_until_cancelled(tokio::time::sleep(WRITE_EVERY)).await.is_none();
            let events = std::mem::take(&mut *self.buffer.lock());
            if events.len() == BUFFERED_MAX {
                tracing::warn!("the message history buffer is full; some deliveries and acks were not recorded");
            }
            let stored_reason = |encrypts, tenant, reason| self.encryption.stored_reason(encrypts, tenant, reason);
            if !events.is_empty()
                && let Err(error) = self.store.record_events(&self.broker, events, stored_reason).await
            {
                tracing::warn!(%error, "could not write the message history; some deliveries and acks were not recorded");
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Returns the history of a message, oldest event first.
    pub async fn of(&self, partition: PartitionId, id_hash: [u8; 16]) -> BrokerResult<Vec<MessageEvent>> {
        let mut events = self.store.events_of(partition, id_hash, SHOWN_MAX).await?;
        events.reverse();
        for MessageEvent { tenant, reason, .. } in &mut events {
            reason.iter_mut().for_each(|reason| reasons::open(&self.encryption, *tenant, reason));
        }
        Ok(events)
    }
}
