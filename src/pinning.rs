//! Pins each job to one generation of the database.
//!
//! A crash, failover or restore can undo commits, after which PostgreSQL issues the same ids and offsets again, possibly
//! for another tenant. An id is therefore valid only in the generation in which it was read (`store::Generation`).
//!
//! Every request and every pass of a background task runs in a [`scope`]. Its first use of a cache or a connection pins
//! it to the current generation, and the pools refuse it any connection of a later one. Work that it hands to a batch
//! worker or a detached task inherits the pin. A refused job fails as in an outage, or starts again from names.

use std::cell::Cell;

use tokio::task::futures::TaskLocalFuture;

tokio::task_local! {
    static GENERATION: Cell<Option<u64>>;
}

/// A future that runs as one job.
pub type Scoped<F> = TaskLocalFuture<Cell<Option<u64>>, F>;

/// Runs `work` as a job that holds ids of `generation`. Pass `None` if it holds no ids yet.
pub fn scope<F: Future>(generation: Option<u64>, work: F) -> Scoped<F> {
    GENERATION.scope(Cell::new(generation), work)
}

/// The generation to which the running job is pinned, if any.
pub fn pinned() -> Option<u64> {
    GENERATION.try_with(Cell::get).ok().flatten()
}

/// Returns the generation of the running job, after pinning it to `current` if it had none.
pub fn pin(current: u64) -> u64 {
    let pinned = GENERATION.try_with(|pinned| {
        pinned.set(pinned.get().or(Some(current)));
        pinned.get()
    });
    pinned.ok().flatten().unwrap_or(current)
}

/// Pins the running job to the generation in which another job has read ids for it, unless it is pinned already.
pub fn inherit(generation: Option<u64>) {
    if let Some(generation) = generation {
        pin(generation);
    }
}

/// Reads a cache that holds no ids without pinning the running job, which can then still wait through a restart.
pub fn without_pin<T>(read: impl FnOnce() -> T) -> T {
    GENERATION.sync_scope(Cell::new(None), read)
}

/// Lets the running job continue in a later generation. It must not use any id that it has read so far.
pub fn unpin() {
    let _ = GENERATION.try_with(Cell::take);
}
