//! Stored messages: their encryption, ids and times.

mod encryption;
mod headers;
mod order;
