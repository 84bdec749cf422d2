//! Timers: messages that are stored when they are due (`docs/protocol/timers.md`).
//!
//! Scheduling and cancelling goes through the lanes of transactions, like changes of keys ([`changes`]). What is due is stored by
//! [`fire`], on whichever broker comes first: the transaction that stores the message deletes the timer.

pub mod alarm;
pub mod changes;
pub mod cron;
mod failures;
pub mod fire;
mod plan;
pub mod repeat;
pub mod staged;

use std::collections::HashSet;
use std::io::Read;

use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use self::staged::StagedTimers;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::kv::share::PoolShare;
use crate::broker::messages::encryption::Encryption;
use crate::broker::push::Producer;
use crate::ids::TenantId;
use crate::store::timers::PAGE_HEADER_BYTES_MAX;
pub use crate::store::timers::{TimerMessage, TimerName, TimerRow};
use crate::store::{Store, StoreResult};

/// Most that the compressed payloads of one call unpack to.
pub const UNPACKED_BYTES_MAX: usize = 16 << 20;

/// One operation.
#[derive(Clone, Debug)]
pub enum Operation {
    /// Sets a timer, whether or not there was one of this name.
    Schedule {
        /// Its name.
        name: TimerName,
        /// What is to be stored.
        message: TimerMessage,
        /// When, from now; if it comes again, `None` is at its next time, or when it is due already on the same schedule.
        delay: Option<TimeDelta>,
        /// What its payload unpacks to; 0 if that is not compressed.
        unpacked_bytes: usize,
        /// Which pending timers it may replace.
        replaces: Replaces,
    },
    /// Takes one away.
    Cancel {
        /// Its name.
        name: TimerName,
        /// Echoed if there is none.
        txn: Option<String>,
    },
}

/// Which pending timers a caller may replace. Replacing a timer cancels its message, so this depends on the access level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replaces {
    /// Every timer of the tenant.
    Any,
    /// Only timers that were set with the caller's `sub`, so that a producer can still retry and reschedule.
    Own,
}

impl Operation {
    /// What its payload unpacks to; 0 if there is none that is compressed.
    pub fn unpacked_bytes(&self) -> usize {
        match self {
            Operation::Schedule { unpacked_bytes, .. } => *unpacked_bytes,
            Operation::Cancel { .. } => 0,
        }
    }

    /// The timer that it is about.
    pub fn name(&self) -> &TimerName {
        match self {
            Operation::Schedule { name, .. } | Operation::Cancel { name, .. } => name,
        }
    }
}

/// What became of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// There was no such timer.
    Scheduled,
    /// It took the place of one.
    Rescheduled,
    /// It is gone.
    Cancelled,
    /// There was none, or its message is stored.
    Absent,
}

impl Status {
    /// The word of the wire.
    pub fn word(self) -> &'static str {
        match self {
            Status::Scheduled => "scheduled",
            Status::Rescheduled => "rescheduled",
            Status::Cancelled => "cancelled",
            Status::Absent => "absent",
        }
    }
}

/// The answer to one operation.
#[derive(Clone, Debug)]
pub struct Answer {
    /// What became of it.
    pub status: Status,
    /// Transaction id of the message; of a timer that is absent, what was asked with.
    pub txn: Option<String>,
    /// Of a timer that was set: the id that its message will have, and when it is due.
    pub set: Option<(Uuid, DateTime<Utc>)>,
}

/// The id of a message that is due then: a UUID version 7 of that microsecond. It is promised long before the message is stored, and
/// timers that fire together are to stand in the order of their times and of their ids alike.
fn id_due_at(at: DateTime<Utc>) -> Uuid {
    let micros = u64::try_from(at.timestamp_micros()).unwrap_or(0);
    let (_, random) = Uuid::new_v4().as_u64_pair();
    Uuid::from_u64_pair((micros / 1000) << 16 | 7 << 12 | (micros % 1000 * 4096 / 1000), random)
}

