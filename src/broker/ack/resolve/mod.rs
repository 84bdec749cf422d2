//! The slow path of acks: reads the cursor, finds the offset of each transaction id, decides the outcome, and writes
//! it. The fast path skips the read, but must produce the same responses and rows (invariant I6).
//!
//! No row is locked between the read and the write. Instead, the write is a compare-and-set (`store/ack/cursors.rs`),
//! and the ack starts again if any value that it relied on has changed. One statement writes the cursor, the retry
//! count and any dead letter.
//!
//! An ack may also name a message that the cursor has already passed. That cannot move the cursor, so the broker
//! searches for such messages after the write, when it blocks no other ack.

pub mod backoff;
pub mod decision;
pub mod exhausted;
pub mod outcome;
pub mod resolver;
pub mod search;

use std::time::Duration;

use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use super::item::PresentedLease;
use super::item::{AckError, AckItemResult, Acked};
use super::plan::{Call, ItemGroup};
use crate::broker::concurrency::keyed_semaphore::KeyedSemaphore;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::ids::{GroupId, Offset, PartitionId};
use crate::store::ack::cursors::{CursorRow, CursorWrite, Guard, SpanRead};
use crate::store::dead_letters::NewDeadLetter;
use crate::store::{Store, StoreError, StoreResult};
use decision::{AckStatus, AckVerdict, Effect, Location, ResolvedItem, dead_letter_reason, decide, verdict};
use outcome::{Change, LETTER_COPIES, SOURCE_BYTES, change_of, letter_of, policy_of, position_of, resolved, write_of};
use resolver::Resolver;
use search::Search;

/// How many times an ack is attempted before it fails. Each failed attempt means that another writer changed the cursor
/// first.
const ATTEMPTS_MAX: u32 = 64;
/// How many times the cursor read is attempted if the connection breaks.
const READ_ATTEMPTS_MAX: u32 = 3;

/// Applies acks the general way: reads the cursor, decides the outcome, and writes it with a compare-and-set.
pub struct Settler {
    store: Store,
    /// Serializes this broker's acks of each cursor, so that their compare-and-set writes do not conflict. The key
    /// contains a hash of the consumer group's name, because the group's id is not known before the read.
    cursor_locks: KeyedSemaphore<(PartitionId, u64)>,
    /// Limits the cursor writes of one consumer group to half of the connections. A seek can lock all of the group's
    /// cursors, and every blocked write then occupies a connection.
    group_writes: KeyedSemaphore<GroupId>,
    /// Limits the cursor writes of all groups together to three quarters of the connections. These writes can block on
    /// an application's row locks, and pushes and group commits must still get a connection.
    writes: Semaphore,
    search: Search,
    memory: Memory,
    checkout_timeout: Duration,
    lookup_timeout: Duration,
}

/// The results of one request's ack items for one partition and lease.
#[derive(Debug)]
pub struct Settled {
    /// One result per item, in the order of the items.
    pub results: Vec<AckItemResult>,
    /// The id of the consumer group, if its cursor was found.
    pub group: Option<GroupId>,
}

impl Settled {
    /// Returns the same error for every item.
    pub fn refused(group: &ItemGroup, id: Option<GroupId>, error: AckError) -> Settled {
        Settled { results: vec![AckItemResult::refused(error); group.len()], group: id }
    }
}

/// The outcome of one attempt to read a cursor, apply acks to it, and write it back.
enum Attempt {
    /// Another writer changed the cursor first, so the attempt must be repeated.
    Lost,
    /// The ack was rejected with this error, and nothing was written.
    Refused(Option<GroupId>, AckError),
    /// The cursor has been updated. Some transaction ids may not have been found yet, because their messages lie before
    /// the cursor.
    Written(Box<Decided>),
}

/// The state of an ack after its cursor write, from which each item's result is computed.
struct Decided {
    row: CursorRow,
    resolver: Resolver,
    slots: Vec<Option<usize>>,
    effect: Effect,
    written: Written,
}

/// The outcome of a compare-and-set write to a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Written {
    Committed,
    /// The row has changed since it was read, so nothing was written.
    Raced,
    /// The connection broke during the write, and a retry could not establish whether it committed.
    InDoubt,
}

impl Settler {
    /// Creates the settler. `checkout_timeout` limits each wait for this broker's other acks. `lookup_timeout` limits
    /// how long a write is retried after its response was lost.
    pub fn new(
        store: Store,
        search: Search,
        memory: Memory,
        checkout_timeout: Duration,
        lookup_timeout: Duration,
    ) -> Settler {
        let (cursor_locks, group_writes) =
            (KeyedSemaphore::new(1), KeyedSemaphore::new(store.durable_max() as usize / 2));
        let writes = Semaphore::new((store.durable_max() as usize * 3 / 4).max(1));
        Settler { store, cursor_locks, group_writes, writes, search, memory, checkout_timeout, lookup_timeout }
    }

