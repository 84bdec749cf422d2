//! No route stores a payload that is nested too deeply for a consumer's JSON parser.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::harness::TestBroker;

const REFUSAL: &str = "payload may be nested at most 1000 levels deep";

/// Payloads, each with whether it is allowed.
fn payloads() -> [(String, bool); 7] {
    let nested =
        |open: &str, levels: usize, inner: &str, close: &str| open.repeat(levels) + inner + &close.repeat(levels);
    [
        (nested("[", 1000, r#""\"[{\\""#, "]"), true),
        (nested("[", 1, &vec!["{}"; 5000].join(","), "]"), true),
        (format!(r#"["\\","{}"]"#, "[".repeat(5000)), true),
        (nested("[", 1001, "", "]"), false),
        (nested(r#"{"]\"}\\":"#, 1001, "1", "}"), false),
        (format!(r#"{{"a":{},"a":"\u0000"}}"#, nested("[", 1000, "", "]")), false),
        (nested("[", 200_000, "", "]"), false),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_refuses_more_than_a_thousand_levels() {
    let broker = TestBroker::start().await;
    for (payload, is_allowed) in payloads() {
        let (item, encoded) = (format!(r#""queue":"q","payload":{payload}"#), STANDARD.encode(&payload));
        let timer =
            format!(r#""op":"schedule","queue":"q","timerKey":"k","txn":"t","delayMs":1,"payload":"{encoded}""#);
        for (path, body) in [
            ("push", format!(r#"{{"items":[{{{item}}}]}}"#)),
            ("push", format!(r#"{{"items":[{{{item},"delayMs":1}}]}}"#)),
            ("transaction", format!(r#"{{"operations":[{{"type":"push",{item}}}]}}"#)),
            ("timers", format!(r#"{{"operations":[{{{timer}}}]}}"#)),
        ] {
            let reply = broker.post(&format!("/api/v1/{path}"), body).await;
            let outcome = (reply.status < 300, reply.text.contains(REFUSAL));
            assert_eq!(outcome, (is_allowed, !is_allowed), "{path}, {}: {}", &payload[..20], reply.text);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_from_sql_has_the_same_limit() {
    let broker = TestBroker::start().await;
    for (payload, is_allowed) in payloads() {
        for call in [
            "SELECT queen.push('q', 'p', $1::text)",
            "SELECT queen.push_many('q', '{p}', ARRAY[$1::text])",
            r#"SELECT queen.push('q', 'p', $1::text, options => '{"headers": {"a": "b"}}')"#,
            r#"SELECT queen.push('q', 'p', $1::text, options => '{"delayMs": 1}')"#,
        ] {
            let error = sqlx::query(call).bind(&payload).execute(&broker.db.pool).await.err();
            let refusal = error.as_ref().map(|error| error.to_string().contains(REFUSAL));
            assert_eq!(refusal, (!is_allowed).then_some(true), "{call}, {}: {error:?}", &payload[..20]);
        }
    }
}
