//! A pool that shrinks also counts the connections that are neither idle nor running a statement.

use futures_util::FutureExt;
use futures_util::future::{join, try_join_all};
use regent::store::database::pool::{Limits, Pool};
use regent::store::{Generation, Store};
use sqlx::Executor;

use super::Plan;
use crate::harness::{PATIENCE, eventually, migrate};

/// Leaves six pooled connections to a broker.
const LOWER_THE_LIMIT: &str = "ALTER ROLE regent CONNECTION LIMIT 10";

/// Returns a store with one open connection for claims, and its main pool with 9 of 12 connections open.
async fn open_store(plan: &Plan) -> (Store, Pool) {
    migrate(&plan.url).await;
    let generation = Generation::default();
    let [main, claims] = [12, 1].map(|connections| {
        let limits = Limits { connections, checkout: 3 * PATIENCE, statement: 3 * PATIENCE };
        Pool::new(plan.url.parse().unwrap(), limits, generation.clone())
    });
    let store = Store::open(main.clone(), claims.clone(), generation).await.unwrap();
    claims.execute("SELECT").await.unwrap();
    // One at a time, because the pool starts a further attempt to connect if one is slow.
    for count in 2..=9 {
        run_concurrently(plan, &main, count).await;
    }
    (store, main)
}

/// Runs `count` statements, none of which ends before `count` sessions wait for a lock.
async fn run_concurrently(plan: &Plan, pool: &Pool, count: i64) {
    let mut blocker = plan.db.application_with(&[]).await;
    blocker.execute("BEGIN; SELECT pg_advisory_xact_lock(1)").await.unwrap();
    let statements = try_join_all((0..count).map(|_| pool.execute("SELECT pg_advisory_xact_lock_shared(1)")));
    let release = async {
        eventually(PATIENCE, async || plan.db.lock_waits("%").await >= count).await;
        blocker.execute("COMMIT").await.unwrap();
    };
    join(statements, release).await.0.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_are_being_pinged_count_towards_the_new_size() {
    let plan = Plan::start("").await;
    let (store, main) = open_store(&plan).await;
    let need_pings =
        "SELECT max(state_change) < now() - interval '1.5 s' FROM pg_stat_activity WHERE usename = 'regent'";
    eventually(PATIENCE, async || sqlx::query_scalar(need_pings).fetch_one(&plan.db.pool).await.unwrap()).await;

    // The statements are polled once, so their checkouts stay at the ping while the pool shrinks.
    let statements = try_join_all((0..3).map(|_| main.execute("SELECT"))).map(|results| results.is_ok()).shared();
    statements.clone().now_or_never();
    plan.administer(LOWER_THE_LIMIT).await;
    store.fit_pools().await.unwrap();
    assert!(statements.await);
    assert_eq!((store.pool_max(), store.pool_size().0), (6, 6));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_were_being_opened_do_not_stay_above_the_new_size() {
    let plan = Plan::start("").await;
    let (store, main) = open_store(&plan).await;
    // A new connection reads this table before it joins the pool.
    let mut blocker = plan.db.application_with(&[]).await;
    blocker.execute("BEGIN; LOCK TABLE queen.meta").await.unwrap();
    run_concurrently(&plan, &main, 12).await;
    let opening = 12 - main.size().0;

    plan.administer(LOWER_THE_LIMIT).await;
    store.fit_pools().await.unwrap();
    blocker.execute("COMMIT").await.unwrap();
    eventually(PATIENCE, async || store.pool_size().1 == 6 + opening as usize).await;
    store.fit_pools().await.unwrap();
    assert_eq!((store.pool_max(), store.pool_size().0), (6, 6));
    store.close().await;
}
