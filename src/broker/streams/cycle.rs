//! A stream worker commits each processed batch with one request, called a *cycle*. It holds the state changes, the
//! output messages and the ack.

use std::collections::BTreeMap;
use std::sync::Arc;

use thiserror::Error;
use uuid::Uuid;

use crate::broker::ack::resolve::decision::{Charge, Effect};
use crate::ids::{Offset, PartitionId};
use crate::store::cursors::acks::settlements::CursorRow;
use crate::store::transaction::LastDelivery;

/// The bytes that each entry of stream state counts in addition to its key and value. Because of this overhead, the
/// limit on the state's size also limits the number of entries.
pub(in crate::broker) const KEY_OVERHEAD_BYTES: usize = 64;

/// A stream worker's request to commit one processed batch, called a cycle. The batch's output messages are not here,
/// but in the transaction request that contains this cycle.
#[derive(Debug)]
pub struct Cycle {
    pub query: Uuid,
    /// The partition that the input batch came from.
    pub partition: PartitionId,
    /// The changes to the stream state: the final value of each key, or `None` for a deletion.
    pub changes: BTreeMap<String, Option<StateValue>>,
    /// How the input messages are acknowledged, or `None` if the request has no ack.
    pub ack: Option<CycleAck>,
    /// Whether the tenant has reached its limit on stored bytes, so that the state must not grow.
    pub is_tenant_full: bool,
}

impl Cycle {
    /// Returns the total size in bytes of the state entries that this request stores.
    pub fn stored_bytes(&self) -> usize {
        self.changes.iter().filter_map(|(key, value)| Some(value.as_ref()?.bytes(key))).sum()
    }
}

#[derive(Debug)]
pub struct StateValue {
    /// The JSON text as the client sent it.
    pub text: Box<str>,
    /// The value's `windowEnd` field, if it is a number.
    pub window_end: Option<f64>,
}

impl StateValue {
    /// Returns the size of this state entry: its key, its value and a fixed overhead.
    pub fn bytes(&self, key: &str) -> usize {
        KEY_OVERHEAD_BYTES + key.len() + self.text.len()
    }
}

/// A stream worker's ack of its input batch. It moves the cursor by position, not by transaction id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CycleAck {
    /// Completes the whole leased batch and releases the lease.
    Batch,
    /// Completes this many messages and keeps the lease.
    Prefix(i64),
    /// Completes nothing and releases the lease, without counting as a retry.
    Nack,
}

impl CycleAck {
    /// Returns how this ack changes the cursor, and how many messages it completes.
    pub fn effect(self, row: &CursorRow, delivery: &LastDelivery) -> (Effect, u64) {
        let end = row.batch_end.map_or(row.committed, |end| end.max(row.committed));
        // With conflation, only the last message of the leased range was delivered.
        let first = if row.conflation { Some(end) } else { delivery.first };
        let before = first.map_or(row.committed.0, |first| (first.0 - 1).clamp(row.committed.0, end.0));
        let hidden = delivery.hidden.iter().filter(|offset| (before + 1..=end.0).contains(*offset));
        let left = end.0 - before - hidden.clone().count() as i64;
        match self {
            CycleAck::Batch => (Effect::Finish { to: end }, left.unsigned_abs()),
            CycleAck::Prefix(count) => match count.clamp(0, left) {
                0 => (Effect::Nothing, 0),
                count => {
                    let to = hidden.fold(before + count, |to, offset| to + i64::from(*offset <= to));
                    (Effect::Advance { to: Offset(to) }, count.unsigned_abs())
                }
            },
            CycleAck::Nack => (
                Effect::Redeliver { to: row.committed, at: row.committed.next(), charge: Charge::Free, delay: None },
                0,
            ),
        }
    }
}

/// The result of committing a stream worker's batch, apart from its output messages.
#[derive(Clone, Debug, Default)]
pub struct CycleResult {
    /// The queue of the source partition.
    pub queue: String,
    /// The number of input messages that were acknowledged.
    pub completed: u64,
    /// By how many bytes the state has grown.
    pub added_bytes: u64,
}

/// Why a stream worker's request to commit a batch was rolled back.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CycleRefusal {
    #[error("partition not found")]
    PartitionNotFound,
    #[error("query not found")]
    QueryNotFound,
    #[error("invalid or expired lease")]
    InvalidLease,
    #[error("already committed: the cursor has passed the message that this cycle acknowledges")]
    AckRepeated,
    #[error("already committed: another cycle has emitted and deleted a window that this cycle closes")]
    WindowClosed,
    #[error("a state value of {bytes} bytes exceeds the limit of {most} bytes (--stream-value-bytes-max)")]
    ValueTooLarge { bytes: usize, most: usize },
    #[error(
        "the query's state for this partition would grow to {bytes} bytes, which exceeds the limit of {most} bytes (--stream-partition-bytes-max)"
    )]
    StateTooLarge { bytes: i64, most: usize },
    #[error("the tenant has reached its limit on stored bytes")]
    TenantFull,
    #[error("{0}")]
    BadOperation(String),
    #[error("{0}")]
    Failed(Arc<str>),
}

impl CycleRefusal {
    /// The `reason` of the response, which is also the outcome in the metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            CycleRefusal::PartitionNotFound | CycleRefusal::QueryNotFound => "not_found",
            CycleRefusal::InvalidLease => "invalid_lease",
            CycleRefusal::AckRepeated | CycleRefusal::WindowClosed => "already_committed",
            CycleRefusal::ValueTooLarge { .. } | CycleRefusal::StateTooLarge { .. } | CycleRefusal::TenantFull => {
                "state_too_large"
            }
            CycleRefusal::BadOperation(_) => "bad_request",
            CycleRefusal::Failed(_) => "db_error",
        }
    }
}
