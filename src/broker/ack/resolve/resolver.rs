//! Resolves the transaction ids of an ack to offsets. This module does no I/O: the caller passes it the stored hashes
//! of transaction ids, page by page.
//!
//! Several messages in a partition can have the same id, if deduplication is off or its window has passed. The resolver
//! chooses among them in this order, so that a repeated ack cannot complete messages that no consumer has received:
//!
//! 1. A delivered message after the cursor.
//! 2. A message at or before the cursor.
//! 3. The first message that was never delivered.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::ops::RangeInclusive;

use super::decision::Location;
use crate::ids::{Offset, TransactionHash};
use crate::store::cursors::acks::settlements::HashRow;

/// Up to this many ids are searched linearly. For more ids, the resolver uses a hash map.
const LINEAR_WANTED_MAX: usize = 4;

/// The error for a stored row of transaction id hashes whose length is not a multiple of 16 bytes. The whole row is
/// rejected, because the offsets of its hashes could be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TornRow {
    /// The offset of the row's first hash.
    pub base: Offset,
}

/// The part of the partition that is being scanned, which determines how a matching hash is treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Window {
    /// The offsets that the lease covers. If an acked transaction id occurs several times here, all occurrences count.
    Leased,
    /// Offsets after the cursor that no lease covers. Only the first occurrence of an id is recorded, so that a much
    /// later message with the same id cannot move the cursor past undelivered messages.
    Open {
        /// The last delivered offset. If an acked id occurs both beyond this offset and at or before the cursor, the
        /// resolver uses the earlier occurrence.
        delivered_to: Offset,
    },
    /// Offsets at or before the cursor.
    Below,
    /// Offsets at or before the cursor whose hashes have been purged, so the messages themselves are searched. An id
    /// that occurs only here counts as not found. An id that also occurs in an undelivered message counts as acked.
    PurgedBelow,
}

/// The best match that has been found so far for one transaction id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Match {
    Missing,
    /// The id was found only in [`Window::PurgedBelow`], by searching messages whose hashes have been purged.
    Purged,
    /// The id was found only in a message that was never delivered.
    Undelivered(Offset),
    Span {
        first: Offset,
        last: Offset,
    },
    Below,
}

impl Match {
    fn is_missing(self) -> bool {
        matches!(self, Match::Missing | Match::Purged)
    }

    fn is_undelivered(self) -> bool {
        matches!(self, Match::Undelivered(_))
    }

    /// Returns the best match after another occurrence of the id has been found at `offset`.
    fn with(self, offset: Offset, window: Window) -> Match {
        match (self, window) {
            (Match::Span { first, last }, Window::Leased) => {
                Match::Span { first: first.min(offset), last: last.max(offset) }
            }
            (Match::Span { .. } | Match::Below, _) | (Match::Undelivered(_), Window::Open { .. }) => self,
            (_, Window::Below) | (Match::Undelivered(_), Window::PurgedBelow) => Match::Below,
            (_, Window::PurgedBelow) => Match::Purged,
            (Match::Purged, Window::Open { delivered_to }) if offset > delivered_to => Match::Below,
            (_, Window::Open { delivered_to }) if offset > delivered_to => Match::Undelivered(offset),
            (_, Window::Leased | Window::Open { .. }) => Match::Span { first: offset, last: offset },
        }
    }
}

/// Tracks where each distinct transaction id of an ack has been found so far.
#[derive(Clone, Debug)]
pub struct Resolver {
    wanted: Vec<u128>,
    matches: Vec<Match>,
    index: HashMap<u128, usize>,
    missing: usize,
    undelivered: usize,
}

impl Resolver {
    /// Creates a resolver for these transaction id hashes. Also returns one index per hash, to pass to
    /// [`Resolver::location`]. The index is `None` for an empty `transactionId`.
    pub fn new(hashes: impl Iterator<Item = Option<TransactionHash>>) -> (Resolver, Vec<Option<usize>>) {
        let mut index = HashMap::new();
        let mut wanted = Vec::new();
        let slots = hashes
            .map(|hash| {
                hash.map(|TransactionHash(hash)| {
                    *index.entry(hash).or_insert_with(|| {
                        wanted.push(hash);
                        wanted.len() - 1
                    })
                })
            })
            .collect();
        let missing = wanted.len();
        (Resolver { matches: vec![Match::Missing; missing], wanted, index, missing, undelivered: 0 }, slots)
    }

    /// Adds a message that needs no search, and returns its index for [`Resolver::location`].
    pub fn add_located(&mut self, location: Location) -> usize {
        self.matches.push(match location {
            Location::Span { first, last } => Match::Span { first, last },
            Location::BelowCursor => Match::Below,
            Location::Unresolvable => Match::Missing,
        });
        self.matches.len() - 1
    }

    /// Returns whether there is any id to search for.
    pub fn has_ids(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Returns whether every id has been found, so that no more pages after the cursor need to be read.
    pub fn complete(&self) -> bool {
        self.missing == 0
    }

    /// Returns whether any id was found only in an undelivered message. Such a match is provisional until the offsets
    /// at and before the cursor have been scanned.
    pub fn has_undelivered(&self) -> bool {
        self.undelivered > 0
    }

    /// Returns whether scanning the offsets at and before the cursor could still change any id's location.
    pub fn needs_below(&self) -> bool {
        !self.complete() || self.has_undelivered()
    }

    /// Returns where an id has been found so far. `slot` is the index that [`Resolver::new`] returned for the id.
    pub fn location(&self, slot: Option<usize>) -> Location {
        match slot.and_then(|slot| self.matches.get(slot).copied()) {
            None | Some(Match::Missing | Match::Purged) => Location::Unresolvable,
            Some(Match::Undelivered(offset)) => Location::Span { first: offset, last: offset },
            Some(Match::Span { first, last }) => Location::Span { first, last },
            Some(Match::Below) => Location::BelowCursor,
        }
    }

    /// Searches one stored row of transaction id hashes for the acked ids, ignoring offsets outside `range`.
    pub fn scan(&mut self, row: &HashRow, range: RangeInclusive<i64>, window: Window) -> Result<(), TornRow> {
        let hashes = TransactionHash::unpack(&row.packed).ok_or(TornRow { base: row.base })?;
        let skip = usize::try_from(range.start() - row.base.0).unwrap_or(0);
        let Ok(take) = usize::try_from(range.end().saturating_sub(row.base.0).saturating_add(1)) else { return Ok(()) };
        let within = hashes.enumerate().take(take).skip(skip);
        for (nth, TransactionHash(hash)) in within {
            if let Some(slot) = self.slot_of(hash) {
                self.found(slot, Offset(row.base.0 + nth as i64), window);
            }
        }
        Ok(())
    }

    fn slot_of(&self, hash: u128) -> Option<usize> {
        if self.wanted.len() <= LINEAR_WANTED_MAX {
            self.wanted.iter().position(|wanted| *wanted == hash)
        } else {
            self.index.get(&hash).copied()
        }
    }

    fn found(&mut self, slot: usize, offset: Offset, window: Window) {
        let Some(known) = self.matches.get_mut(slot) else { return };
        let (before, after) = (*known, known.with(offset, window));
        *known = after;
        self.missing = self.missing + usize::from(after.is_missing()) - usize::from(before.is_missing());
        self.undelivered =
            self.undelivered + usize::from(after.is_undelivered()) - usize::from(before.is_undelivered());
    }
}
