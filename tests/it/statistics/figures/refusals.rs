//! Clients that wait, leave or are refused, and what the process has open meanwhile.

use serde_json::json;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use super::{Bounds, SHOWN_WITHIN, SOME, Scrape, Stand, is, shows};
use crate::harness::{PATIENCE, Pop, Reply, eventually, exchange, open};

/// Connections for what must be durable, and for claims, as the harness has them.
const POOLS: (usize, usize) = (6, 3);

fn around(value: f64, slack: f64) -> Bounds {
    value - slack..=value + slack
}

fn waits(stand: &Stand, pop: Pop) -> JoinHandle<Reply> {
    let client = stand.client.clone();
    tokio::spawn(async move { client.pop_reply(&pop).await })
}

/// Long polls, connections, and what the system says of the process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_and_what_is_open_is_shown() {
    let stand = Stand::with(&[("REGENT_LONG_POLLS_MAX", "3"), ("REGENT_CONNECTIONS_MAX", "500")]).await;
    let (client, process) = (&stand.client, &stand.process);
    let waiting = [(); 3].map(|()| waits(&stand, Pop::queue("quiet").wait_ms(50_000)));
    shows(client, &[("queen_parked_long_polls", is(3)), ("regent_http_requests_inflight", is(4))]).await;
    client.pop_reply(&Pop::queue("quiet").wait_ms(50_000)).await.expect(429);

    let before = Scrape::of(client).await.figure("regent_http_connections").unwrap();
    let mut silent: Vec<TcpStream> = Vec::new();
    for _ in 0..20 {
        silent.push(open(client.address, b"").await);
    }
    let limits = std::fs::read_to_string(process.told_in("limits")).unwrap();
    let files_max = limits.lines().find_map(|line| line.strip_prefix("Max open files")?.split_whitespace().next());
    // The client of this test may have opened one more.
    shows(client, &[("regent_http_connections", before + 20.0..=before + 22.0)]).await;
    let files = std::fs::read_dir(process.told_in("fd")).unwrap().count() as f64;
    let memory = process.memory_now() as f64;
    let cores = std::thread::available_parallelism().unwrap().get() as f64;
    let seconds = stand.seconds().end() + SHOWN_WITHIN.as_secs_f64();
    let of_process = [
        ("regent_http_connections_max", is(500)),
        ("regent_process_max_fds", is(files_max.unwrap().parse().unwrap())),
        ("regent_process_open_fds", around(files, 8.0)),
        ("queen_process_resident_memory_bytes", memory / 2.0..=memory * 2.0),
        ("queen_uptime_seconds", f64::MIN_POSITIVE..=seconds),
        ("regent_process_cpu_seconds{mode=user}", f64::MIN_POSITIVE..=cores * seconds),
        ("regent_process_cpu_seconds{mode=system}", 0.0..=cores * seconds),
    ];
    shows(client, &of_process).await;

    waiting.iter().for_each(JoinHandle::abort);
    let gone = [
        ("queen_parked_long_polls", is(0)),
        ("regent_http_requests_inflight", is(1)),
        ("regent_http_requests_total{route=/api/v1/pop/queue/{queue},status=hung_up}", is(3)),
        ("regent_http_requests_total{route=/api/v1/pop/queue/{queue},status=4xx}", is(1)),
        ("regent_pops_total{scope=queue,result=error}", is(1)),
        ("regent_errors_total{kind=overloaded}", is(1)),
        ("regent_errors_total", is(1)),
    ];
    shows(client, &gone).await;
}

/// Whatever is wrong with a request, its refusal has a kind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_refusal_is_counted_by_kind() {
    let stand = Stand::with(&[]).await;
    let client = &stand.client;
    client.push_body(r#"{"items":7}"#).await.expect(400);
    client.configure_reply(&json!({ "queue": "q", "options": { "leaseTime": [] } })).await.expect(400);
    client.pop_reply(&Pop::discover()).await.expect(400);
    client.pop_reply(&Pop::queue("q").set("conflation", "true")).await.expect(400);
    for (request, status) in [
        ("GET /api/v1/pop/queue/%zz HTTP/1.1\r\n", 400),
        ("POST /api/v1/push HTTP/1.1\r\nContent-Length: 99999999999\r\n", 413),
        ("GET /api/v1/pop/queue/q HTTP/1.1\r\nOrigin: https://elsewhere.example\r\n", 403),
        ("GET /api/v1/nowhere HTTP/1.1\r\n", 404),
    ] {
        let request = format!("{request}Host: regent\r\nConnection: close\r\n\r\n");
        assert_eq!(exchange(client.address, request.as_bytes()).await.status, status, "{request}");
    }
    let refused = [
        ("regent_errors_total{kind=bad_request}", is(6)),
        ("regent_errors_total{kind=forbidden}", is(1)),
        ("regent_errors_total", is(7)),
        // What does not exist is no error of anybody.
        ("regent_http_requests_total{status=4xx}", is(8)),
    ];
    shows(client, &refused).await;
}

