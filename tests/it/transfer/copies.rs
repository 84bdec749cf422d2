//! The routes of a move's copy passes, driven one pass at a time so that the source can change in between.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use regent::broker::transfer::copy::Difference;
use serde_json::{Value, json};

use super::{DEFAULT_TENANT, export, furnished, import, keyed, put_key, records};
use crate::harness::{BrokerProcess, Client, PATIENCE, Pop, TestBroker, eventually, eventually_some, numbered};

const MOVE: &str = "moveId=00000000-0000-0000-0000-000000000007";

fn path(last: &str) -> String {
    format!("/api/v1/system/copies/{DEFAULT_TENANT}/{last}")
}

async fn digests(broker: &Client, selection: Value) -> Value {
    broker.post_json(&path("digests"), &selection).await.expect(200).json()
}

async fn changes(broker: &Client, search: Value) -> Value {
    broker.post_json(&path("changes"), &search).await.expect(200).json()
}

async fn differences(source: &Client, target: &Client) -> Vec<(String, Difference)> {
    let (ours, theirs) = (digests(source, json!({})).await, digests(target, json!({})).await);
    let pairs = ours["kinds"].as_array().unwrap().iter().zip(theirs["kinds"].as_array().unwrap());
    let differences = pairs.map(|(ours, theirs)| {
        let difference = Difference::between(ours["digests"].as_str().unwrap(), theirs["digests"].as_str().unwrap());
        (ours["kind"].as_str().unwrap().to_owned(), difference.unwrap())
    });
    differences.filter(|(_, difference)| !difference.buckets.is_empty()).collect()
}

