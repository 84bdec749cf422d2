//! Statements, locks and the schema, seen from outside.

mod claims;
mod cursor_states;
mod foreign;
mod hosted;
mod hot_rows;
mod locks;
mod plans;
mod schema;
mod sizes;
pub mod tls;
mod upgrades;
mod urls;
