//! Counts the recent bad requests of each client, and decides which clients are throttled.

use std::net::{IpAddr, Ipv6Addr};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use hashlink::LruCache;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use super::pacer::{Pacer, WAITING_MAX};
use crate::http::authentication::RequestIdentity;
use crate::ids::TenantId;

/// The length of the window in which bad requests are counted.
const WINDOW: Duration = Duration::from_secs(10);
/// How long a client stays throttled after it last exceeded the limit on bad requests.
const THROTTLED_FOR: Duration = Duration::from_secs(20);
/// A throttled client stays throttled while it exceeds the limit on bad requests divided by this number. The limit is
/// lower because throttling already slows the client down.
const STAYS_DIVISOR: u32 = 10;
const CLIENTS_MAX: usize = 4096;
/// After this many successful requests, a connection counts as healthy, and its large requests are never slowed down.
const ESTABLISHED_FROM: u32 = 10;
/// The minimum and maximum interval between the large requests of a throttled client.
const LARGE_INTERVAL: Range<Duration> = Duration::from_millis(250)..Duration::from_secs(8);
/// The minimum and maximum interval between the administrative requests of a throttled client.
const ADMINISTRATION_INTERVAL: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(2);

/// A connection's client address and count of successful requests, stored in the extensions of its requests.
#[derive(Debug, Default)]
pub struct Remote {
    address: Option<IpAddr>,
    good: AtomicU32,
}

impl Remote {
    /// `address` is `None` if the client has already disconnected.
    pub fn new(address: Option<IpAddr>) -> Arc<Remote> {
        Arc::new(Remote { address: address.map(|address| address.to_canonical()), good: AtomicU32::new(0) })
    }

    pub fn count_good(&self) {
        if !self.is_established() {
            self.good.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn is_established(&self) -> bool {
        self.good.load(Ordering::Relaxed) >= ESTABLISHED_FROM
    }
}

/// Identifies a client for throttling, by its address, tenant and user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClientId {
    address: IpAddr,
    tenant: TenantId,
    /// The hash of the token's `sub`, or `None` for a request without a token.
    user: Option<u64>,
}

impl ClientId {
    pub(super) fn new(remote: &Remote, identity: Option<&RequestIdentity>) -> ClientId {
        let user = identity.and_then(|identity| Some(identity.token.as_ref()?.sub.as_deref().unwrap_or_default()));
        ClientId {
            address: remote.address.unwrap_or(Ipv6Addr::UNSPECIFIED.into()),
            tenant: identity.map(|identity| identity.tenant).unwrap_or_default(),
            user: user.map(|user| xxh3_64(user.as_bytes())),
        }
    }
}

/// The rate limiters of one throttled client. There are two, so that admin requests do not queue behind uploads.
#[derive(Debug)]
pub(super) struct Pacers {
    pub(super) large: Arc<Pacer>,
    pub(super) administration: Arc<Pacer>,
    /// Limits how many error responses are delayed concurrently.
    pub(super) refusals: Semaphore,
}

#[derive(Debug)]
pub struct Clients {
    bad_max: u32,
    /// The start of each client's time window, and its bad requests in it. Hold this lock to change `throttled`.
    counts: Mutex<LruCache<ClientId, (Instant, u32)>>,
    /// The throttled clients, and when throttling ends. Separate from `counts`, because every request reads this map.
    throttled: DashMap<ClientId, (Instant, Arc<Pacers>)>,
}

impl Clients {
    /// `bad_max` is the number of bad requests allowed in ten seconds. 0 disables throttling.
    pub fn new(bad_max: u32) -> Clients {
        Clients { bad_max, counts: Mutex::new(LruCache::new_unbounded()), throttled: DashMap::new() }
    }

    pub fn is_on(&self) -> bool {
        self.bad_max > 0
    }

    /// Returns the client's rate limiters if it is throttled. `now` is lazy, as most requests do not need it.
    pub(super) fn throttled(&self, client: ClientId, now: impl FnOnce() -> Instant) -> Option<Arc<Pacers>> {
        if self.bad_max == 0 {
            return None;
        }
        let (until, pacers) = &*self.throttled.get(&client)?;
        (now() < *until).then(|| pacers.clone())
    }

    pub(super) fn count_bad(&self, client: ClientId, now: Instant) {
        if self.bad_max == 0 {
            return;
        }
        let mut counts = self.counts.lock();
        let (since, before) = counts.remove(&client).filter(|(since, _)| now < *since + WINDOW).unwrap_or((now, 0));
        counts.insert(client, (since, before.saturating_add(1)));
        if counts.len() > CLIENTS_MAX
            && let Some((quietest, _)) = counts.remove_lru()
        {
            self.throttled.remove(&quietest);
        }
        let pacers = match self.throttled(client, || now) {
            Some(pacers) if before >= self.bad_max / STAYS_DIVISOR => pacers,
            None if before >= self.bad_max => {
                tracing::warn!(address = %client.address, tenant = %client.tenant.0, "client is throttled because it sent too many bad requests");
                Arc::new(Pacers {
                    large: Pacer::new(LARGE_INTERVAL),
                    administration: Pacer::new(ADMINISTRATION_INTERVAL),
                    refusals: Semaphore::new(WAITING_MAX),
                })
            }
            _ => return,
        };
        self.throttled.insert(client, (now + THROTTLED_FOR, pacers));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(nth: usize) -> ClientId {
        ClientId::new(&Remote::new(Some(Ipv6Addr::from_bits(nth as u128).into())), None)
    }

    /// Sends `bad[i]` bad requests in the i-th time window, and returns whether the client is throttled after each.
    fn throttled_after<const N: usize>(bad_max: u32, bad: [u32; N]) -> [bool; N] {
        let (clients, mut now) = (Clients::new(bad_max), Instant::now());
        bad.map(|bad| {
            now += WINDOW;
            (0..bad).for_each(|_| clients.count_bad(client(1), now));
            clients.throttled(client(1), || now).is_some()
        })
    }

    #[test]
    fn many_bad_requests_begin_it_fewer_keep_it_up_and_it_ends_by_itself() {
        assert_eq!(throttled_after(100, [100, 100, 101, 11, 11]), [false, false, true, true, true]);
        assert_eq!(throttled_after(100, [101, 10, 10, 100]), [true, true, false, false]);
        assert_eq!(throttled_after(0, [1000]), [false]);
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "a test")]
    fn very_many_clients_take_bounded_memory() {
        let (clients, now) = (Clients::new(1), Instant::now());
        (0..4 * CLIENTS_MAX).for_each(|nth| clients.count_bad(client(nth / 2), now));
        assert_eq!((clients.counts.lock().len(), clients.throttled.len()), (CLIENTS_MAX, CLIENTS_MAX));
        assert!(clients.throttled(client(2 * CLIENTS_MAX - 1), || now).is_some());
    }
}
