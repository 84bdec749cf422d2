//! Full hash resolution: read, resolve, decide, write. The road of every ack that the fast path does not take, and the
//! definition of what the fast path must answer (I6).
//!
//! Nothing is locked between reading and writing; the write is guarded by everything the decision rested on, and a write
//! that loses starts over (`store::ack::cursors`). Ids that are not in the ackable span move nothing, so they are looked for
//! below the cursor *after* the write, newest first, when its effect has been announced and nothing is held any more.

pub mod decision;
mod exhausted;
pub mod resolver;
pub mod search;

use std::time::Duration;

use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use super::item::{AckAnswer, AckError, Acked};
use super::outcome::{
    Change, LETTER_COPIES, SOURCE_BYTES, change_of, letter_of, policy_of, position_of, resolved, write_of,
};
use super::plan::{Call, Group};
use crate::broker::concurrency::gates::Gates;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::ids::{GroupId, Offset, PartitionId};
use crate::store::ack::cursors::{CursorRow, CursorWrite, Guard, SpanRead};
use crate::store::admin::dead_letters::NewDeadLetter;
use crate::store::{Store, StoreError, StoreResult};
use decision::{AckStatus, AckVerdict, Effect, Place, ResolvedItem, dead_letter_reason, decide, verdict};
use resolver::Resolver;
use search::Search;

/// Lost writes in a row before the call gives up. Each means that another broker's ack on the same cursor landed.
const ATTEMPTS_MAX: u32 = 64;
/// Connections lost in a row while reading.
const READ_ATTEMPTS_MAX: u32 = 3;

/// Runs groups through full hash resolution.
pub struct Settler {
    store: Store,
    /// Acks of one group on one partition take turns here, so that they do not lose writes to each other. The group by the hash
    /// of its name: its id is not known yet.
    turns: Gates<(PartitionId, u64)>,
    /// One group's writes hold half of the connections at most: while an operator moves all of its cursors, each of them waits for
    /// a row.
    rooms: Gates<GroupId>,
    /// Those of all groups leave a quarter to pushes and fused acks: applications may hold the cursors of several.
    writes: Semaphore,
    search: Search,
    memory: Memory,
    checkout_timeout: Duration,
    lookup_timeout: Duration,
}

/// What a settled group leaves to be done.
#[derive(Debug)]
pub struct Settled {
    /// One answer per item of the group.
    pub answers: Vec<AckAnswer>,
    /// The cursor's group, if there is a cursor.
    pub group: Option<GroupId>,
}

impl Settled {
    /// The same error for every item.
    pub fn refused(group: &Group, id: Option<GroupId>, error: AckError) -> Settled {
        Settled { answers: vec![AckAnswer::refused(error); group.len()], group: id }
    }
}

/// How one round of read, decide, write ended.
enum Attempt {
    /// The write lost.
    Lost,
    /// Nothing was written to the group's cursor, if there is one.
    Refused(Option<GroupId>, AckError),
    /// The answers are known but for the items that were not in the ackable span.
    Written(Box<Decided>),
}

/// A decision, written.
struct Decided {
    row: CursorRow,
    resolver: Resolver,
    slots: Vec<Option<usize>>,
    effect: Effect,
    written: Written,
}

/// What became of a guarded write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Written {
    Landed,
    /// The row is no longer what the decision was made from; nothing happened.
    Raced,
    /// The connection broke, and now the row is another: by this write or by someone else.
    InDoubt,
}

impl Settler {
    /// `checkout_timeout` bounds the wait for a turn and that for a room, `lookup_timeout` the search for a lost answer.
    pub fn new(
        store: Store,
        search: Search,
        memory: Memory,
        checkout_timeout: Duration,
        lookup_timeout: Duration,
    ) -> Settler {
        let (turns, rooms) = (Gates::new(1), Gates::new(store.durable_max() as usize / 2));
        let writes = Semaphore::new((store.durable_max() as usize * 3 / 4).max(1));
        Settler { store, turns, rooms, writes, search, memory, checkout_timeout, lookup_timeout }
    }

    /// Settles one group. `in_doubt`: an advance of this very lease may have been committed unseen, so that a lease that
    /// is gone proves nothing. `announce` hears of what was committed, at once.
    pub async fn settle(&self, call: &Call, group: &Group, in_doubt: bool, announce: impl Fn(Change)) -> Settled {
        let turn = self.turns.pass((group.partition, xxh3_64(call.group_name.as_bytes())));
        let Ok(turn) = tokio::time::timeout(self.checkout_timeout, turn).await else {
            return Settled::refused(group, None, AckError::Pool);
        };
        for _ in 0..ATTEMPTS_MAX {
            let decided = match self.attempt(call, group, in_doubt, &announce).await {
                Ok(Attempt::Lost) => continue,
                Ok(Attempt::Refused(id, error)) => return Settled::refused(group, id, error),
                Ok(Attempt::Written(decided)) => decided,
                // What its shared commit failed for.
                Err(error) if in_doubt && !error.is_connection() => {
                    return Settled::refused(group, None, AckError::FlushFailed);
                }
                Err(error) => return Settled::refused(group, None, error_of(error)),
            };
            drop(turn);
            let id = decided.row.group;
            let change = (decided.effect != Effect::Nothing).then(|| change_of(&decided.row, &decided.effect));
            let change = if decided.written == Written::InDoubt { change.map(Change::in_doubt) } else { change };
            if let Some(change) = change {
                announce(change);
            }
            let answers = self.answers(call, group, *decided).await;
            return Settled { answers, group: Some(id) };
        }
        Settled::refused(
            group,
            None,
            AckError::Database("too many concurrent acks on one partition; send the ack again".into()),
        )
    }

