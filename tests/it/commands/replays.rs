//! Which consumer groups `regent dlq replay` asks for.

use axum::http::Uri;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::says;
use crate::harness::Client;

/// A broker of release 0.7.0 replays for all groups unless the request says otherwise.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_into_its_own_queue_always_names_its_groups() {
    let (sender, mut bodies) = mpsc::unbounded_channel::<Value>();
    let respond = move |uri: Uri, body: String| {
        let queues = if uri.to_string().contains("queue=q") { &["q"][..] } else { &["q", "other"] };
        let places: Vec<Value> = queues.iter().map(|queue| json!({"queue": queue, "consumerGroup": "g"})).collect();
        if uri.path() == "/api/v1/dlq/replay" {
            sender.send(serde_json::from_str(&body).unwrap()).unwrap();
        }
        std::future::ready(json!({"causes": [{"messages": 1, "places": places}], "endedAt": "2030-01-01"}).to_string())
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let broker = Client::new(listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    for (flags, expected) in [
        ("--yes", json!(true)),
        ("--queue q --json", json!(true)),
        ("--queue q --into q", json!(true)),
        ("--queue q --all-groups", json!(false)),
        ("--yes --into new", json!(null)),
        ("--yes --into q --only-failed-group", json!(true)),
    ] {
        says(&broker, 0, &["dlq", "replay"].into_iter().chain(flags.split(' ')).collect::<Vec<_>>()).await;
        assert_eq!(bodies.try_recv().unwrap()["onlyFailedGroup"], expected, "{flags}");
    }
    assert!(says(&broker, 2, &["dlq", "replay", "--yes", "--into", "q"]).await.contains("--all-groups"));
    assert!(bodies.is_empty());
}
