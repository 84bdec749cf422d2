//! Claims: which partitions a pop gets, leased or acknowledged at once.

pub mod auto_ack;
pub mod claims;
pub mod first_claims;
mod guarded;
