//! The crossings that need no knowledge of a history's operations. A model needs only two rules for them: leases can end, and steps
//! can be lost.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::Deployment;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlainCrossing {
    Move,
    /// The history's queues are exported, deleted and imported.
    Restore,
    Failover,
    ClockAhead,
    ClockBehind,
}

impl PlainCrossing {
    const ALL: [PlainCrossing; 5] = [Self::Move, Self::Restore, Self::Failover, Self::ClockAhead, Self::ClockBehind];

    /// The crossing of a history that has only one. Ten consecutive seeds give every crossing on one broker and on two.
    pub fn of(seed: u64) -> PlainCrossing {
        Self::ALL[seed as usize % Self::ALL.len()]
    }

    /// Every crossing once, in an order that depends on the seed.
    pub fn shuffled(seed: u64) -> [PlainCrossing; 5] {
        let mut all = Self::ALL;
        all.shuffle(&mut StdRng::seed_from_u64(seed));
        all
    }

    /// Whether the history continues in a copy, which has no leases and other partition ids.
    pub fn copies(self) -> bool {
        matches!(self, Self::Move | Self::Restore)
    }

    pub fn changes_clock(self) -> bool {
        matches!(self, Self::ClockAhead | Self::ClockBehind)
    }

    /// Whether the steps that are passed to [`Deployment::cross`] are undone.
    pub fn loses_steps(self) -> bool {
        self == Self::Failover
    }
}

impl Deployment {
    /// Carries out a crossing. `steps` run before a copy, after replication has stopped, or while the clock is wrong. Afterwards, use
    /// the new [`Deployment::clients`] and [`Deployment::db`].
    pub async fn cross<T>(&self, crossing: PlainCrossing, queues: &[&str], steps: impl Future<Output = T>) -> T {
        println!("crossing: {crossing:?}");
        match crossing {
            PlainCrossing::Move => {
                let outcome = steps.await;
                self.move_tenant().await;
                outcome
            }
            PlainCrossing::Restore => {
                let outcome = steps.await;
                for queue in self.db().queue_names().await.iter().filter(|name| queues.contains(&name.as_str())) {
                    self.restore(queue, queue).await;
                }
                outcome
            }
            PlainCrossing::Failover => {
                let standby = self.stop_replication().await;
                let outcome = steps.await;
                self.fail_over(standby).await;
                outcome
            }
            PlainCrossing::ClockAhead | PlainCrossing::ClockBehind => {
                self.jump_clock(crossing == PlainCrossing::ClockAhead).await;
                let outcome = steps.await;
                self.correct_clock().await;
                outcome
            }
        }
    }
}
