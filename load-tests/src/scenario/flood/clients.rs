//! The producers and workers of the scenario, which `backoff` uses too.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::books::{Books, FLOODER, Job};
use crate::client::{Connection, Request};
use crate::engine::consume::{Source, pop_path};
use crate::figures::Latency;
use crate::ledger::Violation;
use crate::run::{Phase, Run};
use crate::wire::{self, Acked, Outcome, Part, Popped, PushStatus, Pushed};

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A worker notices the end of its work only between two long polls.
const WAIT_MS: u64 = 500;
/// The size of the pushes that create the customers, and of the pops that complete a backlog.
const BULK: usize = 500;
/// The size of the flooder's pushes.
const FLOOD_BATCH: u32 = 100;

/// What all clients share.
pub struct Site {
    pub run: Arc<Run>,
    pub books: Mutex<Books>,
}

/// A period in which the latency of the other customers' jobs is measured.
pub struct Period {
    /// A job belongs to the period in which its push was due, however late it arrives.
    pub time: Range<Instant>,
    pub latency: Latency,
}

impl Site {
    pub fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn connect(&self) -> Connection {
        Connection::new(self.run.endpoint(), 0)
    }

    pub async fn push(&self, connection: &mut Connection, parts: &[Part], due: Instant) -> Result<()> {
        let (run, mut request, mut address) = (&self.run, Request::default(), Vec::new());
        let body = request.begin_post();
        body.extend_from_slice(b"{\"items\":[");
        for part in parts {
            address.clear();
            run.traffic.layout.write_address(&mut address, part.lane);
            wire::push_items(body, &address, run.nonce, *part, run.micros_of(due), &run.payloads);
        }
        wire::end_items(body);
        request.finish_post(connection.endpoint(), "/api/v1/push");
        run.send(connection, &request, CALL_TIMEOUT).await?;
        let results: Vec<Pushed> = serde_json::from_slice(connection.body()).context("read the response to a push")?;
        ensure!(results.iter().all(|result| result.status != PushStatus::Failed), "the broker did not store a push");
        Ok(())
    }

    /// Pushes one job for each customer, or the `nth` share of these jobs if there are several `producers`.
    pub async fn push_to_each(&self, nth: usize, producers: usize) -> Result<()> {
        let (mut connection, lanes) = (self.connect(), self.run.traffic.lanes);
        for first in (0..lanes).step_by(BULK).skip(nth).step_by(producers) {
            let parts: Vec<Part> = (first..lanes).take(BULK).map(|lane| self.books().announce(lane, 1)).collect();
            self.push(&mut connection, &parts, Instant::now()).await?;
        }
        Ok(())
    }

    /// Pushes `count` jobs at a time on a fixed schedule, however long the broker takes. Pushes that are overdue at the end still go out.
    async fn produce(&self, time: Range<Instant>, rate: f64, count: u32, mut lane: impl FnMut() -> u32) -> Result<()> {
        let (mut connection, mut due) = (self.connect(), time.start);
        while due < time.end {
            tokio::time::sleep_until(due.into()).await;
            let part = self.books().announce(lane(), count);
            self.push(&mut connection, &[part], due).await?;
            due += Duration::try_from_secs_f64(f64::from(count) / rate).context("the rate is too low")?;
        }
        Ok(())
    }

    /// One of the producers that share `rate`. Each push goes to a random customer other than the flooder.
    pub async fn produce_for_others(self: Arc<Self>, nth: usize, time: Range<Instant>, rate: f64) -> Result<()> {
        let traffic = &self.run.traffic;
        let mut rng = SmallRng::seed_from_u64(self.run.seed.wrapping_add(nth as u64));
        let count = u32::try_from(traffic.push_batch)?;
        let offset =
            Duration::try_from_secs_f64(nth as f64 * f64::from(count) / rate).context("the rate is too low")?;
        let lane = || rng.random_range(FLOODER + 1..traffic.lanes);
        self.produce(time.start + offset..time.end, rate / traffic.producers as f64, count, lane).await
    }

