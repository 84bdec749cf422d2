//! Every reader of a cursor's state agrees with a real claim, on both kinds of queue.

use regent::ids::{GroupId, PartitionId, QueueId, TenantId};
use regent::store::Store;
use regent::store::admin::jobs::{JobRange, JobState};
use regent::store::inspect::cursor_lags::Cursors;
use regent::store::inspect::waits::WaitCause;
use regent::store::unordered::checks::{Checked, CheckedCursor, Purpose};
use serde_json::json;

use crate::harness::{Pop, Road, TestBroker, without_statistics};

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Leases this many of the partition's two messages.
    Lease(i64),
    /// Leases this many, and fails them with a delay of an hour.
    Fail(i64),
    /// Fails the first message as a job that keeps its place.
    Hold,
    /// Lets the first message lose its leases until the partition is paused.
    Crash,
    Pause,
    /// Ends the queue's leases, delays and pauses, as time would.
    Elapse,
    MakeUnordered,
}
use Step::{Crash, Elapse, Fail, Hold, Lease, MakeUnordered, Pause};

/// The steps, whether the queue begins as an ordered one, the reason to wait, whether a message waits for its retry, and
/// whether a pop receives a message.
type Case = (&'static [Step], bool, Option<&'static str>, bool, bool);

const CASES: &[Case] = &[
    (&[], true, None, false, true),
    (&[], false, None, false, true),
    (&[Lease(1)], true, Some("leased"), false, false),
    (&[Lease(1)], false, None, false, true),
    (&[Lease(2)], false, None, false, false),
    (&[Lease(2), Elapse], true, None, false, true),
    (&[Lease(2), Elapse], false, None, false, true),
    (&[Fail(1)], true, Some("retry"), true, false),
    (&[Fail(1)], false, None, true, true),
    (&[Fail(2)], false, None, true, false),
    (&[Fail(2), Elapse], true, None, false, true),
    (&[Fail(2), Elapse], false, None, false, true),
    (&[Hold], true, Some("held"), true, false),
    (&[Hold, Elapse], true, None, false, true),
    (&[Crash], true, Some("crashed"), false, false),
    (&[Pause], true, Some("paused"), false, false),
    (&[Pause], false, Some("paused"), false, false),
    (&[Pause, Elapse], true, None, false, true),
    (&[Pause, Elapse], false, None, false, true),
    (&[Fail(1), Pause], true, Some("paused"), true, false),
    (&[Lease(1), Pause], false, Some("paused"), false, false),
    (&[Lease(1), MakeUnordered], true, Some("leased"), false, false),
    (&[Fail(1), MakeUnordered], true, None, false, true),
    (&[Hold, MakeUnordered], true, None, false, true),
];

fn pop(queue: &str, batch: i64) -> Pop {
    Pop::partition(queue, "p").group("g").all().batch(batch).lease(3_600)
}

async fn elapse(broker: &TestBroker, queue: &str) {
    let group = format!(
        "(SELECT g.id FROM queen.consumer_groups g, queen.queues q WHERE q.id = queue_id AND q.name = '{queue}')"
    );
    let past = |column: &str| format!("{column} = CASE WHEN {column} IS NOT NULL THEN now() - interval '1 s' END");
    let times = ["lease_expires_at", "not_before", "paused_until", "next_due"].map(past).join(", ");
    let sql = format!(
        "UPDATE queen.log_consumers SET {times} WHERE group_id = {group};
         UPDATE queen.deliveries SET due_at = now() WHERE group_id = {group}"
    );
    sqlx::raw_sql(sqlx::AssertSqlSafe(sql)).execute(&broker.db.pool).await.unwrap();
    broker.db.note_edit();
}

async fn take(broker: &TestBroker, queue: &str, step: Step) {
    match step {
        Lease(count) => assert_eq!(broker.pop(&pop(queue, count)).await.messages.len() as i64, count),
        Fail(_) | Hold => {
            let (count, holds) = if let Fail(count) = step { (count, false) } else { (1, true) };
            let mut items = broker.pop(&pop(queue, count).set("keepOrder", holds)).await.items("failed");
            for item in &mut items {
                (item["delayMs"], item["keepOrder"]) = (json!(3_600_000), json!(holds));
            }
            broker.ack("g", items).await;
        }
        Crash => {
            let worker = pop(queue, 1).set("keepOrder", true).set("fallbackMaxDeliveries", 3);
            for _ in 0..3 {
                assert_eq!(broker.pop(&worker).await.ids(), ["m0"]);
                elapse(broker, queue).await;
            }
            assert!(broker.pop(&worker).await.is_empty());
        }
        Pause => {
            let path = format!("/api/v1/consumer-groups/g/queues/{queue}/partitions/p/pause");
            broker.post(&path, "{}").await.expect(200);
        }
        Elapse => elapse(broker, queue).await,
        MakeUnordered => drop(broker.configure(queue, json!({ "ordered": false })).await),
    }
}

