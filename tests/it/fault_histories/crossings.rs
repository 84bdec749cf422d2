//! A history in three phases, each with faults: before, during and after a crossing. The recorded events are adjusted for the
//! documented effects of the crossing, and must then pass the usual checks.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use futures_util::future::{join, join_all};
use tokio::sync::watch;

use super::clients::{Clients, LEFT_WAITING};
use super::judge::Judge;
use super::log::{self, Lane};
use super::plan::{BY_LABEL, Fault, Operation, Plan};
use super::stage::{FaultyCell, SETTINGS};
use super::story::{Event, Moment, Pushed, Story, Told, What};
use crate::faults::hanging_commits::prepare_to_hold_commits;
use crate::harness::crossings::{Deployment, PlainCrossing};
use crate::harness::{eventually, seeds};

struct History<'a> {
    deployment: &'a Deployment,
    crossing: PlainCrossing,
    plan: Plan,
    story: Story,
    doubts_options: Cell<bool>,
}

impl History<'_> {
    fn clients(&self) -> Clients<'_> {
        let (brokers, doubts_options) = (self.deployment.clients().to_vec(), self.doubts_options.clone());
        Clients { plan: &self.plan, story: &self.story, brokers, doubts_options }
    }

    /// Runs the clients and the faults, and waits until the brokers have recovered. Leases and backlogs remain.
    async fn run_phase(&self, phase: u64) -> Range<Moment> {
        let (began, db) = (self.story.now(), self.deployment.db());
        self.story.fault(0, format!("phase {phase}"));
        let lacks_trigger = sqlx::query_scalar::<_, bool>("SELECT to_regproc('hang') IS NULL");
        if lacks_trigger.fetch_one(&db.pool).await.unwrap() {
            prepare_to_hold_commits(db).await;
        }
        let mut plan = Plan { phase, ..self.plan.clone() };
        // This operation begins by turning encryption off.
        plan.operations.retain(|operation| phase == 0 || *operation != Operation::Encrypt);
        let clients = Clients { plan: &plan, ..self.clients() };
        let mut nodes = self.deployment.nodes().await;
        let mut cell = FaultyCell { db, nodes: &mut nodes };
        join(clients.work(), cell.suffer(&plan, &self.story)).await;
        assert!(!cell.logs().contains("panicked"), "a broker panicked");
        self.doubts_options.set(clients.doubts_options.get());
        eventually(LEFT_WAITING, async || clients.maintenance(0, false).await).await;
        self.deployment.wait_until_served().await;
        began..self.story.now()
    }

    /// Runs the first two phases and the crossing. Returns the time range of the second phase.
    async fn cross(&self) -> Range<Moment> {
        let before = Box::pin(self.run_phase(0)).await;
        let queues = self.plan.all_queues();
        let queues: Vec<&str> = queues.iter().map(String::as_str).collect();
        let during = Box::pin(self.deployment.cross(self.crossing, &queues, Box::pin(self.run_phase(1)))).await;
        let end_leases =
            |sent, ended| self.story.tell(Event { broker: 0, sent, ended, is_answered: true, what: What::EndLeases });
        if self.crossing.changes_clock() {
            end_leases(before.end, during.start);
        }
        if !self.crossing.loses_steps() {
            end_leases(during.end, self.story.now());
        }
        during
    }

    /// Runs the last phase and lets every group catch up. Returns when that phase began, and when all faults had ended.
    async fn finish(&self, last_push: &watch::Sender<bool>) -> Range<Moment> {
        let began = self.story.now();
        if self.plan.window > 1 {
            // Keys that were copied must be duplicates, and keys that were lost must not.
            self.clients().repeat_keys().await;
        }
        Box::pin(self.run_phase(2)).await;
        began..Box::pin(self.clients().end(self.deployment.db(), last_push)).await
    }

    /// Returns every violation.
    async fn run(&self) -> Vec<String> {
        self.clients().begin().await;
        let last_push = watch::Sender::new(false);
        let waiting = async {
            let clients = self.clients();
            join_all((0..3).map(|way| clients.wait(way, &last_push))).await;
        };
        let (during, after) = if self.crossing.copies() {
            // Long polls would stay with the old cell, or create a queue before its import.
            (self.cross().await, join(self.finish(&last_push), waiting).await.0)
        } else {
            join(async { (self.cross().await, self.finish(&last_push).await) }, waiting).await.0
        };
        let (mut wrong, mut events) = (self.story.broken(), self.story.events());
        let mut lanes = log::read(&self.plan, self.deployment.db(), &self.deployment.clients()[0], &mut wrong).await;
        if self.crossing.copies() {
            rename_partitions(&mut events, &lanes, during.end);
        } else if self.crossing.loses_steps() {
            events.retain_mut(|event| !during.contains(&event.sent) || undo(event));
        } else {
            use_send_times(&events, &mut lanes);
        }
        wrong.extend(deliveries_of_lost_messages(&events, after.start));
        wrong.extend(Judge { plan: &self.plan, events: &events, lanes: &lanes, healed: after.end }.verdict());
        wrong
    }
}

