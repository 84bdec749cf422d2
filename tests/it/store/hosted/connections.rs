//! A connection that cannot be opened is not a failed statement.

use futures_util::future::{join, join_all};
use serde_json::json;
use sqlx::Executor;

use super::{Plan, finding};
use crate::harness::{Broker, BrokerProcess, Client, PATIENCE, Pop, TestBroker, eventually};

pub(super) async fn with_default_pools(plan: &Plan) -> Broker {
    Broker::tuned(&plan.url, |config| (config.postgres.pool_size, config.postgres.claim_pool_size) = (24, 6)).await
}

/// Sends 30 requests that wait for a table lock until `is_stalled` holds for the number of waiting statements. All of
/// them must succeed.
pub(super) async fn burst(plan: &Plan, broker: &Client, prefix: &str, is_stalled: impl Fn(i64) -> bool) {
    let mut blocker = plan.db.application_with(&[]).await;
    blocker.execute("BEGIN; LOCK TABLE queen.queues IN EXCLUSIVE MODE").await.unwrap();
    let requests =
        join_all((0..30).map(|nth| async move { broker.configure(&format!("{prefix}{nth}"), json!({})).await }));
    let release = async {
        eventually(PATIENCE, async || is_stalled(plan.db.lock_waits("%").await)).await;
        blocker.execute("COMMIT").await.unwrap();
    };
    join(requests, release).await;
}

pub(super) async fn delivers(broker: &Client, queue: &str) {
    broker.push_ids(queue, "p", ["m"]).await;
    assert_eq!(broker.pop(&Pop::queue(queue).group("g").all().wait_ms(10_000)).await.ids(), ["m"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_brokers_share_a_role_with_ten_connections() {
    let plan = Plan::start("").await;
    plan.administer("ALTER ROLE regent CONNECTION LIMIT 10").await;
    let first = with_default_pools(&plan).await;
    burst(&plan, &first, "a", |waiting| waiting >= 2).await;
    let found = finding(&first, "connections").await;
    assert!(found["found"].as_str().unwrap().contains("CONNECTION LIMIT of the role allows 10"), "{found}");
    assert_eq!(found["verdict"], "doubtful");

    let second = with_default_pools(&plan).await;
    eventually(3 * PATIENCE, async || second.is_healthy().await).await;
    for (broker, name) in [(&first, "first"), (&second, "second")] {
        burst(&plan, broker, name, |waiting| waiting >= 1).await;
        delivers(broker, name).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_broker_follows_a_lowered_limit() {
    let plan = Plan::start("").await;
    let broker = with_default_pools(&plan).await;
    burst(&plan, &broker, "a", |waiting| waiting >= 12).await;
    plan.administer("ALTER DATABASE app CONNECTION LIMIT 10").await;
    burst(&plan, &broker, "b", |waiting| waiting >= 2).await;
    let fits = "SELECT count(*) <= 8 FROM pg_stat_activity WHERE usename = 'regent'";
    eventually(PATIENCE, async || sqlx::query_scalar::<_, bool>(fits).fetch_one(&plan.db.pool).await.unwrap()).await;
    delivers(&broker, "q").await;
    assert!(finding(&broker, "connections").await["found"].as_str().unwrap().contains("of the database allows 10"));

    plan.administer("ALTER DATABASE app CONNECTION LIMIT -1").await;
    burst(&plan, &broker, "c", |waiting| waiting >= 12).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_login_is_an_outage() {
    let plan = Plan::start("").await;
    let require_password = "DO $$ BEGIN EXECUTE format('COPY (VALUES (%L), (%L)) TO %L', 'local all postgres trust', \
        'local all all scram-sha-256', current_setting('hba_file')); END $$; SELECT pg_reload_conf()";
    plan.administer(require_password).await;
    let broker = with_default_pools(&plan).await;

    // The connections that are open keep serving.
    plan.administer("ALTER ROLE regent NOLOGIN").await;
    burst(&plan, &broker, "a", |waiting| waiting >= 1 && plan.server.log().contains("not permitted to log in")).await;
    plan.administer("ALTER ROLE regent LOGIN").await;

    for (nth, (reject, accept)) in [
        ("ALTER ROLE regent PASSWORD 'rotated'", "ALTER ROLE regent PASSWORD 'regent'"),
        ("ALTER ROLE regent NOLOGIN", "ALTER ROLE regent LOGIN"),
        ("REVOKE CONNECT ON DATABASE app FROM PUBLIC, regent", "GRANT CONNECT ON DATABASE app TO regent"),
        ("ALTER DATABASE app ALLOW_CONNECTIONS false", "ALTER DATABASE app ALLOW_CONNECTIONS true"),
    ]
    .into_iter()
    .enumerate()
    {
        plan.administer(reject).await;
        let queue = format!("q{nth}");
        let pop = Pop::queue(&queue).group("g").all();
        // A login that was under way can still succeed, and must be ended too.
        eventually(3 * PATIENCE, async || {
            plan.disconnect_brokers().await;
            !broker.is_healthy().await
                && broker
                    .push(json!([{ "queue": queue, "partition": uuid::Uuid::now_v7().to_string(), "payload": 1 }]))
                    .await[0]
                    .status
                    == "buffered"
                && broker.pop_reply(&pop).await.status == 503
        })
        .await;
        plan.administer(accept).await;
        eventually(3 * PATIENCE, async || broker.pop_reply(&pop).await.status == 200).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_and_doctor_notice_that_the_database_has_become_read_only() {
    let broker = TestBroker::start().await;
    broker.db.only_reads(true).await;
    assert!(!broker.is_healthy().await);
    assert_eq!(finding(&broker, "writes").await["verdict"], "bad");
    broker.db.only_reads(false).await;
    eventually(PATIENCE, async || broker.is_healthy().await).await;
    delivers(&broker, "q").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_broker_works_without_the_catalogs_of_roles_and_databases() {
    let plan = Plan::start("").await;
    plan.db.execute("REVOKE SELECT ON pg_roles, pg_database, pg_db_role_setting FROM PUBLIC").await;
    let broker = with_default_pools(&plan).await;
    assert!(broker.is_healthy().await);
    delivers(&broker, "q").await;
}

/// Two consecutive logins would take four seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_check_for_a_pooler_fits_into_the_timeout_of_one_slow_login() {
    let plan = Plan::start("").await;
    plan.administer("ALTER SYSTEM SET pre_auth_delay = 2").await;
    plan.administer("SELECT pg_reload_conf()").await;
    let separator = if plan.url.contains('?') { '&' } else { '?' };
    let broker = BrokerProcess::begin_on(&format!("{}{separator}connect_timeout=4", plan.url), &[]);
    eventually(6 * PATIENCE, async || broker.client().is_healthy().await).await;
}
