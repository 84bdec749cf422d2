//! `queen.ack`: the cursor moves with the application's effect.

use futures_util::future::{join, join_all};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use sqlx::Connection;

use super::{ack, ack_one, application, stored};
use crate::harness::{Cursor, PATIENCE, Pop, Popped, Road, TestBroker, eventually, seeds};

fn of(group: &str) -> Pop {
    Pop::queue("q").group(group).all()
}

/// Who waits for the partition is served at once, on this broker and on others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_is_acknowledged_with_its_effect_and_the_next_one_comes() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    broker.db.execute("CREATE TABLE public.effects (id text)").await;
    stored(&broker, "q", "p", &["a", "b", "c", "d", "e", "f"]).await;
    let mut app = application(&broker.db).await;
    for (client, parked, ids) in [(&broker, &**broker, ["a", "b"]), (&broker, &*other, ["c", "d"])] {
        let popped = client.pop(&of("g").batch(2).lease(600).wait_ms(10_000)).await;
        assert_eq!(popped.ids(), ids);
        let waiting = of("g").batch(2).lease(600).wait_ms(20_000);
        let (next, ()) = join(parked.pop(&waiting), async {
            eventually(PATIENCE, async || broker.parked() + other.parked() == 1).await;
            let mut tx = app.begin().await.unwrap();
            sqlx::query("INSERT INTO public.effects SELECT unnest($1::text[])")
                .bind(popped.ids())
                .execute(&mut *tx)
                .await
                .unwrap();
            assert_eq!(ack(&mut tx, &popped.lease_id).await, Ok(2));
            tx.commit().await.unwrap();
        })
        .await;
        assert_eq!(next.messages.len(), 2, "{next:?}");
        assert!(parked.ack("g", next.items("retry")).await.iter().all(|result| result.success));
    }
    let effects: Vec<String> =
        sqlx::query_scalar("SELECT id FROM public.effects").fetch_all(&broker.db.pool).await.unwrap();
    assert_eq!(effects, ["a", "b", "c", "d"]);
    broker.db.execute("DROP TABLE public.effects").await;
}

/// I2, I3: who does not hold the lease any more, or never did, cannot commit an effect that comes again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_is_not_ours_any_more_fails_the_transaction() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a"]).await;
    stored(&broker, "q", "r", &["b"]).await;
    let mut app = application(&broker.db).await;
    let refused = || Err("QL001".to_owned());

    let popped = broker.pop(&of("g").lease(600)).await;
    let mut tx = app.begin().await.unwrap();
    assert_eq!(ack(&mut tx, &popped.lease_id).await, Ok(1));
    tx.rollback().await.unwrap();
    assert_eq!(broker.db.live_leases().await, 1, "as if nothing had happened");
    assert_eq!(ack(&mut app, &popped.lease_id).await, Ok(1));
    assert_eq!(ack(&mut app, &popped.lease_id).await, refused(), "twice");

    let late = broker.pop(&of("g").lease(600)).await;
    broker.db.expire_leases().await;
    assert_eq!(ack(&mut app, &late.lease_id).await, refused(), "too late");
    assert_eq!(ack_one(&mut app, &late, 0, "completed").await.map(drop), refused().map(drop), "too late");
    // The broker does not know that the clock of that lease was moved.
    let again = broker.pop(&Pop::partition("q", &late.partition).group("g").lease(600)).await;
    assert_eq!(again.ids(), late.ids());
    assert_eq!(ack(&mut app, &late.lease_id).await, refused(), "somebody else's");
    let random = uuid::Uuid::new_v4().to_string();
    for nobodys in [String::new(), "x".into(), again.lease_id.to_uppercase(), again.partition_id.clone(), random] {
        assert_eq!(ack(&mut app, &nobodys).await, refused(), "{nobodys}");
    }
    let as_uuid: i64 = sqlx::query_scalar("SELECT queen.ack($1::uuid)")
        .bind(uuid::Uuid::parse_str(&again.lease_id).unwrap())
        .fetch_one(&mut app)
        .await
        .unwrap();
    assert_eq!(as_uuid, 1);
}

