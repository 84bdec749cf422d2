//! Collects the acks of batches that another broker has sized, so that the notifications can report them to it.
//!
//! Behind a load balancer, a worker's pops may all reach one broker and its acks another. Only the broker that
//! delivered a batch knows its size and start, and it is the one that must size the next.

use std::time::{Duration, Instant};

use hashlink::LinkedHashMap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use uuid::Uuid;

use crate::ids::TransactionHash;

/// This many reports always fit into one notification.
pub const REPORTS_PER_MESSAGE: usize = 30;
/// A report names at most this many ids. They only matter for workers that acknowledge just the end of each partition.
pub const IDS_MAX: usize = 8;
/// Beyond this many unsent reports, the oldest is dropped.
const PENDING_MAX: usize = 4096;

/// What was acknowledged under one lease since its last report. The field names are part of the wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AckReport {
    pub lease: Uuid,
    pub acked: u32,
    /// The time between the last ack and the report. Unlike a timestamp, it does not depend on the brokers' clocks.
    pub age_ms: u32,
    /// The [`short_id`] of the last acknowledged messages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ids: Vec<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_over: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_late: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
}

pub(super) fn short_id(id: TransactionHash) -> u32 {
    id.0 as u32
}

/// The unsent reports, each with the time of its last ack.
#[derive(Debug, Default)]
pub struct Relay {
    pending: Mutex<LinkedHashMap<Uuid, (AckReport, Instant)>>,
    filled: Notify,
}

impl Relay {
    pub(super) fn add(&self, mut report: AckReport) {
        let mut pending = self.pending.lock();
        let before = pending.len();
        if let Some((earlier, _)) = pending.remove(&report.lease) {
            report.acked = report.acked.saturating_add(earlier.acked);
            report.ids.extend(earlier.ids);
            report.is_over |= earlier.is_over;
            report.is_late |= earlier.is_late;
            report.has_failed |= earlier.has_failed;
        }
        report.ids.truncate(IDS_MAX);
        pending.insert(report.lease, (report, Instant::now()));
        if pending.len() > PENDING_MAX {
            pending.pop_front();
        }
        if before == 0 || pending.len() == REPORTS_PER_MESSAGE {
            self.filled.notify_one();
        }
    }

    /// Waits for the reports of one notification. Unless they fill it, they are not returned before `earliest`.
    pub async fn take(&self, earliest: Instant) -> Vec<AckReport> {
        self.wait_for(1).await;
        let _ = tokio::time::timeout_at(earliest.into(), self.wait_for(REPORTS_PER_MESSAGE)).await;
        let (mut pending, now) = (self.pending.lock(), Instant::now());
        let in_ms = |age: Duration| u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
        let oldest = std::iter::from_fn(|| pending.pop_front()).take(REPORTS_PER_MESSAGE);
        oldest.map(|(_, (report, at))| AckReport { age_ms: in_ms(now - at), ..report }).collect()
    }

    async fn wait_for(&self, reports: usize) {
        while self.pending.lock().len() < reports {
            self.filled.notified().await;
        }
    }
}
