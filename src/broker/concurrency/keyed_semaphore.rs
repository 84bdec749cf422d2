//! A separate fair semaphore for each key, so that the holders of one key never block another key. An unused key takes
//! no memory.

use std::hash::Hash;
use std::sync::Arc;

use dashmap::DashMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits the number of concurrent holders of each key.
#[derive(Debug)]
pub struct KeyedSemaphore<K: Eq + Hash> {
    permits_per_key: usize,
    semaphores: DashMap<K, Arc<Semaphore>>,
}

/// A permit for one key, which is released on drop.
#[derive(Debug)]
pub struct KeyedPermit<'a, K: Copy + Eq + Hash> {
    semaphores: &'a KeyedSemaphore<K>,
    key: K,
    semaphore: Option<Arc<Semaphore>>,
    permit: Option<OwnedSemaphorePermit>,
}

impl<K: Copy + Eq + Hash> KeyedSemaphore<K> {
    /// Creates a semaphore that allows `permits_per_key` concurrent holders of each key. Zero is treated as one.
    pub fn new(permits_per_key: usize) -> KeyedSemaphore<K> {
        KeyedSemaphore { permits_per_key: permits_per_key.max(1), semaphores: DashMap::new() }
    }

    /// Waits for a permit for the key. This is safe to cancel.
    pub async fn acquire(&self, key: K) -> KeyedPermit<'_, K> {
        let semaphore =
            self.semaphores.entry(key).or_insert_with(|| Arc::new(Semaphore::new(self.permits_per_key))).clone();
        // Create the guard before waiting, so that a cancelled wait also removes the key's entry.
        let mut guard = KeyedPermit { semaphores: self, key, semaphore: Some(semaphore.clone()), permit: None };
        // Acquiring cannot fail, because the semaphore is never closed.
        guard.permit = semaphore.acquire_owned().await.ok();
        guard
    }
}

impl<K: Copy + Eq + Hash> Drop for KeyedPermit<'_, K> {
    fn drop(&mut self) {
        drop(self.permit.take());
        drop(self.semaphore.take());
        // `remove_if` locks the entry, so no other task can clone the semaphore between the check and the removal.
        self.semaphores.semaphores.remove_if(&self.key, |_, semaphore| Arc::strong_count(semaphore) == 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    #[tokio::test]
    async fn concurrency_is_limited_per_key() {
        let semaphores = KeyedSemaphore::new(2);
        let first = semaphores.acquire(1).await;
        let _second = semaphores.acquire(1).await;
        let mut third = Box::pin(semaphores.acquire(1));
        assert!(poll!(third.as_mut()).is_pending());
        let _other = semaphores.acquire(2).await;
        drop(first);
        assert!(poll!(third.as_mut()).is_ready());
    }

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "a test")]
    async fn entries_are_removed_even_after_a_cancelled_wait() {
        let semaphores = KeyedSemaphore::new(1);
        let first = semaphores.acquire(1).await;
        let mut second = Box::pin(semaphores.acquire(1));
        let mut third = Box::pin(semaphores.acquire(1));
        assert!(poll!(second.as_mut()).is_pending() && poll!(third.as_mut()).is_pending());
        drop(second);
        drop(first);
        assert!(poll!(third.as_mut()).is_ready());
        drop(third);
        assert!(semaphores.semaphores.is_empty());
    }
}
