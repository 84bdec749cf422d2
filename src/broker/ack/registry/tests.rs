//! Tests how partition actors start and stop, and the memory limit of the lease registry.

use std::time::Duration;

use super::lease::EXPIRY_MARGIN;
use super::lease::Fingerprint;
use super::lease::tests::{grant as group_grant, lease_id as holder};
use crate::broker::ack::registry::*;
use crate::ids::{Offset, TransactionHash};

fn registry(bytes_max: usize) -> Arc<LeaseRegistry> {
    LeaseRegistry::new(Arbiters::start(1).unwrap(), Vec::new(), bytes_max, Arc::new(AckMeter::new()))
}

fn ids(count: u128) -> Fingerprint {
    Fingerprint::of((0..count).map(TransactionHash))
}

fn grant(partition: i64, lease_id: u128, expires: Instant) -> LeaseGrant {
    let (partition, committed, batch_end) = (PartitionId(partition), Offset(-1), Offset(1));
    LeaseGrant { partition, group_name: "g".into(), committed, batch_end, ..group_grant(1, lease_id, expires, &[0, 1]) }
}

fn later() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

async fn ask(registry: &LeaseRegistry, partition: i64, lease_id: u128) -> Result<Offset, Miss> {
    match registry.cover(PartitionId(partition), "g".into(), holder(lease_id), ids(2), None)?.await.unwrap() {
        Covered::Miss(miss) => Err(miss),
        Covered::Hit(hit) => Ok(hit.advance.batch_end),
        Covered::Flushed(..) => unreachable!("there are no shards"),
    }
}

/// Waits until an actor thread has made `condition` true, without sleeping.
async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn an_actor_lives_as_long_as_it_holds_a_lease() {
    let registry = registry(1 << 20);
    assert_eq!(ask(&registry, 1, 1).await, Err(Miss::Unknown));
    registry.granted(grant(1, 1, later()));
    assert!(registry.knows(PartitionId(1)) && registry.actors() == 1);
    assert_eq!(ask(&registry, 1, 2).await, Err(Miss::OtherLease));
    assert_eq!(ask(&registry, 1, 1).await, Ok(Offset(1)));
    until(|| registry.actors() == 0 && registry.bytes.load(Ordering::Relaxed) == 0).await;
    assert_eq!(ask(&registry, 1, 1).await, Err(Miss::Unknown));
}

