//! Timers, which are messages that are stored when they become due (`docs/reference/protocol/timers.md`).
//!
//! Scheduling and cancelling run through the transaction workers ([`changes`]). Any broker can [`fire`] a due timer.
//! The transaction that stores the message also deletes or reschedules the timer.

pub mod alarm;
pub mod changes;
pub mod cron;
pub mod delayed;
mod failures;
pub mod fire;
mod plan;
pub mod repeat;
pub mod staged;
mod stored_cron;
mod target;

use std::collections::HashSet;
use std::io::Read;
use std::sync::atomic::{AtomicU64, Ordering};

use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::kv::share::PoolShare;
use crate::broker::messages::encryption::Encryption;
use crate::broker::push::Producer;
use crate::ids::{Offset, TenantId};
use crate::store::Store;
use crate::store::timers::PAGE_HEADER_BYTES_MAX;
pub use crate::store::timers::{TimerMessage, TimerName, TimerRow};

/// The limit on the total decompressed size of the payloads in one request.
pub const UNPACKED_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Debug)]
pub enum Operation {
    /// Creates a timer, or replaces the one with the same name.
    Schedule {
        name: TimerName,
        /// An empty `txn` stands for the message id.
        message: TimerMessage,
        /// How long from now the timer fires. If this is `None`, a repeating timer fires at the next time in its
        /// schedule. An existing timer whose schedule is unchanged then keeps its due time.
        delay: Option<TimeDelta>,
        /// If this time is in the future, `delay` counts from it.
        starts_at: Option<DateTime<Utc>>,
        /// The decompressed size of the payload, or 0 if it is not compressed.
        unpacked_bytes: usize,
        /// Restricts which existing timers this operation may replace.
        replaces: Replaces,
        /// If true, a one-time timer cannot replace a repeating one, nor the reverse.
        keeps_kind: bool,
        /// The operation does nothing if this timer was recently scheduled with the same id.
        request_id: Option<Uuid>,
    },
    Cancel {
        name: TimerName,
        /// The transaction id that the response echoes if the timer does not exist.
        txn: Option<String>,
        /// If given, a timer of the other kind cannot be cancelled.
        kind: Option<Kind>,
        /// If given, only a timer that was scheduled with this `sub` claim can be cancelled.
        owner: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
pub enum Kind {
    #[strum(to_string = "a delayed job")]
    Once,
    #[strum(to_string = "a schedule")]
    Repeating,
}

impl Kind {
    pub fn of(message: &TimerMessage) -> Kind {
        if message.repeat.is_some() { Kind::Repeating } else { Kind::Once }
    }
}

/// An operation for one kind of timer has found a pending timer of the other kind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{:?} names {found} of queue {:?}; delayed jobs and schedules need different names, so nothing was changed",
    .name.key, .name.queue
)]
pub struct WrongKind {
    name: TimerName,
    found: Kind,
}

/// Which pending timers a caller may replace. This depends on the caller's access level, because replacing a timer
/// cancels its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replaces {
    /// The caller may replace any timer of the tenant.
    Any,
    /// The caller may replace only timers that were scheduled with the same `sub` claim as its token has. A producer
    /// can thus retry or reschedule its own timers.
    Own,
}

impl Operation {
    /// Returns the decompressed size of the payload, or 0 if the operation has no compressed payload.
    pub fn unpacked_bytes(&self) -> usize {
        match self {
            Operation::Schedule { unpacked_bytes, .. } => *unpacked_bytes,
            Operation::Cancel { .. } => 0,
        }
    }

    pub fn name(&self) -> &TimerName {
        match self {
            Operation::Schedule { name, .. } | Operation::Cancel { name, .. } => name,
        }
    }
}

/// The outcome of a timer operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum Status {
    /// A new timer was created.
    Scheduled,
    /// An existing timer was replaced.
    Rescheduled,
    Cancelled,
    /// The timer to cancel never existed or has already fired.
    Absent,
    /// Nothing was changed, because an operation with this request id has already scheduled the timer.
    Repeated,
    /// No timer was created for a delayed push, because it is a duplicate of the message at this offset.
    Duplicate(Offset),
}

/// The result of one timer [`Operation`].
#[derive(Clone, Debug)]
pub struct TimerResult {
    pub status: Status,
    /// The transaction id of the timer's message. If the timer to cancel does not exist, this is the request's `txn`.
    pub txn: Option<String>,
    /// For a timer that was scheduled, the id that its message will have and its due time. For a duplicate, the
    /// id of the original.
    pub set: Option<(Uuid, DateTime<Utc>)>,
}

