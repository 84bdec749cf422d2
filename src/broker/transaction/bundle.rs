//! The types that describe a bundle, which is the set of operations of one transaction request, and its outcome.

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::Utc;
use thiserror::Error;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::delayed::DelayedIds;
use crate::broker::ack::resolve::offsets::StoredIds;
use crate::broker::ack::resolve::resolver::Resolver;
use crate::broker::ack::unordered::plan::Plan;
use crate::broker::ack::{AckItem, PresentedLease};
use crate::broker::concurrency::memory::Held;
use crate::broker::kv::quotas::{Demand, Rate, Usage};
use crate::broker::messages::hash_search::Postponed;
use crate::broker::messages::packed::Packed;
use crate::broker::push::PushItem;
use crate::broker::streams::cycle::{Cycle, CycleRefusal, CycleResult};
use crate::broker::timers::repeat::Repeat;
use crate::broker::{kv, timers};
use crate::ids::{GroupId, Offset, PartitionId, QueueId, TenantId};
use crate::store::cursors::acks::settlements::CursorRow;
use crate::store::messages::partitions::PartitionKey;

/// An ack operation with its consumer group.
#[derive(Clone, Debug)]
pub struct BundleAck {
    pub group: Arc<str>,
    pub item: AckItem,
}

/// The key-value and timer operations of one request.
#[derive(Debug, Default)]
pub struct StateOperations {
    /// No two of these operations name the same key.
    pub kv: Vec<kv::Operation>,
    /// No two of these operations name the same timer.
    pub timers: Vec<timers::Operation>,
}

impl StateOperations {
    /// Returns what these operations need from the tenant's quotas when they are part of a transaction request. No rate
    /// limit applies to them in that case.
    pub fn demand(&self) -> Demand {
        let ahead = self.timers.iter().filter_map(|operation| match operation {
            timers::Operation::Schedule { starts_at: Some(at), .. } => Some((*at - Utc::now()).num_milliseconds()),
            timers::Operation::Schedule { delay, message, .. } => {
                let first = || Some(Repeat::parse(message.repeat.as_ref()?)?.next(Utc::now())? - Utc::now());
                Some(delay.or_else(first).map_or(0, |delay| delay.num_milliseconds()))
            }
            timers::Operation::Cancel { .. } => None,
        });
        let stores = self.kv.iter().any(kv::Operation::stores);
        Demand { keys: !self.kv.is_empty(), stores, sets_ms: ahead.max(), rate: None }
    }

    /// Returns what these operations need from the tenant's quotas when they are sent to a key-value or timer endpoint.
    /// A rate limit applies to them in that case.
    pub fn demand_alone(&self) -> Demand {
        Demand { rate: Some(if self.only_read() { Rate::Reads } else { Rate::Writes }), ..self.demand() }
    }

    /// Whether all operations are reads, which take no locks.
    pub fn only_read(&self) -> bool {
        self.timers.is_empty() && !self.kv.iter().any(|operation| matches!(operation, kv::Operation::Write(_)))
    }
}

/// The results of a request's key-value and timer operations, in request order.
#[derive(Clone, Debug, Default)]
pub struct StateResults {
    pub kv: Vec<kv::KeyResult>,
    pub timers: Vec<timers::TimerResult>,
    /// The change in the tenant's key usage.
    pub growth: Usage,
    /// The stream-specific result, if the request commits a stream worker's batch.
    pub cycle: CycleResult,
}

/// A decoded transaction request.
#[derive(Debug)]
pub struct Bundle<'a> {
    /// Pushed items in request order.
    pub pushes: Vec<PushItem<'a>>,
    /// Acks in request order.
    pub acks: &'a [BundleAck],
    /// The request's `requiredLeases`, without empty entries.
    pub hints: &'a [PresentedLease],
    pub state_ops: &'a Arc<StateOperations>,
    /// Set if a stream worker is committing a batch. The request then also changes stream state, and skips duplicate
    /// messages.
    pub cycle: Option<&'a Arc<Cycle>>,
}

/// The result for one pushed item of a committed transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BundlePushed {
    /// The id of the stored message. For a duplicate, this is the id of the earlier item.
    pub message_id: Uuid,
    /// The generated id that serves as the transaction id if the request gave none.
    pub minted_id: Uuid,
    /// Whether this item was skipped, because an earlier item of the request has the same partition and transaction id.
    pub duplicate: bool,
    /// `None` for a duplicate.
    pub offset: Option<Offset>,
}

/// The id and offset of a stored message, or `None` if a stream worker's output message was skipped as a duplicate.
pub type StoredAt = Option<(Uuid, Offset)>;

/// The results of a committed transaction request.
#[derive(Clone, Debug, Default)]
pub struct Committed {
    /// One result per pushed item.
    pub pushes: Vec<BundlePushed>,
    /// For each ack, whether it created a dead letter.
    pub dead_lettered: Vec<bool>,
    pub state_results: StateResults,
}

