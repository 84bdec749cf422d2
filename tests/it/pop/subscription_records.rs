//! A group's start and conflation are stored by its first pop, so they hold between polls and on every broker.

use reqwest::Method;
use serde_json::json;

use crate::harness::{Client, Database, PATIENCE, Pop, TestBroker, eventually};

/// A pop on each route that would get the messages of partition `p` of queue `<name>.q`, by a group of that name.
fn on_each_route() -> [(&'static str, Pop); 3] {
    [
        ("named", Pop::partition("named.q", "p")),
        ("wildcard", Pop::queue("wildcard.q")),
        ("label", Pop::discover().set("namespace", "label")),
    ]
    .map(|(name, pop)| (name, pop.group(name).auto_ack()))
}

async fn delete_group(client: &Client, path: &str) {
    client.try_send(Method::DELETE, &format!("/api/v1/consumer-groups/{path}"), None).await.unwrap().expect(200);
}

/// Waits until this many brokers have sent a heartbeat and listen. A broker serves requests before that, but a deletion waits
/// only for the brokers that its own broker knows of.
async fn joined(db: &Database, brokers: i64) {
    let sql = "SELECT (SELECT count(*) FROM queen.brokers), count(*) FROM pg_stat_activity
                WHERE datname = current_database() AND state = 'idle' AND query ILIKE 'LISTEN%'";
    let counts = async || sqlx::query_as::<_, (i64, i64)>(sql).fetch_one(&db.pool).await.unwrap();
    eventually(PATIENCE, async || counts().await == (brokers, brokers)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_between_two_polls_of_a_missing_partition_or_queue_is_delivered() {
    let broker = TestBroker::start().await;
    broker.configure("existing", json!({})).await;
    let pop = |queue| Pop::partition(queue, "p").group("g").auto_ack();
    for queue in ["existing", "missing"] {
        assert!(broker.pop(&pop(queue)).await.is_empty());
        assert!(broker.pop(&pop(queue).set("subscriptionFrom", "2099-01-01")).await.is_empty());
    }
    assert_eq!(broker.db.queue_names().await, ["existing"]);
    let broker = broker.restart().await;
    for queue in ["existing", "missing"] {
        broker.push_ids(queue, "p", ["first"]).await;
        assert_eq!(broker.pop(&pop(queue)).await.ids(), ["first"], "{queue}");
    }
    assert_eq!(broker.db.row_counts().await["queue_subscriptions"], 0);
}

/// The creating transaction began first, so its triggers cannot see the subscription.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_pop_during_the_creation_of_its_queue_is_registered() {
    let broker = TestBroker::start().await;
    for (name, pop) in on_each_route().into_iter().filter(|(name, _)| *name != "wildcard") {
        let mut creation = broker.db.pool.begin().await.unwrap();
        let create = sqlx::query("INSERT INTO queen.queues (name, namespace) VALUES ($1 || '.q', $1)");
        create.bind(name).execute(&mut *creation).await.unwrap();
        let (client, first) = ((*broker).clone(), pop.clone());
        let first = tokio::spawn(async move { client.pop(&first).await });
        eventually(PATIENCE, async || first.is_finished() || broker.db.lock_waits("%queen.subscriptions%").await > 0)
            .await;
        creation.commit().await.unwrap();
        assert!(first.await.unwrap().is_empty());
        broker.push_ids(&format!("{name}.q"), "p", ["first"]).await;
        assert_eq!(broker.pop(&pop).await.ids(), ["first"], "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_poll_after_a_deletion_on_another_broker_stores_the_start_again() {
    let broker = TestBroker::start().await;
    joined(&broker.db, 1).await;
    let other = broker.another().await;
    joined(&broker.db, 2).await;
    for (name, pop) in on_each_route() {
        let queue = format!("{name}.q");
        for deletes_group in [true, false] {
            assert!(broker.pop(&pop).await.is_empty());
            if deletes_group {
                delete_group(&other, name).await;
            } else {
                other.delete_queue(&queue).await;
            }
            assert!(broker.pop(&pop).await.is_empty());
            broker.push_ids(&queue, "p", ["first"]).await;
            assert_eq!(broker.pop(&pop).await.ids(), ["first"], "{name}, group deleted: {deletes_group}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_pop_stores_its_deleted_subscription_again() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    for (name, pop) in on_each_route() {
        let client = (*broker).clone();
        let waiting = tokio::spawn(async move { client.pop(&pop.wait_ms(50_000)).await });
        eventually(PATIENCE, async || broker.parked() == 1).await;
        let records = async || {
            let counts = broker.db.row_counts().await;
            counts["consumer_groups"] + counts["queue_subscriptions"] + counts["label_subscriptions"]
        };
        let before = records().await;
        delete_group(&other, name).await;
        eventually(PATIENCE, async || records().await == before).await;
        other.push_ids(&format!("{name}.q"), "p", ["first"]).await;
        assert_eq!(waiting.await.unwrap().ids(), ["first"], "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_or_expired_subscription_to_a_missing_queue_is_gone() {
    let broker = TestBroker::start().await;
    let pop = |group| Pop::partition("q", "p").group(group);
    broker.pop(&pop("expired")).await;
    broker.db.execute("UPDATE queen.queue_subscriptions SET seen_at = seen_at - interval '8 days'").await;
    for group in ["deleted", "deleted-here", "deleted-elsewhere"] {
        broker.pop(&pop(group)).await;
    }
    for path in ["deleted", "deleted-here/queues/q", "deleted-elsewhere/queues/other"] {
        delete_group(&broker, path).await;
    }
    broker.push_ids("q", "p", ["m"]).await;
    for (group, messages) in [("expired", 0), ("deleted", 0), ("deleted-here", 0), ("deleted-elsewhere", 1)] {
        assert_eq!(broker.pop(&pop(group)).await.messages.len(), messages, "{group}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_returns_to_its_label_gets_the_queues_created_meanwhile() {
    let broker = TestBroker::start().await;
    let pop = Pop::discover().set("namespace", "ns").group("g").partitions(0);
    assert!(broker.pop(&pop).await.is_empty());
    let broker = broker.restart().await;
    broker.db.execute("UPDATE queen.label_subscriptions SET seen_at = seen_at - interval '3 hours'").await;
    broker.push_ids("ns.a", "p", ["first"]).await;
    broker.push_ids("elsewhere.a", "p", ["other label"]).await;
    assert_eq!(broker.pop(&pop).await.ids(), ["first"]);
    assert_eq!(broker.db.row_counts().await["consumer_groups"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_pop_by_label_decides_for_later_queues() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    let pop = || Pop::discover().set("namespace", "ns").group("g");
    broker.pop_reply(&pop().set("conflation", true)).await.expect(200);
    other.pop_reply(&pop()).await.expect(200);
    other.push_ids("ns.a", "p", ["m0", "m1"]).await;
    assert_eq!(other.pop(&pop()).await.ids(), ["m1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_deleted_from_one_queue_starts_there_as_its_next_pop_by_label_says() {
    let broker = TestBroker::start().await;
    broker.push_ids("ns.a", "p", ["old"]).await;
    let pop = || Pop::discover().set("namespace", "ns").group("g").auto_ack();
    for (mode, messages) in [("all", 1), ("new", 0), ("all", 1)] {
        assert_eq!(broker.pop(&pop().set("subscriptionMode", mode)).await.messages.len(), messages, "{mode}");
        delete_group(&broker, "g/queues/ns.a").await;
    }
}

/// I6: what the other broker delivers can be acknowledged, on a partition with a cursor and on one without.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflation_declared_on_one_broker_applies_at_once_on_another() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    for (queue, partition) in [("q", "p"), ("r", "without a cursor")] {
        a.push_ids(queue, "p", ["m0"]).await;
        let pop = |partition| Pop::partition(queue, partition).group("g");
        for _ in 0..2 {
            assert!(b.pop(&pop("p")).await.is_empty());
        }
        let declared = a.pop_reply(&pop("p").set("conflation", true)).await.expect(200).json();
        assert_eq!((&declared["conflation"], declared.get("conflationConflict")), (&json!(true), None));
        a.push_ids(queue, partition, ["m1", "m2", "m3"]).await;
        let popped = b.pop(&pop(partition)).await;
        assert_eq!(popped.ids(), ["m3"], "{partition}");
        assert!(b.ack("g", popped.items("completed")).await[0].success);
    }
}
