//! Who changed what: a line in the log, then a row. Each tenant has a trail of its own, so that none pushes another's entries out.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use uuid::Uuid;

use crate::broker::error::BrokerResult;
use crate::config::Config;
pub use crate::store::admin::audit::{AuditEntry, Trail};
use crate::store::{Store, StoreResult};

/// How long an answer waits for its row.
const PATIENCE: Duration = Duration::from_secs(2);
/// Entries that wait for the database; more are in the log only.
const UNWRITTEN_MAX: usize = 1_000;
/// Entries of one listing.
pub const LISTED_MAX: i64 = 200;

/// See the module. A cheap clone.
#[derive(Clone, Debug)]
pub struct AuditTrail {
    store: Store,
    broker: Arc<str>,
    entries_max: u32,
    unwritten: Arc<Mutex<VecDeque<(Trail, AuditEntry)>>>,
}

impl AuditTrail {
    /// As configured.
    pub fn new(store: Store, config: &Config) -> AuditTrail {
        let (broker, entries_max) = (config.server_id.as_str().into(), config.authentication.audit_entries_max);
        AuditTrail { store, broker, entries_max, unwritten: Arc::default() }
    }

    /// The name of this broker in its entries.
    pub fn broker(&self) -> &str {
        &self.broker
    }

    /// Records what has been done. What the database does not take now is left to [`AuditTrail::catch_up`].
    pub async fn record(&self, trail: Trail, entry: AuditEntry) {
        let tenant = match trail {
            Trail::Tenant(tenant) => Some(tracing::field::display(tenant.0)),
            Trail::Cell => None,
        };
        let AuditEntry { id, status, subject, action, request, details, .. } = &entry;
        tracing::info!(target: "regent::audit", %id, tenant, subject, action, request, details, status, "audit");
        // Whoever has just waited for the database in vain does not wait again.
        if entry.status < 500 {
            match timeout(PATIENCE, self.write(trail, &entry)).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => tracing::warn!(%error, %id, "an entry of the audit trail is written later"),
                Err(_) => tracing::warn!(%id, "the database is slow: an entry of the audit trail is written later"),
            }
        }
        let mut unwritten = self.unwritten.lock();
        if unwritten.len() < UNWRITTEN_MAX {
            unwritten.push_back((trail, entry));
        } else {
            tracing::error!(%id, "too many entries of the audit trail wait for the database: this one is in the log only");
        }
    }

    /// Writes what could not be written at its time.
    pub async fn catch_up(&self) -> StoreResult<()> {
        loop {
            let Some((trail, entry)) = self.unwritten.lock().front().cloned() else { return Ok(()) };
            self.write(trail, &entry).await?;
            self.unwritten.lock().retain(|(_, waiting)| waiting.id != entry.id);
        }
    }

    /// Entries that hold the text, the newest first.
    pub async fn list(
        &self,
        trail: Trail,
        text: &str,
        before: Option<Uuid>,
        limit: i64,
    ) -> BrokerResult<Vec<AuditEntry>> {
        if let Err(error) = self.catch_up().await {
            tracing::warn!(%error, "the audit trail is listed without the entries that still wait");
        }
        Ok(self.store.audit_entries(trail, text, before.unwrap_or(Uuid::max()), limit.clamp(1, LISTED_MAX)).await?)
    }

    async fn write(&self, trail: Trail, entry: &AuditEntry) -> StoreResult<()> {
        self.store.add_audit_entry(trail, entry).await?;
        // Trimming walks the trail, so it is done when that has grown by a hundredth or so. By chance: no count survives a restart.
        let every = self.entries_max.div_ceil(100).max(1);
        if rand::random_ratio(1, every) {
            self.store.trim_audit_trail(trail, self.entries_max.into(), 10 * i64::from(every)).await?;
        }
        Ok(())
    }
}
