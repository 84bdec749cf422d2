//! Administrative operations: queues, consumer groups, stream queries, dead letters, maintenance modes, tenant moves
//! and the audit trail.

pub mod audit;
pub mod group_use;
pub mod groups;
pub mod maintenance;
pub mod moves;
pub mod queues;
pub mod stream_queries;
