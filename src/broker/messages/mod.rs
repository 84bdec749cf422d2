//! Messages on their way into segments and out of them: packing, exact deduplication, encryption, appending, reading.

pub mod append;
pub mod cache;
pub mod encryption;
pub mod hash_cache;
pub mod headers;
pub mod landed;
pub mod meter;
pub mod packed;
pub mod reads;
pub mod segment;
pub mod unknown_commits;
