//! A group in mode `new` skips what `queen.push` committed before it registered, however late that is stored.

use serde_json::json;
use sqlx::{Connection, Executor};

use super::{application, push, stored};
use crate::harness::{Database, PATIENCE, Pop, TestBroker, eventually};

/// Keeps messages staged, and their queues missing, until [`resume_storing`].
async fn stop_storing(db: &Database) {
    let triggers = "CREATE FUNCTION public.refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
          IF EXISTS (SELECT FROM public.stopped) THEN RAISE 'stopped'; END IF; RETURN NULL; END $$;
        CREATE TABLE public.stopped AS SELECT true;
        ALTER TABLE public.stopped REPLICA IDENTITY FULL; -- A published table needs one for DELETE.
        CREATE TRIGGER refuse AFTER DELETE ON queen.staged_messages FOR EACH ROW EXECUTE FUNCTION public.refuse();
        CREATE TRIGGER refuse AFTER INSERT ON queen.queues FOR EACH ROW EXECUTE FUNCTION public.refuse()";
    db.pool.execute(triggers).await.unwrap();
}

async fn resume_storing(db: &Database) {
    db.execute("DELETE FROM public.stopped").await;
    let is_empty = "SELECT NOT EXISTS (SELECT FROM queen.staged_messages)";
    eventually(PATIENCE, async || sqlx::query_scalar(is_empty).fetch_one(&db.pool).await.unwrap()).await;
}

fn in_mode_new(pop: Pop, group: &str) -> Pop {
    pop.group(group).set("subscriptionMode", "new").batch(10).auto_ack()
}

/// Pops until the message `last` has arrived, and returns the ids of all messages.
async fn received(broker: &TestBroker, pop: Pop) -> Vec<String> {
    let (pop, mut ids) = (pop.wait_ms(20_000), Vec::<String>::new());
    while !ids.iter().any(|id| id == "last") {
        let popped = broker.pop(&pop).await;
        assert!(!popped.is_empty(), "received only {ids:?}");
        ids.extend(popped.messages.iter().map(|message| message.transaction_id.clone()));
    }
    ids
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_first_pop_skips_only_the_earlier_commits() {
    let broker = TestBroker::start().await;
    broker.configure("empty", json!({})).await;
    broker.configure("unordered", json!({ "ordered": false })).await;
    for queue in ["ordered", "unordered"] {
        stored(&broker, queue, "p", &["stored"]).await;
    }
    stop_storing(&broker.db).await;
    let pop = |queue: &str, group: &str| match queue {
        "missing" => in_mode_new(Pop::partition(queue, "p"), group),
        "shop.orders" => in_mode_new(Pop::discover().set("namespace", "shop"), group),
        _ => in_mode_new(Pop::queue(queue), group),
    };
    let queues = ["empty", "ordered", "unordered", "missing", "shop.orders"];
    let mut app = application(&broker.db).await;
    for queue in queues {
        assert!(broker.pop(&pop(queue, "early")).await.is_empty());
        push(&broker.db.pool, queue, "p", "before").await;
        let mut open = app.begin().await.unwrap();
        push(&mut *open, queue, "p", "open").await;
        assert!(broker.pop(&pop(queue, "late")).await.is_empty());
        open.commit().await.unwrap();
        push(&broker.db.pool, queue, "p", "last").await;
    }
    resume_storing(&broker.db).await;
    for queue in queues {
        assert_eq!(received(&broker, pop(queue, "late")).await, ["open", "last"], "{queue}");
        assert_eq!(received(&broker, pop(queue, "early")).await, ["before", "open", "last"], "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_commit_that_is_stored_first_is_never_skipped() {
    let broker = TestBroker::start().await;
    stored(&broker, "q", "p", &["stored"]).await;
    let pop = |group: &str| in_mode_new(Pop::queue("q"), group);
    let earlier: String =
        sqlx::query_scalar("SELECT pg_current_xact_id()::text").fetch_all(&broker.db.pool).await.unwrap().remove(0);
    for group in ["idle", "busy"] {
        assert!(broker.pop(&pop(group)).await.is_empty());
    }
    stored(&broker, "q", "p", &["after"]).await;
    assert_eq!(broker.pop(&pop("busy").wait_ms(20_000)).await.ids(), ["after"]);
    // `stop_storing` could fail the push above, so the earlier transaction's row is added only now.
    // A poll starts at the first row of a new transaction, which the other queue provides.
    let mut tx = broker.db.pool.begin().await.unwrap();
    push(&mut *tx, "other", "p", "first").await;
    push(&mut *tx, "q", "p", "before").await;
    let backdate = "UPDATE queen.staged_messages SET writer = $1::text::xid8 WHERE transaction_id = 'before'";
    sqlx::query(backdate).bind(earlier).execute(&mut *tx).await.unwrap();
    push(&mut *tx, "q", "p", "last").await;
    tx.commit().await.unwrap();
    assert_eq!(received(&broker, pop("busy")).await, ["last"]);
    assert_eq!(received(&broker, pop("idle")).await, ["after", "before", "last"]);
}

/// Registers the group `g` while the message `before` is staged, runs `sql`, and returns what the group then receives.
async fn received_after(broker: &TestBroker, sql: &'static str) -> Vec<String> {
    stored(broker, "q", "p", &["stored"]).await;
    stop_storing(&broker.db).await;
    push(&broker.db.pool, "q", "p", "before").await;
    let pop = in_mode_new(Pop::partition("q", "p"), "g");
    assert!(broker.pop(&pop).await.is_empty());
    broker.db.pool.execute(sql).await.unwrap();
    push(&broker.db.pool, "q", "p", "last").await;
    resume_storing(&broker.db).await;
    received(broker, pop).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_from_another_cluster_skips_nothing() {
    let broker = TestBroker::start().await;
    let restore = "UPDATE queen.consumer_groups SET snapshot = '4000000000:4000000000:', snapshot_origin = 1";
    assert_eq!(received_after(&broker, restore).await, ["before", "last"]);
}

/// The trigger records a seek after the flush has read the groups, and before it locks their cursors.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_during_the_flush_keeps_its_position() {
    let broker = TestBroker::start().await;
    let seek = "CREATE FUNCTION public.seek() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
          UPDATE queen.consumer_groups SET seeks = 0; RETURN NULL; END $$;
        CREATE TRIGGER seek AFTER INSERT ON queen.key_locks EXECUTE FUNCTION public.seek()";
    assert_eq!(received_after(&broker, seek).await, ["before", "last"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hanging_registration_blocks_neither_other_groups_nor_the_flush() {
    let broker = TestBroker::start().await;
    let mut hanging = application(&broker.db).await;
    hanging.execute("SELECT pg_advisory_lock(1380404590, n) FROM generate_series(0, 63) n").await.unwrap();
    assert_eq!(received_after(&broker, "SELECT 1").await, ["before", "last"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_flush_moves_a_bounded_number_of_cursors() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({})).await;
    let db = broker.stop_keeping_the_database().await;
    let flush = "INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, snapshot) \
          SELECT id, n::text, 'new', now(), pg_current_snapshot() FROM queen.queues, generate_series(1, 11) n;
        SELECT queen.skip_staged(array_agg(id), array_agg(n::bigint), array_agg(0::bigint), array_agg('3'::xid8)) \
        FROM queen.queues, generate_series(1, 1000) n";
    let mut tx = db.pool.begin().await.unwrap();
    tx.execute(flush).await.unwrap();
    let count = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM queen.log_consumers");
    assert_eq!(count.fetch_one(&mut *tx).await.unwrap(), 10_000);
    tx.rollback().await.unwrap();
}
