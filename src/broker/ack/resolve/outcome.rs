//! Helper functions that ack requests and transactions share when they apply an ack to a cursor row.
//!
//! Some functions read from the row what is needed to decide the ack's effect. The others turn that effect into the
//! row's new values, a dead letter, and a notification for waiting pops.

use std::time::Duration;

use uuid::Uuid;

use super::backoff;
use super::decision::{AckStatus, Charge, Effect, Location, Position, ResolvedItem, RetryPolicy};
use super::resolver::Resolver;
use crate::broker::ack::item::{AckItem, Release};
use crate::broker::ack::last_errors;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::segment::{Frame, Frames};
use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::cursors::acks::last_errors::LastError;
use crate::store::cursors::acks::settlements::{CursorRow, CursorWrite, NotBefore};
use crate::store::dead_letters::{LetterSource, NewDeadLetter};
use crate::store::error::corrupt;
use crate::store::{Store, StoreResult};

/// The error text of a dead letter is truncated to this many bytes.
const REASON_BYTES_MAX: usize = 65_536;

/// A committed change to a cursor. It is used to drop the registered lease and to wake waiting pops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    pub group: GroupId,
    /// The lease that the cursor had before the change.
    pub holder: Option<LeaseId>,
    /// How the lease ended, if the partition can now be leased again.
    pub release: Option<Release>,
}

impl Change {
    /// Returns the change to report if the commit's outcome is unknown. It wakes waiting pops, so that they check the
    /// partition themselves.
    pub fn in_doubt(self) -> Change {
        Change { release: Some(Release::Redeliver), ..self }
    }
}

/// Pairs each ack item with the location of its message, as `resolver` found it by transaction id.
pub fn resolved<'a>(
    items: impl Iterator<Item = &'a AckItem>,
    slots: &[Option<usize>],
    resolver: &Resolver,
) -> Vec<ResolvedItem> {
    items
        .zip(slots)
        .map(|(item, slot)| ResolvedItem {
            status: item.status,
            location: resolver.location(*slot),
            delay: item.delay,
            limit: item.limit,
        })
        .collect()
}

pub fn position_of(row: &CursorRow) -> Position {
    Position { committed: row.committed, batch_end: row.batch_end, retry_count: row.retry_count }
}

pub fn policy_of(row: &CursorRow) -> RetryPolicy {
    let may_hold = row.is_named && !row.is_unordered && !row.is_retry_limit_set;
    RetryPolicy { retry_limit: row.retry_limit, may_hold, dead_letters: row.dead_letters }
}

/// How long the partition waits before a redelivery. `None` if neither the ack nor the queue asks for a wait.
fn wait_of(effect: &Effect, row: &CursorRow) -> Option<Duration> {
    match *effect {
        Effect::Redeliver { to, charge, delay, .. } => {
            backoff::wait(row, delay, charge, position_of(row).retry_count_at(to))
        }
        _ => None,
    }
}

/// Whether the consumer reports that it has not started the message that follows the new cursor.
fn is_next_unstarted(effect: &Effect, items: &[AckItem]) -> bool {
    let mut nacks = items.iter().filter(|item| item.status != AckStatus::Completed);
    match effect {
        Effect::Redeliver { charge: Charge::Free, .. } => nacks.all(|item| item.has_started == Some(false)),
        Effect::GiveUp { .. } => nacks.filter(|item| item.has_started == Some(true)).count() == 1,
        _ => false,
    }
}

/// Returns the values to write to the cursor row for the effect of `items`.
pub fn write_of(effect: &Effect, row: &CursorRow, items: &[AckItem]) -> CursorWrite {
    let not_before = match effect {
        Effect::Nothing | Effect::Advance { .. } => NotBefore::Keep,
        Effect::Redeliver { .. } => match wait_of(effect, row) {
            None => NotBefore::Keep,
            Some(Duration::ZERO) => NotBefore::Clear,
            Some(wait) => NotBefore::After(wait),
        },
        Effect::Finish { .. } | Effect::GiveUp { .. } | Effect::Unfileable { .. } => NotBefore::Clear,
    };
    CursorWrite {
        committed: effect.cursor(row.committed),
        retry_count: effect.retry_count(position_of(row)),
        letter_retry_count: effect.letter_retry_count(position_of(row)),
        release: effect.releases(),
        not_before,
        is_next_unstarted: is_next_unstarted(effect, items),
        held: if let Effect::Redeliver { at, charge: Charge::Unlimited, .. } = *effect { Some(at) } else { None },
    }
}

