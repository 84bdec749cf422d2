//! One transaction bundle: what a request asks for, and what it is answered.

use std::sync::Arc;

use chrono::Utc;
use thiserror::Error;
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::broker::ack::resolve::resolver::Resolver;
use crate::broker::ack::{AckItem, LeaseClaim};
use crate::broker::concurrency::memory::Held;
use crate::broker::kv::quotas::{Demand, Rate, Usage};
use crate::broker::messages::packed::Packed;
use crate::broker::push::PushItem;
use crate::broker::streams::cycle::{Cycle, CycleAnswer, CycleRefusal};
use crate::broker::timers::repeat::Repeat;
use crate::broker::{kv, timers};
use crate::ids::{Offset, PartitionId, TenantId};
use crate::store::ack::cursors::CursorRow;
use crate::store::messages::partitions::PartitionKey;

/// One ack operation.
#[derive(Clone, Debug)]
pub struct BundleAck {
    /// Its consumer group.
    pub group: Arc<str>,
    /// The rest.
    pub item: AckItem,
}

/// What commits beside pushes and acks.
#[derive(Debug, Default)]
pub struct Riders {
    /// Operations on keys. No two name the same one.
    pub kv: Vec<kv::Operation>,
    /// Operations on timers. No two name the same one.
    pub timers: Vec<timers::Operation>,
}

impl Riders {
    /// What they need in a transaction.
    pub fn demand(&self) -> Demand {
        let ahead = self.timers.iter().filter_map(|operation| match operation {
            timers::Operation::Schedule { delay, message, .. } => {
                let first = || Some(Repeat::parse(message.repeat.as_ref()?)?.next(Utc::now())? - Utc::now());
                Some(delay.or_else(first).map_or(0, |delay| delay.num_milliseconds()))
            }
            timers::Operation::Cancel { .. } => None,
        });
        Demand {
            keys: !self.kv.is_empty(),
            stores: self.kv.iter().any(kv::Operation::stores),
            sets_ms: ahead.max(),
            rate: None,
        }
    }

    /// What they need as a call of their own.
    pub fn demand_alone(&self) -> Demand {
        Demand { rate: Some(if self.only_read() { Rate::Reads } else { Rate::Writes }), ..self.demand() }
    }

    /// Whether they lock nothing.
    pub fn only_read(&self) -> bool {
        self.timers.is_empty() && !self.kv.iter().any(|operation| matches!(operation, kv::Operation::Write(_)))
    }
}

/// What riders are answered, one by one.
#[derive(Clone, Debug, Default)]
pub struct RiderAnswers {
    /// Those on keys.
    pub kv: Vec<kv::Answer>,
    /// Those on timers.
    pub timers: Vec<timers::Answer>,
    /// By how much their tenant has more in keys.
    pub growth: Usage,
    /// What a stream cycle reports.
    pub cycle: CycleAnswer,
}

/// A decoded request.
#[derive(Debug)]
pub struct Bundle<'a> {
    /// Pushed items in request order.
    pub pushes: Vec<PushItem<'a>>,
    /// Acks in request order.
    pub acks: &'a [BundleAck],
    /// `requiredLeases`, without the empty ones.
    pub hints: &'a [LeaseClaim],
    /// What commits with them.
    pub riders: &'a Arc<Riders>,
    /// Makes it a stream cycle, which also changes state, acknowledges by position and skips duplicate messages.
    pub cycle: Option<&'a Arc<Cycle>>,
}

/// What a committed bundle says about one pushed item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BundlePushed {
    /// Id of the stored message.
    pub message_id: Uuid,
    /// The id that stands for a transaction id that the request left out.
    pub minted_id: Uuid,
    /// An earlier item of the same bundle has the same key; this one wrote nothing.
    pub duplicate: bool,
    /// Where it was stored; `None` for a duplicate.
    pub offset: Option<Offset>,
}

/// The id and offset under which a flush stored a message; `None` for a duplicate that a stream cycle skipped.
pub type Placed = Option<(Uuid, Offset)>;