/// Creates a UUIDv7 from the timer's due time, to the microsecond. Message ids thus sort by due time, although they are
/// assigned when the timer is scheduled. The time of the call follows, as in `queen.timer_message_id`, so that messages
/// with the same due time sort in the order in which they were scheduled.
pub(super) fn id_due_at(at: DateTime<Utc>) -> Uuid {
    static LAST_CALL: AtomicU64 = AtomicU64::new(0);
    let [micros, now] = [at, Utc::now()].map(|time| u64::try_from(time.timestamp_micros()).unwrap_or(0));
    LAST_CALL.fetch_max(now, Ordering::Relaxed);
    let called = LAST_CALL.fetch_add(1, Ordering::Relaxed) & ((1 << 44) - 1);
    let low = 1 << 63 | called << 16 | u64::from(rand::random::<u16>());
    Uuid::from_u64_pair((micros / 1000) << 16 | 7 << 12 | (micros % 1000 * 4096 / 1000), low)
}

/// Sets the producer of each timer message, and encrypts the payloads for queues that have encryption enabled.
pub async fn prepare(
    queues: &QueueDirectory,
    encryption: &Encryption,
    producer: &Producer<'_>,
    operations: &[Operation],
) -> BrokerResult<Vec<Operation>> {
    let mut prepared = operations.to_vec();
    // `plain` holds the queues that need no encryption. Without it, a queue that does not exist yet would be queried
    // once per timer.
    let mut plain = HashSet::new();
    for operation in &mut prepared {
        let Operation::Schedule { name, message, .. } = operation else { continue };
        message.producer_sub = producer.sub.map(str::to_owned);
        if plain.contains(&name.queue) {
            continue;
        }
        let called = producer.queue(&name.queue);
        if !queues.encrypts(called).await? {
            plain.insert(name.queue.clone());
            continue;
        }
        if message.came_encrypted {
            let text = format!(
                "queue {:?} has encryption enabled; send the plain payload, without the encrypted flag",
                name.queue
            );
            return Err(BrokerError::Invalid(text));
        }
        let open = payload_of(message).map_err(BrokerError::Invalid)?;
        let sealed = encryption.seal_if(true, called, &open).map_err(|text| BrokerError::Invalid(text.to_owned()))?;
        (message.payload, message.is_zstd, message.is_encrypted) = (sealed.unwrap_or(open), false, true);
    }
    Ok(prepared)
}

/// Returns the decompressed payload of a timer message.
pub fn payload_of(message: &TimerMessage) -> Result<Vec<u8>, String> {
    if message.is_zstd { unpack(&message.payload) } else { Ok(message.payload.clone()) }
}

/// Decompresses a zstd payload. Fails if the result exceeds [`UNPACKED_BYTES_MAX`].
pub fn unpack(packed: &[u8]) -> Result<Vec<u8>, String> {
    let mut open = Vec::new();
    let decoder = zstd::stream::read::Decoder::new(packed).map_err(|error| error.to_string())?;
    decoder.take(UNPACKED_BYTES_MAX as u64 + 1).read_to_end(&mut open).map_err(|error| error.to_string())?;
    if open.len() > UNPACKED_BYTES_MAX {
        return Err(format!("the decompressed size exceeds {UNPACKED_BYTES_MAX} bytes"));
    }
    Ok(open)
}

/// Read-only queries of pending timers.
#[derive(Clone, Debug)]
pub struct TimerList {
    store: Store,
    share: PoolShare,
}

impl TimerList {
    pub fn new(store: Store, share: PoolShare) -> TimerList {
        TimerList { store, share }
    }

    pub async fn find(&self, tenant: TenantId, name: &TimerName) -> BrokerResult<Option<TimerRow>> {
        self.share.read(self.store.find_timer(tenant, name)).await
    }

    /// Returns up to `limit` timers of a queue whose keys start with `prefix` and sort after `after`, and whether more
    /// follow.
    pub async fn page(
        &self,
        tenant: TenantId,
        queue: &str,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> BrokerResult<(Vec<TimerRow>, bool)> {
        let listing = self.store.list_timers(tenant, queue, prefix, after, limit as i64 + 1);
        let mut rows = self.share.read(listing).await?;
        let (mut kept, mut bytes) = (0, 0);
        for row in rows.iter().take(limit) {
            kept += 1;
            bytes += row.message.header_bytes();
            if bytes > PAGE_HEADER_BYTES_MAX {
                break;
            }
        }
        let has_more = rows.len() > kept;
        rows.truncate(kept);
        Ok((rows, has_more))
    }

    /// Counts the timers of a queue whose keys start with `prefix`.
    pub async fn count(&self, tenant: TenantId, queue: &str, prefix: &str) -> BrokerResult<i64> {
        self.share.read(self.store.count_timers(tenant, queue, prefix)).await
    }
}
