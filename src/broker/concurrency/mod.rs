//! How work is bounded and shared: memory for requests, batches of waiting jobs, gates by key, work that outlives its request.

pub mod batcher;
pub mod detached;
pub mod gates;
pub mod lately;
pub mod linger;
pub mod listing;
pub mod long_work;
pub mod memory;
pub mod turns;
