//! A compact multimap from the hashes of deduplication keys to message offsets.
//!
//! With a million partitions, most have a single key inside the deduplication window. A hash table for each would
//! dominate their memory use, so small maps are stored inline or in a vector.
//!
//! If a hash has several offsets, the latest is stored under the hash itself, and the others under keys derived from
//! it.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// Maps with up to this many entries are searched linearly.
const FEW: usize = 8;

/// A hasher that passes its input through, because the keys are already hashes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Identity(u64);

impl Hasher for Identity {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 << 8) | u64::from(*byte);
        }
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = value;
    }
}

/// A map from the hashes of deduplication keys to message offsets. Small maps use a more compact representation.
#[derive(Debug)]
pub(super) enum Ids {
    One(u64, i64),
    /// Holds between zero and [`FEW`] entries.
    Few(Vec<(u64, i64)>),
    #[expect(clippy::box_collection, reason = "the size of a generation counts, and a large one is rare")]
    Many(Box<HashMap<u64, i64, BuildHasherDefault<Identity>>>),
}

impl Default for Ids {
    fn default() -> Ids {
        Ids::Few(Vec::new())
    }
}

impl Ids {
    pub(super) fn len(&self) -> usize {
        match self {
            Ids::One(..) => 1,
            Ids::Few(ids) => ids.len(),
            Ids::Many(ids) => ids.len(),
        }
    }

    pub(super) fn get(&self, hash: u64) -> Option<i64> {
        match self {
            Ids::One(one, offset) => (*one == hash).then_some(*offset),
            Ids::Few(ids) => ids.iter().find(|(id, _)| *id == hash).map(|(_, offset)| *offset),
            Ids::Many(ids) => ids.get(&hash).copied(),
        }
    }

    /// Adds an offset for a hash, and keeps any offsets that the hash already has.
    pub(super) fn add(&mut self, hash: u64, offset: i64) {
        let Some(before) = self.insert(hash, offset).filter(|before| *before != offset) else { return };
        // The hash already had an offset. Move the old offset to `key_of(hash, n)`, for the lowest unused `n`. One hash
        // can have a million offsets, so find `n` by exponential and then binary search.
        let (mut used, mut free) = (0, 1);
        while self.get(key_of(hash, free)).is_some() {
            (used, free) = (free, free * 2);
        }
        while used + 1 < free {
            let middle = used + (free - used) / 2;
            if self.get(key_of(hash, middle)).is_some() { used = middle } else { free = middle }
        }
        self.insert(key_of(hash, free), before);
    }

