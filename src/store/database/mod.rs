//! Connections to PostgreSQL, what they have in common, and the schema.

pub mod connection;
pub mod generation;
pub mod migrate;
pub mod pool;
pub mod session;
pub mod tls;
