//! The traffic that every peer gets, and what is measured of it.
//!
//! A phase begins with an empty queue and ends when its last message is acknowledged, so all of a message's cost lies inside it.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::args::Common;
use crate::figures::{Latency, Quantiles};
use crate::payload::PayloadPool;
use crate::wire::Part;

/// Producers wait while more messages are unacknowledged than so many full pops of every consumer.
const BACKLOG_POPS: u64 = 4;
const POLL: Duration = Duration::from_millis(2);

/// Who sends and takes how much at a time. `lanes` is a multiple of `producers`.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    pub lanes: u32,
    pub producers: u32,
    pub consumers: u32,
    pub push_batch: u32,
    pub pop_batch: u32,
}

/// A running broker with one empty queue.
pub trait Peer {
    /// A connection of its own.
    async fn producer(&self) -> Result<impl Producer + use<Self>>;
    /// A connection of its own, which takes `batch` messages at most at a time.
    async fn consumer(&self, batch: u32) -> Result<impl Consumer + use<Self>>;
    /// CPU seconds of all its processes so far.
    fn cpu_seconds(&self) -> Option<f64>;
    /// Ends its processes and removes its files.
    async fn stop(self) -> Result<()>;
}

/// Sends.
pub trait Producer: Send + 'static {
    /// Returns when the broker has confirmed every message.
    fn push(&mut self, batch: Batch<'_>) -> impl Future<Output = Result<()>> + Send;
}

/// Takes.
pub trait Consumer: Send + 'static {
    /// Waits for messages, shows them to the tally, acknowledges them, and answers how many they were.
    fn take(&mut self, tally: &Tally) -> impl Future<Output = Result<usize>> + Send;
}

/// The messages of one push.
#[derive(Clone, Copy)]
pub struct Batch<'a> {
    pub part: Part,
    pub due_us: u64,
    pub pool: &'a PayloadPool,
}

impl Batch<'_> {
    /// Each message's number in its lane, and its payload.
    pub fn messages(self) -> impl Iterator<Item = (u32, Vec<u8>)> {
        (self.part.first..self.part.first + self.part.count).map(move |seq| {
            let mut payload = Vec::new();
            self.pool.write(&mut payload, self.part.lane, seq, self.due_us);
            (seq, payload)
        })
    }
}

/// What was sent and what came back.
pub struct Tally {
    pool: PayloadPool,
    begun: Instant,
    pushed: AtomicU64,
    acked: AtomicU64,
    /// By lane and number; and the latencies of the running phase.
    seen: Mutex<(Vec<Vec<bool>>, Latency)>,
}

impl Tally {
    fn seen(&self) -> MutexGuard<'_, (Vec<Vec<bool>>, Latency)> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes deliveries. Nothing fails in these runs, so one that is damaged or comes twice is an error.
    pub fn delivered<'a>(&self, payloads: impl Iterator<Item = &'a [u8]>) -> Result<()> {
        let now = self.begun.elapsed();
        let (lanes, latency) = &mut *self.seen();
        for payload in payloads {
            let stamp = self.pool.read(payload).context("a damaged payload")?;
            let (lane, seq) = (lanes.get_mut(stamp.lane as usize).context("an unknown lane")?, stamp.seq as usize);
            lane.resize(lane.len().max(seq + 1), false);
            ensure!(!std::mem::replace(&mut lane[seq], true), "delivered twice: {stamp:?}");
            latency.record(now.saturating_sub(Duration::from_micros(stamp.due_us)));
        }
        Ok(())
    }

    fn backlog(&self) -> u64 {
        self.pushed.load(Relaxed).saturating_sub(self.acked.load(Relaxed))
    }
}

/// The figures of one pace.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Phase {
    /// Messages a second.
    pub rate: f64,
    /// Of the broker's processes, a message.
    pub cpu_us: f64,
    /// From when a push was due.
    pub delivery: Quantiles,
}

/// As fast as it goes (or at `--rate`), then at shares of that.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Measured {
    pub full: Phase,
    pub half: Option<Phase>,
    pub tenth: Option<Phase>,
}

/// Drives a peer through its phases, and stops it.
pub async fn measure(peer: impl Peer, common: &Common, shape: Shape, moderate: f64) -> Result<Measured> {
    let measured = phases(&peer, common, shape, moderate).await;
    peer.stop().await?;
    measured
}

