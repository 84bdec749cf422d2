//! Ack fusion: group commit for acks that complete exactly the batch that was delivered.
//!
//! Partitions are divided among *shards*, each of which has a queue of acks. A *flush* is one statement that advances
//! the cursors for all acks in that queue (`store/cursors/acks/advances.rs`). It verifies each lease, and skips locked rows. It
//! runs on the runtime that owns the database connections, and the acks get their results after it commits.
//!
//! **Batching.** An idle shard flushes as soon as it has the acks of one request ([`DeferredWake`]). Acks that arrive
//! during a flush form the next one. A shard waits for more acks only if its last flush was slow and covered several
//! leases ([`Linger`]).
//!
//! **Backpressure.** An ack must first reserve a place in the shard's queue ([`FlushPermit`]), so the queue never
//! overflows. It holds no connection or lock while it waits for a place, and keeps the place until it has a result.
//!
//! **Lost responses.** If the database's response is lost, the cursor update is sent again. This is safe, because it
//! applies only if the cursor still has the expected lease and offsets. If the repeated update does not apply, the
//! broker reads the cursor. If the cursor still has the lease, nothing was committed. Otherwise the outcome is unknown.
//!
//! **Errors.** After a timeout or a conflict, the whole statement is retried once. A second timeout, or an unavailable
//! database, fails all of its acks.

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

use super::coverage::{Hit, Miss};
use super::item::ReleaseListener;
use super::meter::AckMeter;
use crate::broker::concurrency::linger::Linger;
use crate::spans::{self, SpanOrigin};
use crate::store::cursors::acks::advances::{OnLocked, PositionalAdvance};
use crate::store::{Store, StoreError, StoreResult};
use batch::{AdvanceBatch, Caps, Fused};

/// The first delay before cursor updates are sent again after PostgreSQL's response was lost. It doubles each time.
const FIRST_BACKOFF: Duration = Duration::from_millis(20);

/// The result of checking whether an ack matches the batch that was delivered under its lease.
#[derive(Debug)]
pub enum Covered {
    /// The ack does not match the delivered batch, and nothing was written.
    Miss(Miss),
    /// The ack matches the delivered batch, and the caller must advance the cursor itself.
    Hit(Hit),
    /// The ack matches the delivered batch. Its cursor update was sent in a group commit, with this outcome.
    Flushed(Hit, Flushed),
}

/// Holds a place for one ack in the queue for the next group commit. Dropping the permit frees the place.
#[derive(Debug)]
pub struct FlushPermit {
    _permit: OwnedSemaphorePermit,
    /// The tracing context of the request that acquired the permit.
    trace_context: SpanOrigin,
}

/// An ack's cursor update that waits for the next group commit.
#[derive(Debug)]
pub struct WaitingAdvance {
    pub hit: Hit,
    pub reply: oneshot::Sender<Covered>,
    /// This ack's reserved space in the queue. It is freed when the result is sent.
    pub permit: FlushPermit,
}

impl WaitingAdvance {
    fn respond(self, flushed: Flushed) {
        // Sending fails only if the caller has stopped waiting, which is harmless.
        let _ = self.reply.send(Covered::Flushed(self.hit, flushed));
        drop(self.permit);
    }
}

/// The dependencies and limits that all [`AckShard`]s share.
#[derive(Clone)]
pub struct ShardTools {
    pub flusher: Arc<Flusher>,
    /// Is called for each lease that a committed ack has ended.
    pub listener: Arc<dyn ReleaseListener>,
    pub meter: Arc<AckMeter>,
    /// The runtime that owns the database connections. The SQL statements run on it.
    pub runtime: Handle,
    pub caps: Caps,
}

