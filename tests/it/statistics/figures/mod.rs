//! What dashboards and alerts show, compared with what happened: known traffic over HTTP against a broker in a process of its
//! own, whose counters are nobody else's. `tests/dashboards.rs` fails when a figure is in no comparison.

mod away;
mod groups;
mod minutes;
mod peers;
mod refusals;
mod retention;
mod scrape;
mod staged;
mod state;
mod streams;
mod tasks;
mod traffic;

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use scrape::Scrape;
use serde_json::json;

use crate::harness::{BrokerProcess, Client, Database, comes_true};

/// Some figures follow heartbeats and pauses of several seconds.
const SHOWN_WITHIN: Duration = Duration::from_secs(30);

/// The least and the most that a figure may be.
type Bounds = RangeInclusive<f64>;

/// Exactly so many.
fn is(count: usize) -> Bounds {
    let count = count as f64;
    count..=count
}

/// One at least: what else may have had a part in it is not known.
const SOME: Bounds = 1.0..=f64::MAX;

/// A broker that nobody else uses.
struct Stand {
    process: BrokerProcess,
    client: Client,
    db: Database,
    /// Before anything that it can have measured.
    begun: Instant,
}

impl Stand {
    async fn with(variables: &[(&str, &str)]) -> Stand {
        let (db, begun) = (Database::migrated().await, Instant::now());
        let process = BrokerProcess::on_with(&db.url, variables).await;
        Stand { client: process.client(), process, db, begun }
    }

    /// Seconds that something took of which only one happened at a time.
    fn seconds(&self) -> Bounds {
        f64::MIN_POSITIVE..=self.begun.elapsed().as_secs_f64()
    }
}

/// Switches push maintenance.
async fn maintenance(client: &Client, on: bool) {
    client.post_json("/api/v1/system/maintenance", &json!({ "enabled": on })).await.expect(200);
}

/// The figures that are not what they must be.
async fn wrong<S: AsRef<str>>(client: &Client, expected: &[(S, Bounds)]) -> Vec<String> {
    let scrape = Scrape::of(client).await;
    let mut wrong = scrape.latecomers();
    for (selector, bounds) in expected {
        let (selector, shown) = (selector.as_ref(), scrape.figure(selector.as_ref()));
        if !shown.is_some_and(|shown| bounds.contains(&shown)) {
            wrong.push(format!("{selector} shows {shown:?}, and {bounds:?} is right"));
        }
    }
    wrong
}

/// Waits until every figure is what it must be; fails the test with those that are not.
async fn shows<S: AsRef<str>>(client: &Client, expected: &[(S, Bounds)]) {
    let mut left = Vec::new();
    comes_true(SHOWN_WITHIN, async || {
        left = wrong(client, expected).await;
        left.is_empty()
    })
    .await;
    assert!(left.is_empty(), "\n{}", left.join("\n"));
}
