//! Acks on the slow path and lease extensions share their reads and commits, and each still gets its own result.

use futures_util::future::join_all;
use serde_json::{Value, json};
use sqlx::Executor;

use super::{GROUP, STALE, done, refused};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, Popped, eventually, numbered};
use crate::sqs::client::{Protocol, Sqs, text};

const CONSUMERS: usize = 40;
/// The most executions of one statement that still count as shared.
const SHARED_MAX: usize = CONSUMERS / 4;

/// A broker in its own process, so that its metrics count only this test's statements.
struct Stand {
    client: Client,
    _process: BrokerProcess,
    db: Database,
}

impl Stand {
    async fn with(options: Value) -> Stand {
        Stand::start(options, &[("QUEEN_ACK_FUSION_SHARDS", "1")]).await
    }

    async fn start(options: Value, variables: &[(&str, &str)]) -> Stand {
        let db = Database::migrated().await;
        let process = BrokerProcess::on_with(&db.url, variables).await;
        process.client().configure("q", options).await;
        Stand { client: process.client(), _process: process, db }
    }

    /// Gives each consumer a lease on the three messages of its own partition.
    async fn leased(&self) -> Vec<Popped> {
        let item = |n| json!({ "queue": "q", "partition": format!("p{}", n / 3), "transactionId": format!("m{n}"), "payload": n });
        self.client.push((0..3 * CONSUMERS).map(item).collect()).await;
        let mut batches = Vec::new();
        for partition in numbered("p", 0..CONSUMERS) {
            batches
                .push(self.client.pop(&Pop::partition("q", &partition).group(GROUP).all().batch(3).lease(600)).await);
        }
        batches
    }

    /// Makes each transaction that changes leases slow, so that concurrent requests certainly queue up behind it.
    async fn slow_down_writes(&self) {
        let sql = "CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
              IF current_setting('test.slept', true) IS DISTINCT FROM 'yes' THEN
                PERFORM set_config('test.slept', 'yes', true), pg_sleep(0.2);
              END IF; RETURN NULL; END $$;
            CREATE TRIGGER slow AFTER UPDATE ON queen.log_consumers FOR EACH ROW EXECUTE FUNCTION public.slow();
            CREATE TRIGGER slow AFTER UPDATE OR DELETE ON queen.deliveries FOR EACH ROW EXECUTE FUNCTION public.slow()";
        self.db.pool.execute(sql).await.unwrap();
    }

    async fn executions(&self, statement: &str) -> usize {
        self.client.metric(&format!("regent_db_statement_seconds_count{{statement=\"{statement}\"}}")).await as usize
    }

    async fn assert_shared(&self, statements: &[&str]) {
        for statement in statements {
            let executions = self.executions(statement).await;
            assert!((1..=SHARED_MAX).contains(&executions), "{statement}: {executions}");
        }
    }

    async fn count(&self, sql: &'static str) -> usize {
        sqlx::query_scalar::<_, i64>(sql).fetch_one(&self.db.pool).await.unwrap() as usize
    }

    /// The number of dead letters that have the partition and the payload of their own message.
    async fn dead_letters(&self) -> usize {
        let sql = "SELECT count(*) FROM queen.dead_letters, substr(transaction_id, 2) n \
                   WHERE partition_name = 'p' || n::int / 3 AND payload = n::bytea";
        self.count(sql).await
    }
}

