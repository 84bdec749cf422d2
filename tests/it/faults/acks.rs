//! An ack whose connection breaks (I3).

use std::time::{Duration, Instant};

use super::hanging_commits::{hold_commits, prepare_to_hold_cursor_commits};
use crate::harness::{AckResult, Cut, PATIENCE, Pop, Popped, Road, TestBroker, eventually, numbered};

const FLUSH_FAILED: &str = "ack flush failed; lease will expire and redeliver";

async fn leased(broker: &TestBroker) -> Popped {
    broker.push_ids("q", "p", numbered("m", 0..3)).await;
    let popped = broker.pop(&Pop::partition("q", "p").group("g").all()).await;
    assert_eq!(popped.messages.len(), 3);
    popped
}

/// The bytes of a lease id, as they travel in a statement's parameters.
fn bytes_of(popped: &Popped) -> Vec<u8> {
    uuid::Uuid::parse_str(&popped.lease_id).unwrap().as_bytes().to_vec()
}

/// Checks that a success has moved the cursor to `goal`, and that a failure is a known one. Only `ack flush failed` may
/// be reported for an ack that has committed.
async fn judge(broker: &TestBroker, partition: &str, results: &[AckResult], goal: i64) {
    let committed = broker.db.cursor("q", partition, "g").await.committed == goal;
    for result in results {
        assert!(!result.success || committed, "success without a commit: {results:?}");
        if !result.success {
            let error = result.error.as_deref().unwrap_or_default();
            assert!(error == FLUSH_FAILED || error == "pool" && !committed, "{results:?}");
        }
    }
}

/// Consumes until the cursor is at `goal`, and returns the number of redeliveries. An ack that reported
/// `ack flush failed` can commit at any later time, so an unmoved cursor does not mean that its messages come back.
async fn finish(broker: &TestBroker, partition: &str, goal: i64) -> usize {
    let mut redelivered = 0;
    eventually(PATIENCE, async || {
        let committed = broker.db.cursor("q", partition, "g").await.committed == goal;
        broker.db.expire_leases().await;
        let again = broker.pop(&Pop::partition("q", partition).group("g")).await;
        assert!(!committed || again.is_empty(), "redelivered after the commit: {again:?}");
        redelivered += again.messages.len();
        broker.ack("g", again.items("completed")).await;
        committed
    })
    .await;
    redelivered
}

/// The commit never reached the database: nothing is committed by it, and no success is told for nothing.
async fn cut_before(road: Road) {
    let (broker, proxy) = TestBroker::behind_a_proxy(road).await;
    let popped = leased(&broker).await;
    proxy.arm(Cut::Before, &bytes_of(&popped));
    let results = broker.ack("g", popped.items("completed")).await;
    assert!(!proxy.is_armed(), "the ack met the cut");
    judge(&broker, "p", &results, 2).await;
    finish(&broker, "p", 2).await;
}

/// The database carried it out and the answer was lost: the outcome is looked up, or told as failed.
async fn cut_after(road: Road) {
    let (broker, proxy) = TestBroker::behind_a_proxy(road).await;
    let popped = leased(&broker).await;
    proxy.arm(Cut::After, &bytes_of(&popped));
    let results = broker.ack("g", popped.items("completed")).await;
    assert!(!proxy.is_armed(), "the ack met the cut");
    judge(&broker, "p", &results, 2).await;
    finish(&broker, "p", 2).await;
}

/// The connection breaks at the statement that saves a dead letter. The dead letter and the cursor commit together.
async fn cut_commit(road: Road, cut: Cut) {
    let (broker, proxy) = TestBroker::behind_a_proxy(road).await;
    let popped = leased(&broker).await;
    let mut item = popped.messages[2].item("dlq");
    item["error"] = "cut here".into();
    proxy.arm(cut, b"cut here");
    let results = broker.ack("g", vec![item]).await;
    assert!(!proxy.is_armed(), "the ack met the cut");
    judge(&broker, "p", &results, 2).await;
    // One statement reads both, because the ack may commit between two.
    let both = "SELECT (SELECT count(*) FROM queen.dead_letters), committed FROM queen.log_consumers";
    let (filed, committed): (i64, i64) = sqlx::query_as(both).fetch_one(&broker.db.pool).await.unwrap();
    assert_eq!(filed == 1, committed == 2, "one transaction: {results:?}");
    assert_eq!(results[0].dlq, results[0].success, "{results:?}");
    finish(&broker, "p", 2).await;
    assert!(broker.db.dead_letters().await.len() <= 1);
}

