//! The one budget of bytes that requests hold in memory: their bodies, what is made of them, their answers.
//!
//! Whoever is about to hold more takes it here first, waits for a moment when there is none, and is refused after that. It is given
//! back when the last clone of its [`Held`] is dropped: by the work, which goes on when its client hangs up.

pub mod upload;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};

use crate::broker::error::{BrokerError, BrokerResult};

/// The budget is counted in these.
const UNIT_BYTES: usize = 1024;
/// What takes no more than this may use what is kept free for small requests.
const SMALL_BYTES_MAX: usize = 1 << 20;
/// Longest wait for memory.
const PATIENCE: Duration = Duration::from_secs(5);
/// How often a small request that waits says so to slow clients. A shortage that passes sooner cuts nobody.
const SHORTAGE_EVERY: Duration = Duration::from_millis(500);
/// A client that sends or reads at this pace keeps its memory, whoever waits for it: what it is sent may exist nowhere else.
const CLIENT_BYTES_PER_SECOND: f64 = (64 << 10) as f64;
/// By how much it may fall behind that.
const CLIENT_GRACE: Duration = Duration::from_secs(2);

/// What memory is taken for. Requests that take much leave room for small ones, and both for acks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// An ack while it is read. If it must be refused, this much is there to say so of each item.
    AckBody,
    /// An ack while it is carried out.
    Ack,
    /// Anything else.
    Request,
}

/// The budget of one broker. A cheap clone.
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
    /// Not even a small request gets any.
    shortage: Notify,
    /// Units that acks hold, in whichever share.
    ack_units: Arc<AtomicUsize>,
}

#[derive(Debug)]
struct Share {
    free: Arc<Semaphore>,
    units: usize,
    /// Units held by large uploads that still need more.
    uploading: Mutex<usize>,
}

/// Memory that was taken. The last clone gives it back.
#[derive(Clone, Debug)]
#[must_use = "dropped, it is given back"]
pub struct Held(Arc<Part>);

#[derive(Debug)]
struct Part {
    bytes: usize,
    permit: OwnedSemaphorePermit,
    /// What was taken for the same before.
    before: Option<Held>,
    /// The total of all acks, if this part belongs to one.
    ack_units: Option<Arc<AtomicUsize>>,
}

impl Part {
    /// Gives back all but `units`.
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
    /// Bytes held now.
    pub bytes: usize,
    /// Bytes in the shares that are open to the class.
    pub bytes_max: usize,
}

/// The bytes of an answer, until they are sent.
struct Kept {
    body: Vec<u8>,
    _held: Held,
}

impl AsRef<[u8]> for Kept {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Share {
    fn new(units: usize) -> Share {
        let units = units.max(1);
        Share { free: Arc::new(Semaphore::new(units)), units, uploading: Mutex::new(0) }
    }

    /// What to take for so many units more: whoever wants all or more gets nearly all. The rest is for what the same request holds
    /// besides, or it would wait for itself.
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
    /// A budget in bytes. A request that needs more than two thirds of it goes alone.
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

    /// Takes memory, waiting for a moment while there is none.
    ///
    /// # Errors
    /// `Overloaded`: there was none in time.
    pub async fn take(&self, purpose: Purpose, bytes: usize) -> BrokerResult<Held> {
        self.grow(None, purpose, bytes, bytes).await
    }

