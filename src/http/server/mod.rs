//! Routes about this process and the brokers beside it.

pub mod brokers;
pub mod doctor;
pub mod health;
pub mod identity;
pub mod metrics;
pub mod postgres;
pub mod resource_use;
pub mod system;
