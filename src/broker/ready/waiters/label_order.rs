//! Decides which queue a pop by label tries next. It does no I/O and takes no lock.
//!
//! Pops try the highest `priority` first, and queues of equal priority take turns. So that no queue starves, a *relief*
//! pop regularly ignores the priorities, and starts with the queue that has waited longest. A worker that
//! has no slot to spare for a lower priority declines the relief, which then falls to a later pop.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use foldhash::{HashMap, HashSet};

use crate::ids::QueueId;

/// A relief pop follows this many consecutive pops that passed over a queue of lower priority.
const PASSED_OVER_MAX: u32 = 10;

/// Sorts the highest priority first.
pub(super) type Rank = Reverse<i32>;

/// A queue's place in the round-robin order. A lower position has waited longer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(u64);

/// The queues that may have messages, in both orders.
#[derive(Debug, Default)]
pub(super) struct LabelOrder {
    listed: HashMap<QueueId, (Rank, Position)>,
    by_rank: BTreeMap<(Rank, Position), QueueId>,
    by_position: BTreeMap<Position, QueueId>,
    last_position: Position,
    passed_over: u32,
}

/// The progress of one pop through the queues.
#[derive(Debug, Default)]
pub struct Sweep {
    declines_relief: bool,
    is_relief: bool,
    /// The highest rank, if the relief has passed over it for the queue that was visited last.
    higher_rank: Option<Rank>,
    visited: HashSet<QueueId>,
    /// The rank of the queue that was visited last.
    rank: Rank,
    /// Whether the pop has messages. It then keeps to `rank`.
    has_messages: bool,
}

impl Sweep {
    pub fn new(declines_relief: bool) -> Sweep {
        Sweep { declines_relief, ..Sweep::default() }
    }

    /// The priority that this pop has passed over, so that the queue which it visited last does not starve.
    pub fn higher_priority(&self) -> Option<i32> {
        self.higher_rank.map(|Reverse(priority)| priority)
    }
}

impl LabelOrder {
    pub(super) fn len(&self) -> usize {
        self.listed.len()
    }

    /// Adds a queue behind all others, unless it is listed already.
    pub(super) fn list(&mut self, queue: QueueId, rank: Rank) {
        if !self.listed.contains_key(&queue) {
            self.last_position.0 += 1;
            self.insert(queue, rank, self.last_position);
        }
    }

    pub(super) fn unlist(&mut self, queue: QueueId) -> Option<(Rank, Position)> {
        let place = self.listed.remove(&queue)?;
        self.by_rank.remove(&place);
        self.by_position.remove(&place.1);
        Some(place)
    }

    pub(super) fn set_rank(&mut self, queue: QueueId, rank: Rank) {
        if let Some((_, position)) = self.unlist(queue) {
            self.insert(queue, rank, position);
        }
    }

    /// Gives a queue back the turn that [`Self::visit_next`] took from it. Moving it ahead of all queues instead would
    /// let it take every relief pop.
    pub(super) fn put_back(&mut self, queue: QueueId, position: Position) {
        if let Some((rank, current)) = self.unlist(queue) {
            self.insert(queue, rank, position.min(current));
        }
    }

    /// Returns the next queue that the pop has not tried, with its former position. The queue moves behind all others.
    pub(super) fn visit_next(&mut self, sweep: &mut Sweep) -> Option<(QueueId, Position)> {
        let is_relief_due = self.passed_over >= PASSED_OVER_MAX && !self.listed.is_empty();
        if is_relief_due && sweep.visited.is_empty() && !sweep.declines_relief {
            (sweep.is_relief, self.passed_over) = (true, 0);
        }
        let is_new = |queue: &QueueId| !sweep.visited.contains(queue);
        let queue = if sweep.has_messages {
            let equals = self.by_rank.range((sweep.rank, Position(0))..=(sweep.rank, Position(u64::MAX)));
            equals.map(|(_, queue)| *queue).find(is_new)
        } else if sweep.is_relief {
            self.by_position.values().copied().find(is_new)
        } else {
            self.by_rank.values().copied().find(is_new)
        }?;
        let (rank, position) = self.unlist(queue)?;
        self.list(queue, rank);
        sweep.visited.insert(queue);
        sweep.rank = rank;
        if sweep.is_relief && !sweep.has_messages {
            sweep.higher_rank =
                self.by_rank.keys().next().map(|(highest, _)| *highest).filter(|highest| *highest < rank);
        }
        Some((queue, position))
    }

