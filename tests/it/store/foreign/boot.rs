//! What the broker checks before it migrates, and how it waits for locks.

use sqlx::Executor;

use super::{new_role, run, texts};
use crate::harness::{Broker, BrokerProcess, Database, PATIENCE, Pop, empty_database, eventually};

async fn refusal(url: &str) -> String {
    Broker::from_environment([("DATABASE_URL", url)]).await.map(drop).unwrap_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_encoding_is_refused_unless_the_schema_is_already_there() {
    let db = Database::encoded("LATIN1").await;
    let refusal = refusal(&db.url).await;
    assert!(refusal.contains("encoding LATIN1"), "{refusal}");
    assert_eq!(
        texts(&db, "SELECT nspname::text FROM pg_namespace WHERE nspname = 'queen'").await,
        Vec::<String>::new()
    );

    // The first release could be installed there. Later migrations contain characters that LATIN1 lacks.
    sqlx::sqlx_macros::migrate!("./migrations").run_to(11, &db.pool).await.unwrap();
    let broker = BrokerProcess::on(&db.url).await;
    broker.client().push_ids("q", "p", ["a"]).await;
    assert_eq!(broker.client().pop(&Pop::queue("q").group("g").all()).await.ids(), ["a"]);
    broker.client().push_ids("ÿÿ", "p", ["a"]).await;
    for listing in ["/api/v1/resources/queues", "/api/v1/messages"] {
        assert!(broker.client().get(listing).await.expect(200).text.contains("ÿÿ"), "{listing}");
    }
    for warning in ["the database has the encoding LATIN1", "the PostgreSQL setting fsync is off"] {
        eventually(PATIENCE, async || broker.log().contains(warning)).await;
    }
    Broker::from_environment([("DATABASE_URL", db.url.as_str()), ("QUEEN_APPLY_SCHEMA", "0")]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disabled_triggers_are_refused_by_the_name_of_the_setting() {
    let db = Database::migrated().await;
    let (role, url) = new_role(&db).await;
    run(&db, &format!("ALTER ROLE {role} SET session_replication_role = replica")).await;
    let refusal = refusal(&url).await;
    assert!(refusal.contains("session_replication_role is replica"), "{refusal}");
}

/// Records the lock timeout under which each schema change runs. A sequence keeps its value when the change is rolled back.
const RECORD_LOCK_TIMEOUT: &str = "
CREATE SEQUENCE public.longest_timeout;
CREATE FUNCTION public.record_timeout() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
  PERFORM setval('public.longest_timeout', greatest(last_value, (SELECT setting::int FROM pg_settings WHERE name = 'lock_timeout')))
  FROM public.longest_timeout;
END $$;
CREATE EVENT TRIGGER record_timeout ON ddl_command_start WHEN TAG IN ('ALTER TABLE') EXECUTE FUNCTION public.record_timeout()";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_behind_a_dump_waits_in_short_attempts() {
    let db = empty_database().await;
    Broker::from_environment([("DATABASE_URL", db.url.as_str())]).await.unwrap().stop().await;
    db.execute("ALTER TABLE queen.queues DROP COLUMN paused_at; DELETE FROM queen.migrations WHERE version = 40").await;
    db.execute(RECORD_LOCK_TIMEOUT).await;
    let mut dump = db.application_with(&[("application_name", "pg_dump")]).await;
    dump.execute("BEGIN; LOCK TABLE queen.queues IN ACCESS SHARE MODE").await.unwrap();

    let broker = BrokerProcess::begin_on(&db.url, &[]);
    eventually(3 * PATIENCE, async || broker.log().contains("(pg_dump)")).await;
    db.execute("SELECT queen.push('q', 'p', '1', 'a')").await;
    assert_eq!(texts(&db, "SELECT last_value::text FROM longest_timeout").await, ["100"]);
    dump.execute("COMMIT").await.unwrap();

    let client = broker.client();
    eventually(3 * PATIENCE, async || client.is_healthy().await).await;
    eventually(PATIENCE, async || client.pop(&Pop::queue("q").group("g").all()).await.ids() == ["a"]).await;
}
