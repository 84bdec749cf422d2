//! Queues: made, configured, deleted.

mod configure;
mod deleted_encryption;
mod early_expiry;
mod queue;
