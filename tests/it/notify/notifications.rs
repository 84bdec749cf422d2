//! Notifications that are lost, one or all, for a while or for ever.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use regent::ids::QueueId;
use serde_json::json;
use sqlx::Executor;

use super::{BOUND, pair, park};
use crate::harness::{
    Broker, PATIENCE, Pop, Road, TestBroker, comes_true, eventually, eventually_some, let_time_pass, numbered,
};

/// After a lost notification, every kind of long poll still receives its message within seconds, and a metric counts
/// the loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_lost_notification_said_is_found_within_seconds() {
    let (a, b, proxy) = pair().await;
    a.push_ids("ns.known", "p", ["old"]).await;
    b.pop(&Pop::queue("ns.known").partitions(0).auto_ack()).await;
    let missed = b.metric("regent_peer_notifications_missed_total").await;
    for (pop, queue, partition) in [
        (Pop::queue("ns.known"), "ns.known", "p"),
        (Pop::queue("ns.known"), "ns.known", "a new one"),
        (Pop::queue("ns.unknown"), "ns.unknown", "p"),
        (Pop::partition("ns.known", "p"), "ns.known", "p"),
        (Pop::partition("ns.later", "p"), "ns.later", "p"),
        (Pop::discover().set("task", "seen-later"), "x.seen-later", "p"),
    ] {
        let parked = park(&b, pop.clone().auto_ack());
        b.wait_until_parked(1).await;
        let before = proxy.swallowed();
        proxy.swallow(100);
        let id = uuid::Uuid::new_v4().to_string();
        a.push_ids(queue, partition, [&id]).await;
        let pushed = Instant::now();
        eventually(PATIENCE, async || proxy.swallowed() > before).await;
        proxy.swallow(0);
        let (popped, answered) = parked.await.unwrap();
        assert_eq!(popped.ids(), [id.as_str()], "{}", pop.target());
        let late = answered.saturating_duration_since(pushed);
        assert!(late < Duration::from_secs(4), "{}: {late:?}", pop.target());
    }
    assert!(b.metric("regent_peer_notifications_missed_total").await > missed);
}

/// A broker that hears nothing at all, not even itself, walks by itself until it can hear again, and then hears.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deaf_broker_still_delivers_and_recovers() {
    let (a, b, proxy) = pair().await;
    a.push_ids("q", "p0", ["warm"]).await;
    eventually(PATIENCE, async || !b.pop(&Pop::queue("q").auto_ack()).await.is_empty()).await;
    proxy.swallow(100);
    let mut last = Duration::ZERO;
    for round in 0..4 {
        if round == 3 {
            // The broker notices after five seconds that its own notifications do not arrive.
            eventually(2 * PATIENCE, async || !b.internals().peers().is_up_to_date()).await;
        }
        let parked = park(&b, Pop::queue("q").auto_ack());
        b.wait_until_parked(1).await;
        a.push_ids("q", &format!("p{round}"), [format!("m{round}")]).await;
        let pushed = Instant::now();
        let (popped, answered) = parked.await.unwrap();
        assert_eq!(popped.ids(), [format!("m{round}")]);
        last = answered.saturating_duration_since(pushed);
        assert!(last < BOUND, "round {round}: {last:?}");
    }
    assert!(last < Duration::from_secs(4), "once it knows that it is deaf, it walks every second: {last:?}");
    proxy.swallow(0);
    // Tries to listen again grow rarer; until one succeeds the walks go on.
    let heard = comes_true(Duration::from_secs(10), async || {
        let parked = park(&b, Pop::queue("q").auto_ack());
        b.wait_until_parked(1).await;
        a.push_ids("q", "p0", [uuid::Uuid::new_v4().to_string()]).await;
        let pushed = Instant::now();
        let (popped, answered) = parked.await.unwrap();
        assert_eq!(popped.messages.len(), 1);
        answered.saturating_duration_since(pushed) < Duration::from_millis(150)
    })
    .await;
    assert!(heard, "it hears again");
}

