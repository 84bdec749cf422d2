//! Histories with moves, imports, failovers and clock jumps. `harness::crossings` carries them out, and this module applies them to the
//! model. Each one is followed by a comparison of the rows and a liveness check.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::test_runner::TestCaseError;
use serde_json::json;

use super::model::{Options, Status};
use super::ops::{self, Answer, Consumer, Destination, Op, Via};
use super::watched::{GROUPS, PARTITIONS};
use super::{Run, coverage, retries};
use crate::harness::crossings::{Deployment, JUMP_SECONDS};
use crate::harness::{Popped, draw, seeds};

const HISTORIES: u64 = 1;

#[derive(Clone, Debug)]
pub enum Crossing {
    Move,
    /// The queue is exported, deleted and imported.
    Restore,
    /// The queue is imported under another name. Time passes for both queues, and the copy is consumed at the end.
    Copy,
    /// A failover loses the commits of these steps. A consumer may wait through it.
    Failover {
        lost: Vec<Op>,
        waiting: Option<Consumer>,
    },
    /// The clock is wrong during these steps.
    ClockJump {
        is_ahead: bool,
        during: Vec<Op>,
    },
    /// A worker's ack commits after its broker has given up.
    LateCommit(Answer),
    /// The brokers read a worker's ack from SQL only after these steps.
    LateSqlAck(Answer, Vec<Op>),
}

fn crossing() -> impl Strategy<Value = Crossing> {
    let copy = prop_oneof![Just(Crossing::Move), Just(Crossing::Restore), Just(Crossing::Copy)];
    let lost = prop::collection::vec(ops::op(), 1..10);
    let during = prop::collection::vec(prop_oneof![15 => ops::op(), 1 => copy.clone().prop_map(Op::Cross)], 1..10);
    let late_sql_ack = ops::answer().prop_flat_map(|answer| {
        prop::collection::vec(op_on_cursor(answer), 2..7).prop_map(move |ops| Crossing::LateSqlAck(answer, ops))
    });
    prop_oneof![
        4 => copy,
        1 => (lost, prop::option::of(ops::consumer())).prop_map(|(lost, waiting)| Crossing::Failover { lost, waiting }),
        1 => (prop::bool::weighted(0.7), during).prop_map(|(is_ahead, during)| Crossing::ClockJump { is_ahead, during }),
        1 => ops::answer().prop_map(Crossing::LateCommit),
        3 => late_sql_ack,
    ]
}

/// Whether `REGENT_IT_CROSSINGS` names the crossing, or is not set.
fn is_selected(crossing: &Crossing) -> bool {
    let Ok(names) = std::env::var("REGENT_IT_CROSSINGS") else { return true };
    names.split(',').any(|name| format!("{crossing:?}").starts_with(name))
}

/// A step that uses the same cursor as an ack.
fn op_on_cursor(Answer { partition, group, .. }: Answer) -> impl Strategy<Value = Op> {
    let seek = (prop::option::of(Just(partition)), ops::destination());
    prop_oneof![
        3 => seek.prop_map(move |(partition, to)| Op::Seek { group, partition, to }),
        3 => Just(Op::Consume(Consumer::of(group))),
        1 => Just(Op::Wait(Consumer::of(group))),
        1 => ops::answer().prop_map(move |answer| Op::Work(Answer { partition, group, ..answer })),
        1 => any::<bool>().prop_map(move |keep_registration| Op::DeleteGroup { group, keep_registration }),
    ]
}

