//! Remembers which consumer groups have recently popped on this broker, also without getting a message, so that a
//! deletion can tell that a group is in use. `consumers.rs` publishes them to the other brokers.

use std::time::{Duration, Instant};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::broker::concurrency::counted_map::CountedMap;
use crate::ids::TenantId;

/// How long a pop counts as recent.
pub const RECENT: Duration = Duration::from_secs(30);
/// A pop renews its entry only at this age, so that most pops need no exclusive lock.
const RENEW_AFTER: Duration = Duration::from_secs(1);
/// Beyond this many entries, only long polls and deliveries show that a further group is in use.
const KEYS_MAX: usize = 100_000;

/// A hash of a group's name and of what it pops from. Brokers of all versions must compute the same value. A collision
/// only makes an unused group seem used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PopKey(pub i64);

impl PopKey {
    pub fn of_queue(tenant: TenantId, group: &str, queue: &str) -> PopKey {
        PopKey::of(tenant, &[group, queue])
    }

    /// A label that the pop does not name is empty.
    pub fn of_labels(tenant: TenantId, group: &str, namespace: &str, task: &str) -> PopKey {
        PopKey::of(tenant, &[group, namespace, task])
    }

    fn of(tenant: TenantId, names: &[&str]) -> PopKey {
        let seed = xxh3_64_with_seed(tenant.0.as_bytes(), 0);
        PopKey(names.iter().fold(seed, |seed, name| xxh3_64_with_seed(name.as_bytes(), seed)).cast_signed())
    }
}

#[derive(Debug, Default)]
pub struct RecentPops {
    popped_at: CountedMap<PopKey, Instant>,
}

impl RecentPops {
    pub fn record(&self, key: PopKey) {
        let age = self.age_of(key);
        if age.map_or_else(|| self.popped_at.len() < KEYS_MAX, |age| age >= RENEW_AFTER) {
            self.popped_at.insert(key, Instant::now());
        }
    }

    pub fn contains(&self, key: PopKey) -> bool {
        self.age_of(key).is_some_and(|age| age < RECENT)
    }

    /// Forgets the pops that are no longer recent, and returns the keys of the others, sorted.
    pub fn sweep(&self) -> Vec<i64> {
        self.popped_at.retain(|_, at| at.elapsed() < RECENT);
        let mut keys: Vec<i64> = self.popped_at.iter().map(|entry| entry.key().0).collect();
        keys.sort_unstable();
        keys
    }

    fn age_of(&self, key: PopKey) -> Option<Duration> {
        self.popped_at.get(&key).map(|at| at.elapsed())
    }
}
