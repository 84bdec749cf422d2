//! The census of backlogs: what it counts, and that skipping partitions changes no figure.
//!
//! `REGENT_IT_SEED=<seed>` repeats a random history.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use regent::ids::QueueId;
use regent::store::Store;
use regent::store::statistics::census::{Census, Pass, Rules};
use regent::store::statistics::schedule::Due;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::{
    Broker, Client, Database, PATIENCE, Pop, Road, Server, TestBroker, eventually, numbered, without_statistics,
};

const GROUPS: [&str; 3] = ["g", "h", "i"];

async fn census_of(store: &Store, queue: QueueId, cost: i64, pass: Pass) -> Census {
    let rules = Rules { pass, cost_max: i64::MAX, interval: Duration::from_secs(10) };
    store.count_queues(&[Due { queue, cost }], rules).await.unwrap().0.remove(0)
}

/// Takes a full census of a queue that is expected to have this cost.
pub async fn count(store: &Store, queue: QueueId, cost: i64) -> Census {
    census_of(store, queue, cost, Pass::Full).await
}

async fn gauge(client: &Client, name: &str, labels: &str) -> Option<f64> {
    let (text, series) = (client.get("/metrics/prometheus").await.text, format!("regent_group_{name}{{{labels}}} "));
    text.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok())
}

async fn add_idle_partitions(db: &Database, partitions: i32) {
    let sql = "INSERT INTO queen.log_partitions (queue_id, name) \
               SELECT id, 'p' || n FROM queen.queues, generate_series(1, $1) n WHERE name = 'q'";
    sqlx::query(sql).bind(partitions).execute(&db.pool).await.unwrap();
}

/// One random change to the queue `q`. Returns its description.
async fn change(broker: &Broker, db: &Database, random: &mut StdRng, ordered: bool) -> String {
    let (group, partition) = (*GROUPS.choose(random).unwrap(), format!("p{}", random.random_range(1..12)));
    let path = format!("/api/v1/consumer-groups/{group}/queues/q");
    let pop = Pop::partition("q", &partition).group(group).batch(random.random_range(1..4)).lease(3_600);
    let pop = if group == "i" { pop } else { pop.all() };
    let action = random.random_range(0..30);
    match action {
        0..7 => drop(broker.push(json!([{ "queue": "q", "partition": partition, "payload": 1 }])).await),
        7..11 => drop(broker.pop(&pop.auto_ack()).await),
        11..13 => drop(broker.pop(&pop).await),
        13..19 => {
            let status = *["completed", "completed", "failed", "dlq"].choose(random).unwrap();
            let mut items = broker.pop(&pop).await.items(status);
            items.iter_mut().filter(|_| status == "failed").for_each(|item| item["delayMs"] = json!(3_600_000));
            if !items.is_empty() {
                broker.ack(group, items).await;
            }
        }
        19 | 20 => drop(broker.post(&format!("{path}/partitions/{partition}/pause"), "{}").await),
        21 => drop(broker.post(&format!("{path}/partitions/{partition}/resume"), "{}").await),
        22 => {
            let to = [json!({ "toEnd": true }), json!({ "timestamp": "2000-01-01T00:00:00Z" })];
            broker.post_json(&format!("{path}/partitions/{partition}/seek"), to.choose(random).unwrap()).await;
        }
        23 => drop(broker.try_send(Method::DELETE, &path, None).await),
        24 => {
            let delay = *[0, 3_600].choose(random).unwrap();
            broker.configure("q", json!({ "ordered": ordered, "delayedProcessing": delay })).await;
        }
        25 => {
            db.expire_leases().await;
            // The due retries.
            db.execute("UPDATE queen.deliveries SET due_at = now(); UPDATE queen.log_consumers SET next_due = '-infinity' WHERE next_due IS NOT NULL").await;
        }
        // What retention, a crash, a step of the clock and a restore do to the rows.
        26 => db.execute("UPDATE queen.log_partitions SET log_start = last_offset + 1 WHERE name = 'p1'").await,
        27 => db.execute("DELETE FROM queen.censuses").await,
        28 => db.execute("UPDATE queen.censuses SET counted_at = counted_at + interval '1 hour', unfinished = '{}'").await,
        _ => db.execute("UPDATE queen.meta SET one = one; UPDATE queen.censuses SET horizon = horizon + 1000000, unfinished = '{}'").await,
    }
    format!("{action} {group} {partition}")
}

