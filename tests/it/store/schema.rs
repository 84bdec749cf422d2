//! Booting on a database that is shared, older, or not to be changed.

use sqlx::SqlSafeStr;
use sqlx::migrate::{Migration, MigrationType, Migrator};

use crate::harness::{Broker, empty_database};

/// `QUEEN_APPLY_SCHEMA=0` changes nothing, and serves only the schema of this version.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_may_not_migrate_wants_the_schema_of_its_version() {
    let db = empty_database().await;
    let url = ("DATABASE_URL", db.url.as_str());
    let start = async || Broker::from_environment([url, ("QUEEN_APPLY_SCHEMA", "0")]).await.map(|_| ());
    let refusal = start().await.unwrap_err();
    assert!(refusal.contains("lacks migration 1") && refusal.contains("REGENT_APPLY_SCHEMA"), "{refusal}");
    let schema: Option<String> =
        sqlx::query_scalar("SELECT to_regnamespace('queen')::text").fetch_one(&db.pool).await.unwrap();
    assert_eq!(schema, None);

    Broker::from_environment([url]).await.unwrap().stop().await;
    start().await.unwrap();

    db.execute("DELETE FROM queen.migrations WHERE version = (SELECT max(version) FROM queen.migrations)").await;
    assert!(start().await.unwrap_err().contains("lacks migration"));
    db.execute("INSERT INTO queen.migrations VALUES (0, 'of another version', now(), true, '', 0)").await;
    let refusal = start().await.unwrap_err();
    assert!(refusal.contains("not the one of this version"), "{refusal}");
}

fn of_an_application() -> Migrator {
    let sql = "CREATE TABLE orders (id int)".into_sql_str();
    Migrator::with_migrations(vec![Migration::new(1, "orders".into(), MigrationType::Simple, sql, false)])
}

/// Both use the same library for their migrations, and neither sees the other's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_application_keeps_its_own_migrations_in_the_same_database() {
    let db = empty_database().await;
    of_an_application().run(&db.pool).await.unwrap();
    Broker::from_environment([("DATABASE_URL", db.url.as_str())]).await.unwrap().stop().await;
    of_an_application().run(&db.pool).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_of_the_version_before_is_taken_over_by_two_at_once() {
    let db = empty_database().await;
    sqlx::sqlx_macros::migrate!("./migrations").run_to(20, &db.pool).await.unwrap();
    db.execute("INSERT INTO queen.queues (name) VALUES ('kept')").await;
    let start = || Broker::from_environment([("DATABASE_URL", db.url.as_str())]);
    for broker in futures_util::future::join_all([start(), start()]).await {
        broker.unwrap().get("/api/v1/resources/queues/kept").await.expect(200);
    }
    of_an_application().run(&db.pool).await.unwrap();
}