    /// Iterates over all message offsets that are stored for `hash`.
    pub(super) fn offsets(&self, hash: u64) -> impl Iterator<Item = i64> + '_ {
        (0..).map_while(move |nth| self.get(key_of(hash, nth)))
    }

    /// Returns every map key with its offset. Adding all of them to another map adds every offset of every hash.
    pub(super) fn entries(&self) -> Vec<(u64, i64)> {
        match self {
            Ids::One(key, offset) => vec![(*key, *offset)],
            Ids::Few(ids) => ids.clone(),
            Ids::Many(ids) => ids.iter().map(|(key, offset)| (*key, *offset)).collect(),
        }
    }

    /// Returns the median offset, and a map with all offsets from there on.
    pub(super) fn newer_half(&self) -> Option<(i64, Ids)> {
        let mut entries = Some(self.entries()).filter(|entries| !entries.is_empty())?;
        let (_, &mut (_, median), _) = entries.select_nth_unstable_by_key(self.len() / 2, |(_, offset)| *offset);
        // A lookup ends at the first missing key, so an entry must stay if its hash has a further one.
        entries.retain(|(key, offset)| *offset >= median || self.get(key_of(*key, 1)).is_some());
        Some((median, Ids::Many(Box::new(entries.into_iter().collect()))))
    }

    /// Reserves capacity for `more` additional entries.
    pub(super) fn reserve(&mut self, more: usize) {
        let expected = self.len() + more;
        match self {
            Ids::Many(ids) => ids.reserve(more),
            _ if expected > FEW => self.convert_to_table(expected),
            Ids::Few(ids) if expected > 1 => ids.reserve_exact(more),
            _ => {}
        }
    }

    /// Sets the offset of a hash, and returns the offset that it replaces.
    pub(super) fn insert(&mut self, hash: u64, offset: i64) -> Option<i64> {
        match self {
            Ids::Many(ids) => return ids.insert(hash, offset),
            Ids::Few(ids) if ids.capacity() == 0 => {
                *self = Ids::One(hash, offset);
                return None;
            }
            Ids::Few(ids) => {
                if let Some((_, before)) = ids.iter_mut().find(|(id, _)| *id == hash) {
                    return Some(std::mem::replace(before, offset));
                }
                if ids.len() < FEW {
                    ids.push((hash, offset));
                    return None;
                }
            }
            Ids::One(one, before) if *one == hash => return Some(std::mem::replace(before, offset)),
            Ids::One(one, before) => {
                *self = Ids::Few(vec![(*one, *before), (hash, offset)]);
                return None;
            }
        }
        self.convert_to_table(2 * FEW);
        self.insert(hash, offset)
    }

    fn convert_to_table(&mut self, expected: usize) {
        let mut table = HashMap::with_capacity_and_hasher(expected, BuildHasherDefault::default());
        match std::mem::take(self) {
            Ids::One(hash, offset) => table.extend([(hash, offset)]),
            Ids::Few(ids) => table.extend(ids),
            Ids::Many(ids) => table = *ids,
        }
        *self = Ids::Many(Box::new(table));
    }
}

/// Derives the map key under which the `nth` offset of a hash is stored.
fn key_of(hash: u64, nth: u64) -> u64 {
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    hash.wrapping_add(nth.wrapping_mul(MULTIPLIER))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_generation_is_small() {
        assert_eq!(size_of::<Ids>(), 24);
    }

    proptest! {
        #[test]
        fn every_offset_of_an_id_is_known(ids in prop::collection::vec(0..6_u64, 0..80)) {
            let mut memory = Ids::default();
            for (offset, id) in (0..).zip(&ids) {
                memory.add(*id, offset);
                memory.add(*id, offset);
            }
            prop_assert_eq!(memory.len(), ids.len());
            for id in 0..6 {
                let mut offsets: Vec<i64> = memory.offsets(id).collect();
                offsets.sort_unstable();
                let expected: Vec<i64> = (0..).zip(&ids).filter(|(_, of)| **of == id).map(|(offset, _)| offset).collect();
                prop_assert_eq!(offsets, expected);
            }
        }

        #[test]
        fn halving_and_merging_keep_the_offsets_of_repeated_ids(ids in prop::collection::vec(0..20_u64, 1..80)) {
            let (mut all, mut even, mut odd) = (Ids::default(), Ids::default(), Ids::default());
            for (offset, id) in (0..).zip(&ids) {
                all.add(*id, offset);
                if offset % 2 == 0 { even.add(*id, offset) } else { odd.add(*id, offset) }
            }
            let (median, half) = all.newer_half().unwrap();
            odd.entries().into_iter().for_each(|(key, offset)| even.add(key, offset));
            for (offset, id) in (0..).zip(&ids) {
                prop_assert!(offset < median || half.offsets(*id).any(|found| found == offset));
                prop_assert!(even.offsets(*id).any(|found| found == offset));
            }
        }

        #[test]
        fn whatever_its_shape_it_is_a_map(inserts in prop::collection::vec((0..30_u64, any::<i64>(), 0..12_usize), 0..60)) {
            let (mut ids, mut model) = (Ids::default(), HashMap::new());
            for (hash, offset, reserved) in inserts {
                if reserved > 9 {
                    ids.reserve(reserved);
                }
                prop_assert_eq!(ids.insert(hash, offset), model.insert(hash, offset));
                prop_assert_eq!(ids.len(), model.len());
                for hash in 0..30 {
                    prop_assert_eq!(ids.get(hash), model.get(&hash).copied());
                }
            }
        }
    }
}
