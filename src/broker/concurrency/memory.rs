//! The memory budget for all requests in progress.
//!
//! Code must reserve memory here before it allocates anything that a client can make large, such as a request body,
//! messages read from PostgreSQL, or a response. If the budget is exhausted, the request waits for a few seconds and is
//! then rejected.
//!
//! A reservation ([`Held`]) belongs to the work that uses the memory, not to the client's connection. If the client
//! disconnects while the work continues, the memory stays reserved until the work ends. Clients that send or read
//! slowly are disconnected when even small requests have to wait for memory.
//!
//! Code that runs a database transaction for several requests must never wait for memory. That could deadlock, because
//! those requests release their memory only after the transaction has ended.

pub mod upload;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};

use crate::broker::error::{BrokerError, BrokerResult};

/// The number of bytes that one semaphore permit represents.
const UNIT_BYTES: usize = 1024;
/// Requests up to this size may use the share of the budget that is set aside for small requests.
const SMALL_BYTES_MAX: usize = 1 << 20;
/// A request is rejected after it has waited this long for memory.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// While a small request waits for memory, the broker disconnects slow clients at this interval to free their memory.
/// It first does so when the request has waited for one interval.
const SHORTAGE_EVERY: Duration = Duration::from_millis(500);
/// A client that sends or reads at least this fast is never disconnected to free memory. Disconnecting it could lose
/// messages whose only remaining copy is in the response.
const CLIENT_BYTES_PER_SECOND: f64 = (64 << 10) as f64;
/// How far a client may fall behind `CLIENT_BYTES_PER_SECOND` before it counts as slow.
const CLIENT_GRACE: Duration = Duration::from_secs(2);

/// What memory is reserved for. Parts of the budget are set aside by purpose and size, so that large requests cannot
/// starve small ones, and neither can starve acks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The body of an ack request that is still arriving. Part of the budget is set aside for these bodies, so that an
    /// overloaded broker can still parse an ack request and report an error for each item.
    AckBody,
    /// An ack request that has been received and is being processed.
    Ack,
    /// Any request other than an ack.
    Request,
}

/// The request memory budget of one broker. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Memory {
    shares: Arc<Shares>,
}

#[derive(Debug)]
struct Shares {
    common: Share,
    small: Share,
    acks: Share,
    ack_bodies: Share,
    /// Notified when even a small request has to wait for memory.
    shortage: Notify,
    /// The memory that ack requests have reserved in total, in KiB.
    ack_units: Arc<AtomicUsize>,
}

#[derive(Debug)]
struct Share {
    free: Arc<Semaphore>,
    units: usize,
    /// The memory held by large request bodies that are still arriving and will need more, in KiB.
    uploading: Mutex<usize>,
}

/// A memory reservation, which is released when its last clone is dropped.
#[derive(Clone, Debug)]
#[must_use = "dropped, it is given back"]
pub struct Held(Arc<Part>);

#[derive(Debug)]
struct Part {
    bytes: usize,
    permit: OwnedSemaphorePermit,
    /// The earlier reservation that this one extends.
    before: Option<Held>,
    /// The broker-wide total of memory reserved by acks, in KiB. `None` unless this reservation is for an ack.
    ack_units: Option<Arc<AtomicUsize>>,
}

impl Part {
    /// Shrinks this reservation to `units` KiB, and releases the rest.
    fn release_above(&mut self, units: usize) {
        let released = self.permit.num_permits().saturating_sub(units);
        if let Some(ack_units) = &self.ack_units {
            ack_units.fetch_sub(released, Ordering::Relaxed);
        }
        drop(self.permit.split(released));
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if let Some(ack_units) = &self.ack_units {
            ack_units.fetch_sub(self.permit.num_permits(), Ordering::Relaxed);
        }
    }
}

/// How much of the budget one class of requests holds, and how much it may hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InFlight {
    /// The bytes currently reserved.
    pub bytes: usize,
    /// The most bytes that this class of requests may reserve.
    pub bytes_max: usize,
}

/// A response body that keeps its memory reserved until it has been sent.
struct ReservedBody {
    body: Vec<u8>,
    _held: Held,
}

impl AsRef<[u8]> for ReservedBody {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Share {
    fn new(units: usize) -> Share {
        let units = units.max(1);
        Share { free: Arc::new(Semaphore::new(units)), units, uploading: Mutex::new(0) }
    }

    /// Returns how many permits (KiB) to acquire to grow the reservation `held` by `units`. A reservation never takes
    /// more than 15/16 of the permits. Otherwise a request with a second reservation could wait forever for permits
    /// that it holds itself.
    fn permits(&self, units: usize, held: Option<&Held>) -> u32 {
        let most = self.units - self.units / 16;
        let rest = most.saturating_sub(held.map_or(0, |held| held.units_of(&self.free)));
        u32::try_from(units.min(rest)).unwrap_or(u32::MAX)
    }

