//! A concurrent map that knows its length. `DashMap::len` and `DashMap::is_empty` lock all shards, of which there are
//! four per core, so they must not run for each message.

use std::hash::Hash;
use std::sync::atomic::{AtomicUsize, Ordering};

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use dashmap::mapref::multiple::RefMulti;
use dashmap::mapref::one::{Ref, RefMut};
use foldhash::fast::RandomState;

#[derive(Debug)]
pub(in crate::broker) struct CountedMap<K: Eq + Hash, V> {
    entries: DashMap<K, V, RandomState>,
    /// Rises before an entry becomes visible, so it is never zero while there is one.
    count: AtomicUsize,
}

impl<K: Eq + Hash, V> Default for CountedMap<K, V> {
    fn default() -> Self {
        CountedMap { entries: DashMap::default(), count: AtomicUsize::new(0) }
    }
}

impl<K: Eq + Hash, V> CountedMap<K, V> {
    pub fn len(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.entries.contains_key(key)
    }

    pub fn get(&self, key: &K) -> Option<Ref<'_, K, V>> {
        self.entries.get(key)
    }

    pub fn iter(&self) -> impl Iterator<Item = RefMulti<'_, K, V>> {
        self.entries.iter()
    }

    pub fn get_or_default(&self, key: K) -> RefMut<'_, K, V>
    where
        V: Default,
    {
        self.entry_to_fill(key).or_default()
    }

    pub fn insert(&self, key: K, value: V) {
        self.entry_to_fill(key).insert(value);
    }

    pub fn remove(&self, key: &K) -> Option<V> {
        self.remove_if(key, |_| true)
    }

    pub fn remove_if(&self, key: &K, condition: impl FnOnce(&mut V) -> bool) -> Option<V> {
        let (_, value) = self.entries.remove_if_mut(key, |_, value| condition(value))?;
        self.count.fetch_sub(1, Ordering::SeqCst);
        Some(value)
    }

    pub fn retain(&self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        let mut removed = 0;
        self.entries.retain(|key, value| {
            let stays = keep(key, value);
            removed += usize::from(!stays);
            stays
        });
        self.count.fetch_sub(removed, Ordering::SeqCst);
    }

    fn entry_to_fill(&self, key: K) -> Entry<'_, K, V> {
        let entry = self.entries.entry(key);
        if matches!(entry, Entry::Vacant(_)) {
            self.count.fetch_add(1, Ordering::SeqCst);
        }
        entry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_length_follows_every_change_and_needs_no_lock() {
        let map = CountedMap::<u8, u8>::default();
        [1, 2, 2, 3].into_iter().for_each(|key| map.insert(key, key));
        let locked = map.get_or_default(4);
        assert_eq!(map.len(), 4);
        drop(locked);
        assert_eq!((map.remove(&1), map.remove(&1), map.remove_if(&2, |_| false)), (Some(1), None, None));
        map.retain(|key, _| *key == 3);
        assert_eq!(map.len(), 1);
    }
}
