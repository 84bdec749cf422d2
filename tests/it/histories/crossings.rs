//! Compares each ack mode, as it goes through a crossing, with the serial mode on a database that goes through none.

use super::{Destination, GROUPS, Lockstep, PARTITIONS, ROADS, STEPS, Step};
use crate::harness::crossings::{Deployment, PlainCrossing};
use crate::harness::{Client, Road, TestBroker, seeds};

fn road_of(seed: u64) -> Road {
    ROADS[1 + seed as usize % (ROADS.len() - 1)]
}

impl<'a> Lockstep<'a> {
    async fn cross(&mut self, deployment: &'a Deployment, crossing: PlainCrossing) {
        let queue = self.lanes[1].queue.clone();
        if crossing.loses_steps() {
            let mut lost = self.clone();
            lost.lanes.remove(0);
            deployment.cross(crossing, &[&queue], lost.take_random(STEPS)).await;
            self.rng = lost.rng;
        } else {
            deployment.cross(crossing, &[&queue], self.take_random(STEPS)).await;
        }
        self.story.push(format!("{crossing:?} has ended"));
        if crossing.copies() {
            // A copy has no leases, and earlier batches have the wrong partition ids for it.
            self.lanes[0].touch("worker_id = NULL, lease_expires_at = NULL, batch_end = NULL", "true").await;
            self.is_calm = false;
            self.lanes.iter_mut().for_each(|lane| lane.batches.clear());
            (self.lanes[1].broker, self.lanes[1].db) = (&deployment.clients()[0], deployment.db());
            // Retention postpones the partitions whose old rows are still needed. A copy does not inherit that schedule,
            // so it would delete rows that have since been released earlier than the original.
            for lane in &self.lanes {
                lane.db.revisit_queue(&lane.queue).await;
                lane.swept().await;
            }
        }
    }

    /// Compares every group's backlog, and then all retained messages.
    async fn read_everything(&mut self) {
        for group in GROUPS {
            self.take(Step::Release).await;
            for step in [Step::Expire, Step::Seek { group, partition: None, to: Destination::Beginning }] {
                self.take(step).await;
                for partition in PARTITIONS {
                    self.take(Step::Pop { partition, group, batch: 1000, auto_ack: false }).await;
                }
            }
        }
    }
}

async fn run(deployment: &Deployment, seed: u64) -> Result<(), String> {
    let (crossing, oracle) = (PlainCrossing::of(seed), TestBroker::sweeping(ROADS[0]).await);
    let client: &Client = &oracle;
    let lanes = vec![(ROADS[0], client, &oracle.db), (road_of(seed), &deployment.clients()[0], deployment.db())];
    let mut history = Lockstep::begin(seed, lanes).await;
    history.ignores_times = crossing.changes_clock();
    history.take_random(2 * STEPS).await;
    Box::pin(history.cross(deployment, crossing)).await;
    history.take_random(2 * STEPS).await;
    history.read_everything().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/randomized runs it"]
async fn ack_modes_agree_through_crossings() {
    for seed in seeds(5) {
        let (registry, fusion) = match road_of(seed) {
            Road::Fused => ("true", "true"),
            Road::RegistryOnly => ("true", "false"),
            Road::ResolutionOnly | Road::Serial => ("false", "false"),
        };
        let settings =
            [("REGENT_ACK_REGISTRY", registry), ("REGENT_GUARDED_WRITES", registry), ("REGENT_ACK_FUSION", fusion)];
        Deployment::run_histories_with(&settings, [seed], run).await;
    }
}
