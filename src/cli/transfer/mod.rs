//! Export, import, and the copy passes of a move.

pub mod sync;
