//! Metrics of single queues: the queues that the operator names, and no others.

use serde_json::json;

use crate::harness::{Broker, Client, Database, PATIENCE, Pop, comes_true, eventually};

/// The figure of one series of the exposition.
fn figure(exposition: &str, series: &str) -> Option<f64> {
    let line = exposition.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))?;
    Some(line.parse().unwrap_or_else(|_| panic!("{series} {line}")))
}

async fn scrape(client: &Client) -> String {
    client.get("/metrics/prometheus").await.expect(200).text
}

/// Waits until each series shows its figure; `None` for no such series.
async fn shows(client: &Client, wanted: &[(String, Option<f64>)]) {
    let found = async || {
        let text = scrape(client).await;
        wanted.iter().all(|(series, value)| figure(&text, series) == *value)
    };
    if !comes_true(3 * PATIENCE, found).await {
        let text = scrape(client).await;
        let found: Vec<_> = wanted.iter().map(|(series, _)| (series, figure(&text, series))).collect();
        panic!("wanted {wanted:?}\nfound {found:?}");
    }
}

async fn broker(db: &Database, watched: (&str, &str)) -> Broker {
    let none_else = match watched.0 {
        "REGENT_WATCHED_QUEUES" => ("REGENT_WATCHED_QUEUES_BUSIEST", "0"),
        _ => ("REGENT_WATCHED_QUEUES", ""),
    };
    let (stats, minutes) = (("STATS_INTERVAL_MS", "200"), ("METRICS_FLUSH_MS", "300"));
    Broker::from_environment([("DATABASE_URL", &*db.url), stats, minutes, watched, none_else]).await.unwrap()
}

/// The counters of a process are shared by all tests of this run: their queues have names of their own.
fn own(name: &str) -> String {
    format!("{name}-{}", uuid::Uuid::new_v4().simple())
}

/// Six messages; four delivered, two of them acknowledged, one dead; the fourth delivered again and still leased.
async fn traffic(client: &Client, queue: &str) {
    client.configure(queue, json!({})).await;
    let ids = ["m0", "m1", "m2", "m3", "m4", "m5"];
    client.push_ids(queue, "p", ids).await;
    let popped = client.pop(&Pop::queue(queue).group("g").all().batch(4)).await;
    let mut items = popped.items("completed");
    items[2] = popped.messages[2].item("dlq");
    items.truncate(3);
    client.ack("g", items).await;
    assert_eq!(client.pop(&Pop::queue(queue).group("g").batch(1)).await.ids(), ["m3"]);
}

/// A named queue has counters from the start and every gauge once there is something to tell; another queue has no series.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watched_queue_has_series_and_no_other_queue_has() {
    let db = Database::migrated().await;
    let (watched, plain) = (own("watched"), own("plain"));
    let broker = broker(&db, ("REGENT_WATCHED_QUEUES", &watched)).await;
    let of = |family: &str, labels: &str| format!("{family}{{queue=\"{watched}\"{labels}}}");
    let text = scrape(&broker).await;
    assert_eq!(figure(&text, &of("regent_queue_pushed_messages_total", "")), Some(0.0));
    assert_eq!(figure(&text, &of("regent_queue_acked_messages_total", ",result=\"failure\"")), Some(0.0));
    let others = |text: &str| figure(text, "regent_queue_pushed_messages_total{queue=\"(other)\"}").unwrap();
    let others_before = others(&text);

    broker.configure(&watched, json!({})).await;
    // The counters are there at once; a queue counts from the look that finds it.
    shows(&broker, &[(of("regent_queue_pending_messages", ""), Some(0.0))]).await;
    traffic(&broker, &watched).await;
    traffic(&broker, &plain).await;

    shows(
        &broker,
        &[
            (of("regent_queue_pushed_messages_total", ""), Some(6.0)),
            (of("regent_queue_popped_messages_total", ""), Some(5.0)),
            (of("regent_queue_acked_messages_total", ",result=\"success\""), Some(2.0)),
            (of("regent_queue_acked_messages_total", ",result=\"failure\""), Some(1.0)),
            (of("regent_queue_retained_messages", ""), Some(6.0)),
            (of("regent_queue_pending_messages", ""), Some(3.0)),
            (of("regent_group_lag_messages", ",group=\"g\""), Some(3.0)),
            (of("regent_queue_leased_messages", ""), Some(1.0)),
            (of("queen_dlq_depth_by_queue", ""), Some(1.0)),
            (of("regent_queue_problems", ",kind=\"dead_letters\",severity=\"warning\""), Some(1.0)),
        ],
    )
    .await;
    // What the minutes say, one of which may end at any time: `figures/minutes.rs`.
    let age = of("queen_queue_metrics_age_seconds", "");
    eventually(PATIENCE, async || figure(&scrape(&broker).await, &age).is_some()).await;
    // The gauge of the whole database is shared by the brokers of this process; what it is set from is not.
    let config = regent::config::Config::with_database(&db.url).unwrap();
    let store = regent::app::open_store(&config).await.unwrap();
    eventually(PATIENCE, async || store.dead_letter_depth().await.unwrap() == 2).await;
    let text = scrape(&broker).await;
    assert!(figure(&text, "queen_dlq_depth{scope=\"cluster\"}").is_some());
    assert!(figure(&text, &of("regent_queue_oldest_pending_seconds", "")).unwrap() > 0.0);
    assert!(!text.contains(&plain), "a queue that is not watched is no label");
    assert!(others(&text) >= others_before + 6.0, "it counts among the others");
    for metric in regent::metrics::ALL.iter().filter(|metric| metric.name != regent::metrics::HELD_JOB_FAILURES) {
        assert!(text.contains(&format!("# HELP {} ", metric.name)), "{}", metric.name);
    }
}

