//! `queen.ack_offsets`.

use serde_json::{Value, json};
use sqlx::{Executor, PgConnection};

use super::{GROUP, expire, jobs, pop};
use crate::harness::{Broker, Client, Database, Message, Pop, Road, Server, TestBroker, numbered};

/// Everything that an ack writes, apart from how it divides its notes for the broker into rows.
const STATE: &str = "SELECT jsonb_build_array(
    (SELECT jsonb_agg(c ORDER BY partition_id, group_id) FROM queen.log_consumers c),
    (SELECT jsonb_agg(d ORDER BY partition_id, group_id, log_offset) FROM queen.deliveries d),
    (SELECT jsonb_agg(a ORDER BY a) FROM (
        SELECT worker_id, partition_id, group_id, sum(completed), bool_or(comes_again), max(not_before),
            bool_or(bool_or(is_over)) OVER (PARTITION BY worker_id, CASE WHEN NOT queen.is_unordered_lease(worker_id::text) THEN partition_id END)
        FROM queen.staged_acks GROUP BY 1, 2, 3) a))::text";

fn code(error: &sqlx::Error) -> String {
    error.as_database_error().unwrap().code().unwrap().into_owned()
}

async fn ack_together(session: &mut PgConnection, messages: &[&Message]) -> Result<(), String> {
    let query = sqlx::query("SELECT queen.ack_offsets($1, $2, $3)")
        .bind(messages.iter().map(|message| message.lease_id.as_str()).collect::<Vec<_>>())
        .bind(messages.iter().map(|message| message.partition_id.as_str()).collect::<Vec<_>>())
        .bind(messages.iter().map(|message| message.offset).collect::<Vec<_>>());
    query.execute(session).await.map(drop).map_err(|error| code(&error))
}

async fn ack_singly(session: &mut PgConnection, messages: &[&Message]) -> Result<(), String> {
    for message in messages {
        let query = sqlx::query("SELECT queen.ack_offset($1, $2, $3)").bind(&message.lease_id);
        let query = query.bind(&message.partition_id).bind(message.offset);
        query.execute(&mut *session).await.map_err(|error| code(&error))?;
    }
    Ok(())
}