/// A committed bundle.
#[derive(Clone, Debug, Default)]
pub struct Committed {
    /// Per pushed item.
    pub pushes: Vec<BundlePushed>,
    /// Per ack: whether it filed a dead letter.
    pub dead_lettered: Vec<bool>,
    /// Per operation on keys and timers.
    pub riders: RiderAnswers,
}

/// Why a bundle was rolled back. The texts are the wire's.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Refusal {
    /// A key that had to change did not, or was not as it had to be.
    #[error("kv_precondition_failed")]
    Precondition(kv::Lost),
    /// A pushed id is stored inside the window.
    #[error("QDUP duplicate messages in queue \"{queue}\" partition \"{partition}\"; transaction rolled back")]
    Duplicate {
        /// Queue of the first such item.
        queue: Arc<str>,
        /// Its partition.
        partition: Arc<str>,
    },
    /// An acked id resolves nowhere, or above the leased batch.
    #[error("QTXN ack references unknown transactionId; transaction rolled back")]
    UnknownTransaction,
    /// Not the live lease.
    #[error("QTXN invalid or expired lease; transaction rolled back")]
    InvalidLease,
    /// The group has no cursor there.
    #[error("QTXN consumer not found; transaction rolled back")]
    ConsumerNotFound,
    /// A partition is another tenant's, or may be.
    #[error("QTXN partition not owned by tenant; transaction rolled back")]
    NotOwned,
    /// No partition of this database.
    #[error("QTXN unknown partition; transaction rolled back")]
    UnknownPartition,
    /// Retention deleted the message that was to be filed.
    #[error("QTXN dlq rejected: the message was deleted by retention; transaction rolled back")]
    DlqRejected,
    /// It would replace another producer's timer. Only the timers route admits callers with this restriction.
    #[error("a timer of another producer cannot be replaced")]
    ForeignTimer,
    /// A reason that only a stream cycle can have.
    #[error(transparent)]
    Cycle(CycleRefusal),
    /// Anything else.
    #[error("{0}")]
    Database(Arc<str>),
}

impl Refusal {
    /// The closed list that clients branch on.
    pub fn reason(&self) -> &'static str {
        match self {
            Refusal::Precondition(_) => "kv_precondition",
            Refusal::Duplicate { .. } => "duplicate",
            Refusal::Database(_) => "db_error",
            _ => "ack_rejected",
        }
    }
}

/// Which lease the cursor must be under. Where the request only hints at leases, the one of the cursor must be among them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fence {
    /// The request names no lease at all: no check.
    None,
    /// Every one of these must be the live lease.
    All(Vec<LeaseClaim>),
    /// The live lease must be among these.
    Any(Arc<[LeaseClaim]>),
}

impl Fence {
    /// Whether the row lets the acks through.
    pub fn admits(&self, row: &CursorRow) -> bool {
        match self {
            Fence::None => true,
            Fence::All(claims) => claims.iter().all(|claim| row.admits(*claim)),
            Fence::Any(claims) => claims.iter().any(|claim| row.admits(*claim)),
        }
    }
}

/// The messages of one bundle for one partition.
#[derive(Debug)]
pub struct PushPart {
    /// Where to.
    pub key: PartitionKey,
    /// Name of the queue.
    pub queue: Arc<str>,
    /// Deduplication window of the queue, seconds, 0 = off.
    pub window_seconds: i32,
    /// The messages.
    pub packed: Packed,
}

/// The acks of one bundle on one cursor, decided together.
#[derive(Debug)]
pub struct AckPart {
    /// The partition.
    pub partition: PartitionId,
    /// The group.
    pub group: Arc<str>,
    /// The lease that it needs.
    pub fence: Fence,
    /// The items in request order.
    pub items: Vec<AckItem>,
    /// Their places in the request.
    pub places: Vec<usize>,
    /// What a search outside the flush found.
    pub searched: Option<Searched>,
}

