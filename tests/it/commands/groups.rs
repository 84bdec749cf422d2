//! The commands that move or delete a consumer group.

use serde_json::json;

use super::{answers, script};
use crate::harness::{Pop, TestBroker, numbered};

/// A group that has finished two of three messages in one partition, and none of two in another.
async fn with_backlog() -> TestBroker {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "ahead", numbered("a", 0..3)).await;
    broker.push_ids("q", "late", numbered("b", 0..2)).await;
    broker.pop(&Pop::partition("q", "ahead").group("billing").all().batch(2).auto_ack()).await;
    broker
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_skips_and_creates_only_when_it_is_asked_to() {
    let broker = with_backlog().await;
    let steps = [
        (1, "seek biling q --to end --yes", "not found: biling. Did you mean billing?"),
        (1, "seek biling q --to start --yes", "pass --create"),
        (0, "seek billing q --to 1 --yes", "to skip: 0. Leases to release: 0. The group keeps 1 unread message"),
        (1, "seek billing q -p late --to 1 --yes", "pass --skip"),
        (0, "seek billing q -p late --to 1 --skip --yes", "Unread messages to skip: 1."),
        (0, "seek billing q --to end --yes", "Unread messages to skip: 3."),
    ];
    script(&broker, &steps).await;
    assert!(broker.db.cursors("q").await.keys().all(|(first, second)| first != "biling" && second != "biling"));
    let created = answers(&broker, &["seek", "audit", "q", "--to", "1", "--create", "--yes"]).await;
    assert_eq!((&created["createsGroup"], broker.db.cursor("q", "late", "audit").await.committed), (&json!(true), 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_in_use_is_deleted_only_by_force() {
    let broker = with_backlog().await;
    let steps = [
        (1, "group billing --delete --yes", "pass --force"),
        (1, "group billing -q q --delete --dry-run", "in use"),
        (2, "group billing --pause --force", "cannot be used"),
        (0, "group billing --delete --force --yes", "Deleted."),
    ];
    script(&broker, &steps).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_reports_the_dead_letters_that_it_removes() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    broker.ack("g", broker.pop(&Pop::queue("q").group("g").all().wait_ms(30_000)).await.items("dlq")).await;
    let removed = "Dead letters to remove, because their messages are redelivered: 1.";
    script(&broker, &[(0, "seek g q --to start --dry-run", removed), (0, "seek g q --to start --yes", removed)]).await;
    assert!(broker.db.dead_letters().await.is_empty());
}
