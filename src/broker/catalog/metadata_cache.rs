//! The cache for metadata that is read from PostgreSQL, such as queues and consumer groups.
//!
//! A value that is being read while its key is invalidated may already be outdated. A reader therefore takes a
//! [`Ticket`] before it sends its query, and the value is cached only if the key has not been invalidated since.
//!
//! Code that changes a row must invalidate its key afterwards, even if the outcome of the change is unknown, and must
//! never cache the value that it wrote. A restart or failover of the database ([`Generation`]) invalidates all entries.

use std::borrow::Borrow;
use std::fmt::Debug;
use std::hash::{BuildHasher, Hash};
use std::sync::atomic::{AtomicU64, Ordering};

use dashmap::DashMap;
use foldhash::fast::RandomState;
use smallvec::SmallVec;

use crate::store::Generation;

/// The number of invalidation counters. Keys are hashed onto them, and a collision only costs a cache miss.
const COUNTERS: usize = 1024;

/// A name in a cache key. A name of usual length is stored inline, so that a lookup needs no allocation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct NameKey(SmallVec<u8, 40>);

impl NameKey {
    pub(super) fn new(name: &str) -> NameKey {
        NameKey(SmallVec::from(name.as_bytes()))
    }
}

/// A bounded cache of database rows that discards the result of a read that raced with an invalidation.
#[derive(Debug)]
pub struct MetadataCache<K: Eq + Hash, V> {
    entries: DashMap<K, Entry<V>, RandomState>,
    entries_max: usize,
    generation: Generation,
    /// The number of times that the whole cache was invalidated.
    cleared: AtomicU64,
    changes: Box<[AtomicU64]>,
    hasher: RandomState,
}

#[derive(Debug)]
struct Entry<V> {
    value: V,
    epoch: u64,
}

/// Records the state of the cache before a database read. [`MetadataCache::insert`] uses it to detect invalidations
/// during the read.
#[derive(Debug)]
#[must_use = "the value that is read now is remembered with it"]
pub struct Ticket<K> {
    key: K,
    epoch: u64,
    changes: u64,
}

impl<K: Eq + Hash + Debug, V: Clone + Debug> MetadataCache<K, V> {
    /// Creates a cache that clears itself when it reaches `entries_max` keys.
    pub fn new(generation: Generation, entries_max: usize) -> MetadataCache<K, V> {
        MetadataCache {
            entries: DashMap::default(),
            entries_max,
            generation,
            cleared: AtomicU64::new(0),
            changes: (0..COUNTERS).map(|_| AtomicU64::new(0)).collect(),
            hasher: RandomState::default(),
        }
    }

