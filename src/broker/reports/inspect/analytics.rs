//! Queries for the analytics routes: per-minute statistics, dead letters and partition usage.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use chrono::{DateTime, Utc};

use crate::broker::error::BrokerResult;
use crate::broker::reports::inspect::{Inspection, QueueFilter};
use crate::ids::{QueueName, TenantId};
use crate::store::database::row_meter;
use crate::store::dead_letters::reasons;
pub use crate::store::inspect::database::{DatabaseReport, LetterSample, QueueGroups, QueueLiveness};
pub use crate::store::statistics::minutes::{BrokerPoint, Operations, ParkedPoint, QueuePoint, Window};

/// The top failure reasons in the status response are computed from this many of the newest dead letters.
const REASONS_SAMPLE: i64 = 1_000;
const REASONS_TOP: usize = 10;
const REASON_CHARS: u16 = 200;

impl Inspection {
    /// Returns the operation counts per time bucket and queue.
    pub async fn queue_points(&self, window: &Window, filter: &QueueFilter) -> BrokerResult<Vec<QueuePoint>> {
        let _permit = self.scan_permit().await?;
        let points = self.store.queue_points(window, filter).await?;
        // Keep these rows counted against the memory budget. The caller's next query would otherwise release them.
        row_meter::keep();
        Ok(points)
    }

    /// Returns the number of long-polling pops per time bucket, queue and broker.
    pub async fn parked_points(
        &self,
        tenant: TenantId,
        window: &Window,
        queue: Option<&str>,
    ) -> BrokerResult<Vec<ParkedPoint>> {
        let _permit = self.scan_permit().await?;
        Ok(self.store.parked_points(tenant, window, queue).await?)
    }

    /// Returns the health figures and operation counts per time bucket and broker.
    pub async fn broker_points(&self, window: &Window, broker: Option<&str>) -> BrokerResult<Vec<BrokerPoint>> {
        Ok(self.store.broker_points(window, broker).await?)
    }

    /// Returns the lifetime operation counts, summed over all brokers.
    pub async fn lifetime(&self) -> BrokerResult<Operations> {
        Ok(self.store.lifetime().await?)
    }

    /// Counts the retained messages, grouped by commit time.
    pub async fn messages_by_age(
        &self,
        filter: &QueueFilter,
        (from, to): (DateTime<Utc>, DateTime<Utc>),
        unit: &str,
    ) -> BrokerResult<Vec<(DateTime<Utc>, i64)>> {
        let _permit = self.scan_permit().await?;
        Ok(self.store.messages_by_age(filter, from, to, unit).await?)
    }

    /// Returns how many partitions of each queue were written to in the last hour, day and week.
    pub async fn liveness(&self, filter: &QueueFilter, limit: i64) -> BrokerResult<Vec<QueueLiveness>> {
        self.statistics.freshen().await?;
        let _permit = self.scan_permit().await?;
        Ok(self.store.queue_liveness(filter, limit).await?)
    }

    /// Returns a queue's newest dead letters and its total number of dead letters, or `None` if the queue does not
    /// exist.
    pub async fn letter_samples(
        &self,
        queue: QueueName<&str>,
        limit: i64,
    ) -> BrokerResult<Option<(Vec<LetterSample>, i64)>> {
        self.include_staged(queue.tenant, Some(queue.name)).await?;
        let Some(queue) = self.find(queue).await? else { return Ok(None) };
        let count = self.store.count_dead_letters(queue.id).await?;
        let mut samples = self.store.letter_samples(queue.id, limit).await?;
        samples.iter_mut().for_each(|sample| reasons::open(&self.encryption, queue.tenant, &mut sample.reason));
        Ok(Some((samples, count)))
    }

    /// Returns the number of registered consumer groups for each queue.
    pub async fn registered_groups(&self) -> BrokerResult<Vec<QueueGroups>> {
        Ok(self.store.registered_groups().await?)
    }

    /// Returns the most frequent reasons among the newest dead letters.
    pub async fn top_reasons(&self, tenant: TenantId) -> BrokerResult<Vec<(String, i64)>> {
        let mut counts: BTreeMap<String, i64> = BTreeMap::new();
        for (mut reason, count) in self.store.count_reasons(tenant, REASONS_SAMPLE, REASON_CHARS.into()).await? {
            reasons::open_start(&self.encryption, tenant, &mut reason, REASON_CHARS.into());
            *counts.entry(reason).or_default() += count;
        }
        let mut top: Vec<_> = counts.into_iter().collect();
        top.sort_by_key(|(_, count)| Reverse(*count));
        top.truncate(REASONS_TOP);
        Ok(top)
    }

    /// Returns PostgreSQL's statistics about this database.
    pub async fn database_report(&self) -> BrokerResult<DatabaseReport> {
        let _permit = self.scan_permit().await?;
        Ok(self.store.database_report().await?)
    }
}
