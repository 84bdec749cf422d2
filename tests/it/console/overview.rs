//! The statements of the overview and the charts, each checked against a scenario whose true figures are known.

use chrono::{DateTime, TimeDelta, Utc};
use regex::Regex;
use serde_json::json;

use super::{give_up, page, post, without_minutes, words};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, Road, TestBroker, eventually, numbered};

/// Records the last `minutes` minutes but one as idle, and makes queues and groups that old. Returns the start of the current
/// minute. `rows` can add statistics: it reads the view `past`, where `n` counts the minutes back from 2.
async fn record(db: &Database, minutes: i32, rows: &str) -> DateTime<Utc> {
    let now: DateTime<Utc> =
        sqlx::query_scalar("SELECT date_trunc('minute', now())").fetch_one(&db.pool).await.unwrap();
    let zeros = ["0"; 24].join(", ");
    let sql = format!(
        "CREATE TEMP VIEW past AS SELECT n, '{now}'::timestamptz - n * interval '1 minute' AS bucket FROM generate_series(2, {minutes}) n;
         UPDATE queen.queues SET created_at = (SELECT min(bucket) FROM past);
         UPDATE queen.consumer_groups SET created_at = (SELECT min(bucket) FROM past), registered_at = (SELECT min(bucket) FROM past);
         UPDATE queen.log_consumers SET lease_acquired_at = lease_acquired_at - interval '2 minutes';
         INSERT INTO queen.broker_minutes SELECT bucket, 'earlier', 1, {zeros} FROM past;
         INSERT INTO queen.group_minutes SELECT bucket, 0 FROM past;
         INSERT INTO queen.lag_minutes SELECT bucket, 0, 0, 0 FROM past;
         {rows}; DROP VIEW past"
    );
    sqlx::raw_sql(sqlx::AssertSqlSafe(sql)).execute(&db.pool).await.unwrap();
    now
}

async fn consume(client: &Client, queue: &str, group: &str, messages: i64) {
    let pop = Pop::queue(queue).group(group).all().auto_ack().set("batch", messages.to_string());
    assert_eq!(client.pop(&pop).await.messages.len() as i64, messages);
}

/// The console keeps a result fifty times as long as its query took, unless an action clears it. This one changes nothing else.
async fn clear_caches(client: &Client) {
    let html = post(client, "cancel-timer", &[("queue", "none"), ("key", "none")]).await.text;
    assert!(html.contains("already fired or been cancelled"), "{html}");
}

