//! `state`: keys and timers, on a broker and a database of its own. Each part checks what it was answered against what is there.

mod costs;
mod idle;
mod timers;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::args::{Common, StateArgs, StatePart};
use crate::broker_process::BrokerProcess;
use crate::client::{Connection, Request};
use crate::report::write_json;
use crate::sample::{CpuClock, Resources, Sampler};

const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// What the parts work with, and what they have found.
struct Site<'a> {
    common: &'a Common,
    args: &'a StateArgs,
    broker: &'a BrokerProcess,
    sampler: Sampler,
    lines: Vec<Value>,
    holds: bool,
}

/// Seconds of a window, and of CPU in it.
#[derive(Clone, Copy, Default)]
struct Spent {
    seconds: f64,
    broker: f64,
    postgres: f64,
}

/// Runs the parts; whether every promise was kept.
pub async fn execute(common: &Common, args: &StateArgs) -> Result<bool> {
    let mut broker = BrokerProcess::prepare(&args.broker_cmd, None)?;
    // Never a database that somebody uses: `idle` fills it.
    broker.start_with_own_database().await?;
    let holds = run(common, args, &broker).await;
    broker.finish(!matches!(holds, Ok(true))).await?;
    holds
}

async fn run(common: &Common, args: &StateArgs, broker: &BrokerProcess) -> Result<bool> {
    broker.embedded_url()?;
    let sampler = Sampler::find(common, broker.endpoint(), broker.pid(), broker.pg_data_dir()).await;
    let mut site = Site { common, args, broker, sampler, lines: Vec::new(), holds: true };
    for part in &args.parts {
        match part {
            StatePart::Keys => costs::keys(&mut site).await?,
            StatePart::Riders => costs::riders(&mut site).await?,
            StatePart::Timers => timers::campaign(&mut site).await?,
            StatePart::Idle => idle::compare(&mut site).await?,
        }
    }
    site.sampler.close().await;
    if let Some(path) = &common.json {
        write_json(path, "state", common, serde_json::to_value(args)?, site.holds, site.lines)?;
    }
    Ok(site.holds)
}

impl Site<'_> {
    fn client(&self) -> Client {
        Client::of(self.broker)
    }

    fn window(&self) -> Duration {
        Duration::from_secs_f64(self.common.duration.unwrap_or(4.0))
    }

    fn spent_since(&self, from: &CpuClock) -> Result<Spent> {
        let mut used = Resources::default();
        used.add_cpu(from, &self.sampler.cpu());
        let (broker, postgres) = used.broker_cpu_seconds.zip(used.postgres_cpu_seconds).context("read CPU clocks")?;
        Ok(Spent { seconds: used.seconds, broker, postgres })
    }

    /// One line of the report.
    fn tell(&mut self, name: &str, figures: &[(&str, f64)]) {
        let shown =
            figures.iter().map(|(what, figure)| format!("{what} {figure:.*}", if *figure < 100.0 { 2 } else { 0 }));
        println!("{name:<28} {}", shown.collect::<Vec<_>>().join("  "));
        self.lines.push(json!({"name": name, "figures": figures.iter().copied().collect::<Value>()}));
    }

    /// The line of so many operations.
    fn tell_cost(&mut self, name: &str, operations: u64, spent: Spent) {
        let each = |seconds: f64| seconds * 1e6 / operations as f64;
        let figures = [
            ("per_s", operations as f64 / spent.seconds),
            ("cpu_us", each(spent.broker + spent.postgres)),
            ("broker_us", each(spent.broker)),
            ("postgres_us", each(spent.postgres)),
        ];
        self.tell(name, &figures);
    }

    fn expect(&mut self, what: &str, found: u64, promised: u64) {
        if found != promised {
            println!("VIOLATION {what}: {found}, and not {promised}");
            self.holds = false;
        }
    }
}

/// A connection on which nothing is repeated: whatever is no success ends the run.
struct Client(Connection);

impl Client {
    fn of(broker: &BrokerProcess) -> Client {
        Client(Connection::new(broker.endpoint(), 0))
    }

    async fn post<T: DeserializeOwned>(&mut self, route: &str, body: &str) -> Result<T> {
        let mut request = Request::default();
        request.begin_post().extend_from_slice(body.as_bytes());
        request.finish_post(self.0.endpoint(), &format!("/api/v1/{route}"));
        self.call(&request).await
    }

    /// Takes messages of a queue for good.
    async fn pop(&mut self, queue: &str) -> Result<Vec<Value>> {
        let path = format!("/api/v1/pop/queue/{queue}?autoAck=true&batch=1000&partitions=50&wait=true&timeout=500");
        let mut popped: Value = self.call(&Request::get(self.0.endpoint(), &path)).await?;
        Ok(popped["messages"].as_array_mut().map(std::mem::take).unwrap_or_default())
    }

    /// Pops up to `batch` messages, with a lease that outlasts the run.
    async fn lease(&mut self, queue: &str, batch: u64) -> Result<Value> {
        let path = format!("/api/v1/pop/queue/{queue}?batch={batch}&leaseSeconds=3600&wait=true&timeout=30000");
        self.call(&Request::get(self.0.endpoint(), &path)).await
    }

    /// Waits for a message that must come.
    async fn first_of(&mut self, queue: &str) -> Result<Value> {
        let come = async {
            loop {
                if let Some(message) = self.pop(queue).await?.into_iter().next() {
                    return Ok(message);
                }
            }
        };
        tokio::time::timeout(CALL_TIMEOUT, come).await.with_context(|| format!("wait for a message of {queue}"))?
    }

    async fn call<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T> {
        let status = self.0.call(request, CALL_TIMEOUT).await?.status;
        let body = if status == 204 { b"{}" } else { self.0.body() };
        ensure!(status < 300, "the broker answered {status}: {}", String::from_utf8_lossy(body));
        serde_json::from_slice(body).context("read an answer")
    }
}

/// An operation that sets a timer. Its payload is a string of about so many bytes.
fn timer(queue: &str, partition: u32, key: u64, delay_ms: u128, bytes: usize) -> String {
    // `"xx`, `xxx` and `xx"` in base64.
    let payload = format!("Inh4{}eHgi", "eHh4".repeat((bytes / 3).saturating_sub(2)));
    format!(
        r#"{{"op":"schedule","queue":"{queue}","partition":"p{partition}","timerKey":"{key}","txn":"{key}","delayMs":{delay_ms},"payload":"{payload}"}}"#
    )
}
