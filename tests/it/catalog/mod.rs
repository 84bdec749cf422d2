//! Queues: made, configured, deleted.

mod configure;
mod early_expiry;
mod queue;
