//! Keeps the disk of the embedded database from filling up, because PostgreSQL stops when it cannot write its WAL.
//!
//! Pushes are refused while a reserve is left for pops, acks and deletions. Meanwhile the broker forces checkpoints,
//! so that the WAL does not grow, and compacts the tables, so that a deletion frees space. The broker cannot see the
//! disk of an external database.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use metrics::gauge;
use parking_lot::Mutex;

use super::compaction::{Compacted, compact};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::store::Store;
use crate::supervisor::Supervisor;
use crate::{metrics as names, process};

const MIB: i64 = 1 << 20;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
const COMPACTION_REST_MAX: Duration = Duration::from_secs(600);

/// Sizes in bytes.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    pub total: i64,
    available: i64,
    /// Free space inside the tables.
    reusable: i64,
}

impl DiskSpace {
    pub fn free(&self) -> i64 {
        self.available + self.reusable
    }

    pub fn reserve(&self) -> i64 {
        (self.total / 10).clamp(32 * MIB, 512 * MIB)
    }

    /// What pushes may still use. Half of the reserve must be outside the tables, where WAL and indexes can use it.
    fn headroom(&self) -> i64 {
        (self.free() - self.reserve()).min(self.available - self.reserve() / 2)
    }

    pub fn is_full(&self) -> bool {
        self.headroom() <= 0
    }

    pub fn is_low(&self) -> bool {
        self.free() < self.total / 5 || self.headroom() < self.reserve() / 2
    }

    /// Whether most of the reserve is used up too.
    fn is_critical(&self) -> bool {
        self.available < self.reserve() / 3
    }
}

#[derive(Debug)]
pub struct Disk {
    store: Store,
    /// `None` for an external database.
    directory: Option<PathBuf>,
    space: Mutex<Option<DiskSpace>>,
    reusable: AtomicI64,
    headroom: AtomicI64,
    /// Accepted bytes that the last sample may not include. Each sample halves them.
    unwritten: AtomicI64,
    has_refused: AtomicBool,
    /// What `queen.push` was last told, if known.
    published_full: Mutex<Option<bool>>,
}

impl Disk {
    pub(super) fn new(store: Store, directory: Option<PathBuf>) -> Disk {
        let (space, reusable, unwritten, has_refused, published_full) = Default::default();
        let headroom = AtomicI64::new(i64::MAX);
        let disk = Disk { store, directory, space, reusable, headroom, unwritten, has_refused, published_full };
        disk.sample();
        disk
    }

    /// The tasks are separate, because sampling must go on while PostgreSQL is slow, and checkpoints during a compaction.
    pub(super) fn work(self: &Arc<Self>, supervisor: &Supervisor) {
        if self.directory.is_some() {
            supervisor
                .repeat("disk_space", SAMPLE_INTERVAL, self, |disk| tokio::task::spawn_blocking(move || disk.sample()));
            supervisor.repeat("disk_upkeep", UPKEEP_INTERVAL, self, |disk| async move { disk.keep_up().await });
            supervisor.repeat("disk_recovery", UPKEEP_INTERVAL, self, |disk| async move { disk.recover().await });
        }
    }

    pub fn space(&self) -> Option<DiskSpace> {
        *self.space.lock()
    }

