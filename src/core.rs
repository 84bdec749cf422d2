//! The core of Regent: the `store` and `broker` layers, and the HTTP routes that programs call all the time.
//!
//! `lib.rs` adds the command line, the console and the administrative routes. The two are separate crates so that `make run` can
//! optimise this one only, and can compile both at the same time.
//!
//! rustc compiles a generic or `async` function in the crate that calls it. The other crate must therefore start per-message work
//! through a plain function of this crate, such as [`http::connection::server::spawn`]. Functions that start other
//! background work are marked `#[inline]`, which moves that work to the other crate.
//!
//! rustc checks this crate on one core, while cargo builds the other crate's dependencies on the second. A library that is not needed
//! per message should therefore be a dependency of the other crate only.

pub mod broker;
pub mod config;
pub mod http;
pub mod ids;
pub mod input;
pub mod metrics;
pub mod output;
pub mod process;
pub mod shutdown;
pub mod spans;
pub mod store;
pub mod supervisor;
