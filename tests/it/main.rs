//! Integration tests. Most of them send HTTP requests to a broker on a real PostgreSQL server, and each has its own
//! database.
//!
//! I1 to I15 in comments are the invariants in `docs/internals/architecture.md`. Run about two tests per core concurrently,
//! because a test often waits for the database.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod access;
mod ack;
mod admin;
mod bystanders;
mod catalog;
mod commands;
mod console;
mod crash;
mod database_kind;
mod erasure;
mod fault_histories;
mod faults;
mod first_start;
mod harness;
mod histories;
mod http;
mod inspect;
mod jobs;
mod kv;
mod logging;
mod memory;
mod messages;
mod moves;
mod notify;
mod own_transaction;
mod packaging;
mod pop;
mod push;
mod retention;
mod shared_round_trips;
mod sqs;
mod statistics;
mod stopping;
mod store;
mod streams;
mod timers;
mod transaction;
mod transfer;
mod unordered;
mod waiting;
mod workers;
mod writers;

/// The allocator of the broker binary. Most brokers of these tests run in this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