/// Group commit for the acks of a subset of partitions: a bounded queue of cursor updates, and an actor that writes
/// them.
pub struct AckShard {
    intake: Sender<WaitingAdvance>,
    outlet: Receiver<WaitingAdvance>,
    permits: Arc<Semaphore>,
    rows_max: usize,
    /// True while the actor is running or has been sent a `Wake` message, so that further acks need not wake it.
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
    /// Creates a queue for up to `rows_max` cursor updates, and starts its actor on the thread of `arbiter`.
    pub fn start(arbiter: &ArbiterHandle, rows_max: usize, tools: ShardTools) -> Arc<AckShard> {
        let rows_max = rows_max.max(1);
        let (intake, outlet) = crossbeam_channel::bounded(rows_max);
        let shard = Arc::new(AckShard {
            intake,
            outlet,
            permits: Arc::new(Semaphore::new(rows_max)),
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

    /// Waits for space in the queue of acks. Returns `None` if the queue is still full after `wait_max`.
    pub async fn acquire_permit(&self, wait_max: Duration) -> Option<FlushPermit> {
        let permit = match self.permits.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => tokio::time::timeout(wait_max, self.permits.clone().acquire_owned()).await.ok()?.ok()?,
        };
        Some(FlushPermit { _permit: permit, trace_context: spans::current_origin() })
    }

    /// Queues a cursor update for the next group commit, without blocking.
    pub(super) fn push(self: &Arc<AckShard>, pending: WaitingAdvance) {
        self.tools.meter.queue_depth.increment(1.0);
        if let Err(TrySendError::Full(pending) | TrySendError::Disconnected(pending)) = self.intake.try_send(pending) {
            // This cannot happen, because every ack reserves its place in the queue first. If it does, `Refused`
            // tells the caller to retry the ack outside the group commit.
            self.tools.meter.queue_depth.decrement(1.0);
            return pending.respond(Flushed::Refused);
        }
        self.linger.arrived(|| self.outlet.len());
        self.wake();
    }

    fn wake(self: &Arc<AckShard>) {
        drop(self.defer_wake());
    }

    /// Takes over the duty to wake the actor. Returns `None` if the actor is awake, or another caller has that duty.
    pub(super) fn defer_wake(self: &Arc<AckShard>) -> Option<DeferredWake<'_>> {
        (!self.awake.swap(true, Ordering::AcqRel)).then(|| DeferredWake(self))
    }

    fn send_wake(self: &Arc<AckShard>) {
        let mut actor = self.actor.lock();
        let is_sent = actor.as_ref().is_some_and(|actor| actor.try_send(Wake).is_ok());
        if !is_sent {
            // The supervisor restarts an actor that stops, but not one that panics. Start a replacement here.
            let fresh = self.start_actor();
            fresh.do_send(Wake);
            *actor = Some(fresh);
        }
    }

    fn start_actor(self: &Arc<AckShard>) -> Addr<FusionActor> {
        let shard = self.clone();
        Supervisor::start_in_arbiter(&self.arbiter, move |_| FusionActor { shard, in_flight: false })
    }

    /// Waits until every queued ack has its result, and then stops accepting acks.
    pub async fn drain(&self) {
        let all = u32::try_from(self.rows_max).unwrap_or(u32::MAX);
        if let Ok(permits) = self.permits.acquire_many(all).await {
            permits.forget();
        }
        self.permits.close();
        *self.actor.lock() = None;
    }
}

/// Wakes an idle shard when it is dropped. The shard's actor shares a thread with its partitions' actors, so it runs after
/// they have queued the acks that were sent to them meanwhile. Never hold it across a wait.
pub(super) struct DeferredWake<'a>(&'a Arc<AckShard>);

impl Drop for DeferredWake<'_> {
    fn drop(&mut self) {
        self.0.send_wake();
    }
}

/// The actor that writes the queued acks to PostgreSQL, one batch at a time.
#[derive(Debug)]
pub struct FusionActor {
    shard: Arc<AckShard>,
    in_flight: bool,
}

/// Notifies the actor that acks are waiting to be written.
#[derive(Debug, Message)]
#[rtype(result = "()")]
struct Wake;

/// Notifies the actor that the current batch of acks has been written, or has failed.
#[derive(Debug, Message)]
#[rtype(result = "()")]
struct Done;

/// Sends [`Done`] when dropped, so that the next batch of acks starts even if writing this one panics.
struct DoneGuard(Addr<FusionActor>);

impl Drop for DoneGuard {
    fn drop(&mut self) {
        self.0.do_send(Done);
    }
}

