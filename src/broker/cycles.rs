//! Commits one step of a stream processor (a "cycle"): its acks, output messages and state changes.

use metrics::counter;

use crate::broker::ack::Acked;
use crate::broker::ack::history::MessageHistory;
use crate::broker::admission::Admission;
use crate::broker::error::BrokerResult;
use crate::broker::limits::Limits;
use crate::broker::push::Producer;
use crate::broker::streams::cycle::{CycleAck, CycleRefusal};
use crate::broker::transaction::{Bundle, Committed, Refusal, TransactionPath};
use crate::metrics as names;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Cycles {
    pub(super) limits: Limits,
    pub(super) admission: Admission,
    pub(super) transactions: TransactionPath,
    pub(super) history: MessageHistory,
}

impl Cycles {
    /// Handles `POST /streams/v1/cycle`. It commits a stream processor's pushes, acks and state changes atomically
    /// (invariant I10).
    pub async fn commit(
        &self,
        bundle: &Bundle<'_>,
        producer: Producer<'_>,
    ) -> BrokerResult<Result<Committed, CycleRefusal>> {
        let limited = self.limits.of(producer.tenant);
        self.limits.disk().admit_state()?;
        self.admission.admit(producer.tenant, &bundle.pushes, &[]).await?;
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