    /// Applies a request's acks for one partition and lease, and calls `announce` immediately after the commit.
    ///
    /// `in_doubt` means that an earlier attempt may already have committed these acks. A missing lease is then reported
    /// as `FlushFailed` instead of `InvalidLease`.
    pub async fn settle(&self, call: &Call, group: &ItemGroup, in_doubt: bool, announce: impl Fn(Change)) -> Settled {
        let cursor_lock = self.cursor_locks.acquire((group.partition, xxh3_64(call.group_name.as_bytes())));
        let Ok(cursor_lock) = tokio::time::timeout(self.checkout_timeout, cursor_lock).await else {
            return Settled::refused(group, None, AckError::Pool);
        };
        for _ in 0..ATTEMPTS_MAX {
            let decided = match self.attempt(call, group, in_doubt, &announce).await {
                Ok(Attempt::Lost) => continue,
                Ok(Attempt::Refused(id, error)) => return Settled::refused(group, id, error),
                Ok(Attempt::Written(decided)) => decided,
                // This ack is being retried after a failed group commit. The cause is probably the same, so report the
                // original failure.
                Err(error) if in_doubt && !error.is_connection() => {
                    return Settled::refused(group, None, AckError::FlushFailed);
                }
                Err(error) => return Settled::refused(group, None, error_of(error)),
            };
            drop(cursor_lock);
            let id = decided.row.group;
            let change = (decided.effect != Effect::Nothing).then(|| change_of(&decided.row, &decided.effect));
            let change = if decided.written == Written::InDoubt { change.map(Change::in_doubt) } else { change };
            if let Some(change) = change {
                announce(change);
            }
            let results = self.results(call, group, *decided).await;
            return Settled { results, group: Some(id) };
        }
        let error = AckError::Database("too many concurrent acks on one partition; send the ack again".into());
        Settled::refused(group, None, error)
    }

    /// Reads the cursor, decides the outcome, and tries once to write it.
    async fn attempt(
        &self,
        call: &Call,
        group: &ItemGroup,
        in_doubt: bool,
        announce: &impl Fn(Change),
    ) -> StoreResult<Attempt> {
        let Some(read) = self.read(call, group).await? else {
            return Ok(Attempt::Refused(None, AckError::ConsumerNotFound));
        };
        let row = &read.row;
        if row.is_unordered && group.lease == PresentedLease::Absent {
            return Ok(Attempt::Refused(Some(row.group), AckError::LeaseRequired));
        }
        if !row.admits(group.lease) {
            if !in_doubt {
                return Ok(Attempt::Refused(Some(row.group), AckError::InvalidLease));
            }
            // An earlier attempt of this ack may have ended the lease without waking the waiting pops. Wake them now.
            announce(Change { group: row.group, holder: None, release: None }.in_doubt());
            return Ok(Attempt::Refused(Some(row.group), AckError::FlushFailed));
        }
        let (mut resolver, slots) = Resolver::new(group.items(call).map(|item| item.transaction));
        self.search.search_span(&mut resolver, group.partition, &read).await?;

        let items = resolved(group.items(call), &slots, &resolver);
        let mut effect = decide(position_of(row), policy_of(row), items.iter().copied());
        let (mut letter, mut _held) = (None, None);
        if let Some(at) = effect.dead_letter() {
            let reasons = items.iter().copied().zip(group.items(call).map(|item| item.reason.as_deref()));
            match self.letter(group.partition, at, &call.group_name, dead_letter_reason(at, reasons)).await? {
                Err(error) => return Ok(Attempt::Refused(Some(row.group), error)),
                Ok(None) => effect = effect.without_message(),
                Ok(Some(read)) => (letter, _held) = (Some(read.0), Some(read.1)),
            }
        }

        let written = match effect {
            Effect::Nothing => Written::Committed,
            _ => {
                let Some(_write_permits) = self.write_permits(row.group).await else {
                    return Ok(Attempt::Refused(Some(row.group), AckError::Pool));
                };
                self.write(&row.guard(group.partition), &write_of(&effect, row), letter.as_ref()).await?
            }
        };
        Ok(match written {
            Written::Raced => Attempt::Lost,
            written => Attempt::Written(Box::new(Decided { row: read.row, resolver, slots, effect, written })),
        })
    }

    /// Reads the message at offset `at`, and returns its dead letter with a memory reservation for it. Returns `None`
    /// if retention has deleted the message.
    async fn letter(
        &self,
        partition: PartitionId,
        at: Offset,
        group_name: &str,
        reason: &str,
    ) -> StoreResult<Result<Option<(NewDeadLetter, Held)>, AckError>> {
        let Some(mut source) = self.store.letter_source(partition, at, SOURCE_BYTES).await? else {
            return Ok(Ok(None));
        };
        let Ok(held) = self.memory.take(Purpose::Ack, LETTER_COPIES * source.payload_bytes).await else {
            return Ok(Err(AckError::Pool));
        };
        if source.frames.is_empty() {
            let Some(whole) = self.store.letter_source(partition, at, usize::MAX).await? else { return Ok(Ok(None)) };
            source = whole;
        }
        Ok(Ok(Some((letter_of(source, partition, at, group_name, reason)?, held))))
    }