/// Whoever needs the cursor of an open `queen.ack` waits for it, and holds nothing meanwhile that others need.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_for_an_open_ack_holds_up_nobody() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "other", &["o0", "o1"]).await;
    stored(&broker, "q", "p", &["a"]).await;
    stored(&broker, "out", "p", &["first"]).await;
    let other = broker.pop(&Pop::partition("q", "other").group("g").all().batch(1).lease(600)).await;
    let popped = broker.pop(&Pop::partition("q", "p").group("g").all().lease(600)).await;
    let mut app = application(&broker.db).await;
    let mut tx = app.begin().await.unwrap();
    assert_eq!(ack(&mut tx, &popped.lease_id).await, Ok(1));

    let relay = async |popped: &Popped| {
        let mut ack = popped.messages[0].item("completed");
        (ack["type"], ack["consumerGroup"]) = (json!("ack"), json!("g"));
        let push = json!({ "type": "push", "items": [{ "queue": "out", "partition": "p", "payload": 1 }] });
        broker.post_json("/api/v1/transaction", &json!({ "operations": [ack, push] })).await.json()["success"] == true
    };
    let to_end = json!({ "toEnd": true });
    let seek = broker.post_json("/api/v1/consumer-groups/g/queues/q/seek", &to_end);
    let others = async {
        stored(&broker, "out", "p", &["second"]).await;
        assert!(relay(&other).await);
        let meanwhile = async {
            // The seek moves the cursor that is free, and lets go of it.
            let sql = "SELECT EXISTS (SELECT FROM queen.log_consumers WHERE committed = 1)";
            eventually(PATIENCE, async || sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap()).await;
            tx.commit().await.unwrap();
        };
        join(seek, meanwhile).await.0
    };
    let all = tokio::time::timeout(2 * PATIENCE, join(relay(&popped), others));
    let (is_relayed, sought) = all.await.expect("nobody is held up");
    assert!(!is_relayed, "the application was first");
    sought.expect(200);
    assert!(broker.pop(&of("g")).await.is_empty());
}

/// Acks over HTTP of what applications are acknowledging wait, but not with every connection; a subscription is moved without waiting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_acks_of_many_groups_leave_connections_to_others() {
    one_connection_is_left_of(4).await;
    one_connection_is_left_of(3).await;
}

async fn one_connection_is_left_of(pool_size: u32) {
    let broker = TestBroker::tuned(Road::Fused, |config| config.postgres.pool_size = pool_size).await;
    stored(&broker, "q", "p", &["old"]).await;
    let groups = ["g", "h", "i", "j"];
    for group in groups {
        assert!(broker.pop(&Pop::queue("q").group(group)).await.is_empty());
    }
    stored(&broker, "q", "p", &["a"]).await;
    let mut app = application(&broker.db).await;
    let (mut tx, mut nacks) = (app.begin().await.unwrap(), Vec::new());
    for group in groups {
        let popped = broker.pop(&Pop::queue("q").group(group).lease(600).wait_ms(10_000)).await;
        assert_eq!(ack(&mut tx, &popped.lease_id).await, Ok(1));
        nacks.push(broker.ack(group, popped.items("failed")));
    }
    join(join_all(nacks), async {
        eventually(PATIENCE, async || broker.db.lock_waits("%").await >= i64::from(pool_size) - 1).await;
        assert_eq!(broker.push_ids("q", "p", ["b"]).await[0].status, "queued");
        let moved = json!({ "subscriptionTimestamp": "2020-01-01T00:00:00Z" });
        broker.post_json("/api/v1/consumer-groups/g/subscription", &moved).await.expect(200);
        tx.commit().await.unwrap();
    })
    .await;
}

