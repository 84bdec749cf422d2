//! The producers and consumers that load a peer.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::tally::Tally;
use super::{Batch, Consumer, Keys, Peer, Producer};
use crate::args::Common;
use crate::figures::Quantiles;
use crate::wire::Part;

const BACKLOG_POLL: Duration = Duration::from_millis(2);

/// The numbers of clients and the sizes of their batches.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    /// At least `producers`. Each producer writes to an equal share of the lanes.
    pub lanes: u32,
    pub producers: u32,
    pub consumers: u32,
    pub push_batch: u32,
    pub pop_batch: u32,
    pub keys: Keys,
    /// Producers wait while more messages than this are unacknowledged.
    pub backlog: u64,
}

#[derive(Debug, Clone, Copy)]
struct Schedule {
    begun: Instant,
    /// Messages per second. `None` is as fast as the peer responds.
    rate: Option<f64>,
}

/// The figures of one period that starts and ends with an empty queue, so that it contains the whole cost of its messages.
#[derive(Debug, Clone, Copy)]
pub struct Period {
    /// Messages per second.
    pub rate: f64,
    /// CPU time of the peer's processes per message.
    pub cpu_us: f64,
    /// From the time at which a push was due.
    pub delivery: Quantiles,
}

/// The clients of one peer. Dropping the driver ends them.
pub struct Driver {
    tally: Arc<Tally>,
    schedule: watch::Sender<Option<Schedule>>,
    clients: JoinSet<Result<()>>,
    drain_timeout: Duration,
}

impl Driver {
    /// Connects the clients. The producers wait for [`Driver::offer`].
    pub async fn connect(peer: &impl Peer, common: &Common, shape: Shape) -> Result<Driver> {
        let drain_timeout = Duration::try_from_secs_f64(common.drain_timeout).context("--drain-timeout")?;
        let tally = Arc::new(Tally::new(common.payloads(), shape.lanes));
        let (schedule, mut clients) = (watch::Sender::new(None), JoinSet::new());
        for _ in 0..shape.consumers {
            let (mut consumer, tally) = (peer.consumer(shape.pop_batch).await?, tally.clone());
            clients.spawn(async move {
                loop {
                    tally.acked.fetch_add(consumer.take(&tally).await? as u64, Relaxed);
                }
            });
        }
        for number in 0..shape.producers {
            clients.spawn(produce(peer.producer().await?, number, shape, tally.clone(), schedule.subscribe()));
        }
        Ok(Driver { tally, schedule, clients, drain_timeout })
    }

    /// Starts a new schedule, and drops the pushes that are overdue on the previous one.
    pub fn offer(&self, rate: Option<f64>) {
        self.schedule.send_replace(Some(Schedule { begun: Instant::now(), rate }));
    }

    /// Waits, and fails as soon as a client fails.
    pub async fn wait(&mut self, length: Duration) -> Result<()> {
        tokio::select! {
            () = sleep(length) => Ok(()),
            Some(ended) = self.clients.join_next() => ended?.context("a client failed"),
        }
    }

    /// Stops the producers and waits for the consumers. Returns the number of messages that did not arrive in time.
    pub async fn drain(&mut self) -> Result<u64> {
        self.schedule.send_replace(None);
        let begun = Instant::now();
        while self.backlog() > 0 && begun.elapsed() < self.drain_timeout {
            self.wait(BACKLOG_POLL).await?;
        }
        Ok(self.backlog())
    }

    /// Offers a rate for some seconds, and drains.
    pub async fn measure(&mut self, peer: &impl Peer, seconds: f64, rate: Option<f64>) -> Result<Period> {
        let cpu = || peer.cpu_seconds().context("the broker's CPU time cannot be read");
        let (cpu_before, acked_before, begun) = (cpu()?, self.acked(), Instant::now());
        self.offer(rate);
        self.wait(Duration::try_from_secs_f64(seconds)?).await?;
        let missing = self.drain().await?;
        anyhow::ensure!(missing == 0, "{missing} messages did not arrive within --drain-timeout");
        let messages = (self.acked() - acked_before) as f64;
        let (rate, cpu_us) = (messages / begun.elapsed().as_secs_f64(), (cpu()? - cpu_before) * 1e6 / messages);
        Ok(Period { rate, cpu_us, delivery: self.take_delivery() })
    }

    /// Messages acknowledged so far.
    pub fn acked(&self) -> u64 {
        self.tally.acked.load(Relaxed)
    }

    /// Messages pushed and not yet acknowledged.
    pub fn backlog(&self) -> u64 {
        self.tally.backlog()
    }

    /// The delivery latency since the previous call.
    pub fn take_delivery(&self) -> Quantiles {
        self.tally.delivery.take()
    }
}

/// Pushes to this producer's lanes in rotation.
async fn produce(
    mut producer: impl Producer,
    number: u32,
    shape: Shape,
    tally: Arc<Tally>,
    mut schedules: watch::Receiver<Option<Schedule>>,
) -> Result<()> {
    let own = shape.lanes / shape.producers;
    let (mut schedule, mut slot, mut pushes) = (None, 0, 0);
    loop {
        let due = tokio::select! {
            biased;
            changed = schedules.changed() => {
                changed?;
                (schedule, slot) = (*schedules.borrow_and_update(), number);
                continue;
            }
            due = wait_until_due(schedule, slot, shape, &tally) => due?,
        };
        let (lane, first) = (number * own + pushes % own, pushes / own * shape.push_batch);
        let (part, due_us) = (Part { lane, first, count: shape.push_batch }, (due - tally.begun).as_micros() as u64);
        tally.pushed.fetch_add(shape.push_batch.into(), Relaxed);
        producer.push(Batch { part, keys: shape.keys, due_us, pool: &tally.pool }).await?;
        (slot, pushes) = (slot + shape.producers, pushes + 1);
    }
}

/// Returns the time at which a push was due. That time is in the past if the peer is behind, so latency includes the delay.
async fn wait_until_due(schedule: Option<Schedule>, slot: u32, shape: Shape, tally: &Tally) -> Result<Instant> {
    let Some(Schedule { begun, rate }) = schedule else { return std::future::pending().await };
    while tally.backlog() > shape.backlog {
        sleep(BACKLOG_POLL).await;
    }
    let Some(rate) = rate else { return Ok(Instant::now()) };
    let due = begun + Duration::try_from_secs_f64(f64::from(slot) * f64::from(shape.push_batch) / rate)?;
    if due > Instant::now() {
        sleep_until(due).await;
    }
    Ok(due)
}