    /// Takes what is missing to the first `bytes` of what will be `whole`. Whoever will want much takes nothing of what is kept for
    /// small requests: he would hold it while he waits for the rest.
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
            // In a box: it is rare, and would make every request larger.
            None => Box::pin(self.wait(purpose, bytes, whole, before.as_ref())).await?,
        };
        Ok(self.held(purpose, bytes, permit, before))
    }

    /// Takes memory if there is some at once.
    pub fn try_take(&self, purpose: Purpose, bytes: usize) -> Option<Held> {
        let permit = self.try_acquire(purpose, bytes, bytes, None)?;
        Some(self.held(purpose, bytes, permit, None))
    }

    /// Like [`Memory::cover`], but only if the memory is free now. Otherwise returns `held` unchanged as the error.
    pub fn try_cover(&self, held: Held, purpose: Purpose, bytes: usize) -> Result<Held, Held> {
        if bytes <= held.bytes() {
            return Ok(held);
        }
        match self.try_acquire(purpose, bytes, bytes, Some(&held)) {
            Some(permit) => Ok(self.held(purpose, bytes, permit, Some(held))),
            None => Err(held),
        }
    }

    /// Takes what is missing to this many bytes, if anything is.
    ///
    /// # Errors
    /// `Overloaded`, as for [`Memory::take`].
    pub async fn cover(&self, held: Held, purpose: Purpose, bytes: usize) -> BrokerResult<Held> {
        self.grow(Some(held), purpose, bytes, bytes).await
    }

    /// Resolves when a client must give way that holds memory and has moved only so many bytes since then.
    pub async fn needed(&self, since: Instant, bytes: usize) {
        sleep_until(since + CLIENT_GRACE + Duration::from_secs_f64(bytes as f64 / CLIENT_BYTES_PER_SECOND)).await;
        self.shares.shortage.notified().await;
    }

    /// Payload bytes of one answer, if it may have so many: with what was read for it, it must fit.
    pub fn answer_bytes_max(&self, bytes_max: usize) -> usize {
        bytes_max.min(self.bytes_max() / 8)
    }

    /// Bytes that are held now.
    pub fn used(&self) -> usize {
        self.shares.all().iter().map(|share| share.used()).sum::<usize>() * UNIT_BYTES
    }

    /// Bytes that may be held.
    pub fn bytes_max(&self) -> usize {
        self.shares.all().iter().map(|share| share.units).sum::<usize>() * UNIT_BYTES
    }

    /// What acks hold. Every share is open to them.
    pub fn acks(&self) -> InFlight {
        InFlight { bytes: self.shares.ack_units.load(Ordering::Relaxed) * UNIT_BYTES, bytes_max: self.bytes_max() }
    }

    /// What pushes hold, together with the other requests that compete with them for the same shares.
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
        // In what is kept for its kind: nobody who wants little stands behind somebody who wants much.
        let units = units_of(bytes, held);
        let share = self.shares.open_to(purpose, whole, units).into_iter().flatten().last().ok_or_else(overloaded)?;
        let permit = share.free.clone().acquire_many_owned(share.permits(units, held));
        let patience = async {
            let until = Instant::now() + PATIENCE;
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
            () = patience => Err(overloaded()),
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

/// What is told to whoever gets no memory.
pub fn overloaded() -> BrokerError {
    BrokerError::overloaded("the request memory budget is exhausted", 1)
}

/// What is missing to so many bytes.
fn units_of(bytes: usize, held: Option<&Held>) -> usize {
    bytes.saturating_sub(held.map_or(0, Held::bytes)).div_ceil(UNIT_BYTES).max(1)
}

impl Shares {
    fn all(&self) -> [&Share; 4] {
        [&self.common, &self.small, &self.acks, &self.ack_bodies]
    }

    /// Lends up to half of the share for small requests to medium ones, so that they need not queue behind a very large request.
    fn borrow_small(&self, whole: usize, units: usize) -> Option<OwnedSemaphorePermit> {
        let half = self.small.units / 2;
        if whole / UNIT_BYTES > half || self.small.used() + units > half {
            return None;
        }
        self.small.free.clone().try_acquire_many_owned(u32::try_from(units).ok()?).ok()
    }

    /// From which shares somebody may take so many units who will hold so many bytes; he waits at the last.
    fn open_to(&self, purpose: Purpose, bytes: usize, units: usize) -> [Option<&Share>; 3] {
        let with_room = |share: &&Share| units <= share.units;
        let small = Some(&self.small).filter(|_| bytes <= SMALL_BYTES_MAX).filter(with_room);
        match purpose {
            // A long body that waits for its share has all that is left of it.
            Purpose::AckBody => [Some(&self.ack_bodies), small, Some(&self.ack_bodies)],
            Purpose::Ack => [Some(&self.common), small, Some(&self.acks).filter(with_room)],
            Purpose::Request => [Some(&self.common), small, None],
        }
    }
}

impl Held {
    /// Whether both are clones of the same memory, and so belong to one request.
    pub fn is_same(&self, other: &Held) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// How much it is.
    pub fn bytes(&self) -> usize {
        self.0.bytes
    }

    fn units_of(&self, share: &Arc<Semaphore>) -> usize {
        let before = self.0.before.as_ref().map_or(0, |before| before.units_of(share));
        before + if Arc::ptr_eq(self.0.permit.semaphore(), share) { self.0.permit.num_permits() } else { 0 }
    }

    /// Gives back what is more than so many bytes, unless somebody shares it.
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

    /// The bytes of an answer, which hold the memory until they are sent.
    pub fn keep(self, body: Vec<u8>) -> Bytes {
        Bytes::from_owner(Kept { body, _held: self })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn who_takes_much_leaves_room_for_small_requests_and_those_for_acks() {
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
    async fn the_last_holder_gives_back_and_whoever_waits_goes_on() {
        let memory = Memory::new(16 * MIB);
        // More than there is: it goes, alone.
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
    async fn what_is_missing_is_taken_once() {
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
    async fn what_is_left_over_is_given_back() {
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
