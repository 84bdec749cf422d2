//! The SQL for acks and lease extensions. `advances` acknowledges whole leased batches, and `cursors` handles all other
//! acks.

pub mod advances;
pub mod cursors;
pub mod extensions;
pub mod last_errors;
pub mod letters;
