//! Text search finds a character however the JSON of a payload or an error message spells it.

use serde_json::Value;

use super::{give_up, page};
use crate::harness::{TestBroker, encode};

/// Contents of JSON strings, by transaction id.
const TEXTS: [(&str, &str); 8] = [
    ("0", "Müller"),
    ("1", r"M\u00fcller"),
    ("2", r"M\u00FCller"),
    ("3", r"\ud83d\uDE00 ok"),
    ("4", r#"a\/b says \"hi\""#),
    ("5", r"one\ntwo \u003cb\u003e"),
    ("6", r"C:\\new"),
    ("7", "Muller"),
];

/// Each query, with the transaction ids that it finds.
const QUERIES: [(&str, &str); 13] = [
    ("Müller", "012"),
    ("MÜLLER", "012"),
    (r"M\u00fcller", "012"),
    (r"m\u00DCller", "012"),
    ("😀 OK", "3"),
    (r"\uD83D\ude00", "3"),
    (r#"a/b says "hi""#, "4"),
    (r#"a\/b says \"hi\""#, "4"),
    ("one\ntwo <b>", "5"),
    (r"one\ntwo", "5"),
    (r"C:\new", "6"),
    ("Möller", ""),
    ("M.ller", ""),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_spelling_of_a_text_finds_every_other() {
    let broker = TestBroker::start().await;
    let items =
        TEXTS.map(|(id, text)| format!(r#"{{"queue":"q","transactionId":"{id}","payload":{{"name":"{text}"}}}}"#));
    broker.push_body(format!(r#"{{"items":[{}]}}"#, items.join(","))).await.expect(201);
    give_up(&broker, "failed", "p", "g", &TEXTS).await;
    let long = ["ü".repeat(512), "\\/".repeat(512)];
    for (query, expected) in QUERIES.into_iter().chain(long.iter().map(|query| (query.as_str(), ""))) {
        let text = encode(query);
        let found = broker.get(&format!("/api/v1/messages/search?queue=q&text={text}")).await.expect(200).json();
        let ids =
            found["messages"].as_array().unwrap().iter().map(|message| message["transactionId"].as_str().unwrap());
        assert_eq!(ids.collect::<String>(), expected, "payloads with {query}");
        let found = broker.get(&format!("/api/v1/dlq/causes?text={text}")).await.expect(200).json();
        let letters =
            found["causes"].as_array().unwrap().iter().map(|cause| &cause["messages"]).filter_map(Value::as_u64);
        assert_eq!(letters.sum::<u64>(), expected.len() as u64, "dead letters with {query}");
    }
    // The letters of an escape are not text of the payload.
    for (query, found) in [("Müller", "Found 3 of 8"), ("ntwo", "Found 0 of 8"), (r"M\u00f", "Found 2 of 8")] {
        let html = page(&broker, &format!("messages?queue=q&text={}", encode(query))).await.text;
        assert!(html.contains(found), "{query}: {html}");
    }
}