/// The reason why a transaction request was rolled back. Clients receive the error texts unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Refusal {
    /// A required key write or version check failed.
    #[error("kv_precondition_failed")]
    Precondition(kv::FailedWrite),
    /// A pushed transaction id is a duplicate within the deduplication window. The fields identify the first such item.
    #[error("QDUP duplicate messages in queue \"{queue}\" partition \"{partition}\"; transaction rolled back")]
    Duplicate { queue: Arc<str>, partition: Arc<str> },
    /// An acked transaction id was not found, or lies beyond the leased batch.
    #[error("QTXN ack references unknown transactionId; transaction rolled back")]
    UnknownTransaction,
    /// The lease in the request is not the cursor's live lease.
    #[error("QTXN invalid or expired lease; transaction rolled back")]
    InvalidLease,
    /// The consumer group has no cursor in the acked partition.
    #[error("QTXN consumer not found; transaction rolled back")]
    ConsumerNotFound,
    /// An acked partition belongs to another tenant, or its owner could not be verified.
    #[error("QTXN partition not owned by tenant; transaction rolled back")]
    NotOwned,
    /// An acked partition does not exist in this database.
    #[error("QTXN unknown partition; transaction rolled back")]
    UnknownPartition,
    /// Retention has deleted the message that was to be dead-lettered.
    #[error("QTXN dlq rejected: the message was deleted by retention; transaction rolled back")]
    DlqRejected,
    /// The request would replace or cancel another producer's timer without permission.
    #[error("a timer of another producer cannot be replaced")]
    ForeignTimer,
    #[error(transparent)]
    TimerKind(timers::WrongKind),
    /// The request commits a batch of a stream query, and a check that applies only to stream queries failed.
    #[error(transparent)]
    Cycle(CycleRefusal),
    /// A database error, or any other failure.
    #[error("{0}")]
    Database(Arc<str>),
}

impl Refusal {
    /// The `reason` in the response. Clients branch on these values, so the set is fixed.
    pub fn reason(&self) -> &'static str {
        match self {
            Refusal::Precondition(_) => "kv_precondition",
            Refusal::Duplicate { .. } => "duplicate",
            Refusal::Database(_) => "db_error",
            Refusal::TimerKind(_) => "timer_kind_mismatch",
            _ => "ack_rejected",
        }
    }
}

/// The leases that a transaction request must hold to ack messages on one cursor. If those acks carry lease ids, each
/// id must match the cursor's current lease. If they carry none, another part of the request must name that lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseCheck {
    /// The request names no lease at all, which only an ordered queue allows.
    None,
    /// The leases named on the acks. Each must be the cursor's live lease.
    All(Vec<PresentedLease>),
    /// All leases named in the request. One of them must be the cursor's live lease.
    Any(Arc<[PresentedLease]>),
}

impl LeaseCheck {
    /// Whether the cursor's lease satisfies this check.
    pub fn admits(&self, row: &CursorRow) -> bool {
        match self {
            LeaseCheck::None => row.admits(PresentedLease::Absent),
            LeaseCheck::All(claims) => claims.iter().all(|claim| row.admits(*claim)),
            LeaseCheck::Any(claims) => claims.iter().any(|claim| row.admits(*claim)),
        }
    }
}

/// The messages that one transaction request pushes to one partition.
#[derive(Debug)]
pub struct PushPart {
    pub key: PartitionKey,
    pub queue: Arc<str>,
    pub packed: Packed,
}

/// The acks of one transaction request for one cursor, which are evaluated together.
#[derive(Debug)]
pub struct AckPart {
    pub partition: PartitionId,
    pub group: Arc<str>,
    pub lease_check: LeaseCheck,
    /// The items in request order.
    pub items: Vec<AckItem>,
    /// The index of each item among the request's acks.
    pub request_indexes: Vec<usize>,
    /// The offsets of the acked messages, if an earlier attempt could not find them and the whole partition was
    /// searched.
    pub searched: Option<AckSearchResult>,
}

/// The offsets of acked messages, found by searching the whole partition. They are valid only while the cursor is
/// unchanged, so the first four fields record the cursor's state at the time of the search.
#[derive(Debug)]
pub struct AckSearchResult {
    pub committed: Offset,
    pub batch_end: Option<Offset>,
    pub delivered_to: Offset,
    pub leased: bool,
    /// The offsets that were found. A transaction id that is missing here is not in the partition.
    pub resolver: Resolver,
    /// For each ack item, the index of its transaction id in `resolver`.
    pub slots: Vec<Option<usize>>,
    /// The ids at the items' offsets. These stay valid when the cursor changes.
    pub stored: StoredIds,
}

impl AckSearchResult {
    /// Whether the cursor is unchanged since the search.
    pub fn is_valid_for(&self, row: &CursorRow) -> bool {
        (self.committed, self.batch_end, self.delivered_to, self.leased)
            == (row.committed, row.batch_end, row.delivered_to, row.leased())
    }
}

/// The acks of one transaction request on unordered queues.
#[derive(Debug, Default)]
pub struct DeliveryAcks {
    pub plan: Plan,
    /// Whether each ack creates a dead letter, by its index among the request's acks.
    pub dead_lettered: BTreeMap<usize, bool>,
    /// The group and queue of each ack, whether its status is `completed`, and whether it creates a dead letter.
    pub counted: Vec<(GroupId, QueueId, bool, bool)>,
}