    fn used(&self) -> usize {
        self.units.saturating_sub(self.free.available_permits())
    }
}

impl Memory {
    /// Creates a memory budget of `bytes_max` bytes. A request that needs more than about two thirds of the budget is
    /// still admitted, but only while no other large request runs.
    pub fn new(bytes_max: usize) -> Memory {
        let sixteenth = bytes_max / UNIT_BYTES / 16;
        let shares = Shares {
            common: Share::new(12 * sixteenth),
            small: Share::new(2 * sixteenth),
            acks: Share::new(sixteenth),
            ack_bodies: Share::new(sixteenth),
            shortage: Notify::new(),
            ack_units: Arc::default(),
        };
        Memory { shares: Arc::new(shares) }
    }

    /// Reserves memory, waiting for a few seconds if none is free.
    ///
    /// # Errors
    /// `Overloaded` if the memory did not become available in time.
    pub async fn take(&self, purpose: Purpose, bytes: usize) -> BrokerResult<Held> {
        self.grow(None, purpose, bytes, bytes).await
    }

    /// Grows the reservation `held` to `bytes`. `whole` is the total that the request will eventually need. If `whole`
    /// is large, the memory set aside for small requests is not used. A large request would otherwise block small ones
    /// while it waits for the rest.
    ///
    /// # Errors
    /// `Overloaded`, as for [`Memory::take`].
    pub async fn grow(&self, held: Option<Held>, purpose: Purpose, bytes: usize, whole: usize) -> BrokerResult<Held> {
        let before = match held {
            Some(held) if bytes <= held.bytes() => return Ok(held),
            before => before,
        };
        let permit = match self.try_acquire(purpose, bytes, whole, before.as_ref()) {
            Some(permit) => permit,
            // Waiting is rare, so its future is boxed to keep every request's future small.
            None => Box::pin(self.wait(purpose, bytes, whole, before.as_ref())).await?,
        };
        Ok(self.held(purpose, bytes, permit, before))
    }

    /// Reserves memory only if it is available immediately.
    pub fn try_take(&self, purpose: Purpose, bytes: usize) -> Option<Held> {
        let permit = self.try_acquire(purpose, bytes, bytes, None)?;
        Some(self.held(purpose, bytes, permit, None))
    }

    /// Grows the reservation `held` to `bytes` if the memory is free now. Otherwise returns `held` as the error.
    pub fn try_cover(&self, held: Held, purpose: Purpose, bytes: usize) -> Result<Held, Held> {
        if bytes <= held.bytes() {
            return Ok(held);
        }
        match self.try_acquire(purpose, bytes, bytes, Some(&held)) {
            Some(permit) => Ok(self.held(purpose, bytes, permit, Some(held))),
            None => Err(held),
        }
    }

    /// Grows `held` to `bytes`, unless it is already that large.
    ///
    /// # Errors
    /// `Overloaded`, as for [`Memory::take`].
    pub async fn cover(&self, held: Held, purpose: Purpose, bytes: usize) -> BrokerResult<Held> {
        self.grow(Some(held), purpose, bytes, bytes).await
    }

    /// Resolves when a slow client should be disconnected to free memory. The client has transferred `bytes` bytes
    /// since the instant `since`.
    pub async fn slow_client_eviction(&self, since: Instant, bytes: usize) {
        sleep_until(since + CLIENT_GRACE + Duration::from_secs_f64(bytes as f64 / CLIENT_BYTES_PER_SECOND)).await;
        self.shares.shortage.notified().await;
    }

    /// Caps the payload size of a response, so that the response and the rows read for it fit into the budget.
    pub fn response_bytes_max(&self, bytes_max: usize) -> usize {
        bytes_max.min(self.bytes_max() / 8)
    }

    /// The number of bytes currently reserved.
    pub fn used(&self) -> usize {
        self.shares.all().iter().map(|share| share.used()).sum::<usize>() * UNIT_BYTES
    }

    /// The size of the whole budget in bytes.
    pub fn bytes_max(&self) -> usize {
        self.shares.all().iter().map(|share| share.units).sum::<usize>() * UNIT_BYTES
    }

    /// Returns the memory that acks have reserved, and their limit, which is the whole budget.
    pub fn acks(&self) -> InFlight {
        InFlight { bytes: self.shares.ack_units.load(Ordering::Relaxed) * UNIT_BYTES, bytes_max: self.bytes_max() }
    }