/// What a broker writes of the running minute, say because it stops, is no minute.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_part_of_a_minute_is_not_shown_as_a_minute() {
    let db = Database::migrated().await;
    let config = regent::config::Config::with_database(&db.url).unwrap();
    let store = regent::app::open_store(&config).await.unwrap();
    db.execute("INSERT INTO queen.queues (name) VALUES ('q')").await;
    let minute = async || {
        let sql = "SELECT extract(epoch FROM date_trunc('minute', clock_timestamp()))::bigint";
        sqlx::query_scalar::<_, i64>(sql).fetch_one(&db.pool).await.unwrap()
    };
    let queue: i32 = sqlx::query_scalar("SELECT id FROM queen.queues").fetch_one(&db.pool).await.unwrap();
    loop {
        let begun = minute().await;
        db.execute("TRUNCATE queen.queue_minutes").await;
        db.execute(
            "INSERT INTO queen.queue_minutes (bucket, broker, queue_id, push_messages) \
             SELECT date_trunc('minute', clock_timestamp()) - make_interval(mins => n), 'one', id, CASE n WHEN 0 THEN 7 ELSE 6000 END \
             FROM queen.queues, generate_series(0, 2) n",
        )
        .await;
        let shown = store.watched_minutes(&[regent::ids::QueueId(queue)]).await.unwrap();
        // The minute may have turned meanwhile.
        if minute().await == begun {
            assert_eq!(shown.iter().map(|minute| minute.push_messages).collect::<Vec<_>>(), [6000]);
            break;
        }
    }
    store.close().await;
}

/// Parked pops are shown while they wait, and a deleted queue's gauges leave.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parked_pops_are_shown_and_a_deleted_queue_leaves() {
    let db = Database::migrated().await;
    let watched = own("quiet");
    let broker = broker(&db, ("REGENT_WATCHED_QUEUES", &watched)).await;
    let parked = format!("regent_queue_parked_pops{{queue=\"{watched}\"}}");
    broker.configure(&watched, json!({})).await;
    shows(&broker, &[(parked.clone(), Some(0.0))]).await;
    let waiting = Client::new(broker.address);
    let pop = Pop::queue(&watched).wait_ms(20_000);
    let waiting = tokio::spawn(async move { waiting.pop(&pop).await });
    shows(&broker, &[(parked.clone(), Some(1.0))]).await;
    broker.push_ids(&watched, "p", ["m"]).await;
    waiting.await.unwrap();
    shows(&broker, &[(parked.clone(), Some(0.0))]).await;
    broker.delete_queue(&watched).await;
    shows(&broker, &[(parked, None)]).await;
}

/// With `REGENT_WATCHED_QUEUES_BUSIEST`, the busiest queue of a minute is watched from then on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_busiest_queue_becomes_a_watched_one() {
    let db = Database::migrated().await;
    let busy = own("busy");
    let broker = broker(&db, ("REGENT_WATCHED_QUEUES_BUSIEST", "1")).await;
    let pushed = format!("regent_queue_pushed_messages_total{{queue=\"{busy}\"}}");
    broker.push_ids(&busy, "p", ["m0", "m1", "m2"]).await;
    shows(&broker, &[(format!("regent_queue_retained_messages{{queue=\"{busy}\"}}"), Some(3.0))]).await;
    // What came before counted among the others.
    shows(&broker, &[(pushed.clone(), Some(0.0))]).await;
    broker.push_ids(&busy, "p", ["m3"]).await;
    shows(&broker, &[(pushed, Some(1.0))]).await;
}