/// The text of each problem on the overview.
fn problems(html: &str) -> Vec<String> {
    let list = html.split_once(r#"id="needs""#).unwrap().1.split_once("</ol>").unwrap().0;
    Regex::new("(?s)<li .*?</li>").unwrap().find_iter(list).map(|item| words(item.as_str())).collect()
}

#[track_caller]
fn assert_problem(problems: &[String], title: &str, statements: &[&str]) {
    let found = problems.iter().find(|problem| problem.contains(title));
    let found = found.unwrap_or_else(|| panic!("{title}: {problems:#?}"));
    assert!(statements.iter().all(|statement| found.contains(statement)), "{statements:?}: {found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_group_is_explained_by_its_own_statistics() {
    let broker = without_minutes().await;
    broker.configure("delayed", json!({"delayedProcessing": 3_600})).await;
    broker.configure("orders", json!({"leaseTime": 3_600})).await;
    for queue in ["orders", "paused", "delayed", "unread"] {
        broker.push_ids(queue, "p", numbered("m", 0..10)).await;
    }
    for (group, messages) in [("current", 10), ("stopped", 4), ("gaining", 3), ("slow", 2), ("failing", 1), ("hung", 1)]
    {
        consume(&broker, "orders", group, messages).await;
    }
    consume(&broker, "paused", "reader", 1).await;
    broker.post("/api/v1/resources/queues/paused/pause", "").await.expect(200);
    broker.pop(&Pop::queue("orders").group("hung").batch(1)).await;
    broker.pop(&Pop::queue("orders").group("idle").all().batch(1)).await;
    broker.pop(&Pop::queue("delayed").group("patient").all()).await;
    broker.pop(&Pop::queue("orders").group("__console_test__").all().batch(1)).await;
    broker.db.age(400).await;
    let rows = "INSERT INTO queen.queue_minutes (bucket, queue_id, broker, push_messages, pop_messages, ack_success)
                SELECT bucket, id, 'earlier', 100, 9000, 9000 FROM past, queen.queues WHERE name = 'orders';
                INSERT INTO queen.group_minutes SELECT bucket, id, acked + failed, acked, failed FROM past, queen.consumer_groups
                JOIN (VALUES ('stopped', 8, 500, 0), ('gaining', 2, 150, 0), ('slow', 2, 60, 1), ('failing', 2, 70, 30), ('hung', 5, 9, 0))
                  v (name, until, acked, failed) USING (name) WHERE n >= until";
    let now = record(&broker.db, 20, rows).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);

    let html = page(&broker, "").await.expect(200).text;
    let problems = problems(&html);
    let ago = |minutes| (now - TimeDelta::minutes(minutes)).format("%H:%M UTC");
    for (group, minutes, statement) in [
        (
            "stopped",
            7,
            "the group received no messages and sent no acks. Check that its consumers are running. 6 messages pending",
        ),
        (
            "hung",
            4,
            "the group received no messages and sent no acks. The oldest running job is at offset 1 of partition p. Check whether the handlers are slow or failing, or add consumers. 9 messages pending",
        ),
        (
            "gaining",
            4,
            "the group acknowledged 450 messages and producers pushed 300, so it was catching up. Check that its consumers are running. 7 messages",
        ),
        (
            "slow",
            4,
            "the group acknowledged 180 messages and producers pushed 300. Check that its consumers are running. 8 messages",
        ),
        (
            "failing",
            4,
            "90 of 300 acks reported a failure or were rejected. Check that its consumers are running. 9 messages",
        ),
    ] {
        let statement = format!("From {} to {}, {statement}", ago(minutes), ago(1));
        assert_problem(
            &problems,
            &format!("Consumer group {group} is far behind on queue orders"),
            &["Critical", &statement],
        );
    }
    assert_problem(&problems, "Consumer group hung", &["Its consumers now hold 1 lease."]);
    assert_problem(&problems, "Consumer group idle is lagging", &["Warning", "sent no acks", "10 messages pending"]);
    assert_problem(&problems, "Consumer group reader is far behind", &["The queue is paused"]);
    assert_problem(&problems, "Queue paused is paused", &["9 messages pending"]);
    assert_problem(
        &problems,
        "Queue unread has no consumers",
        &["No consumer group is registered", "10 messages pending"],
    );
    assert_problem(&problems, "The test consumer is still registered on queue orders", &["10 messages pending"]);
    for healthy in ["group current", "delayed", "Queue orders", "(test consumer)", "Database queries"] {
        assert!(problems.iter().all(|problem| !problem.contains(healthy)), "{healthy}: {problems:#?}");
    }
    for statement in [&format!("{} problems need attention", problems.len()), "Pending in all queues: 39 messages"] {
        assert!(words(&html).contains(statement), "{statement}: {html}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_are_not_blamed_for_a_retry_delay_maintenance_or_an_older_backlog() {
    let broker = without_minutes().await;
    broker.configure("q", json!({"retryDelay": 3_600_000})).await;
    broker.push_ids("q", "p", numbered("m", 0..3)).await;
    for group in ["waiting", "young", "__console_test__"] {
        consume(&broker, "q", group, 1).await;
    }
    broker.ack("waiting", broker.pop(&Pop::queue("q").group("waiting").batch(1)).await.items("failed")).await;
    broker.db.age(7_200).await;
    let rows =
        "UPDATE queen.consumer_groups SET registered_at = (SELECT bucket FROM past WHERE n = 3) WHERE name = 'young';
                UPDATE queen.consumer_groups SET registered_at = now() WHERE name = '__console_test__'";
    let now = record(&broker.db, 20, rows).await;
    let found = problems(&page(&broker, "").await.text);
    assert_problem(&found, "group waiting", &["sent no acks.", "A retry delay is holding back 1 partition."]);
    let since = format!("since {}", (now - TimeDelta::minutes(3)).format("%H:%M UTC"));
    assert_problem(&found, "group young", &["Check that its consumers are running", &since]);
    assert!(found.iter().all(|problem| !problem.contains("test consumer")), "{found:#?}");

    broker.post("/api/v1/system/maintenance/pop", r#"{"enabled":true}"#).await.expect(200);
    assert_problem(&problems(&page(&broker, "").await.text), "group young", &["Pop maintenance is on"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_errors_and_switches_are_reported_with_their_true_counts_and_times() {
    let broker = without_minutes().await;
    // Each transaction id is the age of its dead letter in minutes.
    give_up(&broker, "young", "p", "g", &[("3", "took 3 ms"), ("2", "took 4 ms"), ("1", "no card")]).await;
    give_up(&broker, "long", "p", "g", &[("300", "earlier"), ("110", "earlier"), ("70", "earlier"), ("20", "now")])
        .await;
    give_up(&broker, "over", "p", "g", &[("61", "earlier")]).await;
    let rows = "UPDATE queen.dead_letters SET failed_at = (SELECT bucket FROM past WHERE n = 2) - (transaction_id::int - 2) * interval '1 minute';
                UPDATE queen.broker_minutes m SET db_errors = CASE n WHEN 2 THEN 7 WHEN 15 THEN 100 ELSE 0 END
                  FROM past WHERE past.bucket = m.bucket";
    let now = record(&broker.db, 20, rows).await;
    for switch in ["maintenance", "maintenance/pop"] {
        broker.post(&format!("/api/v1/system/{switch}"), r#"{"enabled":true}"#).await.expect(200);
    }
    let found = problems(&page(&broker, "").await.text);
    let since = |minutes| format!("since {}", (now - TimeDelta::minutes(minutes)).format("%H:%M UTC"));
    assert_problem(
        &found,
        "Queue young has new",
        &["Most frequent of 2 errors: took 4 ms", " 3 in the last hour", &since(3)],
    );
    assert_problem(&found, "Queue long has new", &["Error: now", " 1 in the last hour", &since(110)]);
    assert!(found.iter().all(|problem| !problem.contains("Queue over")), "{found:#?}");
    assert_problem(&found, "Database queries are failing", &[" 7 errors in 10 min"]);
    assert_problem(&found, "Message delivery is paused", &[]);
    assert_problem(&found, "Push maintenance is on", &[]);
    broker.push(json!([{"queue": "young", "payload": 1}, {"queue": "young", "payload": 2}])).await;
    clear_caches(&broker).await;
    assert_problem(&problems(&page(&broker, "").await.text), "Pushed messages are buffered on disk", &[" 2 buffered"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_heading_counts_the_problems_that_the_list_leaves_out() {
    let broker = without_minutes().await;
    broker.push(numbered("q", 0..11).iter().map(|queue| json!({"queue": queue, "payload": 1})).collect()).await;
    broker.db.age(400).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    let html = page(&broker, "").await.text;
    for statement in
        [&format!("{} problems need attention", problems(&html).len() + 3), "The list leaves out 3 more problems"]
    {
        assert!(html.contains(statement), "{statement}: {html}");
    }

    broker.push(numbered("r", 0..60).iter().map(|queue| json!({"queue": queue, "payload": 1})).collect()).await;
    broker.push_ids("youngest", "p", ["a"]).await;
    broker.db.age(400).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    clear_caches(&broker).await;
    eventually(PATIENCE, async || page(&broker, "").await.text.contains("leaves out 64 more problems")).await;
    let register = "INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, registered_at)
                    SELECT id, 'g', 'all', now(), now() FROM queen.queues WHERE name <> 'youngest'";
    broker.db.execute(register).await;
    clear_caches(&broker).await;
    eventually(PATIENCE, async || page(&broker, "").await.text.contains("Queue youngest has no consumers")).await;
}

/// The count of errors belongs to the process, so this test needs a broker process of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_that_a_client_causes_are_not_database_errors() {
    let db = Database::fresh().await;
    let broker = BrokerProcess::on_with(&db.url, &[("METRICS_FLUSH_MS", "100")]).await;
    let client = broker.client();
    client.push_ids("q", "p", ["a"]).await;
    // Creating a queue now fails with the queue's name as the SQLSTATE.
    db.execute("CREATE FUNCTION public.refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no' USING ERRCODE = NEW.name; END $$").await;
    db.execute("CREATE TRIGGER refuse BEFORE INSERT ON queen.queues FOR EACH ROW EXECUTE FUNCTION public.refuse()")
        .await;
    let recorded = async || -> (i64, i64) {
        let sums = "SELECT coalesce(sum(pop_requests), 0)::bigint, coalesce(sum(db_errors), 0)::bigint FROM queen.broker_minutes";
        sqlx::query_as(sums).fetch_one(&db.pool).await.unwrap()
    };
    client.post("/api/v1/consumer-groups/g/queues/q/seek", r#"{"timestamp":"2026-13-45 99:00"}"#).await.expect(400);
    for state in ["22007", "22P05", "23514", "54001"] {
        assert_ne!(client.configure_reply(&json!({"queue": state})).await.status, 200);
    }
    client.pop(&Pop::partition("q", "p")).await;
    eventually(PATIENCE, async || recorded().await.0 == 1).await;
    assert_eq!(recorded().await.1, 0);
    assert_ne!(client.configure_reply(&json!({"queue": "XX000"})).await.status, 200);
    eventually(PATIENCE, async || recorded().await.1 > 0).await;
    db.execute("DROP FUNCTION public.refuse CASCADE").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_broker_records_traffic_and_lag_for_each_group() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.statistics.metrics_flush_ms = 100).await;
    broker.push_ids("shared", "p", numbered("m", 0..10)).await;
    broker.push_ids("single", "p", numbered("m", 0..5)).await;
    consume(&broker, "shared", "fast", 10).await;
    consume(&broker, "shared", "slow", 3).await;
    consume(&broker, "single", "only", 1).await;
    broker.ack("slow", broker.pop(&Pop::queue("shared").group("slow").batch(1)).await.items("failed")).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    let is = async |sql: &'static str, expected: &str| {
        let rows: Vec<String> = sqlx::query_scalar(sql).fetch_all(&broker.db.pool).await.unwrap();
        rows.join(", ") == expected
    };
    let traffic =
        "SELECT concat_ws(' ', g.name, sum(pop_messages), sum(ack_success), sum(ack_failed)) FROM queen.group_minutes
                   JOIN queen.consumer_groups g ON g.id = group_id GROUP BY g.name ORDER BY 1";
    eventually(PATIENCE, async || is(traffic, "fast 10 10 0, only 1 1 0, slow 4 3 1").await).await;
    // A minute keeps its highest sample, so each attempt removes the samples that it has seen.
    let lags = "WITH seen AS (DELETE FROM queen.lag_minutes RETURNING *) SELECT DISTINCT concat_ws(' ', q.name, g.name, lag) FROM seen s
                LEFT JOIN queen.queues q ON q.id = s.queue_id LEFT JOIN queen.consumer_groups g ON g.id = s.group_id";
    eventually(PATIENCE, async || {
        let mut rows: Vec<String> = sqlx::query_scalar(lags).fetch_all(&broker.db.pool).await.unwrap_or_default();
        rows.sort_unstable();
        rows == ["0", "shared 7", "shared fast 0", "shared slow 7", "single 4", "single only 4"]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn charts_show_their_subject_and_fit_a_young_broker() {
    let broker = without_minutes().await;
    broker.push_ids("q", "p", numbered("m", 0..3)).await;
    consume(&broker, "q", "g", 1).await;
    consume(&broker, "q", "other", 1).await;
    let rows = "INSERT INTO queen.queue_minutes (bucket, queue_id, broker, push_messages, ack_success, ack_failed)
                SELECT bucket, id, broker, 600, 900, 4 FROM past, queen.queues, unnest('{a,b}'::text[]) broker;
                INSERT INTO queen.group_minutes SELECT bucket, id, 300, 300, 5 FROM past, queen.consumer_groups WHERE name = 'g';
                INSERT INTO queen.lag_minutes SELECT bucket, id, 0, 70 FROM past, queen.queues;
                INSERT INTO queen.lag_minutes SELECT bucket, queue_id, id, 40 FROM past, queen.consumer_groups WHERE name = 'g';
                UPDATE queen.broker_minutes SET push_messages = 6, ack_success = 3, lag_count = 2, lag_ms_sum = 50";
    record(&broker.db, 6, rows).await;
    let steps = Regex::new(r#"data-steps="(\d+)""#).unwrap();
    for (address, captions) in [
        (
            "queue?name=q",
            ["Rate messages/s pushed 20 acknowledged 30", "Pending messages pending 70", "failed or rejected 8"],
        ),
        ("group?queue=q&name=g", ["pushed 20 acknowledged 5", "Pending messages pending 40", "failed or rejected 5"]),
        ("group?queue=q&name=other", ["pushed 20 acknowledged 0", "pending – whole queue 70", "failed or rejected 0"]),
        ("?", ["Traffic messages/min pushed 6 acknowledged 3", "all queues 25", "Busiest queues"]),
    ] {
        // The fitted range grows while the test runs.
        for (range, expected) in [("", 4..=12), ("1h", 59..=59), ("7d", 167..=167)] {
            let html = page(&broker, &format!("{address}&range={range}")).await.expect(200).text;
            assert!(
                captions.iter().all(|caption| words(&html).contains(caption)),
                "{address} {range}: {}",
                words(&html)
            );
            assert!(
                expected.contains(&steps.captures(&html).unwrap()[1].parse::<i32>().unwrap()),
                "{address} {range}: {html}"
            );
        }
    }
}
