//! PostgreSQL refuses the writes of a held tenant, whatever a broker or an application believes.

use reqwest::Method;
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor, PgConnection};
use uuid::Uuid;

use super::{DEFAULT, TENANT, as_tenant, assert_held, done, hold, standing, step, try_hold, try_push, with_tenants};
use crate::faults::hanging_commits::{hold_commits, prepare_to_hold_commits};
use crate::harness::{Database, PATIENCE, Pop, Road, TestBroker, eventually, open};

/// The tables that a move copies.
const TABLES: [&str; 14] = [
    "queues",
    "consumer_groups",
    "log_partitions",
    "log_segments",
    "log_txns",
    "log_consumers",
    "dead_letters",
    "kv",
    "timers",
    "stream_queries",
    "stream_state",
    "queue_subscriptions",
    "label_subscriptions",
    "tenant_limits",
];

async fn contents(db: &Database) -> Vec<(&'static str, Vec<String>)> {
    let mut all = Vec::new();
    for table in TABLES {
        let rows = sqlx::query_scalar(AssertSqlSafe(format!("SELECT t::text FROM queen.{table} t ORDER BY 1")));
        all.push((table, rows.fetch_all(&db.pool).await.unwrap()));
    }
    all
}

/// One request per line, as method, path and body.
const WRITES: &str = r#"POST /api/v1/push {"items":[{"queue":"q","partition":"idle","payload":1}]}
POST /api/v1/push {"items":[{"queue":"q","partition":"new","payload":1},{"queue":"q","partition":"p","payload":1}]}
POST /api/v1/push {"items":[{"queue":"new","payload":1}]}
GET /api/v1/pop/queue/q/partition/idle?consumerGroup=g
GET /api/v1/pop/queue/q?consumerGroup=g&autoAck=true
GET /api/v1/pop/queue/q/partition/fresh?consumerGroup=g
GET /api/v1/pop/queue/q?consumerGroup=new
GET /api/v1/pop/queue/missing?consumerGroup=g
GET /api/v1/pop?namespace=shop&consumerGroup=g
POST /api/v1/ack {$ack,"status":"completed"}
POST /api/v1/ack {$ack,"status":"failed"}
POST /api/v1/ack/batch {"consumerGroup":"g","acknowledgments":[{$ack,"status":"dlq"}]}
POST /api/v1/lease/$lease/extend {"seconds":9000}
POST /api/v1/transaction {"operations":[{"type":"ack",$ack,"status":"completed"}]}
POST /api/v1/transaction {"operations":[{"type":"push","items":[{"queue":"q","partition":"p","payload":1}]}]}
PUT /api/v1/kv/app/key {"value":2,"forever":true}
PUT /api/v1/kv/app/new {"value":2,"forever":true}
DELETE /api/v1/kv/app/key
POST /api/v1/timers {"operations":[{"op":"schedule","queue":"q","timerKey":"new","delayMs":1,"txn":"t","payload":"MQ=="}]}
DELETE /api/v1/timers/q/later
POST /streams/v1/queries {"name":"other","source_queue":"q","config_hash":"h"}
POST /streams/v1/cycle {"query_id":"$query","partition_id":"$partition","consumer_group":"g","state_ops":[{"type":"upsert","key":"k","value":1}]}
POST /api/v1/configure {"queue":"q","options":{"leaseTime":5}}
POST /api/v1/resources/queues/q/pause
POST /api/v1/consumer-groups/g/queues/q/seek {"toEnd":true}
DELETE /api/v1/consumer-groups/g
DELETE /api/v1/dlq?queue=q
DELETE /api/v1/resources/queues/q"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_does_not_know_of_the_hold_cannot_write() {
    let broker = TestBroker::tuned(Road::Fused, with_tenants).await;
    let unaware = broker
        .another_tuned(|config| {
            with_tenants(config);
            config.server_id = "unaware".into();
        })
        .await;
    let tenant = as_tenant(&unaware);
    let from = |partition| Pop::partition("q", partition).group("g").all().lease(600);
    for (partition, status) in [("idle", "completed"), ("dead", "dlq")] {
        tenant.push_ids("q", partition, ["first"]).await;
        tenant.ack("g", tenant.pop(&from(partition)).await.items(status)).await;
    }
    for partition in ["idle", "fresh", "p"] {
        tenant.push_ids("q", partition, ["second"]).await;
    }
    let leased = tenant.pop(&from("p")).await;
    let send = async |line: &str| {
        let mut words = line.splitn(3, ' ');
        let (method, target) = (words.next().unwrap().parse::<Method>().unwrap(), words.next().unwrap());
        tenant.try_send(method, target, words.next().map(|body| body.to_owned().into())).await.unwrap()
    };
    send(r#"PUT /api/v1/kv/app/key {"value":1,"forever":true}"#).await.expect(200);
    send(r#"POST /api/v1/timers {"operations":[{"op":"schedule","queue":"q","timerKey":"later","delayMs":9000000,"txn":"t","payload":"MQ=="}]}"#).await.expect(200);
    let query =
        send(r#"POST /streams/v1/queries {"name":"s","source_queue":"q","config_hash":"h"}"#).await.expect(200).json();

    // A broker applies no states until it has recorded its spool.
    broker
        .db
        .execute("ALTER TABLE queen.spools ADD CONSTRAINT unaware CHECK (broker_name <> 'unaware') NOT VALID")
        .await;
    let spool = "SELECT id FROM queen.spools WHERE broker_name = 'unaware'";
    let spool: Uuid = sqlx::query_scalar(spool).fetch_one(&broker.db.pool).await.unwrap();
    broker.try_send(Method::DELETE, &format!("/api/v1/system/spools/{spool}"), None).await.unwrap().expect(200);
    let waiting = Pop::queue("quiet").group("g").wait_ms(600_000);
    let aware = as_tenant(&broker);
    let (ended, (id, hold)) = tokio::join!(aware.pop_reply(&waiting), async {
        eventually(PATIENCE, async || broker.parked() == 1).await;
        hold(&broker, TENANT).await
    });
    assert_held(&ended, "a waiting pop");

    let before = contents(&broker.db).await;
    let ack = format!(
        r#""consumerGroup":"g","transactionId":"second","partitionId":"{}","leaseId":"$lease""#,
        leased.partition_id
    );
    let writes =
        WRITES.replace("$ack", &ack).replace("$lease", &leased.lease_id).replace("$partition", &leased.partition_id);
    for line in writes.replace("$query", query["query_id"].as_str().unwrap()).lines() {
        assert_held(&send(line).await, line);
    }
    tenant.get("/api/v1/resources/queues").await.expect(200);
    assert_held(&aware.get("/api/v1/resources/queues").await, "a read on a broker that knows the state");
    assert_eq!(contents(&broker.db).await, before);
    assert_eq!(unaware.push_ids("q", "p", ["of another tenant"]).await[0].status, "queued");

    done(&broker, TENANT, "commit", &hold).await;
    done(&broker, TENANT, "release", &id).await;
    assert_held(&try_push(&tenant, "q", "committed").await, "a committed hold is not released");
    done(&broker, TENANT, "resume", &id).await;
    assert!(tenant.ack("g", leased.items("completed")).await[0].success, "the lease has survived the hold");

    let (id, hold) = super::hold(&broker, TENANT).await;
    done(&broker, TENANT, "commit", &hold).await;
    done(&broker, TENANT, "finish", &id).await;
    assert_eq!(try_push(&tenant, "q", "moved").await.expect(421).json()["code"], "tenant_moved");
    eventually(PATIENCE, async || standing(&broker, TENANT).await["state"]["purged"] == true).await;
    try_push(&tenant, "q", "purged").await.expect(421);
    let left: Vec<_> =
        contents(&broker.db).await.into_iter().flat_map(|(_, rows)| rows).filter(|row| row.contains(TENANT)).collect();
    assert_eq!(left, [""; 0]);
    assert_eq!(unaware.pop(&from("p")).await.ids(), ["of another tenant"]);
    done(&broker, TENANT, "forget", &id).await;
    try_push(&aware, "q", "anew").await.expect(201);
}

async fn sqlstate(connection: &mut PgConnection, sql: &str) -> String {
    let error = connection.execute(AssertSqlSafe(sql.to_owned())).await.unwrap_err();
    error.into_database_error().unwrap().code().unwrap().into_owned()
}

/// For each table that is written in batches, the statement that inserts a row for each `n (tenant, name)`.
const BATCH_INSERTS: [(&str, &str); 3] = [
    ("kv", "(tenant, ns, key, version, updated_at, value) SELECT tenant, 'app', name, 1, now(), '1'"),
    (
        "timers",
        "(tenant, queue, key, partition, fire_at, deliver_at, created_at, updated_at, message_id, is_zstd, is_encrypted, txn, payload) \
         SELECT tenant, 'q', name, 'p', now() + '1 day', now() + '1 day', now(), now(), gen_random_uuid(), false, false, name, '1'",
    ),
    (
        "dead_letters",
        "(id, tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, message_id, transaction_id, payload, \
           reason, retry_count, message_created_at) \
         SELECT gen_random_uuid(), tenant, (SELECT id FROM queen.queues q WHERE q.tenant = n.tenant), 1, 0, 'g', 'q', 'p', \
           gen_random_uuid(), name, '1', '', 0, now()",
    ),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_is_checked_once_and_refused_for_one_row_of_a_held_tenant() {
    let broker = TestBroker::tuned(Road::Fused, with_tenants).await;
    broker.push_ids("q", "p", ["a"]).await;
    as_tenant(&broker).push_ids("q", "p", ["a"]).await;
    let mut session = broker.db.pool.acquire().await.unwrap();
    let statements = |(table, insert): (&str, &str), prefix: &str, tenants: &str| {
        let rows = format!(
            "(SELECT (CASE WHEN i = 50 THEN '{TENANT}' ELSE '{DEFAULT}' END)::uuid AS tenant, '{prefix}' || i AS name \
             FROM generate_series(1, 100) i) n"
        );
        [
            format!("INSERT INTO queen.{table} {insert} FROM {rows} WHERE {tenants}"),
            format!("UPDATE queen.{table} SET tenant = tenant WHERE {tenants}"),
            format!("DELETE FROM queen.{table} WHERE {tenants}"),
        ]
    };
    for table in BATCH_INSERTS {
        let [insert, ..] = statements(table, "old", "true");
        session.execute(AssertSqlSafe(insert)).await.unwrap();
    }
    let write = format!("UPDATE queen.kv SET value = '2' WHERE tenant = '{TENANT}'");
    session.execute(AssertSqlSafe(write.clone())).await.unwrap();
    hold(&broker, TENANT).await;
    assert_eq!(sqlstate(&mut session, &write).await, "RG429", "a check ends with its transaction");

    for table in BATCH_INSERTS {
        for sql in statements(table, "new", "true") {
            assert_eq!(sqlstate(&mut session, &sql).await, "RG429", "{sql}");
        }
        for sql in statements(table, "new", &format!("tenant = '{DEFAULT}'")) {
            let plan = sqlx::query_scalar::<_, String>(AssertSqlSafe(format!("EXPLAIN (ANALYZE, TIMING OFF) {sql}")));
            let plan = plan.fetch_all(&mut *session).await.unwrap();
            let checks: Vec<_> = plan.iter().filter(|line| line.starts_with("Trigger fence")).collect();
            assert!(matches!(checks[..], [check] if check.ends_with("calls=1")), "{sql}: {checks:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_waits_for_a_transaction_that_has_passed_the_check() {
    let broker = TestBroker::tuned(Road::Fused, with_tenants).await;
    let insert = |key: &str| {
        let (_, columns) = BATCH_INSERTS[0];
        format!("INSERT INTO queen.kv {columns} FROM (SELECT '{TENANT}'::uuid AS tenant, '{key}' AS name) n")
    };
    let mut session = broker.db.pool.acquire().await.unwrap();
    // The push is for the default tenant, and would not delay this hold by itself.
    session.execute("BEGIN; SELECT queen.push('q', 'p', '1'::text); SAVEPOINT start").await.unwrap();
    session.execute(AssertSqlSafe(insert("first"))).await.unwrap();
    try_hold(&broker, TENANT, &json!(Uuid::new_v4()), 200).await.expect(409);

    session.execute("ROLLBACK TO start").await.unwrap();
    hold(&broker, TENANT).await;
    assert_eq!(sqlstate(&mut session, &insert("second")).await, "RG429", "the check was rolled back with the lock");
    session.execute("ROLLBACK").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applications_delay_a_hold_or_are_refused_by_it() {
    const PUSH: &str = "SELECT queen.push('q', 'p', '1'::text, 'from sql')";
    const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
    let broker = TestBroker::tuned(Road::Fused, with_tenants).await;
    broker.push_ids("q", "leased", ["a"]).await;
    let leased = broker.pop(&Pop::queue("q").group("g").all().lease(600)).await;
    let (mut open, mut early) = (broker.db.application().await, broker.db.application().await);

    // A restored dump can bring a transaction id that this server has not reached. That must not make applications conflict.
    broker.db.execute("SELECT setval('queen.last_fence', 4000000000)").await;
    let push = "SELECT queen.push('q', 'restored', '1'::text)";
    for sql in ["BEGIN ISOLATION LEVEL SERIALIZABLE", push, push, "COMMIT"] {
        open.execute(sql).await.unwrap();
        early.execute(sql).await.unwrap();
    }

    early.execute(SNAPSHOT).await.unwrap();
    open.execute("BEGIN").await.unwrap();
    open.execute(PUSH).await.unwrap();
    let (other, _) = hold(&broker, TENANT).await;
    early.execute(PUSH).await.expect("the hold of another tenant does not concern an old snapshot");
    early.execute("ROLLBACK").await.unwrap();
    done(&broker, TENANT, "release", &other).await;
    let refusal = try_hold(&broker, DEFAULT, &other, 200).await.expect(409);
    assert!(refusal.text.contains("has pushed or acknowledged"), "{}", refusal.text);

    early.execute(SNAPSHOT).await.unwrap();
    let ((id, hold), ()) = tokio::join!(hold(&broker, DEFAULT), async {
        eventually(PATIENCE, async || standing(&broker, DEFAULT).await["state"]["name"] == "draining").await;
        open.execute("COMMIT").await.unwrap();
    });
    let stored = "SELECT last_offset FROM queen.log_partitions WHERE name = 'p'";
    assert_eq!(
        sqlx::query_scalar::<_, i64>(stored).fetch_one(&broker.db.pool).await.unwrap(),
        0,
        "it is stored before the hold"
    );
    assert_eq!(sqlstate(&mut early, PUSH).await, "40001");
    let ack = format!("SELECT queen.ack('{}'::text)", leased.lease_id);
    let delayed = r#"SELECT queen.push('q', 'p', '1'::text, options => '{"delayMs": 1000}')"#;
    for sql in [PUSH, &ack, delayed, "SELECT queen.push_many('q', '{p}', '{1}')", "SELECT queen.cancel_timer('q', 'k')"]
    {
        assert_eq!(sqlstate(&mut open, sql).await, "RG429", "{sql}");
    }
    done(&broker, DEFAULT, "commit", &hold).await;
    done(&broker, DEFAULT, "finish", &id).await;
    assert_eq!(sqlstate(&mut open, PUSH).await, "RG421");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn background_work_rests_during_a_hold_which_expires_unless_committed() {
    let broker = TestBroker::tuned(Road::Fused, with_tenants).await;
    let tenant = as_tenant(&broker);
    let timer = json!({"operations": [{"op": "schedule", "queue": "q", "timerKey": "k", "delayMs": 9_000_000, "txn": "timer", "payload": "MQ=="}]});
    for client in [&tenant, &broker] {
        client.post_json("/api/v1/timers", &timer).await.expect(200);
    }
    let jobs = "INSERT INTO queen.letter_jobs (id, tenant, action, words, causes, letters, state, due_at, ended_at) \
        SELECT gen_random_uuid(), tenant, 'delete', '', '{}', '{}', 'done', NULL, now() FROM queen.timers";
    broker.db.execute(jobs).await;
    let (id, hold) = hold(&broker, TENANT).await;
    try_hold(&broker, TENANT, &json!(Uuid::new_v4()), 1000).await.expect(409);
    let due = "BEGIN; SET LOCAL session_replication_role = replica; UPDATE queen.timers SET fire_at = now(), deliver_at = now(); \
        UPDATE queen.letter_jobs SET ended_at = now() - interval '8 days'; COMMIT";
    broker.db.pool.execute(due).await.unwrap();
    let pop = Pop::queue("q").group("g").all().wait_ms(30_000);
    assert_eq!(broker.pop(&pop).await.ids(), ["timer"]);
    let waiting = sqlx::query_scalar::<_, i32>("SELECT attempts FROM queen.timers").fetch_all(&broker.db.pool);
    assert_eq!(waiting.await.unwrap(), [0], "the held tenant's timer has neither fired nor failed");
    broker.db.store().await.purge_letter_jobs(10).await.expect("the held tenant's old job is skipped");

    broker.db.execute("UPDATE queen.tenant_states SET expires_at = clock_timestamp()").await;
    step(&broker, TENANT, json!({"step": "commit", "id": hold})).await.expect(409);
    eventually(PATIENCE, async || tenant.get("/api/v1/resources/queues").await.status == 200).await;
    assert_eq!(standing(&broker, TENANT).await["state"], Value::Null);
    assert_eq!(tenant.pop(&pop).await.ids(), ["timer"]);

    for bad in [
        json!({"step": "jump", "id": id}),
        json!({"step": "commit"}),
        json!({"step": "release", "id": id, "cell": "other"}),
    ] {
        step(&broker, TENANT, bad).await.expect(400);
    }
}

/// The hold refuses the waiting pop, while the push that began before it still commits a lease for that pop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hand_over_that_a_hold_interrupts_leaves_no_lease() {
    let broker = TestBroker::start().await;
    prepare_to_hold_commits(&broker.db).await;
    let pop = Pop::queue("q").group("g").all().lease(3600).wait_ms(30_000);
    broker.push_ids("q", "p", ["before"]).await;
    broker.ack("g", broker.pop(&pop).await.items("completed")).await;
    let commits = hold_commits(&broker.db).await.unwrap();
    let refused_pop = async {
        assert_held(&broker.pop_reply(&pop).await, "the waiting pop");
        commits.rollback().await.unwrap();
    };
    let push = async {
        eventually(PATIENCE, async || broker.parked() == 1).await;
        try_push(&broker, "q", "m").await.expect(201);
    };
    let held = async {
        eventually(PATIENCE, async || broker.db.lock_waits("WITH guarded %").await == 1).await;
        hold(&broker, DEFAULT).await
    };
    let ((), (), (id, _)) = tokio::join!(refused_pop, push, held);
    done(&broker, DEFAULT, "release", &id).await;
    let popped = broker.pop(&pop).await;
    assert_eq!((popped.ids(), popped.messages[0].delivery_attempt), (vec!["m"], 1));
}

/// The response is too large for the socket's buffers, so the client leaves before it has been sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lease_of_a_client_that_leaves_during_a_hold_is_free_after_it() {
    let broker = TestBroker::start().await;
    let item = json!([{"queue": "q", "partition": "p", "payload": "z".repeat(4 << 20)}]);
    for _ in 0..6 {
        broker.push(item.clone()).await;
    }
    let pop = Pop::queue("q").group("g").all().lease(3600);
    let client = open(broker.address, format!("GET {} HTTP/1.1\r\nHost: r\r\n\r\n", pop.target()).as_bytes()).await;
    // Once the response has begun, the delivery counts as an attempt.
    client.peek(&mut [0]).await.unwrap();
    broker.db.count_cursor_updates().await;
    let (id, _) = hold(&broker, DEFAULT).await;
    broker.db.wait_for_release_attempt(|| drop(client)).await;
    assert_eq!(broker.db.live_leases().await, 1, "nothing is written during a hold");
    done(&broker, DEFAULT, "release", &id).await;
    let popped = broker.pop(&pop.batch(1).wait_ms(30_000)).await;
    assert_eq!(popped.messages.first().map(|message| message.delivery_attempt), Some(2));
}