/// Signs the messages, and seals those whose queue encrypts.
pub async fn prepare(
    queues: &QueueDirectory,
    encryption: &Encryption,
    producer: &Producer<'_>,
    operations: &[Operation],
) -> BrokerResult<Vec<Operation>> {
    let mut prepared = operations.to_vec();
    // That a queue does not exist is remembered nowhere else.
    let mut plain = HashSet::new();
    for operation in &mut prepared {
        let Operation::Schedule { name, message, .. } = operation else { continue };
        message.producer_sub = producer.sub.map(str::to_owned);
        if plain.contains(&name.queue) {
            continue;
        }
        let called = producer.queue(&name.queue);
        let Some(queue) = queues.find(called).await?.filter(|queue| queue.options.encryption_enabled) else {
            plain.insert(name.queue.clone());
            continue;
        };
        if message.came_encrypted {
            let text = format!(
                "queue {:?} has encryption enabled; send the plain payload, without the encrypted flag",
                queue.name
            );
            return Err(BrokerError::Invalid(text));
        }
        let open = payload_of(message).map_err(BrokerError::Invalid)?;
        let sealed = encryption.seal_if(true, called, &open).map_err(|text| BrokerError::Invalid(text.to_owned()))?;
        (message.payload, message.is_zstd, message.is_encrypted) = (sealed.unwrap_or(open), false, true);
    }
    Ok(prepared)
}

/// The payload of a message, unpacked.
pub fn payload_of(message: &TimerMessage) -> Result<Vec<u8>, String> {
    if message.is_zstd { unpack(&message.payload) } else { Ok(message.payload.clone()) }
}

/// Unpacks a zstd payload, as far as it may be long.
pub fn unpack(packed: &[u8]) -> Result<Vec<u8>, String> {
    let mut open = Vec::new();
    let decoder = zstd::stream::read::Decoder::new(packed).map_err(|error| error.to_string())?;
    decoder.take(UNPACKED_BYTES_MAX as u64 + 1).read_to_end(&mut open).map_err(|error| error.to_string())?;
    if open.len() > UNPACKED_BYTES_MAX {
        return Err(format!("the decompressed size exceeds {UNPACKED_BYTES_MAX} bytes"));
    }
    Ok(open)
}

/// What looks at pending timers.
#[derive(Clone, Debug)]
pub struct TimerList {
    store: Store,
    share: PoolShare,
    staged: StagedTimers,
}

impl TimerList {
    /// Over an open store.
    pub fn new(store: Store, share: PoolShare, staged: StagedTimers) -> TimerList {
        TimerList { store, share, staged }
    }

    /// Runs a read of timers whose keys have this prefix, after applying the changes that applications have committed for them.
    async fn read<T>(
        &self,
        tenant: TenantId,
        queue: &str,
        prefix: &str,
        read: impl Future<Output = StoreResult<T>>,
    ) -> BrokerResult<T> {
        let current = async {
            Box::pin(self.staged.apply_before_read(tenant, queue, prefix)).await;
            read.await
        };
        self.share.read(current).await
    }

    /// One timer.
    pub async fn find(&self, tenant: TenantId, name: &TimerName) -> BrokerResult<Option<TimerRow>> {
        self.read(tenant, &name.queue, &name.key, self.store.find_timer(tenant, name)).await
    }

    /// At most so many timers of a queue whose keys begin like this, behind `after`; and whether there are more.
    pub async fn page(
        &self,
        tenant: TenantId,
        queue: &str,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> BrokerResult<(Vec<TimerRow>, bool)> {
        let listing = self.store.list_timers(tenant, queue, prefix, after, limit as i64 + 1);
        let mut rows = self.read(tenant, queue, prefix, listing).await?;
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

    /// How many timers of a queue have keys that begin like this.
    pub async fn count(&self, tenant: TenantId, queue: &str, prefix: &str) -> BrokerResult<i64> {
        self.read(tenant, queue, prefix, self.store.count_timers(tenant, queue, prefix)).await
    }
}
