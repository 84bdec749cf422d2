//! Each event that ends a wait early wakes a pop, whether it happens on the pop's broker or on another.

use serde_json::{Value, json};

use super::{HOUR_SECONDS, merge, nack, pop, postpone};
use crate::erasure::delete;
use crate::harness::{Aged, Broker, Clock, Database, Message, PATIENCE, Road, Server, TestBroker};
use crate::sqs::client::{Protocol, Sqs, bodies, text};
use crate::unordered::{follow_up, job};

/// What keeps a partition's messages `first` and `next` from being delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// `first` is leased, and `next` waits for its turn, or for a slot if the queue is unordered.
    Lease,
    /// `first` waits for a retry, and `next` behind it. On an unordered queue, `next` is a follow-up.
    Retry,
    /// `first` is leased, and `next` is a follow-up.
    FollowUp,
    /// `first` has used up the partition's rate.
    Rate,
    Delay,
    Window,
    Pause,
    PartitionPause,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Ack,
    TransactionAck,
    SqlAck,
    Nack {
        delay_ms: i64,
    },
    SqlNack,
    Dlq,
    SeekPast,
    Remove,
    RetryNow,
    GiveUp,
    Retention,
    RemoveOption(&'static str),
    Resume,
    ResumePartition,
    /// The wait is ended by hand, and a broker reports a commit with an unknown outcome.
    UnknownCommit,
}

/// Each wait with the events that end it, and the message that the pop must then get.
fn cases(is_ordered: bool) -> Vec<(Wait, Event, &'static str)> {
    use Event::*;
    let mut cases = vec![
        (Wait::Retry, RetryNow, "first"),
        (Wait::Retry, UnknownCommit, "first"),
        (Wait::Delay, RemoveOption("delayedProcessing"), "first"),
        (Wait::Pause, Resume, "first"),
        (Wait::PartitionPause, ResumePartition, "first"),
        (Wait::Lease, UnknownCommit, "first"),
    ];
    cases.extend([SeekPast, GiveUp, Remove].map(|event| (Wait::Retry, event, "next")));
    for &wait in if is_ordered { &[Wait::Lease][..] } else { &[Wait::Lease, Wait::FollowUp] } {
        cases.extend([Ack, TransactionAck, SqlAck, Dlq, SeekPast].map(|event| (wait, event, "next")));
        cases.extend([Nack { delay_ms: 0 }, SqlNack].map(|event| (wait, event, "first")));
        let has_freed_slot = !is_ordered && wait == Wait::Lease;
        cases.push((wait, Nack { delay_ms: 400 }, if has_freed_slot { "next" } else { "first" }));
    }
    if is_ordered {
        cases.push((Wait::Window, RemoveOption("windowBuffer"), "first"));
    } else {
        cases.extend([
            (Wait::Retry, Retention, "next"),
            (Wait::Lease, RemoveOption("maxConcurrencyPerPartition"), "next"),
            (Wait::Rate, RemoveOption("maxRatePerPartition"), "next"),
        ]);
    }
    cases
}

fn options(wait: Wait, is_ordered: bool) -> Value {
    let mut options = match wait {
        Wait::Lease if !is_ordered => json!({ "maxConcurrencyPerPartition": 1 }),
        Wait::Rate => json!({ "maxRatePerPartition": 0.001 }),
        Wait::Delay => json!({ "delayedProcessing": HOUR_SECONDS }),
        Wait::Window => json!({ "windowBuffer": HOUR_SECONDS }),
        Wait::Retry => json!({ "retentionEnabled": true, "retentionSeconds": 600 }),
        _ => json!({}),
    };
    options["ordered"] = is_ordered.into();
    options
}

fn of_group(queue: &str, action: &str) -> String {
    format!("/api/v1/consumer-groups/g/queues/{queue}/{action}")
}