/// Saves a census, and returns the stored figures, except those that only a full one can know.
async fn saved(db: &Database, store: &Store, census: Census) -> Value {
    store.save_censuses(&[census]).await.unwrap();
    let sql = "SELECT jsonb_build_array( \
         (SELECT jsonb_build_array(partitions, appended, evicted, pending, processing, leases, leased_partitions, dead_letters, \
            oldest_pending_at) FROM queen.stats), \
         (SELECT jsonb_agg(to_jsonb(s) - '{counted_at,skipped,has_consumed,delivered_at,cursors}'::text[] ORDER BY group_id) \
          FROM queen.group_stats s))";
    sqlx::query_scalar(sql).fetch_one(&db.pool).await.unwrap()
}

/// Checks the lag against the live listing of cursors, which shares no statement with the census.
async fn check_lags(broker: &Broker, db: &Database, story: &str) {
    let sql = "SELECT name, lag FROM queen.group_stats JOIN queen.consumer_groups ON id = group_id";
    for (group, lag) in sqlx::query_as::<_, (String, i64)>(sql).fetch_all(&db.pool).await.unwrap() {
        let cursors = broker.get(&format!("/api/v1/consumer-groups/{group}")).await.json();
        let lags = cursors["q"]["partitions"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|cursor| cursor["offsetLag"].as_i64().unwrap());
        assert_eq!(lag, lags.sum::<i64>(), "{group} {story}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incremental_census_equals_a_full_one() {
    let seed = std::env::var("REGENT_IT_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    let mut random = StdRng::seed_from_u64(seed);
    // On a shared server, the transactions of other tests would make every written partition a candidate for long.
    let server = tokio::task::block_in_place(|| Server::configured(""));
    for ordered in [true, false] {
        let db = Database::of(&server, &format!("census_{ordered}")).await;
        let broker = Broker::tuned(&db.url, without_statistics).await;
        broker.wait_until_booted().await;
        broker.configure("q", json!({ "ordered": ordered })).await;
        add_idle_partitions(&db, 600).await;
        let queue = QueueId(sqlx::query_scalar("SELECT id FROM queen.queues").fetch_one(&db.pool).await.unwrap());
        let (store, mut story, mut incremental) = (db.store().await, format!("REGENT_IT_SEED={seed}"), 0);
        for round in 0..60 {
            // An append that commits only after a census has passed over its partition.
            let mut open = db.pool.begin().await.unwrap();
            if random.random_ratio(1, 10) {
                let append =
                    "UPDATE queen.log_partitions SET last_offset = last_offset + 1 WHERE name = 'p' || (100 + $1)";
                sqlx::query(append).bind(round).execute(&mut *open).await.unwrap();
                db.note_edit();
                saved(&db, &store, census_of(&store, queue, 1_000, Pass::Routine).await).await;
            }
            open.commit().await.unwrap();
            for _ in 0..random.random_range(1..5) {
                story = format!("{story}, {}", change(&broker, &db, &mut random, ordered).await);
            }
            let census = census_of(&store, queue, 1_000, Pass::Routine).await;
            incremental += i32::from(census.survey.is_incremental);
            let found = saved(&db, &store, census).await;
            check_lags(&broker, &db, &story).await;
            assert_eq!(found, saved(&db, &store, count(&store, queue, 1_000).await).await, "{story}");
        }
        assert!(incremental >= 10, "{incremental} incremental passes: {story}");
        store.close().await;
        broker.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_report_shows_the_partitions_by_state() {
    let broker = TestBroker::tuned(Road::Fused, without_statistics).await;
    broker.configure("q", json!({ "ordered": false, "maxConcurrencyPerPartition": 2, "leaseTime": 3_600 })).await;
    for (partition, messages, taken) in
        [("ready", 4, 0), ("due", 2, 2), ("leased", 1, 1), ("waiting", 1, 1), ("limited", 3, 2), ("paused", 1, 0)]
    {
        broker.push_ids("q", partition, numbered("m", 0..messages)).await;
        let pop =
            Pop::partition("q", if taken == 0 { "missing" } else { partition }).group("g").all().batch(taken.max(1));
        let mut items = broker.pop(&pop).await.items("failed");
        items.iter_mut().for_each(|item| item["delayMs"] = json!(if partition == "due" { 0 } else { 3_600_000 }));
        if matches!(partition, "due" | "waiting") {
            broker.ack("g", items).await;
        }
    }
    broker.post("/api/v1/consumer-groups/g/queues/q/partitions/paused/pause", "{}").await.expect(200);
    broker.db.execute("UPDATE queen.log_consumers SET handed_at = handed_at - interval '1 minute', lease_acquired_at = lease_acquired_at - interval '1 minute'").await;
    broker.run_now("statistics").await;
    let (states, labels) =
        (json!({ "ready": 2, "leased": 1, "waiting": 1, "limited": 1, "paused": 1 }), r#"queue="q",group="g""#);
    let group = broker.get("/api/v1/consumer-groups").await.json()[0].take();
    assert_eq!(
        [&group["partitionsByState"], &group["runningMessages"], &group["deliverableMessages"]],
        [&states, &json!(3), &json!(6)]
    );
    for (state, partitions) in states.as_object().unwrap() {
        assert_eq!(
            gauge(&broker, "partitions", &format!(r#"{labels},state="{state}""#)).await,
            partitions.as_f64(),
            "{state}"
        );
    }
    assert_eq!(gauge(&broker, "running_messages", labels).await, Some(3.0));
    assert_eq!(gauge(&broker, "deliverable_messages", labels).await, Some(6.0));
    let words = "2 ready, 1 leased, 1 waiting, 1 limited, 1 paused";
    eventually(PATIENCE, async || broker.get("/console/group?queue=q&name=g").await.text.contains(words)).await;

    broker.post("/api/v1/consumer-groups/g/queues/q/pause", "{}").await.expect(200);
    broker.run_now("watched_queues").await;
    assert_eq!(gauge(&broker, "partitions", &format!(r#"{labels},state="paused""#)).await, Some(5.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wide_group_lists_its_slowest_partition_first() {
    let broker = TestBroker::tuned(Road::Fused, without_statistics).await;
    broker.push_ids("q", "zz-slowest", numbered("m", 0..5)).await;
    broker.push_ids("q", "a", ["m"]).await;
    broker.pop(&Pop::partition("q", "missing").group("g").all()).await;
    add_idle_partitions(&broker.db, 10_001).await;
    broker.run_now("statistics").await;
    let listed = broker.get("/api/v1/consumer-groups/g").await.json()["q"].take();
    assert_eq!([&listed["partitions"][0]["partition"], &listed["truncated"]], [&json!("zz-slowest"), &json!(true)]);
    let only = broker.get("/api/v1/consumer-groups/g?partition=zz-slowest").await.json()["q"]["partitions"].take();
    assert_eq!((only.as_array().unwrap().len(), &only[0]["offsetLag"]), (1, &json!(5)));
    eventually(PATIENCE, async || broker.get("/console/group?queue=q&name=g").await.text.contains("zz-slowest")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_result_outlives_a_restart_but_not_its_group_or_queue() {
    let broker = TestBroker::cold(without_statistics).await;
    broker.push_ids("q", "p", ["m"]).await;
    for group in ["g", "h"] {
        broker.pop(&Pop::partition("q", "missing").group(group).all()).await;
    }
    broker.run_now("statistics").await;
    // The broker marks this change when it stops.
    broker.push_ids("q", "p", ["n"]).await;
    let db = broker.stop_keeping_the_database().await;
    let earlier = "UPDATE queen.group_stats SET counted_at = counted_at - interval '1 hour';
                   UPDATE queen.censuses SET counted_at = counted_at - interval '1 hour', due_at = due_at - interval '1 hour'";
    db.execute(earlier).await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    let labels = r#"queue="q",group="g""#;
    // The interval is an hour, so only the pass at startup can load the result.
    eventually(PATIENCE, async || gauge(&broker, "lag_messages", labels).await.is_some()).await;
    assert_eq!(gauge(&broker, "lag_messages", labels).await, Some(1.0));
    assert!(gauge(&broker, "census_age_seconds", labels).await >= Some(3_600.0));

    let rows = async || {
        let sql = "SELECT (SELECT count(*) FROM queen.group_stats), (SELECT count(*) FROM queen.censuses)";
        sqlx::query_as::<_, (i64, i64)>(sql).fetch_one(&db.pool).await.unwrap()
    };
    broker.try_send(Method::DELETE, "/api/v1/consumer-groups/h", None).await.unwrap().expect(200);
    assert_eq!(rows().await, (1, 1));
    broker.delete_queue("q").await;
    eventually(PATIENCE, async || rows().await == (0, 0)).await;
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wide_queue_is_due_only_after_a_change_that_may_be_unmarked() {
    let broker = TestBroker::tuned(Road::Fused, without_statistics).await;
    broker.push_ids("q", "p", ["m"]).await;
    add_idle_partitions(&broker.db, 300).await;
    let is_counted = async || {
        broker
            .db
            .execute("UPDATE queen.stats SET partitions = 0; UPDATE queen.turns SET taken_at = '2000-01-01'")
            .await;
        broker.run_now("statistics").await;
        sqlx::query_scalar::<_, bool>("SELECT partitions > 0 FROM queen.stats")
            .fetch_one(&broker.db.pool)
            .await
            .unwrap()
    };
    assert_eq!([is_counted().await, is_counted().await], [true, false]);
    broker.pop(&Pop::partition("q", "missing").group("new").all()).await;
    assert_eq!([is_counted().await, is_counted().await], [true, false]);
    // A broker has died, and no other has run for minutes.
    let dead = "INSERT INTO queen.brokers (id, name, last_seen, schema_version) \
                VALUES (gen_random_uuid(), 'dead', now() - interval '3 minutes', 1000000);
                UPDATE queen.censuses SET counted_at = counted_at - interval '4 minutes'";
    broker.db.execute(dead).await;
    assert_eq!([is_counted().await, is_counted().await], [true, false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_job_is_listed_before_partitions_with_more_lag() {
    let broker = TestBroker::tuned(Road::Fused, without_statistics).await;
    for (partition, messages, keeps_order) in [("behind", 5, false), ("held", 1, true)] {
        broker.push_ids("q", partition, numbered("m", 0..messages)).await;
        let pop = Pop::partition("q", partition).group("g").all().batch(1).set("keepOrder", keeps_order);
        let mut item = broker.pop(&pop).await.messages[0].item("failed");
        (item["delayMs"], item["keepOrder"]) = (json!(3_600_000), json!(keeps_order));
        broker.ack_one("g", item).await;
    }
    broker.run_now("statistics").await;
    let first = "SELECT p.name::text FROM queen.group_stats, queen.log_partitions p WHERE p.id = slowest_partitions[1]";
    assert_eq!(sqlx::query_scalar::<_, String>(first).fetch_one(&broker.db.pool).await.unwrap(), "held");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_that_are_finished_again_are_not_counted_but_show_their_activity() {
    // On a shared server, the transactions of other tests would make every partition count as written.
    let server = tokio::task::block_in_place(|| Server::configured(""));
    let db = Database::of(&server, "sieve").await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    broker.wait_until_booted().await;
    broker.configure("q", json!({})).await;
    add_idle_partitions(&db, 600).await;
    broker.pop(&Pop::queue("q").group("g").all()).await;
    let queue = QueueId(sqlx::query_scalar("SELECT id FROM queen.queues").fetch_one(&db.pool).await.unwrap());
    // So would a transaction of the broker that began before they were created.
    let is_settled =
        "SELECT min(age(xmin)) > age(pg_snapshot_xmin(pg_current_snapshot())::xid) FROM queen.log_partitions";
    eventually(PATIENCE, async || sqlx::query_scalar::<_, bool>(is_settled).fetch_one(&db.pool).await.unwrap()).await;
    let store = db.store().await;
    saved(&db, &store, count(&store, queue, 1_000).await).await;
    store.close().await;

    broker.push((1..=100).map(|n| json!({ "queue": "q", "partition": format!("p{n}"), "payload": n })).collect()).await;
    let mut left = 100;
    while left > 0 {
        // An ack would clear the time of the delivery.
        let pop = Pop::queue("q").group("g").batch(100).partitions(100).set("autoAck", true).wait_ms(20_000);
        left -= broker.pop(&pop).await.messages.len();
    }
    broker.push_ids("q", "p200", ["unread"]).await;
    broker.stop().await;

    // Sessions report their reads when they end.
    let mut session = db.pool.acquire().await.unwrap();
    let mut lookups = async || {
        let end = "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
        sqlx::query(end).execute(&mut *session).await.unwrap();
        let sql = "SELECT idx_scan FROM pg_stat_user_indexes WHERE indexrelname = 'log_partitions_by_id'";
        sqlx::query_scalar::<_, i64>(sql).fetch_one(&mut *session).await.unwrap()
    };
    let (before, store) = (lookups().await, db.store().await);
    let census = census_of(&store, queue, 1_000, Pass::Routine).await;
    assert!(census.survey.is_incremental);
    saved(&db, &store, census).await;
    store.close().await;
    let added = lookups().await - before;
    assert!((1..50).contains(&added), "{added} lookups");
    let sql = "SELECT lag, has_consumed, delivered_at IS NOT NULL FROM queen.group_stats";
    assert_eq!(sqlx::query_as::<_, (i64, bool, bool)>(sql).fetch_one(&mut *session).await.unwrap(), (1, true, true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_due_queue_waits_for_the_end_of_its_rest_unless_the_clock_went_back() {
    let broker = TestBroker::cold(without_statistics).await;
    broker.push_ids("q", "p", ["m"]).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    let db = broker.stop_keeping_the_database().await;
    let store = db.store().await;
    for (counted, rests, due) in [(-1, 1, 0), (-2, -1, 1), (1, 2, 1)] {
        let sql = "UPDATE queen.censuses SET due_at = now(), counted_at = now() + make_interval(hours => $1), \
                   rests_until = now() + make_interval(hours => $2)";
        sqlx::query(sql).bind(counted).bind(rests).execute(&db.pool).await.unwrap();
        assert_eq!(store.due_queues_above(0).await.unwrap().due.len(), due, "{counted} {rests}");
    }
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lag_knows_an_old_message_in_a_partition_with_a_small_lag_and_a_recent_write() {
    let broker = TestBroker::tuned(Road::Fused, without_statistics).await;
    broker.push_ids("q", "meter", ["old"]).await;
    broker.db.age_queue("q", 500_000).await;
    let item = |partition: String| json!({ "queue": "q", "partition": partition, "payload": 1 });
    broker.push((0..150).map(|n| item(format!("once-{n}"))).collect()).await;
    broker.push((0..450).map(|n| item(format!("busy-{}", n % 150))).collect()).await;
    broker.push_ids("q", "meter", ["new"]).await;
    broker.pop(&Pop::partition("q", "missing").group("g").all()).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    let sql =
        "SELECT greatest(oldest_at, oldest_pending_at) < now() - interval '5 days' FROM queen.group_stats, queen.stats";
    assert!(sqlx::query_scalar::<_, bool>(sql).fetch_one(&broker.db.pool).await.unwrap());
}