    /// One round of read, decide, write.
    async fn attempt(
        &self,
        call: &Call,
        group: &Group,
        in_doubt: bool,
        announce: &impl Fn(Change),
    ) -> StoreResult<Attempt> {
        let Some(read) = self.read(call, group).await? else {
            return Ok(Attempt::Refused(None, AckError::ConsumerNotFound));
        };
        let row = &read.row;
        if !row.admits(group.lease) {
            if !in_doubt {
                return Ok(Attempt::Refused(Some(row.group), AckError::InvalidLease));
            }
            // The lease has ended, by that advance perhaps, and nobody has been told.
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
            Effect::Nothing => Written::Landed,
            _ => {
                let Some(_room) = self.room(row.group).await else {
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

    /// The dead letter of the message at `at`, with the memory that it takes. `None` if retention has deleted the message.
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

    /// The permits for one write to a cursor of this group. `None` if they were not free within the checkout timeout.
    async fn room(&self, group: GroupId) -> Option<impl Send + '_> {
        let room = async { (self.rooms.pass(group).await, self.writes.acquire().await) };
        tokio::time::timeout(self.checkout_timeout, room).await.ok()
    }

    /// Looks for what is still missing, and answers.
    async fn answers(&self, call: &Call, group: &Group, decided: Decided) -> Vec<AckAnswer> {
        let Decided { row, mut resolver, slots, effect, written } = decided;
        // If an undelivered id remains, the search before the write has already covered everything below the cursor.
        let below = if resolver.has_undelivered() {
            Ok(())
        } else {
            self.search.search_below(&mut resolver, group.partition, &row).await
        };
        let items = resolved(group.items(call), &slots, &resolver);
        answers_of(&row, &effect, &items, written, below.err().map(error_of))
    }

    /// Reading changes nothing, so a broken connection is simply replaced.
    async fn read(&self, call: &Call, group: &Group) -> StoreResult<Option<SpanRead>> {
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

    /// Writes a decision. A lost answer is found out by writing again: the guard lets it land once. If it then does not
    /// hold, the first attempt may have landed or another writer was there, and nobody can tell which.
    async fn write(&self, guard: &Guard, write: &CursorWrite, letter: Option<&NewDeadLetter>) -> StoreResult<Written> {
        match self.store.settle(guard, write, letter).await {
            Ok(true) => Ok(Written::Landed),
            Ok(false) => Ok(Written::Raced),
            // A timeout is no race: somebody holds the row, and trying again would only wait again.
            Err(error) if error.is_conflict() => Ok(Written::Raced),
            Err(StoreError::OutcomeUnknown { .. }) => {
                let looked_up = tokio::time::timeout(self.lookup_timeout, self.write_again(guard, write, letter)).await;
                Ok(looked_up.unwrap_or(Written::InDoubt))
            }
            Err(error) => Err(error),
        }
    }

    async fn write_again(&self, guard: &Guard, write: &CursorWrite, letter: Option<&NewDeadLetter>) -> Written {
        let mut pause = Duration::from_millis(20);
        loop {
            tokio::time::sleep(pause).await;
            match self.store.settle(guard, write, letter).await {
                Ok(true) => return Written::Landed,
                Ok(false) => return Written::InDoubt,
                Err(error) if error.is_connection() || error.is_transient() => pause *= 2,
                Err(_) => return Written::InDoubt,
            }
        }
    }
}

fn answers_of(
    row: &CursorRow,
    effect: &Effect,
    items: &[ResolvedItem],
    written: Written,
    below_failed: Option<AckError>,
) -> Vec<AckAnswer> {
    let landed = written == Written::Landed;
    let released = landed && effect.releases() && row.leased();
    let mut conflated = match effect {
        Effect::Finish { to } if released && row.conflation => Some((*to, to.0 - row.committed.0 - 1)),
        _ => None,
    };
    let answer = |item: &ResolvedItem| {
        let outcome = match verdict(effect, *item) {
            AckVerdict::Done { .. } | AckVerdict::DlqRejected if !landed => Err(AckError::FlushFailed),
            AckVerdict::Done { dlq } => Ok(Acked::Done { dlq }),
            AckVerdict::Noop => Ok(Acked::Noop),
            AckVerdict::AlreadyCommitted => Err(AckError::AlreadyCommitted),
            AckVerdict::DlqRejected => Err(AckError::DlqRejected),
            AckVerdict::Unresolvable => Err(below_failed.clone().unwrap_or(AckError::Unresolvable)),
        };
        let closes = matches!((item.status, item.place), (AckStatus::Completed, Place::Span { last, .. })
            if conflated.is_some_and(|(to, _)| last == to));
        let conflated = if closes { conflated.take().map(|(_, count)| count) } else { None };
        AckAnswer { outcome, lease_released: released && item.place != Place::Unresolvable, conflated }
    };
    items.iter().map(answer).collect()
}

/// A failed read or a refused write: nothing was committed.
fn error_of(error: StoreError) -> AckError {
    match error.fence() {
        Some(fence) => AckError::Fenced(fence),
        None if error.is_connection() => AckError::Pool,
        None => AckError::Database(error.message().into()),
    }
}
