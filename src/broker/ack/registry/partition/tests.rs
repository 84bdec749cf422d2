//! Tests the memory size of a partition actor. Starting and stopping are tested in `registry/tests.rs`.

use crate::broker::ack::registry::partition::*;

#[test]
fn an_actor_and_its_lease_are_small() {
    // These sizes count against the lease registry's memory limit. `benches/lease_memory.rs` measures what actix adds.
    assert!(size_of::<PartitionActor>() <= 128, "{}", size_of::<PartitionActor>());
    assert!(size_of::<(LeaseGrant, Reserved)>() <= 192, "{}", size_of::<(LeaseGrant, Reserved)>());
}
