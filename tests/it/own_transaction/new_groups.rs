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
