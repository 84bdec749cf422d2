//! *Fusion*: the group commit of cursor advances. A shard of partitions collects what its partition actors recognise
//! as fully covered batches and commits many of them in one statement.
//!
//! **Fire on idle.** A shard with nothing in flight flushes at once, so a lone ack waits for nobody; while a flush is in
//! flight, arrivals gather and form the next one. Only after a slow flush of several leases does the shard wait for more ([`Linger`]).
//!
//! **Bounds.** An advance holds a place ([`FlushPermit`]) from before it is asked for until it is answered; there are as many
//! places as the shard's channel is long, so the channel never overflows and a full shard makes callers wait, holding
//! nothing. The flush itself runs on the runtime of the database connections and answers every waiter after COMMIT.
//!
//! **Lost answers.** An advance names everything that must be unchanged, so it lands at most once however often it is sent. A
//! statement whose answer was lost is therefore sent again: what lands now was not committed before. What does not land may have
//! been, or may have been refused; only its row can tell, and only if the lease is still there.

pub mod batch;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use actix::{Actor, Addr, ArbiterHandle, AsyncContext, Context, Handler, Message, Supervised, Supervisor};
use crossbeam_channel::{Receiver, Sender, TrySendError};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::item::{Release, ReleaseListener};
use super::meter::AckMeter;
use super::registry::lease::{Hit, Miss};
use crate::broker::concurrency::linger::Linger;
use crate::spans::{self, Place};
use crate::store::ack::advances::{OnLocked, PositionalAdvance};
use crate::store::{Store, StoreError};
use batch::{AdvanceBatch, Caps, Fused};

/// Pause before a flush whose answer was lost is sent again; it doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(20);

/// What became of the question whether an ack covers its lease.
#[derive(Debug)]
pub enum Covered {
    /// It does not; nothing was done.
    Miss(Miss),
    /// It does; the caller advances.
    Hit(Hit),
    /// It does, and the shard flushed it.
    Flushed(Hit, Flushed),
}

/// A place in a shard; given back on drop.
#[derive(Debug)]
pub struct FlushPermit {
    _permit: OwnedSemaphorePermit,
    /// Where in a trace it was taken.
    asked: Place,
}

/// An advance on its way into a flush.
#[derive(Debug)]
pub struct WaitingAdvance {
    /// The advance.
    pub hit: Hit,
    /// Who waits.
    pub reply: oneshot::Sender<Covered>,
    /// Its place, given back with the answer.
    pub room: FlushPermit,
}

impl WaitingAdvance {
    fn answer(self, flushed: Flushed) {
        // A caller that stopped waiting needs no answer.
        let _ = self.reply.send(Covered::Flushed(self.hit, flushed));
        drop(self.room);
    }
}

/// What every shard works with.
#[derive(Clone)]
pub struct ShardTools {
    /// Runs the statements.
    pub flusher: Arc<Flusher>,
    /// Hears of released leases.
    pub listener: Arc<dyn ReleaseListener>,
    /// Metrics.
    pub meter: Arc<AckMeter>,
    /// Where flushes run: the runtime of the database connections.
    pub runtime: Handle,
    /// Bounds of one flush.
    pub caps: Caps,
}

/// The handle of one shard.
pub struct AckShard {
    intake: Sender<WaitingAdvance>,
    outlet: Receiver<WaitingAdvance>,
    room: Arc<Semaphore>,
    rows_max: usize,
    /// Whether the actor knows, or will find out, that there is work.
    awake: AtomicBool,
    linger: Linger,
    actor: Mutex<Option<Addr<FusionActor>>>,
    arbiter: ArbiterHandle,
    tools: ShardTools,
}

impl std::fmt::Debug for AckShard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AckShard").field("waiting", &self.outlet.len()).finish_non_exhaustive()
    }
}

impl AckShard {
    /// A shard with `rows_max` places on this thread.
    pub fn start(arbiter: &ArbiterHandle, rows_max: usize, tools: ShardTools) -> Arc<AckShard> {
        let rows_max = rows_max.max(1);
        let (intake, outlet) = crossbeam_channel::bounded(rows_max);
        let shard = Arc::new(AckShard {
            intake,
            outlet,
            room: Arc::new(Semaphore::new(rows_max)),
            rows_max,
            awake: AtomicBool::new(false),
            linger: Linger::default(),
            actor: Mutex::new(None),
            arbiter: arbiter.clone(),
            tools,
        });
        *shard.actor.lock() = Some(shard.start_actor());
        shard
    }

    /// Waits for a place, at most that long. `None`: the shard is full.
    pub async fn room(&self, wait_max: Duration) -> Option<FlushPermit> {
        if let Ok(_permit) = self.room.clone().try_acquire_owned() {
            return Some(FlushPermit { _permit, asked: spans::here() });
        }
        tokio::time::timeout(wait_max, self.room.clone().acquire_owned())
            .await
            .ok()?
            .ok()
            .map(|_permit| FlushPermit { _permit, asked: spans::here() })
    }

