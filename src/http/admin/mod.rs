//! Administrative routes: changes to queues, consumer groups, dead letters, limits and maintenance modes, the audit
//! log, and the export, import and move of tenants.

pub mod audit;
pub mod compaction;
pub mod dead_letters;
pub mod erasure;
pub mod filters;
pub mod groups;
pub mod jobs;
pub mod letter_jobs;
pub mod limits;
pub mod maintenance;
pub mod moves;
pub mod pauses;
pub mod queues;
pub mod state_switches;
pub mod stream_queries;
pub mod transfer;
