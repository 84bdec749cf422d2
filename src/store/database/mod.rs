//! Connections to PostgreSQL: connection strings, TLS, session settings, the pool, and schema migrations.

pub mod connection;
mod connection_string;
pub mod connector;
pub mod generation;
mod idle;
pub mod lost_commits;
pub mod migrate;
pub mod pool;
pub mod row_meter;
pub mod session;
pub mod session_source;
pub(crate) mod silence;
pub mod tls;