async fn relay(source: &Client, target: &Client, selection: Value) -> Value {
    let text = source.post_json(&path("read"), &selection).await.expect(200).text;
    let (lines, last) = text.split_at(text.rfind(r#"{"type":"end""#).unwrap_or_else(|| panic!("{text}")));
    assert_eq!(last.lines().count(), 1);
    target.post(&path(&format!("records?{MOVE}")), lines.to_owned()).await.expect(200).json()
}

/// Runs one pass, which must leave no difference. Returns how many messages it has copied.
async fn pass(source: &Client, target: &Client) -> u64 {
    let mut messages = 0;
    for (kind, Difference { buckets, prune }) in differences(source, target).await {
        let copied = relay(source, target, json!({"kind": kind, "buckets": buckets, "prune": prune})).await;
        if kind == "partition" {
            messages += relay(source, target, json!({"spans": copied["spans"]})).await["messages"].as_u64().unwrap();
        }
    }
    assert_eq!(differences(source, target).await, []);
    messages
}

/// Removes the newest push to a partition, as a failover to a standby that lagged would.
async fn lose_newest_push(broker: &TestBroker) {
    let sql = "WITH p AS (SELECT id FROM queen.log_partitions WHERE name = 'lossy'), \
           s AS (SELECT * FROM queen.log_segments WHERE partition_id = (TABLE p) ORDER BY base_offset DESC LIMIT 1), \
           a AS (DELETE FROM queen.log_segments WHERE partition_id = (TABLE p) AND base_offset = (SELECT base_offset FROM s)), \
           b AS (DELETE FROM queen.log_txns WHERE partition_id = (TABLE p) AND base_offset = (SELECT base_offset FROM s)) \
         UPDATE queen.log_partitions SET last_offset = (SELECT base_offset - 1 FROM s) WHERE id = (TABLE p)";
    broker.db.execute(sql).await;
}

async fn begin_import(target: &TestBroker) {
    let state = "INSERT INTO queen.tenant_states (tenant, state, move_id, sealed) \
         VALUES (queen.default_tenant(), 'importing', '00000000-0000-0000-0000-000000000007', true)";
    target.db.execute(state).await;
}

/// The digests of cursors are computed in several statements, each for some of the partitions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pass_copies_the_cursors_of_all_partitions_except_those_of_a_deleted_group() {
    const PARTITIONS: usize = 24;
    let (source, target) = (keyed().await, keyed().await);
    for partition in numbered("p", 0..PARTITIONS) {
        source.push_ids("orders", &partition, numbered("m", 0..3)).await;
    }
    let consume = async |group: &str| {
        for partition in numbered("p", 0..PARTITIONS) {
            let popped = source.pop(&Pop::partition("orders", &partition).group(group).all().batch(1)).await;
            source.ack(group, popped.items("completed")).await;
        }
    };
    let copied = async || -> Vec<(String, i64, i64)> {
        let sql = "SELECT g.name, c.committed, count(*) FROM queen.log_consumers c \
             JOIN queen.consumer_groups g ON g.id = c.group_id GROUP BY 1, 2 ORDER BY 1";
        sqlx::query_as(sql).fetch_all(&target.db.pool).await.unwrap()
    };
    let on_all = |group: &str, committed| (group.to_owned(), committed, PARTITIONS as i64);
    for group in ["\"é\\", "billing", "deleted"] {
        consume(group).await;
    }
    // The cursors of a deleted group stay until a broker removes them in the background.
    source.db.execute("DELETE FROM queen.consumer_groups WHERE name = 'deleted'").await;
    begin_import(&target).await;
    pass(&source, &target).await;
    assert_eq!(copied().await, [on_all("\"é\\", 0), on_all("billing", 0)]);

    consume("billing").await;
    assert_eq!(pass(&source, &target).await, 0);
    assert_eq!(copied().await, [on_all("\"é\\", 0), on_all("billing", 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_selection_limits_the_digests_of_partitions_and_cursors_only() {
    let source = furnished().await;
    let complete = digests(&source, json!({})).await;
    let named = digests(&source, json!({"partitions": {"orders": ["a", "a", "none"]}, "countOthers": true})).await;
    let partitions: i64 =
        sqlx::query_scalar("SELECT count(*) FROM queen.log_partitions").fetch_one(&source.db.pool).await.unwrap();
    assert_eq!((&named["otherPartitions"], &named["server"]), (&json!(partitions - 1), &complete["server"]));
    for (all, some) in complete["kinds"].as_array().unwrap().iter().zip(named["kinds"].as_array().unwrap()) {
        let kind = all["kind"].as_str().unwrap();
        let (all, some) = (all["digests"].as_str().unwrap(), some["digests"].as_str().unwrap());
        let differing = |other| Difference::between(all, other).unwrap().buckets.len();
        if ["partition", "cursor"].contains(&kind) {
            assert!(differing(some) > 0 && differing(some) == differing("") - 1, "{kind}");
        } else {
            assert_eq!(differing(some), 0, "{kind}");
        }
    }
    let of_partitions = named["kinds"].as_array().unwrap().iter().find(|kind| kind["kind"] == "partition").unwrap();
    let buckets = Difference::between(of_partitions["digests"].as_str().unwrap(), "").unwrap().buckets;
    assert_eq!(digests(&source, json!({ "buckets": buckets })).await["kinds"], named["kinds"]);
    source.post_json(&path("digests"), &json!({"partitions": {"orders": ["\0"]}})).await.expect(400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_finds_the_partitions_that_changed_since_its_mark() {
    let broker = keyed().await;
    let pop = |partition: &str| Pop::partition("orders", partition).group("g").all().batch(1);
    for partition in ["idle", "pushed", "acked", "late"] {
        broker.push_ids("orders", partition, numbered("m", 0..3)).await;
        broker.ack("g", broker.pop(&pop(partition)).await.items("completed")).await;
    }
    let search = async |since: &Value| changes(&broker, json!({"since": since["mark"]})).await;
    // An open transaction of any test on the same server holds a mark back, so that a search lists earlier writes too.
    let quiet_mark = async || {
        let quiet = async || {
            let mark = search(&Value::Null).await;
            assert_eq!(mark["partitions"], Value::Null);
            (search(&mark).await["partitions"] == json!({})).then_some(mark)
        };
        eventually_some(PATIENCE * 6, quiet).await
    };
    let mark = quiet_mark().await;

    // A savepoint has a transaction id of its own, which no snapshot lists.
    let mut open = broker.db.pool.begin().await.unwrap();
    let late = "SAVEPOINT s; UPDATE queen.log_consumers SET committed = 1 \
         WHERE partition_id = (SELECT id FROM queen.log_partitions WHERE name = 'late'); RELEASE s";
    sqlx::raw_sql(late).execute(&mut *open).await.unwrap();
    broker.push_ids("orders", "pushed", ["more"]).await;
    broker.push_ids("orders", "new \"é", ["first"]).await;
    broker.ack("g", broker.pop(&pop("acked")).await.items("completed")).await;
    let first = search(&mark).await;
    assert_eq!(first["partitions"], json!({"orders": ["acked", "new \"é", "pushed"]}));
    assert_eq!(first["otherPartitions"], 2);
    open.commit().await.unwrap();
    let second = search(&first).await["partitions"]["orders"].take();
    assert!(second.as_array().unwrap().contains(&json!("late")) && !second.to_string().contains("idle"), "{second}");

    let mark = quiet_mark().await;
    let idle = digests(&broker, json!({"partitions": {"orders": ["idle"]}})).await;
    let cursors = idle["kinds"].as_array().unwrap().iter().find(|kind| kind["kind"] == "cursor").unwrap();
    let buckets = Difference::between(cursors["digests"].as_str().unwrap(), "").unwrap().buckets;
    for among in [Value::Null, json!({"orders": ["idle", "late"]})] {
        let listed = changes(&broker, json!({"since": mark["mark"], "buckets": buckets, "partitions": among})).await;
        assert_eq!(listed["partitions"], json!({"orders": ["idle"]}));
    }

    // Neither changes a record of a group, but both change what the records of cursors are.
    for change in
        ["UPDATE queen.consumer_groups SET snapshot = '3:3:'", "UPDATE queen.consumer_groups SET id = DEFAULT"]
    {
        let mark = search(&Value::Null).await;
        broker.db.execute(change).await;
        assert_eq!(search(&mark).await["partitions"], Value::Null, "{change}");
    }
    let context = search(&Value::Null).await["mark"].as_str().unwrap().split_once(' ').unwrap().1.to_owned();
    for mark in [String::new(), format!("-1 {context}"), format!("{} {context}", i64::MAX)] {
        assert_eq!(search(&json!({ "mark": mark })).await["partitions"], Value::Null, "{mark}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passes_follow_every_change_of_the_source() {
    let (source, target) = (furnished().await, keyed().await);
    // docs/operate/database.md offers this key to tools that need one.
    target.db.execute("ALTER TABLE queen.stream_shards ADD PRIMARY KEY (partition_id, state_id)").await;
    target.post(&path(&format!("records?{MOVE}")), "").await.expect(400);
    begin_import(&target).await;
    assert_eq!(pass(&source, &target).await, 10);

    source.push_ids("orders", "a", ["later"]).await;
    source.push_ids("orders", "lossy", ["kept"]).await;
    source.push_ids("orders", "lossy", ["lost"]).await;
    put_key(&source, "eur", 2).await;
    source.db.execute("UPDATE queen.stream_state SET updated_at = now()").await;
    assert_eq!(pass(&source, &target).await, 3, "only what is new");

    lose_newest_push(&source).await;
    source.push_ids("orders", "lossy", ["same offset"]).await;
    assert_eq!(pass(&source, &target).await, 2);
    lose_newest_push(&source).await;
    source.push_ids("orders", "lossy", numbered("beyond", 0..2)).await;
    assert_eq!(pass(&source, &target).await, 3);

    let damage = "WITH p AS (SELECT id, set_config('queen.unfenced_tenant', queen.default_tenant()::text, true) \
           FROM queen.log_partitions WHERE name = 'lossy') \
         DELETE FROM queen.log_segments WHERE partition_id = (SELECT id FROM p) AND base_offset = 0";
    target.db.execute(damage).await;
    assert_eq!(target.post_json(&path(&format!("check?{MOVE}")), &json!({})).await.json()["damaged"], 1);
    assert_eq!(pass(&source, &target).await, 3);

    source.delete_queue("secrets").await;
    source.push_ids("secrets", "Default", numbered("again", 0..3)).await;
    source.delete_queue("aged").await;
    for path in ["/api/v1/consumer-groups/recent", "/api/v1/kv/prices/eur", "/api/v1/dlq?queue=orders"] {
        source.try_send(reqwest::Method::DELETE, path, None).await.unwrap().expect(200);
    }
    assert_eq!(pass(&source, &target).await, 3);

    target.db.execute("DELETE FROM queen.tenant_states").await;
    eventually(PATIENCE, async || target.get("/api/v1/resources/queues").await.status == 200).await;
    assert_eq!(records(&export(&target, &[]).await), records(&export(&source, &[]).await));
}

/// When one of its processes is killed, PostgreSQL recovers as from a crash, but keeps its start time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_recovery_changes_the_server_of_digests_and_voids_a_mark() {
    let broker = BrokerProcess::start().await;
    let client = broker.client();
    let server = async || client.post(&path("digests"), "{}").await.json()["server"].as_str().map(str::to_owned);
    let before = server().await.unwrap();
    assert_eq!(server().await.as_ref(), Some(&before));
    let search = json!({"since": changes(&client, json!({})).await["mark"]});
    assert_eq!(changes(&client, search.clone()).await["partitions"], json!({}));
    let database = sqlx::PgPool::connect(&broker.embedded_url()).await.unwrap();
    // Otherwise the recovery would flush every file to disk.
    for setting in ["ALTER SYSTEM SET fsync = off", "SELECT pg_reload_conf()"] {
        sqlx::query(setting).execute(&database).await.unwrap();
    }
    let process: i32 = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&database).await.unwrap();
    kill(Pid::from_raw(process), Signal::SIGKILL).unwrap();
    eventually_some(PATIENCE * 3, async || server().await.filter(|now| *now != before)).await;
    assert_eq!(changes(&client, search).await["partitions"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_keeps_the_state_of_each_message_of_an_unordered_queue() {
    let (source, target) = (keyed().await, keyed().await);
    source.configure("jobs", json!({"ordered": false, "leaseTime": 600, "retryDelay": 600_000})).await;
    source.push_ids("jobs", "p", ["held", "done", "failed", "new"]).await;
    let pop = Pop::queue("jobs").group("g").all().batch(1);
    assert_eq!(source.pop(&pop).await.ids(), ["held"]);
    for status in ["completed", "failed"] {
        source.ack("g", source.pop(&pop).await.items(status)).await;
    }
    import(&target, &[], &export(&source, &["jobs"]).await).await;
    let popped = target.pop(&pop.batch(9)).await;
    assert_eq!((popped.ids(), popped.messages[0].delivery_attempt), (vec!["held", "new"], 2));
    assert_eq!(target.get("/api/v1/resources/queues/jobs/depth?group=g").await.json()["pending"], 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pass_replaces_deliveries_in_a_table_with_a_primary_key() {
    let (source, target) = (keyed().await, keyed().await);
    for broker in [&source, &target] {
        broker.db.execute("ALTER TABLE queen.deliveries ADD PRIMARY KEY (partition_id, group_id, log_offset)").await;
    }
    source.configure("jobs", json!({"ordered": false, "leaseTime": 600, "retryDelay": 600_000})).await;
    source.push_ids("jobs", "p", ["a", "b"]).await;
    let popped = source.pop(&Pop::queue("jobs").group("g").all().batch(2)).await;
    begin_import(&target).await;
    pass(&source, &target).await;
    source.ack("g", popped.items("failed")).await;
    pass(&source, &target).await;
    let failures = sqlx::query_scalar::<_, i32>("SELECT failures FROM queen.deliveries");
    assert_eq!(failures.fetch_all(&target.db.pool).await.unwrap(), [1, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pass_removes_what_was_erased_after_it_had_been_copied() {
    let (source, target) = (keyed().await, keyed().await);
    for partition in ["erased", "kept"] {
        source.push_ids("q", partition, ["a", "b"]).await;
    }
    begin_import(&target).await;
    assert_eq!(pass(&source, &target).await, 4);
    for path in ["q/partitions/erased", "q/partitions/kept/messages/a"] {
        crate::erasure::delete(&source, path).await.expect(200);
    }
    assert_eq!(pass(&source, &target).await, 2);
    let segments = || sqlx::query_scalar::<_, Vec<u8>>("SELECT frames FROM queen.log_segments");
    assert_eq!(
        segments().fetch_all(&target.db.pool).await.unwrap(),
        segments().fetch_all(&source.db.pool).await.unwrap()
    );
}
