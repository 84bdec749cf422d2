//! Regent: a message broker on PostgreSQL that speaks the Queen MQ 1.x HTTP protocol.
//!
//! ```text
//! main -> app -> http -> broker -> store -> PostgreSQL
//! ```
//!
//! Each layer imports only from the layers to its right, and from utilities such as [`ids`], [`input`], [`metrics`] and [`config`].
//! `docs/internals/architecture.md` gives an overview.
//!
//! The modules are public for the binary, the tests and the benchmarks. They are not a stable interface.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod app;
pub mod broker;
pub mod cli;
pub mod config;
pub mod embedded;
pub mod http;
pub mod ids;
pub mod input;
pub mod metrics;
pub mod outbound;
pub mod output;
mod pinning;
pub mod process;
pub mod shutdown;
pub mod spans;
pub mod store;
pub mod supervisor;
pub mod telemetry;
pub mod trace_export;

#[cfg(test)]
mod tests;
