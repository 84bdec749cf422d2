//! Two and three brokers on one database while notifications are lost and brokers die.
//!
//! A notification is a hint. Without it a message comes late, by a stated bound: a second for a lost one, five for what a
//! broker that ended did not say any more or a connection that went deaf, and the time of a walk.

mod assignments;
mod costs;
mod dedup_model;
mod fairness;
mod group_changes;
mod kills;
mod light_load;
mod notifications;
mod options;
mod pacing;
mod several_brokers;
mod wakeups;

use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::harness::{Broker, Client, Pop, Popped, Proxy, Road, TestBroker};

/// Within this a message arrives whatever is lost: five seconds of silence, a second to look, a walk, and slack for a
/// loaded machine.
const BOUND: Duration = Duration::from_secs(9);

/// A broker, and a second one whose wire to the database may lose notifications.
async fn pair() -> (TestBroker, Broker, Proxy) {
    let a = TestBroker::start().await;
    let proxy = Proxy::to(&a.db).await;
    let b = Broker::start(&proxy.url, Road::Fused).await;
    a.db.synchronize(&[&a, &b]).await;
    (a, b, proxy)
}

/// Two brokers that know each other.
async fn two_brokers() -> (TestBroker, Broker) {
    let a = TestBroker::start().await;
    let b = a.another().await;
    a.db.synchronize(&[&a, &b]).await;
    (a, b)
}

/// A long poll and the moment of its answer.
fn park(client: &Client, pop: Pop) -> JoinHandle<(Popped, Instant)> {
    let (client, pop) = (client.clone(), pop.wait_ms(25_000));
    tokio::spawn(async move {
        let popped = client.pop(&pop).await;
        (popped, Instant::now())
    })
}