/// Nobody has named the queue, and it has more partitions than one page.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_groups_of_a_queue_that_is_behind_are_shown_without_any_setting() {
    let db = Database::migrated().await;
    let broker = Broker::from_environment([("DATABASE_URL", &*db.url), ("STATS_INTERVAL_MS", "200")]).await.unwrap();
    let (queue, begun) = (own("behind"), std::time::Instant::now());
    broker
        .push((0..1500).map(|n| json!({ "queue": queue, "partition": format!("p{n}"), "payload": n })).collect())
        .await;
    broker.pop(&Pop::queue(&queue).group("holds").all()).await;
    broker.pop(&Pop::queue(&queue).group("works").all().auto_ack()).await;
    broker.pop(&Pop::queue(&queue).group("new")).await;
    let messages = |group: &str| format!("regent_group_lag_messages{{queue=\"{queue}\",group=\"{group}\"}}");
    let owed = [("holds", 1500.0), ("works", 1499.0), ("new", 0.0)];
    shows(&broker, &owed.map(|(group, count)| (messages(group), Some(count)))).await;
    let text = scrape(&broker).await;
    let seconds = |group| figure(&text, &format!("regent_group_lag_seconds{{queue=\"{queue}\",group=\"{group}\"}}"));
    assert_eq!(seconds("new"), Some(0.0));
    assert!((f64::MIN_POSITIVE..begun.elapsed().as_secs_f64()).contains(&seconds("works").unwrap()));

    broker.pop(&Pop::queue(&queue).group("works").auto_ack()).await;
    shows(&broker, &[(messages("works"), Some(1498.0))]).await;
    broker.delete_queue(&queue).await;
    shows(&broker, &[(messages("works"), None)]).await;
}

