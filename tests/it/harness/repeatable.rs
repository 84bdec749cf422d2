//! Seeds for randomized tests. A run can be repeated from its seed, and lasts for a number of rounds or for a given
//! time.

use std::cell::Cell;
use std::time::{Duration, Instant};

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestCaseResult, TestRng, TestRunner};

/// Parses an environment variable as a number.
pub fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Yields round numbers: `usual` of them, or as many as fit into `REGENT_IT_SECONDS` if that is set.
pub fn rounds(usual: u64) -> impl Iterator<Item = u64> {
    let end = number("REGENT_IT_SECONDS").map(|seconds| Instant::now() + Duration::from_secs(seconds));
    (0..).take_while(move |round| end.map_or(*round < usual, |end| *round == 0 || Instant::now() < end))
}

/// The value of `REGENT_IT_SEED`, or a random seed. It is printed, so that a failed run can be repeated.
pub fn seed() -> u64 {
    let seed = number("REGENT_IT_SEED").unwrap_or_else(random_seed);
    println!("REGENT_IT_SEED={seed}");
    seed
}

fn random_seed() -> u64 {
    rand::random_range(0..1_000_000_000)
}

/// Yields consecutive seeds from a random start, one for each of the [`rounds`]. If `REGENT_IT_SEED` is set, yields
/// only that seed.
pub fn seeds(usual: u64) -> impl Iterator<Item = u64> {
    let only = number("REGENT_IT_SEED");
    let first = only.unwrap_or_else(random_seed);
    println!("seeds from {first} on");
    rounds(usual).map(move |round| first + round).take(if only.is_some() { 1 } else { usize::MAX })
}

/// Runs `histories` random histories for each of the [`seeds`], of which an ordinary run has one. `history` receives a
/// unique number and the generated value. A failure reports the seed and the shortest history that proptest finds.
pub fn tell<S: Strategy>(histories: u32, drawn: &S, history: impl Fn(u64, S::Value) -> TestCaseResult) {
    let told = Cell::new(0);
    for seed in seeds(1) {
        let outcome = tell_from(seed, histories, drawn, |_, drawn| history(told.replace(told.get() + 1), drawn));
        if let Err(failure) = outcome {
            panic!("{failure}");
        }
    }
}

/// Generates one value from a seed, without shrinking.
pub fn draw<S: Strategy>(seed: u64, drawn: &S) -> S::Value {
    drawn.new_tree(&mut runner(seed, 1)).unwrap().current()
}

fn runner(seed: u64, cases: u32) -> TestRunner {
    // Shrinking also has a limit in milliseconds, because every attempt that reproduces a stall waits for a timeout.
    let config = Config {
        cases,
        failure_persistence: None,
        max_shrink_iters: 300,
        max_shrink_time: 120_000,
        ..Config::default()
    };
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &bytes))
}

fn tell_from<S: Strategy>(
    seed: u64,
    histories: u32,
    drawn: &S,
    history: impl Fn(u64, S::Value) -> TestCaseResult,
) -> Result<(), String> {
    let mut runner = runner(seed, histories);
    let told = Cell::new(0);
    let outcome = runner.run(drawn, |drawn| history(told.replace(told.get() + 1), drawn));
    outcome.map_err(|failure| format!("REGENT_IT_SEED={seed}: {failure}"))
}

#[test]
fn a_failure_names_the_seed_and_the_same_seed_fails_the_same_way() {
    let failure = |seed| {
        let seen = std::cell::RefCell::new(Vec::new());
        let failure = tell_from(seed, 1000, &(0u64..1_000_000), |_, n| {
            seen.borrow_mut().push(n);
            if n > 900_000 { Err(proptest::test_runner::TestCaseError::fail("too large")) } else { Ok(()) }
        });
        (failure.unwrap_err(), seen.into_inner())
    };
    let (first, other) = (failure(7), failure(8));
    assert!(first.0.starts_with("REGENT_IT_SEED=7: ") && first.0.contains("900001"), "{}", first.0);
    assert_eq!(first, failure(7));
    assert_ne!(first.1[0], other.1[0]);
}
