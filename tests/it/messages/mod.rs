//! Stored messages: their encryption, ids and times.

mod encryption;
mod headers;
mod missing_keys;
mod order;
mod reasons;