    /// Counts data that is about to be stored, or fails if it does not fit.
    pub fn admit(&self, bytes: impl FnOnce() -> usize) -> BrokerResult<()> {
        let headroom = self.headroom.load(Ordering::Relaxed);
        if headroom == i64::MAX {
            return Ok(());
        }
        let bytes = bytes() as i64;
        if self.unwritten.load(Ordering::Relaxed) + bytes >= headroom {
            self.has_refused.store(true, Ordering::Relaxed);
            return Err(BrokerError::disk_full(self.space().map_or(0, |space| space.reserve())));
        }
        self.unwritten.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Keys, stream state and traces may use a part of the reserve, because consumers need them to work off a backlog.
    pub fn admit_state(&self) -> BrokerResult<()> {
        self.space().filter(DiskSpace::is_critical).map_or(Ok(()), |space| Err(BrokerError::disk_full(space.reserve())))
    }

    /// Whether the next batch of spooled messages, timers or pushes from SQL may be stored. These were already accepted,
    /// and storing them frees their old copy, so they may use a part of the reserve.
    pub async fn has_space_for_accepted(&self) -> bool {
        let Some(space) = self.space().filter(|space| space.available < 4 * space.reserve()) else { return true };
        self.store.limit_wal().await;
        // A few batches can use up the reserve between two samples.
        let available = self.directory.as_deref().and_then(process::disk_bytes).map_or(space.available, |(_, now)| now);
        !DiskSpace { available, ..space }.is_critical()
    }

    /// Works for an external database too.
    pub async fn compact(&self) -> BrokerResult<Compacted> {
        let may_move_rows = self.space().is_none_or(|space| !space.is_critical());
        compact(&self.store, may_move_rows).await
    }

    fn sample(&self) {
        let Some((total, available)) = self.directory.as_deref().and_then(process::disk_bytes) else { return };
        let space = DiskSpace { total, available, reusable: self.reusable.load(Ordering::Relaxed) };
        let was_full = self.space.lock().replace(space).is_some_and(|before| before.is_full());
        self.headroom.store(space.headroom(), Ordering::Relaxed);
        self.unwritten.fetch_sub((self.unwritten.load(Ordering::Relaxed) + 1) / 2, Ordering::Relaxed);
        self.store.set_wal_budget(if available < 2 * space.reserve() { (available / 4).max(MIB) } else { 0 });
        // Dead letters free nothing, so they stop while a deletion still has room for its WAL.
        self.store.set_copy_budget(available - space.reserve() / 2);
        gauge!(names::DISK_BYTES).set(total as f64);
        gauge!(names::DISK_FREE_BYTES).set(space.free() as f64);
        if space.is_full() && !was_full {
            tracing::warn!(free = space.free(), total, "the database's disk is almost full; refusing pushes");
        }
    }

    async fn keep_up(&self) -> BrokerResult<()> {
        let Some(space) = self.space() else { return Ok(()) };
        self.store.limit_wal().await;
        let mut reusable = 0;
        if (DiskSpace { reusable, ..space }).is_low() {
            match self.store.reusable_bytes().await {
                Ok(bytes) => reusable = bytes,
                Err(error) => {
                    tracing::debug!(%error, "could not read the free space map; counting no space as reusable")
                }
            }
        }
        self.reusable.store(reusable, Ordering::Relaxed);
        let published = self.published_full.lock().take();
        if published != Some(space.is_full()) {
            self.store.publish_disk_full(space.is_full()).await?;
        }
        *self.published_full.lock() = Some(space.is_full());
        Ok(())
    }

    async fn recover(&self) -> BrokerResult<()> {
        let has_refused = self.has_refused.swap(false, Ordering::Relaxed);
        if !self.space().is_some_and(|space| space.is_full() || has_refused && space.is_low()) {
            return Ok(());
        }
        let started = Instant::now();
        let compacted = self.compact().await;
        tokio::time::sleep((started.elapsed() * 4).min(COMPACTION_REST_MAX)).await;
        compacted.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reusable_space_counts_as_free_but_cannot_replace_the_whole_reserve() {
        let state = |available: i64, reusable: i64| {
            let space = DiskSpace { total: 1_000 * MIB, available: available * MIB, reusable: reusable * MIB };
            (space.is_low(), space.is_full())
        };
        assert_eq!([state(300, 0), state(100, 500)], [(false, false); 2]);
        assert_eq!([state(190, 0), state(60, 500)], [(true, false); 2]);
        assert_eq!([state(100, 0), state(50, 500)], [(true, true); 2]);
    }
}