#[tokio::test]
async fn every_grant_is_found_however_often_the_actor_comes_and_goes() {
    let registry = registry(1 << 20);
    for round in 0..3000 {
        // The actor that held the previous iteration's lease may be at any stage of stopping.
        registry.granted(grant(1, round, later()));
        assert_eq!(ask(&registry, 1, round).await, Ok(Offset(1)), "round {round}");
    }
    until(|| registry.actors() == 0 && registry.bytes.load(Ordering::Relaxed) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn grants_and_acks_from_all_sides_lose_nothing_but_speed() {
    let registry = registry(1 << 20);
    let mut tasks = tokio::task::JoinSet::new();
    for side in 0..4u128 {
        let registry = registry.clone();
        tasks.spawn(async move {
            let mut found = 0;
            for round in 0..500 {
                let lease_id = side * 1000 + round;
                registry.granted(grant(1, lease_id, later()));
                // Another task may have replaced this lease, because a group has only one lease per partition.
                found += u32::from(ask(&registry, 1, lease_id).await.is_ok());
            }
            found
        });
    }
    let found: u32 = tasks.join_all().await.into_iter().sum();
    assert!(found > 100, "only {found} of 2000");
    registry.forget_group(GroupId(1));
    until(|| registry.actors() == 0 && registry.bytes.load(Ordering::Relaxed) == 0).await;
}

#[tokio::test]
async fn an_expired_lease_goes_by_itself_and_an_extended_one_stays() {
    let registry = registry(1 << 20);
    let past = Instant::now().checked_sub(EXPIRY_MARGIN).unwrap();
    registry.granted(grant(1, 1, past));
    registry.granted(grant(2, 2, past + Duration::from_millis(300)));
    registry.extended(holder(2), &[PartitionId(2), PartitionId(3)], later());
    until(|| !registry.knows(PartitionId(1))).await;
    assert_eq!(ask(&registry, 2, 2).await, Ok(Offset(1)));
}

#[tokio::test]
async fn what_ended_elsewhere_is_dropped() {
    let registry = registry(1 << 20);
    registry.granted(grant(1, 1, later()));
    registry.dropped(PartitionId(1), GroupId(1), Some(holder(9)));
    assert_eq!(ask(&registry, 1, 2).await, Err(Miss::OtherLease), "another lease was dropped");
    registry.dropped(PartitionId(1), GroupId(1), Some(holder(1)));
    assert_eq!(ask(&registry, 1, 1).await.unwrap_err(), Miss::Unknown);
    registry.granted(grant(2, 1, later()));
    registry.granted(grant(3, 1, later()));
    registry.forget_queue(QueueId(2));
    registry.forget_queue(QueueId(1));
    until(|| registry.actors() == 0).await;
}

const ONE: usize = ACTOR_BYTES + LEASE_BYTES + 1;

#[tokio::test]
async fn near_the_memory_limit_the_least_recently_used_leases_are_evicted() {
    let registry = registry(32 * ONE);
    let filled = |leases: usize| registry.actors() == leases && registry.bytes.load(Ordering::Relaxed) == leases * ONE;
    for partition in 0..100 {
        registry.granted(grant(partition, 1, later()));
        // Eviction keeps one sixteenth of the memory limit free, which is two of the 32 leases.
        until(|| filled((partition as usize + 1).min(30))).await;
        if partition >= 10 {
            // This lease is extended in every round, so it is never the least recently used one.
            registry.extended(holder(1), &[PartitionId(10)], later());
            assert_eq!(ask(&registry, 10, 2).await, Err(Miss::OtherLease), "the extension has been seen");
        }
    }
    let known: Vec<i64> = (0..100).filter(|partition| registry.knows(PartitionId(*partition))).collect();
    assert_eq!(known, [10].into_iter().chain(71..100).collect::<Vec<_>>());
    assert_eq!(ask(&registry, 99, 1).await, Ok(Offset(1)));
    registry.forget_group(GroupId(1));
    until(|| registry.actors() == 0 && registry.bytes.load(Ordering::Relaxed) == 0).await;
    assert_eq!(registry.order.lock().oldest(), None, "the order forgets with the registry");
}

#[tokio::test]
async fn eviction_removes_only_one_of_the_leases_of_a_partition() {
    let lease = LEASE_BYTES + 2;
    let registry = registry(ACTOR_BYTES * 2 + 16 * lease);
    // The number of leases that fit before eviction starts. From the memory limit, subtract the sixteenth that eviction
    // keeps free, the existing actor, and room for one more actor.
    let kept = (registry.bytes_max - registry.bytes_max / HEADROOM - 2 * ACTOR_BYTES) / lease;
    let group = |n: i32| LeaseGrant { group: GroupId(n), group_name: format!("{n:02}").into(), ..grant(1, 1, later()) };
    for n in 0..40 {
        registry.granted(group(n));
        let used = ACTOR_BYTES + (n as usize + 1).min(kept) * lease;
        until(|| registry.bytes.load(Ordering::Relaxed) == used).await;
    }
    assert_eq!(registry.actors(), 1);
    let ask = async |n: i32| {
        let result = registry.cover(PartitionId(1), format!("{n:02}").into(), holder(1), ids(2), None).unwrap();
        matches!(result.await.unwrap(), Covered::Hit(_))
    };
    assert!(!ask(0).await, "the oldest went");
    assert!(!ask(39 - kept as i32).await && ask(40 - kept as i32).await && ask(39).await, "the newest stayed");
}

#[tokio::test]
async fn the_memory_bound_holds_while_the_actors_stand_still_and_is_given_back() {
    let registry = registry(32 * ONE);
    let (go_on, wait) = std::sync::mpsc::channel::<()>();
    registry.arbiters.of(0).spawn(async move {
        let _ = wait.recv();
    });
    for partition in 0..100 {
        registry.granted(grant(partition, 1, later()));
        assert!(registry.bytes.load(Ordering::Relaxed) <= 32 * ONE);
    }
    assert_eq!(registry.actors(), 32, "the rest is not registered");
    go_on.send(()).unwrap();
    registry.forget_group(GroupId(1));
    until(|| registry.actors() == 0 && registry.bytes.load(Ordering::Relaxed) == 0).await;
    registry.granted(grant(7, 1, later()));
    assert_eq!(ask(&registry, 7, 1).await, Ok(Offset(1)));
}

#[tokio::test]
async fn a_stopped_system_only_costs_the_fast_path() {
    let registry = registry(1 << 20);
    registry.granted(grant(1, 1, later()));
    assert!(registry.knows(PartitionId(1)));
    registry.stop();
    assert_eq!(ask(&registry, 1, 1).await, Err(Miss::Unknown));
}
