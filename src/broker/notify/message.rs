//! What brokers say to each other, and what of it waits to be said: one message for many partitions of a queue, numbered by
//! its sender, within what PostgreSQL takes as the payload of a notification.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use uuid::Uuid;

use crate::broker::messages::landed::Appended;
use crate::ids::{GroupId, LeaseMark, PartitionId, QueueId, QueueName, TenantId};

/// PostgreSQL refuses payloads of 8,000 bytes.
const PAYLOAD_BYTES_MAX: usize = 7_900;
/// Partitions per message: their ids fit the payload whatever their length.
const PARTITIONS_PER_MESSAGE: usize = 350;
/// The same of ended leases, which are named beside.
const LEASES_PER_MESSAGE: usize = 240;
/// Groups per message, likewise.
pub const GROUPS_PER_MESSAGE: usize = 500;
/// Partitions that may wait to be announced; more and the whole queue is announced instead.
const PENDING_PARTITIONS_MAX: usize = 20_000;

/// One announcement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Word {
    /// I have just started: answer by remembering me.
    Hello,
    /// I am here, and this is the number of my last word.
    Beat,
    /// Messages landed in these partitions of a queue.
    Landed(i32, Vec<i64>),
    /// Messages landed somewhere in a queue: too many partitions to name.
    LandedWidely(i32),
    /// Leases of a group on these partitions ended with everything done.
    Released(i32, Vec<i64>),
    /// A lease ended, and its messages come again after so many milliseconds: group, partition.
    Returned(i32, i64, u64),
    /// Empty partitions of these queues were removed.
    Emptied(Vec<i32>),
    /// The options of a queue changed.
    Configured(WiredName),
    /// A queue was deleted.
    Deleted(WiredName, i32),
    /// The cursors or the registration of these groups were moved or deleted.
    GroupsChanged(Vec<i32>),
    /// One cursor was moved: queue, group, partition.
    CursorMoved(i32, i32, i64),
    /// A switch was turned and is on record: read it, and say so with this number.
    SwitchTurned(u64),
    /// The switches were read after this broker's question of that number.
    SwitchesRead(Uuid, u64),
    /// A word of a later version.
    #[serde(skip)]
    Unknown,
}

/// A queue in a word: those of the default tenant by their name alone, as brokers of before say it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum WiredName {
    /// Of the default tenant.
    Default(String),
    /// Of another one.
    Of(Uuid, String),
}

impl From<QueueName<&str>> for WiredName {
    fn from(QueueName { tenant, name }: QueueName<&str>) -> WiredName {
        match tenant {
            TenantId::DEFAULT => WiredName::Default(name.to_owned()),
            tenant => WiredName::Of(tenant.0, name.to_owned()),
        }
    }
}

impl From<WiredName> for QueueName {
    fn from(name: WiredName) -> QueueName {
        match name {
            WiredName::Default(name) => QueueName { tenant: TenantId::DEFAULT, name },
            WiredName::Of(tenant, name) => QueueName { tenant: TenantId(tenant), name },
        }
    }
}

/// A word on its way.
#[derive(Serialize, Deserialize)]
pub struct Envelope {
    /// Its sender.
    pub from: Uuid,
    /// Its place among the words of its sender, from 1.
    pub number: u64,
    /// What it says.
    pub word: Word,
    /// Of [`Word::Released`]: which lease ended on each of its partitions. Brokers of before neither say nor hear it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leases: Vec<Option<u32>>,
}

impl Envelope {
    /// Reads a payload. Of a word that this version does not know, sender and number still count.
    pub fn read(payload: &str) -> Option<Envelope> {
        #[derive(Deserialize)]
        struct Outside {
            from: Uuid,
            number: u64,
        }
        let known: Option<Envelope> = serde_json::from_str(payload).ok();
        known.or_else(|| {
            tracing::debug!(payload, "received a notification that this version does not understand");
            let Outside { from, number } = serde_json::from_str(payload).ok()?;
            Some(Envelope { from, number, word: Word::Unknown, leases: Vec::new() })
        })
    }
}

/// What waits to be said.
#[derive(Debug)]
pub struct Outbox {
    from: Uuid,
    pending: Mutex<Pending>,
    filled: Notify,
    /// Number of the last word.
    said: AtomicU64,
    /// Something landed, or was freed, while nobody else was known of: whoever comes later has missed it.
    kept_to_itself: AtomicBool,
}

#[derive(Debug, Default)]
struct Pending {
    landed: BTreeMap<QueueId, Option<BTreeSet<PartitionId>>>,
    released: BTreeMap<GroupId, BTreeSet<(PartitionId, Option<LeaseMark>)>>,
    partitions: usize,
    words: Vec<Word>,
}

impl Outbox {
    /// Of a broker that has said nothing yet.
    pub fn new(from: Uuid) -> Outbox {
        Outbox {
            from,
            pending: Mutex::default(),
            filled: Notify::new(),
            said: AtomicU64::new(0),
            kept_to_itself: AtomicBool::new(false),
        }
    }