    pub async fn flood(self: Arc<Self>, time: Range<Instant>, rate: f64) -> Result<()> {
        self.produce(time, rate, FLOOD_BATCH, || FLOODER).await
    }

    /// Spends `work` on each batch, until the run drains.
    pub async fn work(self: Arc<Self>, work: Duration, periods: Arc<[Period; 2]>) -> Result<()> {
        let mut connection = self.connect();
        let pop = Request::get(connection.endpoint(), &pop_path(&self.run, 0, &Source::Queue(0), WAIT_MS));
        while self.run.phase() < Phase::Drain {
            self.complete_batch(&mut connection, &pop, work, periods.as_slice(), Outcome::Completed).await?;
        }
        Ok(())
    }

    /// Acknowledges the backlog in large batches. It gives up when it has received nothing for `timeout`.
    pub async fn sweep(self: Arc<Self>, timeout: Duration, outcome: Outcome) -> Result<()> {
        let (mut connection, traffic) = (self.connect(), &self.run.traffic);
        let path = format!(
            "/api/v1/pop/queue/{}?consumerGroup={}&subscriptionMode=all&batch={BULK}&partitions={BULK}&leaseSeconds={}\
             &wait=true&timeout={WAIT_MS}",
            traffic.layout.queue(0),
            traffic.groups[0],
            traffic.lease_seconds
        );
        let (pop, mut last_delivery) = (Request::get(connection.endpoint(), &path), Instant::now());
        while !self.books().is_settled() && last_delivery.elapsed() < timeout {
            if self.complete_batch(&mut connection, &pop, Duration::ZERO, &[], outcome).await? {
                last_delivery = Instant::now();
            }
        }
        Ok(())
    }

    /// Pops, works and acknowledges. Returns whether the pop delivered anything.
    pub async fn complete_batch(
        &self,
        connection: &mut Connection,
        pop: &Request,
        work: Duration,
        periods: &[Period],
        outcome: Outcome,
    ) -> Result<bool> {
        let run = &self.run;
        let sent = run.send(connection, pop, CALL_TIMEOUT).await?;
        if sent.status != 200 {
            return Ok(false);
        }
        let (now_us, mut ack, mut jobs) = (run.micros_of(Instant::now()), Request::default(), Vec::<Job>::new());
        let leased_until_ms = sent.asked_ms.saturating_add(run.traffic.lease_seconds.saturating_mul(1000));
        let popped: Popped<'_> = serde_json::from_slice(connection.body()).context("read the response to a pop")?;
        wire::begin_acks(ack.begin_post(), &run.traffic.groups[0]);
        for message in &popped.messages {
            let job = wire::read_id(message.transaction_id, run.nonce).context("a message of another run arrived")?;
            self.books().delivered(job, run.now_ms(), leased_until_ms);
            match run.payloads.read(message.data.get().as_bytes()).filter(|stamp| (stamp.lane, stamp.seq) == job) {
                None => self.books().violated(Violation::Corrupt, 1),
                Some(stamp) => {
                    let is_due_in = |period: &&Period| {
                        (run.micros_of(period.time.start)..run.micros_of(period.time.end)).contains(&stamp.due_us)
                    };
                    if let Some(period) = periods.iter().find(is_due_in).filter(|_| stamp.lane != FLOODER) {
                        period.latency.record(Duration::from_micros(now_us.saturating_sub(stamp.due_us)));
                    }
                }
            }
            wire::push_ack_with(ack.body(), message, outcome);
            jobs.push(job);
        }
        wire::end_items(ack.body());
        ack.finish_post(connection.endpoint(), "/api/v1/ack/batch");
        if !work.is_zero() {
            tokio::time::sleep(work).await;
        }
        jobs.iter().for_each(|job| self.books().ack_sent(*job));
        run.send(connection, &ack, CALL_TIMEOUT).await?;
        let results: Vec<Acked> = serde_json::from_slice(connection.body()).context("read the response to an ack")?;
        // A job whose ack was refused comes again.
        jobs.iter().zip(results).filter(|(_, result)| result.success).for_each(|(job, _)| self.books().acked(*job));
        Ok(true)
    }
}