/// Pops that wait for a fuller batch, for their turn, and requests that wait for a connection in vain.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_for_what_is_shown() {
    let stand = Stand::with(&[
        ("REGENT_POP_WORKERS", "1"),
        ("QUEEN_ACK_FUSION_SHARDS", "1"),
        ("REGENT_ACK_FUSION_QUEUE_MAX", "1"),
        ("REGENT_ACK_FUSION_ROWS_MAX", "1"),
        ("REGENT_POOL_CHECKOUT_TIMEOUT_MS", "4000"),
    ])
    .await;
    let client = &stand.client;
    client.configure("gathers", json!({ "minPopWaitTime": 300 })).await;
    client.push_ids("gathers", "p", ["m"]).await;
    let popped = client.pop(&Pop::queue("gathers").group("g").all().batch(10).wait_ms(20_000)).await;
    assert_eq!(popped.ids(), ["m"]);
    let waited = [
        ("queen_pop_fill_wait_total", is(1)),
        ("queen_pop_fill_wait_microseconds_total", 250_000.0..=stand.seconds().end() * 1e6),
    ];
    shows(client, &waited).await;

    // One `autoAck` pop blocks the only claim worker, and the others queue behind it. The queue of acks has one place.
    let item = |n: usize| json!({ "queue": "q", "partition": n.to_string(), "transactionId": "m", "payload": 1 });
    client.push((0..5).map(item).collect()).await;
    let mut lock = stand.db.pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE queen.log_consumers IN EXCLUSIVE MODE").execute(&mut *lock).await.unwrap();
    let pop = Pop::queue("q").group("g").all().batch(1).auto_ack();
    let mut popping = vec![waits(&stand, pop.clone())];
    eventually(PATIENCE, async || stand.db.claim_waits().await > 0).await;
    popping.extend([(); 4].map(|()| waits(&stand, pop.clone())));
    let held = [
        ("regent_pop_claiming", is(5)),
        ("regent_pop_waiting", is(4)),
        ("queen_db_pool_active", 1.0..=(POOLS.0 + POOLS.1) as f64),
        ("regent_db_pool_max", is(POOLS.0 + POOLS.1)),
    ];
    shows(client, &held).await;
    lock.rollback().await.unwrap();
    for popping in popping {
        assert_eq!(popping.await.unwrap().status / 100, 2);
    }
    let done = [
        ("regent_pop_claiming", is(0)),
        ("regent_pop_waiting", is(0)),
        ("regent_pop_claim_wait_seconds_count", 1.0..=4.0),
        ("regent_pop_claim_wait_seconds_sum", f64::MIN_POSITIVE..=4.0 * stand.seconds().end()),
        ("queen_db_pool_active", is(0)),
        ("queen_db_pool_idle", 1.0..=(POOLS.0 + POOLS.1) as f64),
        // Nothing has closed one; the schema may have been looked at by one more.
        ("regent_db_connections_opened_total", POOLS.1 as f64..=(POOLS.0 + POOLS.1 + 1) as f64),
    ];
    shows(client, &done).await;

    // More than there are connections; whoever gets none is refused after four seconds.
    let mut lock = stand.db.pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE queen.queues IN EXCLUSIVE MODE").execute(&mut *lock).await.unwrap();
    let configuring: Vec<_> = (0..POOLS.0 + 4)
        .map(|n| {
            let (client, body) = (client.clone(), json!({ "queue": format!("new{n}"), "options": {} }));
            tokio::spawn(async move { client.configure_reply(&body).await.status })
        })
        .collect();
    eventually(PATIENCE, async || configuring.iter().filter(|one| one.is_finished()).count() >= 4).await;
    shows(client, &[("queen_db_pool_active", POOLS.0 as f64..=(POOLS.0 + POOLS.1) as f64)]).await;
    lock.rollback().await.unwrap();
    let mut refused = 0;
    for configuring in configuring {
        refused += usize::from(configuring.await.unwrap() == 503);
    }
    let told = [
        ("regent_errors_total{kind=no_database}", is(refused)),
        ("regent_errors_total", is(refused)),
        ("regent_http_requests_total{route=/api/v1/configure,status=5xx}", is(refused)),
        ("regent_db_errors_total{kind=unavailable}", refused as f64..=f64::MAX),
        ("regent_http_requests_total{route=/api/v1/configure,status=2xx}", SOME),
    ];
    shows(client, &told).await;
}
