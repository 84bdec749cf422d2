//! Who may call what, as whom, and what the functions promise to be.

use serde_json::json;
use sqlx::{AssertSqlSafe, Executor, PgConnection};

use super::{ack, application, code, push};
use crate::harness::{Database, PATIENCE, Pop, TestBroker, eventually};

/// A role of this test only.
struct Role {
    name: String,
    session: PgConnection,
}

impl Role {
    async fn new(db: &Database) -> Role {
        let name = format!("app_{}", uuid::Uuid::new_v4().simple());
        run(db, &format!("CREATE ROLE {name}")).await;
        let mut session = application(db).await;
        session.execute(AssertSqlSafe(format!("SET SESSION AUTHORIZATION {name}"))).await.unwrap();
        Role { name, session }
    }

    async fn refused(&mut self, sql: &str) -> Option<String> {
        self.session.execute(AssertSqlSafe(sql.to_owned())).await.err().map(code)
    }

    async fn goes(self, db: &Database) {
        run(db, &format!("DROP OWNED BY {0}; DROP ROLE {0}", self.name)).await;
    }
}

async fn run(db: &Database, sql: &str) {
    db.pool.execute(AssertSqlSafe(sql.to_owned())).await.unwrap();
}

/// A role may do what it was granted, and touch no table.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_pushes_or_acknowledges_as_it_was_granted() {
    let broker = TestBroker::start().await;
    let mut role = Role::new(&broker.db).await;
    let denied = Some("42501".to_owned());
    assert_eq!(role.refused("SELECT queen.push('q', 'p', '1')").await, denied);
    run(&broker.db, &format!("CALL queen.grant_push('{}')", role.name)).await;
    push(&mut role.session, "q", "p", "a").await;
    for call in ["'1'::json", "'1'::jsonb"] {
        assert_eq!(role.refused(&format!("SELECT queen.push('q', 'p', {call})")).await, None);
    }
    let delayed = r#"SELECT queen.push('later', 'p', '1', options => '{"delayMs": 1, "timerKey": "k", "headers": {"a": "b"}}');
                     SELECT queen.cancel_timer('later', 'k')"#;
    assert_eq!(role.refused(delayed).await, None);
    let to_itself = format!("CALL queen.grant_ack('{}')", role.name);
    for sql in [
        "SELECT queen.ack('x')",
        "SELECT queen.ack('x', 'a')",
        "SELECT queen.ack_offset('x', 'p', 0)",
        "SELECT queen.ack_offsets('{}', '{}', '{}')",
        "SELECT * FROM queen.staged_messages",
        "SELECT queen.push_with_options('q', NULL, '{1}', NULL, '{}')",
        "SELECT queen.move_cursors('{}', '{}', '{}')",
        &to_itself,
    ] {
        assert_eq!(role.refused(sql).await, denied, "{sql}");
    }
    let popped = broker.pop(&Pop::queue("q").group("g").all().wait_ms(10_000)).await;
    run(&broker.db, &format!("CALL queen.grant_ack('{}')", role.name)).await;
    assert!(ack(&mut role.session, &popped.lease_id).await.is_ok());
    role.goes(&broker.db).await;
}

/// The functions run as their owner: what a caller puts into its way must not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_function_of_the_caller_runs_as_the_owner() {
    let broker = TestBroker::start().await;
    let mut role = Role::new(&broker.db).await;
    let schema = format!("of_{}", role.name);
    run(&broker.db, &format!("CALL queen.grant_ack('{0}'); CREATE SCHEMA {schema} AUTHORIZATION {0}", role.name)).await;
    let trap = format!(
        "SET search_path = {schema}, pg_catalog;
         CREATE FUNCTION {schema}.pg_try_advisory_lock_shared(bigint) RETURNS boolean LANGUAGE plpgsql AS
           $$ BEGIN RAISE EXCEPTION 'as %', current_user USING ERRCODE = 'TRAP0'; END $$;
         CREATE FUNCTION {schema}.clock_timestamp() RETURNS timestamptz LANGUAGE plpgsql AS
           $$ BEGIN RAISE EXCEPTION 'as %', current_user USING ERRCODE = 'TRAP0'; END $$"
    );
    assert_eq!(role.refused(&trap).await, None);
    for sql in ["SELECT pg_try_advisory_lock_shared(1)", "SELECT clock_timestamp()"] {
        assert_eq!(role.refused(sql).await.as_deref(), Some("TRAP0"), "the trap is set");
    }
    push(&mut role.session, "q", "p", "a").await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().wait_ms(10_000)).await;
    assert_eq!(ack(&mut role.session, &popped.lease_id).await, Ok(1));
    run(&broker.db, &format!("DROP SCHEMA {schema} CASCADE")).await;
    role.goes(&broker.db).await;
}