/// Without notifications nobody waits much longer than a second beside a message, whatever it waits for, from the first one on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_notifications_what_was_said_is_read() {
    let (a, b, proxy) = pair().await;
    a.push_ids("ns.q", "p", ["old"]).await;
    b.pop(&Pop::queue("ns.q").partitions(0).auto_ack()).await;
    a.db.synchronize(&[&a, &b]).await;
    proxy.swallow(100);
    for (pop, partition) in [
        (Pop::queue("ns.q"), "p"),
        (Pop::queue("ns.q"), "another"),
        (Pop::partition("ns.q", "p"), "p"),
        (Pop::discover().set("namespace", "ns"), "p"),
    ] {
        let parked = park(&b, pop.clone().auto_ack());
        b.wait_until_parked(1).await;
        a.push_ids("ns.q", partition, [uuid::Uuid::new_v4().to_string()]).await;
        let pushed = Instant::now();
        let (popped, answered) = parked.await.unwrap();
        assert_eq!(popped.messages.len(), 1, "{}", pop.target());
        let late = answered.saturating_duration_since(pushed);
        assert!(late < Duration::from_secs(3), "{}: {late:?}", pop.target());
    }
}

/// What else a notification says: a seek, a deleted group, a deleted queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_a_deletion_and_a_rebirth_that_nobody_was_told_of_are_found() {
    let (a, b, proxy) = pair().await;
    let lossy = async || {
        let before = proxy.swallowed();
        proxy.swallow(100);
        before
    };
    let whole = async |before: usize| {
        eventually(PATIENCE, async || proxy.swallowed() > before).await;
        proxy.swallow(0);
    };
    a.push_ids("q", "p", ["m"]).await;
    let popped = b.pop(&Pop::queue("q").group("g").all()).await;
    b.ack("g", popped.items("completed")).await;

    for by_partition in ["", "/partitions/p"] {
        let parked = park(&b, Pop::queue("q").group("g"));
        b.wait_until_parked(1).await;
        let before = lossy().await;
        let target = format!("/api/v1/consumer-groups/g/queues/q{by_partition}/seek");
        a.post_json(&target, &json!({ "timestamp": "1970-01-01T00:00:00Z" })).await.expect(200);
        whole(before).await;
        let (popped, _) = tokio::time::timeout(BOUND, parked).await.expect("in time").unwrap();
        assert_eq!(popped.ids(), ["m"], "replayed after a seek of {by_partition:?}");
        b.ack("g", popped.items("completed")).await;
    }

    let parked = park(&b, Pop::queue("q").group("g").all());
    b.wait_until_parked(1).await;
    let before = lossy().await;
    let gone = "/api/v1/consumer-groups/g/queues/q?deleteMetadata=true";
    a.try_send(reqwest::Method::DELETE, gone, None).await.unwrap().expect(200);
    whole(before).await;
    let (popped, _) = tokio::time::timeout(BOUND, parked).await.expect("in time").unwrap();
    assert_eq!(popped.ids(), ["m"], "a first contact again");

    // Registered anew on the queue of that name.
    b.pop(&Pop::queue("q").group("h").all().auto_ack()).await;
    let parked = park(&b, Pop::queue("q").group("h").all());
    b.wait_until_parked(1).await;
    let before = lossy().await;
    a.delete_queue("q").await;
    a.push_ids("q", "p", ["reborn"]).await;
    whole(before).await;
    let (popped, _) = tokio::time::timeout(BOUND, parked).await.expect("in time").unwrap();
    assert_eq!(popped.ids(), ["reborn"]);
}

