//! The resolver: transaction id to offset, inside a bounded window.
//!
//! Pure. The caller feeds it stored hash rows, page by page; "unresolvable" is a value here, not an error.
//!
//! A partition can store an id more than once, when deduplication is off or its window has passed. The id then means, in this
//! order: a delivered copy above the cursor, a copy at or below the cursor, the lowest copy that was never delivered. So an ack
//! that is sent twice cannot complete messages that nobody received.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::ops::RangeInclusive;

use super::decision::Place;
use crate::ids::{Offset, TransactionHash};
use crate::store::ack::cursors::HashRow;

/// Up to here a row is compared hash by hash; past it, looked up in an index of the wanted ones.
const LINEAR_WANTED_MAX: usize = 4;

/// A stored row whose packed column is no multiple of 16 bytes; offsets past it would be wrong, so nothing is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TornRow {
    /// Offset of its first hash.
    pub base: Offset,
}

/// How a page of rows counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Window {
    /// The span that a lease names: every occurrence counts.
    Leased,
    /// Above any lease: the lowest occurrence counts, and only for ids not found before. A message far behind the
    /// wanted one that re-uses its id must not drag the cursor over what nobody delivered.
    Open {
        /// An occurrence above this offset was never delivered, and counts only if there is none at or below the cursor.
        delivered_to: Offset,
    },
    /// At or below the cursor.
    Below,
    /// At or below the cursor, in messages whose hashes were purged. Such a copy does not resolve an id by itself, but it
    /// takes precedence over an undelivered one.
    PurgedBelow,
}

/// What is known about one id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Match {
    Missing,
    /// Seen only in [`Window::PurgedBelow`].
    Purged,
    /// Seen only in a message that was never delivered.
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

    /// What is known after another occurrence of the id.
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

/// The distinct ids of one group and where they have been found so far.
#[derive(Clone, Debug)]
pub struct Resolver {
    wanted: Vec<u128>,
    matches: Vec<Match>,
    index: HashMap<u128, usize>,
    missing: usize,
    undelivered: usize,
}

impl Resolver {
    /// Starts with nothing found. The second value gives each item's slot; an item without a hash (an empty
    /// `transactionId`) has none and resolves to nothing.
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

    /// Whether every id has a place, so that no further page above the cursor is needed.
    pub fn complete(&self) -> bool {
        self.missing == 0
    }

    /// Whether some id was found only in an undelivered message. Its place is not final before the offsets at and below the
    /// cursor have been scanned.
    pub fn has_undelivered(&self) -> bool {
        self.undelivered > 0
    }

    /// Whether a scan at and below the cursor could still change the place of an id.
    pub fn needs_below(&self) -> bool {
        !self.complete() || self.has_undelivered()
    }

    /// Where the id of this slot is, as far as the pages told.
    pub fn place(&self, slot: Option<usize>) -> Place {
        match slot.and_then(|slot| self.matches.get(slot).copied()) {
            None | Some(Match::Missing | Match::Purged) => Place::Unresolvable,
            Some(Match::Undelivered(offset)) => Place::Span { first: offset, last: offset },
            Some(Match::Span { first, last }) => Place::Span { first, last },
            Some(Match::Below) => Place::BelowCursor,
        }
    }

    /// Takes one stored row into account, restricted to the offsets of `range`.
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
