//! The examples of `docs/reference/protocol` are what a broker answers: each page is sent to one over an empty database, in order.
//! The `README.md` there says what the placeholders mean.

use std::collections::HashMap;
use std::path::Path;

use reqwest::Body;
use serde_json::{Value, json};

use crate::harness::TestBroker;

/// Stands for any value; as a key, for further fields.
const ANY: &str = "…";

/// What the broker has made, by the `<name>` that a page gives it.
type Named = HashMap<String, String>;

/// The requests of a page, each with its answer.
fn examples(page: &str) -> Vec<(&str, &str)> {
    // Every second piece is a block: its language, and what stands in it.
    let blocks: Vec<&str> = page.split("\n```").skip(1).step_by(2).collect();
    let mut examples = Vec::new();
    for pair in blocks.chunks(2) {
        let example = match pair {
            [request, answer] => request.strip_prefix("http\n").zip(answer.strip_prefix("json\n")),
            _ => None,
        };
        examples.push(example.unwrap_or_else(|| panic!("not a request as http and its answer as json: {pair:#?}")));
    }
    examples
}

fn filled(text: &str, named: &Named) -> String {
    named.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
}

/// Whether an answer is what the page shows. The first time that it shows a name, the name gets its value.
fn agrees(shown: &Value, found: &Value, named: &mut Named) -> bool {
    match (shown, found) {
        (Value::String(shown), _) if shown == ANY => true,
        (Value::String(shown), Value::String(found)) if shown.starts_with('<') && shown.ends_with('>') => {
            named.entry(shown.clone()).or_insert_with(|| found.clone()) == found
        }
        (Value::String(shown), Value::String(found)) => filled(shown, named) == *found,
        (Value::Array(shown), Value::Array(found)) => {
            shown.len() == found.len() && shown.iter().zip(found).all(|(shown, found)| agrees(shown, found, named))
        }
        (Value::Object(shown), Value::Object(found)) => {
            let mut fields = shown.iter().filter(|(key, _)| *key != ANY);
            (shown.contains_key(ANY) || shown.len() == found.len())
                && fields.all(|(key, shown)| found.get(key).is_some_and(|found| agrees(shown, found, named)))
        }
        _ => shown == found,
    }
}

/// A body; none is `null`.
fn json_of(body: &str) -> Value {
    let body = if body.is_empty() { "null" } else { body };
    serde_json::from_str(body).unwrap_or_else(|error| panic!("{error} in {body}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_answers_what_the_pages_show() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let (directory, others) = (docs.join("reference/protocol"), [docs.join("internals/moves.md")]);
    for page in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).chain(others) {
        let text = std::fs::read_to_string(&page).unwrap();
        let examples = examples(&text);
        assert!(!examples.is_empty(), "{} has no example", page.display());
        let broker = TestBroker::start().await;
        let mut named = Named::new();
        for (request, answer) in examples {
            let request = filled(request, &named);
            let (head, body) = request.split_once("\n\n").unwrap_or((&request, ""));
            let (method, target) = head.split_once(' ').expect("a method and a path");
            let body = (!body.is_empty()).then(|| Body::from(body.to_owned()));
            let reply = broker.try_send(method.parse().unwrap(), target, body).await.unwrap();
            let (status, shown) = answer.split_once('\n').unwrap_or((answer, ""));
            let is_shown =
                status == reply.status.to_string() && agrees(&json_of(shown), &json_of(&reply.text), &mut named);
            assert!(
                is_shown,
                "{}: {request}\nis answered\n{}\n{}\nand not\n{}",
                page.display(),
                reply.status,
                reply.text,
                filled(answer, &named)
            );
        }
    }
}

#[test]
fn another_answer_is_noticed() {
    let found = json!({"id": "7", "list": [{"of": "7", "key": "k:7"}], "count": 1});
    let agrees = |shown: Value| agrees(&shown, &found, &mut Named::new());
    assert!(agrees(json!({"id": "<id>", "list": [{"of": "<id>", "key": "k:<id>"}], "count": "…"})));
    assert!(agrees(json!({"list": [{"of": "7", "…": "…"}], "…": "…"})));
    for other in [
        json!({"id": "<id>", "list": "…"}),
        json!({"count": 2, "…": "…"}),
        json!({"gone": "…", "…": "…"}),
        json!({"list": [], "…": "…"}),
        json!({"list": [{"of": "<id>", "key": "<id>"}], "…": "…"}),
    ] {
        assert!(!agrees(other.clone()), "{other}");
    }
}