/// Creates a queue whose only partition waits, and returns the delivery of `first` if it has one.
async fn begin(broker: &Broker, queue: &str, wait: Wait, is_ordered: bool) -> Option<Message> {
    broker.configure(queue, options(wait, is_ordered)).await;
    assert!(broker.pop(&pop(queue)).await.is_empty());
    if wait == Wait::Pause {
        broker.post_json(&of_group(queue, "pause"), &json!({})).await.expect(200);
    }
    broker.push_ids(queue, "p", ["first"]).await;
    if wait == Wait::PartitionPause {
        broker.post_json(&of_group(queue, "partitions/p/pause"), &json!({})).await.expect(200);
    }
    let first = broker.pop(&pop(queue)).await.messages;
    if wait == Wait::Retry {
        postpone(broker, &first).await;
    }
    let is_follow_up = !is_ordered && matches!(wait, Wait::Retry | Wait::FollowUp);
    broker.push(json!([if is_follow_up { follow_up(queue, "p", "next") } else { job(queue, "p", "next") }])).await;
    first.into_iter().next()
}

async fn cause(event: Event, broker: &Broker, db: &Database, queue: &str, first: Option<&Message>) {
    let item = |status| first.unwrap().item(status);
    let ack_in_sql = async |status: &str| {
        let ack = sqlx::query("SELECT queen.ack($1, 'first', $2)").bind(&first.unwrap().lease_id).bind(status);
        ack.execute(&db.pool).await.unwrap();
    };
    let post = async |path: String, body: Value| drop(broker.post_json(&path, &body).await.expect(200));
    let named = json!({ "partition": "p", "transactionId": "first" });
    match event {
        Event::Ack => assert!(broker.ack_one("g", item("completed")).await.success),
        Event::Dlq => assert!(broker.ack_one("g", item("dlq")).await.success),
        Event::Nack { delay_ms } => assert!(broker.ack_one("g", nack(first.unwrap(), delay_ms)).await.success),
        Event::TransactionAck => {
            let mut ack = item("completed");
            (ack["type"], ack["consumerGroup"]) = ("ack".into(), "g".into());
            post("/api/v1/transaction".to_owned(), json!({ "operations": [ack] })).await;
        }
        Event::SqlAck => ack_in_sql("completed").await,
        Event::SqlNack => ack_in_sql("failed").await,
        Event::SeekPast => post(of_group(queue, "partitions/p/seek"), json!({ "offset": 1 })).await,
        Event::Remove => drop(delete(broker, &format!("{queue}/partitions/p/messages/first")).await.expect(200)),
        Event::RetryNow => post(of_group(queue, "jobs/retry"), named).await,
        Event::GiveUp => post(of_group(queue, "jobs/dead-letter"), named).await,
        Event::Retention => db.age_front(queue, "p", Aged::Segments, 1, 700).await,
        Event::RemoveOption(name) => merge(broker, queue, json!({ name: 0 })).await,
        Event::Resume => post(of_group(queue, "resume"), json!({})).await,
        Event::ResumePartition => post(of_group(queue, "partitions/p/resume"), json!({})).await,
        Event::UnknownCommit => {
            let sql = "WITH g AS (SELECT g.id FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE q.name = $1),
                d AS (UPDATE queen.deliveries SET due_at = now() WHERE group_id IN (TABLE g) AND log_offset = 0)
                UPDATE queen.log_consumers SET not_before = NULL, lease_expires_at = lease_expires_at - interval '1 day',
                    next_due = next_due - interval '1 day' WHERE group_id IN (TABLE g)";
            sqlx::query(sql).bind(queue).execute(&db.pool).await.unwrap();
            report_unknown_commit(db).await;
        }
    }
}

async fn report_unknown_commit(db: &Database) {
    let lost = json!({ "from": uuid::Uuid::new_v4(), "number": 1, "word": "CommitLost", "is_last": true });
    sqlx::query("SELECT pg_notify('regent', $1)").bind(lost.to_string()).execute(&db.pool).await.unwrap();
}

/// Runs `event` once the pop waits, and the broker has read the partition's deadline.
async fn while_waiting<T>(broker: &Broker, pop: impl Future<Output = T>, event: impl Future<Output = ()>) -> T {
    let event = async {
        broker.wait_until_settled_with(1).await;
        event.await;
    };
    tokio::join!(pop, event).0
}

async fn check_events(is_ordered: bool, waiting: &TestBroker, acting: &Broker) {
    for (nth, (wait, event, expected)) in cases(is_ordered).into_iter().enumerate() {
        println!("ordered: {is_ordered}, {event:?} during {wait:?}");
        let queue = format!("q{nth}");
        let first = begin(waiting, &queue, wait, is_ordered).await;
        let poll = pop(&queue).wait_ms(PATIENCE.as_millis() as i64);
        let event_happens = cause(event, acting, &waiting.db, &queue, first.as_ref());
        let popped = while_waiting(waiting, waiting.pop(&poll), event_happens).await;
        assert_eq!(popped.ids(), [expected]);
    }
}

