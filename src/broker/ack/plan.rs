//! Groups the items of an ack request by partition and lease. This module does no I/O.

use std::sync::Arc;

use foldhash::HashMap;
use smallvec::SmallVec;

use super::item::{AckError, AckItem, AckItemResult, AckTarget, PresentedLease};
use crate::ids::{IdSpace, NAME_BYTES_MAX, PartitionId};

/// One ack request.
#[derive(Debug)]
pub struct Call {
    pub group_name: Arc<str>,
    /// The items in request order.
    pub items: Vec<AckItem>,
}

/// The items of one ack request that have the same partition and lease. They are decided together.
#[derive(Debug)]
pub struct ItemGroup {
    pub partition: PartitionId,
    pub lease: PresentedLease,
    members: SmallVec<u32, 12>,
}

impl ItemGroup {
    pub fn len(&self) -> usize {
        self.members.len()
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns the indexes of the group's items in the request.
    pub fn members(&self) -> impl Iterator<Item = usize> + '_ {
        self.members.iter().map(|nth| *nth as usize)
    }

    pub fn items<'a>(&'a self, call: &'a Call) -> impl Iterator<Item = &'a AckItem> + Clone {
        self.members.iter().map(|nth| &call.items[*nth as usize])
    }
}

/// An ack request, split into groups of items.
#[derive(Debug)]
pub struct Plan {
    /// One entry per item, in request order: the error if the item is invalid, or `None` if it is still to be applied.
    pub results: Vec<Option<AckItemResult>>,
    /// The valid items, in one list per partition. The lists run concurrently, and each list runs in request order.
    pub lanes: Vec<Vec<ItemGroup>>,
}

/// Groups the items of an ack request by partition and lease, and rejects items with an invalid partition id or
/// consumer group name.
pub fn plan(call: &Call, ids: IdSpace) -> Plan {
    // A group name that is too long or contains NUL cannot have a cursor. Reject it here, because PostgreSQL would
    // report the NUL with a different error.
    let nameable = call.group_name.len() <= NAME_BYTES_MAX && !call.group_name.contains('\0');
    let mut results = vec![None; call.items.len()];
    let mut lanes = Lanes::default();
    let mut last: Option<(&AckItem, (usize, usize))> = None;
    for (nth, item) in call.items.iter().enumerate() {
        let at = match last {
            // Consecutive items usually share their partition and lease, so skip the map lookup for them.
            Some((before, at)) if before.lease == item.lease && before.target == item.target => at,
            _ => {
                let partition = match &item.target {
                    AckTarget::NotUuid(text) => Err(AckError::NotUuid(text.clone())),
                    AckTarget::Partition(wire) => {
                        ids.partition_of(*wire).filter(|_| nameable).ok_or(AckError::ConsumerNotFound)
                    }
                };
                match partition {
                    Ok(partition) => lanes.find_or_add(partition, item.lease, call.items.len() - nth),
                    Err(error) => {
                        results[nth] = Some(AckItemResult::refused(error));
                        continue;
                    }
                }
            }
        };
        lanes.lanes[at.0][at.1].members.push(nth as u32);
        last = Some((item, at));
    }
    Plan { results, lanes: lanes.lanes }
}

/// Groups ack items by partition and lease. Usually all items have the same partition and lease, and then `lane_of` and
/// `group_of` stay empty.
#[derive(Default)]
struct Lanes {
    lanes: Vec<Vec<ItemGroup>>,
    lane_of: HashMap<PartitionId, usize>,
    group_of: HashMap<(PartitionId, PresentedLease), (usize, usize)>,
}

impl Lanes {
    /// Finds or creates the item group for this partition and lease, and returns its position `(i, j)` in
    /// `lanes[i][j]`. `items` is the capacity to allocate for the very first group.
    fn find_or_add(&mut self, partition: PartitionId, lease: PresentedLease, items: usize) -> (usize, usize) {
        if self.lanes.is_empty() {
            self.lanes.push(vec![ItemGroup { partition, lease, members: SmallVec::with_capacity(items) }]);
            return (0, 0);
        }
        let group = || ItemGroup { partition, lease, members: SmallVec::new() };
        if self.group_of.is_empty() {
            let first = &self.lanes[0][0];
            self.lane_of.insert(first.partition, 0);
            self.group_of.insert((first.partition, first.lease), (0, 0));
        }
        let lanes = &mut self.lanes;
        *self.group_of.entry((partition, lease)).or_insert_with(|| {
            let lane = *self.lane_of.entry(partition).or_insert_with(|| {
                lanes.push(Vec::with_capacity(1));
                lanes.len() - 1
            });
            lanes[lane].push(group());
            (lane, lanes[lane].len() - 1)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::ack::resolve::decision::AckStatus;
    use crate::ids::LeaseId;

    fn item(target: AckTarget, lease: PresentedLease) -> AckItem {
        AckItem {
            target,
            lease,
            transaction: None,
            offset: None,
            status: AckStatus::Completed,
            reason: None,
            delay: None,
            limit: Default::default(),
            keeps_lease: false,
            has_started: None,
            is_probe: false,
        }
    }

    #[test]
    fn groups_keep_request_order_within_a_partition() {
        let ids = IdSpace::new(1, 2);
        let on = |key: i64| AckTarget::Partition(ids.partition(PartitionId(key)));
        let lease = |n: u128| PresentedLease::Id(LeaseId(uuid::Uuid::from_u128(n)));
        let items = vec![
            item(on(5), lease(1)),
            item(on(6), lease(1)),
            item(on(5), lease(2)),
            item(AckTarget::parse("nonsense"), lease(1)),
            item(on(5), lease(1)),
            item(AckTarget::Partition(uuid::Uuid::nil()), PresentedLease::Absent),
        ];
        let call = Call { group_name: "g".into(), items };
        let plan = plan(&call, ids);
        let shape: Vec<Vec<(i64, Vec<usize>)>> = plan
            .lanes
            .iter()
            .map(|lane| lane.iter().map(|g| (g.partition.0, g.members().collect())).collect())
            .collect();
        assert_eq!(shape, [vec![(5, vec![0, 4]), (5, vec![2])], vec![(6, vec![1])]]);
        let told: Vec<_> = plan.results.iter().flatten().map(|a| a.outcome.clone()).collect();
        assert_eq!(told, [Err(AckError::NotUuid("nonsense".into())), Err(AckError::ConsumerNotFound)]);
    }

    #[test]
    fn a_name_that_no_cursor_can_have_never_reaches_the_database() {
        let ids = IdSpace::new(1, 2);
        for name in ["a\0b".to_owned(), "x".repeat(NAME_BYTES_MAX + 1)] {
            let target = AckTarget::Partition(ids.partition(PartitionId(1)));
            let call = Call { group_name: name.into(), items: vec![item(target, PresentedLease::Absent)] };
            assert!(plan(&call, ids).lanes.is_empty());
        }
    }
}