/// Pushes `each` messages into each partition, and pops them with one lease.
async fn leased(broker: &Client, queue: &str, group: &str, partitions: &[String], each: usize) -> Vec<Message> {
    let items = partitions.iter().map(|partition| json!({ "queue": queue, "partition": partition, "payload": 1 }));
    broker.push(items.flat_map(|item| vec![item; each]).collect::<Value>()).await;
    let pop = Pop::queue(queue).group(group).all().set("details", true).partitions(0).batch(1000).lease(600);
    let messages = broker.pop(&pop).await.messages;
    assert_eq!(messages.len(), partitions.len() * each);
    messages
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_has_the_effect_of_single_acks_across_queues_leases_and_partitions() {
    let broker = TestBroker::start().await;
    let mut messages = Vec::new();
    for (queue, ordered) in [("first", true), ("second", true), ("jobs", false)] {
        broker.configure(queue, json!({ "ordered": ordered })).await;
        messages.extend(leased(&broker, queue, GROUP, &numbered("a", 0..3), 3).await);
        messages.extend(leased(&broker, queue, GROUP, &numbered("b", 0..1), 3).await);
        broker.pop(&Pop::queue(queue).group("bystander").all().partitions(0).lease(600)).await;
    }
    let mut leases: Vec<&str> = messages.iter().map(|message| message.lease_id.as_str()).collect();
    leases.dedup();
    let selections: [fn(&Message) -> bool; 4] = [
        |_| true,
        |message| message.offset < Some(2),
        |message| message.partition == "a1",
        |message| message.partition == "a0" || message.offset == Some(1),
    ];
    let mut session = broker.db.application().await;
    for (nth, is_selected) in selections.into_iter().enumerate() {
        let selected: Vec<&Message> = messages.iter().filter(|message| is_selected(message)).collect();
        let mut outcomes = Vec::new();
        for is_batch in [false, true] {
            session.execute("BEGIN").await.unwrap();
            if is_batch {
                let shuffled: Vec<&Message> = selected.iter().rev().chain(&selected[..1]).copied().collect();
                ack_together(&mut session, &shuffled).await.unwrap();
            } else {
                ack_singly(&mut session, &selected).await.unwrap();
            }
            let state: String = sqlx::query_scalar(STATE).fetch_one(&mut session).await.unwrap();
            let rest = sqlx::query_scalar("SELECT queen.ack(lease) FROM unnest($1::text[]) lease").bind(&leases);
            let rest: Vec<i64> = rest.fetch_all(&mut session).await.unwrap();
            outcomes.push((state, rest));
            session.execute("ROLLBACK").await.unwrap();
        }
        assert_eq!(outcomes[0], outcomes[1], "selection {nth}");
    }

    // A later transaction can complete the rest of a lease.
    let ended: Vec<&Message> = messages.iter().filter(|message| message.partition == "a1").collect();
    ack_together(&mut session, &ended).await.unwrap();
    let rest = sqlx::query_scalar("SELECT queen.ack(lease) FROM unnest($1::text[]) lease").bind(&leases);
    let rest: Vec<i64> = rest.fetch_all(&mut session).await.unwrap();
    assert_eq!(rest, [6, 3, 6, 3, 6, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_message_that_cannot_be_acknowledged_fails_the_batch() {
    for ordered in [true, false] {
        let broker = jobs(ordered, 4, json!({})).await;
        let messages = broker.pop(&pop().batch(3)).await.messages;
        let mut session = broker.db.application().await;
        let [first, second, third] = &messages[..] else { panic!("{messages:?}") };
        assert_eq!(ack_together(&mut session, &[]).await, Ok(()));
        assert_eq!(ack_together(&mut session, &[first]).await, Ok(()));
        let other_lease = format!("0000{}", &third.lease_id[4..]);
        for (bad, expected) in [
            (first.clone(), if ordered { "QL002" } else { "QL003" }),
            (Message { offset: Some(3), ..third.clone() }, "QL003"),
            (Message { offset: Some(-1), ..third.clone() }, "22023"),
            (Message { offset: None, ..third.clone() }, "22023"),
            (Message { lease_id: "x".into(), ..third.clone() }, "QL001"),
            (Message { lease_id: other_lease, ..third.clone() }, "QL001"),
        ] {
            assert_eq!(ack_together(&mut session, &[second, &bad]).await, Err(expected.into()), "{bad:?}");
        }

        let other_tenant = "INSERT INTO queen.tenant_roles (role, tenant) VALUES (session_user, gen_random_uuid())";
        session.execute("BEGIN").await.unwrap();
        session.execute(other_tenant).await.unwrap();
        assert_eq!(ack_together(&mut session, &[second]).await, Err("QL001".into()));
        session.execute("ROLLBACK; BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await.unwrap();
        assert_eq!(broker.extend(&first.lease_id, 3600).await["success"], true);
        assert_eq!(ack_together(&mut session, &[second]).await, Err("40001".into()));
        session.execute("ROLLBACK").await.unwrap();

        expire(&broker).await;
        assert_eq!(ack_together(&mut session, &[second, third]).await, Err("QL001".into()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_statements_of_a_batch_do_not_grow_with_its_size() {
    let settings = "shared_preload_libraries = pg_stat_statements\npg_stat_statements.track = none\n";
    let server = tokio::task::block_in_place(|| Server::configured(settings));
    let db = Database::of(&server, "batches").await;
    db.execute("CREATE EXTENSION pg_stat_statements").await;
    let broker = Broker::start(&db.url, Road::Fused).await;
    let mut session = db.application().await;
    for (queue, ordered) in [("events", true), ("jobs", false)] {
        broker.configure(queue, json!({ "ordered": ordered })).await;
        let mut messages = leased(&broker, queue, GROUP, &numbered("a", 0..50), 2).await;
        messages.extend(leased(&broker, queue, GROUP, &numbered("b", 0..100), 1).await);
        session.execute("SELECT pg_stat_statements_reset(); SET pg_stat_statements.track = 'all'").await.unwrap();
        ack_together(&mut session, &messages.iter().collect::<Vec<_>>()).await.unwrap();
        session.execute("RESET pg_stat_statements.track").await.unwrap();
        let count = sqlx::query_scalar("SELECT sum(calls)::bigint FROM pg_stat_statements");
        let statements: i64 = count.fetch_one(&mut session).await.unwrap();
        assert!((2..=20).contains(&statements), "{statements} statements for 200 messages of {queue}");
    }
}