    /// Waits until the limits on concurrent cursor writes allow one more for this group. Returns `None` on timeout.
    async fn write_permits(&self, group: GroupId) -> Option<impl Send + '_> {
        let write_permits = async { (self.group_writes.acquire(group).await, self.writes.acquire().await) };
        tokio::time::timeout(self.checkout_timeout, write_permits).await.ok()
    }

    /// Returns the result of each ack item. Transaction ids that have not been found yet are first searched for among
    /// the messages that the cursor has already passed.
    async fn results(&self, call: &Call, group: &ItemGroup, decided: Decided) -> Vec<AckItemResult> {
        let Decided { row, mut resolver, slots, effect, written } = decided;
        // If an ack named an undelivered message, `search_span` has already searched the messages before the cursor.
        let below = if resolver.has_undelivered() {
            Ok(())
        } else {
            self.search.search_below(&mut resolver, group.partition, &row).await
        };
        let items = resolved(group.items(call), &slots, &resolver);
        results_of(&row, &effect, &items, written, below.err().map(error_of))
    }

    /// Reads the cursor and the transaction id hashes of the leased messages. Retries if the connection breaks.
    async fn read(&self, call: &Call, group: &ItemGroup) -> StoreResult<Option<SpanRead>> {
        let mut attempt = 1;
        loop {
            match self.store.read_span(group.partition, &call.group_name, group.lease).await {
                Err(StoreError::Closed { .. } | StoreError::OutcomeUnknown { .. }) if attempt < READ_ATTEMPTS_MAX => {
                    attempt += 1;
                }
                other => return other,
            }
        }
    }

    /// Writes a cursor's new values, and any dead letter, with a compare-and-set. If the response is lost, the write is
    /// sent again, which is safe because it can apply only once. If that retry finds the row changed, the outcome stays
    /// unknown, because either the first attempt or another writer may have changed it.
    async fn write(&self, guard: &Guard, write: &CursorWrite, letter: Option<&NewDeadLetter>) -> StoreResult<Written> {
        match self.store.settle(guard, write, letter).await {
            Ok(true) => Ok(Written::Committed),
            Ok(false) => Ok(Written::Raced),
            // After a conflict, the caller tries again. A timeout is not retried: another transaction holds the row, so
            // a retry would only wait again.
            Err(error) if error.is_conflict() => Ok(Written::Raced),
            Err(StoreError::OutcomeUnknown { .. }) => {
                let looked_up = tokio::time::timeout(self.lookup_timeout, self.write_again(guard, write, letter)).await;
                Ok(looked_up.unwrap_or(Written::InDoubt))
            }
            Err(error) => Err(error),
        }
    }

    async fn write_again(&self, guard: &Guard, write: &CursorWrite, letter: Option<&NewDeadLetter>) -> Written {
        let mut backoff = Duration::from_millis(20);
        loop {
            tokio::time::sleep(backoff).await;
            match self.store.settle(guard, write, letter).await {
                Ok(true) => return Written::Committed,
                Ok(false) => return Written::InDoubt,
                Err(error) if error.is_connection() || error.is_transient() => backoff *= 2,
                Err(_) => return Written::InDoubt,
            }
        }
    }
}

fn results_of(
    row: &CursorRow,
    effect: &Effect,
    items: &[ResolvedItem],
    written: Written,
    below_failed: Option<AckError>,
) -> Vec<AckItemResult> {
    let applied = written == Written::Committed;
    let released = applied && effect.releases() && row.leased();
    let mut conflated = match effect {
        Effect::Finish { to } if released && row.conflation => Some((*to, to.0 - row.committed.0 - 1)),
        _ => None,
    };
    let result = |item: &ResolvedItem| {
        let outcome = match verdict(effect, *item) {
            AckVerdict::Done { .. } | AckVerdict::DlqRejected if !applied => Err(AckError::FlushFailed),
            AckVerdict::Done { dlq } => Ok(Acked::Done { dlq }),
            AckVerdict::Noop => Ok(Acked::Noop),
            AckVerdict::AlreadyCommitted => Err(AckError::AlreadyCommitted),
            AckVerdict::DlqRejected => Err(AckError::DlqRejected),
            AckVerdict::Unresolvable => Err(below_failed.clone().unwrap_or(AckError::Unresolvable)),
        };
        let closes = matches!((item.status, item.location), (AckStatus::Completed, Location::Span { last, .. })
            if conflated.is_some_and(|(to, _)| last == to));
        let conflated = if closes { conflated.take().map(|(_, count)| count) } else { None };
        AckItemResult { outcome, lease_released: released && item.location != Location::Unresolvable, conflated }
    };
    items.iter().map(result).collect()
}

/// Converts a database error to an ack error. Use it only if nothing can have been committed.
fn error_of(error: StoreError) -> AckError {
    match error.fence() {
        Some(fence) => AckError::Fenced(fence),
        None if error.is_connection() => AckError::Pool,
        None => AckError::Database(error.message().into()),
    }
}