/// Returns the cursor change that waiting pops must be notified of once `effect` is committed.
pub fn change_of(row: &CursorRow, effect: &Effect) -> Change {
    let release = match effect {
        Effect::Nothing | Effect::Advance { .. } => None,
        Effect::Finish { .. } => Some(Release::Finished(row.lease.map(|lease| lease.lease_id.mark()))),
        Effect::Redeliver { .. } => Some(Release::after(wait_of(effect, row).unwrap_or_default())),
        Effect::GiveUp { .. } => Some(Release::ENDED),
        Effect::Unfileable { .. } => Some(Release::Redeliver),
    };
    Change { group: row.group, holder: row.lease.map(|lease| lease.lease_id), release }
}

/// Returns the unencrypted error to store if `effect` redelivers a message. A nack without a text keeps the earlier
/// error, unless it must record that the failed message is not the next one.
pub fn last_error_of(effect: &Effect, resolved: &[ResolvedItem], items: &[AckItem]) -> Option<LastError> {
    let Effect::Redeliver { to, at, .. } = *effect else { return None };
    let text = resolved.iter().zip(items).find_map(|(found, item)| match (found.status, found.location) {
        (AckStatus::Signal(_), Location::Span { first, .. }) if first == at => item.reason.as_deref(),
        _ => None,
    });
    (text.is_some() || at > to.next()).then(|| last_errors::plain(at, text))
}

/// Calls `read` with the message at offset `at`, which must be in the segment of `source`.
pub fn with_frame<T>(
    source: &LetterSource,
    partition: PartitionId,
    at: Offset,
    read: impl FnOnce(Frame<'_>) -> T,
) -> StoreResult<T> {
    let corrupt = |what: String| corrupt("log_segments", what);
    let frames = Frames::open(&source.frames).map_err(|e| corrupt(format!("{partition}/{}: {e}", source.base)))?;
    let nth = usize::try_from(at.0 - source.base.0).unwrap_or(usize::MAX);
    let frame = frames
        .iter()
        .nth(nth)
        .ok_or_else(|| corrupt(format!("{partition}/{} ends before offset {at}", source.base)))?
        .map_err(|e| corrupt(format!("{partition}/{}: {e}", source.base)))?;
    Ok(read(frame))
}

/// Where a dead letter gets the disk space for its copy of the payload.
#[derive(Clone, Copy, Debug)]
pub enum LetterSpace<'a> {
    /// The letter is refused if the disk is too full.
    Reserve(&'a Store),
    /// The disk was checked when the ack was accepted, and the ack can no longer be refused.
    Reserved,
}

/// Builds the dead letter for the message at offset `at`, which must be in the segment of `source`.
pub fn letter_of(
    space: LetterSpace<'_>,
    encryption: &Encryption,
    source: &LetterSource,
    partition: PartitionId,
    at: Offset,
    group_name: &str,
    reason: &str,
) -> StoreResult<NewDeadLetter> {
    let letter = with_frame(source, partition, at, |frame| NewDeadLetter {
        id: Uuid::now_v7(),
        tenant: source.tenant,
        queue: source.queue,
        queue_name: source.queue_name.clone(),
        partition_name: source.partition_name.clone(),
        group_name: group_name.to_owned(),
        offset: at,
        message_id: frame.id,
        transaction_id: frame.transaction_text().into_owned(),
        payload: frame.payload.to_vec(),
        is_encrypted: frame.encrypted,
        reason: encryption.stored_reason(source.encrypts || frame.encrypted, source.tenant, storable(reason)),
        message_created_at: source.created_at,
        headers: frame.headers.map(str::to_owned),
    })?;
    if let LetterSpace::Reserve(store) = space {
        store.admit_copy(letter.bytes())?;
    }
    Ok(letter)
}

/// Truncates an error text to the size limit, and replaces NUL characters, which PostgreSQL cannot store.
fn storable(reason: &str) -> String {
    reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].replace('\0', "\u{fffd}")
}
