//! A push job (messages for one partition, queued for a push worker) and its outcome.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::broker::catalog::staged_wait::BEHIND_STAGED;
use crate::broker::concurrency::memory::Held;
use crate::broker::messages::hash_search::Postponed;
use crate::broker::messages::packed::Packed;
use crate::ids::Offset;
use crate::store::StoreError;
use crate::store::messages::partitions::PartitionKey;
use crate::store::spool::SpoolMark;
use crate::store::staged::StagedKey;

/// The assumed error of a spooled message's time, which the broker has converted to the database's clock.
const CLOCK_ERROR_MICROS: i64 = 1_000_000;

/// Where the messages of a push come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A producer's push request.
    Push,
    /// The replay of one dead letter. Its message is stored only if the dead letter still exists, and the same
    /// transaction deletes the dead letter.
    DeadLetter {
        id: Uuid,
        /// The only consumer group that receives the message, or `None` for all groups.
        only_group: Option<String>,
    },
    /// The messages come from this broker's disk spool. The transaction that stores them also saves the position
    /// reached in the spool file.
    Spool {
        /// Identifies the spool file and the partition.
        mark: SpoolMark,
        /// The position of each message in the spool file.
        positions: Vec<i64>,
        /// When each message was accepted, in microseconds of the database's clock.
        accepted_us: Vec<i64>,
    },
    /// Pushes from SQL (`queen.push`). The transaction that stores them deletes these rows of `queen.staged_messages`.
    Staged(Vec<StagedKey>),
}

impl Origin {
    /// Returns the id of the dead letter that is being replayed, if any.
    pub fn dead_letter(&self) -> Option<Uuid> {
        if let Origin::DeadLetter { id, .. } = self { Some(*id) } else { None }
    }

    /// For spooled messages, the latest time at which the last one can have been accepted.
    pub fn spooled_by(&self) -> Option<DateTime<Utc>> {
        let Origin::Spool { accepted_us, .. } = self else { return None };
        DateTime::from_timestamp_micros(accepted_us.iter().max()?.saturating_add(CLOCK_ERROR_MICROS))
    }

    /// Returns whether the messages were accepted earlier, and wait in the spool or in `queen.staged_messages`.
    pub fn is_resubmitted(&self) -> bool {
        matches!(self, Origin::Spool { .. } | Origin::Staged(_))
    }
}

/// Messages for one partition, queued for a push worker.
#[derive(Debug)]
pub struct PushJob {
    pub key: PartitionKey,
    pub packed: Packed,
    pub origin: Origin,
    /// If the response to an earlier COMMIT was lost, the lowest offset at which each message may already be stored.
    /// Otherwise empty.
    pub tried: Vec<Option<Offset>>,
    pub reply: oneshot::Sender<JobOutcome>,
    /// Keeps the messages' memory reserved until they are written, even if the client disconnects.
    pub held: Held,
}

/// The result of pushing to one partition: one entry per message, in order, or one error for all of them.
pub type JobOutcome = Result<Vec<StoredItem>, JobError>;

/// The outcome of one message that was stored or found to be a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredItem {
    /// The message's offset, or the original message's offset if this is a duplicate. [`Offset::NONE`] means that an
    /// earlier transaction has already stored this message from the spool or from `queen.staged_messages`.
    pub offset: Offset,
    /// The id under which the message is stored. Ids must ascend with offsets, so an out-of-order id is replaced.
    pub id: Uuid,
    /// The id of the original message, if this one is a duplicate.
    pub original: Option<Uuid>,
}

/// The reason why a push to one partition failed.
#[derive(Debug)]
pub enum JobError {
    /// The worker has returned the job, because its duplicate check would take long. `PushFusion::outcome` handles this.
    Postponed(Box<PushJob>, Postponed),
    /// The worker has returned the job, because its partition has messages from `queen.push` that must be stored first.
    /// After `PushFusion::follow_staged`, it means that they were not stored in time.
    BehindStaged(Box<PushJob>),
    /// The queue was deleted, or had encryption enabled, after the messages were encoded. The caller must look up the
    /// queue again.
    QueueGone,
    /// The dead letter to replay no longer exists, so nothing was stored.
    LetterGone,
    /// The dead letter belongs to a conflating group, and the partition has a later message, so nothing was stored.
    Superseded,
    /// The push was rejected with this error text, for example because encryption failed.
    Refused(Arc<str>),
    /// The transaction failed, and nothing was stored.
    Failed(Arc<StoreError>),
    /// The connection broke during COMMIT, and the broker could not find out whether the messages were stored.
    Unknown {
        error: Arc<StoreError>,
        /// The lowest offset that each message can have if the commit did succeed, or `None` for a duplicate.
        tried: Vec<Option<Offset>>,
        /// The id that each message has if the commit did succeed.
        ids: Vec<Uuid>,
    },
}

impl JobError {
    /// The error of a job that its worker has dropped.
    pub(super) fn stopped() -> JobError {
        JobError::Refused("the push flush stopped".into())
    }

    /// Returns the error text for the client.
    pub fn text(&self) -> Arc<str> {
        match self {
            JobError::Postponed(..) => "the check for duplicates did not finish".into(),
            JobError::BehindStaged(_) => BEHIND_STAGED.into(),
            JobError::QueueGone => "the queue is being deleted".into(),
            JobError::LetterGone => "the dead letter no longer exists".into(),
            JobError::Superseded => "the partition has a later message".into(),
            JobError::Refused(text) => text.clone(),
            JobError::Failed(error) | JobError::Unknown { error, .. } => error.to_string().into(),
        }
    }
}