    /// Takes an advance in. Never waits.
    pub(super) fn push(self: &Arc<AckShard>, pending: WaitingAdvance) {
        self.tools.meter.queue_depth.increment(1.0);
        if let Err(TrySendError::Full(pending) | TrySendError::Disconnected(pending)) = self.intake.try_send(pending) {
            // Cannot be: there is a place for each. Resolution answers it.
            self.tools.meter.queue_depth.decrement(1.0);
            return pending.answer(Flushed::Refused);
        }
        self.linger.arrived(|| self.outlet.len());
        self.wake();
    }

    fn wake(self: &Arc<AckShard>) {
        if self.awake.swap(true, Ordering::AcqRel) {
            return;
        }
        let mut actor = self.actor.lock();
        let told = actor.as_ref().is_some_and(|actor| actor.try_send(Wake).is_ok());
        if !told {
            // Its supervisor restarts an actor that stops; one that panicked is gone for good and is replaced here.
            let fresh = self.start_actor();
            fresh.do_send(Wake);
            *actor = Some(fresh);
        }
    }

    fn start_actor(self: &Arc<AckShard>) -> Addr<FusionActor> {
        let shard = self.clone();
        Supervisor::start_in_arbiter(&self.arbiter, move |_| FusionActor { shard, in_flight: false })
    }

    /// Waits until everything taken in is answered; nothing more gets in afterwards.
    pub async fn drain(&self) {
        let all = u32::try_from(self.rows_max).unwrap_or(u32::MAX);
        if let Ok(permits) = self.room.acquire_many(all).await {
            permits.forget();
        }
        self.room.close();
        *self.actor.lock() = None;
    }
}

/// Owner of one shard's flushes: at most one in flight.
#[derive(Debug)]
pub struct FusionActor {
    shard: Arc<AckShard>,
    in_flight: bool,
}

/// There is work.
#[derive(Debug, Message)]
#[rtype(result = "()")]
struct Wake;

/// The flush in flight has been answered.
#[derive(Debug, Message)]
#[rtype(result = "()")]
struct Done;

/// Says so on drop: a flush that panics must not hold the shard for ever.
struct SayDone(Addr<FusionActor>);

impl Drop for SayDone {
    fn drop(&mut self) {
        self.0.do_send(Done);
    }
}

impl FusionActor {
    /// Flushes what has gathered; goes to sleep if nothing has.
    fn fire(&mut self, ctx: &mut Context<Self>) {
        while !self.in_flight {
            let batch = self.gather();
            if !batch.is_empty() {
                self.in_flight = true;
                self.shard.tools.runtime.spawn(flush_batch(self.shard.clone(), batch, SayDone(ctx.address())));
                return;
            }
            // A swap, not a store: what came before it and woke nobody is then seen by the look that follows.
            self.shard.awake.swap(false, Ordering::AcqRel);
            if self.shard.outlet.is_empty() || self.shard.awake.swap(true, Ordering::AcqRel) {
                return;
            }
        }
    }

    fn gather(&self) -> AdvanceBatch<WaitingAdvance> {
        let mut batch = AdvanceBatch::new(self.shard.tools.caps);
        while batch.has_room() {
            let Ok(pending) = self.shard.outlet.try_recv() else { break };
            self.shard.tools.meter.queue_depth.decrement(1.0);
            batch.add(pending.hit.advance, pending);
        }
        batch
    }
}

impl Drop for FusionActor {
    /// If a panic took it, a fresh one takes what waits: nobody else would be told.
    fn drop(&mut self) {
        // Its mailbox may outlive it by a moment: nobody must be content with a message to that.
        *self.shard.actor.lock() = None;
        self.shard.awake.store(false, Ordering::Release);
        if !self.shard.outlet.is_empty() {
            self.shard.wake();
        }
    }
}

impl Actor for FusionActor {
    type Context = Context<Self>;
}

impl Supervised for FusionActor {
    fn restarting(&mut self, ctx: &mut Context<Self>) {
        self.fire(ctx);
    }
}

impl Handler<Wake> for FusionActor {
    type Result = ();

    fn handle(&mut self, _: Wake, ctx: &mut Context<Self>) {
        self.fire(ctx);
    }
}

impl Handler<Done> for FusionActor {
    type Result = ();

    fn handle(&mut self, _: Done, ctx: &mut Context<Self>) {
        self.in_flight = false;
        self.fire(ctx);
    }
}

