//! The one way to remember what the database said.
//!
//! A read takes a ticket before it is sent, and its value is kept only with that ticket, and only if nobody has said since
//! that the key, or everything, may have changed. Whoever changes something in the database forgets the key afterwards, also
//! when the outcome is unknown; it never keeps the value that it wrote. What was read from another incarnation of the database
//! ([`Generation`]) does not count.

use std::borrow::Borrow;
use std::fmt::Debug;
use std::hash::{BuildHasher, Hash};
use std::sync::atomic::{AtomicU64, Ordering};

use dashmap::DashMap;
use foldhash::fast::RandomState;

use crate::store::Generation;

/// Keys share that many counters of changes: a change of one may keep a value of another from being remembered, once.
const COUNTERS: usize = 1024;

/// What the database said about some keys, as long as nothing has overtaken it.
#[derive(Debug)]
pub struct Remembered<K: Eq + Hash, V> {
    entries: DashMap<K, Entry<V>, RandomState>,
    entries_max: usize,
    generation: Generation,
    /// How often everything was forgotten.
    cleared: AtomicU64,
    changes: Box<[AtomicU64]>,
    hasher: RandomState,
}

#[derive(Debug)]
struct Entry<V> {
    value: V,
    era: u64,
}

/// The right to remember what a read says that had not begun when it was issued.
#[derive(Debug)]
#[must_use = "the value that is read now is remembered with it"]
pub struct Ticket<K> {
    key: K,
    era: u64,
    changes: u64,
}

impl<K: Eq + Hash + Debug, V: Clone + Debug> Remembered<K, V> {
    /// Nothing yet. Before there are more than `entries_max` keys it begins anew.
    pub fn new(generation: Generation, entries_max: usize) -> Remembered<K, V> {
        Remembered {
            entries: DashMap::default(),
            entries_max,
            generation,
            cleared: AtomicU64::new(0),
            changes: (0..COUNTERS).map(|_| AtomicU64::new(0)).collect(),
            hasher: RandomState::default(),
        }
    }

    /// What the database said, if that still counts.
    pub fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let entry = self.entries.get(key)?;
        (entry.era == self.era()).then(|| entry.value.clone())
    }

    /// Takes a ticket for a read that has not been sent yet.
    pub fn begin(&self, key: K) -> Ticket<K> {
        let changes = self.changes_of(&key).load(Ordering::Acquire);
        Ticket { key, era: self.era(), changes }
    }

    /// Remembers what was read, unless it may have been overtaken.
    pub fn keep(&self, ticket: Ticket<K>, value: V) {
        if self.entries.len() >= self.entries_max {
            self.entries.clear();
        }
        let changes = self.changes_of(&ticket.key);
        // Under the lock of its entry: whoever forgets the key counts first and removes then.
        let entry = self.entries.entry(ticket.key);
        let is_newest = !matches!(&entry, dashmap::Entry::Occupied(kept) if kept.get().era > ticket.era);
        // Of an earlier era it does not count, and is the last that is known.
        if changes.load(Ordering::Acquire) == ticket.changes && is_newest {
            entry.insert(Entry { value, era: ticket.era });
        }
    }

    /// The key may have changed in the database: what is known is forgotten, and what is being read now will not be
    /// remembered. Answers what was known.
    pub fn forget<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.changes_of(key).fetch_add(1, Ordering::AcqRel);
        self.entries.remove(key).map(|(_, entry)| entry.value)
    }

    /// The keys for which `is_meant` says so may have changed. Costs as much as there are keys.
    pub fn forget_where(&self, mut is_meant: impl FnMut(&K, &V) -> bool) {
        // What is being read now may be meant, and cannot be asked.
        self.changes.iter().for_each(|changes| {
            changes.fetch_add(1, Ordering::AcqRel);
        });
        self.entries.retain(|key, entry| !is_meant(key, &entry.value));
    }

    /// Everything may have changed.
    pub fn forget_all(&self) {
        self.cleared.fetch_add(1, Ordering::AcqRel);
    }

    /// What was last known of the key, whether it still counts or not: for what a change cannot touch, such as an id.
    pub fn last_known<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.entries.get(key).map(|entry| entry.value.clone())
    }

    /// The values that count, of keys for which `is_meant` says so. Costs as much as there are keys.
    pub fn find(&self, is_meant: impl Fn(&K) -> bool) -> Vec<(K, V)>
    where
        K: Clone,
    {
        let era = self.era();
        let meant = self.entries.iter().filter(|entry| entry.era == era && is_meant(entry.key()));
        meant.map(|entry| (entry.key().clone(), entry.value.clone())).collect()
    }

    /// Moves with every incarnation of the database and whenever everything is forgotten: both only grow.
    fn era(&self) -> u64 {
        self.generation.now() + self.cleared.load(Ordering::Acquire)
    }

    fn changes_of<Q: Hash + ?Sized>(&self, key: &Q) -> &AtomicU64 {
        let nth = self.hasher.hash_one(key) as usize % COUNTERS;
        // The remainder keeps it inside.
        #[allow(clippy::indexing_slicing)]
        &self.changes[nth]
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::AtomicBool;

    use super::*;

    fn empty() -> (Remembered<u8, &'static str>, Generation) {
        let generation = Generation::default();
        (Remembered::new(generation.clone(), 100), generation)
    }

    #[test]
    fn what_is_read_while_it_changes_is_not_remembered() {
        let (memory, generation) = empty();
        let overtaken: [(&str, &dyn Fn()); 4] = [
            ("forgotten", &|| assert_eq!(memory.forget(&1), None)),
            ("some forgotten", &|| memory.forget_where(|_, _| false)),
            ("all forgotten", &|| memory.forget_all()),
            ("another database", &|| generation.advance()),
        ];
        for (why, change) in overtaken {
            let ticket = memory.begin(1);
            change();
            memory.keep(ticket, "old");
            assert_eq!(memory.get(&1), None, "{why}");
        }
        memory.keep(memory.begin(1), "new");
        assert_eq!(memory.get(&1), Some("new"));
    }

    #[test]
    fn what_is_known_is_forgotten() {
        let (memory, generation) = empty();
        let changes: [&dyn Fn(); 4] = [
            &|| assert_eq!(memory.forget(&1), Some("x")),
            &|| memory.forget_where(|key, _| *key == 1),
            &|| memory.forget_all(),
            &|| generation.advance(),
        ];
        for change in changes {
            memory.keep(memory.begin(1), "x");
            assert_eq!(memory.get(&1), Some("x"));
            change();
            assert_eq!(memory.get(&1), None);
        }
        assert_eq!(memory.last_known(&1), Some("x"));
        assert!(memory.find(|_| true).is_empty());
    }

    #[test]
    fn it_is_bounded() {
        let memory = Remembered::new(Generation::default(), 10);
        (0..1000).for_each(|key| memory.keep(memory.begin(key), key));
        assert!(memory.entries.len() <= 10);
        assert_eq!(memory.get(&999), Some(999));
    }

    #[test]
    fn whoever_changed_a_value_and_forgot_it_never_finds_an_older_one() {
        let memory = Remembered::new(Generation::default(), 10);
        let (row, done) = (AtomicU64::new(0), AtomicBool::new(false));
        std::thread::scope(|threads| {
            for _ in 0..3 {
                threads.spawn(|| {
                    while !done.load(Ordering::Relaxed) {
                        let ticket = memory.begin(1);
                        let read = row.load(Ordering::SeqCst);
                        std::thread::yield_now();
                        memory.keep(ticket, read);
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