    /// Returns the cached value, unless it has been invalidated.
    pub fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let entry = self.entries.get(key)?;
        (entry.epoch == self.epoch()).then(|| entry.value.clone())
    }

    /// Returns the ticket for a database read. Call this before the query is sent.
    pub fn begin_read(&self, key: K) -> Ticket<K> {
        let changes = self.changes_of(&key).load(Ordering::Acquire);
        Ticket { key, epoch: self.epoch(), changes }
    }

    /// Caches the result of a read, unless its key was invalidated after the ticket was issued.
    #[allow(clippy::disallowed_methods, reason = "runs only after a cache miss")]
    pub fn insert(&self, ticket: Ticket<K>, value: V) {
        if self.entries.len() >= self.entries_max {
            self.entries.clear();
        }
        let changes = self.changes_of(&ticket.key);
        // Check for a concurrent invalidation while holding the entry's lock. `forget` increments the counter before it
        // removes the entry, so either this check fails or `forget` removes the new entry.
        let entry = self.entries.entry(ticket.key);
        let is_newest = !matches!(&entry, dashmap::Entry::Occupied(kept) if kept.get().epoch > ticket.epoch);
        // `changes` counts only `forget` calls for single keys. After a concurrent `forget_all`, the value is still
        // stored: `get` ignores it because of its old epoch, but `last_known` can return it.
        if changes.load(Ordering::Acquire) == ticket.changes && is_newest {
            entry.insert(Entry { value, epoch: ticket.epoch });
        }
    }

    /// Invalidates a key, including any read of it that is in progress. Returns the removed value.
    pub fn forget<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.changes_of(key).fetch_add(1, Ordering::AcqRel);
        self.entries.remove(key).map(|(_, entry)| entry.value)
    }

    /// Invalidates the entries that match the predicate. This scans the whole cache.
    pub fn forget_where(&self, mut predicate: impl FnMut(&K, &V) -> bool) {
        // A read in progress has no entry to test against the predicate, so all such reads are invalidated.
        self.changes.iter().for_each(|changes| {
            changes.fetch_add(1, Ordering::AcqRel);
        });
        self.entries.retain(|key, entry| !predicate(key, &entry.value));
    }

    /// Invalidates all entries in constant time, by incrementing a counter that `get` compares with each entry.
    pub fn forget_all(&self) {
        self.cleared.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the cached value even if the whole cache has been invalidated since. Use it only for fields that never
    /// change, such as an id.
    pub fn last_known<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.entries.get(key).map(|entry| entry.value.clone())
    }

    /// Returns the valid entries whose keys match the predicate. This scans the whole cache.
    pub fn find(&self, predicate: impl Fn(&K) -> bool) -> Vec<(K, V)>
    where
        K: Clone,
    {
        let epoch = self.epoch();
        let matching = self.entries.iter().filter(|entry| entry.epoch == epoch && predicate(entry.key()));
        matching.map(|entry| (entry.key().clone(), entry.value.clone())).collect()
    }

    /// Returns the cache's version. A database restart, a failover or `forget_all` increases it, which invalidates all
    /// entries. A job sees the entries of the generation to which it is pinned.
    fn epoch(&self) -> u64 {
        self.generation.of_job() + self.cleared.load(Ordering::Acquire)
    }

    fn changes_of<Q: Hash + ?Sized>(&self, key: &Q) -> &AtomicU64 {
        let nth = self.hasher.hash_one(key) as usize % COUNTERS;
        // The modulo keeps the index in bounds.
        #[allow(clippy::indexing_slicing)]
        &self.changes[nth]
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use super::*;

    fn empty() -> (MetadataCache<u8, &'static str>, Generation) {
        let generation = Generation::default();
        (MetadataCache::new(generation.clone(), 100), generation)
    }

    #[test]
    fn a_read_that_races_with_an_invalidation_is_not_cached() {
        let (memory, generation) = empty();
        let overtaken: [(&str, &dyn Fn()); 4] = [
            ("forgotten", &|| assert_eq!(memory.forget(&1), None)),
            ("some forgotten", &|| memory.forget_where(|_, _| false)),
            ("all forgotten", &|| memory.forget_all()),
            ("another database", &|| generation.advance()),
        ];
        for (why, change) in overtaken {
            let ticket = memory.begin_read(1);
            change();
            memory.insert(ticket, "old");
            assert_eq!(memory.get(&1), None, "{why}");
        }
        memory.insert(memory.begin_read(1), "new");
        assert_eq!(memory.get(&1), Some("new"));
    }

    #[test]
    fn invalidation_removes_cached_values() {
        let (memory, generation) = empty();
        let changes: [&dyn Fn(); 4] = [
            &|| assert_eq!(memory.forget(&1), Some("x")),
            &|| memory.forget_where(|key, _| *key == 1),
            &|| memory.forget_all(),
            &|| generation.advance(),
        ];
        for change in changes {
            memory.insert(memory.begin_read(1), "x");
            assert_eq!(memory.get(&1), Some("x"));
            change();
            assert_eq!(memory.get(&1), None);
        }
        assert_eq!(memory.last_known(&1), Some("x"));
        assert!(memory.find(|_| true).is_empty());
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "a test")]
    fn it_is_bounded() {
        let memory = MetadataCache::new(Generation::default(), 10);
        (0..1000).for_each(|key| memory.insert(memory.begin_read(key), key));
        assert!(memory.entries.len() <= 10);
        assert_eq!(memory.get(&999), Some(999));
    }

    #[test]
    fn a_writer_never_reads_an_older_value_after_invalidating() {
        let memory = MetadataCache::new(Generation::default(), 10);
        let (row, done) = (AtomicU64::new(0), AtomicBool::new(false));
        std::thread::scope(|threads| {
            for _ in 0..3 {
                threads.spawn(|| {
                    while !done.load(Ordering::Relaxed) {
                        let ticket = memory.begin_read(1);
                        let read = row.load(Ordering::SeqCst);
                        std::thread::yield_now();
                        memory.insert(ticket, read);
                    }
                });
            }
            let mut stale = 0;
            for change in 1..=20_000 {
                row.store(change, Ordering::SeqCst);
                memory.forget(&1);
                stale += usize::from(memory.get(&1).is_some_and(|known| known < change));
            }
            done.store(true, Ordering::Relaxed);
            assert_eq!(stale, 0);
        });
    }
}
