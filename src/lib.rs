//! Regent: a message broker on PostgreSQL that speaks the Queen MQ 1.x HTTP protocol.
//!
//! ```text
//! main -> app -> http -> broker -> store -> PostgreSQL
//!                  \________\________\____-> ids, metrics, config   (leaves: they import no layer)
//! ```
//!
//! This crate holds the modules that do no work per message. All others are in the crate whose root is `core.rs`.

pub use regent_core::*;

pub mod app;
pub mod cli;
pub mod embedded;
pub mod telemetry;
pub mod trace_export;

/// The HTTP layer of the core, with the routes for operators added.
pub mod http {
    pub use regent_core::http::*;

    /// The authentication of the core, with the check of token signatures added.
    pub mod authentication {
        pub use regent_core::http::authentication::*;

        mod keys;
        mod published_keys;
        pub(crate) mod signatures;
    }

    pub mod admin;
    pub mod console;
    pub mod inspect;
    pub mod server;

    /// The route declarations of the core, with the complete table of routes and the document that describes them.
    pub mod routes {
        pub use regent_core::http::routes::*;

        mod components;
        pub mod openapi;
        pub(super) mod queue_schemas;
        mod table;

        pub use table::{all, install};
    }
}
