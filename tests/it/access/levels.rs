//! Every route with every role, without a token and with a wrong one. The table is the routes themselves, so that none is left out.

use regent::http::table;
use serde_json::json;

use super::{guarded, token_of, with_token};
use crate::harness::{Client, Pop};

const ROLES: [&str; 5] = ["admin", "read-write", "read-only", "write-only", "stranger"];

/// The roles that each access level admits.
fn lets_in(level: &str) -> &'static [&'static str] {
    match level {
        "public" => &ROLES,
        "any-role" => &["admin", "read-write", "read-only", "write-only"],
        "read-only" => &["admin", "read-write", "read-only"],
        "write-only" => &["admin", "read-write", "write-only"],
        "read-write" => &["admin", "read-write"],
        "admin" => &["admin"],
        _ => panic!("{level}"),
    }
}

async fn status(client: &Client, method: &str, path: &str) -> (u16, String) {
    let filled: Vec<&str> = path.split('/').map(|part| if part.starts_with('{') { "x" } else { part }).collect();
    let body = ["POST", "PUT"].contains(&method).then(|| "{}".into());
    let reply = client.try_send(method.parse().unwrap(), &filled.join("/"), body).await.unwrap();
    (reply.status, reply.text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_route_lets_in_the_roles_of_its_level_and_nobody_else() {
    let broker = guarded(|_| {}).await;
    let forged = token_of("mallory", "admin");
    let forged = with_token(&broker, &format!("{}AAAA", &forged[..forged.len() - 4]));
    let clients = ROLES.map(|role| (role, with_token(&broker, &token_of("somebody", role))));
    for route in table::all() {
        let (method, path, level) = (route.method.into_str(), route.path, route.access.into_str());
        // They lead to the overview, and the client follows.
        let level = if ["/", "/console"].contains(&path) { "read-only" } else { level };
        for (role, client) in &clients {
            let (status, body) = status(client, method, path).await;
            if lets_in(level).contains(role) {
                assert!(![401, 403].contains(&status), "{method} {path} as {role}: {status} {body}");
            } else {
                let refused = (403, r#"{"error":"Insufficient permissions"}"#.to_owned());
                assert_eq!((status, body), refused, "{method} {path} as {role}");
            }
        }
        for (client, why) in [(&**broker, "Authentication required"), (&forged, "Invalid token signature")] {
            let (status, body) = status(client, method, path).await;
            if path == "/auth/me" {
                assert_eq!(status, 401, "it says who asks, and nobody does");
            } else if level == "public" {
                assert_ne!(status, 401, "{method} {path}: {body}");
            } else {
                assert_eq!((status, body), (401, json!({ "error": why }).to_string()), "{method} {path}");
            }
        }
    }
}

/// What is no route is not told to strangers; parts of pages are for everybody.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_no_route_needs_read_write() {
    let broker = guarded(|_| {}).await;
    let as_role = |role| with_token(&broker, &token_of("somebody", role));
    for path in ["/api/v1/nothing", "/internal/nothing", "/nothing"] {
        assert_eq!(broker.get(path).await.status, 401, "{path}");
        assert_eq!(as_role("read-only").get(path).await.status, 403, "{path}");
        assert_eq!(as_role("read-write").get(path).await.status, 404, "{path}");
    }
    for path in ["/assets/x.js", "/favicon.ico"] {
        assert_eq!(broker.get(path).await.status, 404, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_do_what_the_acceptance_vectors_say() {
    const VECTOR: &str = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJhbGljZS1wcm9kdWNlciIsInJvbGUiOiJyZWFkLXdyaXRlIn0.\
                          NDSQSVQEt1Nibr_Pc7EUnNsSkIirTFnn5dM1Evmp1DM";
    let broker = guarded(|config| config.jwt_secret = Some("queen-spec-secret".into())).await;
    let alice = with_token(&broker, VECTOR);
    // What the body says of the producer counts for nothing.
    let item = json!({ "queue": "q", "payload": 1, "producerSub": "mallory" });
    assert_eq!(alice.push(json!([item])).await[0].status, "queued");
    let bundle = json!({ "operations": [{ "type": "push", "items": [item] }] });
    assert_eq!(alice.post_json("/api/v1/transaction", &bundle).await.expect(200).json()["success"], true);
    let popped = alice.pop(&Pop::queue("q").group("g").all()).await;
    assert_eq!(popped.messages.len(), 2);
    for message in &popped.messages {
        assert_eq!(message.producer_sub.as_deref(), Some("alice-producer"));
    }
    let told = alice.get("/auth/me").await.expect(200).json();
    assert_eq!((&told["user"], &told["role"]), (&json!("alice-producer"), &json!("read-write")));
    assert_eq!(alice.configure_reply(&json!({ "queue": "q" })).await.status, 200);
    assert_eq!(alice.try_send(reqwest::Method::DELETE, "/api/v1/resources/queues/q", None).await.unwrap().status, 403);
}

/// A broker without authentication looks at no token, and knows no producer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_authentication_a_token_is_no_matter() {
    let broker = crate::harness::TestBroker::start().await;
    let client = with_token(&broker, "whatever");
    client.push(json!([{ "queue": "q", "payload": 1, "producerSub": "mallory" }])).await;
    assert_eq!(client.pop(&Pop::queue("q").group("g").all()).await.messages[0].producer_sub, None);
    let told = client.get("/auth/me").await.expect(200).json();
    assert_eq!((&told["standalone"], &told["role"]), (&json!(true), &json!("admin")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_with_an_expired_token_become_a_problem() {
    let broker = guarded(|_| {}).await;
    let claims = json!({ "role": "read-write", "exp": super::now() - 3600 });
    let producer = with_token(&broker, &super::signed(jsonwebtoken::Algorithm::HS256, None, &claims));
    let operator = with_token(&broker, &token_of("olga", "admin"));
    for (path, is_listed) in [("/wp-login.php", false), ("/api/v1/push", true)] {
        for _ in 0..5 {
            producer.post(path, "{}").await.expect(401);
        }
        let report = operator.get("/api/v1/system/doctor").await.expect(200).text;
        assert_eq!(report.contains("Token has expired"), is_listed, "{report}");
    }
}
