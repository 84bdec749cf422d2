//! Commits one step of a stream processor (a "cycle"): its acks, output messages and state changes.

use metrics::counter;

use super::Broker;
use crate::broker::ack::Acked;
use crate::broker::error::BrokerResult;
use crate::broker::push::Producer;
use crate::broker::streams::Streams;
use crate::broker::streams::cycle::{CycleAck, CycleRefusal};
use crate::broker::transaction::{Bundle, Committed, Refusal};
use crate::ids::TenantId;
use crate::metrics as names;

impl Broker {
    /// Returns the component that manages stream queries and reads their state. [`Broker::cycle`] writes the state.
    pub fn streams(&self) -> &Streams {
        &self.streams
    }

    /// Deletes a stream query, and its consumer group, which would otherwise hold back retention. Returns whether the
    /// query existed.
    pub async fn delete_stream_query(&self, tenant: TenantId, name: &str) -> BrokerResult<bool> {
        let Some((queue, group)) = self.store.delete_query(tenant, name).await? else { return Ok(false) };
        if let Some(group) = group {
            self.group_admin.delete(tenant, &group, Some(&queue), true).await?;
        }
        self.streams.begin_removal().await;
        self.console.forget();
        Ok(true)
    }

    /// Whether requests can belong to different tenants.
    pub fn has_tenants(&self) -> bool {
        self.owners.is_multi_tenant()
    }

    /// Handles `POST /streams/v1/cycle`. It commits a stream processor's pushes, acks and state changes atomically
    /// (invariant I10).
    pub async fn cycle(
        &self,
        bundle: &Bundle<'_>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Committed, CycleRefusal>> {
        let limited = self.limits.of(producer.tenant);
        self.limits.disk().admit_state()?;
        self.admit(producer.tenant, &bundle.pushes, &[]).await?;
        let committed = match self.transactions.run(bundle, producer).await? {
            Ok(committed) => committed,
            Err(Refusal::Cycle(full @ CycleRefusal::TenantFull)) => {
                return limited.and_then(|limited| limited.storage_refusal()).map_or(Ok(Err(full)), Err);
            }
            Err(Refusal::Cycle(refusal)) => return Ok(Err(refusal)),
            Err(Refusal::InvalidLease | Refusal::ConsumerNotFound) => return Ok(Err(CycleRefusal::InvalidLease)),
            Err(Refusal::UnknownPartition) => return Ok(Err(CycleRefusal::PartitionNotFound)),
            Err(other) => return Ok(Err(CycleRefusal::Failed(other.to_string().into()))),
        };
        if let Some(limited) = limited {
            limited.stored(committed.state_results.cycle.added_bytes);
        }
        let emitted = committed.pushes.iter().filter(|pushed| pushed.offset.is_some()).count();
        counter!(names::STREAM_MESSAGES, "direction" => "emitted").increment(emitted as u64);
        counter!(names::STREAM_MESSAGES, "direction" => "consumed").increment(committed.state_results.cycle.completed);
        let is_nack = bundle.cycle.is_some_and(|cycle| cycle.ack == Some(CycleAck::Nack));
        if !is_nack && self.history.is_enabled_for(producer.tenant) {
            let acks = bundle.acks.iter().map(|ack| (&ack.group, &ack.item, Ok(Acked::Done { dlq: false })));
            self.history.acked(producer.sub, acks);
        }
        Ok(Ok(committed))
    }
}
