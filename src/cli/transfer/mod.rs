//! Export, import, and the copy passes of a move.

mod compare;
pub mod export;
pub mod import;
mod progress;
pub mod sync;
mod wire;
