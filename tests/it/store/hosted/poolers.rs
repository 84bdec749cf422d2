//! The broker refuses a pooler in transaction mode, and leaves nothing behind on its server connections. It shares the
//! slots of a pooler in session mode.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::{Mutex, Semaphore};

use super::Plan;
use super::connections::{burst, delivers, with_default_pools};
use crate::harness::{Broker, PATIENCE, Upstream, eventually};

const STARTUP: &[u8] = b"\0\0\0\x22\0\x03\0\0user\0regent\0database\0app\0\0";

/// Reads protocol messages up to and including one of the type `last`.
async fn read_until(stream: &mut (impl AsyncRead + Unpin), last: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        let (kind, length) = (stream.read_u8().await?, stream.read_u32().await?);
        let mut body = vec![0; length as usize - 4];
        stream.read_exact(&mut body).await?;
        bytes.extend([&[kind][..], &length.to_be_bytes()[..], &body[..]].concat());
        if last.contains(&kind) {
            return Ok(bytes);
        }
    }
}

/// A pooler that chooses a server connection for each query: the next one if it `rotates`, and else the last one used.
async fn pooler(plan: &Plan, size: usize, rotates: bool) -> SocketAddr {
    let Upstream::Socket(path) = plan.db.upstream() else { panic!("the server has a socket") };
    let (mut servers, mut greeting) = (VecDeque::new(), Vec::new());
    for _ in 0..size {
        let mut server = UnixStream::connect(&path).await.unwrap();
        server.write_all(STARTUP).await.unwrap();
        greeting = read_until(&mut server, b"Z").await.unwrap();
        servers.push_back(server);
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, servers) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(servers)));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(client, greeting.clone(), servers.clone(), rotates));
        }
    });
    address
}

async fn serve(
    mut client: TcpStream,
    greeting: Vec<u8>,
    servers: Arc<Mutex<VecDeque<UnixStream>>>,
    rotates: bool,
) -> io::Result<()> {
    let mut startup = vec![0; client.read_u32().await? as usize - 4];
    client.read_exact(&mut startup).await?;
    client.write_all(&greeting).await?;
    loop {
        let request = read_until(&mut client, b"QS").await?;
        let mut servers = servers.lock().await;
        servers.rotate_left(usize::from(rotates));
        servers[0].write_all(&request).await?;
        let response = read_until(&mut servers[0], b"Z").await?;
        client.write_all(&response).await?;
    }
}

/// A load balancer that sends each connection to the next of the addresses.
async fn balancer(addresses: Vec<SocketAddr>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        for next in addresses.into_iter().cycle() {
            let (mut client, _) = listener.accept().await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut TcpStream::connect(next).await?).await });
        }
    });
    address
}

/// Starts a pooler in session mode, whose clients wait for one of the slots. Returns its URL.
async fn session_pooler(plan: &Plan, slots: Arc<Semaphore>) -> String {
    let Upstream::Socket(path) = plan.db.upstream() else { panic!("the server has a socket") };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("postgres://regent@{}/app?sslmode=disable", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let (path, slots) = (path.clone(), slots.clone());
            tokio::spawn(async move {
                let mut startup = vec![0; client.read_u32().await? as usize - 4];
                client.read_exact(&mut startup).await?;
                let _slot = slots.acquire().await;
                let mut server = UnixStream::connect(path).await?;
                server.write_all(STARTUP).await?;
                copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    url
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pooler_in_transaction_mode_is_refused_before_any_setting_changes() {
    let plan = Plan::start("log_statement = all\n").await;
    for (size, rotates) in [(1, false), (3, false), (2, true), (3, true), (7, true)] {
        let url = format!("postgres://regent@{}/app?sslmode=disable", pooler(&plan, size, rotates).await);
        let refusal = Broker::from_environment([("DATABASE_URL", url.as_str())]).await.map(drop).unwrap_err();
        assert!(refusal.contains("transaction mode") && refusal.contains("direct"), "{size} {rotates}: {refusal}");
    }
    for count in [2, 3, 7] {
        let poolers = futures_util::future::join_all((0..count).map(|_| pooler(&plan, 2, false))).await;
        let url = format!("postgres://regent@{}/app?sslmode=disable", balancer(poolers).await);
        let variables = [("DATABASE_URL", url.as_str()), ("REGENT_POOL_CHECKOUT_TIMEOUT_MS", "60000")];
        let refusal = Broker::from_environment(variables).await.map(drop).unwrap_err();
        assert!(refusal.contains("transaction mode"), "{count} poolers: {refusal}");
    }
    let log = plan.server.log();
    assert!(
        !["search_path", "statement_timeout", "advisory", "sqlx_s_"].iter().any(|trace| log.contains(trace)),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_broker_releases_the_slots_of_a_pooler_in_session_mode() {
    let mut plan = Plan::start("").await;
    let slots = Arc::new(Semaphore::new(20));
    plan.url = session_pooler(&plan, slots.clone()).await;
    let first = with_default_pools(&plan).await;
    eventually(3 * PATIENCE, async || first.is_healthy().await).await;
    burst(&plan, &first, "a", |_| slots.available_permits() == 0).await;
    eventually(6 * PATIENCE, async || slots.available_permits() >= 8).await;
    let second = with_default_pools(&plan).await;
    eventually(3 * PATIENCE, async || second.is_healthy().await).await;
    delivers(&second, "q").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pooler_in_session_mode_needs_no_room_for_all_connections_of_the_check() {
    let plan = Plan::start("").await;
    let url = session_pooler(&plan, Arc::new(Semaphore::new(7))).await;
    let broker = Broker::from_environment([("DATABASE_URL", url.as_str())]).await.unwrap();
    eventually(3 * PATIENCE, async || broker.is_healthy().await).await;
    delivers(&broker, "q").await;
}
