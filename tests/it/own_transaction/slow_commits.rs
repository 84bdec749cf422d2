//! `NOTIFY` makes commits take turns, which would limit a database with slow commits to a few acks a second.

use futures_util::future::join_all;
use serde_json::json;
use sqlx::postgres::PgListener;

use super::ack;
use crate::harness::{Broker, Database, Pop, Server, numbered, without_statistics};

const WORKERS: usize = 8;
const JOBS: usize = 80;
const SLOW_COMMITS: &[(&str, &str)] =
    &[("synchronous_commit", "on"), ("commit_delay", "50000"), ("commit_siblings", "0")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_stop_notifying_when_their_commits_queue() {
    let server = tokio::task::block_in_place(|| Server::configured("fsync = on\n"));
    let db = Database::of(&server, "slow_commits").await;
    let broker = Broker::tuned(&db.url, without_statistics).await;
    broker.configure("q", json!({ "ordered": false })).await;
    let names = numbered("p", 0..JOBS);
    broker.push(names.iter().map(|name| json!({ "queue": "q", "partition": name, "payload": 1 })).collect()).await;
    let (pop, mut leases) = (Pop::queue("q").group("g").all().batch(1).lease(900).wait_ms(20_000), Vec::new());
    for _ in 0..JOBS {
        leases.push(broker.pop(&pop).await.messages.remove(0).lease_id);
    }
    let mut workers = Vec::new();
    for _ in 0..WORKERS {
        workers.push(db.application_with(SLOW_COMMITS).await);
    }
    let mut listener = PgListener::connect(&db.url).await.unwrap();
    listener.listen_all(["regent", "finished"]).await.unwrap();

    let working = workers.into_iter().zip(leases.chunks(JOBS / WORKERS)).map(|(mut app, leases)| async move {
        for lease in leases {
            assert_eq!(ack(&mut app, lease).await, Ok(1));
        }
    });
    join_all(working).await;
    db.execute("NOTIFY finished").await;
    let mut notifying: usize = 0;
    loop {
        let notification = listener.recv().await.unwrap();
        if notification.channel() == "finished" {
            break;
        }
        notifying += usize::from(notification.payload() == "staged");
    }
    assert!(notifying < JOBS * 2 / 3, "{notifying} of {JOBS} acks sent a notification");
}