/// Acks sent beside one whose connection breaks may fail with it, but report no false outcome, and their partitions
/// can be consumed afterwards.
async fn neighbours(road: Road) {
    let (broker, proxy) = TestBroker::behind_a_proxy(road).await;
    let mut batches = Vec::new();
    for n in 0..12 {
        broker.push_ids("q", &format!("n{n}"), ["x"]).await;
        batches.push(broker.pop(&Pop::partition("q", &format!("n{n}")).group("g").all()).await);
    }
    proxy.arm(Cut::Before, &bytes_of(&batches[5]));
    let acks = batches.iter().map(|popped| broker.ack("g", popped.items("completed")));
    let answers = futures_util::future::join_all(acks).await;
    assert!(!proxy.is_armed(), "an ack met the cut");
    for (n, results) in answers.iter().enumerate() {
        judge(&broker, &format!("n{n}"), results, 0).await;
        // Unfused acks share no statement. They share the pool, so they may time out waiting for a connection.
        let is_spared = results[0].error.as_deref() != Some(FLUSH_FAILED);
        assert!(is_spared || n == 5 || road != Road::RegistryOnly, "n{n}: {results:?}");
    }
    for n in 0..12 {
        finish(&broker, &format!("n{n}"), 0).await;
    }
}

/// A row that somebody holds locked fails by itself, in bounded time, and the acks beside it are answered.
async fn locked_row(road: Road) {
    let broker = TestBroker::impatient(road).await;
    let mut batches = Vec::new();
    for n in 0..6 {
        broker.push_ids("q", &format!("n{n}"), ["x"]).await;
        batches.push(broker.pop(&Pop::partition("q", &format!("n{n}")).group("g").all()).await);
    }
    let mut holder = broker.db.pool.begin().await.unwrap();
    sqlx::query(
        "SELECT FROM queen.log_consumers c JOIN queen.log_partitions p ON p.id = c.partition_id
          WHERE p.name = 'n3' FOR UPDATE OF c",
    )
    .execute(&mut *holder)
    .await
    .unwrap();
    let start = Instant::now();
    let acks = batches.iter().map(|popped| broker.ack("g", popped.items("completed")));
    let answers = futures_util::future::join_all(acks).await;
    assert!(start.elapsed() < Duration::from_secs(10), "a few statement timeouts of 1.5 s: {:?}", start.elapsed());
    for (n, results) in answers.iter().enumerate() {
        assert_eq!(results[0].success, n != 3, "n{n}: {results:?}");
    }
    assert!(answers[3][0].error.is_some());
    // The lease expires with the lock, so that an abandoned statement of the ack cannot commit afterwards.
    let expire = "UPDATE queen.log_consumers SET lease_expires_at = now() WHERE committed < 0";
    sqlx::query(expire).execute(&mut *holder).await.unwrap();
    holder.commit().await.unwrap();
    assert!(finish(&broker, "n3", 0).await > 0);
}

macro_rules! on_roads {
    ($($name:ident => $case:expr;)+) => {
        $(mod $name {
            use super::*;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn registry_and_fusion() {
                ($case)(Road::Fused).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn registry_only() {
                ($case)(Road::RegistryOnly).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn resolution_only() {
                ($case)(Road::ResolutionOnly).await;
            }
        })+
    };
}

on_roads! {
    a_commit_that_never_arrived => cut_before;
    a_commit_whose_answer_was_lost => cut_after;
    a_dead_letter_before_its_commit => |road| cut_commit(road, Cut::Before);
    a_dead_letter_whose_answer_was_lost => |road| cut_commit(road, Cut::After);
    acks_beside_a_broken_connection_report_their_outcome => neighbours;
    a_locked_row_fails_alone => locked_row;
}

/// The wire breaks again and again under acks: whatever was answered is what the rows say.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_stay_true_over_many_cuts() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    for round in 0..12_i64 {
        broker.push_ids("q", "p", [format!("m{round}")]).await;
        let popped = broker.pop(&Pop::partition("q", "p").group("g").all()).await;
        assert_eq!(popped.ids(), [format!("m{round}")]);
        proxy.arm(if round % 2 == 0 { Cut::Before } else { Cut::After }, &bytes_of(&popped));
        let results = broker.ack("g", popped.items("completed")).await;
        assert!(!proxy.is_armed(), "the ack met the cut");
        judge(&broker, "p", &results, round).await;
        finish(&broker, "p", round).await;
    }
}

/// A stalled disk can delay a commit until after the ack has failed and its cursor has been read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_ack_that_commits_while_its_lease_expires_is_not_redelivered() {
    let broker = TestBroker::impatient(Road::Fused).await;
    let popped = leased(&broker).await;
    prepare_to_hold_cursor_commits(&broker.db).await;
    let mut holder = hold_commits(&broker.db).await.unwrap();
    let results = broker.ack("g", popped.items("completed")).await;
    assert_eq!(results[0].error.as_deref(), Some(FLUSH_FAILED));
    assert_eq!(broker.db.cursor("q", "p", "g").await.committed, -1);
    let (redelivered, ()) = tokio::join!(finish(&broker, "p", 2), async {
        // The holder and `finish` use both connections of the test's pool.
        let expiry_waits = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database()
                              AND wait_event_type = 'Lock' AND query LIKE '%lease_expires_at = now() - interval%')";
        eventually(PATIENCE, async || {
            sqlx::query("SELECT pg_stat_clear_snapshot()").execute(&mut *holder).await.unwrap();
            sqlx::query_scalar(expiry_waits).fetch_one(&mut *holder).await.unwrap()
        })
        .await;
        holder.rollback().await.unwrap();
    });
    assert_eq!(redelivered, 0);
}
