//! The SQL for acks and lease extensions. `advances` acknowledges whole leased batches, and `settlements` handles all other
//! acks.

pub mod advances;
pub mod extensions;
pub mod held_jobs;
pub mod last_errors;
pub mod letters;
pub mod settlements;
