//! `regent move` between real cells.

use std::process::Stdio;

use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::{DEFAULT, LONG_MS, TENANT, as_tenant, assert_held, done, standing, step, try_push, with_tenants};
use crate::harness::{Client, PATIENCE, Pop, Road, TestBroker, eventually};
use crate::transfer::{export, records, set_limits, store_window};
use crate::unordered::copies::{check_copy, hold_jobs_back};

/// An operator with the saved connections `a`, `b` and so on, and a tenant map.
struct Operator {
    home: TempDir,
    tenant: &'static str,
}

impl Operator {
    fn new(cells: &[&Client], tenant: &'static str) -> Operator {
        let home = TempDir::new().unwrap();
        let context =
            |(name, cell): (char, &&Client)| (name.to_string(), json!({"url": format!("http://{}", cell.address)}));
        let contexts: Value = ('a'..).zip(cells).map(context).collect();
        std::fs::create_dir(home.path().join("regent")).unwrap();
        std::fs::write(home.path().join("regent/contexts.json"), json!({ "contexts": contexts }).to_string()).unwrap();
        std::fs::write(home.path().join("tenants.map"), "# Tenants\n").unwrap();
        Operator { home, tenant }
    }

    fn command(&self, [from, to]: [&str; 2], flags: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_regent"));
        command.args(["move", "--tenant", self.tenant, "--context", from, "--to", to, "--max-hold", "2m"]);
        command.args(flags.split_whitespace()).current_dir(self.home.path()).env("XDG_CONFIG_HOME", self.home.path());
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs `regent move` from one cell to another. It must exit with this code and print these words. Returns all it printed.
    async fn run(&self, [from, to]: [&str; 2], flags: &str, code: i32, words: &str) -> String {
        let output = self.command([from, to], flags).output().await.unwrap();
        let printed = String::from_utf8_lossy_owned([output.stderr, output.stdout].concat());
        assert!(output.status.code() == Some(code) && printed.contains(words), "{from} to {to} {flags}: {printed}");
        printed
    }

    fn map(&self) -> String {
        std::fs::read_to_string(self.home.path().join("tenants.map")).unwrap()
    }
}

/// A broker whose database has a cell id of its own. Test databases are copies of one template.
async fn cell(set: fn(&mut regent::config::Config)) -> TestBroker {
    let broker = TestBroker::tuned(Road::Fused, set).await;
    broker.db.execute("UPDATE queen.meta SET created_at = clock_timestamp()").await;
    broker
}

const ROUTED: &str = "--map tenants.map --route-command true";

async fn put_key(tenant: &Client, key: &str) -> i64 {
    let (path, body) = (format!("/api/v1/kv/app/{key}"), r#"{"value":1,"forever":true}"#);
    tenant.try_send(Method::PUT, &path, Some(body.into())).await.unwrap().expect(200).json()["version"]
        .as_i64()
        .unwrap()
}

async fn acquire(tenant: &Client, name: &str) -> Value {
    let acquire = json!({"operations": [{"op": "acquire", "name": name, "ttlSeconds": 600}]});
    tenant.post_json("/api/v1/locks", &acquire).await.expect(200).json()["results"][0].clone()
}

/// Waits until the broker serves the tenant.
async fn served(tenant: &Client) {
    eventually(PATIENCE, async || tenant.get("/api/v1/resources/queues").await.status == 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_moves_there_and_back() {
    let (a, b) = (cell(with_tenants).await, cell(with_tenants).await);
    let second = b.another_tuned(with_tenants).await;
    let (operator, here, there) = (Operator::new(&[&a, &b], TENANT), as_tenant(&a), as_tenant(&second));
    let pop = Pop::queue("q").group("g").all().batch(1).wait_ms(30_000);
    here.push_ids("q", "p", ["1", "2", "3"]).await;
    here.ack("g", here.pop(&pop).await.items("completed")).await;
    assert_eq!(here.pop(&pop).await.ids(), ["2"]);
    let timer = json!({"op": "schedule", "queue": "later", "timerKey": "k", "delayMs": 9_000_000, "txn": "timer", "payload": "MQ=="});
    here.post_json("/api/v1/timers", &json!({ "operations": [timer] })).await.expect(200);
    let (token, version) = (acquire(&here, "kept").await["token"].as_i64().unwrap(), put_key(&here, "k").await);

    operator.run(["a", "b"], "", 2, "--route-command").await;
    operator.run(["a", "a"], ROUTED, 1, "the source cell itself").await;
    std::fs::write(operator.home.path().join("other.map"), format!("{TENANT} c\n")).unwrap();
    operator.run(["a", "b"], "--map other.map --route-command true", 2, "routes this tenant to c").await;
    operator.run(["a", "b"], ROUTED, 0, "writes were held for").await;
    assert_eq!(operator.map(), format!("# Tenants\n{TENANT} b\n"));
    try_push(&here, "q", "stale route").await.expect(421);
    served(&there).await;
    for (id, status) in [("3", "duplicate"), ("4", "queued")] {
        assert_eq!(try_push(&there, "q", id).await.json()[0]["status"], status);
    }
    let redelivered = there.pop(&pop).await;
    assert_eq!(redelivered.ids(), ["2"]);
    there.ack("g", redelivered.items("completed")).await;
    assert_eq!(acquire(&there, "kept").await["acquired"], false);
    assert!(acquire(&there, "new").await["token"].as_i64().unwrap() > token);
    let later = put_key(&there, "k").await;
    assert!(later > version);
    operator.run(["a", "b"], ROUTED, 0, "has already moved").await;
    operator.run(["a", "b"], "--abort", 1, "in the other direction").await;

    operator.run(["b", "a"], ROUTED, 0, "writes were held for").await;
    operator.run(["b", "a"], "--status", 0, "source: moved to a").await;
    assert_eq!(operator.map(), format!("# Tenants\n{TENANT} a\n"));
    assert_eq!(here.pop(&pop.batch(10)).await.ids(), ["3", "4"]);
    assert!(put_key(&here, "k").await > later);
    a.db.execute("UPDATE queen.timers SET fire_at = now(), deliver_at = now()").await;
    assert_eq!(here.pop(&Pop::queue("later").group("g").all().wait_ms(30_000)).await.ids(), ["timer"]);
}

/// Moves the default tenant, and runs `change` after the last pass before the hold. Both cells must end up with the same records.
async fn move_with_late_change(a: &TestBroker, b: &TestBroker, change: impl Future<Output = ()>) {
    let delay_hold = "CREATE FUNCTION public.delay() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS \
           'BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END'; \
         CREATE TRIGGER delay BEFORE INSERT ON queen.tenant_states EXECUTE FUNCTION public.delay(); SELECT pg_advisory_lock(7)";
    let mut blocker = a.db.pool.acquire().await.unwrap().detach();
    sqlx::raw_sql(delay_hold).execute(&mut blocker).await.unwrap();
    let meanwhile = async {
        let is_waiting = "SELECT EXISTS (SELECT FROM pg_locks JOIN pg_stat_activity USING (pid) \
             WHERE locktype = 'advisory' AND objid = 7 AND NOT granted AND datname = current_database())";
        eventually(PATIENCE * 6, async || sqlx::query_scalar(is_waiting).fetch_one(&a.db.pool).await.unwrap()).await;
        change.await;
        let expected = records(&export(a, &[]).await);
        drop(blocker);
        expected
    };
    let operator = Operator::new(&[a, b], DEFAULT);
    let (printed, expected) = tokio::join!(operator.run(["a", "b"], ROUTED, 0, "writes were held for"), meanwhile);
    assert!(!printed.contains("attempted again"), "{printed}");
    assert_eq!(records(&export(b, &[]).await), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_pass_copies_whatever_has_changed_since_the_one_before() {
    // serde_json gives this key a special meaning when it parses a `Value`.
    const RESERVED: &str = "$serde_json::private::RawValue";
    const DELETE: &str = "WITH p AS (DELETE FROM queen.log_partitions WHERE name = 'gone' RETURNING id) \
         DELETE FROM queen.log_consumers WHERE partition_id = (TABLE p)";
    for case in ["writes", "deleted partition", "recreated partition", "recreated group"] {
        let (a, b) = (cell(|_| ()).await, cell(|_| ()).await);
        let consume = async |partition: &str, group: &str| {
            let popped = a.pop(&Pop::partition("q", partition).group(group).all().batch(1)).await;
            a.ack(group, popped.items("completed")).await;
        };
        for partition in ["idle", "pushed", "acked", "gone"] {
            a.push_ids("q", partition, ["1", "2"]).await;
            consume(partition, "g").await;
        }
        consume("idle", "h").await;
        a.push_ids(RESERVED, "p", ["1"]).await;
        let change = async {
            a.push_ids(RESERVED, "p", ["2"]).await;
            a.push_ids("q", "pushed", ["3"]).await;
            a.push_ids("q", "new", ["1"]).await;
            consume("acked", "g").await;
            consume("acked", "h").await;
            match case {
                "deleted partition" => a.db.execute(DELETE).await,
                "recreated partition" => {
                    a.db.execute(DELETE).await;
                    a.db.execute("SELECT queen.push('q', 'gone', '1')").await;
                    let is_stored = "SELECT EXISTS (SELECT FROM queen.log_partitions WHERE name = 'gone')";
                    eventually(PATIENCE, async || sqlx::query_scalar(is_stored).fetch_one(&a.db.pool).await.unwrap())
                        .await;
                }
                "recreated group" => {
                    a.db.execute("UPDATE queen.consumer_groups SET id = DEFAULT WHERE name = 'h'").await
                }
                _ => {}
            }
        };
        move_with_late_change(&a, &b, change).await;
    }
}

/// A proxy that retries can deliver a chunk of an early pass late, and later passes do not compare all partitions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_target_refuses_the_id_of_the_early_passes_before_the_hold() {
    let (a, b) = (cell(|_| ()).await, cell(|_| ()).await);
    a.push_ids("q", "p", ["1"]).await;
    let record_ids = "CREATE TABLE public.writers (move_id uuid); \
         CREATE FUNCTION public.record() RETURNS trigger LANGUAGE plpgsql AS \
           'BEGIN INSERT INTO public.writers SELECT move_id FROM queen.tenant_states; RETURN NULL; END'; \
         CREATE TRIGGER record AFTER INSERT ON queen.log_segments FOR EACH ROW EXECUTE FUNCTION public.record()";
    sqlx::raw_sql(record_ids).execute(&b.db.pool).await.unwrap();
    Operator::new(&[&a, &b], DEFAULT).run(["a", "b"], ROUTED, 0, "writes were held for").await;

    // The message was copied in an early pass, and the arrival records the id of the last pass.
    let is_same = "SELECT w.move_id = a.move_id FROM public.writers w, queen.tenant_arrivals a";
    assert_eq!(sqlx::query_scalar::<_, bool>(is_same).fetch_all(&b.db.pool).await.unwrap(), [false]);
}

/// A unit test in `cli/move_tenant/cell.rs` checks that the retries outlast the timeout for an address that does not respond.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_request_waits_for_a_cell_that_is_failing_over() {
    let (a, (b, proxy)) = (cell(|_| ()).await, TestBroker::behind_a_proxy(Road::Fused).await);
    let operator = Operator::new(&[&a, &b], DEFAULT);
    proxy.go_down();
    let mut command = operator.command(["a", "b"], "--status");
    let mut running = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(running.stderr.take().unwrap()).lines();
    while !notes.next_line().await.unwrap().expect("a note about the retry").contains("Retrying") {}
    proxy.come_back();
    let output = running.wait_with_output().await.unwrap();
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("target: active"),
        "{output:?}"
    );
}

/// Leaves a move of the default tenant as a mover does that dies after this many steps, without copying. Returns its id.
async fn interrupt(a: &Client, b: &Client, steps: usize) -> Value {
    let (source, target) = (standing(a, DEFAULT).await, standing(b, DEFAULT).await);
    eventually(PATIENCE, async || standing(b, DEFAULT).await["state"]["name"] != "discarded").await;
    let id = step(b, DEFAULT, json!({"step": "import", "peer": source["cell"]})).await.expect(200).json()["id"].clone();
    if steps > 1 {
        let hold = json!({"step": "hold", "id": id, "peer": target["cell"], "peerName": "b", "holdMs": LONG_MS});
        let hold = step(a, DEFAULT, hold).await.expect(200).json();
        if steps > 2 {
            done(a, DEFAULT, "commit", &hold["id"]).await;
        }
    }
    id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_move_is_finished_or_taken_back() {
    let (a, b, c) = (cell(|_| ()).await, cell(|_| ()).await, cell(|_| ()).await);
    let operator = Operator::new(&[&a, &b, &c], DEFAULT);
    let of_new_tenant = Operator::new(&[&a, &b], TENANT);
    of_new_tenant.run(["a", "b"], ROUTED, 2, "has no queues, keys or timers").await;
    of_new_tenant.run(["a", "b"], &format!("{ROUTED} --yes"), 1, "--tenancy-header").await;
    for cell in [&a, &c] {
        cell.push_ids("q", "p", ["0"]).await;
    }
    operator.run(["a", "c"], ROUTED, 1, "already has queues").await;
    try_push(&c, "q", "untouched").await.expect(201);

    for steps in 1..=3 {
        let id = interrupt(&a, &b, steps).await;
        assert_held(&try_push(&b, "q", "early").await, "the target");
        operator.run(["a", "b"], "--abort", 0, "taken back").await;
        step(&b, DEFAULT, json!({"step": "activate", "id": id})).await.expect(409);
        try_push(&a, "q", &steps.to_string()).await.expect(201);
    }
    operator.run(["a", "b"], "--abort", 0, "no unfinished move").await;

    // An abort that died after its first step.
    let id = interrupt(&a, &b, 3).await;
    done(&b, DEFAULT, "discard", &id).await;
    a.db.execute("UPDATE queen.tenant_states SET changed_at = now() - interval '1 minute'").await;
    assert!(a.get("/api/v1/system/doctor").await.text.contains("--to b again"));
    operator.run(["a", "c"], ROUTED, 1, "Finish or abort it first").await;
    operator.run(["c", "a"], ROUTED, 1, "unfinished move").await;
    operator.run(["a", "b"], "--route-command false", 1, "route command failed").await;

    assert_held(&try_push(&a, "q", "switching").await, "the source");
    operator.run(["a", "b"], "--abort", 1, "already active").await;
    operator.run(["a", "b"], ROUTED, 0, "finishing the interrupted move").await;
    try_push(&a, "q", "moved").await.expect(421);
    assert_eq!(b.pop(&Pop::queue("q").group("g").all().batch(10).wait_ms(30_000)).await.ids(), ["0", "1", "2", "3"]);

    // After an aborted move back, the first cell still refuses the tenant.
    eventually(PATIENCE, async || standing(&a, DEFAULT).await["state"]["purged"] == true).await;
    interrupt(&b, &a, 1).await;
    operator.run(["b", "a"], "--abort", 0, "taken back").await;
    try_push(&a, "q", "stale route").await.expect(421);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_window_follows_its_partition() {
    let (a, b) = (cell(|_| ()).await, cell(|_| ()).await);
    b.db.execute("SELECT setval('queen.log_partitions_id_seq', 1000)").await;
    let (original, _) = store_window(&a, 30).await;
    move_with_late_change(&a, &b, async { drop(store_window(&a, 42).await) }).await;
    let (key, state) = store_window(&b, 47).await;
    assert_ne!(key, original);
    assert_eq!(state, json!([[key, 42]]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limits_and_the_quota_of_the_target_outlast_an_abort_and_a_move() {
    let strict = |config: &mut regent::config::Config| {
        with_tenants(config);
        config.state.quotas.require_grant = true;
    };
    let (a, b) = (cell(with_tenants).await, cell(strict).await);
    let operator = Operator::new(&[&a, &b], TENANT);
    // A move also carries a version that no file could bring.
    a.db.execute("SELECT setval('queen.kv_versions', 5000000000000000)").await;
    let version = put_key(&as_tenant(&a), "k").await;
    set_limits(&a, "limits", TENANT, json!({"queues": 5})).await;
    set_limits(&b, "limits", TENANT, json!({"queues": 7})).await;
    operator.run(["a", "b"], ROUTED, 1, "requires a quota").await;
    operator.run(["a", "b"], "--abort", 0, "taken back").await;
    served(&as_tenant(&b)).await;

    set_limits(&b, "kv-timers/quotas", TENANT, json!({"maxRows": 9})).await;
    operator.run(["a", "b"], ROUTED, 0, "writes were held for").await;
    assert_eq!(b.get("/api/v1/system/limits").await.json()["tenants"][TENANT]["queues"], 7);
    assert_eq!(b.get(&format!("/api/v1/system/kv-timers/quotas/{TENANT}")).await.json()["quota"]["maxRows"], 9);
    assert!(put_key(&as_tenant(&b), "k").await > version);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abort_ends_a_move_whose_id_changes_meanwhile() {
    let (a, b) = (cell(|_| ()).await, cell(|_| ()).await);
    let (first, source) = (interrupt(&a, &b, 1).await, standing(&a, DEFAULT).await["cell"].take());
    let mut renewal = b.db.pool.begin().await.unwrap();
    sqlx::query("UPDATE queen.tenant_states SET move_id = gen_random_uuid()").execute(&mut *renewal).await.unwrap();
    let commit = async {
        eventually(PATIENCE, async || b.db.lock_waits("%queen.tenant_states%").await > 0).await;
        renewal.commit().await.unwrap();
    };
    let operator = Operator::new(&[&a, &b], DEFAULT);
    tokio::join!(operator.run(["a", "b"], "--abort", 0, "taken back"), commit);
    assert_ne!(standing(&b, DEFAULT).await["state"]["name"], "importing");

    let renew = async |id: &Value| step(&b, DEFAULT, json!({"step": "import", "id": id, "peer": source})).await;
    served(&b).await;
    renew(&first).await.expect(409);
    let second = interrupt(&a, &b, 1).await;
    let renewed = renew(&second).await.expect(200).json();
    assert_ne!(renewed["id"], second);
    assert_eq!(renew(&second).await.expect(200).json(), renewed, "a request whose response was lost is repeated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_checks_its_own_conditions() {
    let a = cell(|_| ()).await;
    let job = "INSERT INTO queen.letter_jobs (id, tenant, action, words, causes, letters, due_at) \
         VALUES (gen_random_uuid(), queen.default_tenant(), 'delete', '', '{}', '{}', NULL)";
    a.db.execute(job).await;
    let refused = super::try_hold(&a, DEFAULT, &json!(TENANT), LONG_MS).await.expect(409);
    assert!(refused.text.contains("dead letters is running"), "{}", refused.text);
    a.db.execute("DELETE FROM queen.letter_jobs").await;

    let (id, hold) = super::hold(&a, DEFAULT).await;
    done(&a, DEFAULT, "commit", &hold).await;
    done(&a, DEFAULT, "finish", &id).await;
    step(&a, DEFAULT, json!({"step": "resume", "id": id})).await.expect(409);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_from_a_cell_with_other_record_types_is_refused_before_it_begins() {
    let respond = async |uri: axum::http::Uri| match uri.path().rsplit('/').next() {
        Some("state") => r#"{"cell": "older", "hasData": true, "asynchronousStandbys": false, "obstacles": []}"#,
        _ => r#"{"mark": "", "kinds": [{"kind": "queue", "digests": ""}], "bodyBytesMax": 65536}"#,
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (a, b) = (Client::new(listener.local_addr().unwrap()), cell(|_| ()).await);
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    let operator = Operator::new(&[&a, &b], DEFAULT);
    operator.run(["a", "b"], ROUTED, 1, "to the same version").await;
    assert_eq!(standing(&b, DEFAULT).await["state"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unordered_queue_moves_with_its_unfinished_messages() {
    let (a, b) = (cell(|_| ()).await, cell(|_| ()).await);
    a.configure("jobs", json!({"ordered": false, "leaseTime": 600, "retryDelay": 600_000})).await;
    a.push_ids("jobs", "p", ["held", "done", "failed", "new"]).await;
    let pop = Pop::queue("jobs").group("g").all().batch(1);
    assert_eq!(a.pop(&pop).await.ids(), ["held"]);
    let (done, failed) = (a.pop(&pop).await, a.pop(&pop).await);
    // These acks change no record of a cursor.
    let acks = async {
        let results = a.ack("g", [done.items("completed"), failed.items("failed")].concat()).await;
        assert!(results.iter().all(|result| result.success));
    };
    move_with_late_change(&a, &b, acks).await;
    served(&b).await;
    assert_eq!(b.pop(&pop.batch(9).wait_ms(30_000)).await.ids(), ["held", "new"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_per_partition_and_waiting_jobs_move_with_their_tenant() {
    let (a, b) = (cell(|_| ()).await, cell(|_| ()).await);
    hold_jobs_back(&a).await;
    Operator::new(&[&a, &b], DEFAULT).run(["a", "b"], ROUTED, 0, "writes were held for").await;
    served(&b).await;
    check_copy(&b).await;
}
