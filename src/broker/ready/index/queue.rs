//! The partitions that may have messages for one consumer group, oldest first and without duplicates.
//!
//! A backlog can span millions of partitions, so the size of an entry matters. Membership is a sparse bitmap: the
//! partitions of a queue mostly have neighbouring ids, and then cost a few bits each.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::uptime::uptime;
use crate::ids::PartitionId;

/// When a [`ReadyQueue`] becomes empty, it frees its memory only if its capacity exceeds this many partitions.
const CAPACITY_KEPT: usize = 4096;

/// A compact timestamp: the milliseconds of [`uptime`].
#[derive(Clone, Copy, Debug)]
struct Stamp(u32);

impl Stamp {
    fn at(now: Instant) -> Stamp {
        Stamp(uptime(now).as_millis() as u32)
    }

    /// Returns the time since this timestamp. The 32-bit value wraps, so the result is correct only below 49 days.
    fn age(self, now: Instant) -> Duration {
        Duration::from_millis(u64::from(Stamp::at(now).0.wrapping_sub(self.0)))
    }
}

#[derive(Debug, Default)]
pub struct ReadyQueue {
    order: VecDeque<(PartitionId, Stamp)>,
    /// A sparse bitmap of the partition ids in `order`. The key is the id divided by 64.
    members: HashMap<i64, u64>,
}

fn block_and_bit(partition: PartitionId) -> (i64, u64) {
    (partition.0 >> 6, 1 << (partition.0 & 63))
}

impl ReadyQueue {
    /// Appends a partition, unless it is in the queue already. Returns whether it was appended.
    pub fn push(&mut self, partition: PartitionId) -> bool {
        let (block, bit) = block_and_bit(partition);
        let word = self.members.entry(block).or_default();
        let is_new = *word & bit == 0;
        if is_new {
            *word |= bit;
            self.order.push_back((partition, Stamp::at(Instant::now())));
        }
        is_new
    }

    /// The partition takes over the age of the one that it displaces, so that [`Self::longest_wait`] does not restart.
    pub fn move_last_to_front(&mut self) {
        if let Some((partition, since)) = self.order.pop_back() {
            let since = self.order.front().map_or(since, |(_, oldest)| *oldest);
            self.order.push_front((partition, since));
        }
    }

    /// Moves a partition to the front if it is among the last that were appended.
    pub fn move_recent_to_front(&mut self, partition: PartitionId) {
        const SEARCHED_MAX: usize = 16_384;
        let from_back = self.order.iter().rev().take(SEARCHED_MAX).position(|(listed, _)| *listed == partition);
        if let Some(entry) = from_back.and_then(|nth| self.order.remove(self.order.len() - 1 - nth)) {
            self.order.push_back(entry);
            self.move_last_to_front();
        }
    }

    /// Moves those of the partitions that are in the queue to its front, in the given order. The ages stay in their
    /// positions.
    pub fn move_to_front(&mut self, partitions: impl Iterator<Item = PartitionId>) {
        let mut unplaced = self.members.clone();
        let is_unplaced = |partition: &PartitionId| {
            let (block, bit) = block_and_bit(*partition);
            unplaced.get_mut(&block).filter(|word| **word & bit != 0).map(|word| *word &= !bit).is_some()
        };
        let order: Vec<PartitionId> = partitions.chain(self.iter()).filter(is_unplaced).collect();
        self.order.iter_mut().zip(order).for_each(|(entry, partition)| entry.0 = partition);
    }

    /// Removes the partition that has waited longest.
    pub fn pop(&mut self) -> Option<PartitionId> {
        let (partition, _) = self.order.pop_front()?;
        let (block, bit) = block_and_bit(partition);
        if let Entry::Occupied(mut word) = self.members.entry(block) {
            *word.get_mut() &= !bit;
            if *word.get() == 0 {
                word.remove();
            }
        }
        if self.order.is_empty() && self.order.capacity() > CAPACITY_KEPT {
            *self = ReadyQueue::default();
        }
        Some(partition)
    }

    /// Removes a partition if it is among the first few, from which the other brokers also take theirs.
    pub fn remove_near_front(&mut self, partition: PartitionId) -> bool {
        const SEARCHED_MAX: usize = 256;
        let position = self.iter().take(SEARCHED_MAX).position(|listed| listed == partition);
        let Some(entry) = position.and_then(|nth| self.order.remove(nth)) else { return false };
        self.order.push_front(entry);
        self.pop().is_some()
    }

    pub fn contains(&self, partition: PartitionId) -> bool {
        let (block, bit) = block_and_bit(partition);
        self.members.get(&block).is_some_and(|word| word & bit != 0)
    }

    pub fn len(&self) -> usize {
        self.order.len()
    }

    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.order.iter().map(|(partition, _)| *partition)
    }

    /// How long the first partition has waited.
    pub fn longest_wait(&self, now: Instant) -> Duration {
        self.order.front().map_or(Duration::ZERO, |(_, since)| since.age(now))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn allocated_bytes(queue: &ReadyQueue) -> usize {
        queue.order.capacity() * size_of::<(PartitionId, Stamp)>() + queue.members.capacity() * size_of::<(i64, u64)>()
    }

    #[test]
    fn a_wide_backlog_takes_little_memory_and_returns_it() {
        let mut queue = ReadyQueue::default();
        let partitions = 1 << 17;
        assert!((0..partitions).all(|id| queue.push(PartitionId(id))));
        assert!(allocated_bytes(&queue) < 17 * partitions as usize);
        assert!((0..partitions).all(|id| queue.pop() == Some(PartitionId(id))));
        assert_eq!(allocated_bytes(&queue), 0);
    }

    #[test]
    fn only_members_move_to_the_front_and_each_only_once() {
        let mut queue = ReadyQueue::default();
        assert!([1, 2, 3, 100].into_iter().all(|id| queue.push(PartitionId(id))));
        queue.move_to_front([100, 7, 2, 100].into_iter().map(PartitionId));
        assert!(std::iter::from_fn(|| queue.pop()).eq([100, 2, 1, 3].map(PartitionId)));
    }

    proptest! {
        /// In each step, `Some(id)` pushes that partition and `None` pops one.
        #[test]
        fn it_behaves_like_a_list_without_duplicates(steps in prop::collection::vec(prop::option::of(-70..140_i64), 0..400)) {
            let (mut queue, mut list) = (ReadyQueue::default(), VecDeque::new());
            for step in steps {
                if let Some(partition) = step.map(PartitionId) {
                    let is_listed = list.contains(&partition);
                    prop_assert_eq!(queue.contains(partition), is_listed);
                    prop_assert_eq!(queue.push(partition), !is_listed);
                    list.extend((!is_listed).then_some(partition));
                } else {
                    prop_assert_eq!(queue.pop(), list.pop_front());
                }
                prop_assert!(queue.iter().eq(list.iter().copied()));
                prop_assert!(queue.members.len() <= queue.len());
            }
        }
    }
}
