//! Stored names, payloads and reasons cannot turn a copyable shell line into another command.

use regex::Regex;
use serde_json::{Value, json};

use super::{give_up, page};
use crate::harness::{BrokerProcess, Client, Database, encode};

/// The URL and body of each shell line on a page. Panics unless a line is printable ASCII and has only the expected quoted words.
async fn shell_lines(client: &Client, address: &str) -> Vec<(String, Value)> {
    let html = page(client, address).await.expect(200).text;
    let block = Regex::new(r#"(?s)<pre class="curl" id="[^"]*">curl (.*?)</pre>"#).unwrap();
    let word = r"[ -~&&[^'!$`;|<>()]]*";
    let shape = Regex::new(&format!("^(?:-X [A-Z]+ )?'({word})'(?: -d '({word})')?$")).unwrap();
    let read = |found: regex::Captures<'_>| {
        let line = found[1].replace("<span data-origin>", "").replace("</span>", "").replace("&quot;", "\"");
        let words = shape.captures(&line).unwrap_or_else(|| panic!("{address}: {line:?}"));
        (words[1].to_owned(), words.get(2).map_or(Value::Null, |body| serde_json::from_str(body.as_str()).unwrap()))
    };
    let lines: Vec<_> = block.captures_iter(&html).map(read).collect();
    assert!(!lines.is_empty(), "{address} has no shell line");
    lines
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_shell_line_is_plain_ascii_and_sends_the_stored_text() {
    let db = Database::fresh().await;
    let broker = BrokerProcess::on(&db.url).await;
    let client = broker.client();
    let controls: String = ('\u{1}'..='\u{9f}').filter(|character| character.is_control()).collect();
    let text = format!("a{controls}'\\'\"; $(b) `c` !! & | <d> \u{2028}\u{202e}ÿ😀");
    let name = encode(&text);
    give_up(&client, &text, &text, &text, &[("retry", &text)]).await;
    // White space between the tokens of a payload is stored as it was sent.
    let quoted = json!(text);
    let item =
        format!("\"queue\":{quoted},\"partition\":{quoted},\"transactionId\":{quoted},\"payload\":[\t{quoted}\r\n]");
    client.post("/api/v1/push", format!("{{\"items\":[{{{item}}}]}}")).await.expect(201);
    let key = json!({"op": "put", "ns": "n", "key": text, "value": 1, "forever": true});
    client.post_json("/api/v1/kv", &json!([key])).await.expect(200);
    let timer =
        json!({"op": "schedule", "queue": text, "timerKey": text, "txn": "t", "delayMs": 600_000, "payload": "e30="});
    client.post_json("/api/v1/timers", &json!([timer])).await.expect(200);
    let letter = client.get("/api/v1/dlq").await.json()["messages"][0].take();
    let partition = letter["partitionId"].as_str().unwrap();
    let cause = client.get("/api/v1/dlq/causes").await.json()["causes"][0]["key"].take();

    let lines = shell_lines(&client, &format!("message?partition={partition}&id={name}")).await;
    assert_eq!(lines[0].1, json!({"items": [{"queue": text, "partition": text, "payload": [text]}]}));
    let filters = format!("cause={}&queue={name}&group={name}&text={name}", cause.as_str().unwrap());
    let lines = shell_lines(&client, &format!("dead-letters?{filters}")).await;
    let before = lines[0].1["before"].as_str().unwrap();
    let job = json!({"causes": [cause], "before": before, "queue": text, "consumerGroup": text, "text": text, "onlyFailedGroup": true});
    assert_eq!(lines[0].1, job);
    let lines = shell_lines(&client, &format!("message?partition={partition}&id=retry")).await;
    assert!(lines[0].0.ends_with(&format!("/dlq/{}/replay", letter["id"].as_str().unwrap())), "{lines:?}");
    assert_eq!(lines[1].1, json!({"ids": [letter["id"]]}));
    for address in [
        format!("queue?name={name}"),
        format!("group?queue={name}&name={name}&partition={name}&to=start"),
        format!("key?ns=n&key={name}"),
        format!("timer?queue={name}&key={name}"),
    ] {
        shell_lines(&client, &address).await;
    }
}
