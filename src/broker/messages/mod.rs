//! Writing and reading messages: the segment format, deduplication, encryption, appending to partitions, and the
//! segment cache.

pub mod append;
pub mod appended;
pub mod cache;
pub mod encryption;
pub mod hash_cache;
pub mod hash_search;
pub mod headers;
pub mod key_record;
pub mod meter;
pub mod packed;
pub mod reads;
mod reasons;
pub mod segment;
