//! Which methods and paths reach the handlers of push, pop and ack.

use crate::harness::{TestBroker, exchange};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_exact_method_and_path_reach_a_handler() {
    let broker = TestBroker::start().await;
    let requests = [
        ("POST /api/v1/push", r#"{"items":[]}"#, 201),
        ("POST /api/v1/push?x=1", "{", 400),
        ("POST /api/v1/push/", "{}", 404),
        ("GET /api/v1/push", "", 404),
        ("POST /api/v1/ack", r#"{"transactionId":"t","partitionId":"p"}"#, 200),
        ("POST /api/v1/ack/batch", r#"{"acknowledgments":[]}"#, 200),
        ("GET /api/v1/pop/queue/a%2Fb+%C3%A9?consumerGroup=g&conflation=true", "", 200),
        ("GET /api/v1/pop/queue/q", "", 204),
        ("GET /api/v1/pop/queue/q?batch=x", "", 400),
        ("GET /api/v1/pop/queue/a%00", "", 400),
        ("GET /api/v1/pop/queue/a%ff", "", 400),
        ("GET /api/v1/pop/queue/a%", "", 400),
        ("GET /api/v1/pop/queue/", "", 404),
        ("GET /api/v1/pop/queue/q/", "", 404),
        ("HEAD /api/v1/pop/queue/q", "", 404),
        ("POST /api/v1/pop/queue/q", "", 404),
    ];
    for (line, body, status) in requests {
        let head = format!("{line} HTTP/1.1\r\nHost: regent\r\nConnection: close\r\nContent-Length: {}", body.len());
        let reply = exchange(broker.address, format!("{head}\r\n\r\n{body}").as_bytes()).await;
        let text = String::from_utf8(reply.body).unwrap();
        assert_eq!(reply.status, status, "{line}: {text}");
        assert!(!line.contains("%2F") || text.contains(r#""queue":"a/b+é""#), "{text}");
    }
}
