//! The writes of SQS that pushes and acks lack. Concurrent requests share a commit.
//!
//! - `changes.rs` deletes messages and changes their visibility.
//! - `appends.rs` stores a message unless its key is known, or in exchange for a delivery of another queue.

mod appends;
mod changes;
pub(super) mod envelope;
mod forward;

use std::borrow::Cow;
use std::sync::Arc;

use uuid::Uuid;

use crate::broker::ack::unordered::Unordered;
use crate::broker::catalog::staged_wait::StagedWaits;
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds};
use crate::broker::concurrency::result_cache::ResultCache;
use crate::broker::error::BrokerError;
use crate::broker::messages::append::WriteContext;
use crate::broker::messages::encryption::Encryption;
use crate::broker::notify::announcer::Announcer;
use crate::ids::{GroupId, QueueId};
use crate::store::unordered::counts::MarkedCounts;
pub use crate::store::unordered::counts::MessageCounts;
pub use crate::store::unordered::receipts::{Receipt, ReceiptChange, ReceiptOutcome};
pub use crate::store::unordered::send_keys::Sent;
pub(super) use forward::{Forwarding, Leased};

/// Each queue belongs to one of this many workers, and a worker serves up to `QUEUES_MAX` queues concurrently.
const WORKERS: usize = 2;
const QUEUES_MAX: usize = 4;
/// The limits of one commit.
const REQUESTS_MAX: usize = 256;
const BYTES_MAX: usize = 8 << 20;

/// A message to send.
#[derive(Debug)]
pub struct Outgoing<'a> {
    pub partition: &'a str,
    /// JSON text.
    pub payload: &'a [u8],
    /// Text that the broker returns with the message, and does not interpret or encrypt.
    pub attributes: Option<String>,
    /// A message with a key cannot be delayed.
    pub delay_seconds: u32,
    /// Deduplicates the message within its queue. Either all messages of a send have a key, or none.
    pub key: Option<String>,
}

/// A received message. Times are milliseconds since the Unix epoch.
#[derive(Debug)]
pub struct Received<'a> {
    /// A long poll can outlast its queue, and then receives from the new queue of that name.
    pub queue: QueueId,
    pub id: Uuid,
    pub partition: &'a str,
    pub payload: Cow<'a, [u8]>,
    pub producer_sub: Option<&'a str>,
    pub transaction_id: Option<&'a str>,
    pub attributes: Option<String>,
    pub sent_ms: i64,
    pub first_received_ms: i64,
    /// Includes this receive, and those before a redrive.
    pub receives: i64,
    /// The queue from which the message was redriven.
    pub source: Option<String>,
    pub receipt: Receipt,
}

/// The queues of the workers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Receipts {
    pub(in crate::broker) changers: Arc<[Batcher<changes::Changer>]>,
    pub(in crate::broker) appenders: Arc<[Batcher<appends::Appender>]>,
    /// The counts of large queues, by database generation and group.
    pub(super) counts: ResultCache<(u64, GroupId), Arc<MarkedCounts>>,
    encryption: Encryption,
    staged_waits: StagedWaits,
}

impl Receipts {
    pub(in crate::broker) fn new(
        unordered: &Unordered,
        announcer: &Announcer,
        writing: &WriteContext,
        encryption: &Encryption,
        staged_waits: &StagedWaits,
        waiting_max: usize,
    ) -> Receipts {
        let bounds = Bounds { workers: 1, waiting_max, jobs_max: REQUESTS_MAX, weight_max: BYTES_MAX };
        let changer = changes::Changer { unordered: unordered.clone() };
        let appender =
            appends::Appender { unordered: unordered.clone(), announcer: announcer.clone(), writing: writing.clone() };
        Receipts {
            changers: (0..WORKERS).map(|_| Batcher::new(changer.clone(), bounds)).collect(),
            appenders: (0..WORKERS).map(|_| Batcher::new(appender.clone(), bounds)).collect(),
            counts: ResultCache::default(),
            encryption: encryption.clone(),
            staged_waits: staged_waits.clone(),
        }
    }
}

fn worker_of<B: Batch>(workers: &[Batcher<B>], queue: QueueId) -> &Batcher<B> {
    &workers[queue.0.unsigned_abs() as usize % WORKERS]
}

/// The error for a job that its worker has dropped, possibly after the commit.
fn unanswered<E>(_: E) -> BrokerError {
    BrokerError::OutcomeUnknown
}
