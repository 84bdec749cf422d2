//! The least-recently-used order of all registered leases, which decides the lease to evict when the registry is full.
//! Every operation takes constant time.

use std::num::NonZeroU64;

use hashlink::LinkedHashMap;

use crate::ids::PartitionId;

/// Identifies one registered lease in the LRU list. A value is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseTicket(NonZeroU64);

/// The registered leases of all partitions, least recently used first.
#[derive(Debug)]
pub struct LeaseOrder {
    next: NonZeroU64,
    leases: LinkedHashMap<LeaseTicket, PartitionId>,
}

impl Default for LeaseOrder {
    fn default() -> LeaseOrder {
        LeaseOrder { next: NonZeroU64::MIN, leases: LinkedHashMap::new() }
    }
}

impl LeaseOrder {
    /// Adds a new lease of this partition as the most recently used one.
    pub fn enter(&mut self, partition: PartitionId) -> LeaseTicket {
        let ticket = LeaseTicket(self.next);
        self.next = self.next.saturating_add(1);
        self.leases.insert(ticket, partition);
        ticket
    }

    /// Marks a lease as the most recently used one, after it was extended.
    pub fn used(&mut self, ticket: LeaseTicket) {
        self.leases.to_back(&ticket);
    }

    pub fn leave(&mut self, ticket: LeaseTicket) {
        self.leases.remove(&ticket);
    }

    /// Removes and returns the least recently used lease.
    pub fn oldest(&mut self) -> Option<(LeaseTicket, PartitionId)> {
        self.leases.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_lease_goes_first_and_once() {
        let mut order = LeaseOrder::default();
        let tickets: Vec<LeaseTicket> = (0..4).map(|n| order.enter(PartitionId(n))).collect();
        order.used(tickets[0]);
        order.leave(tickets[2]);
        let gone: Vec<i64> = std::iter::from_fn(|| order.oldest()).map(|(_, partition)| partition.0).collect();
        assert_eq!(gone, [1, 3, 0]);
        order.used(tickets[1]);
        assert_eq!(order.oldest(), None, "what was taken out does not come back");
    }
}
