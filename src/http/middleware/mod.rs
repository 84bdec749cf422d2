//! The checks and metrics that run before a handler.

pub mod entry;
pub mod fenced;
pub mod metered;
pub mod origin;
pub mod traced;
