//! Traces: application events on message addresses. Stored and returned; whether the message exists is never asked.

use uuid::Uuid;

use super::Inspection;
use crate::broker::error::BrokerResult;
use crate::ids::TenantId;
pub use crate::store::inspect::traces::{TraceEvent, TraceName, TraceRow};

/// Traces of one message that are shown.
const TRACES_PER_MESSAGE_MAX: i64 = 10_000;
/// Bytes after which a listing of traces ends.
const LIST_BYTES_MAX: usize = 64 << 20;
/// What stands for the worker: it is never read from a request.
const WORKER: &str = "regent";

impl Inspection {
    /// Records an event; answers its id.
    pub async fn record_trace(&self, mut event: TraceEvent) -> BrokerResult<Uuid> {
        event.names.sort_unstable();
        event.names.dedup();
        let id = Uuid::now_v7();
        self.store.record_trace(id, WORKER, &event).await?;
        Ok(id)
    }

    /// The events of one message, oldest first.
    pub async fn traces_of(&self, tenant: TenantId, partition: Uuid, transaction: &str) -> BrokerResult<Vec<TraceRow>> {
        Ok(self.store.traces_of(tenant, partition, transaction, TRACES_PER_MESSAGE_MAX, self.trace_bytes_max()).await?)
    }

    /// The events of one name, oldest first, and how many there are.
    pub async fn traces_named(
        &self,
        tenant: TenantId,
        name: &str,
        limit: i64,
        offset: i64,
    ) -> BrokerResult<(Vec<TraceRow>, i64)> {
        let _turn = self.turn().await?;
        Ok(self.store.traces_named(tenant, name, limit, offset, self.trace_bytes_max()).await?)
    }

    fn trace_bytes_max(&self) -> i64 {
        self.memory.answer_bytes_max(LIST_BYTES_MAX) as i64
    }

    /// Names of events, the last used first, and how many there are.
    pub async fn trace_names(&self, tenant: TenantId, limit: i64, offset: i64) -> BrokerResult<(Vec<TraceName>, i64)> {
        Ok(self.store.trace_names(tenant, limit, offset).await?)
    }
}
