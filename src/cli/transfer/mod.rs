//! `regent export`, `regent import`, and the copying of a tenant's data for `regent move`.

mod compare;
pub mod export;
mod file;
pub mod import;
mod progress;
pub mod signals;
pub mod sync;
mod wire;
