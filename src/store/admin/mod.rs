//! SQL for administrative changes: moving cursors, bulk dead-letter jobs, on/off settings and the audit trail.

pub mod audit;
pub mod group_use;
pub mod job_scans;
pub mod jobs;
mod key_check;
pub mod letter_jobs;
pub mod pauses;
pub mod profiles;
pub mod queues;
pub mod redrive;
pub mod seek_preview;
pub mod seeks;
pub mod switches;