/// A lone broker tells nobody. One that joins while it pushes must not miss what was committed before it was known of.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_pushed_while_nobody_listened_is_found_by_the_newcomer() {
    for round in 0..3 {
        let a = TestBroker::start().await;
        a.push_ids("q", "p", ["first"]).await;
        let (has_joined, total) = (Cell::new(false), Cell::new(usize::MAX));
        let pushes = async {
            let mut n = 0;
            while n < 60 || !has_joined.get() {
                a.push_ids("q", &format!("p{}", n % 60), [format!("m{n}")]).await;
                n += 1;
            }
            total.set(n + 2);
            a.push_ids("q", "p", ["last"]).await;
            Instant::now()
        };
        let pops = async {
            let b = a.another().await;
            let mut seen = BTreeSet::new();
            while seen.len() < total.get() {
                let popped = b.pop(&Pop::queue("q").partitions(0).auto_ack().wait_ms(25_000)).await;
                assert!(!popped.is_empty(), "round {round}: {} of {} found", seen.len(), total.get());
                has_joined.set(true);
                seen.extend(popped.messages.into_iter().map(|m| m.transaction_id));
            }
            (Instant::now(), b)
        };
        let (pushed, (found, b)) = tokio::join!(pushes, pops);
        assert!(found.saturating_duration_since(pushed) < BOUND, "{:?}", found - pushed);
        b.stop().await;
    }
}

/// If the partition scan after a lost notification fails with a database timeout, the broker repeats it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_walk_that_fails_is_made_again() {
    let a = TestBroker::start().await;
    // The other broker starts later and sees no lease, so it has no reason to look at the partition but a scan.
    a.push_ids("q", "p", ["old", "new"]).await;
    assert_eq!(a.pop(&Pop::queue("q").batch(2).auto_ack()).await.ids(), ["old", "new"]);
    let proxy = crate::harness::Proxy::to(&a.db).await;
    let b = Broker::start_impatient(&proxy.url, Road::Fused).await;
    b.wait_until_booted().await;
    a.db.synchronize(&[&a, &b]).await;
    let parked = park(&b, Pop::queue("q").auto_ack());
    b.wait_until_idle_with(1).await;
    a.db.execute(
        "CREATE FUNCTION queen.nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE TRIGGER nothing BEFORE INSERT ON queen.broker_words FOR EACH ROW
           WHEN (NEW.payload LIKE '%LandedWidely%') EXECUTE FUNCTION queen.nothing()",
    )
    .await;
    // The message becomes deliverable when the lock ends, so no earlier scan can find it.
    let mut holder = a.db.pool.begin().await.unwrap();
    holder.execute("LOCK TABLE queen.log_partitions; UPDATE queen.log_consumers SET committed = 0").await.unwrap();
    // The first notification is neither delivered nor stored, and the second reveals the gap.
    proxy.swallow(100);
    a.internals().peers().announce_queue(QueueId(0));
    a.send_marker();
    let sql = "SELECT pid || ' ' || query_start FROM pg_stat_activity WHERE datname = current_database() \
               AND wait_event_type = 'Lock' AND query LIKE '%array_agg(p.since %'";
    let blocked_scan = async || sqlx::query_scalar::<_, String>(sql).fetch_optional(&a.db.pool).await.unwrap();
    let scan = eventually_some(PATIENCE, blocked_scan).await;
    proxy.swallow(0);
    // While the lock is held, the statement can only end by failing.
    eventually(PATIENCE, async || blocked_scan().await.as_ref() != Some(&scan)).await;
    assert!(!parked.is_finished());
    holder.commit().await.unwrap();
    let (popped, _) = tokio::time::timeout(BOUND, parked).await.expect("in time").unwrap();
    assert_eq!(popped.ids(), ["new"]);
}

