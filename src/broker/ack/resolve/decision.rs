//! Decides how the items of an ack request change a cursor, and the result of each item. This module does no I/O.
//!
//! Items are decided together if they have the same partition and lease. With a live lease, only items for leased
//! messages can move the cursor. Without one, any item for a message after the cursor can move it.
//!
//! [`decide`] ignores the other items, so the caller may look up their messages after the commit. Only [`verdict`]
//! needs to know whether such an item is [`Location::BelowCursor`] or [`Location::Unresolvable`].

#[cfg(test)]
mod tests;

pub use crate::broker::ack::retries::{AskedLimit, Charge, NackOutcome, RetryPolicy};
pub use crate::broker::ack::status::{AckDelay, AckStatus, Signal};
use crate::ids::Offset;

/// Where an acknowledged transaction id was found, relative to the cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Location {
    /// The message is after the cursor and can be acknowledged. `first` and `last` differ only if several messages have
    /// this transaction id.
    Span {
        /// The lowest offset with this transaction id. A nack applies to this offset.
        first: Offset,
        /// The highest offset with this transaction id. An ack with the status `completed` applies to this offset.
        last: Offset,
    },
    /// The message with this transaction id is at or before the cursor.
    BelowCursor,
    /// No message has this transaction id, or the message comes after the leased batch.
    Unresolvable,
}

/// An ack item whose transaction id has been looked up in the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResolvedItem {
    pub status: AckStatus,
    pub location: Location,
    /// The redelivery delay that the client requested.
    pub delay: Option<AckDelay>,
    pub limit: AskedLimit,
}

/// The state of the cursor before the ack is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The last completed offset.
    pub committed: Offset,
    /// The last offset of the cursor's lease. It stays set after the lease expires, until a pop takes a new lease.
    pub batch_end: Option<Offset>,
    /// How often the first message after the cursor has failed. This count is compared with `retryLimit`.
    pub retry_count: i32,
}

impl Position {
    /// Returns the retry count that remains if the cursor moves to `cursor`. The count belongs to the next message
    /// after the cursor, so any move resets it to zero.
    pub fn retry_count_at(&self, cursor: Offset) -> i32 {
        if cursor > self.committed { 0 } else { self.retry_count }
    }
}

/// The change that an ack makes to the cursor. Every variant except `Nothing` and `Advance` also ends the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The cursor is unchanged, because the request acks no message after the cursor.
    Nothing,
    /// The cursor moves to an offset inside the batch, and the lease continues.
    Advance { to: Offset },
    /// The cursor moves to the end of the batch.
    Finish { to: Offset },
    /// A message was nacked, and all messages after the new cursor will be redelivered.
    Redeliver {
        /// The new cursor: the highest completed offset before the nack, or the old cursor if there is none.
        to: Offset,
        /// The offset of the nacked message.
        at: Offset,
        charge: Charge,
        /// The delay that the nack requested.
        delay: Option<AckDelay>,
    },
    /// The message will not be retried, and the cursor moves past it.
    GiveUp {
        /// The offset of the message, which is also the new cursor.
        at: Offset,
        /// The highest completed offset before this message, or the old cursor if there is none.
        prefix: Offset,
        /// Whether the message is stored as a dead letter instead of being dropped.
        filed: bool,
    },
    /// The message should become a dead letter, but retention has deleted it. The cursor stays before the message.
    Unfileable {
        /// The offset of the deleted message.
        at: Offset,
        /// The new cursor: the highest completed offset before the message, or the old cursor if there is none.
        to: Offset,
    },
}

impl Effect {
    /// Returns the committed offset after this effect.
    pub fn cursor(&self, before: Offset) -> Offset {
        match *self {
            Effect::Nothing => before,
            Effect::Advance { to }
            | Effect::Finish { to }
            | Effect::Redeliver { to, .. }
            | Effect::Unfileable { to, .. } => to,
            Effect::GiveUp { at, .. } => at,
        }
    }

    /// Returns whether this effect ends the cursor's lease.
    pub fn releases(&self) -> bool {
        !matches!(self, Effect::Nothing | Effect::Advance { .. })
    }

    /// Returns the cursor's retry count after this effect.
    pub fn retry_count(&self, before: Position) -> i32 {
        match *self {
            Effect::Nothing => before.retry_count,
            Effect::Redeliver { to, charge, .. } => {
                before.retry_count_at(to).saturating_add(charge.is_failure().into())
            }
            Effect::Advance { .. } | Effect::Finish { .. } | Effect::GiveUp { .. } | Effect::Unfileable { .. } => 0,
        }
    }

    /// Returns the retry count to record in the dead letter. The cursor counts only the retries of the first message
    /// after it, so the result is zero if this request also completes earlier messages.
    pub fn letter_retry_count(&self, before: Position) -> i32 {
        match *self {
            Effect::GiveUp { prefix, .. } => before.retry_count_at(prefix),
            _ => 0,
        }
    }

