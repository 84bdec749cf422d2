//! A push hands several partitions to one waiting pop, as Regent's own workers send it.

use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::harness::{Broker, Cut, Database, GUARDED_PUSH, Message, PATIENCE, Pop, Popped, Proxy};

const PARTITIONS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Starts a broker that stores a request in one flush, and gives every partition a cursor.
async fn prepared(url: &str, set: impl FnOnce(&mut regent::config::Config)) -> Broker {
    let broker = Broker::tuned(url, |config| {
        config.push.fusion_shards = 1;
        set(config);
    })
    .await;
    // The leases outlast the test, so a lease that nobody gives back shows as a missing message.
    broker.configure("q", json!({ "leaseTime": 3600 })).await;
    push(&broker, &PARTITIONS).await;
    complete(&broker, &broker.pop(&Pop::worker("q", 10)).await).await;
    broker
}

async fn push(broker: &Broker, partitions: &[&str]) {
    let items = partitions.iter().map(|partition| json!({ "queue": "q", "partition": partition, "payload": 1 }));
    assert!(broker.push(items.collect()).await.iter().all(|result| result.status == "queued"));
}

async fn complete(broker: &Broker, popped: &Popped) {
    let results = broker.ack("g", popped.messages.iter().map(Message::worker_item).collect()).await;
    assert!(results.iter().all(|result| result.success), "{results:?}");
}

async fn park(broker: &Broker, pop: Pop) -> JoinHandle<Popped> {
    let (client, parked) = ((**broker).clone(), broker.parked());
    let popping = tokio::spawn(async move { client.pop(&pop.wait_ms(PATIENCE.as_millis() as i64)).await });
    broker.wait_until_idle_with(parked + 1).await;
    popping
}

fn partitions(popped: &Popped) -> String {
    popped.messages.iter().map(|message| message.partition.as_str()).collect()
}

/// The partitions whose cursors got this lease in a transaction that has stored messages.
async fn leased_by_a_push(db: &Database, popped: &Popped) -> String {
    let sql = "SELECT coalesce(string_agg(p.name, '' ORDER BY p.name), '') FROM queen.log_consumers c \
        JOIN queen.log_partitions p ON p.id = c.partition_id \
        WHERE c.worker_id = $1::uuid AND c.xmin::text IN (SELECT xmin::text FROM queen.log_segments)";
    sqlx::query_scalar(sql).bind(&popped.lease_id).fetch_one(&db.pool).await.unwrap()
}

/// The partitions in the lease's row of `queen.leases`, and whether a push wrote that row.
async fn listed(db: &Database, popped: &Popped) -> Option<(String, bool)> {
    let sql = "SELECT (SELECT string_agg(name, '' ORDER BY name) FROM queen.log_partitions WHERE id = ANY (l.partition_ids)), \
        l.xmin::text IN (SELECT xmin::text FROM queen.log_segments) FROM queen.leases l WHERE id = $1::uuid";
    sqlx::query_as(sql).bind(&popped.lease_id).fetch_optional(&db.pool).await.unwrap()
}

async fn assert_handed_over(db: &Database, popped: &Popped, expected: &str) {
    assert_eq!(leased_by_a_push(db, popped).await, expected);
    assert_eq!(listed(db, popped).await, Some((expected.to_owned(), true)));
}