/// Without notifications, a broker still finds messages that commit late, or in a partition that its paged scan has
/// already passed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deaf_broker_finds_what_lands_behind_its_walk() {
    const LANES: usize = 2_500;
    let (a, b, proxy) = pair().await;
    let item = |lane: usize, id: String| json!({ "queue": "q", "partition": format!("p{lane:05}"), "transactionId": id, "payload": 1 });
    let first: Vec<_> = (0..LANES).map(|lane| item(lane, format!("first{lane}"))).collect();
    a.push(json!(first)).await;
    proxy.swallow(100);
    let reader = async |seen: &mut BTreeSet<String>, wanted: usize| {
        let end = Instant::now() + Duration::from_secs(40);
        while seen.len() < wanted && Instant::now() < end {
            let pop = Pop::queue("q").group("g").all().batch(2_000).partitions(0).auto_ack();
            let popped = b.pop(&pop.wait_ms(10_000)).await;
            seen.extend(popped.messages.into_iter().map(|m| m.transaction_id));
        }
        assert_eq!(seen.len(), wanted);
    };
    let mut seen = BTreeSet::new();
    reader(&mut seen, LANES).await;
    let writers = async {
        join_all((0..30).map(|n| {
            let (client, lane) = ((*a).clone(), (n * 83 + 2) % LANES);
            async move { client.push_ids("q", &format!("p{lane:05}"), [format!("second{n}")]).await }
        }))
        .await;
        // One commit is held up by a lock while walks go by.
        let mut holder = a.db.pool.begin().await.unwrap();
        let lock = "SELECT 1 FROM queen.log_partitions WHERE name = 'p00001' FOR NO KEY UPDATE";
        sqlx::query(lock).execute(&mut *holder).await.unwrap();
        let late = {
            let client = (*a).clone();
            tokio::spawn(async move { client.push_ids("q", "p00001", ["late"]).await })
        };
        eventually(PATIENCE, async || a.db.lock_waits("%").await > 0).await;
        // The commit comes several scan intervals after its transaction began.
        let_time_pass(Duration::from_secs(3)).await;
        assert!(!late.is_finished());
        holder.rollback().await.unwrap();
        late.await.unwrap();
    };
    tokio::join!(reader(&mut seen, LANES + 31), writers);
    assert!(seen.contains("late"));
}

/// A group that is deleted and created again during its partition scan gets a new scan, and so finds every message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_recreated_during_its_walk_finds_everything() {
    const LANES: usize = 3_000;
    let a = TestBroker::start().await;
    let b = a.another().await;
    let items: Vec<_> =
        (0..LANES).map(|lane| json!({ "queue": "q", "partition": format!("p{lane}"), "payload": 1 })).collect();
    a.push(json!(items)).await;
    for round in 0..4 {
        let first = b.pop(&Pop::queue("q").group("g").all().batch(5).partitions(5)).await;
        assert!(!first.is_empty(), "round {round}: walked no further than needed");
        let gone = "/api/v1/consumer-groups/g/queues/q?deleteMetadata=true";
        let from = if round % 2 == 0 { &*a } else { &b };
        from.try_send(reqwest::Method::DELETE, gone, None).await.unwrap().expect(200);
    }
    let mut found = 0;
    eventually(Duration::from_secs(30), async || {
        let popped = b.pop(&Pop::queue("q").group("g").all().batch(2_000).partitions(0).auto_ack()).await;
        found += popped.messages.len();
        found >= LANES
    })
    .await;
    assert_eq!(found, LANES);
}

