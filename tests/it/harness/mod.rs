//! The test harness: one PostgreSQL server per run, a database and a broker per test, and a typed HTTP client.

mod brokers;
mod client;
mod clock;
mod conditions;
pub mod crossings;
mod document;
mod eventually;
mod https;
mod keys;
mod ledger;
mod message;
mod node;
mod panics;
mod pop;
mod ports;
mod postgres;
mod prepared;
mod process;
mod proxy;
mod raw_http;
mod repeatable;
mod rows;
mod server;
mod small_disk;
mod turns;
pub mod unusual;
mod warm_sessions;

pub use brokers::{Broker, Road, TestBroker, migrate, without_statistics};
pub use client::{AckResult, Client, PushResult, Reply, encode, http_builder, numbered};
pub use clock::Clock;
pub use document::{Checker, DOCUMENT, resolved};
pub use eventually::{
    between_attempts, comes_true, eventually, eventually_blocking, eventually_some, let_time_pass, random_pause,
};
pub use https::Https;
pub use keys::{keys_of, member};
pub use ledger::{Crew, Load};
pub use message::{Message, Popped};
pub use node::Node;
pub use pop::Pop;
pub use ports::unused_port;
pub use postgres::{Database, empty_database};
pub use process::BrokerProcess;
pub use proxy::{Cut, GUARDED_PUSH, Proxy};
pub use raw_http::{disconnect, exchange, hang_up, open, start_long_polls};
pub use repeatable::{draw, number, rounds, seed, seeds, tell};
pub use rows::{Aged, Cursor, assert_left};
pub use server::{Server, Tls, Upstream};
pub use small_disk::SmallDisk;

use std::io::Write;
use std::time::Duration;

/// The timeout for something that a test expects to happen. It is far longer than an idle machine needs.
pub const PATIENCE: Duration = Duration::from_secs(10);

/// Reports a check that this machine cannot run. Unlike `eprintln!`, this shows although the test passes.
pub fn report_skipped(reason: &str) {
    let line = format!("SKIPPED in {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    std::io::stderr().write_all(line.as_bytes()).unwrap();
}

/// Runs each test on three ack paths, which must return the same responses (invariant I6).
macro_rules! on_every_road {
    ($($case:ident),+ $(,)?) => {
        mod registry_and_fusion {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() {
                super::$case(&crate::harness::TestBroker::on(crate::harness::Road::Fused).await).await;
            })+
        }
        mod registry_only {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() {
                super::$case(&crate::harness::TestBroker::on(crate::harness::Road::RegistryOnly).await).await;
            })+
        }
        mod resolution_only {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() {
                super::$case(&crate::harness::TestBroker::on(crate::harness::Road::ResolutionOnly).await).await;
            })+
        }
    };
}
pub(crate) use on_every_road;
