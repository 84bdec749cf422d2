//! The brokers that Regent is compared with, and one driver that sends the same traffic to each of them.
//!
//! A peer only defines how a batch is sent and received. The driver creates the messages, keeps the schedule and checks deliveries.

pub mod driver;
#[cfg(feature = "compare")]
pub mod nats;
pub mod pgq;
#[cfg(feature = "compare")]
pub mod rabbitmq;
pub mod regent;
#[cfg(feature = "compare")]
mod server;
pub mod setup;
mod sql_server;
pub mod sqs;
pub mod table;
mod tally;

use anyhow::Result;

use crate::payload::PayloadPool;
use crate::wire::Part;
use tally::Tally;

/// The durability that a peer is set up for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A push is confirmed when it is on disk.
    Safe,
    /// A push is confirmed before it is on disk.
    Fast,
}

/// A running broker with one empty queue.
pub trait Peer {
    /// A new producer.
    async fn producer(&self) -> Result<impl Producer + use<Self>>;
    /// A new consumer, which takes at most `batch` messages at a time.
    async fn consumer(&self, batch: u32) -> Result<impl Consumer + use<Self>>;
    /// CPU seconds of all its processes so far.
    fn cpu_seconds(&self) -> Option<f64>;
    /// The version that the server reports.
    fn version(&self) -> &str;
}

/// The sending side of a peer's client.
pub trait Producer: Send + 'static {
    /// Returns when the broker has confirmed every message.
    fn push(&mut self, batch: Batch<'_>) -> impl Future<Output = Result<()>> + Send;
}

/// The receiving side of a peer's client.
pub trait Consumer: Send + 'static {
    /// Waits for messages, reports them to the tally, acknowledges them, and returns their number.
    fn take(&mut self, tally: &Tally) -> impl Future<Output = Result<usize>> + Send;
}

/// How messages get their keys, which are partitions or subjects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    /// Each lane is one key.
    OnePerLane,
    /// Each lane has a key for every message of a push.
    OnePerMessage,
    /// Each message has a random one of its lane's keys.
    #[cfg(any(test, feature = "compare"))]
    Random { per_lane: u32 },
}

/// The messages of one push.
#[derive(Clone, Copy)]
pub struct Batch<'a> {
    part: Part,
    keys: Keys,
    due_us: u64,
    pool: &'a PayloadPool,
}

impl Batch<'_> {
    /// The partition or subject of a message. No two lanes share one.
    fn key(self, seq: u32) -> u32 {
        let Part { lane, first, count } = self.part;
        match self.keys {
            Keys::OnePerLane => lane,
            Keys::OnePerMessage => lane * count + (seq - first),
            #[cfg(any(test, feature = "compare"))]
            Keys::Random { per_lane } => {
                use rand::{RngExt, SeedableRng};
                let mut rng = rand::rngs::SmallRng::seed_from_u64(u64::from(lane) << 32 | u64::from(seq));
                lane * per_lane + rng.random_range(0..per_lane)
            }
        }
    }

    /// Each message's number in its lane, and its payload.
    fn messages(self) -> impl Iterator<Item = (u32, Vec<u8>)> {
        (self.part.first..self.part.first + self.part.count).map(move |seq| {
            let mut payload = Vec::new();
            self.pool.write(&mut payload, self.part.lane, seq, self.due_us);
            (seq, payload)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys_of(lane: u32, first: u32, keys: Keys) -> Vec<u32> {
        static POOL: std::sync::LazyLock<PayloadPool> = std::sync::LazyLock::new(|| PayloadPool::new(1, 64));
        let batch = Batch { part: Part { lane, first, count: 3 }, keys, due_us: 0, pool: &POOL };
        batch.messages().map(|(seq, _)| batch.key(seq)).collect()
    }

    #[test]
    fn a_spread_batch_has_a_key_for_each_message_and_reuses_them_in_the_next_push() {
        let spread = [(0, 0), (1, 0), (1, 3)].map(|(lane, first)| keys_of(lane, first, Keys::OnePerMessage));
        assert_eq!(spread, [[0, 1, 2], [3, 4, 5], [3, 4, 5]]);
        assert_eq!(keys_of(1, 3, Keys::OnePerLane), [1, 1, 1]);
    }

    #[test]
    fn random_keys_cover_those_of_their_lane_and_no_others() {
        let keys = (0..100).flat_map(|push| keys_of(2, 3 * push, Keys::Random { per_lane: 10 }));
        assert!(keys.collect::<std::collections::BTreeSet<_>>().into_iter().eq(20..30));
    }
}
