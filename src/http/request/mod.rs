//! The extractors and wrappers that handlers use for the caller, query and body, and for auditing and response memory.

pub mod audited;
pub mod body;
pub mod caller;
pub mod drain;
pub mod extract;
mod gzip;
pub mod handoff;
pub mod meter;
pub mod payloads;
pub mod response_memory;
pub mod safeguards;