    /// Returns the memory reserved by all requests except acks, which includes pushes, and the limit that they share.
    pub fn pushes(&self) -> InFlight {
        let bytes_max = (self.shares.common.units + self.shares.small.units) * UNIT_BYTES;
        InFlight { bytes: self.used().saturating_sub(self.acks().bytes).min(bytes_max), bytes_max }
    }

    fn held(&self, purpose: Purpose, bytes: usize, permit: OwnedSemaphorePermit, before: Option<Held>) -> Held {
        let ack_units = (purpose != Purpose::Request).then(|| self.shares.ack_units.clone());
        if let Some(ack_units) = &ack_units {
            ack_units.fetch_add(permit.num_permits(), Ordering::Relaxed);
        }
        Held(Arc::new(Part { bytes, permit, before, ack_units }))
    }

    async fn wait(
        &self,
        purpose: Purpose,
        bytes: usize,
        whole: usize,
        held: Option<&Held>,
    ) -> BrokerResult<OwnedSemaphorePermit> {
        // The budget is split into several semaphores. Wait on the most specific one that this request may use, so that
        // small requests never queue behind large ones.
        let units = units_of(bytes, held);
        let share = self.shares.open_to(purpose, whole, units).into_iter().flatten().last().ok_or_else(overloaded)?;
        let permit = share.free.clone().acquire_many_owned(share.permits(units, held));
        let deadline = async {
            let until = Instant::now() + WAIT_MAX;
            while Instant::now() < until {
                sleep(SHORTAGE_EVERY).await;
                if whole <= SMALL_BYTES_MAX {
                    self.shares.shortage.notify_waiters();
                }
            }
        };
        tokio::select! {
            biased;
            permit = permit => permit.map_err(|_| BrokerError::Stopping),
            () = deadline => Err(overloaded()),
        }
    }

    fn try_acquire(
        &self,
        purpose: Purpose,
        bytes: usize,
        whole: usize,
        held: Option<&Held>,
    ) -> Option<OwnedSemaphorePermit> {
        let units = units_of(bytes, held);
        let mut shares = self.shares.open_to(purpose, whole, units).into_iter().flatten();
        let permit =
            shares.find_map(|share| share.free.clone().try_acquire_many_owned(share.permits(units, held)).ok());
        permit.or_else(|| self.shares.borrow_small(whole, units))
    }
}

/// The error for a request that could not reserve memory.
pub fn overloaded() -> BrokerError {
    BrokerError::overloaded("the request memory budget is exhausted", 1)
}

/// Returns how many more KiB are needed to grow the reservation `held` to `bytes`. The result is at least 1.
fn units_of(bytes: usize, held: Option<&Held>) -> usize {
    bytes.saturating_sub(held.map_or(0, Held::bytes)).div_ceil(UNIT_BYTES).max(1)
}

impl Shares {
    fn all(&self) -> [&Share; 4] {
        [&self.common, &self.small, &self.acks, &self.ack_bodies]
    }

    /// Tries to reserve memory for a larger request from the part of the budget that is set aside for small requests.
    /// At most half of that part is lent out. This keeps a medium-sized request from waiting behind a huge one.
    fn borrow_small(&self, whole: usize, units: usize) -> Option<OwnedSemaphorePermit> {
        let half = self.small.units / 2;
        if whole / UNIT_BYTES > half || self.small.used() + units > half {
            return None;
        }
        self.small.free.clone().try_acquire_many_owned(u32::try_from(units).ok()?).ok()
    }

    /// Returns the parts of the budget that a request may use, in the order to try them. If all are full, the request
    /// waits for the last one. `bytes` is the request's total size, and `units` is the number of KiB to reserve now.
    fn open_to(&self, purpose: Purpose, bytes: usize, units: usize) -> [Option<&Share>; 3] {
        let is_large_enough = |share: &&Share| units <= share.units;
        let small = (bytes <= SMALL_BYTES_MAX).then_some(&self.small).filter(is_large_enough);
        match purpose {
            // A request waits for the last entry, so `ack_bodies` is repeated there. An oversized body still fits,
            // because `Share::permits` caps the size of a reservation.
            Purpose::AckBody => [Some(&self.ack_bodies), small, Some(&self.ack_bodies)],
            Purpose::Ack => [Some(&self.common), small, Some(&self.acks).filter(is_large_enough)],
            Purpose::Request => [Some(&self.common), small, None],
        }
    }
}

impl Held {
    /// Whether both values are clones of the same reservation, and so belong to one request.
    pub fn is_same(&self, other: &Held) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub fn bytes(&self) -> usize {
        self.0.bytes
    }