async fn check_sqs_events(waiting: &Broker, acting: &Broker) {
    let [receiver, actor] = [waiting, acting].map(|broker| Sqs::new(broker.address, Protocol::Json));
    let cases = [
        ("a.fifo", None, "following"),
        ("b.fifo", Some(0), "first"),
        ("c.fifo", Some(1), "first"),
        ("d", Some(1), "first"),
    ];
    for (queue, visibility, expected) in cases {
        receiver.create(queue, json!({})).await.unwrap();
        receiver.send(queue, "first").await.unwrap();
        let first = receiver.receive(queue, json!({})).await.unwrap().remove(0);
        if queue.ends_with(".fifo") {
            receiver.send(queue, "following").await.unwrap();
        }
        let event = async {
            let handle = text(&first["ReceiptHandle"]);
            match visibility {
                None => actor.delete(queue, handle).await.unwrap(),
                Some(seconds) => actor.hide(queue, handle, seconds).await.unwrap(),
            };
        };
        let receive = receiver.receive(queue, json!({ "WaitTimeSeconds": 10, "MaxNumberOfMessages": 1 }));
        assert_eq!(bodies(&while_waiting(waiting, receive, event).await.unwrap()), [expected], "{queue}");
    }
}

async fn start() -> TestBroker {
    TestBroker::tuned(Road::Fused, |config| config.retention.interval_ms = 100).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_event_on_the_same_broker_ends_its_wait() {
    for is_ordered in [true, false] {
        let broker = start().await;
        check_events(is_ordered, &broker, &broker).await;
    }
    let broker = start().await;
    check_sqs_events(&broker, &broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_event_on_another_broker_ends_its_wait() {
    for is_ordered in [true, false] {
        // Only the other broker runs retention.
        let waiting = TestBroker::tuned(Road::Fused, |config| config.retention.interval_ms = 3_600_000).await;
        let acting = waiting.another_tuned(|config| config.retention.interval_ms = 100).await;
        waiting.db.synchronize(&[&waiting, &acting]).await;
        check_events(is_ordered, &waiting, &acting).await;
        if !is_ordered {
            check_sqs_events(&waiting, &acting).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_is_set_forward_ends_the_waits() {
    let clock = Clock::new();
    let server = Server::with_clock(&clock, "max_connections = 60\nshared_buffers = 16MB\n");
    let db = Database::of(&server, "forward").await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    for (days, is_ordered) in [(1, true), (2, false)] {
        let queue = format!("q{days}");
        begin(&broker, &queue, Wait::Lease, is_ordered).await;
        let poll = pop(&queue).wait_ms(PATIENCE.as_millis() as i64);
        let popped = while_waiting(&broker, broker.pop(&poll), async { clock.set_ahead(days * 86_400) }).await;
        assert_eq!(popped.ids(), ["first"], "ordered: {is_ordered}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_counts_the_partitions_that_no_event_has_reported() {
    let broker = TestBroker::start().await;
    begin(&broker, "q", Wait::Lease, true).await;
    assert_eq!(broker.count_fallbacks().await, Ok(0));
    broker.db.expire_leases().await;
    assert_eq!(broker.count_fallbacks().await, Ok(1));
    assert!(broker.metric("regent_ready_fallback_wakeups_total{source=\"requested_scan\"}").await >= 1.0);
    assert_eq!(broker.pop(&pop("q")).await.ids(), ["first"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_ends_the_hold_of_a_partition_whose_last_ack_was_missed() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["first"]).await;
    assert_eq!(broker.pop(&pop("q")).await.ids(), ["first"]);
    let ack =
        "UPDATE queen.log_consumers SET committed = 0, worker_id = NULL, batch_end = NULL, lease_expires_at = NULL";
    broker.db.execute(ack).await;
    report_unknown_commit(&broker.db).await;
    broker.wait_until_idle_with(0).await;
    broker.push_ids("q", "p", ["next"]).await;
    assert_eq!(broker.pop(&pop("q")).await.ids(), ["next"]);
}