    /// Returns the offset of the message that must be stored as a dead letter, if any.
    pub fn dead_letter(&self) -> Option<Offset> {
        match *self {
            Effect::GiveUp { at, filed: true, .. } => Some(at),
            _ => None,
        }
    }

    /// Returns the effect to apply instead if retention has deleted the message that was to become a dead letter.
    pub fn without_message(self) -> Effect {
        match self {
            Effect::GiveUp { at, prefix, filed: true } => Effect::Unfileable { at, to: prefix },
            other => other,
        }
    }
}

/// The result of one ack item, assuming that the request's cursor update commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckVerdict {
    /// The ack took effect.
    Done {
        /// Whether the message was stored as a dead letter.
        dlq: bool,
    },
    /// The item completes a message that the cursor had already passed.
    Noop,
    /// The item nacks a message that the cursor had already passed.
    AlreadyCommitted,
    /// The transaction id was not found.
    Unresolvable,
    /// The message should have become a dead letter, but no longer exists.
    DlqRejected,
}

/// Decides how the ack items for one lease change the cursor. The cursor never moves backwards (invariant I1).
/// Completing a later message never moves the cursor past a nacked one (invariant I4).
pub fn decide(position: Position, policy: RetryPolicy, items: impl Iterator<Item = ResolvedItem> + Clone) -> Effect {
    let committed = position.committed;
    let in_span = items.clone().filter_map(|item| match item.location {
        Location::Span { first, last } if last > committed => Some((item.status, first, last)),
        _ => None,
    });
    // The nack with the lowest offset takes effect. At equal offsets, `dlq` overrides `failed`, which overrides
    // `retry`.
    let signal = in_span
        .clone()
        .filter_map(|(status, first, _)| match status {
            AckStatus::Signal(signal) => Some((first, signal)),
            AckStatus::Completed => None,
        })
        .min_by_key(|(offset, signal)| (*offset, std::cmp::Reverse(*signal)));
    let ceiling = signal.map(|(offset, _)| offset);
    let completed = in_span
        .filter(|(status, ..)| *status == AckStatus::Completed)
        .map(|(_, _, last)| last)
        .filter(|last| ceiling.is_none_or(|ceiling| *last < ceiling))
        .max();
    let to = completed.unwrap_or(committed);
    let Some((at, signal)) = signal else {
        return match completed {
            None => Effect::Nothing,
            Some(_) if position.batch_end.is_some_and(|end| to >= end) => Effect::Finish { to },
            Some(_) => Effect::Advance { to },
        };
    };
    // If the request contains that nack several times, the longest delay and the most lenient limit apply.
    let same = items.filter(|item| {
        item.status == AckStatus::Signal(signal) && matches!(item.location, Location::Span { first, .. } if first == at)
    });
    let limit = same.clone().map(|item| item.limit).max().unwrap_or_default();
    match policy.decide(signal, limit, position.retry_count_at(to)) {
        NackOutcome::Retry(charge) => {
            Effect::Redeliver { to, at, charge, delay: same.filter_map(|item| item.delay).max() }
        }
        NackOutcome::GiveUp { is_filed } => Effect::GiveUp { at, prefix: to, filed: is_filed },
    }
}

/// Returns the result of one ack item, given the `effect` that the request has on the cursor (invariant I5).
pub fn verdict(effect: &Effect, item: ResolvedItem) -> AckVerdict {
    match (item.location, item.status) {
        (Location::Unresolvable, _) => AckVerdict::Unresolvable,
        (Location::BelowCursor, AckStatus::Completed) => AckVerdict::Noop,
        (Location::BelowCursor, AckStatus::Signal(_)) => AckVerdict::AlreadyCommitted,
        (Location::Span { .. }, AckStatus::Completed) => AckVerdict::Done { dlq: false },
        (Location::Span { first, .. }, AckStatus::Signal(_)) => match effect {
            Effect::GiveUp { at, filed, .. } if first == *at => AckVerdict::Done { dlq: *filed },
            Effect::Unfileable { at, .. } if first == *at => AckVerdict::DlqRejected,
            _ => AckVerdict::Done { dlq: false },
        },
    }
}

/// Chooses the error text for the dead letter at offset `at`. It uses the reason from that message's nack, or else the
/// first reason given by any nack, or else `Retries exhausted`.
pub fn dead_letter_reason<'a>(
    at: Offset,
    items: impl Iterator<Item = (ResolvedItem, Option<&'a str>)> + Clone,
) -> &'a str {
    let mut nacks = items.filter(|(item, reason)| reason.is_some() && matches!(item.status, AckStatus::Signal(_)));
    let own = nacks.clone().find(|(item, _)| matches!(item.location, Location::Span { first, .. } if first == at));
    own.or_else(|| nacks.next()).and_then(|(_, reason)| reason).unwrap_or("Retries exhausted")
}
