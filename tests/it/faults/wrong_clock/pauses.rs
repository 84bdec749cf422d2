//! A timed pause of a partition keeps its length when the clock is corrected.

use serde_json::json;
use sqlx::Executor;

use super::{DAY, JUMP, Machine, REPAIR, waiting};
use crate::admin::partition_pause::switch;
use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually};
use crate::transfer::{export, import};

const ENDS_IN_AN_HOUR: &str =
    "SELECT count(*) = 1 FROM queen.log_consumers WHERE paused_until - now() BETWEEN '50 minutes' AND '61 minutes'";

async fn pause(broker: &Client, queue: &str, seconds: Option<i64>) {
    let body = seconds.map_or(json!({}), |seconds| json!({"delayMs": seconds * 1000}));
    switch(broker, ("g", queue, "p"), "pause", body).await.expect(200);
}

async fn create(broker: &Client, queue: &str) {
    broker.pop(&Pop::queue(queue).group("g").all()).await;
    broker.push_ids(queue, "p", ["m"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_pauses_from_a_clock_that_was_ahead_are_moved() {
    let (machine, broker) = Machine::start().await;
    broker.configure("unordered", json!({"ordered": false})).await;
    for queue in ["ordered", "unordered", "monthly", "open"] {
        create(&broker, queue).await;
    }
    pause(&broker, "monthly", Some(30 * DAY)).await;
    machine.set_ahead(JUMP).await;
    pause(&broker, "open", None).await;
    for queue in ["ordered", "unordered", "monthly", "open"] {
        pause(&broker, queue, Some(3)).await;
    }
    machine.clock.set_ahead(0);
    for queue in ["ordered", "unordered"] {
        assert_eq!(broker.pop(&waiting(queue)).await.ids(), ["m"], "{queue}");
    }
    let are_kept =
        "SELECT count(*) = 2 FROM queen.log_consumers WHERE paused_until > now() + interval '29 days 23 hours'";
    assert!(machine.holds(are_kept).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_behind_a_wrong_one_keeps_its_length_also_in_a_copy() {
    let ((mut machine, broker), target) = tokio::join!(Machine::start(), TestBroker::start());
    create(&broker, "q").await;
    // No broker sees the jump, so the repair waits for an operator.
    machine.broker.kill();
    machine.clock.set_ahead(JUMP);
    machine.broker.restart().await;
    machine.set_ahead(JUMP).await;
    let broker = machine.broker.client();
    pause(&broker, "q", Some(600)).await;
    machine.set_back_to(0).await;
    pause(&broker, "q", Some(3600)).await;
    import(&target, &[], &export(&broker, &[]).await).await;

    machine.pool.execute(REPAIR).await.unwrap();
    machine.wait_until(ENDS_IN_AN_HOUR).await;
    target.db.execute(REPAIR).await;
    eventually(PATIENCE, async || sqlx::query_scalar(ENDS_IN_AN_HOUR).fetch_one(&target.db.pool).await.unwrap()).await;
}