/// Three brokers whose wires lose half of what is said: every message reaches every group once, in order, within the bound.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_brokers_on_lossy_wires_deliver_everything_in_time() {
    let a = TestBroker::start().await;
    let (mut brokers, mut wires) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        let proxy = crate::harness::Proxy::to(&a.db).await;
        brokers.push(Broker::start(&proxy.url, Road::Fused).await);
        wires.push(proxy);
    }
    wires.iter().for_each(|wire| wire.swallow(50));
    let messages = 60;
    let delivered = Arc::new(AtomicUsize::new(0));
    let consumers = (0..2).flat_map(|group| (0..3).map(move |at| (group, at)));
    let consumers: Vec<_> = consumers
        .map(|(group, at)| {
            let (client, delivered) = ((*brokers[at]).clone(), delivered.clone());
            tokio::spawn(async move {
                let mut seen = Vec::new();
                loop {
                    // Nothing but a wake-up ends these in time.
                    let pop = Pop::queue("q").group(&format!("g{group}")).all().batch(20).partitions(3).wait_ms(15_000);
                    let popped = client.pop(&pop).await;
                    let now = Instant::now();
                    for ack in client.ack(&format!("g{group}"), popped.items("completed")).await {
                        assert!(ack.success && !ack.noop, "{ack:?}");
                    }
                    let (end, rest): (Vec<_>, Vec<_>) =
                        popped.messages.into_iter().map(|m| m.transaction_id).partition(|id| id.starts_with("end"));
                    if rest.is_empty() {
                        return (group, seen);
                    }
                    delivered.fetch_add(rest.len(), Ordering::SeqCst);
                    seen.extend(rest.into_iter().map(|id| (id, now)));
                    if !end.is_empty() {
                        return (group, seen);
                    }
                }
            })
        })
        .collect();
    let mut pushed = std::collections::BTreeMap::new();
    for n in 0..messages {
        let id = format!("m{n}");
        brokers[n % 3].push_ids("q", &format!("p{}", n % 7), [&id]).await;
        pushed.insert(id, Instant::now());
        // At this pace, each push has its own notification, which can be lost.
        let_time_pass(Duration::from_millis(75)).await;
    }
    // A consumer stops at its first end marker, which could otherwise overtake a message whose notification was lost.
    eventually(2 * BOUND, async || delivered.load(Ordering::SeqCst) >= 2 * messages).await;
    let mut seen = [BTreeSet::new(), BTreeSet::new()];
    let mut slowest = Duration::ZERO;
    wires.iter().for_each(|wire| wire.swallow(0));
    // Nine per group: each consumer takes its end sooner or later, or its poll runs out.
    let ends: Vec<String> = numbered("end", 0..9);
    for (n, id) in ends.iter().enumerate() {
        brokers[0].push_ids("q", &format!("end{n}"), [id]).await;
    }
    for consumer in join_all(consumers).await {
        let (group, got) = consumer.unwrap();
        for (id, at) in got {
            slowest = slowest.max(at.saturating_duration_since(pushed[&id]));
            assert!(seen[group].insert(id.clone()), "{id} came twice to group {group}");
        }
    }
    for (group, seen) in seen.iter().enumerate() {
        assert_eq!(seen.len(), messages, "group {group}");
    }
    println!("the slowest of {} deliveries took {slowest:?}", messages * 2);
    assert!(slowest < BOUND, "{slowest:?}");
    assert!(wires.iter().any(|wire| wire.swallowed() > 0));
}

/// A `queen.push` that commits while the broker does not listen wakes nobody. The broker must therefore read the staging
/// table when it begins to listen. The table stays empty here, because the check of every second would find a row too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_begins_to_listen_looks_for_pushes_from_sql() {
    const SESSIONS: &str = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
    let broker = TestBroker::start().await;
    let ask =
        async |sql: String| sqlx::query_scalar(sqlx::AssertSqlSafe(sql)).fetch_one(&broker.db.pool).await.unwrap();
    let reads = format!("{SESSIONS} AND state = 'idle' AND query LIKE '%queen.poll_staged(%'");
    let listens = format!("{SESSIONS} AND query LIKE 'LISTEN%'");
    eventually(PATIENCE, || ask(format!("SELECT EXISTS (SELECT {reads})"))).await;

    assert!(ask(format!("SELECT pg_terminate_backend(pid, 5000) {listens}")).await);
    let has_read = format!("SELECT EXISTS (SELECT {reads} AND query_start > (SELECT max(query_start) {listens}))");
    eventually(PATIENCE, || ask(has_read.clone())).await;
}