async fn flush_batch(shard: Arc<AckShard>, batch: AdvanceBatch<WaitingAdvance>, done: SayDone) {
    let tools = &shard.tools;
    let rows = batch.into_rows();
    let advances: Vec<_> = rows.iter().map(|row| row.advance).collect();
    let started = Instant::now();
    let asked = rows.iter().flat_map(|row| std::iter::once(&row.waiter).chain(&row.followers));
    let asked: Vec<Place> = asked.filter_map(|pending| pending.room.asked.clone().if_traced()).collect();
    let outcomes = spans::shared("flush of acks", asked, tools.flusher.advance(&advances, OnLocked::Avoid)).await;
    let took = started.elapsed();
    tools.meter.flushed(advances.len(), took);
    let expected = (advances.len() + shard.outlet.len()).min(tools.caps.rows()).min(shard.rows_max);
    for (Fused { advance, waiter, followers }, flushed) in rows.into_iter().zip(outcomes) {
        if flushed == Flushed::Committed {
            // Before the answer: a pop sent next must find what is left.
            let release = Release::Finished(Some(advance.worker.mark()));
            tools.listener.released(advance.partition, advance.group, release);
        }
        waiter.answer(flushed);
        for follower in followers {
            follower.answer(Flushed::Refused);
        }
    }
    // One lease can cover many partitions, and its consumer alone is no load.
    if advances.windows(2).any(|pair| matches!(pair, [a, b] if a.worker != b.worker)) {
        shard.linger.wait(took, expected, || shard.outlet.len()).await;
    }
    drop(done);
}

/// What became of one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushed {
    /// Durable.
    Committed,
    /// The lease is not what it was; nothing happened. Full resolution answers.
    Refused,
    /// Its commit failed or had no answer. Committed if the lease is gone, not if it is still there: full resolution looks.
    InDoubt,
    /// Not committed, or unknown.
    Failed,
    /// Not sent: no connection within the checkout timeout.
    NoConnection,
}

/// Runs advances.
pub struct Flusher {
    store: Store,
    lookup_timeout: Duration,
    meter: Arc<AckMeter>,
}

impl Flusher {
    /// `lookup_timeout` bounds the search for the outcome of a flush whose answer was lost.
    pub fn new(store: Store, lookup_timeout: Duration, meter: Arc<AckMeter>) -> Flusher {
        Flusher { store, lookup_timeout, meter }
    }

    /// Advances these rows durably; one outcome per row, in order. Every row is a different (partition, group, worker). Rows
    /// that share a commit say [`OnLocked::Avoid`]: a transaction that has locked one of them, such as a large seek,
    /// would hold up all the others. Resolution waits for that row.
    pub async fn advance(&self, rows: &[PositionalAdvance], on_locked: OnLocked) -> Vec<Flushed> {
        let outcomes = match self.store.advance(rows, on_locked).await {
            Ok(landed) => landed_or(&landed, Flushed::Refused),
            Err(error) => {
                self.meter.flush_failures.increment(1);
                tracing::warn!(%error, rows = rows.len(), "ack flush failed");
                self.recover(rows, error).await
            }
        };
        self.meter.refused.increment(outcomes.iter().filter(|o| **o == Flushed::Refused).count() as u64);
        outcomes
    }

    /// A conflict or timeout gets one more try; nothing waits for a locked row any more. Of what is rolled back then, or is no
    /// matter of time, full resolution finds the row that is at fault: each is settled alone. No row is to blame for a timeout.
    async fn recover(&self, rows: &[PositionalAdvance], mut error: StoreError) -> Vec<Flushed> {
        if matches!(error, StoreError::Refused { .. }) && (error.is_transient() || error.is_timeout()) {
            match self.store.advance(rows, OnLocked::Skip).await {
                Ok(landed) => return landed_or(&landed, Flushed::Refused),
                Err(again) => error = again,
            }
        }
        let all = |outcome| vec![outcome; rows.len()];
        match error {
            StoreError::Unavailable(_) => all(Flushed::NoConnection),
            StoreError::Closed { .. } | StoreError::OutcomeUnknown { .. } => self.look_up(rows).await,
            StoreError::Refused { .. } if !error.is_timeout() => all(Flushed::InDoubt),
            StoreError::Refused { .. } | StoreError::Corrupt { .. } | StoreError::Overtaken => all(Flushed::Failed),
        }
    }

    /// The answer was lost: sends again, within the budget.
    async fn look_up(&self, rows: &[PositionalAdvance]) -> Vec<Flushed> {
        let again = async {
            let mut pause = FIRST_PAUSE;
            loop {
                tokio::time::sleep(pause).await;
                match self.store.advance(rows, OnLocked::Wait).await {
                    Ok(landed) => return landed_or(&landed, Flushed::InDoubt),
                    Err(error) if error.is_connection() || error.is_transient() => pause *= 2,
                    Err(_) => return vec![Flushed::InDoubt; rows.len()],
                }
            }
        };
        let found = tokio::time::timeout(self.lookup_timeout, again).await;
        found.unwrap_or_else(|_| vec![Flushed::Failed; rows.len()])
    }
}

fn landed_or(landed: &[bool], otherwise: Flushed) -> Vec<Flushed> {
    landed.iter().map(|landed| if *landed { Flushed::Committed } else { otherwise }).collect()
}