fn pushed(event: &Event) -> &[Pushed] {
    match &event.what {
        What::Push(items) => items,
        _ => &[],
    }
}

/// Replaces the partition ids in the events before a move or import with the ids in the copy.
fn rename_partitions(events: &mut [Event], lanes: &[Lane], copied: Moment) {
    let mut mentions: Vec<(u64, &mut String)> = Vec::new();
    for event in events.iter_mut().filter(|event| event.sent < copied) {
        match &mut event.what {
            What::Pop { got, .. } => mentions.extend(got.iter_mut().map(|message| (message.n, &mut message.lane))),
            What::Ack { items, .. } => mentions.extend(items.iter_mut().map(|item| (item.n, &mut item.lane))),
            _ => {}
        }
    }
    let holder = |n: u64| lanes.iter().find(|lane| lane.messages.iter().any(|message| message.n == n));
    let copies: BTreeMap<String, &Lane> =
        mentions.iter().filter_map(|(n, id)| Some((String::clone(id), holder(*n)?))).collect();
    for (_, id) in mentions {
        if let Some(copy) = copies.get(id.as_str()) {
            id.clone_from(&copy.id);
        }
    }
}

/// Adjusts a request whose commit a failover has lost. Returns whether it still matters.
fn undo(event: &mut Event) -> bool {
    match &mut event.what {
        What::Push(items) => {
            for item in items {
                // A spool that still has the message may store it again.
                item.told =
                    if matches!(item.told, Told::Buffered | Told::Nothing) { Told::Nothing } else { Told::Refused };
            }
            true
        }
        // The long poll of this group may have been served by the new primary.
        What::Pop { group, .. } => *group == BY_LABEL,
        _ => false,
    }
}

/// Replaces the commit times, which cannot be compared with the clients' clock after a jump.
fn use_send_times(events: &[Event], lanes: &mut [Lane]) {
    let sent: BTreeMap<u64, Moment> =
        events.iter().flat_map(|event| pushed(event).iter().map(move |item| (item.n, event.sent))).collect();
    for message in lanes.iter_mut().flat_map(|lane| &mut lane.messages) {
        message.committed = sent[&message.n];
    }
}

/// Finds messages that were delivered from a cache although the database no longer has them.
fn deliveries_of_lost_messages(events: &[Event], since: Moment) -> Vec<String> {
    let lost: BTreeSet<u64> =
        events.iter().flat_map(pushed).filter(|item| item.told == Told::Refused).map(|item| item.n).collect();
    let mut wrong = Vec::new();
    for event in events.iter().filter(|event| event.sent > since) {
        let What::Pop { group, got, .. } = &event.what else { continue };
        let stale = got.iter().filter(|message| lost.contains(&message.n));
        wrong.extend(stale.map(|message| format!("{group} received #{}, which was lost or refused", message.n)));
    }
    wrong
}

async fn run(deployment: &Deployment, seed: u64) -> Result<(), String> {
    let (crossing, mut plan) = (PlainCrossing::of(seed), Plan::drawn(seed));
    // A deployment controls the clocks itself, and its server does not flush commits.
    plan.faults.retain(|fault| !matches!(fault, Fault::ClockBack | Fault::CrashServer));
    if crossing.changes_clock() && plan.window == 1 {
        // Duplicates can be predicted only if the window is longer than the jump.
        plan.window = 3600;
    }
    println!("{plan:?}");
    let history = History { deployment, crossing, plan, story: Story::begin(), doubts_options: Cell::new(false) };
    let wrong = Box::pin(history.run()).await;
    if wrong.is_empty() {
        return Ok(());
    }
    println!("{}", history.story.text());
    Err(format!("{crossing:?}: {wrong:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/randomized runs it"]
async fn faults_around_a_crossing_lose_repeat_and_stall_nothing() {
    Deployment::run_histories_with(SETTINGS, seeds(5), run).await;
}
