//! Decides whether the `offset` of an ack item names its message. This module does no I/O.
//!
//! It does if the message at that offset has the item's transaction id. Any other offset is ignored, because programs
//! may send an unrelated field of that name, such as a zero for a value that their pop did not return.
//!
//! The id of a deleted message cannot be checked. Its offset counts only under a lease whose pop reported offsets.

use std::collections::BTreeMap;

use super::decision::Location;
use super::resolver::Resolver;
use crate::broker::ack::item::AckItem;
use crate::ids::{Offset, TransactionHash};
use crate::store::cursors::acks::settlements::{CursorRow, HashRow, SpanRead};

/// The transaction ids of the messages at some offsets of one partition. The id at an offset never changes.
#[derive(Clone, Debug, Default)]
pub struct StoredIds(BTreeMap<Offset, Option<TransactionHash>>);

impl StoredIds {
    /// Asks for the items' offsets that the partition may still store, and fills in the ids that `read` has.
    pub fn of_cursor(items: &[AckItem], read: &SpanRead) -> StoredIds {
        let stored = read.row.log_start.min(read.row.txns_start)..=read.row.last_offset;
        let mut ids = StoredIds::default();
        items.iter().filter_map(|item| item.offset).filter(|at| stored.contains(at)).for_each(|at| ids.ask_for(at));
        ids.fill(&read.hashes);
        ids
    }

    pub fn ask_for(&mut self, offset: Offset) {
        self.0.entry(offset).or_default();
    }

    pub fn fill(&mut self, rows: &[HashRow]) {
        for row in rows {
            let (hashes, []) = row.packed.as_chunks::<{ TransactionHash::BYTES }>() else { continue };
            for (offset, id) in self.0.range_mut(row.base..Offset(row.base.0 + hashes.len() as i64)) {
                let stored = hashes.get((offset.0 - row.base.0) as usize);
                *id = stored.map(|bytes| TransactionHash(u128::from_be_bytes(*bytes)));
            }
        }
    }

    pub fn get(&self, offset: Offset) -> Option<TransactionHash> {
        self.0.get(&offset).copied().flatten()
    }

    /// Returns the offsets from `first` on whose ids are still unknown, in ascending order.
    pub fn unknown_from(&self, first: i64) -> impl Iterator<Item = i64> {
        self.0.range(Offset(first)..).filter(|(_, id)| id.is_none()).map(|(offset, _)| offset.0)
    }

    pub fn is_complete(&self) -> bool {
        self.0.values().all(Option::is_some)
    }

    /// Like [`Resolver::new`], but the items that name their message by offset are already located. `from` is the first
    /// offset that can be acknowledged.
    pub fn resolver(&self, items: &[AckItem], row: &CursorRow, from: Offset) -> (Resolver, Vec<Option<usize>>) {
        let is_detailed = row.lease.is_some_and(|lease| lease.lease_id.is_detailed());
        let named = |item: &AckItem| item.offset.filter(|at| names(item, self.get(*at), is_detailed && *at < from));
        let (mut resolver, mut slots) =
            Resolver::new(items.iter().map(|item| item.transaction.filter(|_| named(item).is_none())));
        for (item, slot) in items.iter().zip(&mut slots) {
            if let Some(offset) = named(item) {
                *slot = Some(resolver.add_located(location_of(offset, row, from)));
            }
        }
        (resolver, slots)
    }
}

/// Whether the item's offset names its message, given the id that is `stored` there.
pub fn names(item: &AckItem, stored: Option<TransactionHash>, trusts_unknown: bool) -> bool {
    item.transaction.is_some_and(|id| stored.map_or(trusts_unknown, |stored| stored == id))
}

fn location_of(offset: Offset, row: &CursorRow, from: Offset) -> Location {
    if offset <= row.committed {
        Location::BelowCursor
    } else if offset < from || row.leased() && row.batch_end.is_none_or(|end| offset > end) {
        Location::Unresolvable
    } else {
        Location::Span { first: offset, last: offset }
    }
}