fn first_items(batches: &[Popped], status: &str) -> Vec<Value> {
    batches.iter().map(|batch| batch.messages[0].item(status)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_acks_of_every_status_share_commits() {
    for ordered in [true, false] {
        let stand = Stand::with(json!({ "ordered": ordered })).await;
        let batches = stand.leased().await;
        stand.slow_down_writes().await;
        let statuses = || ["completed", "failed", "retry", "dlq"].into_iter().cycle();
        let items = batches.iter().zip(statuses()).map(|(batch, status)| batch.messages[0].item(status));
        let results = join_all(items.map(|item| stand.client.ack_one(GROUP, item))).await;
        for (result, status) in results.iter().zip(statuses()) {
            let expected = (true, status != "completed", status == "dlq");
            assert_eq!((result.success, result.lease_released, result.dlq), expected, "{status}: {result:?}");
        }
        stand.assert_shared(&["ack"]).await;
        assert_eq!(stand.dead_letters().await, CONSUMERS / 4);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_ack_takes_two_statements_and_many_partitions_share_theirs() {
    let stand = Stand::with(json!({})).await;
    let batches = stand.leased().await;
    assert!(done(&stand.client.ack_one(GROUP, batches[0].messages[1].leaseless("completed")).await, false));
    assert_eq!((stand.executions("reading a cursor").await, stand.executions("ack").await), (1, 1));
    let results = stand.client.ack(GROUP, first_items(&batches[1..], "dlq")).await;
    assert!(results.iter().all(|result| result.dlq), "{results:?}");
    stand.assert_shared(&["reading a cursor", "reading a message", "ack"]).await;
    assert_eq!(stand.dead_letters().await, CONSUMERS - 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_acks_of_one_cursor_share_a_write_and_take_effect_once() {
    let stand = Stand::with(json!({})).await;
    stand.client.push_ids("q", "p", numbered("m", 0..CONSUMERS + 1)).await;
    let popped = stand.client.pop(&Pop::queue("q").group(GROUP).all().batch(100).lease(600)).await;
    stand.slow_down_writes().await;
    let (last, earlier) = popped.messages.split_last().unwrap();
    let twice = earlier.iter().flat_map(|message| [message.item("completed"), message.leaseless("completed")]);
    let results = join_all(twice.map(|item| stand.client.ack_one(GROUP, item))).await;
    assert!(results.iter().all(|result| result.success && !result.lease_released), "{results:?}");
    assert!(results.chunks(2).all(|pair| pair[0].noop || pair[1].noop), "{results:?}");
    assert_eq!(stand.count("SELECT committed + 1 FROM queen.log_consumers").await, CONSUMERS);
    stand.assert_shared(&["reading a cursor", "ack"]).await;
    assert_eq!(stand.executions("reading transaction ids").await, 0);

    let results = join_all((0..8).map(|_| stand.client.ack_one(GROUP, last.item("dlq")))).await;
    assert_eq!(results.iter().filter(|result| refused(result, STALE)).count(), 7, "{results:?}");
    assert_eq!(stand.db.dead_letters().await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_cursor_and_a_rejected_dead_letter_affect_no_other_ack() {
    for ordered in [true, false] {
        let stand = Stand::with(json!({ "ordered": ordered })).await;
        let batches = stand.leased().await;
        stand.db.execute("ALTER TABLE queen.dead_letters ADD CONSTRAINT planted CHECK (partition_name <> 'p7')").await;
        let mut lock = stand.db.pool.begin().await.unwrap();
        let sql = "SELECT FROM queen.log_consumers WHERE partition_id = (SELECT id FROM queen.log_partitions WHERE name = 'p3') FOR UPDATE";
        lock.execute(sql).await.unwrap();
        let (results, ()) = tokio::join!(stand.client.ack(GROUP, first_items(&batches, "dlq")), async {
            eventually(PATIENCE, async || stand.dead_letters().await == CONSUMERS - 2).await;
            lock.rollback().await.unwrap();
        });
        assert!(results.iter().all(|result| result.success == (result.index != 7)), "{results:?}");
        assert!(results[7].error.as_ref().unwrap().contains("planted"), "{results:?}");
        assert_eq!(stand.dead_letters().await, CONSUMERS - 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_fusion_acks_write_on_many_connections() {
    let stand = Stand::start(json!({}), &[("QUEEN_ACK_FUSION", "false")]).await;
    let batches = stand.leased().await;
    // The trigger polls, because waiting for the lock would end in a lock timeout.
    let sql = "CREATE FUNCTION public.hold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
          WHILE NOT pg_try_advisory_xact_lock_shared(4711) LOOP PERFORM pg_sleep(0.1); END LOOP; RETURN NULL; END $$;
        CREATE TRIGGER held AFTER UPDATE ON queen.log_consumers FOR EACH ROW EXECUTE FUNCTION public.hold()";
    stand.db.pool.execute(sql).await.unwrap();
    let mut lock = stand.db.pool.begin().await.unwrap();
    lock.execute("SELECT pg_advisory_xact_lock(4711)").await.unwrap();
    let writing = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    let (results, ()) = tokio::join!(stand.client.ack(GROUP, first_items(&batches, "completed")), async {
        // Three quarters of the six connections of a test broker. With fusion, shared statements get only one.
        eventually(PATIENCE, async || stand.count(writing).await >= 4).await;
        lock.rollback().await.unwrap();
    });
    assert!(results.iter().all(|result| result.success), "{results:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extensions_share_commits_and_each_lease_gets_its_longest() {
    for ordered in [true, false] {
        let stand = Stand::with(json!({ "ordered": ordered })).await;
        let batches = stand.leased().await;
        stand.slow_down_writes().await;
        let long = batches.iter().step_by(2).map(|batch| (batch, 9_000));
        let extensions = long.chain(batches.iter().map(|batch| (batch, 3_000)));
        let replies = join_all(extensions.map(|(batch, seconds)| stand.client.extend(&batch.lease_id, seconds))).await;
        assert!(replies.iter().all(|reply| reply["renewed"] == 1), "{replies:?}");
        stand.assert_shared(&["extending a lease"]).await;
        let sql = "SELECT count(DISTINCT id) FROM queen.log_partitions JOIN ( \
                     SELECT partition_id, lease_expires_at AS at FROM queen.log_consumers \
                     UNION SELECT partition_id, due_at FROM queen.deliveries) l ON partition_id = id \
                   WHERE round(extract(epoch FROM at - now()) / 1000) = 9 - 6 * (substr(name, 2)::int % 2)";
        assert_eq!(stand.count(sql).await, CONSUMERS);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dead_letters_of_a_transaction_share_a_read() {
    let stand = Stand::with(json!({})).await;
    let mut operations = first_items(&stand.leased().await, "dlq");
    for operation in &mut operations {
        operation["type"] = json!("ack");
        operation["consumerGroup"] = json!(GROUP);
    }
    let reply = stand.client.post_json("/api/v1/transaction", &json!({ "operations": operations })).await;
    assert_eq!(stand.dead_letters().await, CONSUMERS, "{}", reply.text);
    assert_eq!(stand.executions("reading a message").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_from_sql_share_a_commit() {
    let stand = Stand::with(json!({})).await;
    let batches = stand.leased().await;
    let mut tx = stand.db.pool.begin().await.unwrap();
    for batch in &batches {
        let ack = sqlx::query("SELECT queen.ack($1::text, $2::text, status => 'dlq')");
        ack.bind(&batch.lease_id).bind(&batch.messages[0].transaction_id).execute(&mut *tx).await.unwrap();
    }
    tx.commit().await.unwrap();
    eventually(PATIENCE, async || stand.dead_letters().await == CONSUMERS).await;
    assert_eq!(stand.count("SELECT count(DISTINCT xmin::text) FROM queen.dead_letters").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receipts_of_different_sqs_queues_share_commits() {
    let stand = Stand::with(json!({})).await;
    let (sqs, mut receipts) = (Sqs::new(stand.client.address, Protocol::Json), Vec::new());
    for queue in numbered("q", 0..CONSUMERS) {
        sqs.create(&queue, json!({ "VisibilityTimeout": "600" })).await.unwrap();
        sqs.send(&queue, "m").await.unwrap();
        let received = sqs.receive(&queue, json!({})).await.unwrap();
        receipts.push((queue, text(&received[0]["ReceiptHandle"]).to_owned()));
    }
    stand.slow_down_writes().await;
    let change = async |nth: usize| {
        let (queue, handle) = &receipts[nth];
        match nth % 4 {
            // This would hide the message for more than 12 hours after its receive.
            0 => assert!(sqs.hide(queue, handle, 43_200).await.is_err()),
            1 => assert!(sqs.hide(queue, handle, 900).await.is_ok()),
            _ => assert!(sqs.delete(queue, handle).await.is_ok()),
        }
    };
    join_all((0..CONSUMERS).map(change)).await;
    stand.assert_shared(&["ack flush"]).await;
    assert_eq!(stand.count("SELECT count(*) FROM queen.deliveries").await, CONSUMERS / 2);
}