/// What a look costs follows the watched queues, and those with dead letters, not the queues that exist.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_look_reads_no_other_queues() {
    let db = Database::migrated().await;
    for fill in [
        "INSERT INTO queen.queues (name) SELECT 'q' || n FROM generate_series(1, 3000) n",
        "INSERT INTO queen.stats (queue_id, partitions, appended, evicted, pending, processing, leases, \
           leased_partitions, consumed, dead_letters, computed_at) \
         SELECT id, 1, 5, 0, 5, 0, 0, 0, 0, CASE WHEN name IN ('q7', 'q8') THEN 4 ELSE 0 END, now() FROM queen.queues",
        "INSERT INTO queen.queue_minutes (bucket, broker, queue_id, push_messages) \
         SELECT date_trunc('minute', now()), 'one', id, 3 FROM queen.queues",
        "INSERT INTO queen.consumer_groups (queue_id, name) SELECT id, 'g' FROM queen.queues",
        // An earlier test's rows leave entries in the indexes.
        "VACUUM ANALYZE queen.queues, queen.stats, queen.queue_minutes, queen.consumer_groups",
    ] {
        db.execute(fill).await;
    }
    // Backends report what they read when they end.
    db.disconnect_all().await;
    db.execute("SELECT pg_stat_reset()").await;
    let config = regent::config::Config::with_database(&db.url).unwrap();
    let store = regent::app::open_store(&config).await.unwrap();
    assert_eq!(store.dead_letter_depth().await.unwrap(), 8);
    let snapshots = store
        .watched_snapshots(regent::ids::TenantId::DEFAULT, &["q1".into(), "q2".into(), "absent".into()])
        .await
        .unwrap();
    let ids: Vec<_> = snapshots.iter().map(|snapshot| regent::ids::QueueId(snapshot.queue_id)).collect();
    assert_eq!(snapshots.iter().map(|snapshot| snapshot.pending).collect::<Vec<_>>(), [5, 5]);
    let minutes = store.watched_minutes(&ids).await.unwrap();
    assert_eq!(minutes.iter().map(|minute| minute.push_messages).collect::<Vec<_>>(), [3, 3]);
    assert_eq!(store.watched_groups(&ids).await.unwrap().len(), 2);
    store.close().await;
    db.disconnect_all().await;
    let read: Vec<(String, i64)> = sqlx::query_as(
        "SELECT t.relname::text, (t.seq_tup_read + (SELECT sum(i.idx_tup_read) FROM pg_stat_user_indexes i \
           WHERE i.relid = t.relid))::bigint FROM pg_stat_user_tables t WHERE t.schemaname = 'queen' AND t.relname = ANY ($1)",
    )
    .bind(["queues", "stats", "queue_minutes", "consumer_groups"].map(str::to_owned).to_vec())
    .fetch_all(&db.pool)
    .await
    .unwrap();
    assert_eq!(read.len(), 4);
    assert!(read.iter().all(|(_, rows)| (1..50).contains(rows)), "{read:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn problems_name_the_watched_queues_and_a_bounded_number_of_others() {
    let (db, queues) = (Database::migrated().await, ["a", "b", "c"].map(own));
    let named = broker(&db, ("REGENT_WATCHED_QUEUES", &queues[2])).await;
    let busiest = broker(&db, ("REGENT_WATCHED_QUEUES_BUSIEST", "2")).await;
    let switch = async |verb: &str| {
        for queue in &queues {
            named.configure(queue, json!({})).await;
            named.post(&format!("/api/v1/resources/queues/{queue}/{verb}"), "").await.expect(200);
        }
    };
    let series = |queue| format!(r#"regent_queue_problems{{queue="{queue}",kind="queue_paused",severity="warning"}}"#);
    let only = |values: [Option<f64>; 3]| queues.iter().map(series).zip(values).collect::<Vec<_>>();
    switch("pause").await;
    shows(&named, &only([None, None, Some(1.0)])).await;
    shows(&busiest, &only([Some(1.0), Some(1.0), None])).await;
    switch("resume").await;
    shows(&busiest, &only([None; 3])).await;
}

/// Each queue has five messages in the partition `p` and one in `other`. A pop has taken one of the former, or as many as it could.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_deliverable_backlog_omits_what_more_consumers_cannot_take() {
    let jobs = |name: &str, value: f64| json!({ "ordered": false, name: value });
    let cases = [
        ("plain", json!({ "ordered": false }), "", 5.0),
        ("rate", jobs("maxRatePerPartition", 0.001), "", 1.0),
        ("slots", jobs("maxConcurrencyPerPartition", 1.0), "", 1.0),
        ("group-slots", jobs("maxConcurrency", 1.0), "", 0.0),
        ("delayed", jobs("delayedProcessing", 3600.0), "", 0.0),
        ("paused-jobs", json!({ "ordered": false }), "partitions/p/pause", 1.0),
        ("ordered", json!({}), "nack", 6.0),
        ("leased", json!({}), "", 1.0),
        ("paused-ordered", json!({}), "partitions/p/pause", 1.0),
        ("paused-group", json!({}), "pause", 0.0),
        ("retrying", json!({ "retryDelay": 3_600_000 }), "nack", 1.0),
    ];
    let (db, queues) = (Database::migrated().await, cases.each_ref().map(|case| own(case.0)));
    let broker = broker(&db, ("REGENT_WATCHED_QUEUES", &queues.join(","))).await;
    let series = |name: &str, queue: &str| format!(r#"regent_group_{name}{{queue="{queue}",group="g"}}"#);
    let mut wanted = Vec::new();
    for ((_, options, act, deliverable), queue) in cases.into_iter().zip(&queues) {
        broker.configure(queue, options).await;
        broker.push_ids(queue, "p", ["a", "b", "c", "d", "e"]).await;
        let popped = broker.pop(&Pop::partition(queue, "p").group("g").all().batch(1).lease(3_600)).await;
        broker.push_ids(queue, "other", ["f"]).await;
        match act {
            "" => {}
            "nack" => assert!(broker.ack("g", popped.items("failed")).await[0].success),
            act => drop(broker.post(&format!("/api/v1/consumer-groups/g/queues/{queue}/{act}"), "").await.expect(200)),
        }
        wanted.push((series("lag_messages", queue), Some(6.0)));
        wanted.push((series("deliverable_messages", queue), Some(deliverable)));
        wanted.extend((deliverable == 0.0).then(|| (series("deliverable_seconds", queue), Some(0.0))));
    }
    shows(&broker, &wanted).await;
    let text = scrape(&broker).await;
    for queue in [&queues[0], &queues[6]] {
        assert!(figure(&text, &series("deliverable_seconds", queue)) > Some(0.0), "{queue}");
    }
}