async fn phases(peer: &impl Peer, common: &Common, shape: Shape, moderate: f64) -> Result<Measured> {
    let tally = Arc::new(Tally {
        pool: PayloadPool::new(common.seed, common.payload),
        begun: Instant::now(),
        pushed: AtomicU64::new(0),
        acked: AtomicU64::new(0),
        seen: Mutex::new((vec![Vec::new(); shape.lanes as usize], Latency::default())),
    });
    let mut consumers = JoinSet::<Result<()>>::new();
    for _ in 0..shape.consumers {
        let (mut consumer, tally) = (peer.consumer(shape.pop_batch).await?, tally.clone());
        consumers.spawn(async move {
            loop {
                tally.acked.fetch_add(consumer.take(&tally).await? as u64, Relaxed);
            }
        });
    }
    let mut senders = Vec::new();
    for number in 0..shape.producers {
        senders.push(Sender { producer: peer.producer().await?, number, pushes: 0, shape, tally: tally.clone() });
    }
    let mut phase = async |seconds: f64, rate: Option<f64>| {
        let cpu = || peer.cpu_seconds().context("the broker's CPU time cannot be read");
        let (cpu_before, acked_before, begun) = (cpu()?, tally.acked.load(Relaxed), Instant::now());
        let end = begun + Duration::try_from_secs_f64(seconds)?;
        let sending: JoinSet<_> = senders.drain(..).map(|sender| sender.send(begun, end, rate)).collect();
        let finished = async {
            let senders: Result<Vec<_>> = sending.join_all().await.into_iter().collect();
            while senders.is_ok() && tally.backlog() > 0 {
                sleep(POLL).await;
            }
            senders
        };
        senders = tokio::select! {
            senders = finished => senders?,
            Some(ended) = consumers.join_next() => bail!("a consumer failed: {ended:?}"),
            () = sleep_until(end + Duration::try_from_secs_f64(common.drain_timeout)?) => bail!("{} messages never came", tally.backlog()),
        };
        let messages = (tally.acked.load(Relaxed) - acked_before) as f64;
        let (rate, cpu_us) = (messages / begun.elapsed().as_secs_f64(), (cpu()? - cpu_before) * 1e6 / messages);
        Ok(Phase { rate, cpu_us, delivery: std::mem::take(&mut tally.seen().1).quantiles() })
    };
    phase(common.warmup, None).await?;
    let full = phase(common.duration.unwrap_or(10.0), common.rate.filter(|rate| *rate > 0.0)).await?;
    if moderate <= 0.0 {
        return Ok(Measured { full, half: None, tenth: None });
    }
    let half = Some(phase(moderate, Some(full.rate / 2.0)).await?);
    Ok(Measured { full, half, tenth: Some(phase(moderate, Some(full.rate / 10.0)).await?) })
}

/// A producer, which goes round lanes of its own.
struct Sender<P> {
    producer: P,
    number: u32,
    pushes: u32,
    shape: Shape,
    tally: Arc<Tally>,
}

impl<P: Producer> Sender<P> {
    /// With a rate, on a fixed schedule: a push that is late counts from when it was due.
    async fn send(mut self, begun: Instant, end: Instant, rate: Option<f64>) -> Result<Self> {
        let Shape { lanes, producers, consumers, push_batch, pop_batch } = self.shape;
        for turn in (self.number..).step_by(producers as usize) {
            while self.tally.backlog() > BACKLOG_POPS * u64::from(consumers * pop_batch) {
                sleep(POLL).await;
            }
            let due = match rate {
                Some(rate) => begun + Duration::try_from_secs_f64(f64::from(turn) * f64::from(push_batch) / rate)?,
                None => Instant::now(),
            };
            if due >= end {
                break;
            }
            if due > Instant::now() {
                sleep_until(due).await;
            }
            let own = lanes / producers;
            let (lane, first) = (self.number * own + self.pushes % own, self.pushes / own * push_batch);
            let (part, due_us) = (Part { lane, first, count: push_batch }, (due - self.tally.begun).as_micros() as u64);
            self.tally.pushed.fetch_add(push_batch.into(), Relaxed);
            self.producer.push(Batch { part, due_us, pool: &self.tally.pool }).await?;
            self.pushes += 1;
        }
        Ok(self)
    }
}