impl FusionActor {
    /// Starts writing a batch of the queued acks. If there are none, marks the actor as asleep.
    fn fire(&mut self, ctx: &mut Context<Self>) {
        while !self.in_flight {
            let batch = self.gather();
            if !batch.is_empty() {
                self.in_flight = true;
                self.shard.tools.runtime.spawn(flush_batch(self.shard.clone(), batch, DoneGuard(ctx.address())));
                return;
            }
            // An ack that was queued while `awake` was true sent no `Wake`, so check the queue again after clearing the
            // flag. Use `swap` instead of `store`, because only its acquire ordering makes such an ack visible.
            self.shard.awake.swap(false, Ordering::AcqRel);
            if self.shard.outlet.is_empty() || self.shard.awake.swap(true, Ordering::AcqRel) {
                return;
            }
        }
    }

    fn gather(&self) -> AdvanceBatch<WaitingAdvance> {
        let mut batch = AdvanceBatch::new(self.shard.tools.caps);
        while batch.has_capacity() {
            let Ok(pending) = self.shard.outlet.try_recv() else { break };
            self.shard.tools.meter.queue_depth.decrement(1.0);
            batch.add(pending.hit.advance, pending);
        }
        batch
    }
}

impl Drop for FusionActor {
    /// If the actor dies in a panic, starts a new one. The queued acks would otherwise never be written.
    fn drop(&mut self) {
        // The mailbox can briefly outlive the actor. Clear the address so that no `Wake` is sent there and lost.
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

async fn flush_batch(shard: Arc<AckShard>, batch: AdvanceBatch<WaitingAdvance>, done: DoneGuard) {
    let tools = &shard.tools;
    let rows = batch.into_rows();
    let advances: Vec<_> = rows.iter().map(|row| row.advance).collect();
    let started = Instant::now();
    let trace_context = rows.iter().flat_map(|row| std::iter::once(&row.waiter).chain(&row.followers));
    let trace_context: Vec<SpanOrigin> =
        trace_context.filter_map(|pending| pending.permit.trace_context.clone().if_traced()).collect();
    let outcomes =
        spans::shared("flush of acks", trace_context, tools.flusher.advance(&advances, OnLocked::Avoid)).await;
    let took = started.elapsed();
    tools.meter.flushed(advances.len(), took);
    let expected = (advances.len() + shard.outlet.len()).min(tools.caps.rows()).min(shard.rows_max);
    for (Fused { advance, waiter, followers }, flushed) in rows.into_iter().zip(outcomes) {
        if flushed == Flushed::Committed {
            // Mark the partition as available before responding, so that the consumer's next pop finds it.
            tools.listener.released(advance.partition, advance.group, waiter.hit.release());
        }
        waiter.respond(flushed);
        for follower in followers {
            follower.respond(Flushed::Refused);
        }
    }
    // Wait briefly for more acks, so that the next batch is larger. Skip the wait if all acks in this batch had the
    // same lease id, because it would only delay that single consumer.
    if advances.windows(2).any(|pair| matches!(pair, [a, b] if a.lease_id != b.lease_id)) {
        shard.linger.wait(took, expected, || shard.outlet.len()).await;
    }
    drop(done);
}

/// The outcome of one cursor update in a group commit of acks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushed {
    Committed,
    /// The cursor was not updated, for example because its lease had changed. The ack is retried separately.
    Refused,
    /// The statement failed or its response was lost. The caller must read the cursor: if the lease is still there, the
    /// update did not commit.
    InDoubt,
    /// The cursor update failed or its outcome is unknown. The ack returns an error.
    Failed,
    /// The statement was not sent, because waiting for a pooled connection timed out.
    NoConnection,
}

/// Executes cursor advances in PostgreSQL, and retries them after errors.
pub struct Flusher {
    store: Store,
    lookup_timeout: Duration,
    meter: Arc<AckMeter>,
}

impl Flusher {
    /// `lookup_timeout` limits how long a statement is retried after PostgreSQL's response was lost.
    pub fn new(store: Store, lookup_timeout: Duration, meter: Arc<AckMeter>) -> Flusher {
        Flusher { store, lookup_timeout, meter }
    }

