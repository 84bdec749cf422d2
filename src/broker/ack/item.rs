//! The items of an ack request, and the result that the broker returns for each.

use std::sync::Arc;

use thiserror::Error;
use uuid::Uuid;

use super::retries::AskedLimit;
use super::status::{AckDelay, AckStatus};
pub use crate::broker::ready::Release;
use crate::ids::{GroupId, LeaseId, Offset, PartitionId, TransactionHash};
pub use crate::store::cursors::acks::settlements::PresentedLease;

impl PresentedLease {
    pub fn id(self) -> Option<LeaseId> {
        if let PresentedLease::Id(id) = self { Some(id) } else { None }
    }

    pub fn is_unordered(self) -> bool {
        self.id().is_some_and(LeaseId::is_unordered)
    }

    /// Parses the `leaseId` of an ack. An empty string means that the client sent none.
    pub fn parse(text: &str) -> PresentedLease {
        if text.is_empty() {
            return PresentedLease::Absent;
        }
        LeaseId::parse(text).map_or(PresentedLease::Foreign, PresentedLease::Id)
    }
}

/// The `partitionId` of an ack item, as the client sent it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AckTarget {
    /// A valid UUID, which may or may not identify a partition in this database.
    Partition(Uuid),
    /// Text that is not a UUID. It is kept for the error message.
    NotUuid(Arc<str>),
}

impl AckTarget {
    pub fn parse(text: &str) -> AckTarget {
        Uuid::try_parse(text).map_or_else(|_| AckTarget::NotUuid(text.into()), AckTarget::Partition)
    }
}

/// The acknowledgement of one message.
#[derive(Clone, Debug)]
pub struct AckItem {
    pub target: AckTarget,
    pub lease: PresentedLease,
    /// The hash of the message's `transactionId`. It is `None` for an empty id, which matches no message.
    pub transaction: Option<TransactionHash>,
    /// The `offset` as the client sent it. It counts only if it agrees with the id (`resolve/offsets.rs`).
    pub offset: Option<Offset>,
    pub status: AckStatus,
    /// The client's error text, which is stored as the last error or with the dead letter. It is never an empty string.
    pub reason: Option<Box<str>>,
    /// The redelivery delay that the client requested.
    pub delay: Option<AckDelay>,
    pub limit: AskedLimit,
    /// Whether a nack on an unordered queue leaves the other messages of its partition leased (`keepLease`).
    pub keeps_lease: bool,
    /// Whether the consumer ran the message (`started`). A nack that says either also reports that the later messages
    /// of an ordered partition have not run.
    pub has_started: Option<bool>,
    /// Whether the consumer sends this nack in case its own SQL ack of the message has not committed (`probe`).
    pub is_probe: bool,
}

impl AckItem {
    /// Whether this is a probe whose message was no longer leased. A healthy consumer expects that, so reports omit it.
    pub fn expects(&self, result: &AckItemResult) -> bool {
        self.is_probe
            && matches!(
                result.outcome,
                Err(AckError::AlreadyCommitted
                    | AckError::InvalidLease
                    | AckError::NotInLease
                    | AckError::Unresolvable)
            )
    }
}

/// The reason why an ack item was rejected. The error texts are part of the HTTP protocol.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum AckError {
    /// The consumer group has no cursor on the partition.
    #[error("consumer not found")]
    ConsumerNotFound,
    /// The item's lease id does not match the partition's current, unexpired lease.
    #[error("invalid or expired lease")]
    InvalidLease,
    /// The item has no lease id, and its queue is unordered.
    #[error("leaseId is required, because the queue has ordered: false")]
    LeaseRequired,
    /// The item reports a failure (a nack) for a message that is already acknowledged.
    #[error("already committed: the cursor moved past this message before this ack")]
    AlreadyCommitted,
    /// The `transactionId` was not found among the messages that can be acknowledged.
    #[error(
        "unresolvable: transaction not in the ack window (hash purged or never pushed); if leased, the message redelivers"
    )]
    Unresolvable,
    /// The message is unfinished, but the item's lease holds only others. It has the released text of `Unresolvable`.
    #[error("{}", AckError::Unresolvable)]
    NotInLease,
    /// The commit failed, or its outcome is unknown.
    #[error("ack flush failed; lease will expire and redeliver")]
    FlushFailed,
    /// Waiting for a pooled database connection timed out, or the broker is overloaded with acks.
    #[error("pool")]
    Pool,
    /// The message should have become a dead letter, but retention has already deleted it.
    #[error("dlq rejected: the message was deleted by retention")]
    DlqRejected,
    /// The partition belongs to another tenant, or its owner could not be verified.
    #[error("partition not owned by tenant")]
    NotOwned,
    /// The `partitionId` is not a UUID.
    #[error("invalid input syntax for type uuid: \"{0}\"")]
    NotUuid(Arc<str>),
    /// The tenant is being moved to another database, or has been moved.
    #[error("{0}")]
    Fenced(crate::broker::error::Fence),
    /// A lock, a timeout or another passing condition prevented the write.
    #[error("{0}")]
    Transient(Arc<str>),
    /// PostgreSQL rejected the statement with this message.
    #[error("{0}")]
    Database(Arc<str>),
}

impl AckError {
    /// The `code` of the result, from which a client decides what to do next.
    pub fn code(&self) -> &'static str {
        match self {
            AckError::FlushFailed | AckError::Pool | AckError::Fenced(_) | AckError::Transient(_) => "retryable",
            AckError::AlreadyCommitted => "already_completed",
            AckError::InvalidLease | AckError::NotInLease | AckError::ConsumerNotFound => "lease_lost",
            AckError::LeaseRequired
            | AckError::Unresolvable
            | AckError::DlqRejected
            | AckError::NotOwned
            | AckError::NotUuid(_)
            | AckError::Database(_) => "rejected",
        }
    }
}

/// The outcome of a successful ack item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acked {
    /// The ack took effect.
    Done {
        /// Whether the message was stored as a dead letter.
        dlq: bool,
    },
    /// The message was already acknowledged (the cursor is past it), so nothing changed.
    Noop,
}

/// The result of one ack item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AckItemResult {
    pub outcome: Result<Acked, AckError>,
    /// Whether this request ended the consumer group's lease on the partition.
    pub lease_released: bool,
    /// The number of older messages that conflation skipped (it delivers only the newest message). Only one of a
    /// partition's results carries this number.
    pub conflated: Option<i64>,
}

impl AckItemResult {
    pub fn refused(error: AckError) -> AckItemResult {
        AckItemResult { outcome: Err(error), lease_released: false, conflated: None }
    }
}

/// Receives a call after an ack has committed that may end a partition's wait, so that waiting pops can be woken.
///
/// The listener runs on the ack path, and must not block.
pub trait ReleaseListener: Send + Sync + 'static {
    fn released(&self, partition: PartitionId, group: GroupId, release: Release);
}

impl<F: Fn(PartitionId, GroupId, Release) + Send + Sync + 'static> ReleaseListener for F {
    fn released(&self, partition: PartitionId, group: GroupId, release: Release) {
        self(partition, group, release);
    }
}
