//! No default of the database reaches the broker's sessions or changes what the SQL functions do.

use futures_util::future::join;
use serde_json::json;

use super::{new_role, run, texts};
use crate::harness::{
    Broker, Database, PATIENCE, Pop, Road, Server, empty_database, eventually, eventually_some, unusual,
};

/// Records the role's defaults that are still in effect in migrations, pushes and claims.
const RECORD: &str = "
CREATE TABLE public.inherited (during text, name text);
GRANT INSERT ON public.inherited TO PUBLIC;
CREATE FUNCTION public.record_inherited(during text) RETURNS void LANGUAGE sql AS $$
  INSERT INTO public.inherited SELECT during, name FROM pg_settings WHERE source = 'user' AND name <> 'escape_string_warning'
  UNION ALL SELECT during, 'synchronous_commit ' || current_setting('synchronous_commit') $$;
CREATE FUNCTION public.on_row() RETURNS trigger LANGUAGE plpgsql AS $$
  BEGIN PERFORM public.record_inherited(TG_ARGV[0]); RETURN NULL; END $$;
CREATE FUNCTION public.on_ddl() RETURNS event_trigger LANGUAGE plpgsql AS $$
  BEGIN PERFORM public.record_inherited('migration'); END $$;
CREATE EVENT TRIGGER on_ddl ON ddl_command_end WHEN TAG IN ('CREATE DOMAIN') EXECUTE FUNCTION public.on_ddl()";

/// The role owns a schema that was created for it, and has no privilege on the database.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_inherits_no_default_and_needs_only_its_schema() {
    let db = empty_database().await;
    let (role, url) = new_role(&db).await;
    run(&db, &format!("CREATE SCHEMA queen AUTHORIZATION {role}; CREATE PUBLICATION every_table FOR ALL TABLES")).await;
    run(&db, RECORD).await;
    let (first, second) = (Broker::start(&url, Road::Fused).await, Broker::start(&url, Road::Fused).await);
    db.execute("CREATE TRIGGER push AFTER INSERT ON queen.log_segments FOR EACH ROW EXECUTE FUNCTION on_row('push')")
        .await;
    db.execute(
        "CREATE TRIGGER claim AFTER UPDATE ON queen.log_consumers FOR EACH ROW WHEN (NEW.worker_id IS NOT NULL)
         EXECUTE FUNCTION on_row('claim')",
    )
    .await;
    first.push_ids("q", "p", ["a", "b"]).await;
    for id in ["a", "b"] {
        let popped = first.pop(&Pop::queue("q").group("g").all().batch(1).wait_ms(10_000)).await;
        assert_eq!(popped.ids(), [id]);
        first.ack("g", popped.items("completed")).await;
    }
    assert_eq!(
        texts(&db, "SELECT DISTINCT during || ': ' || name FROM inherited ORDER BY 1").await,
        ["claim: synchronous_commit off", "migration: synchronous_commit on", "push: synchronous_commit on"]
    );

    // Each write requires that the other has not happened.
    let write = async |broker: &Broker, own: String, other: String| {
        let operations = json!([
            {"op": "check", "ns": "n", "key": other, "expect": 0, "required": true},
            {"op": "put", "ns": "n", "key": own, "value": 1, "forever": true},
        ]);
        broker.post_json("/api/v1/kv", &json!({"operations": operations})).await;
    };
    for round in 0..20 {
        let (a, b) = (format!("a{round}"), format!("b{round}"));
        join(write(&first, a.clone(), b.clone()), write(&second, b, a)).await;
    }
    assert_eq!(texts(&db, "SELECT count(*)::text FROM queen.kv GROUP BY substr(key, 2)").await, ["1"; 20]);

    // One id for each branch of the hash function, which is written in SQL.
    let mut application = db.application_with(unusual::APPLICATION_DEFAULTS).await;
    for length in [2, 6, 12, 100, 200, 300] {
        let id = "\\".repeat(length);
        sqlx::query("SELECT queen.push('sql', 'p', '1', $1)").bind(&id).execute(&mut application).await.unwrap();
        let pop = Pop::queue("sql").group("g").all().wait_ms(1_000);
        let popped = eventually_some(PATIENCE, async || Some(first.pop(&pop).await).filter(|it| !it.is_empty())).await;
        let ack = sqlx::query_scalar::<_, bool>("SELECT queen.ack($1, $2)").bind(&popped.lease_id).bind(&id);
        assert!(ack.fetch_one(&mut application).await.unwrap());
    }
}

/// This includes the connections outside the pools, which listen for notifications and poll for pushes from SQL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_connection_applies_the_settings() {
    let settings = "log_statement = all\nlog_line_prefix = '[%p] '\nmax_connections = 30\nshared_buffers = 16MB\n";
    let server = tokio::task::block_in_place(|| Server::configured(settings));
    let db = Database::of(&server, "logged").await;
    let _broker = Broker::start(&db.url, Road::Fused).await;
    let all_are_open = async || {
        ["LISTEN ", "current_setting('max_prepared_transactions')"].iter().all(|sql| server.log().contains(sql))
    };
    eventually(PATIENCE, all_are_open).await;
    for process in texts(&db, "SELECT pid::text FROM pg_stat_activity WHERE application_name = 'regent'").await {
        let configured = format!("[{process}] LOG:  statement: SET statement_timeout");
        eventually(PATIENCE, async || server.log().contains(&configured)).await;
    }
}

/// Reads the catalog, so it also covers tables and functions of future migrations.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_table_can_be_published_and_every_function_fixes_its_settings() {
    let db = Database::migrated().await;
    let mut tx = db.pool.begin().await.unwrap();
    // PostgreSQL checks the replica identity before it looks for rows.
    let delete_from_each = "CREATE PUBLICATION every_table FOR ALL TABLES;
        DO $$ DECLARE name text; BEGIN
          FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'queen' LOOP
            EXECUTE format('DELETE FROM queen.%I WHERE false', name);
          END LOOP;
        END $$";
    sqlx::raw_sql(delete_from_each).execute(&mut *tx).await.unwrap();
    tx.rollback().await.unwrap();

    let dependent = "SELECT oid::regprocedure::text FROM pg_proc, concat(proconfig) AS config
        WHERE pronamespace = 'queen'::regnamespace
          AND (strpos(prosrc, chr(92)) > 0 AND config NOT LIKE '%standard_conforming_strings=on%'
               OR config LIKE '%enable_seqscan=off%' AND config NOT LIKE '%enable_indexscan=on%'
               OR prosecdef AND config NOT LIKE '%search_path=%')";
    assert_eq!(texts(&db, dependent).await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_who_is_no_superuser_can_run_the_advised_statement() {
    let db = empty_database().await;
    let ((owner, _), (_, url)) = (new_role(&db).await, new_role(&db).await);
    let name = super::texts(&db, "SELECT quote_ident(current_database())").await.remove(0);
    run(&db, &format!("ALTER DATABASE {name} OWNER TO {owner}")).await;
    let refusal = Broker::from_environment([("DATABASE_URL", url.as_str())]).await.map(drop).unwrap_err();
    let (_, statement) = refusal.rsplit_once("owner run ").unwrap();
    run(&db, &format!("SET LOCAL ROLE {owner}; {statement}")).await;
    assert!(Broker::start(&url, Road::Fused).await.is_healthy().await);
}