/// A transaction request that is ready for a worker to execute.
#[derive(Debug)]
pub struct Job {
    /// The messages grouped by partition, in request order.
    pub pushes: Vec<PushPart>,
    /// The acks, sorted by partition and then by group.
    pub acks: Vec<AckPart>,
    pub deliveries: DeliveryAcks,
    /// An ack error that was found before execution. A duplicate push takes precedence over it in the response.
    pub early_refusal: Option<Refusal>,
    /// The tenant that owns the keys and timers.
    pub tenant: TenantId,
    /// The request's key-value operations. This also contains the original timer operations, but execution uses the
    /// prepared ones in the field `timers`.
    pub state_ops: Arc<StateOperations>,
    /// The timer operations, with their messages prepared for storage.
    pub timers: Vec<timers::Operation>,
    /// The delayed pushes among `timers` that may be duplicates.
    pub delayed: Vec<DelayedIds>,
    /// Set if the request commits a stream worker's batch.
    pub cycle: Option<Arc<Cycle>>,
    /// The request's memory reservation. It is kept here because execution continues if the client disconnects.
    pub held: Held,
}

impl Job {
    /// Returns messages that are checked for duplicates. `nth` counts the entries of `pushes`, and then of `delayed`.
    pub(super) fn checked_mut(&mut self, nth: usize) -> Option<&mut Packed> {
        let pushed = self.pushes.iter_mut().map(|part| &mut part.packed);
        pushed.chain(self.delayed.iter_mut().map(|ids| &mut ids.packed)).nth(nth)
    }

    /// Estimates the bytes that the request stores, to limit the batch size. Each key, timer or stream state change
    /// counts as at least 64 KiB, which also limits the number of locks per batch.
    pub fn bytes(&self) -> usize {
        const STATE_OP_BYTES: usize = 64 << 10;
        let pushed: usize = self.pushes.iter().map(|part| part.packed.body.len()).sum();
        let timed = self.timers.iter().map(|operation| match operation {
            timers::Operation::Schedule { message, .. } => {
                (message.payload.len() + message.header_bytes()).max(STATE_OP_BYTES)
            }
            timers::Operation::Cancel { .. } => STATE_OP_BYTES,
        });
        let cycle = self.cycle.as_ref().filter(|cycle| !cycle.changes.is_empty());
        let state = cycle.map_or(0, |cycle| cycle.stored_bytes().max(STATE_OP_BYTES));
        pushed + STATE_OP_BYTES * self.state_ops.kv.len() + timed.sum::<usize>() + state
    }
}

/// The outcome of one attempt to execute a transaction request.
#[derive(Debug)]
pub enum Verdict {
    /// Committed. The fields are: whether each ack created a dead letter (grouped by cursor), the key and timer
    /// results, and each pushed message's id and offset.
    Committed(Vec<Vec<bool>>, StateResults, Vec<StoredAt>),
    /// Rolled back without any effect.
    Refused(Refusal),
    /// Rolled back because some acked messages were not found near their cursors. Holds the indexes of the affected
    /// entries of `Job::acks`. The caller must search the whole of those partitions and resubmit the request.
    Search(Vec<usize>),
    /// Not executed, because the duplicate check would take long for these indexes of `Job::checked_mut`.
    Postponed(Vec<(usize, Postponed)>),
    /// Not executed, because these partitions have messages from `queen.push` that must be stored first.
    BehindStaged(Vec<PartitionKey>),
    /// Rolled back because a queue was deleted or has enabled encryption. The caller must reload its queues and retry.
    QueueGone,
    /// Rolled back because another database session has locked a cursor, key or timer that the request needs. The
    /// caller should retry shortly.
    Busy,
    /// Rolled back: the tenant is being moved, or has moved away.
    Fenced(crate::broker::error::Fence),
    /// Not committed, because the database was unavailable.
    NoDatabase,
    /// The response to the commit was lost, and its outcome could not be determined.
    Unknown,
}

impl Verdict {
    /// Call this if the batch's database transaction may not have committed. A success becomes `Unknown`, and a refusal
    /// becomes a retryable error.
    pub fn mark_in_doubt(&mut self) {
        match self {
            Verdict::Committed(..) => *self = Verdict::Unknown,
            // An earlier request in the batch may have caused this refusal. That request may not have committed, so the
            // client should retry.
            Verdict::Refused(_) => *self = Verdict::NoDatabase,
            _ => {}
        }
    }
}

/// A queued transaction request, with the channel that returns the request and its outcome to the caller.
#[derive(Debug)]
pub struct SubmittedJob {
    pub job: Job,
    pub reply: oneshot::Sender<(Job, Verdict)>,
}

impl SubmittedJob {
    /// Sends the outcome to the waiting caller, and hands the request back for a possible retry.
    pub fn respond(self, verdict: Verdict) {
        // Sending fails if the client has disconnected, which is harmless.
        let _ = self.reply.send((self.job, verdict));
    }
}