    /// Advances the cursors durably, and returns one outcome per row, in order. No two rows may have the same
    /// partition, group and lease id.
    ///
    /// Pass [`OnLocked::Avoid`] for a group commit. Otherwise one locked cursor, for example during a large seek, would
    /// delay all the other acks. The ack of the locked cursor is then retried separately.
    pub async fn advance(&self, rows: &[PositionalAdvance], on_locked: OnLocked) -> Vec<Flushed> {
        let is_unordered = |row: &PositionalAdvance| row.lease_id.is_unordered();
        if rows.windows(2).all(|pair| is_unordered(&pair[0]) == is_unordered(&pair[1])) {
            return self.advance_alike(rows, on_locked).await;
        }
        let (ranges, cursors): (Vec<_>, Vec<_>) = rows.iter().copied().partition(is_unordered);
        let both =
            futures_util::future::join(self.advance_alike(&ranges, on_locked), self.advance_alike(&cursors, on_locked));
        let (ranges, cursors) = Box::pin(both).await;
        let (mut ranges, mut cursors) = (ranges.into_iter(), cursors.into_iter());
        rows.iter().filter_map(|row| if is_unordered(row) { ranges.next() } else { cursors.next() }).collect()
    }

    async fn write(&self, rows: &[PositionalAdvance], on_locked: OnLocked) -> StoreResult<Vec<bool>> {
        if rows.first().is_some_and(|row| row.lease_id.is_unordered()) {
            return Box::pin(self.store.finish_ranges(rows, on_locked)).await;
        }
        self.store.advance(rows, on_locked).await
    }

    /// Writes rows that are all on the same kind of queue, and so share a statement.
    async fn advance_alike(&self, rows: &[PositionalAdvance], on_locked: OnLocked) -> Vec<Flushed> {
        let outcomes = match self.write(rows, on_locked).await {
            Ok(applied) => committed_or(applied, Flushed::Refused),
            Err(error) => {
                self.meter.flush_failures.increment(1);
                tracing::warn!(%error, rows = rows.len(), "ack flush failed");
                Box::pin(self.recover(rows, error)).await
            }
        };
        self.meter.refused.increment(outcomes.iter().filter(|o| **o == Flushed::Refused).count() as u64);
        outcomes
    }

    /// Handles a failed statement of cursor updates, and returns the outcome of each update.
    ///
    /// After a conflict or timeout, the statement is repeated once, skipping locked cursors. If it times out again, all
    /// updates fail. If PostgreSQL rejects it for another reason, a single update may be the cause, so the callers
    /// retry their acks separately.
    async fn recover(&self, rows: &[PositionalAdvance], mut error: StoreError) -> Vec<Flushed> {
        if matches!(error, StoreError::Refused { .. }) && (error.is_transient() || error.is_timeout()) {
            match self.write(rows, OnLocked::Skip).await {
                Ok(applied) => return committed_or(applied, Flushed::Refused),
                Err(again) => error = again,
            }
        }
        let all = |outcome| vec![outcome; rows.len()];
        match error {
            StoreError::Unavailable(_) => all(Flushed::NoConnection),
            StoreError::Closed { .. } | StoreError::OutcomeUnknown { .. } => self.resend(rows).await,
            StoreError::Refused { .. } if !error.is_timeout() => all(Flushed::InDoubt),
            StoreError::Refused { .. } | StoreError::Corrupt { .. } | StoreError::Overtaken => all(Flushed::Failed),
        }
    }

    /// Repeats the cursor updates after a lost response, with exponential backoff, for up to `lookup_timeout`.
    async fn resend(&self, rows: &[PositionalAdvance]) -> Vec<Flushed> {
        let again = async {
            let mut backoff = FIRST_BACKOFF;
            loop {
                tokio::time::sleep(backoff).await;
                match self.write(rows, OnLocked::Wait).await {
                    Ok(applied) => return committed_or(applied, Flushed::InDoubt),
                    Err(error) if error.is_connection() || error.is_transient() => backoff *= 2,
                    Err(_) => return vec![Flushed::InDoubt; rows.len()],
                }
            }
        };
        let found = tokio::time::timeout(self.lookup_timeout, again).await;
        found.unwrap_or_else(|_| vec![Flushed::Failed; rows.len()])
    }
}

fn committed_or(applied: Vec<bool>, otherwise: Flushed) -> Vec<Flushed> {
    applied.into_iter().map(|applied| if applied { Flushed::Committed } else { otherwise }).collect()
}
