//! Export, import, and the copy passes of a move.

pub mod export;
pub mod import;
mod progress;
pub mod sync;
mod wire;