/// A pop of several partitions is one lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_of_several_partitions_is_acknowledged_whole_or_by_partition() {
    let broker = TestBroker::start().await;
    let mut app = application(&broker.db).await;
    for name in ["p", "r", "s"] {
        stored(&broker, "q", name, &["a", "b"]).await;
    }
    let whole = broker.pop(&of("g").partitions(3).lease(600)).await;
    assert_eq!(whole.partitions_claimed, 3);
    assert_eq!(ack(&mut app, &whole.lease_id).await, Ok(6));
    assert_eq!(broker.db.live_leases().await, 0);

    let parts = broker.pop(&of("h").partitions(3).lease(600)).await;
    for nth in 0..6 {
        let is_last = parts.messages[nth].transaction_id == "b";
        assert_eq!(ack_one(&mut app, &parts, nth, "completed").await, Ok(is_last), "{nth}");
    }
    assert_eq!(broker.db.live_leases().await, 0);
    assert_eq!(ack(&mut app, &parts.lease_id).await, Err("QL001".to_owned()));
}

/// A cursor after an ack: all that the next one is judged by.
async fn row(broker: &TestBroker, group: &str) -> Option<Cursor> {
    let row = broker.db.find_cursor("q", "p", group).await;
    row.map(|row| Cursor { lease_id: None, lease_left: None, held_for: row.held_for.map(|_| 0.0), ..row })
}

/// Single messages do to the cursor what they do over HTTP. Two groups are told the same, one by each way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_messages_are_settled_as_over_http() {
    const MESSAGES: usize = 60;
    for seed in seeds(3) {
        let mut rng = StdRng::seed_from_u64(seed);
        let broker = TestBroker::start().await;
        let mut app = application(&broker.db).await;
        let options = json!({
            "retryLimit": rng.random_range(0..3),
            "retryDelay": if rng.random_bool(0.3) { 40 } else { 0 },
            "deadLetterQueue": rng.random_bool(0.7),
            "dlqAfterMaxRetries": false,
        });
        broker.configure("q", options).await;
        for n in 0..MESSAGES {
            stored(&broker, "q", "p", &[&format!("m{n}")]).await;
        }
        let (mut http, mut sql) = (Popped::default(), Popped::default());
        let mut told = Vec::new();
        for _ in 0..100 {
            let cursor = row(&broker, "http").await;
            if !cursor.as_ref().is_some_and(|row| row.leased) {
                // The broker learns of an ack from SQL in the background, which can take long on a busy machine.
                let is_finished = cursor.is_some_and(|row| row.committed == MESSAGES as i64 - 1);
                let wait_ms = if is_finished { 1_000 } else { 20_000 };
                let batch = rng.random_range(1..6);
                let pop = |group| of(group).batch(batch).lease(600).wait_ms(wait_ms);
                (http, sql) = join(broker.pop(&pop("http")), broker.pop(&pop("sql"))).await;
                assert_eq!(http.ids(), sql.ids(), "seed {seed}: {told:?}");
                if http.is_empty() {
                    break;
                }
            }
            let nth = rng.random_range(0..http.messages.len());
            let status = ["completed", "completed", "completed", "failed", "retry", "dlq"][rng.random_range(0..6)];
            told.push((http.messages[nth].transaction_id.clone(), status));
            let mut item = http.messages[nth].item(status);
            item["error"] = json!(format!("{status}, says the application"));
            let answer = broker.ack_one("http", item).await;
            let done = ack_one(&mut app, &sql, nth, status).await;
            // What was done before is said to be so over HTTP. In a transaction it would be a second effect.
            let expected = match (answer.noop, &answer.error) {
                (true, _) => Err("QL002".to_owned()),
                (_, Some(error)) if error.starts_with("already committed") => Err("QL002".to_owned()),
                (_, None) => Ok(answer.lease_released),
                (_, Some(error)) => panic!("{error}"),
            };
            assert_eq!(done, expected, "seed {seed}: {told:?}");
            assert_eq!(row(&broker, "http").await, row(&broker, "sql").await, "seed {seed}: {told:?}");
        }
        let letters = async |group: &str| -> Vec<(i64, String, String, i32, Vec<u8>)> {
            sqlx::query_as(
                "SELECT log_offset, transaction_id, reason, retry_count, payload FROM queen.dead_letters \
                 WHERE group_name = $1 ORDER BY log_offset",
            )
            .bind(group)
            .fetch_all(&broker.db.pool)
            .await
            .unwrap()
        };
        let filed = letters("http").await;
        eventually(PATIENCE, async || letters("sql").await == filed).await;
        eventually(PATIENCE, async || broker.db.row_counts().await["staged_acks"] == 0).await;
        assert_eq!(broker.db.row_counts().await["staged_letters"], 0);
    }
}

