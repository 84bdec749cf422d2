//! Random histories of producers, consumers and an operator on one to three brokers, while connections, database sessions
//! and brokers fail, pause and recover. The clients record every request and response. At the end the faults stop,
//! every group consumes its backlog, and a checker compares the record with what is stored (invariants I1 to I13).
//!
//! `jobs` runs other clients and another checker under the same faults, for unordered queues. `order` does so for
//! order per key.
//!
//! - `REGENT_IT_SEED=<seed>` repeats one history, although its timing may differ.
//! - `REGENT_IT_SECONDS=<n>` keeps the test running for that long.
//! - `REGENT_IT_EVENTS=<names>` selects operations, faults and settings.
//! - `REGENT_IT_BROKER=<path>` tests another build.

mod clients;
mod crossings;
mod ending;
mod identities;
mod jobs;
mod judge;
mod log;
mod operator;
mod order;
mod plan;
mod planted;
mod stage;
mod story;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use tokio::sync::watch;

use self::clients::Clients;
use self::judge::Judge;
use self::plan::{Plan, THREE_BROKER_SEEDS};
use self::stage::Stage;
use self::story::Story;
use crate::harness::number;

/// The number of histories that run concurrently, each on its own brokers and database. A seed modulo this number
/// selects the setup.
const STAGES: u64 = 6;

/// A history that violated a guarantee.
struct Broken {
    seed: u64,
    wrong: Vec<String>,
    story: String,
}

async fn tell(stage: &mut Stage, seed: u64) -> Result<(), Broken> {
    stage.set_clocks().await;
    let (plan, story) = (Plan::drawn(seed), Story::begin());
    let clients = Clients { plan: &plan, story: &story, brokers: stage.clients(), doubts_options: Cell::new(false) };
    clients.begin().await;
    if seed % 4 < 2 {
        let raise = sqlx::query("UPDATE queen.queues SET initial_offset = $1 WHERE name = ANY ($2)");
        raise.bind(plan::RAISED_OFFSET).bind(plan.all_queues()).execute(&stage.db.pool).await.unwrap();
    }
    let last_push = watch::Sender::new(false);
    let waiting = join_all((0..3).map(|way| clients.wait(way, &last_push)));
    let working = async {
        join(clients.work(), stage.cell().suffer(&plan, &story)).await;
        clients.end(&stage.db, &last_push).await
    };
    let (healed, _) = join(working, waiting).await;
    let mut wrong = story.broken();
    let lanes = log::read(&plan, &stage.db, &clients.brokers[0], &mut wrong).await;
    let events = story.events();
    wrong.extend(Judge { plan: &plan, events: &events, lanes: &lanes, healed }.verdict());
    if stage.cell().logs().contains("panicked") {
        wrong.push("a broker panicked".to_owned());
    }
    match wrong.is_empty() {
        true => Ok(()),
        false => Err(Broken { seed, wrong, story: format!("{plan:?}\n{}", story.text()) }),
    }
}

/// Runs histories on one setup, starting with the seed `first`, until the time `end`. At least one history runs.
/// Returns their number and the failed ones.
async fn tell_many(
    first: u64,
    end: Instant,
    history: &impl AsyncFn(&mut Stage, u64) -> Result<(), Broken>,
) -> (usize, Vec<Broken>) {
    let (mut told, mut broken) = (0, Vec::new());
    let mut stage = Stage::set(first).await;
    for seed in (first..).step_by(STAGES as usize) {
        let outcome = history(&mut stage, seed).await;
        told += 1;
        let is_late = Instant::now() >= end;
        if let Err(found) = outcome {
            println!("REGENT_IT_SEED={}: {:#?}\n{}", found.seed, found.wrong, found.story);
            broken.push(found);
            if !is_late {
                // Start new brokers and a new database, because the failure could affect later histories.
                stage = Stage::set(first).await;
            }
        }
        if is_late {
            break;
        }
    }
    (told, broken)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_fails_nothing_is_lost_doubled_or_left_waiting() {
    run_stages(0, STAGES, tell).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_brokers_survive_kills_and_lost_notifications() {
    run_stages(THREE_BROKER_SEEDS, 3, tell).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_brokers_keep_limits_priorities_and_the_order_of_waiting_jobs() {
    run_stages(THREE_BROKER_SEEDS, 1, jobs::run).await;
}

/// The seeds 1 and 2 have two brokers, and the first of them a database that may crash.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handlers_get_each_keys_events_in_order() {
    run_stages(1, 2, order::run).await;
}

async fn run_stages(lowest_seed: u64, stages: u64, history: impl AsyncFn(&mut Stage, u64) -> Result<(), Broken>) {
    let seconds = number("REGENT_IT_SECONDS");
    let (first, stages) = match (number("REGENT_IT_SEED"), seconds) {
        (Some(seed), _) => (seed, 1),
        (None, Some(_)) => (lowest_seed + rand::random_range(0..1_000_000_000_u64), stages),
        // By default, run one fixed seed on each setup.
        (None, None) => (lowest_seed, stages),
    };
    let end = Instant::now() + Duration::from_secs(seconds.filter(|_| number("REGENT_IT_SEED").is_none()).unwrap_or(0));
    let (told, broken): (Vec<usize>, Vec<Vec<Broken>>) =
        join_all((first..first + stages).map(|first| tell_many(first, end, &history))).await.into_iter().unzip();
    let (told, broken): (usize, Vec<Broken>) = (told.iter().sum(), broken.into_iter().flatten().collect());
    println!("{told} histories from seed {first}, {} broken", broken.len());
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    for wrong in broken.iter().flat_map(|broken| &broken.wrong) {
        *kinds.entry(&wrong[..wrong.floor_char_boundary(2)]).or_default() += 1;
    }
    if let Some(shortest) = broken.iter().min_by_key(|broken| broken.story.len()) {
        let Broken { seed, wrong, story } = shortest;
        panic!("REGENT_IT_SEED={seed}: {wrong:#?}\n{story}\n{kinds:?} in {} of {told} histories", broken.len());
    }
}
