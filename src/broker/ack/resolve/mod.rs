//! The slow path of acks: reads the cursor, finds the offset of each acked message, decides the outcome, and writes
//! it. The fast path skips the read, but must produce the same responses and rows (invariant I6).
//!
//! No row is locked between the read and the write. Instead, the write is a compare-and-set (`store/cursors/acks/settlements.rs`),
//! and the ack starts again if any value that it relied on has changed. One statement writes the cursor, the retry
//! count and any dead letter. Acks of different cursors share these statements (`ack/statements`), and acks of the same
//! cursor also share the row (`round.rs`).
//!
//! An ack may also name a message that the cursor has already passed. That cannot move the cursor, so the broker
//! searches for such messages after the write, when it blocks no other ack.

pub mod backoff;
pub mod decision;
pub mod exhausted;
pub mod offsets;
pub mod outcome;
pub mod resolver;
mod round;
pub mod search;

use std::sync::Arc;
use std::time::Duration;

use super::item::{AckError, AckItemResult, Acked};
use super::last_errors::ErrorSealer;
use super::plan::{Call, ItemGroup};
use super::statements::Statements;
use crate::broker::concurrency::keyed_semaphore::{KeyedPermit, KeyedSemaphore};
use crate::broker::concurrency::memory::Held;
use crate::ids::{GroupId, Offset, PartitionId};
use crate::store::cursors::acks::last_errors::LastError;
use crate::store::cursors::acks::letters::FiledLetter;
use crate::store::cursors::acks::settlements::{CursorRow, CursorWrite, Guard, Settlement, SpanRead, SpanRequest};
use crate::store::dead_letters::NewDeadLetter;
use crate::store::{StoreError, StoreResult};
use decision::{AckStatus, AckVerdict, Effect, Location, ResolvedItem, verdict};
use outcome::{Change, LetterSpace, letter_of, resolved};
use round::{Ack, Decided, Refused, WaitingAcks};
use search::Search;

/// How many times the cursor read is attempted if the connection breaks.
const READ_ATTEMPTS_MAX: u32 = 3;

/// Applies acks the general way: reads the cursor, decides the outcome, and writes it with a compare-and-set.
pub struct Settler {
    statements: Arc<Statements>,
    /// Serializes this broker's writes of each cursor, so that their compare-and-sets do not conflict. The key
    /// contains a hash of the consumer group's name, because the group's id is not known before the read.
    cursor_locks: KeyedSemaphore<(PartitionId, u64)>,
    waiting: WaitingAcks,
    search: Search,
    pub(super) sealer: ErrorSealer,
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
        statements: Arc<Statements>,
        search: Search,
        sealer: ErrorSealer,
        checkout_timeout: Duration,
        lookup_timeout: Duration,
    ) -> Settler {
        let (cursor_locks, waiting) = (KeyedSemaphore::new(1), WaitingAcks::default());
        Settler { statements, cursor_locks, waiting, search, sealer, checkout_timeout, lookup_timeout }
    }

    /// Applies a request's acks for one partition and lease, and calls `announce` immediately after the commit.
    ///
    /// `in_doubt` means that an earlier attempt may already have committed these acks. Any refusal is then reported as
    /// `FlushFailed`, because the other errors mean that nothing was committed.
    pub async fn settle(&self, call: &Call, group: &ItemGroup, in_doubt: bool, announce: impl Fn(Change)) -> Settled {
        let ack = Ack { lease: group.lease, items: group.items(call).cloned().collect(), in_doubt };
        match self.apply(group.partition, &call.group_name, ack, &announce).await {
            Ok(decided) => {
                Settled { group: Some(decided.row.group), results: self.results(call, group, decided).await }
            }
            Err(Refused(id, error)) => {
                Settled::refused(group, id, if in_doubt { AckError::FlushFailed } else { error })
            }
        }
    }

    /// Waits for this broker's other writers of the cursor. Returns `None` on timeout.
    async fn lock_cursor(
        &self,
        partition: PartitionId,
        group_name: &str,
    ) -> Option<KeyedPermit<'_, (PartitionId, u64)>> {
        let lock = self.cursor_locks.acquire((partition, xxhash_rust::xxh3::xxh3_64(group_name.as_bytes())));
        tokio::time::timeout(self.checkout_timeout, lock).await.ok()
    }

    /// Reads the message at offset `at`, and returns its dead letter with a memory reservation for it. Returns `None`
    /// if retention has deleted the message.
    async fn letter(
        &self,
        partition: PartitionId,
        at: Offset,
        group_name: &str,
        reason: &str,
    ) -> StoreResult<Option<(NewDeadLetter, Held)>> {
        // Report exhausted memory like an exhausted pool, so that the client can retry the ack.
        let read = self.statements.letter_source(partition, at).await?.map_err(|_| StoreError::no_connection())?;
        let Some((source, held)) = read else { return Ok(None) };
        let space = LetterSpace::Reserve(&self.statements.store);
        let letter = letter_of(space, &self.sealer.encryption, &source, partition, at, group_name, reason)?;
        Ok(Some((letter, held)))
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
        results_of(&row, &effect, &items, written, below.as_ref().err().map(error_of))
    }

    /// Reads the cursor and the transaction id hashes of the leased messages. Retries if the connection breaks.
    async fn read(&self, request: &SpanRequest) -> StoreResult<Option<SpanRead>> {
        let mut attempt = 1;
        loop {
            match self.statements.spans.call(request.clone()).await {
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
    async fn write(&self, settlement: &Arc<Settlement>) -> StoreResult<Written> {
        match self.statements.settle(settlement).await {
            Ok(true) => Ok(Written::Committed),
            Ok(false) => Ok(Written::Raced),
            // After a conflict, the caller tries again. A timeout is not retried: another transaction holds the row, so
            // a retry would only wait again.
            Err(error) if error.is_conflict() => Ok(Written::Raced),
            Err(StoreError::OutcomeUnknown { .. }) => {
                let looked_up = tokio::time::timeout(self.lookup_timeout, self.write_again(settlement)).await;
                Ok(looked_up.unwrap_or(Written::InDoubt))
            }
            Err(error) => Err(error),
        }
    }

    async fn write_again(&self, settlement: &Arc<Settlement>) -> Written {
        let mut backoff = Duration::from_millis(20);
        loop {
            tokio::time::sleep(backoff).await;
            match self.statements.settle(settlement).await {
                Ok(true) => return Written::Committed,
                Ok(false) => return Written::InDoubt,
                Err(error) if error.is_connection() || error.is_transient() => backoff *= 2,
                Err(_) => return Written::InDoubt,
            }
        }
    }
}

/// `guard` has the values that are stored, and `write` the new ones.
fn settlement_of(
    guard: Guard,
    write: CursorWrite,
    letter: Option<NewDeadLetter>,
    error: Option<LastError>,
) -> Arc<Settlement> {
    let filed = |letter| FiledLetter { partition: guard.partition, retry_count: write.letter_retry_count, letter };
    Arc::new(Settlement { guard, write, letter: letter.map(filed), error })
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

/// Converts the error of a statement that has not committed to an ack error.
fn error_of(error: &StoreError) -> AckError {
    match error.fence() {
        Some(fence) => AckError::Fenced(fence),
        None if error.is_connection() => AckError::Pool,
        // A full disk refuses dead letters for long, and resending them would delay the acks that let retention free it.
        None if error.may_succeed_later() && !error.is_disk_full() => AckError::Transient(error.message().into()),
        None => AckError::Database(error.message().into()),
    }
}
