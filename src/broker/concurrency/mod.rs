//! Building blocks that bound and share work: the request memory budget, batching, per-key semaphores, a result cache,
//! and futures that outlive their request.

pub mod batcher;
pub(super) mod counted_map;
pub mod detached;
pub mod keyed_semaphore;
pub mod linger;
pub mod listing;
pub mod lock_timeout;
pub mod long_work;
pub mod memory;
pub mod result_cache;
pub mod shared_statement;