    /// Records that the queue which the pop visited last had messages for it.
    pub(super) fn note_served(&mut self, sweep: &mut Sweep) {
        if !std::mem::replace(&mut sweep.has_messages, true) && !sweep.is_relief {
            let has_lower = self.by_rank.last_key_value().is_some_and(|((lowest, _), _)| *lowest > sweep.rank);
            self.passed_over = if has_lower { self.passed_over.saturating_add(1) } else { 0 };
        }
    }

    fn insert(&mut self, queue: QueueId, rank: Rank, position: Position) {
        self.listed.insert(queue, (rank, position));
        self.by_rank.insert((rank, position), queue);
        self.by_position.insert(position, queue);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists one queue for each priority. Its id is its index.
    fn order(priorities: &[i32]) -> LabelOrder {
        let mut order = LabelOrder::default();
        (0..).zip(priorities).for_each(|(queue, priority)| order.list(QueueId(queue), Reverse(*priority)));
        order
    }

    /// Imitates a pop that gets messages from up to `queues` queues, and from none of `empty`.
    fn pop(order: &mut LabelOrder, queues: usize, empty: &[i32]) -> Vec<i32> {
        let (mut sweep, mut served) = (Sweep::default(), Vec::new());
        while served.len() < queues
            && let Some((QueueId(queue), _)) = order.visit_next(&mut sweep)
        {
            if !empty.contains(&queue) {
                order.note_served(&mut sweep);
                served.push(queue);
            }
        }
        served
    }

    #[test]
    fn equal_priorities_take_turns_and_every_eleventh_pop_serves_the_longest_waiting() {
        let mut order = order(&[-1, 5, 9, 9]);
        let served: Vec<i32> = (0..33).flat_map(|_| pop(&mut order, 1, &[])).collect();
        let urgent = [2, 3].repeat(5);
        assert_eq!(served, [&urgent[..], &[0], &urgent, &[1], &urgent, &[0]].concat());
    }

    #[test]
    fn a_pop_keeps_to_the_priority_of_its_first_messages() {
        let mut order = order(&[0, 9, 0, 9]);
        assert_eq!(pop(&mut order, 9, &[]), [1, 3]);
        assert_eq!(pop(&mut order, 9, &[1, 3]), [0, 2], "queues that stay listed without messages hold up no other");
        assert_eq!(pop(&mut order, 9, &[0, 1, 2, 3]), [0; 0]);
        (0..PASSED_OVER_MAX).for_each(|_| assert_eq!(pop(&mut order, 9, &[]), [1, 3]));
        assert_eq!(pop(&mut order, 9, &[]), [0, 2]);
    }

    #[test]
    fn only_one_of_several_concurrent_pops_is_a_relief() {
        let mut order = order(&[0, 9]);
        (0..PASSED_OVER_MAX).for_each(|_| drop(pop(&mut order, 1, &[])));
        let mut first_visit = || order.visit_next(&mut Sweep::default()).map(|(queue, _)| queue.0);
        assert_eq!([first_visit(), first_visit(), first_visit()], [Some(0), Some(1), Some(1)]);
    }

    #[test]
    fn queues_that_are_put_back_do_not_take_the_relief() {
        let mut order = order(&[9, 9, 0]);
        let mut pop_and_put_back = || {
            let mut sweep = Sweep::default();
            let (served, _) = order.visit_next(&mut sweep).unwrap();
            order.note_served(&mut sweep);
            if let Some((queue, position)) = order.visit_next(&mut sweep) {
                order.put_back(queue, position);
            }
            served.0
        };
        assert_eq!([(); 11].map(|()| pop_and_put_back()), [0, 1, 0, 1, 0, 1, 0, 1, 0, 1, 2]);
    }

    #[test]
    fn a_changed_priority_applies_to_the_next_pop() {
        let mut order = order(&[1, 0]);
        order.set_rank(QueueId(1), Reverse(2));
        assert_eq!(pop(&mut order, 9, &[]), [1]);
    }
}