/// What is no message of the batch, and calls that mean nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_that_make_no_sense_are_refused() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["a", "b"]).await;
    let popped = broker.pop(&of("g").batch(1).lease(600)).await;
    let mut app = application(&broker.db).await;
    for (id, status, partition, state) in [
        (Some("b"), "completed", None, "QL003"),
        (Some("never pushed"), "completed", None, "QL003"),
        (None, "completed", None, "22023"),
        (Some("a"), "done", None, "22023"),
        (Some("a"), "completed", Some("x"), "22P02"),
        (Some("a"), "completed", Some("00000000-0000-0000-0000-000000000000"), "QL001"),
    ] {
        let told = sqlx::query("SELECT queen.ack($1, $2, $3, partition_id => $4)")
            .bind(&popped.lease_id)
            .bind(id)
            .bind(status)
            .bind(partition)
            .execute(&mut app)
            .await;
        assert_eq!(told.map(drop).map_err(super::code), Err(state.to_owned()), "{id:?} {status} {partition:?}");
    }
    assert_eq!(ack_one(&mut app, &popped, 0, "completed").await, Ok(true));
}

/// Neither the first ack of an id nor its repetition reaches a later message of that id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_that_a_batch_has_twice_skips_nothing() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "dedupWindowSeconds": 0 })).await;
    for id in ["a", "b", "a"] {
        stored(&broker, "q", "p", &[id]).await;
    }
    let popped = broker.pop(&of("g").batch(3).lease(600)).await;
    assert_eq!(popped.ids(), ["a", "b", "a"]);
    let mut app = application(&broker.db).await;
    assert_eq!(ack_one(&mut app, &popped, 0, "completed").await, Ok(false));
    assert_eq!(ack_one(&mut app, &popped, 0, "completed").await, Err("QL002".to_owned()));
    assert_eq!(ack_one(&mut app, &popped, 1, "completed").await, Ok(false));
    assert_eq!(ack_one(&mut app, &popped, 2, "completed").await, Ok(true));
}

/// A broker that meets a group makes the cursors that it lacks, and leaves the others alone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_pop_by_label_does_not_wait_for_an_open_ack() {
    let broker = TestBroker::start().await;
    stored(&broker, "ns.q", "p", &["a"]).await;
    let popped = broker.pop(&Pop::queue("ns.q").group("g").all().lease(600)).await;
    stored(&broker, "ns.q", "free", &["b"]).await;
    let mut app = application(&broker.db).await;
    let mut tx = app.begin().await.unwrap();
    assert_eq!(ack(&mut tx, &popped.lease_id).await, Ok(1));
    let fresh = broker.another().await;
    let by_label = Pop::discover().set("namespace", "ns").group("g").wait_ms(10_000);
    let next = tokio::time::timeout(PATIENCE, fresh.pop(&by_label)).await;
    tx.commit().await.unwrap();
    assert_eq!(next.expect("it does not wait").ids(), ["b"]);
}