async fn ack_from_sql(db: &Database, popped: &Popped) -> i64 {
    sqlx::query_scalar("SELECT queen.ack($1::text)").bind(&popped.lease_id).fetch_one(&db.pool).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_partition_needs_no_list() {
    let db = Database::migrated().await;
    let broker = prepared(&db.url, |_| {}).await;
    let waiting = park(&broker, Pop::worker("q", 10)).await;
    push(&broker, &["c", "c"]).await;
    let popped = waiting.await.unwrap();
    assert_eq!((partitions(&popped), leased_by_a_push(&db, &popped).await), ("cc".into(), "c".into()));
    assert_eq!(listed(&db, &popped).await, None);
    assert_eq!(ack_from_sql(&db, &popped).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_pops_are_filled_in_the_order_of_their_arrival() {
    let db = Database::migrated().await;
    let broker = prepared(&db.url, |_| {}).await;
    let two_wide = park(&broker, Pop::queue("q").group("g").batch(10).partitions(2).set("details", true)).await;
    let narrow = park(&broker, Pop::worker("q", 1)).await;
    let wide = park(&broker, Pop::worker("q", 10)).await;
    let last = park(&broker, Pop::worker("q", 10)).await;
    push(&broker, &PARTITIONS).await;
    let popped = [two_wide.await.unwrap(), narrow.await.unwrap(), wide.await.unwrap()];
    assert_eq!(popped.each_ref().map(partitions), ["ab", "c", "de"]);
    assert_handed_over(&db, &popped[0], "ab").await;
    assert_eq!(listed(&db, &popped[1]).await, None);
    assert_handed_over(&db, &popped[2], "de").await;

    assert_eq!(broker.extend(&popped[0].lease_id, 7200).await["success"], true);
    assert_eq!(ack_from_sql(&db, &popped[0]).await, 2);
    complete(&broker, &popped[1]).await;
    complete(&broker, &popped[2]).await;
    // The worker that has just been served waits behind the one that got nothing.
    let again = park(&broker, Pop::worker("q", 10)).await;
    push(&broker, &["c"]).await;
    assert_eq!(partitions(&last.await.unwrap()), "c");
    again.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_messages_beyond_the_batch_follow_in_order() {
    let db = Database::migrated().await;
    let broker = prepared(&db.url, |_| {}).await;
    let waiting = park(&broker, Pop::worker("q", 3)).await;
    push(&broker, &["a", "b", "b", "b", "c"]).await;
    let popped = waiting.await.unwrap();
    assert_eq!(partitions(&popped), "abb");
    assert_handed_over(&db, &popped, "ab").await;
    assert_eq!(partitions(&broker.pop(&Pop::worker("q", 3)).await), "c");

    complete(&broker, &popped).await;
    let rest = broker.pop(&Pop::worker("q", 3)).await;
    assert_eq!((partitions(&rest).as_str(), rest.messages[0].offset), ("b", Some(3)));
}

/// `queen.ack` refuses a lease whose list has a partition that the lease does not hold.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_has_only_the_partitions_that_were_leased() {
    for (pushed, expected) in [(vec!["a", "b", "c"], "ac"), (vec!["a", "b"], "a"), (vec!["a", "b", "c", "new"], "ac")] {
        let db = Database::migrated().await;
        let broker = prepared(&db.url, |_| {}).await;
        let waiting = park(&broker, Pop::worker("q", 10)).await;
        db.execute(
            "UPDATE queen.log_consumers SET not_before = now() + interval '1 hour' \
             WHERE partition_id = (SELECT id FROM queen.log_partitions WHERE name = 'b')",
        )
        .await;
        push(&broker, &pushed).await;
        let popped = waiting.await.unwrap();
        // A new partition has its own flush, which may come first.
        if partitions(&popped) != "new" {
            assert_eq!(partitions(&popped), expected);
            assert_handed_over(&db, &popped, expected).await;
            assert_eq!(ack_from_sql(&db, &popped).await, expected.len() as i64);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_that_reaches_its_size_limit_lists_only_its_own_partitions() {
    let db = Database::migrated().await;
    // A response may use an eighth of this.
    let broker = prepared(&db.url, |config| config.limits.request_mib_max = 4).await;
    let waiting = park(&broker, Pop::worker("q", 10)).await;
    let item = |partition| json!({ "queue": "q", "partition": partition, "payload": "x".repeat(200_000) });
    broker.push(Value::from_iter(["a", "b", "c"].map(item))).await;
    let popped = waiting.await.unwrap();
    assert_eq!((partitions(&popped), leased_by_a_push(&db, &popped).await), ("ab".into(), "ab".into()));
    assert_eq!(ack_from_sql(&db, &popped).await, 2);
    assert_eq!(partitions(&broker.pop(&Pop::worker("q", 10)).await), "c");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_response_gives_every_partition_back() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    let broker = prepared(&proxy.url, |_| {}).await;
    let waiting = park(&broker, Pop::worker("q", 10)).await;
    proxy.arm(Cut::After, GUARDED_PUSH);
    push(&broker, &PARTITIONS).await;
    assert!(!proxy.is_armed());
    let mut messages = waiting.await.unwrap().messages;
    while messages.len() < PARTITIONS.len() {
        let popped = broker.pop(&Pop::worker("q", 10).wait_ms(PATIENCE.as_millis() as i64)).await;
        assert!(!popped.is_empty(), "only {messages:?} arrived");
        messages.extend(popped.messages);
    }
    assert!(messages.len() == PARTITIONS.len() && messages.iter().all(|message| message.delivery_attempt == 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_append_hands_several_partitions_over_and_another_broker_acks_them() {
    let db = Database::migrated().await;
    let broker = prepared(&db.url, |_| {}).await;
    let other = Broker::tuned(&db.url, |config| config.push.fusion_shards = 1).await;
    db.synchronize(&[&broker, &other]).await;
    // The first rounds teach the broker to expect another writer, and a claim can come before the hand-over.
    for round in 0..20 {
        push(&other, &["a", "b"]).await;
        let mut consumed = 0;
        while consumed < 2 {
            let popped = broker.pop(&Pop::worker("q", 10).wait_ms(PATIENCE.as_millis() as i64)).await;
            complete(&broker, &popped).await;
            consumed += popped.messages.len();
        }
        let waiting = park(&broker, Pop::worker("q", 10)).await;
        push(&broker, &["a", "b"]).await;
        let popped = waiting.await.unwrap();
        if round >= 3 && leased_by_a_push(&db, &popped).await == "ab" {
            assert_eq!(listed(&db, &popped).await, Some(("ab".to_owned(), true)));
            assert!(popped.messages.iter().all(|message| message.offset == Some(2 * round + 2)));
            return complete(&other, &popped).await;
        }
        complete(&broker, &popped).await;
        if popped.messages.len() < 2 {
            complete(&broker, &broker.pop(&Pop::worker("q", 10).wait_ms(PATIENCE.as_millis() as i64)).await).await;
        }
    }
    panic!("nothing was handed over");
}
