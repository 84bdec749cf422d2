//! The Amazon SQS protocol (`docs/guides/sqs.md`). Most rules are in the tables of `cases/`, whose format `script.rs` describes.

mod access;
pub mod client;
mod counts;
mod faults;
mod history;
mod query;
mod script;
mod signature;
mod wire;

use crate::harness::{Clock, Database, Server};
use client::Protocol;

/// Defines a test for each table, which runs it once per protocol, each time on a new database.
macro_rules! tables {
    ($($name:ident: $($protocol:ident),+;)+) => {
        $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            let run = async |protocol| script::run(stringify!($name), protocol, &Database::migrated().await, None).await;
            let failures = futures_util::future::join_all([$(run(Protocol::$protocol)),+]).await.concat();
            assert!(failures.is_empty(), "{}", failures.join("\n"));
        })+
    };
}

tables! {
    queues: Json, Query;
    messages: Json, Query;
    batches: Json, Query;
    redrive: Json, Query;
    visibility: Json;
    fifo: Json;
    native: Json;
    limits: Json;
    customers: Json;
    erasure: Json;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlines() {
    let clock = Clock::new();
    let server = tokio::task::block_in_place(|| Server::with_clock(&clock, "max_connections = 40\n"));
    let db = Database::of(&server, "deadlines").await;
    let failures = script::run("deadlines", Protocol::Json, &db, Some(&clock)).await;
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