    /// Whose words these are.
    pub fn from(&self) -> Uuid {
        self.from
    }

    /// Takes a word in.
    pub fn say(&self, word: Word) {
        self.pending.lock().words.push(word);
        self.filled.notify_one();
    }

    /// Messages were committed here; past a bound the queue is named, not its partitions.
    pub fn landed(&self, appended: &[Appended]) {
        let mut pending = self.pending.lock();
        for append in appended {
            if pending.partitions >= PENDING_PARTITIONS_MAX {
                pending.landed.insert(append.queue, None);
            } else if let Some(set) = pending.landed.entry(append.queue).or_insert_with(|| Some(BTreeSet::new()))
                && set.insert(append.partition)
            {
                pending.partitions += 1;
            }
        }
        drop(pending);
        self.filled.notify_one();
    }

    /// A lease ended here with everything done. Past a bound it is left out, and the next word shows a gap.
    pub fn released(&self, group: GroupId, partition: PartitionId, lease: Option<LeaseMark>) {
        let mut pending = self.pending.lock();
        if pending.partitions >= PENDING_PARTITIONS_MAX {
            self.keep_to_itself();
        } else if pending.released.entry(group).or_default().insert((partition, lease)) {
            pending.partitions += 1;
        }
        drop(pending);
        self.filled.notify_one();
    }

    /// Something happened here and nobody is told: the next word shows a gap.
    pub fn keep_to_itself(&self) {
        self.kept_to_itself.store(true, Ordering::Release);
    }

    /// Waits until something was taken in.
    pub async fn filled(&self) {
        self.filled.notified().await;
    }

    /// Everything that waits, numbered and ready to be sent.
    pub fn take(&self) -> Vec<(u64, String)> {
        let Pending { landed, released, words, .. } = std::mem::take(&mut *self.pending.lock());
        let mut all: Vec<(Word, Vec<Option<u32>>)> = words.into_iter().map(unleased).collect();
        for (group, set) in released {
            let ended: Vec<_> = set.into_iter().map(|(partition, lease)| (partition.0, lease.map(|l| l.0))).collect();
            all.extend(ended.chunks(LEASES_PER_MESSAGE).map(|chunk| {
                let (partitions, leases) = chunk.iter().copied().unzip();
                (Word::Released(group.0, partitions), leases)
            }));
        }
        for (queue, partitions) in landed {
            match partitions {
                None => all.push(unleased(Word::LandedWidely(queue.0))),
                Some(set) => {
                    let ids: Vec<i64> = set.into_iter().map(|p| p.0).collect();
                    let landed = |chunk: &[i64]| unleased(Word::Landed(queue.0, chunk.to_vec()));
                    all.extend(ids.chunks(PARTITIONS_PER_MESSAGE).map(landed));
                }
            }
        }
        if all.is_empty() {
            return Vec::new();
        }
        if self.kept_to_itself.swap(false, Ordering::AcqRel) {
            // A number that nobody hears.
            self.said.fetch_add(1, Ordering::AcqRel);
        }
        let from = self.from;
        let payloads = all.into_iter().filter_map(|(word, leases)| {
            let number = self.said.fetch_add(1, Ordering::AcqRel) + 1;
            serde_json::to_string(&Envelope { from, number, word, leases }).ok().map(|payload| (number, payload))
        });
        payloads.filter(|(_, payload)| payload.len() <= PAYLOAD_BYTES_MAX).collect()
    }
}

fn unleased(word: Word) -> (Word, Vec<Option<u32>>) {
    (word, Vec::new())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn every_word_survives_the_wire_and_fits_the_payload() {
        for word in [
            Word::Hello,
            Word::Beat,
            Word::Landed(i32::MAX, vec![i64::MAX; PARTITIONS_PER_MESSAGE]),
            Word::LandedWidely(1),
            Word::Released(i32::MAX, vec![i64::MAX; LEASES_PER_MESSAGE]),
            Word::Returned(i32::MAX, i64::MAX, u64::MAX),
            Word::Emptied(vec![i32::MAX; GROUPS_PER_MESSAGE]),
            Word::Configured(WiredName::Default("q".repeat(1024))),
            Word::Deleted(WiredName::Of(Uuid::max(), "\"".repeat(1024)), 2),
            Word::GroupsChanged(vec![i32::MAX; GROUPS_PER_MESSAGE]),
            Word::CursorMoved(i32::MAX, i32::MAX, i64::MAX),
            Word::SwitchTurned(u64::MAX),
            Word::SwitchesRead(Uuid::max(), u64::MAX),
        ] {
            let leases = if matches!(word, Word::Released(..)) { LEASES_PER_MESSAGE } else { 0 };
            let leases = vec![Some(u32::MAX); leases];
            let envelope = Envelope { from: Uuid::nil(), number: u64::MAX, word: word.clone(), leases };
            let text = serde_json::to_string(&envelope).unwrap();
            assert!(text.len() <= PAYLOAD_BYTES_MAX, "{}", text.len());
            assert_eq!(serde_json::from_str::<Envelope>(&text).unwrap().word, word);
        }
    }
}