    fn units_of(&self, share: &Arc<Semaphore>) -> usize {
        let before = self.0.before.as_ref().map_or(0, |before| before.units_of(share));
        before + if Arc::ptr_eq(self.0.permit.semaphore(), share) { self.0.permit.num_permits() } else { 0 }
    }

    /// Shrinks the reservation to `bytes`. Does nothing if the reservation has other clones.
    pub fn shrink(&mut self, bytes: usize) {
        let Some(part) = Arc::get_mut(&mut self.0) else { return };
        let (units, own) = (bytes.div_ceil(UNIT_BYTES), part.permit.num_permits());
        match &mut part.before {
            Some(before) if own < units => before.shrink(bytes - own * UNIT_BYTES),
            before => {
                *before = None;
                part.release_above(units);
            }
        }
        part.bytes = part.bytes.min(bytes);
    }

    /// Converts a response body into `Bytes` that keep this reservation until they are dropped.
    pub fn keep(self, body: Vec<u8>) -> Bytes {
        Bytes::from_owner(ReservedBody { body, _held: self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn large_requests_leave_memory_for_small_ones_and_for_acks() {
        let memory = Memory::new(16 * MIB);
        assert_eq!((memory.used(), memory.bytes_max()), (0, 16 * MIB));
        let _large = [4, 8].map(|mib| memory.try_take(Purpose::Request, mib * MIB).unwrap());
        assert!(memory.try_take(Purpose::Request, 2 * MIB).is_none());
        let _small = [(); 2].map(|()| memory.try_take(Purpose::Request, MIB).unwrap());
        assert!(memory.try_take(Purpose::Request, 1).is_none());
        let _acks = [(); 2].map(|()| memory.try_take(Purpose::Ack, MIB / 2).unwrap());
        assert!(memory.try_take(Purpose::Ack, 1).is_none());
        assert!(memory.try_take(Purpose::AckBody, 1).is_some(), "it can still be told so");
    }

    #[tokio::test]
    async fn a_medium_request_does_not_queue_behind_a_large_one() {
        let memory = Memory::new(64 * MIB);
        let _running = memory.try_take(Purpose::Request, 40 * MIB).unwrap();
        let mut waiting = Box::pin(memory.take(Purpose::Request, 40 * MIB));
        assert!(futures_util::poll!(waiting.as_mut()).is_pending());
        let _medium = [(); 2].map(|()| memory.try_take(Purpose::Request, 2 * MIB).unwrap());
        assert!(memory.try_take(Purpose::Request, 2 * MIB).is_none());
        assert!([(); 4].map(|()| memory.try_take(Purpose::Request, MIB)).iter().all(Option::is_some));
    }

    #[tokio::test]
    async fn dropping_the_last_clone_wakes_a_waiting_request() {
        let memory = Memory::new(16 * MIB);
        // A request larger than the whole budget is admitted when no other request holds memory.
        let held = memory.take(Purpose::Request, 20 * MIB).await.unwrap();
        let held = memory.cover(held, Purpose::Request, 100 * MIB).await.unwrap();
        let work = held.clone();
        assert!(memory.try_take(Purpose::Request, 1024).is_some(), "it may need a little more");
        let mut waiting = Box::pin(memory.take(Purpose::Request, 2 * MIB));
        drop(held);
        assert!(futures_util::poll!(waiting.as_mut()).is_pending());
        drop(work.keep(vec![1]));
        drop(waiting.await.unwrap());
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test]
    async fn growing_reserves_only_the_difference() {
        let memory = Memory::new(16 * MIB);
        let held = memory.take(Purpose::Request, 1024).await.unwrap();
        let held = memory.cover(held, Purpose::Request, 1000).await.unwrap();
        assert_eq!((held.bytes(), memory.used()), (1024, 1024));
        let held = memory.cover(held, Purpose::Request, 3 * MIB).await.unwrap();
        assert_eq!((held.bytes(), memory.used()), (3 * MIB, 3 * MIB));
        drop(held);
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test]
    async fn shrinking_releases_the_excess() {
        let memory = Memory::new(16 * MIB);
        for bytes in [3 * MIB, 2 * MIB - 1, 1024, 0] {
            let held = memory.take(Purpose::Request, MIB).await.unwrap();
            let mut held = memory.cover(held, Purpose::Request, 2 * MIB).await.unwrap();
            held.shrink(bytes);
            assert_eq!((held.bytes(), memory.used()), (bytes.min(2 * MIB), bytes.min(2 * MIB).next_multiple_of(1024)));
            let (before, _shared) = (memory.used(), held.clone());
            held.shrink(0);
            assert_eq!(memory.used(), before);
        }
        assert_eq!(memory.used(), 0);
    }
}
