//! Authenticates SQS clients. A key id states who its holder is, and its secret is derived from it, so nothing is
//! stored.

pub mod credentials;
mod key;
pub mod signature;
