//! Large uploads that arrive slowly, side by side, or not at all.

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{BODY_MIB, PATIENT, USED, push_of, small_broker};
use crate::harness::{Database, PATIENCE, eventually, exchange, open};

/// Each upload needs nearly all of the budget once it is complete, so they must not wait for each other's memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_large_uploads_side_by_side_are_all_stored() {
    let db = Database::migrated().await;
    let process = small_broker(&db, &[PATIENT]).await;
    let client = process.client();
    let body = push_of(0, BODY_MIB - 1);
    let (start, rest) = body.as_bytes().split_at(300 << 10);
    for is_chunked in [false, true] {
        let piece = |bytes: &[u8]| match is_chunked {
            true => [format!("{:x}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat(),
            false => bytes.to_vec(),
        };
        let framing =
            if is_chunked { "Transfer-Encoding: chunked".into() } else { format!("Content-Length: {}", body.len()) };
        let head = format!("POST /api/v1/push HTTP/1.1\r\nHost: r\r\n{framing}\r\n\r\n");
        let mut uploads = Vec::new();
        for _ in 0..3 {
            uploads.push(open(process.address, &[head.as_bytes(), &piece(start)].concat()).await);
        }
        // The broker gives back what it reserved in advance once it finds the uploads slow.
        eventually(PATIENCE, async || (1.5e6..4e6).contains(&client.metric(USED).await)).await;
        let rest = [piece(rest), piece(b"")].concat();
        let finish = uploads.iter_mut().map(async |upload| {
            upload.write_all(&rest).await.unwrap();
            let mut status = [0; 12];
            upload.read_exact(&mut status).await.unwrap();
            String::from_utf8_lossy(&status).into_owned()
        });
        assert_eq!(join_all(finish).await, ["HTTP/1.1 201"; 3], "chunked: {is_chunked}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_upload_gets_a_status_that_clients_retry() {
    let db = Database::migrated().await;
    let process = small_broker(&db, &[("REGENT_CLIENT_TIMEOUT_MS", "2500")]).await;
    let stalled = ["push", "ack/batch", "transaction", "kv", "timers", "locks", "configure"].map(async |route| {
        let request = format!("POST /api/v1/{route} HTTP/1.1\r\nHost: r\r\nContent-Length: 100\r\n\r\n{{");
        let reply = exchange(process.address, request.as_bytes()).await;
        assert_eq!((reply.status, reply.header("retry-after")), (429, Some("1")), "{route}");
    });
    join_all(stalled).await;
}