/// I14: a role belongs to one tenant. Its queues are not those of the same name of another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_reaches_the_queues_of_its_tenant_only() {
    let broker = TestBroker::start().await;
    let (mut ours, mut theirs) = (Role::new(&broker.db).await, Role::new(&broker.db).await);
    let tenant = uuid::Uuid::new_v4();
    run(&broker.db, &format!("CALL queen.grant_ack('{}')", ours.name)).await;
    run(&broker.db, &format!("CALL queen.grant_push('{}', '{tenant}')", theirs.name)).await;
    // Who is granted more stays where he is.
    run(&broker.db, &format!("CALL queen.grant_ack('{}')", theirs.name)).await;
    broker.configure("secret", json!({ "encryptionEnabled": true })).await;
    push(&mut theirs.session, "secret", "p", "theirs").await;
    push(&mut theirs.session, "q", "p", "theirs").await;
    push(&mut ours.session, "q", "p", "ours").await;
    eventually(PATIENCE, async || broker.db.row_counts().await["staged_messages"] == 0).await;
    let queues: Vec<String> = sqlx::query_scalar("SELECT name FROM queen.queues WHERE tenant = $1 ORDER BY name")
        .bind(tenant)
        .fetch_all(&broker.db.pool)
        .await
        .unwrap();
    assert_eq!(queues, ["q", "secret"]);
    let popped = broker.pop(&Pop::queue("q").group("g").all()).await;
    assert_eq!(popped.ids(), ["ours"]);
    assert_eq!(ack(&mut theirs.session, &popped.lease_id).await, Err("QL001".to_owned()));
    assert_eq!(ack(&mut ours.session, &popped.lease_id).await, Ok(1));
    // As soon as there are tenants, everybody must say to which he belongs.
    let mut nobody = application(&broker.db).await;
    let refused = sqlx::query("SELECT queen.push('q', 'p', '1')").execute(&mut nobody).await;
    assert_eq!(refused.map(drop).map_err(code), Err("42501".to_owned()));
    ours.goes(&broker.db).await;
    theirs.goes(&broker.db).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_must_belong_to_the_tenant_of_the_role() {
    let db = Database::migrated().await;
    let (store, mut role) = (db.store().await, Role::new(&db).await);
    let [own, other] = [(); 2].map(|()| uuid::Uuid::new_v4().to_string());
    run(&db, &format!("CALL queen.grant_push('{}', '{own}')", role.name)).await;
    for (claim, client, is_refused) in [
        (None, json!({ "tenant": own.to_uppercase() }), false),
        (None, json!({ "tenant": other }), true),
        (Some("org.id"), json!({ "claims": { "org.id": own, "sub": other } }), false),
        (Some("sub"), json!({ "claims": { "org.id": own, "sub": other } }), true),
        (Some("sub"), json!({ "tenant": own, "claims": { "sub": other } }), true),
        (None, json!({ "claims": { "sub": other } }), false),
    ] {
        store.publish_tenant_claim(claim).await.unwrap();
        let code = role.refused(&format!("SELECT queen.require_tenant('{client}')")).await;
        assert_eq!(code.as_deref(), is_refused.then_some("42501"), "{claim:?} {client}");
    }
    role.goes(&db).await;
}

/// Applications call these. What is here stays: new things come as options, or under new names.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_functions_are_those_of_version_1() {
    let db = Database::migrated().await;
    let functions: Vec<String> = sqlx::query_scalar(
        "SELECT format('%s(%s) %s', proname, pg_get_function_arguments(oid), pg_get_function_result(oid)) FROM pg_proc \
         WHERE pronamespace = 'queen'::regnamespace \
           AND proname IN ('push', 'push_many', 'cancel_timer', 'ack', 'grant_push', 'grant_ack', 'interface_version') ORDER BY 1",
    )
    .fetch_all(&db.pool)
    .await
    .unwrap();
    let rest = "transaction_id text DEFAULT NULL::text, options jsonb DEFAULT NULL::jsonb) void";
    let expected = [
        "ack(lease_id text) bigint".to_owned(),
        "ack(lease_id text, transaction_id text, status text DEFAULT 'completed'::text, reason text DEFAULT NULL::text, \
         partition_id text DEFAULT NULL::text) boolean"
            .to_owned(),
        "ack(lease_id text, transaction_id text, status text, delay_ms bigint, partition_id text DEFAULT NULL::text) boolean"
            .to_owned(),
        "ack(lease_id text, transaction_id text, status text, keep_lease boolean, delay_ms bigint DEFAULT NULL::bigint, \
         reason text DEFAULT NULL::text, partition_id text DEFAULT NULL::text) boolean"
            .to_owned(),
        "ack(lease_id text, transaction_id text, status text, reason text, delay_ms bigint, \
         partition_id text DEFAULT NULL::text) boolean"
            .to_owned(),
        "ack(lease_id uuid) bigint".to_owned(),
        "cancel_timer(queue text, timer_key text) void".to_owned(),
        "grant_ack(IN role regrole, IN tenant uuid DEFAULT NULL::uuid) ".to_owned(),
        "grant_push(IN role regrole, IN tenant uuid DEFAULT NULL::uuid) ".to_owned(),
        "interface_version() integer".to_owned(),
        format!("push(queue text, partition text, payload json, {rest}"),
        format!("push(queue text, partition text, payload jsonb, {rest}"),
        format!("push(queue text, partition text, payload text, {rest}"),
        "push_many(queue text, partitions text[], payloads text[], transaction_ids text[] DEFAULT NULL::text[], \
         options jsonb DEFAULT NULL::jsonb) bigint"
            .to_owned(),
    ];
    assert_eq!(functions, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_grant_for_acks_covers_those_by_offset() {
    let db = Database::migrated().await;
    let mut role = Role::new(&db).await;
    run(&db, &format!("CALL queen.grant_ack('{}')", role.name)).await;
    assert_eq!(role.refused("SELECT queen.ack_offset('x', 'p', 0)").await.as_deref(), Some("QL001"));
    assert_eq!(role.refused("SELECT queen.ack_offsets('{}', '{}', '{}')").await, None);
    role.goes(&db).await;
}
