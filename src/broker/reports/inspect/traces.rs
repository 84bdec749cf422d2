//! Stores and lists traces, which are events that applications attach to a message. The broker does not check that the
//! message exists.

use uuid::Uuid;

use super::Inspection;
use crate::broker::error::BrokerResult;
use crate::ids::TenantId;
pub use crate::store::inspect::traces::{TraceEvent, TraceName, TraceRow};

const TRACES_PER_MESSAGE_MAX: i64 = 10_000;
/// A listing of traces stops after this many bytes.
const LIST_BYTES_MAX: usize = 64 << 20;
/// The worker name that is stored with every trace. It is never taken from the request.
const WORKER: &str = "regent";

impl Inspection {
    /// Records an event and returns its id.
    pub async fn record_trace(&self, mut event: TraceEvent) -> BrokerResult<Uuid> {
        event.names.sort_unstable();
        event.names.dedup();
        let id = Uuid::now_v7();
        self.store.record_trace(id, WORKER, &event).await?;
        Ok(id)
    }

    /// Returns the trace events that applications attached to one message, oldest first.
    pub async fn traces_of(&self, tenant: TenantId, partition: Uuid, transaction: &str) -> BrokerResult<Vec<TraceRow>> {
        Ok(self.store.traces_of(tenant, partition, transaction, TRACES_PER_MESSAGE_MAX, self.trace_bytes_max()).await?)
    }

    /// Returns one page of the events with this name, oldest first, and their total count.
    pub async fn traces_named(
        &self,
        tenant: TenantId,
        name: &str,
        limit: i64,
        offset: i64,
    ) -> BrokerResult<(Vec<TraceRow>, i64)> {
        let _permit = self.scan_permit().await?;
        Ok(self.store.traces_named(tenant, name, limit, offset, self.trace_bytes_max()).await?)
    }

    fn trace_bytes_max(&self) -> i64 {
        self.memory.response_bytes_max(LIST_BYTES_MAX) as i64
    }

    /// Returns one page of event names, most recently used first, and their total count.
    pub async fn trace_names(&self, tenant: TenantId, limit: i64, offset: i64) -> BrokerResult<(Vec<TraceName>, i64)> {
        Ok(self.store.trace_names(tenant, limit, offset).await?)
    }
}
