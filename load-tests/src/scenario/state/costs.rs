//! What writing keys costs, and what one rider adds to a transaction. Closed loops.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{Client, Site, Spent, timer};
use crate::scenario::fresh_queue;
use crate::wire::Transacted;

/// Keys that each client writes in turn.
const KEYS_EACH: u64 = 200;
/// The kinds of transactions take turns so often, so that a drift of the machine meets all alike.
const ROUNDS: u32 = 4;
/// Messages that a client pops at a time. It acknowledges each of them in a transaction of its own.
const POP_BATCH: u64 = 100;

/// One of those who send.
struct Sender {
    client: Client,
    /// Its queue, or what its keys begin with.
    name: String,
    /// The partition of that queue.
    partition: Value,
    /// The lease of its latest pop from that queue.
    lease: Value,
    /// The id of the first message after that lease.
    leased_until: u64,
    calls: u64,
}

#[derive(Clone, Copy)]
enum Call {
    /// An operation on so many keys.
    Keys(&'static str, u64),
    /// Acknowledges the oldest message of the sender's queue and pushes a new one.
    Transaction(Rider),
}

#[derive(Clone, Copy)]
enum Rider {
    None,
    Marker,
    Timer,
}

impl Sender {
    fn all(site: &Site<'_>) -> Vec<Sender> {
        let run = fresh_queue("state");
        let one = |nth| Sender {
            client: site.client(),
            name: format!("{run}-{nth}-"),
            partition: Value::Null,
            lease: Value::Null,
            leased_until: 0,
            calls: 0,
        };
        (0..site.common.producers.unwrap_or(64)).map(one).collect()
    }

    async fn send(&mut self, call: Call, value: &str) -> Result<()> {
        let Sender { client, name, partition, lease, leased_until, calls } = self;
        let (last, nth) = (*calls, *calls + 1);
        match call {
            Call::Keys(op, batch) => {
                let what = if op == "put" { format!(r#""value":{value}"#) } else { r#""delta":1"#.to_owned() };
                let one = |key| {
                    format!(r#"{{"op":"{op}","ns":"load","key":"{name}{}",{what},"ttlSeconds":3600}}"#, key % KEYS_EACH)
                };
                let operations: Vec<String> = (last * batch..nth * batch).map(one).collect();
                client.post::<IgnoredAny>("kv", &format!("[{}]", operations.join(","))).await?;
            }
            Call::Transaction(rider) => {
                // Without a pop, this would measure the search that an ack of an undelivered message needs.
                if last == *leased_until {
                    let mut popped = client.lease(name, POP_BATCH).await?;
                    // A pop of large messages returns fewer than it was asked for.
                    *leased_until += popped["messages"].as_array().context("a pop returned no messages")?.len() as u64;
                    (*partition, *lease) = (popped["partitionId"].take(), popped["leaseId"].take());
                }
                let rider = match rider {
                    Rider::None => String::new(),
                    Rider::Marker => format!(
                        r#","kv":[{{"op":"putIfAbsent","ns":"load","key":"{name}{nth}","value":1,"ttlSeconds":3600,"required":true}}]"#
                    ),
                    Rider::Timer => format!(r#","timers":[{}]"#, timer(name, 0, nth, 86_400_000, value.len())),
                };
                let ack =
                    format!(r#"{{"type":"ack","partitionId":{partition},"leaseId":{lease},"transactionId":"{last}"}}"#);
                let id = last + POP_BATCH;
                let push = format!(r#"{{"type":"push","queue":"{name}","transactionId":"{id}","payload":{value}}}"#);
                let told: Transacted =
                    client.post("transaction", &format!(r#"{{"operations":[{ack},{push}]{rider}}}"#)).await?;
                ensure!(told.success, "a transaction was rolled back: {:?}", told.error);
            }
        }
        *calls = nth;
        Ok(())
    }
}

/// Everybody sends for so long, once at least. Answers the calls, and what they took.
async fn drive(site: &Site<'_>, senders: &mut Vec<Sender>, call: Call, length: Duration) -> Result<(u64, Spent)> {
    let calls = |senders: &[Sender]| senders.iter().map(|sender| sender.calls).sum::<u64>();
    let (before, from, until) = (calls(senders), site.sampler.cpu(), Instant::now() + length);
    let mut running = JoinSet::new();
    for mut sender in senders.drain(..) {
        let value = json!("x".repeat(site.common.payload.saturating_sub(2))).to_string();
        running.spawn(async move {
            loop {
                sender.send(call, &value).await?;
                if Instant::now() >= until {
                    return Ok(sender);
                }
            }
        });
    }
    *senders = running.join_all().await.into_iter().collect::<Result<_>>()?;
    Ok((calls(senders) - before, site.spent_since(&from)?))
}

pub async fn keys(site: &mut Site<'_>) -> Result<()> {
    for (op, batch) in [("put", 1), ("put", 25), ("incr", 1), ("incr", 25)] {
        let (mut senders, call) = (Sender::all(site), Call::Keys(op, batch));
        drive(site, &mut senders, call, site.window() / 4).await?;
        let (calls, spent) = drive(site, &mut senders, call, site.window()).await?;
        site.tell_cost(&format!("{op}, {batch} a call"), calls * batch, spent);
        for Sender { mut client, name, calls, .. } in senders {
            let all =
                json!([{"op": "getPrefix", "ns": "load", "prefix": name, "limit": KEYS_EACH, "keysOnly": op == "put"}]);
            let told: Value = client.post("kv", &all.to_string()).await?;
            let rows = told["results"][0]["rows"].as_array().context("a page of keys")?;
            site.expect("keys of a client", rows.len() as u64, KEYS_EACH.min(calls * batch));
            if op == "incr" {
                site.expect(
                    "sum of its counters",
                    rows.iter().filter_map(|row| row["value"].as_u64()).sum(),
                    calls * batch,
                );
            }
        }
    }
    Ok(())
}

pub async fn riders(site: &mut Site<'_>) -> Result<()> {
    let mut senders = Sender::all(site);
    for Sender { client, name, .. } in &mut senders {
        let item = |id: u64| json!({"queue": name, "transactionId": id.to_string(), "payload": 0});
        let items: Vec<Value> = (0..POP_BATCH).map(item).collect();
        client.post::<IgnoredAny>("push", &json!({"items": items}).to_string()).await?;
    }
    let mut kinds = [("no rider", Rider::None), ("a marker", Rider::Marker), ("a timer", Rider::Timer)]
        .map(|(name, rider)| (name, rider, 0, Spent::default()));
    for round in 0..=ROUNDS {
        for (_, rider, calls, sum) in &mut kinds {
            let (more, spent) = drive(site, &mut senders, Call::Transaction(*rider), site.window() / ROUNDS).await?;
            // The first warms up.
            if round > 0 {
                *calls += more;
                sum.seconds += spent.seconds;
                sum.broker += spent.broker;
                sum.postgres += spent.postgres;
            }
        }
    }
    for (name, _, calls, spent) in kinds {
        site.tell_cost(&format!("ack and push with {name}"), calls, spent);
    }
    let [plain, marker, timer] = kinds.map(|(.., calls, spent)| (spent.broker + spent.postgres) / calls as f64);
    site.tell("price of one rider", &[("marker_times", marker / plain), ("timer_times", timer / plain)]);
    Ok(())
}