impl<'a> Run<'a> {
    pub(super) fn deployment(&self) -> &'a Deployment {
        self.deployment.expect("only histories on a deployment have crossings")
    }

    pub(super) async fn cross(&mut self, crossing: &Crossing) -> Result<(), TestCaseError> {
        let deployment = self.deployment();
        match crossing {
            Crossing::Move => {
                deployment.move_tenant().await;
                if let Some(copy) = &mut self.copy {
                    copy.continue_in_copy();
                }
                let ended = self.continue_in_copy();
                self.expect_refused(&ended).await?;
            }
            Crossing::Restore => {
                deployment.restore(&self.queue, &self.queue).await;
                let ended = self.continue_in_copy();
                self.expect_refused(&ended).await?;
            }
            Crossing::Copy => {
                self.finish_copy().await?;
                let mut copy = Box::new(self.clone());
                copy.queue = format!("{}-copy{}", self.queue, rand::random::<u32>());
                deployment.restore(&self.queue, &copy.queue).await;
                copy.continue_in_copy();
                self.copy = Some(copy);
            }
            Crossing::Failover { lost, waiting } => self.fail_over(lost, *waiting).await?,
            Crossing::ClockJump { is_ahead, during } => {
                self.clock_error += JUMP_SECONDS as f64;
                if let Some(copy) = &mut self.copy {
                    copy.clock_error += JUMP_SECONDS as f64;
                }
                deployment.jump_clock(*is_ahead).await;
                self.steps(during).await?;
                deployment.correct_clock().await;
            }
            Crossing::LateCommit(answer) => self.step(&Op::Work(Answer { via: Via::LateCommit, ..*answer })).await?,
            Crossing::LateSqlAck(answer, during) => {
                let stall = deployment.stall_staging().await;
                self.unread_acks = Some(BTreeSet::new());
                self.step(&Op::Work(Answer { via: Via::Sql, ..*answer })).await?;
                self.steps(during).await?;
                stall.end().await;
                self.unread_acks = None;
                self.wait_for_staged_acks().await;
            }
        }
        self.check_liveness().await
    }

    async fn fail_over(&mut self, lost: &[Op], waiting: Option<Consumer>) -> Result<(), TestCaseError> {
        let standby = self.deployment().stop_replication().await;
        let replicated = self.clone();
        self.steps(lost).await?;
        let poll = match waiting {
            Some(consumer) => Some(self.begin_waiting(consumer).await?),
            None => None,
        };
        self.deployment().fail_over(standby).await;
        let undone = self.pops.split_off(replicated.pops.len());
        *self = replicated;
        if let Some(poll) = poll {
            self.end_waiting(poll).await?;
        }
        self.expect_refused(&undone).await
    }

    /// Switches to the rows that a move or an import has written. Returns the earlier deliveries, whose leases have ended.
    fn continue_in_copy(&mut self) -> Vec<(usize, usize, Popped)> {
        let deployment = self.deployment();
        self.brokers = deployment.clients().to_vec();
        (self.db, self.client) = (deployment.db(), self.brokers[0].clone());
        self.model.drop_leases();
        self.acks.clear();
        std::mem::take(&mut self.pops)
    }

    /// Acks the latest batches from before a crossing, and asserts that the broker rejects their leases.
    async fn expect_refused(&self, pops: &[(usize, usize, Popped)]) -> Result<(), TestCaseError> {
        for (group, _, popped) in pops.iter().rev().take(PARTITIONS * GROUPS.len()) {
            let body = json!({ "consumerGroup": GROUPS[*group], "acknowledgments": popped.items("completed") });
            let results = self.client.ack_reply(&body).await.expect(200).json();
            prop_assert_eq!(&results[0]["success"], false, "ack of a lease that no longer exists");
        }
        Ok(())
    }

    /// Checks that the copy matches its own model, whatever has happened to the original since.
    pub(super) async fn finish_copy(&mut self) -> Result<(), TestCaseError> {
        let Some(copy) = self.copy.take() else { return Ok(()) };
        let finished = Box::pin(copy.finish()).await;
        finished.map(drop).map_err(|error| TestCaseError::fail(format!("in the copy: {error}")))
    }

    /// Runs the steps round-robin on the brokers. They are printed, because these histories are too slow to shrink.
    async fn steps(&mut self, ops: &[Op]) -> Result<(), TestCaseError> {
        for (nth, op) in ops.iter().enumerate() {
            let broker = nth % self.brokers.len();
            println!("{} on broker {} of {}: {op:?}", self.queue, broker + 1, self.brokers.len());
            self.client = self.brokers[broker].clone();
            self.step(op).await?;
        }
        Ok(())
    }
}

async fn play(deployment: &Deployment, seed: u64, (options, ops): (Options, Vec<Op>)) -> Result<(), String> {
    println!("q{seed} has {options:?}");
    let mut run = Run::begin(deployment.db(), deployment.clients(), format!("q{seed}"), options).await;
    run.deployment = Some(deployment);
    run.steps(&ops).await.map_err(|error| error.to_string())?;
    println!("q{seed} fires its remaining timers and is consumed");
    run.finish().await.map(drop).map_err(|error| error.to_string())
}

/// The fixed history that uses every feature, with each crossing once, so that no run leaves one out.
fn tour() -> (Options, Vec<Op>) {
    let (options, features) = coverage::tour();
    let consumer = Consumer::of(0);
    let completed = Answer { partition: 1, group: 0, status: Status::Completed, delay_ms: None, via: Via::Http };
    let postponed = Answer { status: Status::Retry, delay_ms: retries::delay_ms(10), ..completed };
    let rewind = vec![Op::Seek { group: 0, partition: Some(1), to: Destination::Beginning }, Op::Consume(consumer)];
    let timers = features.iter().filter(|op| matches!(op, Op::Schedule(_))).cloned().collect();
    let crossings = [
        Crossing::LateCommit(completed),
        Crossing::LateSqlAck(postponed, rewind),
        Crossing::ClockJump { is_ahead: true, during: timers },
        Crossing::Move,
        Crossing::Restore,
        Crossing::Copy,
        Crossing::Failover { lost: features.clone(), waiting: Some(consumer) },
    ];
    (options, features.into_iter().chain(crossings.into_iter().filter(is_selected).map(Op::Cross)).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fixed_history_with_every_crossing_matches_the_model() {
    Deployment::run_histories([0], async |deployment, seed| play(deployment, seed, tour()).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_histories_with_crossings_match_the_model() {
    let crossing = crossing().prop_filter("not in REGENT_IT_CROSSINGS", is_selected);
    let op = prop_oneof![7 => ops::op(), 1 => crossing.prop_map(Op::Cross)];
    let history = (ops::options(), prop::collection::vec(op, 25..44));
    let run = async |deployment: &Deployment, seed| play(deployment, seed, draw(seed, &history)).await;
    Deployment::run_histories(seeds(HISTORIES), run).await;
}