/// Where the ids of a part are, as long as its cursor is where it was.
#[derive(Debug)]
pub struct Searched {
    /// The cursor at the time.
    pub committed: Offset,
    /// Its span at the time.
    pub batch_end: Option<Offset>,
    /// End of the latest delivery at the time.
    pub delivered_to: Offset,
    /// Whether the span was leased.
    pub leased: bool,
    /// The finds; what is missing is nowhere.
    pub resolver: Resolver,
    /// Slot of each item.
    pub slots: Vec<Option<usize>>,
}

impl Searched {
    /// Whether it still says the truth about this row.
    pub fn holds(&self, row: &CursorRow) -> bool {
        (self.committed, self.batch_end, self.delivered_to, self.leased)
            == (row.committed, row.batch_end, row.delivered_to, row.leased())
    }
}

/// A bundle on its way into a flush.
#[derive(Debug)]
pub struct Job {
    /// Messages, by partition, in request order.
    pub pushes: Vec<PushPart>,
    /// Acks, ascending by partition, then group.
    pub acks: Vec<AckPart>,
    /// Known already: an ack that cannot be carried out. A duplicate is reported before it.
    pub doomed: Option<Refusal>,
    /// Whose keys and timers it means.
    pub tenant: TenantId,
    /// Its operations on keys.
    pub riders: Arc<Riders>,
    /// Its operations on timers, with messages as they are stored.
    pub timers: Vec<timers::Operation>,
    /// Its stream cycle, if it is one.
    pub cycle: Option<Arc<Cycle>>,
    /// The memory that it takes: whoever waits may go.
    pub held: Held,
}

impl Job {
    /// Bytes that it stores, about. Keys, timers and stream state count as if they were large: each takes a lock, too.
    pub fn bytes(&self) -> usize {
        const RIDER_BYTES: usize = 64 << 10;
        let pushed: usize = self.pushes.iter().map(|part| part.packed.body.len()).sum();
        let timed = self.timers.iter().map(|operation| match operation {
            timers::Operation::Schedule { message, .. } => {
                (message.payload.len() + message.header_bytes()).max(RIDER_BYTES)
            }
            timers::Operation::Cancel { .. } => RIDER_BYTES,
        });
        let cycle = self.cycle.as_ref().filter(|cycle| !cycle.changes.is_empty());
        let state = cycle.map_or(0, |cycle| cycle.stored_bytes().max(RIDER_BYTES));
        pushed + RIDER_BYTES * self.riders.kv.len() + timed.sum::<usize>() + state
    }
}

/// What became of a job.
#[derive(Debug)]
pub enum Verdict {
    /// Durable. Per ack part, per item: whether it filed a dead letter; what keys and timers answer; and where the messages are.
    Committed(Vec<Vec<bool>>, RiderAnswers, Vec<Placed>),
    /// Rolled back; it left nothing.
    Refused(Refusal),
    /// Rolled back: ids of these parts are not in the pages that a flush reads; search for them and come again.
    Search(Vec<usize>),
    /// Rolled back: a queue was deleted while the bundle was on its way, or encrypts since; resolve it again.
    QueueGone,
    /// Rolled back: another transaction has locked one of its cursors, or all of its tenant's keys and timers. Retry shortly.
    Busy,
    /// Rolled back: the tenant is being moved, or has moved away.
    Fenced(crate::broker::error::Fence),
    /// Not committed: no connection.
    NoDatabase,
    /// The answer to the commit was lost, and its outcome could not be found out.
    Unknown,
}

impl Verdict {
    /// The commit of its flush may not have happened, and it rests on that.
    pub fn doubt(&mut self) {
        match self {
            Verdict::Committed(..) => *self = Verdict::Unknown,
            // It left nothing, and the reason may be gone.
            Verdict::Refused(_) => *self = Verdict::NoDatabase,
            _ => {}
        }
    }
}

/// A job that waits for its verdict; it comes back with it.
#[derive(Debug)]
pub struct Waiting {
    /// The job.
    pub job: Job,
    /// Who waits.
    pub reply: oneshot::Sender<(Job, Verdict)>,
}

impl Waiting {
    /// Hands the job back.
    pub fn answer(self, verdict: Verdict) {
        // A client that hung up does not care.
        let _ = self.reply.send((self.job, verdict));
    }
}
