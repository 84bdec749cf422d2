//! In cached partitions, one guarded statement stores the messages from `queen.push` and deletes their staged rows.

use sqlx::Executor;

use super::{application, push, stored};
use crate::harness::{Cut, GUARDED_PUSH, PATIENCE, Pop, Road, TestBroker, eventually};

/// The message has no transaction id, so deduplication cannot hide a second copy.
async fn push_and_wait(broker: &TestBroker) {
    broker.db.execute("SELECT queen.push('q', 'p', '1')").await;
    eventually(PATIENCE, async || broker.db.row_counts().await["staged_messages"] == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_known_partition_is_not_locked_and_a_lost_response_stores_nothing_twice() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    push_and_wait(&broker).await;
    let locks = proxy.partition_locks();
    push_and_wait(&broker).await;
    assert_eq!((proxy.guarded_pushes(), proxy.partition_locks()), (1, locks));

    for (last_offset, cut) in [(3, Cut::Before), (5, Cut::Late), (7, Cut::After)] {
        proxy.arm(cut, GUARDED_PUSH);
        push_and_wait(&broker).await;
        assert!(!proxy.is_armed());
        if cut == Cut::Late {
            proxy.deliver_late().await;
        }
        // This is stored behind any repetition of the previous message.
        push_and_wait(&broker).await;
        assert_eq!(broker.db.last_offset("q", "p").await, Some(last_offset));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_is_erased_during_the_statement_is_not_stored() {
    let broker = TestBroker::start().await;
    let db = &broker.db;
    stored(&broker, "q", "p", &["first"]).await;
    let mut holder = application(db).await;
    let stall = "CREATE FUNCTION public.stall() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$ BEGIN \
          PERFORM pg_advisory_xact_lock_shared(7001); RETURN NEW; END $$;
        CREATE TRIGGER stall BEFORE UPDATE OF last_offset ON queen.log_partitions FOR EACH ROW EXECUTE FUNCTION public.stall()";
    db.pool.execute(stall).await.unwrap();
    holder.execute("SELECT pg_advisory_lock(7001)").await.unwrap();
    push(&db.pool, "q", "p", "erased").await;
    eventually(PATIENCE, async || db.lock_waits("WITH guarded %").await == 1).await;
    db.execute("DELETE FROM queen.staged_messages").await;
    drop(holder);
    push(&db.pool, "q", "p", "last").await;
    eventually(PATIENCE, async || db.row_counts().await["staged_messages"] == 0).await;
    assert_eq!(broker.pop(&Pop::partition("q", "p").group("g").all().batch(10)).await.ids(), ["first", "last"]);
}

/// The runtime has one worker thread, so that the partitions of one transaction share their flushes.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn several_known_partitions_are_not_locked_and_a_failed_guard_keeps_only_its_own_rows() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    let push_to_all = async |last_offset: i64| {
        broker.db.execute("SELECT queen.push('q' || n % 2, 'p' || n, '1') FROM generate_series(1, 40) n").await;
        eventually(PATIENCE, async || broker.db.row_counts().await["staged_messages"] == 0).await;
        let sql = "SELECT count(*) FROM queen.log_partitions WHERE last_offset = $1";
        let partitions: i64 = sqlx::query_scalar(sql).bind(last_offset).fetch_one(&broker.db.pool).await.unwrap();
        assert_eq!(partitions, 40);
    };
    push_to_all(0).await;
    let locks = proxy.partition_locks();
    push_to_all(1).await;
    assert_eq!(proxy.partition_locks(), locks);

    let outdate = "UPDATE queen.log_partitions SET last_write_at = last_write_at - interval '1 us' WHERE id % 3 = 0";
    broker.db.execute(outdate).await;
    push_to_all(2).await;
    assert!(proxy.partition_locks() > locks);

    for (last_offset, cut) in [(3, Cut::Before), (4, Cut::After)] {
        proxy.arm(cut, GUARDED_PUSH);
        push_to_all(last_offset).await;
        assert!(!proxy.is_armed());
    }
}