#[derive(sqlx::FromRow)]
struct Stored {
    queue: i32,
    reader: i32,
    partition: i64,
    wait_reason: Option<String>,
    is_plain: bool,
    ready: i64,
    paused: i64,
    retrying: i64,
}

const STORED: &str = "SELECT q.id AS queue, g.id AS reader, p.id AS partition, c.wait_reason, s.ready, s.paused, s.retrying,
       (SELECT queen.is_plain_cursor(k, gen_random_uuid()) FROM queen.log_consumers k WHERE group_id = g.id) IS TRUE AS is_plain
     FROM queen.queues q, queen.consumer_groups g, queen.group_stats s, queen.log_partitions p,
       queen.position_of(g.id, p.id, p.log_start, p.last_offset, p.last_write_at) c
     WHERE q.name = $1 AND g.queue_id = q.id AND s.group_id = g.id AND p.queue_id = q.id AND p.name = 'p'";

/// Returns the readers that disagree with the case.
async fn disagreeing(broker: &TestBroker, store: &Store, name: &str, case: Case) -> Vec<&'static str> {
    let (_, _, reason, retries, delivers) = case;
    let (is_paused, is_leased) = (matches!(reason, Some("paused" | "crashed")), reason == Some("leased"));
    let stored: Stored = sqlx::query_as(STORED).bind(name).fetch_one(&broker.db.pool).await.unwrap();
    let (queue, group, partition) = (QueueId(stored.queue), GroupId(stored.reader), PartitionId(stored.partition));

    let cursor = CheckedCursor { group, partition, ignores_order: false };
    let checked = store.check_cursors(&[cursor], Purpose::Event).await.unwrap()[0];
    let deliverable = store.count_deliverable(group, &[partition], 10, 0).await.unwrap().0;
    let console = store.positions_of_group(queue, "g", "p", 1).await.unwrap().remove(0);
    let cursors = store.cursors_of_group(TenantId::DEFAULT, "g", None, Cursors::OfPartition("p"), 100).await.unwrap();
    let listed = cursors.iter().find(|cursor| cursor.partition == partition).unwrap();
    let cause = store.wait_causes(&[(partition, "g")]).await.unwrap().remove(0);
    let states = vec![JobState::Running, JobState::Retrying];
    let range = JobRange { queue, group: None, states, from: (String::new(), 0), to: None };
    let jobs = store.group_jobs(&range, 10).await.unwrap();
    let is_running = jobs.iter().any(|job| job.state == JobState::Running);
    let verdicts = [
        ("position", stored.wait_reason.as_deref() == reason),
        ("shortcut", !stored.is_plain || delivers),
        ("check", (checked == Checked::Due) == delivers),
        ("batch", (deliverable > 0) == delivers),
        ("census", [stored.ready, stored.paused, stored.retrying] == [delivers, is_paused, retries].map(i64::from)),
        ("console", [console.pause.is_paused, console.lease_id.is_some()] == [is_paused, is_leased]),
        ("console's retry", console.retry_at.is_some() == retries),
        (
            "cursors",
            listed.pause.is_paused == is_paused && listed.is_leased == is_running && (is_running || !is_leased),
        ),
        ("waitsFor", (cause == Some(WaitCause::PartitionPause)) == is_paused),
        ("jobs", jobs.iter().any(|job| job.state == JobState::Retrying && !job.is_due) == retries),
        // This comes last, because it changes the cursor.
        ("claim", broker.pop(&pop(name, 1)).await.is_empty() != delivers),
    ];
    verdicts.into_iter().filter(|(_, agrees)| !agrees).map(|(reader, _)| reader).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_reader_agrees_with_a_claim() {
    let broker = TestBroker::tuned(Road::Fused, without_statistics).await;
    for (nth, (steps, ordered, ..)) in CASES.iter().enumerate() {
        let queue = format!("q{nth}");
        broker.configure(&queue, json!({ "ordered": ordered })).await;
        broker.push_ids(&queue, "p", ["m0", "m1"]).await;
        broker.pop(&Pop::partition(&queue, "missing").group("g").all()).await;
        for step in *steps {
            take(&broker, &queue, *step).await;
        }
    }
    // A new broker knows no wait, so each of its pops asks the database.
    let broker = broker.restart().await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    let (store, mut faults) = (broker.db.store().await, Vec::new());
    for (nth, case) in CASES.iter().enumerate() {
        let readers = disagreeing(&broker, &store, &format!("q{nth}"), *case).await;
        faults.extend((!readers.is_empty()).then(|| format!("{case:?}: {readers:?}")));
    }
    assert!(faults.is_empty(), "{faults:#?}");
    store.close().await;
}
